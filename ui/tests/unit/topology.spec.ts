import { expect, test } from '@playwright/test';
import type { Schema } from '../../src/api/types.ts';
import { type Edge, addTurns } from '../../src/lib/topology.ts';
import { NO_TRAFFIC, describeSilence, perSecond } from '../../src/lib/traffic.ts';

const window = { from: 60_000, to: 180_000, known_since: 0, gaps: [] };

function turns(src: string, more: Partial<Schema['EdgeExchanges']>) {
  const idle = { count: 0, failed: 0, open: 0, p50_us: null, p99_us: null };
  return { src, dst: 'db', is_tcp: true, ...idle, ...more } as Schema['EdgeExchanges'];
}

test('pooled connections are edges, at the rate of their turns', () => {
  const stats = { ...NO_TRAFFIC, calls: 1 };
  const reconnected: Edge = { src: 'cart', dst: 'db', wires: {}, mtls_percent: 100, stats };
  const edges = [
    turns('cart', { count: 600, open: 2, p99_us: 900 }),
    turns('orders', { count: 1200, open: 4, p99_us: 3000 }),
    turns('idle', { open: 1 }),
    turns('closed', {}),
    turns('web', { is_tcp: false, count: 50 }),
  ];
  const flows = { window, edges: [reconnected], services: [{ name: 'db', stats }] };
  const topology = addTurns(flows, { duration_ms: 60_000, now: 0, edges });
  const rates = topology.edges.map(({ src, stats }) => [src, perSecond(stats.calls, window)]);
  expect(Object.fromEntries(rates)).toEqual({ cart: 10, orders: 20, idle: 0 });
  expect(topology.services).toMatchObject([{ stats: { calls: 3600, open: 7, p99_us: 3000 } }]);
});

test('"no traffic" covers only the time that was observed', () => {
  const since = (known_since: number) => describeSilence({ ...window, known_since }, 'traffic');
  expect(since(0)).toBe('No traffic in this time range');
  expect(since(150_000)).toBe('No traffic in the 30 s on record');
  expect(since(175_000)).toBe('Waiting for traffic reports');
});
