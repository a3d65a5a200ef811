// Operates the mesh of the examples in docs/how-to/troubleshooting.md: web on web-7 calls
// orders on db-1 and db-2, and reports on db-2.

import { userInfo } from 'node:os';
import type { Page } from '@playwright/test';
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
  test,
} from './support/fixtures.ts';
import { type Daemon, eventually } from './support/process.ts';

const HOSTILE = '<img src=x onerror=alert(1)>';
const HOSTILE_PATH = "/v2/'onclick=alert(1)&lt$(id)";
const POLICY = `[service.orders]
protocol = "http"
balance = "round_robin"

[service.reports]
protocol = "http"

[[allow.orders]]
name = "readers"
from = ["web"]
http = [{ methods = ["GET"], path_prefix = "/v2" }]

[[allow.reports]]
name = "web"
from = ["web"]
`;

let cluster: Cluster;
let dashboard: Daemon;
let db2: Daemon;
let traffic: NodeJS.Timeout;

test.beforeAll(async () => {
  cluster = new Cluster();
  await cluster.init();
  await cluster.apply('mesh.toml', POLICY, 'Declare the services');
  const apps = cluster.ip(100);
  const instance = (service: string, number: number, port: number) =>
    `[instance.${service}-${number}]\nservice = "${service}"\naddress = "${apps}"\nport = ${port}\n`;
  await cluster.addApp(apps, 8001, (_, response) => response.end());
  await cluster.addApp(apps, 8002, (_, response) => setTimeout(() => response.end(), 700));
  await cluster.addApp(apps, 8003, (_, response) => response.end());
  await cluster.addApp(apps, 8004, (_, response) => response.writeHead(500).end(HOSTILE));
  const web = `${instance('web', 1, 8000)}user = "${userInfo().uid}"
    upstreams = [{ service = "orders", listen = "${apps}:9001" }, { service = "reports", listen = "${apps}:9002" }]`;
  const broken = `${instance('broken', 1, 8004)}meta = { note = "${HOSTILE}" }\n[[instance.broken-1.check]]\nhttp = "/"\n`;
  await cluster.addHost('web-7', 11, web);
  await cluster.addHost('db-1', 12, instance('orders', 1, 8001) + broken);
  db2 = await cluster.addHost(
    'db-2',
    13,
    instance('orders', 2, 8002) + instance('reports', 1, 8003),
  );

  const call = async (target: string) => {
    const response = await fetch(`http://${apps}:${target}`);
    await response.arrayBuffer();
    return response.status;
  };
  const targets = ['9001/v2/items', '9001/v2/items', `9001${HOSTILE_PATH}`, '9002/v2/items'];
  for (const target of targets) await eventually(async () => expect(await call(target)).toBe(200));
  traffic = setInterval(() => void Promise.allSettled(targets.map(call)), 250);
  const alice = await cluster.token('alice', '--role', 'admin');
  cluster.env.MESH_TOKEN_FILE = alice.file;
  dashboard = cluster.dashboard();
});
test.afterAll(async () => {
  clearInterval(traffic);
  await cluster.stop();
});
test.beforeEach(async ({ page }) => signIn(page, await dashboard.link()));

async function confirm(page: Page, verb: string): Promise<void> {
  await button(page.getByRole('dialog'), verb).click();
  await expect(page.getByRole('dialog')).toHaveCount(0);
}

test('worked example: some requests are slow', async ({ page }) => {
  await expect(row(card(page, 'Services'), 'orders')).toContainText(/[5-9]\d\d ms|\d s/);
  await link(card(page, 'Services'), 'orders').click();
  await expect(row(card(page, 'Instances'), 'orders-2')).toContainText(/db-2.*([5-9]\d\d ms|\d s)/);

  await link(page, 'Tap').click();
  await page.getByLabel('Expression').fill('took > 600ms');
  await button(page, 'Start').click();
  await expect(row(page, 'orders-2').first()).toContainText('web → orders');
  await button(page, 'Stop').click();
  await expectAccessible(page);

  await link(page, 'Hosts').click();
  await link(page.getByRole('table', { name: 'Hosts' }), 'web-7').click();
  await expect(row(card(page, 'Upstream endpoints'), 'orders-2')).toContainText('Passing');
  await link(row(page, 'orders-2'), 'db-2').click();
  const slow = row(card(page, 'Instances'), 'orders-2');
  await button(slow, 'Start maintenance').click();
  await page.getByLabel('Reason').fill('slow');
  await confirm(page, 'Start maintenance');
  await expect(slow).toContainText(/Maintenance.*slow/);
  await button(slow, 'End maintenance').click();
  await confirm(page, 'End maintenance');
  await expect(slow).toContainText(/Passing|Cause/);
});

test('hostile text appears as text', async ({ page }) => {
  await cluster.apply(`${HOSTILE}.toml`, `# ${HOSTILE}\n[service.extra]\n`, HOSTILE);
  const main = page.getByRole('main');
  for (const view of [
    'services/broken/instances',
    'policy',
    'policy/history',
    'events',
    'audit',
    `services/${encodeURIComponent(HOSTILE)}`,
  ]) {
    await open(page, view);
    await expect(main.getByRole('progressbar')).toHaveCount(0);
    await expect(main, view).toContainText(HOSTILE);
    await expect(main.locator('img')).toHaveCount(0);
  }
  await open(page, 'services/broken/instances');
  await expect(main.locator('.checks')).toContainText(HOSTILE);
  await open(page, 'tap?service=orders');
  await button(page, 'Start').click();
  await expect(row(page, HOSTILE_PATH).first()).toBeVisible();
  await button(page, 'Stop').click();
  await link(row(page, HOSTILE_PATH).first(), 'Why?').click();
  await expect(page.locator('.command')).toHaveText(
    `mesh why web orders GET '/v2/'\\''onclick=alert(1)&lt$(id)'`,
  );
});

test('the editor lints in place, and applies with automatic rollback', async ({ page }) => {
  await open(page, 'policy/edit?file=mesh.toml');
  const editor = page.getByRole('textbox', { name: 'Policy file' });
  const append = async (text: string) => {
    await editor.press('Control+End');
    await page.keyboard.insertText(text);
  };
  await append('[service.web]\ntimeuot = "1s"\n');
  await expect(card(page, 'Lint')).toContainText(/Line 17.*timeuot/);
  await expect(page.locator('.cm-lintRange-error')).toContainText('timeuot');
  await expect(button(page, 'Review and apply')).toBeDisabled();
  await expectAccessible(page);

  for (const [decision, isKept] of [
    ['Roll back now', false],
    ['Confirm', true],
  ] as const) {
    await open(page, 'policy/edit?file=mesh.toml');
    if (!isKept) await button(page, 'Discard').click();
    await append('[service.web]\ntimeout = "7s"\n');
    await button(page, 'Review and apply').click();
    await expect(page.getByRole('dialog')).toContainText('service.web');
    await page.getByLabel('Message').fill('Limit web');
    await expectAccessible(page);
    await confirm(page, 'Apply');
    await expect(page.getByRole('main')).toContainText(/rolled back automatically in [45]:\d\d/);
    await button(page, decision).click();
    await expect(page.getByRole('timer')).toHaveCount(0);
    expect((await cluster.mesh('get')).includes('service.web')).toBe(isKept);
  }
});

test('the editor does not overwrite a concurrent change unasked', async ({ page }) => {
  await open(page, 'policy/edit?file=mesh.toml');
  await page.getByRole('textbox', { name: 'Policy file' }).press('Control+End');
  await page.keyboard.insertText('# mine\n');
  await cluster.apply('mesh.toml', `${POLICY}# theirs\n`, 'A concurrent change');
  await expect(page.getByRole('main')).toContainText('while you were editing');
  await expect(button(page, 'Review and apply')).toBeDisabled();
  await button(page, 'Discard').click();
  await expect(page.getByRole('textbox', { name: 'Policy file' })).toContainText('# theirs');
});

test('worked example: requests are denied after a change', async ({ page }) => {
  await cluster.apply('mesh.toml', POLICY.replace('/v2', '/V2'), 'Tidy up');
  await link(card(page, 'Problems'), /orders.*denied/)
    .first()
    .click();
  await link(
    page.getByRole('main').locator('tr, li').filter({ hasText: 'No rule allows it' }).first(),
    'Why?',
  ).click();
  const access = card(page, 'Access to orders');
  await expect(access).toContainText(
    /matches nothing in http.*allow\.orders\/readers.*mesh\.toml:8.*by alice/,
  );
  const question = page.url();
  await link(access, /^v\d+$/).click();
  await expect(page.locator('.added', { hasText: 'path_prefix' })).toContainText('/V2');
  await page.getByRole('button', { name: /^Roll back to/ }).click();
  await confirm(page, 'Roll back');
  await page.goto(question);
  await expect(access).toContainText('Allowed by this rule');
});

test('draining a host warns about its last instances', async ({ page }) => {
  await open(page, 'hosts/db-2');
  await button(page, 'Drain').click();
  await expect(page.getByRole('dialog')).toContainText('no healthy instance of reports');
  await page.getByLabel('Reason').fill(HOSTILE);
  await confirm(page, 'Drain');
  await expect(page.getByRole('main')).toContainText(`Reason: ${HOSTILE}`);
  await button(page, 'Undrain').click();
  await confirm(page, 'Undrain');
  await expect(page.getByText('Alive', { exact: true })).toBeVisible();
});

test('worked example: a host’s services are down', async ({ page }) => {
  await db2.kill();
  const problems = card(page, 'Problems');
  const title = /db-2: its agent is gone/;
  const incident = problems.getByRole('listitem').filter({ has: link(page, title) });
  await expect(incident).toContainText('reports (no usable endpoint)');
  await expect(incident).toContainText(/for \d+ (s|min)/);
  await link(problems, title).click();
  await expect(row(page, 'reports-1')).toContainText('Host gone');
  const notice = page.getByRole('alert').filter({ hasText: 'last seen' });
  await expect(notice).toContainText(/last seen \d+ (s|min) ago/);
  await link(page.getByRole('main'), 'Events').click();
  await expect(row(page, 'Node gone')).toContainText(/\d\d:\d\d:\d\d.*db-2/);
});
