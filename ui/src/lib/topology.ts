// Adds pooled TCP connections to the topology.
//
// `GET /v1/topology` counts a TCP connection once, however long it stays open and however busy it
// is. `GET /v1/exchanges` counts its turns: the caller sends, and the service replies.

import type { Schema } from '../api/types';
import { NO_TRAFFIC, type Stats, coveredMs, sumStats } from './traffic';

export type Edge = Schema['TopologyEdge'] & { stats: Stats };

export interface Topology {
  window: Schema['Window'];
  edges: Edge[];
  /** The inbound traffic of each destination. */
  services: { name: string; stats: Stats }[];
  /** Whether the turns could not be loaded, so that callers may be missing. */
  lacksTurns?: boolean;
}

const NO_FLOWS = { wires: {}, mtls_percent: null, stats: NO_TRAFFIC };

/** Returns `flows` with each turn of a TCP connection counted like a request. */
export function addTurns(flows: Topology, exchanges?: Schema['ExchangesResponse']): Topology {
  const pooled = exchanges?.edges.filter((edge) => edge.is_tcp && (edge.count || edge.open));
  if (!exchanges || !pooled?.length) return flows;
  // The two responses cover slightly different times.
  const scale = coveredMs(flows.window) / Math.max(1000, exchanges.duration_ms);
  const edges = new Map(flows.edges.map((edge) => [`${edge.src} ${edge.dst}`, edge]));
  for (const turns of pooled) {
    const { src, dst } = turns;
    const edge = edges.get(`${src} ${dst}`) ?? { ...NO_FLOWS, src, dst };
    edges.set(`${src} ${dst}`, { ...edge, stats: withTurns(edge.stats, turns, scale) });
  }
  const services = new Map(flows.services.map(({ name, stats }) => [name, stats]));
  const all = [...edges.values()];
  for (const name of new Set(pooled.map((edge) => edge.dst))) {
    services.set(name, inboundStats(all.filter((edge) => edge.dst === name)));
  }
  return {
    window: flows.window,
    edges: all,
    services: [...services].map(([name, stats]) => ({ name, stats })),
  };
}

/** Both sources count a short or a failed connection, so their counts are not added up. */
function withTurns(stats: Stats, turns: Schema['EdgeExchanges'], scale: number): Stats {
  const { count, failed, open, p50_us, p99_us } = turns;
  if (!count) return { ...stats, open };
  return {
    ...stats,
    calls: Math.max(stats.calls, count * scale + stats.denied + stats.limited),
    failed: Math.max(stats.failed, failed * scale),
    p50_us,
    p90_us: null,
    p99_us,
    open,
  };
}

/** The p99 of the slowest caller stands for that of all callers, which cannot be higher. */
function inboundStats(edges: Edge[]): Stats {
  const p99s = edges.flatMap(({ stats }) => stats.p99_us ?? []);
  const p99_us = p99s.length ? Math.max(...p99s) : null;
  return { ...sumStats(edges.map((edge) => edge.stats)), p99_us };
}
