// Signing in, roles, and a mesh that is empty or loses its server.

import type { Page } from '@playwright/test';
import { Cluster } from './support/cluster.ts';
import {
  button,
  card,
  connection,
  expect,
  expectAccessible,
  link,
  open,
  row,
  signIn,
  signInWithToken,
  test,
} from './support/fixtures.ts';
import type { Daemon } from './support/process.ts';

const POLICY = '[service.orders]\nprotocol = "http"\n';

let cluster: Cluster;
let server: Daemon;
let dashboard: Daemon;

// The certificate of the [ui] listener is self-signed.
test.use({ ignoreHTTPSErrors: true });
test.beforeAll(async () => {
  cluster = new Cluster();
  server = await cluster.init();
  dashboard = cluster.dashboard();
});
test.afterAll(() => cluster.stop());

const secret = (page: Page) => page.evaluate(() => localStorage.getItem('mesh.session:/') ?? '');

/** Sends a request with the page's session, as its scripts could, and returns the status. */
async function status(page: Page, method: string, path: string, data?: object, more = {}) {
  const headers = { 'x-mesh-session': await secret(page), ...more };
  return (
    await page.request.fetch(new URL(path, page.url()).href, { method, data, headers })
  ).status();
}

test('an empty mesh says what to do next', async ({ page }) => {
  await signIn(page, await dashboard.link());
  for (const [view, text] of Object.entries({
    '': /No problems found.*No requests.*No services yet/,
    topology: 'mesh service add',
    hosts: 'mesh join',
    policy: 'No policy yet',
    'policy/history': 'No versions yet',
    certificates: 'No agent has a certificate yet',
  })) {
    await open(page, view);
    await expect(page.getByRole('main')).toContainText(text);
  }
  await open(page, '');
  await expectAccessible(page);
});

test('a link works once, and signing out ends the session', async ({ page }) => {
  const url = await dashboard.link();
  await signIn(page, url);
  expect(page.url()).not.toContain('code=');
  const ended = { 'x-mesh-session': await secret(page) };
  await button(page, 'Sign out').click();
  await expect.poll(() => status(page, 'GET', 'v1/services', undefined, ended)).toBe(401);
  await page.goto(url);
  await expect(page.getByRole('alert')).toContainText('link');
  await expect(page.getByLabel('API token')).toBeVisible();
  await expectAccessible(page);
});

for (const way of ['mesh ui', 'the [ui] listener']) {
  const url = async () =>
    way === 'mesh ui' ? new URL('/', await dashboard.link()).href : cluster.sharedUrl;

  test(`${way} rejects a wrong Host, a foreign Origin and a revoked token`, async ({ page }) => {
    const { id, token } = await cluster.token('alice', '--role', 'admin');
    await signInWithToken(page, await url(), token);
    expect(await page.evaluate(() => JSON.stringify(localStorage))).not.toContain(token);
    const read = (headers: object) => status(page, 'GET', 'v1/services', undefined, headers);
    expect(await read({})).toBe(200);
    expect(await read({ host: 'other.example' })).toBe(421);
    expect(await read({ origin: 'https://other.example' })).toBe(403);

    await cluster.mesh('token', 'delete', id);
    await expect(page.getByRole('alert')).toContainText('Your session has ended');
    await page.getByLabel('API token').fill(token);
    await button(page, 'Sign in').click();
    await expect(page.getByRole('alert')).not.toContainText('Your session has ended');
    await expect(connection(page)).toHaveCount(0);
  });

  test(`a viewer can change nothing through ${way}`, async ({ page }) => {
    await signInWithToken(
      page,
      await url(),
      (await cluster.token('bob', '--role', 'viewer')).token,
    );
    await expectReadOnly(page);
  });
}

test('an admin can change nothing through a read-only dashboard', async ({ page }) => {
  await signIn(page, await cluster.dashboard('--read-only').link());
  await expectReadOnly(page);
});

async function expectReadOnly(page: Page): Promise<void> {
  await cluster.apply('orders.toml', POLICY, 'Declare orders');
  const before = await cluster.mesh('log', '-o', 'json');
  await expect(page.getByRole('complementary')).toContainText('read-only');
  await open(page, 'policy');
  await link(page, 'Draft a change').click();
  await expect(page.getByText('No errors')).toBeVisible();
  await expect(button(page, 'Review and apply')).toHaveCount(0);
  await open(page, 'tap');
  await expect(page.getByText('You do not have access to this')).toBeVisible();

  const change = { dry_run: false, message: '' };
  const writes: [string, string, object][] = [
    [
      'POST',
      'v1/policy/apply',
      { ...change, files: [['new.toml', '[service.new]']], prune: false },
    ],
    ['POST', 'v1/policy/rollback', { ...change, version: 1 }],
    ['POST', 'v1/policy/delete', { ids: ['orders.toml'] }],
    ['POST', 'v1/policy/confirm', { keep: false }],
    ['POST', 'v1/tap', { filter: { service: 'orders' }, seconds: 1 }],
    ['PUT', 'v1/nodes/db-1/drain', { drained: true, reason: '' }],
    ['PUT', 'v1/nodes/db-1/maintenance', { instance: 'orders-1', reason: 'test' }],
    ['PUT', 'v1/access', { mode: 'audit', dry_run: false }],
  ];
  for (const [method, path, body] of writes)
    expect(await status(page, method, path, body), path).toBe(403);
  expect(await cluster.mesh('log', '-o', 'json')).toBe(before);
}

test('an operator sees a permission error for a service outside its scope', async ({ page }) => {
  await cluster.apply('orders.toml', POLICY, 'Declare orders');
  const { token } = await cluster.token('carol', '--role', 'operator', '--service', 'pay-*');
  await signInWithToken(page, cluster.sharedUrl, token);
  await open(page, 'services/orders');
  await expect(card(page, 'Instances')).toContainText('You do not have access to this');
  await expectAccessible(page);
});

test('data shows its age while the server is down, and the page recovers', async ({ page }) => {
  await signIn(page, await dashboard.link());
  await open(page, 'cluster');
  await expect(row(page, 'ctl-1')).toContainText('Leader');
  await server.kill();
  await expect(page.getByRole('main')).toContainText(/Connection lost.*from \d+ s ago/);
  await expect(row(page, 'ctl-1')).toBeVisible();
  await open(page, 'audit');
  await expect(page.getByRole('alert')).toContainText('Could not load this');
  await expectAccessible(page);

  server = await cluster.startServer(1);
  await expect(connection(page)).toHaveText('Live');
  await expect(row(page, 'Init mesh')).toBeVisible();
});
