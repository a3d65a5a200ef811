"""Two meshes that are 100 ms apart, and have the same datacenter and node names.

| Host | West                                  | East                              |
|------|---------------------------------------|-----------------------------------|
| h1   | web                                   | orders, echo, the primary of db   |
| h2   | orders, the standby of db             | web                               |
| h3   | orders                                |                                   |

The tests share these meshes. Each starts from the policy below, with no problem in either status.
"""

import random
import shutil
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest

from harness import consul_api
from harness.hosts import DATABASE
from harness.postgresql import PROGRAMS, create_database, sql
from harness.processes import LOOPBACK
from harness.sessions import PORT, start_echo
from harness.shop import (
    assert_closed,
    deploy_orders,
    open_echo,
    send,
    served_by,
    start_orders,
    wait_until_served,
    without_failures,
)
from harness.sites import link, partition, peer, site

FAILOVER_SECONDS = 10

WEST = """
peer.east.export = ["orders"]

service.orders = { protocol = "http", failover = { to = ["orders-east"], return_after = "1s" } }
allow.orders = [{ name = "callers", from = ["web", "web@east"] }]

service.orders-east = { import = "orders@east", protocol = "http" }
service.echo-east = { import = "echo@east", protocol = "tcp" }
"""
EAST = """
peer.west.export = ["orders", "echo", "db"]

service.orders = { protocol = "http" }
allow.orders = [{ name = "callers", from = ["web", "web@west"] }]

service.echo.protocol = "tcp"
allow.echo = [{ name = "callers", from = ["web@west"] }]

service.db.protocol = "tcp"
allow.db = [{ name = "callers", from = ["db@west", "web@west"] }]

service.orders-west = { import = "orders@west", protocol = "http" }
"""


@pytest.fixture(scope="module")
def sites(binaries):
    with site("west", binaries) as west, site("east", binaries) as east:
        link(west, east)
        peer(west, east)
        west.apply("shop", WEST)
        east.apply("shop", EAST)
        west.add_hosts(3)
        east.add_hosts(2)
        for host in (*west.hosts[1:], east.hosts[0]):
            deploy_orders(host)
        start_echo(east.hosts[0])
        east.hosts[0].declare("echo", f'port = {PORT}\nplaintext = "strict"')
        west.hosts[0].configure('consul_http = "127.0.0.1:8500"\ndns_consul = "127.0.0.1:8600"')
        west.hosts[0].restart_agent()
        west.hosts[0].declare_client("orders", "orders-east", "echo-east")
        east.hosts[1].declare_client("orders", "orders-west")
        yield west, east


@pytest.fixture
def west(sites):
    return sites[0]


@pytest.fixture
def east(sites):
    return sites[1]


@pytest.fixture
def web(west):
    """The host of the caller in the west."""
    return west.hosts[0]


@pytest.fixture(autouse=True)
def start_well(west, east):
    for mesh, policy in ((west, WEST), (east, EAST)):
        if (mesh.home / "policy/shop.toml").read_text() != policy:
            mesh.apply("shop", policy)
    wait_until_well(west, east)


def wait_until_well(west, east):
    wait_until_connected(west, east)
    wait_until_served(west.hosts[0], "orders", "west")
    for one in (west, east):
        one.wait_until_well()


def wait_until_connected(west, east):
    wait_until_served(west.hosts[0], "orders-east", "east", times=1)
    wait_until_served(east.hosts[1], "orders-west", "west", times=1)


def change(mesh, old, new):
    """Applies the policy of `mesh` with one replacement."""
    policy = {"west": WEST, "east": EAST}[mesh.name]
    assert policy.count(old) == 1
    mesh.apply("shop", policy.replace(old, new))


def assert_changes_cross(west, east):
    """Checks that each site still learns of the other's endpoints."""
    for here, there in ((west, east), (east, west)):

        def wait_for_usable(count, here=here, there=there):
            def usable():
                imports = here.peers()[there.name]["imports"]
                return next(one["usable"] for one in imports if one["service"] == "orders")

            here.processes.wait_until(f"{count} are usable", lambda: usable() == count)

        node, count = ("h1", 1) if there is east else ("h2", 2)
        with drained(there, node):
            wait_for_usable(count - 1)
        wait_for_usable(count)


@contextmanager
def drained(mesh, *nodes):
    with ExitStack() as stack:
        for node in nodes:
            mesh.mesh("node", "drain", node, "--yes", "--wait")
            stack.callback(mesh.mesh, "node", "undrain", node)
        yield


@contextmanager
def silent(hosts):
    with ExitStack() as stack:
        for host in hosts:
            stack.enter_context(host.losing_packets(to=["0.0.0.0/0"]))
        yield


@contextmanager
def without_servers(*meshes):
    with ExitStack() as stack:
        for mesh in meshes:
            mesh.processes.kill("meshd")
            stack.callback(mesh.start_server)
        yield


def test_callee_sees_the_caller_and_its_site(west, east, web):
    def response(mesh, datacenter):
        domain = (east if mesh is west else west).peers()[mesh.name]["trust_domain"]
        return f"{mesh.name} spiffe://{domain}/ns/default/dc/{datacenter}/svc/web"

    def call(client, service):
        return client.output("curl", "--silent", f"http://{service}.mesh/")

    assert call(web, "orders") == response(west, "dc1")
    assert call(web, "orders-east") == response(east, "west")
    assert call(east.hosts[1], "orders") == response(east, "dc1")
    assert call(east.hosts[1], "orders-west") == response(west, "east")
    assert '"web@west"' in east.hosts[0].metrics()
    assert "decided by east" in west.mesh("why", "web", "orders-east", check=False).stdout
    assert "ALLOWED" in east.mesh("why", "web@west", "orders").stdout


@pytest.mark.parametrize("size", [256 << 10, 1 << 20, 20 << 20])
def test_large_bodies_arrive_intact(east, web, size):
    content, path = random.randbytes(size), f"/files/{size}"
    assert send(web, "orders-east", path, "PUT", content)[0] == 201
    assert (east.hosts[0].files / str(size)).read_bytes() == content
    for _ in range(2):
        assert send(web, "orders-east", path) == (200, content)


def consul(web, path):
    with web.as_client():
        return consul_api.send((LOOPBACK, 8500), "GET", f"/v1/{path}")


@pytest.mark.parametrize("parameter", ["dc", "peer"])
def test_consul_api_lists_the_instances_of_a_peer(east, web, parameter):
    assert consul(web, "catalog/datacenters").json == ["dc1", "east"]
    assert set(consul(web, f"catalog/services?{parameter}=east").json) >= {"orders", "echo"}
    assert consul(web, f"health/service/orders?{parameter}=north").status in (400, 500)
    local = consul(web, "health/service/orders?passing").json
    assert {one["Node"]["Node"] for one in local} == {"h2", "h3"}

    path = f"health/service/orders?passing&{parameter}=east"
    reply = consul(web, path)
    [entry] = reply.json
    assert (entry["Node"]["Datacenter"], entry["Service"]["Service"]) == ("east", "orders")
    address = "http://{Address}:{Port}/".format(**entry["Service"])
    assert web.output("curl", "--silent", address).startswith("east ")
    with drained(east, "h1"):
        web.processes.wait_until("the instance is gone", lambda: consul(web, path).json == [])
        assert consul(web, path).consul_index > reply.consul_index


def test_addresses_of_consul_api_follow_a_failover(west, east, web):
    def listed():
        entries = consul(web, "health/service/orders?passing").json
        return {
            one["Node"]["Address"]: "http://{Address}:{Port}/".format(**one["Service"])
            for one in entries
        }

    def reaches_east(address):
        return web.output("curl", "--silent", address).startswith("east ")

    stale = listed()[west.hosts[1].address]
    with drained(west, "h2", "h3"):
        standby = web.processes.wait_until(
            "east is listed", lambda: listed().get(east.hosts[0].address)
        )
        for address in (standby, stale):
            web.processes.wait_until(f"{address} leads there", partial(reaches_east, address))


def test_consul_names_resolve_to_the_instances_of_a_peer(west, east, web):
    def resolve(name):
        return set(web.output("dig", "@127.0.0.1", "-p", 8600, "+short", name).split())

    assert resolve("orders.service.east.consul") == {east.hosts[0].address}
    assert resolve("orders.service.east.peer.consul") == {east.hosts[0].address}
    assert resolve("orders.service.consul") == {host.address for host in west.hosts[1:]}
    assert resolve("orders.service.north.consul") == set()
    assert east.hosts[0].address not in resolve("h1.node.consul")


def test_draining_all_local_instances_fails_no_request(west, web):
    with without_failures(web, "orders") as keep_calling:
        with drained(west, "h2", "h3"):
            assert served_by(web, "orders") == "east"
            west.wait_for_status("service orders has failed over to orders-east")
            assert not any("outage" in problem for problem in west.problems())
            keep_calling()
        wait_until_served(web, "orders", "west")


def assert_silent_hosts_fail_over(west, web):
    with silent(west.hosts[1:]):
        web.processes.wait_until(
            "east responds", lambda: served_by(web, "orders", timeout=1) == "east", FAILOVER_SECONDS
        )
        assert [served_by(web, "orders") for _ in range(10)] == ["east"] * 10
        if west.processes.is_started("meshd"):
            west.wait_for_status("calls for orders to orders-east")
    wait_until_served(web, "orders", "west")


def test_silent_hosts_fail_over(west, web):
    assert_silent_hosts_fail_over(west, web)


def test_silent_hosts_fail_over_without_control_planes(west, east, web):
    with without_servers(west, east):
        assert_silent_hosts_fail_over(west, web)
    assert_changes_cross(west, east)


def test_standby_that_recovers_without_its_servers_is_used(west, east, web):
    east.hosts[0].kill("nginx")
    west.wait_for_status("orders@east has no usable endpoint")
    wait_until_served(web, "orders-east", 503)
    with without_servers(west, east), ExitStack() as stack:
        start_orders(east.hosts[0])
        for host in west.hosts[1:]:
            host.kill("nginx")
            stack.callback(start_orders, host)
        wait_until_served(web, "orders", "east")


def test_crashed_applications_fail_over(west, web):
    with ExitStack() as stack:
        for host in west.hosts[1:]:
            host.kill("nginx")
            stack.callback(start_orders, host)
        # A refused request has reached no application, so it moves on before any check has failed.
        assert [served_by(web, "orders") for _ in range(10)] == ["east"] * 10
    wait_until_served(web, "orders", "west")


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ('["orders", "echo"', '["echo"', "east does not export orders to this mesh"),
        ('["web", "web@west"]', '["web"]', "the rules of orders@east do not admit web"),
        ('{ protocol = "http" }', '{ protocol = "tcp" }', "orders@east has the protocol tcp"),
    ],
    ids=["unexported", "denied", "protocol"],
)
def test_status_names_a_standby_that_would_not_work(west, east, old, new, cause):
    change(east, old, new)
    west.wait_for_status(f"service orders could not fail over to orders-east: {cause}")


def test_caller_does_not_fail_over_to_a_standby_that_admits_more(west, east, web):
    reading = 'http = [{ methods = ["GET"] }] }]'
    change(west, '"web@east"] }]', f'"web@east"], {reading}')
    west.wait_for_status("calls from web do not go there")
    with drained(west, "h2", "h3"):
        assert served_by(web, "orders") != "east"
        assert (
            "does not fail over"
            in west.mesh("why", "web", "orders", "GET", "/", check=False).stdout
        )
        change(east, '["web", "web@west"] }]', f'["web", "web@west"], {reading}')
        wait_until_served(web, "orders", "east")


def test_status_names_an_unreachable_standby(west, east, web):
    with partition(west, east, ports=7443):
        west.wait_for_status("calls from h1 could not go to peer east")
        assert west.peers()["east"]["state"] == "active"
        assert served_by(web, "orders") == "west"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('["web", "web@west"]', '["web"]'),
        ('["web", "web@west"]', '["*"]'),
        ('["web", "web@west"]', '["w*", "web@north", "batch@west"]'),
        (
            '"http" }\nallow.orders = [{ name = "callers", from = ["web", "web@west"] }]',
            '"http", access = "audit" }',
        ),
    ],
    ids=["name", "any", "others", "audit"],
)
def test_rules_for_local_callers_do_not_admit_a_peer(east, web, old, new):
    change(east, old, new)
    assert served_by(web, "orders-east") == 403
    assert served_by(east.hosts[1], "orders") == "east"


def test_audit_mode_of_the_mesh_does_not_admit_a_peer(east, web):
    east.mesh("access", "audit", "--yes")
    try:
        change(east, '["web", "web@west"]', '["batch"]')
        assert served_by(web, "orders-east") == 403
        assert served_by(east.hosts[1], "orders") == "east"
    finally:
        east.mesh("access", "enforce", "--yes")


def test_deny_for_a_name_matches_a_peer(east, web):
    change(east, '["web", "web@west"] }]', '["*@west"] }]')
    assert served_by(web, "orders-east") == "east"
    change(east, "allow.orders", 'deny.orders = [{ name = "web", from = ["web"] }]\nallow.orders')
    assert served_by(web, "orders-east") == 403


def test_prometheus_of_a_peer_cannot_read_metrics(east, web):
    def scrape(host):
        """Returns whether the certificate of `host` gets the metrics of an agent and the server."""
        host.declare("prometheus", "user = 9")
        (host.files / "scrape").mkdir()
        flags = ("--out", "scrape", "--socket", host.home / "run/agent.sock")
        host.run(host.mesh.cli, "agent", "certificate", "prometheus", *flags, user=0)
        curl = ("curl", "--silent", "--insecure", "--cert", "scrape/identity.pem")
        targets = {
            "https://mesh/metrics": f"{east.hosts[0].address}:7443",
            "https://meshd/v1/metrics": east.processes.env["MESH_ADDR"],
        }
        return [
            "# TYPE mesh" in host.output(*curl, "--connect-to", f"::{address}", url, user=0)
            for url, address in targets.items()
        ]

    change(east, '["orders", "echo", "db"]', '["*"]')
    assert scrape(east.hosts[1]) == [True, True]
    assert scrape(web) == [False, False]


def test_removing_an_export_closes_its_connections(west, east, web):
    session = open_echo(web)
    # The west cannot learn of the change, so the east has to enforce it.
    with partition(west, east, ports=east.servers["meshd"]):
        change(east, '["orders", "echo", "db"]', '["db"]')
        assert_closed(session)
        assert served_by(web, "orders-east") in (403, 502, 503)
    west.wait_for_status("east does not export echo to this mesh")


@pytest.mark.parametrize("remover", ["east", "west"])
def test_removing_a_peer_closes_its_connections(west, east, web, remover):
    here, there = (east, west) if remover == "east" else (west, east)
    session = open_echo(web)
    here.mesh("peer", "remove", there.name, "--yes")
    try:
        assert_closed(session)
        here.mesh("wait")
        assert served_by(web, "orders-east") in (403, 502, 503)
        assert served_by(east.hosts[1], "orders-west") in (403, 502, 503)
        assert served_by(web, "orders") == "west"
        here.wait_for_status(f"there is no peer {there.name}")
    finally:
        there.mesh("peer", "remove", here.name, "--yes")
        peer(here, there)
    wait_until_well(west, east)
    open_echo(web).close()


@pytest.mark.slow
def test_postgresql_replicates_and_fails_over(west, east, web):
    primary, standby = east.hosts[0], west.hosts[1]
    check = 'check = [{ tcp = true, interval = "500ms", timeout = "500ms" }]'
    wait_until = west.processes.wait_until
    create_database(primary)
    primary.declare("db", f'port = 5432\nplaintext = "strict"\n{check}')
    policy = """
        service.db = { protocol = "tcp", failover = { to = ["db-east"], return_after = "1s" } }
        allow.db = [{ name = "callers", from = ["web"] }]
        service.db-east = { import = "db@east", protocol = "tcp" }
        """
    west.apply("db", policy)
    upstreams = 'upstreams = [{ service = "db-east", listen = "127.0.0.1:6432" }]'
    standby.declare("db", f"port = 5432\nuser = {DATABASE}\n{upstreams}\n{check}")
    wait_until("the primary responds", lambda: sql(web, "host=db-east.mesh", "select 1") == "1")

    source = "host=127.0.0.1 port=6432 user=admin"
    wait_until("the standby reaches it", lambda: sql(standby, source, "select 1", DATABASE) == "1")
    standby.run(PROGRAMS / "pg_basebackup", "-NRc", "fast", "-D", "pg", "-d", source)
    command = (PROGRAMS / "postgres", "-D", "pg", "-k", "", "-h", "127.0.0.1")
    standby.start("postgres", *command)

    def replicate(table):
        create = f"create table {table} as select generate_series(1, 50000)"
        assert sql(web, "host=db-east.mesh", create) == "SELECT 50000"
        count = f"select pg_is_in_recovery(), count(*) from {table}"
        wait_until("it is replicated", lambda: sql(web, "host=db.mesh", count) == "t|50000")
        return sql(web, "host=db-east.mesh", "select pid, state from pg_stat_replication")

    sender = replicate("first")
    assert sender.endswith("|streaming")
    with drained(west, "h2"):
        assert sql(web, "host=db.mesh", "select pg_is_in_recovery()") == "f"
    primary.reload()
    standby.reload()
    assert replicate("second") == sender


def activate_new_root(mesh):
    """Returns the number of the rotation."""
    mesh.mesh("ca", "rotate")

    def active():
        rotation = mesh.query("ca", "status")["rotation"]
        return rotation["phase"] == "active" and rotation["number"]

    return mesh.processes.wait_until("the new root signs", active)


def rotate_root(mesh):
    """Rotates the root CA, and retires the old root at once."""
    mesh.mesh("ca", "rotate", "--force", activate_new_root(mesh))
    mesh.mesh("wait")


def test_ca_rotations_during_a_partition_heal(west, east, web):
    with partition(west, east):
        rotate_root(east)
        rotate_root(west)
        west.wait_for_status("peer east is stale")
        east.wait_for_peer(west, "stale")
        assert west.peers()["east"]["imports"][0]["endpoints"] == 1
        wait_until_served(web, "orders", "west")
    for here, there in ((west, east), (east, west)):
        here.wait_for_peer(there)
    wait_until_connected(west, east)
    assert_changes_cross(west, east)
    # A link from before the rotations would prove nothing.
    for host in (web, east.hosts[1]):
        host.restart_agent()
    wait_until_well(west, east)


@pytest.mark.slow
def test_ca_rotation_does_not_need_the_servers_of_the_peer(west, east, web):
    ports = f"{{ {west.servers['meshd']}, {east.servers['meshd']} }}"
    with partition(west, east, ports), without_failures(web, "orders-east"):
        activate_new_root(east)
        # A new host has only certificates of the new root, which the west has never seen.
        [new] = east.add_hosts(1)
        new.declare_client("orders-west")
        wait_until_served(new, "orders-west", "west")
    east.wait_for_peer(west)


@pytest.mark.parametrize("name", ["west", "east"])
def test_restore_heals(west, east, web, name):
    mesh = west if name == "west" else east
    backup = mesh.back_up() / "mesh.snap"
    change(mesh, 'export = ["orders"', 'export = ["other"')
    {"west": east, "east": west}[name].wait_for_status(f"{name} does not export orders")
    mesh.mesh("snapshot", "restore", backup, "--yes")
    wait_until_well(west, east)
    assert_changes_cross(west, east)


@pytest.mark.parametrize("name", ["west", "east"])
def test_restart_of_a_site_heals(west, east, name):
    mesh = west if name == "west" else east
    with without_servers(mesh):
        for host in mesh.hosts:
            host.restart_agent()
        # The agents have stored the peer's trust and endpoints.
        wait_until_connected(west, east)
    wait_until_well(west, east)
    assert_changes_cross(west, east)


def test_server_rebuilt_from_a_backup_heals(west, east):
    saved = east.back_up()
    east.processes.kill("meshd")
    shutil.rmtree(east.home / "server")
    east.recover(saved)
    for here, there in ((west, east), (east, west)):
        here.wait_for_peer(there)
    wait_until_well(west, east)
    assert_changes_cross(west, east)


@pytest.mark.slow
def test_standbys_are_used_in_order(binaries, west, east, web):
    with site("north", binaries) as north:
        link(north, west)
        peer(north, west)
        try:
            north.apply("shop", EAST.rpartition("service.orders-west")[0])
            deploy_orders(*north.add_hosts(1))
            policy = WEST.replace('["orders-east"]', '["orders-east", "orders-north"]')
            standby = 'service.orders-north = { import = "orders@north", protocol = "http" }'
            west.apply("shop", policy + standby)
            wait_until_served(web, "orders-north", "north")
            with without_failures(web, "orders"), drained(west, "h2", "h3"):
                wait_until_served(web, "orders", "east")
                with drained(east, "h1"):
                    wait_until_served(web, "orders", "north")
                wait_until_served(web, "orders", "east")
            with drained(west, "h2", "h3"):
                with partition(west, east):
                    wait_until_served(web, "orders", "north")
                wait_until_served(web, "orders", "east")
        finally:
            west.mesh("peer", "remove", "north", "--yes")


@pytest.mark.slow
def test_share_of_the_traffic_spills(west, web):
    change(west, 'return_after = "1s"', 'return_after = "1s", spill = "100%"')
    west.hosts[1].kill("nginx")
    try:
        west.wait_for_status("it sends 50% of its calls for orders to orders-east")
        seen = set()
        web.processes.wait_until(
            "both sites serve", lambda: seen.add(served_by(web, "orders")) or len(seen) > 1
        )
        assert seen == {"west", "east"}
    finally:
        start_orders(west.hosts[1])
