// The observed map. Observing needs root and several hosts, so a fixed proposal stands in for them.

import type { Schema } from '../src/api/types.ts';
import { Cluster } from './support/cluster.ts';
import {
  button,
  card,
  expect,
  expectAccessible,
  link,
  open,
  row,
  signIn,
  signInWithToken,
  test,
} from './support/fixtures.ts';

const ROUTE = '**/v1/adoption/proposal';
const MARKUP = '<img src=x onerror=alert(1)>';
const LAST_SEEN = '2025-01-03T18:00:00.000Z';
const call = (from: string, to: string, connections: number) => ({
  from,
  to,
  connections,
  is_new: false,
  last_seen: Date.parse(LAST_SEEN),
});
const WEB = { unit: 'system.slice/web.service', port: 443, public: true };
const PROPOSAL: Schema['FleetProposal'] = {
  hosts: 3,
  observed_ms: 86_400_000,
  services: {
    'cron-root': { instances: { 'web-1': { user: MARKUP } } },
    db: { instances: { 'db-1': { port: 5432, except_from: ['10.0.9.14'] } }, is_adopted: true },
    web: { instances: { 'web-1': WEB, 'web-2': WEB } },
  },
  rules: [call('cron-root', 'db', 24), call('web', 'db', 5210), call('constructor', 'web', 1)],
  gaps: [
    {
      kind: 'unseen_job',
      reason: 'Jobs that may not have run yet',
      subject: MARKUP,
      nodes: ['web-1'],
    },
  ],
};

let cluster: Cluster;

test.beforeAll(async () => {
  cluster = new Cluster();
  await cluster.init();
});
test.afterAll(() => cluster.stop());

test('an empty topology leads to the observed map, which says how to start', async ({ page }) => {
  await signIn(page, await cluster.dashboard().link());
  await open(page, 'topology');
  await link(page, 'observed connections').click();
  await expect(page.getByRole('main')).toContainText(/No host is observing.*mesh join --adopt/);
  await expect(page.locator('.command')).toHaveText('mesh service discover --all --out fleet');
});

test('a viewer has no access to the observations', async ({ page }) => {
  const { token } = await cluster.token('viewer', '--role', 'viewer');
  await signInWithToken(page, new URL(await cluster.dashboard().link()).origin, token);
  await open(page, 'topology/observed');
  await expect(page.getByRole('main')).toContainText('You do not have access');
});

test('one request shows services, calls and gaps, and markup stays text', async ({ page }) => {
  let requests = 0;
  await page.route(ROUTE, (route) => {
    requests++;
    return route.fulfill({ json: PROPOSAL });
  });
  await signIn(page, await cluster.dashboard().link());
  await open(page, 'topology/observed');
  const [calls, services] = [card(page, 'Observed calls'), card(page, 'Proposed services')];
  await expect(link(page, 'web, Proposed · 2 hosts')).toBeVisible();
  await expect(link(page, 'constructor, In a service file')).toBeVisible();
  await expect(row(calls, '5,210').locator('time')).toHaveAttribute('datetime', LAST_SEEN);
  await expect(row(services, 'db-1')).toContainText(/Adopted.*5432.*10\.0\.9\.14/);
  await expect(services).toContainText(MARKUP);
  await expect(card(page, 'Not covered')).toContainText(MARKUP);
  await expectAccessible(page);

  await link(page, 'web to db: 5,210 connections').press('Enter');
  await expect(calls.locator('tbody tr')).toHaveText([/5,210/]);
  await expect(services).not.toContainText('cron-root');
  await open(page, 'topology/observed?focus=cron-root');
  await expect(page.locator('.node')).toHaveCount(2);
  await page.setViewportSize({ width: 375, height: 900 });
  await expect
    .poll(() => page.evaluate(() => document.documentElement.scrollWidth))
    .toBeLessThanOrEqual(375);
  expect(requests).toBe(1);
});

test('Refresh repeats a failed load, and a later failure keeps the data', async ({ page }) => {
  const main = page.getByRole('main');
  await page.route(ROUTE, (route) => route.abort());
  await signIn(page, await cluster.dashboard().link());
  await open(page, 'topology/observed');
  await expect(main).toContainText('Could not load the observations');
  await page.route(ROUTE, (route) => route.fulfill({ json: { hosts: 2 } }));
  await button(page, 'Refresh').click();
  await expect(main).toContainText(/No calls to adopt yet.*2 hosts/);
  await page.route(ROUTE, (route) => route.abort());
  await button(page, 'Refresh').click();
  await expect(main).toContainText(/Last updated.*No calls to adopt yet/);
});
