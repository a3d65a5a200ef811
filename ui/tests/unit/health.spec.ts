import { expect, test } from '@playwright/test';
import type { Schema } from '../../src/api/types.ts';
import {
  type Diagnosis,
  type HealthInputs,
  hostHealth,
  serviceHealth,
} from '../../src/lib/health.ts';

const QUIET: Diagnosis = { incidents: [], state: 'known' };

function label(service: string, instances: number, inputs: Partial<HealthInputs>): string {
  const summary: Schema['ServiceSummary'] = {
    service,
    protocol: null,
    access: 'enforce',
    healthy: instances,
    instances,
    rules: 0,
    modified: '1.1',
  };
  const known = { summary, gateways: new Map(), callers: new Set<string>(), diagnosis: QUIET };
  return serviceHealth(service, { ...known, ...inputs }).label;
}

test('a service without endpoints may be a gateway or a caller', () => {
  expect(label('edge', 0, { gateways: new Map([['edge', 2]]) })).toBe('Running');
  expect(label('edge', 0, { gateways: new Map([['edge', 0]]) })).toBe('No endpoints');
  expect(label('worker', 0, { callers: new Set(['worker']) })).toBe('Caller only');
});

test('the servers decide which service is the cause', () => {
  const incident: Schema['Incident'] = {
    problem: { kind: 'slow_responses', service: 'db', node: null, message: '', fix: '' },
    severity: 'warning',
    is_observed: true,
    instance: null,
    context: [],
    affected: [{ name: 'orders', is_site: false, effect: '' }],
  };
  const labels = (state: Diagnosis['state'], ...incidents: Schema['Incident'][]) =>
    ['db', 'orders', 'search'].map((name) => label(name, 1, { diagnosis: { incidents, state } }));
  expect(labels('known', incident)).toEqual(['Slow', 'Affected', 'Healthy']);
  expect(labels('known', { ...incident, is_observed: false })[0]).toBe('Slow');
  expect(labels('known', incident, { ...incident, severity: 'outage' })[0]).toBe('Failing');
  expect(labels('loading')).toEqual(['Checking', 'Checking', 'Checking']);
  expect(labels('unknown', incident)).toEqual(['Slow', 'Affected', 'Unknown']);
});

test('a host is alive only if its agent is known to be connected', () => {
  const node = { name: 'a', liveness: 'alive' } as Schema['Node'];
  const label = (agents: Diagnosis['state'], agent?: Schema['AgentStatus']) =>
    hostHealth(node, { agent, agents, diagnosis: QUIET }).label;
  expect(label('known', { connected: true } as Schema['AgentStatus'])).toBe('Alive');
  expect(label('known')).toBe('Disconnected');
  expect(label('loading')).toBe('Checking');
  expect(label('unknown')).toBe('Unknown');
});
