import { Cluster } from './support/cluster.ts';
import { button, expect, expectAccessible, open, row, signIn, test } from './support/fixtures.ts';
import { eventually } from './support/process.ts';

const SERVICE = '[service.orders]\nprotocol = "http"\n';
const RULE = '[[allow.orders]]\nname = "web"\nfrom = ["web"]\n';

let cluster: Cluster;

test.beforeAll(async () => {
  cluster = new Cluster();
  await cluster.init();
  await cluster.apply('mesh.toml', SERVICE, 'Declare orders');
  await cluster.apply('mesh.toml', SERVICE + RULE, 'Allow web');
  const apps = cluster.ip(100);
  await cluster.addApp(apps, 8001, (_, response) => response.end());
  const instances = `[instance.orders]\nservice = "orders"\naddress = "${apps}"\nport = 8001
    [instance.web]\nservice = "web"\nupstreams = [{ service = "orders", listen = "${apps}:9001" }]`;
  await cluster.addHost('app-1', 11, instances);
  for (const path of ['orders/1001', 'export'])
    await eventually(async () =>
      expect((await fetch(`http://${apps}:9001/${path}`)).ok).toBe(true),
    );
});
test.afterAll(() => cluster.stop());

test('an apply and a rollback first show the requests that they break', async ({ page }) => {
  await signIn(page, await cluster.dashboard().link());
  await open(page, 'policy/edit?file=mesh.toml');
  await page.getByRole('textbox', { name: 'Policy file' }).press('Control+End');
  await page.keyboard.insertText('http = [{ path_prefix = "/orders", header = { a = "b" } }]\n');
  await button(page, 'Review and apply').click();
  const plan = page.getByRole('region', { name: 'Plan' });
  await expect(plan).toContainText(/would fail.*The record covers the last/);
  await expect(row(plan, 'GET /export')).toContainText('Fails');
  await expect(row(plan, 'GET /orders/{id}')).toContainText(/May fail.*Depends on header a/);
  await expect(plan).toContainText('Hosts affected: app-1');
  await expectAccessible(page);
  await button(page.getByRole('dialog'), 'Cancel').click();
  await button(page, 'Discard').click();

  await open(page, 'policy/history/1');
  await page.getByRole('button', { name: /^Roll back/ }).click();
  await expect(row(plan, 'GET /orders/{id}')).toContainText('Fails');
});
