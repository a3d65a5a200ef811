// A host of a group vanishes, which is not a problem.

import { Cluster } from './support/cluster.ts';
import { expect, link, open, row, signIn, test } from './support/fixtures.ts';

const cluster = new Cluster();
test.afterAll(() => cluster.stop());

test('a vanished host of a group is not a problem', async ({ page }) => {
  await cluster.init();
  await cluster.mesh('group', 'set', 'web', '--service', 'web');
  const agent = await cluster.addGroupHost('web', 11);
  await signIn(page, await cluster.dashboard().link());
  await open(page, 'hosts');
  await expect(row(page, 'web-')).toContainText('Connected');

  await agent.kill();
  const show = () => cluster.mesh('group', 'show', 'web');
  await expect.poll(show, { timeout: 60_000 }).toContain('vanished');
  await expect(row(page, 'web-')).toContainText('Vanished');
  await link(page, /^web-/).click();
  await expect(page.getByText('Group web will forget this host')).toBeVisible();
  await open(page, '');
  await expect(page.getByText('No problems')).toBeVisible();
});
