// Prints the dashboard's performance figures. Nothing here gates a change.

import { rmSync } from 'node:fs';
import type { Locator } from '@playwright/test';
import { Cluster } from '../tests/support/cluster.ts';
import { connection, expect, open, row, signIn, test } from '../tests/support/fixtures.ts';
import { Daemon, eventually, temporaryDirectory } from '../tests/support/process.ts';

/** How long the tab stays open for the memory figure. */
const OPEN_SECONDS = Number(process.env.MESH_UI_OPEN_SECONDS ?? 60);
const SERVICES = 300;
const HOSTS = 6;

/** Prints the time from the start of `action` until `result` is visible. */
async function time(label: string, action: () => Promise<unknown>, result: Locator) {
  const start = performance.now();
  await action();
  while (!(await result.first().isVisible())) {
    if (performance.now() - start > 60_000) throw new Error(`${label}: no result`);
  }
  console.log(`${label}: ${Math.round(performance.now() - start)} ms`);
}

test('first view and memory, with the demo', async ({ page, context }) => {
  const dir = temporaryDirectory();
  const demo = new Daemon('mesh', ['dev', '--demo', '--keep', dir]);
  const link = await demo.link();
  await time('first view', () => page.goto(link), row(page, 'orders'));
  const bytes = await page.evaluate(() =>
    (performance.getEntries() as PerformanceResourceTiming[])
      .filter(({ name }) => !name.includes('/v1/'))
      .reduce((sum, { encodedBodySize }) => sum + (encodedBodySize || 0), 0),
  );
  console.log(`first view, compressed files: ${Math.round(bytes / 1000)} kB`);

  const devtools = await context.newCDPSession(page);
  for (let quarter = 1; quarter <= 4; quarter++) {
    await page.waitForTimeout(OPEN_SECONDS * 250);
    await devtools.send('HeapProfiler.collectGarbage');
    const { usedSize } = await devtools.send('Runtime.getHeapUsage');
    const { nodes, jsEventListeners } = await devtools.send('Memory.getDOMCounters');
    const heap = `${Math.round(usedSize / 1000)} kB of heap`;
    console.log(
      `open for ${(OPEN_SECONDS * quarter) / 4} s: ${heap}, ${nodes} nodes, ${jsEventListeners} listeners`,
    );
  }
  await demo.kill();
  rmSync(dir, { recursive: true, force: true });
});

test('a change, a lost server and 300 services, with three servers', async ({ page }) => {
  const cluster = new Cluster();
  try {
    const first = await cluster.init();
    await cluster.addServer(2);
    await cluster.addServer(3);
    await signIn(page, await cluster.dashboard().link());
    await open(page, 'policy/history');
    const apply = () => cluster.apply('a.toml', '[service.a]\n', 'A change');
    await time('from mesh apply to the history page', apply, row(page, 'A change'));

    await addServices(cluster);
    await open(page, 'topology?since=5m');
    await expect(page.locator('.edge').first()).toBeVisible();
    await time(`topology of ${SERVICES} services`, () => page.reload(), page.locator('.edge'));
    await page.screenshot({ path: test.info().outputPath('topology.png') });
    await open(page, 'services');
    await time(`list of ${SERVICES} services`, () => page.reload(), row(page, 'team0-app0'));

    await open(page, 'cluster');
    await expect(row(page, 'Follower')).toHaveCount(2);
    const elsewhere = connection(page).and(
      page.locator('[title="Connected to ctl-2"], [title="Connected to ctl-3"]'),
    );
    await time('from killing the leader to a live page', () => first.kill(), elsewhere);
  } finally {
    await cluster.stop();
  }
});

/** Registers the services, each of which calls three others. */
async function addServices(cluster: Cluster): Promise<void> {
  const apps = cluster.ip(100);
  const name = (index: number) =>
    `team${Math.floor((index % SERVICES) / 20)}-app${index % SERVICES}`;
  const all = Array.from({ length: SERVICES }, (_, index) => index);
  const port = (index: number, call: number) => 20_000 + index * 3 + call;
  const steps = [0, 7, 25];
  // Each third of the services calls the next, and the last third calls the last team.
  const callee = (index: number, step: number) =>
    index < 200
      ? index - (index % 100) + 100 + ((index + step) % 100)
      : 280 + ((index + step + 1) % 20);
  const policy = all.map(
    (index) =>
      `[service.${name(index)}]\nprotocol = "http"\n[[allow.${name(index)}]]\nname = "all"\nfrom = ["*"]\n`,
  );
  await cluster.apply('many.toml', policy.join(''), 'Many services');
  const instance = (index: number) => {
    const upstreams = steps.map(
      (step, call) =>
        `{ service = "${name(callee(index, step))}", listen = "${apps}:${port(index, call)}" }`,
    );
    return `[instance.${name(index)}]\nservice = "${name(index)}"\naddress = "${apps}"\nport = ${8000 + index}\nupstreams = [${upstreams.join(', ')}]\n`;
  };
  for (const index of all)
    await cluster.addApp(apps, 8000 + index, (_, response) => response.end());
  for (let host = 0; host < HOSTS; host++) {
    const own = all.filter((index) => index % HOSTS === host);
    await cluster.addHost(`host-${host}`, 11 + host, own.map(instance).join(''));
  }
  for (const index of all) {
    for (const call of steps.keys()) {
      await eventually(async () =>
        (await fetch(`http://${apps}:${port(index, call)}/`)).arrayBuffer(),
      );
    }
  }
  // Agents report their traffic every few seconds.
  await new Promise((resolve) => setTimeout(resolve, 12_000));
}
