// The dashboard agrees with `mesh status`, and reports nothing as fine that it has not observed.

import { rmSync } from 'node:fs';
import { join } from 'node:path';
import type { Page } from '@playwright/test';
import type { Schema } from '../src/api/types.ts';
import { card, expect, link, open, row, signIn, test } from './support/fixtures.ts';
import { Daemon, mesh, temporaryDirectory } from './support/process.ts';

let dir: string;
let demo: Daemon;

test.beforeAll(() => {
  dir = temporaryDirectory();
  demo = new Daemon('mesh', ['dev', '--demo', '--keep', dir]);
});
test.afterAll(async () => {
  await demo.kill();
  rmSync(dir, { recursive: true, force: true });
});
test.beforeEach(async ({ page }) => signIn(page, await demo.link()));

const FINE = /Healthy|Alive|No problems/;

async function fail(page: Page, url: string): Promise<void> {
  const json = { code: 'internal', message: 'injected' };
  await page.route(url, (route) => route.fulfill({ status: 500, json }));
}

/** Returns the problems of `mesh status`, which exits with code 1 if there are any. */
async function statusProblems(): Promise<string[]> {
  const env = {
    MESH_ADDR: await demo.match(/(?<=MESH_ADDR=)\S+/g),
    MESH_TOKEN_FILE: join(dir, 'admin.token'),
    MESH_CACERT: join(dir, 'ca.pem'),
  };
  const output = await mesh(['status', '-o', 'json'], env).catch(
    (error: unknown) => (error as { stdout: string }).stdout,
  );
  return (JSON.parse(output) as { problems: string[] }).problems;
}

test('the overview counts the problems that mesh status counts', async ({ page }) => {
  const problems = card(page, 'Problems');
  await expect(problems).toContainText(/service shipping/i);
  await expect(row(card(page, 'Services'), /^catalog/)).toContainText(/Degraded|Affected/);
  await expect(async () => {
    const count = String((await statusProblems()).length);
    await expect(problems.locator('.badge')).toHaveText(count, { timeout: 1000 });
  }).toPass({ timeout: 60_000 });
  await expect(problems).not.toContainText('unhealthy instance of');
});

test('a victim links to the cause, whose page shows the incident', async ({ page }) => {
  await open(page, 'services/orders');
  await link(card(page, 'Affected by'), /service shipping/).click();
  await expect(page.getByRole('heading', { level: 1 })).toHaveText('shipping');
  await expect(card(page, 'Problems of this service')).toContainText(/Affected: orders/);
  await open(page, 'services/shipping/instances');
  await expect(row(page, 'shipping-1')).toBeVisible();
  await expect(page.getByRole('main')).not.toContainText('Healthy');
  await open(page, 'services');
  await expect(page.getByRole('caption')).toContainText(/cover the last \d+/);
});

test('a host that is the cause shows the incident', async ({ page }) => {
  const incident: Schema['Incident'] = {
    problem: {
      kind: 'slow_responses',
      service: null,
      node: 'app-1',
      message: 'app-1 is short of CPU',
      fix: '',
    },
    severity: 'warning',
    is_observed: true,
    instance: null,
    context: [],
    affected: [{ name: 'search', is_site: false, effect: '' }],
  };
  const json = { incidents: [incident], omitted: 0 };
  await page.route('**/v1/incidents', (route) => route.fulfill({ json }));
  await open(page, 'services/search');
  await link(card(page, 'Affected by'), 'app-1 is short of CPU').click();
  await expect(card(page, 'Problems of this host')).toContainText('Affected: search');
  await expect(page.locator('.page-header .badge')).toHaveText('Degraded');
});

test('the topology shows callers that only use pooled connections', async ({ page }) => {
  await page.route('**/v1/topology?*', async (route) => {
    const flows = (await (await route.fetch()).json()) as Schema['TopologyResponse'];
    const edges = flows.edges.filter(({ dst }) => dst !== 'postgres');
    const services = flows.services.filter(({ name }) => name !== 'postgres');
    await route.fulfill({ json: { ...flows, edges, services } });
  });
  await open(page, 'topology');
  await expect(link(page, /to postgres: [\d.]+\/s/).first()).toBeVisible();
  await open(page, 'services/postgres');
  await expect(card(page, 'Callers')).toContainText(/[\d.]+\/s/);
  await page.unrouteAll({ behavior: 'ignoreErrors' });
});

test('nothing is fine while the diagnosis is loading or has failed', async ({ page }) => {
  const main = page.getByRole('main');
  const expectEverywhere = async (label: string) => {
    for (const view of ['', 'services', 'services/postgres', 'hosts', 'hosts/app-1']) {
      await open(page, view);
      await page.reload();
      await expect(main, view).toContainText(label);
      await expect(main, view).not.toContainText(FINE, { timeout: 1 });
    }
  };
  await expect(card(page, 'Problems')).toContainText(/service shipping/i);
  await page.route('**/v1/incidents', () => undefined);
  await expectEverywhere('Checking');
  await fail(page, '**/v1/incidents');
  await expectEverywhere('Unknown');
  await fail(page, '**/v1/live');
  await expectEverywhere('Unknown');
});

test('no page claims that there is no traffic while the traffic is loading', async ({ page }) => {
  const main = page.getByRole('main');
  await page.route(/\/v1\/(series|exchanges|flows)/, () => undefined);
  for (const view of ['services/postgres', 'services/web/requests', 'topology', '']) {
    await open(page, view);
    await page.reload();
    await expect(main.getByRole('progressbar').first(), view).toBeVisible();
    await expect(main, view).not.toContainText(/No (traffic|requests|mesh)/, { timeout: 1 });
  }
  await expect(
    row(main, /^postgres/)
      .getByLabel('Not loaded')
      .first(),
  ).toBeVisible();
});

test('a page says which of its data could not be loaded', async ({ page }) => {
  const main = page.getByRole('main');
  await fail(page, '**/v1/agents');
  await fail(page, '**/v1/exchanges?*');
  for (const [view, text] of Object.entries({
    hosts: 'Could not load the state of the agents',
    'hosts/app-1': 'Could not load the state of the agents',
    topology: 'Could not load the traffic on open TCP connections',
    '': 'Problems may be missing',
  })) {
    await open(page, view);
    await expect(main, view).toContainText(text);
    await expect(main, view).not.toContainText(/Alive|No mesh callers/, { timeout: 1 });
  }
  await fail(page, '**/v1/topology?*');
  await open(page, 'services');
  await expect(main).toContainText('Could not load the traffic.');
});
