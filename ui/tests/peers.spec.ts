// Follows a peering from its token through calls in both directions to the loss of the peer's server.

import { userInfo } from 'node:os';
import { Cluster } from './support/cluster.ts';
import {
  card,
  expect,
  expectAccessible,
  link,
  open,
  row,
  signIn,
  test,
} from './support/fixtures.ts';

const [east, west] = [new Cluster(), new Cluster()];
let load: NodeJS.Timeout;

const policy = (peer: string) => `
[peer.${peer}]
export = ["orders"]

[service.orders]
protocol = "http"
failover = { to = ["orders-${peer}"] }

[service.orders-${peer}]
import = "orders@${peer}"
protocol = "http"

[[allow.orders]]
name = "web"
from = ["web", "web@${peer}"]
`;

/** Starts `orders`, and a caller that reaches the peer's through the returned URL. */
async function addServices(cluster: Cluster, peer: string): Promise<string> {
  const [address, listen] = [cluster.ip(11), `${cluster.ip(11)}:9000`];
  await cluster.addApp(address, 8080, (_, response) => response.end());
  await cluster.addHost(
    'app-1',
    11,
    `[instance.orders]\nservice = "orders"\naddress = "${address}"\nport = 8080\n
[instance.web]\nservice = "web"\nport = 1\nuser = "${userInfo().uid}"
upstreams = ["orders", { service = "orders-${peer}", listen = "${listen}" }]`,
  );
  return `http://${listen}/`;
}

test.afterAll(async () => {
  clearInterval(load);
  await Promise.all([east.stop(), west.stop()]);
});

test('peers, imports and remote callers appear with their state', async ({ page }) => {
  const [main, peers, imports] = [
    page.getByRole('main'),
    card(page, 'Peered meshes'),
    card(page, 'Imports'),
  ];
  const [, westServer] = await Promise.all([east.init(), west.init()]);
  await signIn(page, await east.dashboard().link());
  await open(page, 'peers');
  await east.mesh('peer', 'token', 'west', '--out', east.path('peer.token'));
  await expect(row(peers, /^west/)).toContainText(/Invited.*expires in/);
  await west.mesh('peer', 'join', 'east', '--file', east.path('peer.token'));
  await expect(row(peers, /^west/)).toContainText(new RegExp(`Active.*${west.ip(1)}:7300`));

  const urls = [await addServices(east, 'west'), await addServices(west, 'east')];
  await east.apply('orders.toml', policy('west'), 'Share orders', '--yes');
  await expect(imports).toContainText('west does not export orders');
  await open(page, '');
  const standby = main
    .getByRole('listitem')
    .filter({ hasText: 'could not fail over to orders-west' });
  await expect(standby.getByRole('img', { name: 'Warning' })).toBeVisible();
  await standby.getByRole('link').click();
  await west.apply('orders.toml', policy('east'), 'Share orders', '--yes');
  await expect(row(imports, /^orders-west/)).toHaveText('orders-westorders@west1 of 1orders–');
  await expect(link(peers, 'orders')).toHaveCount(1);
  await expectAccessible(page);

  load = setInterval(() => {
    for (const url of urls)
      fetch(url).then(
        (response) => response.text(),
        () => undefined,
      );
  }, 200);
  await open(page, 'topology');
  await expect(
    link(main, /^orders-west in west, (Healthy|Degraded|Failing|Affected)/),
  ).toBeVisible();
  await link(main, 'web@west, Remote caller').click();
  await expect(link(card(page, 'web@west'), 'west')).toBeVisible();
  await expect(link(main, 'Open service')).toBeHidden();
  await expectAccessible(page);
  await link(main, 'web@west → orders').click();
  await link(main, 'Why?').first().click();
  await expect(main).toContainText('Allowed: web@west → orders');

  await open(page, 'why?from=web&to=orders-west');
  await expect(main).toContainText('orders on app-1 in west');
  await expect(card(page, 'Access to orders-west')).toContainText('the rules of west');
  await expect(main).toContainText('Depends on the peer');
  await open(page, 'services/orders-west');
  await expect(main).toContainText('imports orders@west · 1 of 1 endpoint usable');

  await westServer.kill();
  await open(page, 'peers');
  await expect(row(peers, /^west/)).toContainText('Stale');
  await expect(main).toContainText('west is stale');
  await expect(imports).toContainText('1 of 1');
});
