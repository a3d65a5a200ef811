import { expect, test } from '@playwright/test';
import type { Schema } from '../../src/api/types.ts';
import { type HealthInputs, serviceHealth } from '../../src/lib/health.ts';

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
  const known = { summary, gateways: new Map(), callers: new Set<string>(), incidents: [] };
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
  const labels = (incidents?: Schema['Incident'][]) =>
    ['db', 'orders', 'search'].map((name) => label(name, 1, { incidents }));
  expect(labels([incident])).toEqual(['Slow', 'Affected', 'Healthy']);
  expect(labels(undefined)).toEqual(['Checking', 'Checking', 'Checking']);
});
