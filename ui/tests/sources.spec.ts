// Follows a registry source from its first listing to an error.

import { Cluster } from './support/cluster.ts';
import { card, expect, expectAccessible, open, row, signIn, test } from './support/fixtures.ts';

let cluster: Cluster;

test.beforeAll(async () => {
  cluster = new Cluster();
  await cluster.init();
});
test.afterAll(() => cluster.stop());

test('a failing source shows its error and age, and keeps its endpoints', async ({ page }) => {
  const main = page.getByRole('main');
  await signIn(page, await cluster.dashboard().link());
  await open(page, 'sources');
  await expect(main).toContainText('No registry sources');
  await cluster.apply('db.toml', '[external.db]\nsource = { name = "inventory" }', 'Add db');
  const db = row(card(page, 'Registry sources'), /^db/);
  await expect(db).toContainText('Pending');
  await expect(main).toContainText('mesh node allow NODE inventory');

  const path = cluster.write('targets.json', '[{"targets": ["192.0.2.7:5432"]}]');
  await cluster.addHost(
    'sync-1',
    11,
    '# No instances.',
    `[source.inventory]\ntype = "file"\npath = "${path}"`,
  );
  await expect(db).toContainText(/Synced.*inventory.*file.*sync-1/);

  cluster.write('targets.json', '[{"<b>": []}]');
  await expect(db).toContainText(/Failing.*sync-1\d+\s?m?s/);
  await expect(main).toContainText('unknown field <b>');
  await expect(card(page, 'Discovered endpoints')).toContainText('192.0.2.7:5432');
  await expectAccessible(page);
});
