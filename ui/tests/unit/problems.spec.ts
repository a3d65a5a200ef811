import '../support/location.ts';
import { expect, test } from '@playwright/test';
import type { Schema } from '../../src/api/types.ts';
import {
  type Inputs,
  findProblems,
  laggingHosts,
  trackLags,
} from '../../src/pages/overview/problems.ts';

const NOW = 1_000_000_000;
const HOUR = 3_600_000;

type Agent = Schema['AgentStatus'];

function agent(report: Partial<Agent['report']> = {}, more: Partial<Agent> = {}): Agent {
  const idle = { applied: '1.9', leaves: {}, exposed: [], warnings: [] };
  const known = { node: 'a', connected: true, wanted: '1.9', ...more };
  return { ...known, report: { ...idle, ...report } } as Agent;
}

const node = (liveness: string, name = 'a') => ({ name, liveness }) as Schema['Node'];
const server = (health: Partial<Schema['ServerHealth']>) =>
  ({ name: 's', voter: true, health: { silent_ms: 0, ...health } }) as Schema['ServerInfo'];
const status = (more: object) => ({ server: 's', leader: 's', ...more }) as Schema['ServerStatus'];
const port = (address: string) => ({ instance: 'web-1', address });

/** The number of problems that `mesh status` counts in each state. */
const CASES: Record<string, [Partial<Inputs>, number]> = {
  'all is well': [{}, 0],
  'a host is gone': [{ nodes: [node('gone')], agents: [agent({}, { connected: false })] }, 1],
  'an agent has never connected': [{ agents: [] }, 1],
  'a host of a group is absent': [{ agents: [], groups: new Map([['a', 'web']]) }, 0],
  'a drained host is offline': [{ nodes: [{ ...node('gone'), drained: '' }], agents: [] }, 0],
  'two hosts are suspect': [{ nodes: [node('suspect'), node('suspect', 'b')], agents: [] }, 3],
  'a change is on its way': [{ agents: [agent({}, { wanted: '1.10' })] }, 0],
  'an agent stays behind': [
    { agents: [agent({}, { wanted: '1.10' })], lagging: new Set(['a']) },
    1,
  ],
  'two certificates have expired': [{ agents: [agent({ leaves: { x: NOW, y: NOW } })] }, 2],
  'a renewal is overdue': [{ agents: [agent({ leaves: { x: NOW + 5 * HOUR } })] }, 1],
  'a renewal is not yet overdue': [{ agents: [agent({ leaves: { x: NOW + 6 * HOUR } })] }, 0],
  'one instance exposes two ports': [{ agents: [agent({ exposed: [port('1'), port('2')] })] }, 1],
  'a warning is diagnosed': [{ agents: [agent({ warnings: ['its clock is off by +40 s'] })] }, 0],
  'a server lags': [{ servers: [server({ well: false })] }, 0],
  'a server is silent': [{ servers: [server({ silent_ms: 5000 })] }, 1],
  'the clock of a server is off': [{ servers: [server({ clock_off_ms: -30_001 })] }, 1],
  'no majority agrees on the state': [
    { servers: [false, false, true].map((same_state) => server({ same_state })) },
    1,
  ],
  'there is no leader': [{ status: status({ leader: null }) }, 1],
  'a backup failed': [{ status: status({ backups: { error: 'disk full' } }) }, 1],
  'incidents are omitted': [{ diagnosed: { incidents: [], omitted: 7 } }, 1],
};

for (const [name, [inputs, count]] of Object.entries(CASES)) {
  test(`problems are counted as by mesh status: ${name}`, () => {
    const well = { now: NOW, nodes: [node('alive')], agents: [agent()], servers: [] };
    expect(findProblems({ ...well, lagging: new Set(), ...inputs })).toHaveLength(count);
  });
}

test('an agent that keeps up with a stream of changes does not lag', () => {
  const first = trackLags(new Map(), [agent({}, { wanted: '1.10' })], 0);
  const lagging = (applied: string) =>
    laggingHosts(trackLags(first, [agent({ applied }, { wanted: '1.20' })], 5000), 5000).size;
  expect([lagging('1.9'), lagging('1.10')]).toEqual([1, 0]);
});
