// Follows a service from zero instances to three.

import { type ChildProcess, spawn } from 'node:child_process';
import { statSync } from 'node:fs';
import { join } from 'node:path';
import { Cluster } from './support/cluster.ts';
import { card, expect, expectAccessible, open, row, signIn, test } from './support/fixtures.ts';
import { BIN, eventually } from './support/process.ts';

const UNITS = join(import.meta.dirname, '../../tests/compat/apps/units.py');

let cluster: Cluster;
let systemd: ChildProcess;

test.beforeAll(async () => {
  cluster = new Cluster();
  const [address, socket] = [cluster.ip(11), cluster.path('app-1/units.sock')];
  systemd = spawn('python3', [
    UNITS,
    join(BIN, 'mesh-agent'),
    cluster.path('app-1'),
    address,
    '8100',
  ]);
  await cluster.init();
  await eventually(() => statSync(socket));
  cluster.daemonEnv.MESH_AGENT_UNITS_SOCKET = socket;
  const pool = `[pool.orders]\nservice = "orders"\nunit = "orders@.service"\nports = "8101-8104"`;
  await cluster.addHost('app-1', 11, `${pool}\naddress = "${address}"`);
});
test.afterAll(() => {
  systemd.kill();
  return cluster.stop();
});

test('a pool is idle at zero, and the chart follows its instances', async ({ page }) => {
  const main = page.getByRole('main');
  await cluster.apply('orders.toml', '[scale.orders]\nmin = 0\nmax = 4\n', 'Scale orders');
  await signIn(page, await cluster.dashboard().link());
  await open(page, 'services/orders/instances');
  await expect(row(card(page, 'Instances'), /^orders/)).toContainText('Pool');
  await expect(main).toContainText('Scaled to zero');
  await expect(main).not.toContainText(/Down|Degraded|Draining|Critical/);

  await open(page, 'services/orders/scaling');
  const pool = row(card(page, 'Autoscaling'), /^app-1/);
  await expect(pool).toContainText(/0 of 4.*Idle/);
  await cluster.mesh('scale', 'set', 'orders', '3');
  await expect(pool).toContainText(/3 of 4.*Running/);
  await expect(card(page, 'Load and instances')).toContainText('Ready instances 3');
  await expect(card(page, 'Recent changes')).toContainText('0 -> 3 instances');
  await expectAccessible(page);
});
