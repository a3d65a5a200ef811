"""The binaries under test open everything that released binaries wrote, and serve their CLI.

Each test runs on the archives in fixtures/, and on those that MESH_OLD_BIN records on the spot.
"""

import hashlib
import json
import os
import re
from base64 import b64encode, urlsafe_b64decode
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from harness import company
from harness.client import connect
from harness.consul_api import ConsulApi, send, wait_for_api, wait_for_kv
from harness.forms import by_form
from harness.processes import LOOPBACK, is_listening
from harness.releases import FIRST_RELEASE, FIXTURES, released_binaries
from versions import container, level_4, level_5, level_6
from versions.deployment import APPLICATION, CANARY, POLICY, REQUESTS, Deployment
from versions.level_4 import bearer, call, port_of, visit, wait_for

# The short form gives each test only the oldest release that has its features.
every_release, since_level_4, since_level_5, since_level_6 = (
    pytest.mark.parametrize("release", list(FIXTURES)[first : by_form(first + 1, None)])
    for first in range(4)
)

# The checks call services that must not answer, and the agent reports those requests as dropped.
DISCARDED = re.compile(r" ERROR (?!\S+ data that \S+ sent to )| WARN .* ignoring ")

VOLATILE = {
    "audit": "revision head",
    "ca": "live away",
    "group": "state",
    "peer": "state at error",
    "rollout": "instances percent requests mean_latency_us",
    "scale": "complete running ready slots reason metrics available reporting",
    "service": "healthy modified state",
    "sites": "gateway_nodes problems",
    "sources": "state age_ms problems",
    "suggest": "to gaps",
    "usage": "gaps",
}
"""The fields of each command's output that running processes, the clock or the level change."""

WEAK_STANDBY = (
    "calls from app do not go there, because it would admit requests that store-stock refuses: "
    'it has no deny rule like deny.store-stock/no-actuator { path_prefix = "/actuator" }'
)
"""What level 6 reports of the standby in a recording of level 5."""

RELEASED_CLI_COMMANDS = """
    status
    wait
    members
    nodes
    node show callee
    services
    service show orders
    service list --socket callee/agent.sock
    server list
    tokens
    token create --role viewer
    logins
    get
    get service.orders
    log
    show v101
    diff v100 v101
    access
    why web orders GET /public
    edges --since 1h
    stat orders --since 1h
    denied --since 1h
    slow
    events
    proxy status caller
    proxy routes caller
    proxy endpoints --socket caller/agent.sock
    ca status
    audit list
    audit verify
    snapshot save new.snap
    snapshot inspect new.snap
"""


def assert_contains(actual: Any, expected: Any, where: str, ignored: Iterable[str] = ()) -> None:
    """Like equality, except that JSON objects may have gained fields."""
    if isinstance(expected, dict):
        for key, value in expected.items():
            assert key in actual, f"{where} lacks {key}"
            if key not in ignored:
                assert_contains(actual[key], value, f"{where}.{key}", ignored)
    elif isinstance(expected, list):
        assert len(actual) == len(expected), where
        for index, value in enumerate(expected):
            assert_contains(actual[index], value, f"{where}[{index}]", ignored)
    else:
        assert actual == expected, where


def assert_output_is_unchanged(mesh: Deployment, commands: Iterable[str]) -> None:
    for command in commands:
        if command == "scale status":
            mesh.processes.wait_until(
                "the autoscaler has run", lambda: mesh.query("scale", "status")["services"]
            )
        ignored = VOLATILE.get(command.split()[0], "").split()
        expected = mesh.expected["queries"][command]
        if command == "peer list" and mesh.expected["level"] == 5:
            mesh.processes.wait_until("the level rises", lambda: mesh.level() >= 6)
            standby = find_import(expected, "stock-east")
            assert standby["problem"] is None
            standby["problem"] = WEAK_STANDBY
        assert_contains(mesh.query(*command.split()), expected, command, ignored)


def assert_nothing_was_discarded(mesh: Deployment) -> None:
    for log in [*mesh.home.glob("*.log"), *mesh.peer.home.glob("*.log")]:
        errors = [line for line in log.read_text().splitlines() if DISCARDED.search(line)]
        assert not errors, f"{log.name}: {errors}"
    # A server that cannot read its checkpoint sets it aside, and may recover from its log.
    assert not list(mesh.home.rglob("*.corrupt"))


def confirm_pending_policy(mesh: Deployment) -> None:
    if (mesh.home / "policy/trial.toml").exists():
        mesh.mesh("confirm")


@every_release
def test_server_keeps_its_state_and_flows(upgraded: Deployment) -> None:
    upgraded.start_server()
    assert_output_is_unchanged(upgraded, upgraded.expected["queries"])
    assert upgraded.query("audit", "verify")["ok"]
    assert upgraded.denied("/private") == REQUESTS
    assert_nothing_was_discarded(upgraded)


@every_release
def test_server_issues_certificates_with_its_sealed_keys(upgraded: Deployment) -> None:
    upgraded.start_server()
    before = {node["name"] for node in upgraded.query("nodes")}
    assert len(before) == len(upgraded.hosts)
    upgraded.add_host("newcomer", "# No instances.")
    upgraded.processes.wait_until(
        "the new node has its certificate", (upgraded.home / "newcomer/data/identity/node").exists
    )
    assert {node["name"] for node in upgraded.query("nodes")} == before | {"newcomer"}


@every_release
def test_agents_serve_from_their_files_and_reconnect(upgraded: Deployment) -> None:
    upgraded.start_agents()
    assert upgraded.status("/other") == 403

    upgraded.start_server()
    wait_until = upgraded.processes.wait_until
    wait_until("the stored report arrives", lambda: upgraded.denied("/unreported") == REQUESTS)
    confirm_pending_policy(upgraded)
    policy = upgraded.processes.write("policy/orders.toml", POLICY.replace("/public", "/other"))
    upgraded.mesh("apply", policy)
    upgraded.wait_for_status("/other", 200)
    assert_nothing_was_discarded(upgraded)


@every_release
def test_backup_is_restored(upgraded: Deployment) -> None:
    upgraded.start_server()
    confirm_pending_policy(upgraded)
    emptied = upgraded.processes.write("policy/orders.toml", "# emptied\n")
    upgraded.mesh("apply", emptied, "--force")
    assert "service.orders" not in upgraded.mesh("get").stdout

    assert upgraded.query("snapshot", "inspect", "backup.snap")["nodes"] == len(upgraded.hosts)
    upgraded.mesh("snapshot", "restore", "--yes", "backup.snap")
    # A restore reverts the version that awaited confirmation, which changed only this service.
    actual, expected = (
        [one for one in listing["objects"] if ".trial" not in one["id"]]
        for listing in (upgraded.query("get"), upgraded.expected["queries"]["get"])
    )
    assert_contains(actual, expected, "objects")
    upgraded.start_agents()


@pytest.mark.parametrize("release", [FIRST_RELEASE])
@pytest.mark.parametrize("cli", FIXTURES)
def test_released_cli_works(cli: str, upgraded: Deployment) -> None:
    upgraded.cli = released_binaries(cli) / "mesh"
    upgraded.start_server()
    upgraded.start_agents()
    wait_until = upgraded.processes.wait_until
    wait_until("the mesh is healthy", lambda: upgraded.mesh("status", check=False).returncode == 0)
    for command in RELEASED_CLI_COMMANDS.strip().splitlines():
        upgraded.mesh(*command.split())

    policy = upgraded.processes.write("policy/orders.toml", POLICY.replace("/public", "/other"))
    upgraded.mesh("apply", policy)
    upgraded.wait_for_status("/other", 200)
    upgraded.mesh("rollback", "v101")
    upgraded.wait_for_status("/other", 403)


@since_level_4
def test_released_cli_reads_every_table(release: str, upgraded: Deployment) -> None:
    upgraded.cli = released_binaries(release) / "mesh"
    upgraded.start_server()
    assert_output_is_unchanged(upgraded, upgraded.expected["queries"])


@since_level_4
@pytest.mark.parametrize("old", ["nothing", "agents", "server"])
def test_every_feature_works(release: str, old: str, upgraded: Deployment) -> None:
    """The agents first rely on their own files. Then the server returns, and changes apply."""
    mesh, wait_until = upgraded, upgraded.processes.wait_until
    released = None if old == "nothing" else released_binaries(release)
    start_hosts(mesh, released if old == "agents" else None)
    check_policy_and_secrets(mesh)
    check_host_files(mesh)

    mesh.start_server(binaries=released if old == "server" else None)
    wait_until("stored usage arrives", lambda: level_4.usage(mesh, "unreported") == REQUESTS)
    wait_until(
        "its records verify", lambda: not mesh.mesh("usage", "verify", check=False).returncode
    )
    wait_until("the pool is registered", lambda: level_4.healthy(mesh, "shop-pooled") == 2)
    wait_for(mesh, "trial", 200)
    assert "failed a gate" in mesh.mesh("log").stdout
    mesh.mesh("wait")
    check_policy_and_secrets(mesh)

    mesh.mesh("rollout", "abort", "shop-canary")
    wait_until("the rollout is aborted", lambda: port_of("shop-canary") == APPLICATION)
    mesh.mesh("service", "maintenance", "shop-closed", "off", "--socket", "back/agent.sock")
    wait_for(mesh, "shop-closed", 200)
    level_4.join(mesh, "recruit")
    assert len(mesh.query("group", "show", "workers")["hosts"]) == 2
    assert_nothing_was_discarded(mesh)


@since_level_4
def test_server_is_rebuilt_from_its_backup(upgraded: Deployment) -> None:
    rebuild_server(upgraded)
    # A backup has neither recorded requests nor the state of instances.
    tables = [it for it in level_4.QUERIES if not it.startswith(("suggest", "service"))]
    assert_output_is_unchanged(upgraded, tables)
    assert_nothing_was_discarded(upgraded)


@since_level_5
@pytest.mark.parametrize("old", ["nothing", "agents", "server", "peer"])
def test_level_5_features_work(release: str, old: str, upgraded: Deployment) -> None:
    """They work from the agents' own files, then with the servers, and then after a restore."""
    mesh = upgraded
    released = {} if old == "nothing" else {old: released_binaries(release)}
    start_level_5_hosts(mesh, released.get("agents"), released.get("peer"))
    check_level_5_traffic(mesh)

    mesh.start_server(binaries=released.get("server"))
    mesh.peer.start_server(binaries=released.get("peer"))
    mesh.wait_for_agents()
    check_level_5_tables(mesh)
    check_sessions_and_locks(mesh)

    mesh.mesh("consul", "kv", "put", "app/first/value", "changed")
    mesh.mesh("snapshot", "restore", "--yes", "backup.snap")
    mesh.wait_for_agents()
    check_level_5_tables(mesh)
    check_sessions_and_locks(mesh)
    check_peer_follows_changes(mesh)
    has_weak_standby = mesh.expected["level"] == 5 and "server" not in released
    if has_weak_standby:
        # The standby lacks a deny rule of its service, and a released peer cannot show one.
        mesh.processes.wait_until(
            "status says so", lambda: "no-actuator" in mesh.mesh("status", check=False).stdout
        )
        mesh.peer.apply("actuator", level_5.STANDBY_RULE)
    check_level_5_traffic(mesh, fails_over=not (has_weak_standby and "peer" in released))
    assert_nothing_was_discarded(mesh)


@since_level_5
def test_rebuilt_server_has_the_level_5_tables(upgraded: Deployment) -> None:
    """Such a recovery ends all sessions."""
    mesh = upgraded
    rebuild_server(mesh)
    mesh.peer.start_server()
    mesh.peer.start_agent("host")
    check_level_5_tables(mesh)
    assert mesh.query("consul", "kv", "status")["locks"] == []
    assert level_5.run_as(mesh, "second", "get").returncode != 0
    level_5.log_in(mesh, "second", "new")
    check_peer_follows_changes(mesh)
    assert_nothing_was_discarded(mesh)


@since_level_6
@pytest.mark.parametrize("old", ["nothing", "agents", "helper", "server", "peer"])
def test_level_6_features_work(release: str, old: str, upgraded: Deployment) -> None:
    """They work from the agents' own files, then with the servers, and then after a restore."""
    mesh = upgraded
    released = {} if old == "nothing" else {old: released_binaries(release)}
    start_level_6_hosts(mesh, released)
    check_stored_jwt(mesh)
    check_level_6_traffic(mesh)

    # The peer's server would send its users and its usage again, so it starts later.
    mesh.start_server(binaries=released.get("server"))
    mesh.wait_for_agents()
    check_level_6_tables(mesh)
    incidents = recorded(mesh, "incidents.json")
    assert_contains(level_6.incidents(mesh)[: len(incidents)], incidents, "incidents")
    confirm_pending_policy(mesh)
    check_new_jwt(mesh, "aws")
    check_level_6_traffic(mesh)

    assert ConsulApi(level_6.CONSUL).put("catalog/deregister", {"Node": "first"}).json
    mesh.apply("group", "# emptied\n")
    mesh.mesh("snapshot", "restore", "--yes", "backup.snap")
    mesh.peer.start_server(binaries=released.get("peer"))
    mesh.wait_for_agents()
    check_level_6_tables(mesh)
    check_new_jwt(mesh, "gcp")
    check_level_6_traffic(mesh)
    check_owners(mesh)
    check_group_follows_changes(mesh)
    assert_nothing_was_discarded(mesh)


@since_level_6
def test_rebuilt_server_has_the_level_6_tables(upgraded: Deployment) -> None:
    """Such a recovery ends all sessions, and so the tokens that are not lasting."""
    mesh = upgraded
    rebuild_server(mesh)
    start_level_6_hosts(mesh, {})
    mesh.wait_for_agents()
    check_level_6_tables(mesh)
    confirm_pending_policy(mesh)
    check_new_jwt(mesh, "aws")
    check_peer_users(mesh)
    for name in level_5.STEPS:
        assert working_tokens(mesh, name) == ["lasting"]
    assert_nothing_was_discarded(mesh)


def rebuild_server(mesh: Deployment) -> None:
    (mesh.home / "server").rename(mesh.home / "lost")
    mesh.mesh("server", "recover", "--config=meshd.toml", "--backup=backup.snap", "--yes")
    mesh.start_server()


def require_root() -> None:
    if os.getuid() != 0:
        missing = pytest.fail if os.environ.get("MESH_TESTS_REQUIRE") == "all" else pytest.skip
        missing("only root may declare pools, exec checks and Unix sockets")


def start_hosts(mesh: Deployment, binaries: Path | None) -> None:
    require_root()
    mesh.start_systemd("back")
    for host in mesh.hosts:
        mesh.start_agent(host, binaries)


def check_policy_and_secrets(mesh: Deployment) -> None:
    """Neither the identity provider nor the ACME server runs any more."""
    wait_for(mesh, "shop-front", 200)
    seen = json.loads(call("shop-front", "/a%3Bb", {"x-forwarded-for": "192.0.2.1"}).text)
    assert (seen["x-key"], seen["x-forwarded-for"]) == ("Key second", "192.0.2.1")
    assert call("shop-front", "/admin").status == 403

    wait_for(mesh, "accounts", 200, bearer(mesh, "user.jwt"))
    for key, status in {"first": 200, "second": 200, "second-revoked": 401}.items():
        assert call("accounts", headers=bearer(mesh, f"{key}.key")).status == status, key

    mesh.processes.wait_until("the site is served", lambda: visit(mesh, "shop.test") == 200)
    assert visit(mesh, "shop.test/teapot") == 418
    assert visit(mesh, "staff.test/assets", ca="front/ca.pem") == 401
    assert visit(mesh, "staff.test", ca="front/ca.pem") == 302

    assert call("shop-metered", headers={"x-tenant": "second"}).status == 429
    wait_for(mesh, "shop-listed", 200)
    assert port_of("shop-listed") == CANARY
    wait_for(mesh, "shop-canary", 200)
    assert {port_of("shop-canary") for _ in range(20)} == {CANARY}


def check_host_files(mesh: Deployment) -> None:
    """No server runs, so all of this comes from the agents' data directories."""
    wait_until = mesh.processes.wait_until
    wait_until("both slots run again", lambda: is_listening(level_4.FIRST_SLOT + 1))
    if mesh.expected["level"] >= 6:
        wait_until("the pool with export_key runs", lambda: is_listening(level_6.SLOT))
    for service in ("shop-pooled", "shop-kept", "shop-added"):
        wait_for(mesh, service, 200)
    listed = mesh.mesh("service", "list", "--socket", "back/agent.sock", check=False).stdout
    assert "repairs" in listed

    addresses = json.loads((mesh.home / "addresses.json").read_text())
    wait_until("the virtual IP is open", lambda: answers((addresses["dns"], APPLICATION)))
    consul = ConsulApi(level_4.CONSUL)
    wait_for_api(mesh, consul)
    [address] = consul.addresses("shop-front").values()
    assert [list(address)] == list(addresses["consul"].values())
    assert answers(address)
    assert consul.get("catalog/services").json["shop-front"] == ["a,b", "primary"]
    assert consul.get("agent/service/probe:1").json["Tags"] == ["registered"]


def answers(address: tuple[str, int]) -> bool:
    try:
        return send(address, "GET", "/").status == 200
    except ConnectionError:
        return False


def start_level_5_hosts(mesh: Deployment, own: Path | None, peer: Path | None) -> None:
    require_root()
    for host in level_5.HOSTS:
        mesh.start_agent(host, own)
    mesh.peer.start_agent("host", peer)


def check_level_5_traffic(mesh: Deployment, fails_over: bool = True) -> None:
    wait_until, seen_by = mesh.processes.wait_until, level_5.wait_for

    def status(service: str, path: str = "/", headers: dict[str, str] | None = None) -> int:
        return level_5.send(level_5.UPSTREAMS[service], path, headers).status

    # Only the mandatory rule denies anything in audit mode, and "/old" is rewritten to its path.
    seen_by(mesh, "store-pages")
    paths = ("/actuator", "/old", "/manual")
    assert [status("store-pages", path) for path in paths] == [403, 403, 307]
    user = bearer(mesh, "user.jwt")
    assert seen_by(mesh, "store-users", "/", user)["x-plan"] == "gold"
    assert status("store-users", "/basic", user) == 403
    for name in level_5.STEPS:
        seen_by(mesh, "store-keys", "/", bearer(mesh, f"bulk-{name}.key"))
    assert seen_by(mesh, "store-versioned")["port"] == CANARY

    wait_until("a wildcard matches", lambda: level_5.tunnel("localhost", APPLICATION).status == 200)
    assert "403" in level_5.tunnel("a.closed.test", APPLICATION).text
    # Only the egress gateway has this secret.
    assert seen_by(mesh, "store-billing")["authorization"] == "Bearer second"

    assert "prompt=consent" in wait_until("a login starts", lambda: level_5.start_login(mesh))
    page = send((LOOPBACK, level_5.HTTP), "GET", "/actuator", Host="any.test", Accept="text/html")
    assert (page.text, page.headers["x-frame-options"]) == ("<h1>Sorry</h1>", "DENY")

    for service in ("stock-east", "store-stock") if fails_over else ("stock-east",):
        assert seen_by(mesh, service)["x-mesh-caller"].endswith("/dc/west/svc/app")
    wait_until("east calls this mesh", lambda: level_5.send(level_5.FROM_EAST).status == 200)

    identity = company.export(mesh, "client", "app") / "identity.pem"
    mesh.processes.run(
        "openssl", "verify", "-CAfile", "client/ca.pem", "-untrusted", identity, identity
    )
    consul = ConsulApi(level_5.CONSUL)
    wait_for_api(mesh, consul)
    check_cluster(mesh, consul)
    for name in level_5.STEPS:
        assert consul.get(f"agent/service/job-{name}").json["Weights"]["Warning"] == 2
    assert consul.get("agent/checks").json["disk"]["Status"] == "passing"


def check_cluster(mesh: Deployment, consul: ConsulApi) -> None:
    """A further port is open, and a member's address reaches it although it fails its check."""
    assert level_5.wait_for(mesh, "store-db")["port"] == APPLICATION
    further = (level_4.look_up("store-db.mesh", level_5.DNS), CANARY)
    members = [entry["Service"] for entry in consul.get("health/service/store-db").json]
    [failing] = ((one["Address"], one["Port"]) for one in members if "failing" in one["ID"])
    mesh.processes.wait_until("both respond", lambda: answers(further) and answers(failing))
    assert send(further, "GET", "/").json["port"] == CANARY
    assert failing not in consul.addresses("store-db").values()


def check_level_5_tables(mesh: Deployment) -> None:
    assert company.chain_serial(mesh) == (mesh.home / "chain.serial").read_text()
    for name in level_5.STEPS:
        assert mesh.mesh("consul", "kv", "get", f"app/{name}/value").stdout == name
    assert import_from_east(mesh)["endpoints"] == 1
    assert_output_is_unchanged(mesh, ["rollout history", "server kek status"])
    rejected = mesh.processes.write("policy/versioned.toml", level_5.ROLLOUT.format("v2", "v1"))
    assert "release_conflict" in mesh.mesh("plan", rejected, check=False).stderr


def check_sessions_and_locks(mesh: Deployment) -> None:
    consul = ConsulApi(level_5.CONSUL)
    wait_for_kv(mesh, consul, "app/none")
    rival = consul.put("session/create").json["ID"]
    for name in level_5.STEPS:
        assert level_5.run_as(mesh, name, "get").returncode == 0
        assert level_5.run_as(mesh, f"{name}-revoked", "get").returncode != 0
        holder = consul.get(f"kv/app/{name}/lock?raw").text
        assert consul.get(f"kv/app/{name}/lock").json[0]["Session"] == holder
        assert consul.put(f"session/renew/{holder}").json[0]["Name"] == name
        assert consul.put(f"kv/app/{name}/lock?acquire={rival}", "").json is False


def check_peer_follows_changes(mesh: Deployment) -> None:
    """The servers of both meshes still trust each other."""
    for verb, usable in (("drain", 0), ("undrain", 1)):
        mesh.peer.mesh("node", verb, "host")
        mesh.processes.wait_until(
            f"{usable} endpoints are usable", lambda n=usable: import_from_east(mesh)["usable"] == n
        )


def import_from_east(mesh: Deployment) -> Any:
    return find_import(mesh.query("peer", "list"), "stock-east")


def find_import(peers: Any, name: str) -> Any:
    [found] = (one for peer in peers for one in peer["imports"] if one["name"] == name)
    return found


def recorded(mesh: Deployment, file: str) -> Any:
    return json.loads((mesh.home / file).read_text())


def start_level_6_hosts(mesh: Deployment, released: dict[str, Path]) -> None:
    """The helper finds a container that its release attached, and only a copy of the grant."""
    require_root()
    container.start(mesh)
    container.take_over_record(mesh, "depot")
    container.start_helper(mesh, "depot", released.get("helper"))
    for host in level_6.HOSTS:
        mesh.start_agent(host, released.get("agents"))
    mesh.peer.start_agent("host", released.get("peer"))


def check_level_6_traffic(mesh: Deployment) -> None:
    # Until a server runs, the caller asks for this instance by its former name.
    level_6.wait_for(mesh, "lab-renamed")
    mesh.processes.wait_until("a second connection is refused", is_connection_limit_enforced)
    listed = mesh.mesh("service", "list", "--socket", "depot/agent.sock", check=False).stdout
    assert {"lab-bridged", "ranged-first", "ranged-second"} <= set(listed.split())
    check_container(mesh)
    check_sameness_group(mesh)
    check_peer_users(mesh)
    check_site(mesh)
    with level_6.outside_servers(mesh):
        check_egress(mesh)
    check_consul_api(mesh)

    mesh.processes.wait_until(
        "the same keys are published",
        lambda: level_6.published_keys(mesh) == recorded(mesh, "jwks.json"),
    )


def is_connection_limit_enforced() -> bool:
    with closing(connect(level_6.UPSTREAMS["lab-limited"])) as first, suppress(ConnectionError):
        first.connect()
        second = level_6.call("lab-limited")
        first.request("GET", "/")
        return (first.getresponse().status, second.status) == (200, 0)
    return False


def check_container(mesh: Deployment) -> None:
    wait_until = mesh.processes.wait_until
    assert "Directory listing" in level_6.wait_for(mesh, "lab-boxed").text
    seen = wait_until("the container calls a name", lambda: level_6.call_from_container(mesh))
    assert seen["x-mesh-caller"].endswith("/svc/lab-boxed")
    with container.inside(mesh):
        registered = ConsulApi(level_6.DEPOT_CONSUL).get("agent/service/registered")
    assert registered.json["Port"] == container.PORT


def check_sameness_group(mesh: Deployment) -> None:
    """All of these services run only in east."""
    mesh.processes.wait_until(
        "east's canary has all calls", lambda: level_6.ports_of("twin-away") == {CANARY}
    )
    seen = json.loads(level_6.wait_for(mesh, "lab-members").text)
    assert seen["port"] == CANARY
    assert [level_6.call(name).status for name in ("twin-pinned", "twin-weak")] == [503, 503]


def check_peer_users(mesh: Deployment) -> None:
    """The keys and one login are east's. This mesh has revoked one key, and ended one login."""
    for name in level_5.STEPS:
        served = level_6.wait_for(mesh, "twin-api", 200, bearer(mesh, f"twin-{name}.key"))
        assert json.loads(served.text)["x-mesh-user"] == name
        assert level_6.call("twin-api", bearer(mesh, f"twin-{name}-revoked.key")).status == 401
        browsers = recorded(mesh, f"{name}.cookies")
        page = level_6.wait_for_page(mesh, "twin.localhost/", 200, browsers["from_east"])
        assert page.json["x-mesh-user"] == name
        assert level_6.visit("twin.localhost/", browsers["ended"]).status == 401


def basic(user: str, password: str = level_6.PASSWORD) -> str:
    return f"Basic {b64encode(f'{user}:{password}'.encode()).decode()}"


def check_site(mesh: Deployment) -> None:
    def get(path: str, headers: dict[str, str] | None = None) -> Any:
        return level_6.visit(f"lab.test{path}", headers)

    seen = level_6.wait_for_page(mesh, "lab.test/admin", 200, {"authorization": basic("ann")}).json
    client = {"x-address": LOOPBACK, "x-scheme": "http", "x-ssl": "off", "x-host": "lab.test"}
    client |= {"x-port": "80", "x-uri": "/admin", "x-user": "ann"}
    assert_contains(seen, client, "client_headers")
    assert f"for={LOOPBACK}" in seen["forwarded"]
    refused = get("/admin", {"authorization": basic("ann", "wrong")})
    assert (refused.status, get("/admin/up").status) == (401, 200)
    assert 'realm="Lab"' in refused.headers["www-authenticate"]

    assert get("/u/ann/posts?page=2").json["target"] == "/users/posts?name=ann&page=2"
    assert get("/old/page?a=1").headers["location"] == "/new/page"
    assert get("/files").headers["location"] == "/files/"
    assert (get("/api").status, get("/api", {"x-reader": "1"}).status) == (405, 200)


def check_egress(mesh: Deployment) -> None:
    mesh.processes.wait_until(
        "the network is open", lambda: level_6.tunnel(LOOPBACK, level_6.PROVIDER) == 200
    )
    seen = json.loads(level_6.wait_for(mesh, "lab-proxied").text)
    assert (seen["target"], seen["proxy-authorization"]) == ("http://proxied.test/", basic("mesh"))
    assert "CN=customer.test" in level_6.wait_for(mesh, "lab-bank").text
    assert "/svc/robot" in level_6.wait_for(mesh, "lab-vault").text


def check_consul_api(mesh: Deployment) -> None:
    consul, remote = ConsulApi(level_6.CONSUL), ConsulApi(level_6.CONSUL_REMOTE)
    wait_for_api(mesh, consul)
    appliances = {"first": "192.0.2.1", "second": "192.0.2.2"}

    def listed() -> dict[str, str]:
        reply = remote.get("catalog/service/lab-appliance", **{"X-Consul-Token": level_6.PASSWORD})
        return {node["Node"]: node["Address"] for node in reply.json}

    mesh.processes.wait_until("the nodes are listed", lambda: listed() == appliances)
    assert remote.get("catalog/service/lab-appliance").status == 403


def check_level_6_tables(mesh: Deployment) -> None:
    mesh.processes.wait_until(
        "east's usage counts", lambda: level_6.exhausted_trials(mesh) == list(level_5.STEPS)
    )
    for name in level_5.STEPS:
        assert mesh.mesh("consul", "kv", "get", f"lab/{name}").stdout == name
        assert level_6.has_failed_to_start(mesh, f"lab-{name}")
    mesh.processes.wait_until(
        "the weak standby is reported",
        lambda: "deny rule like deny.twin-weak/no-debug" in mesh.mesh("peer", "list").stdout,
    )
    mesh.processes.wait_until(
        "the container is healthy", lambda: level_4.healthy(mesh, "lab-boxed") == 2
    )
    assert_output_is_unchanged(mesh, level_6.QUERIES)


def check_stored_jwt(mesh: Deployment) -> None:
    """No server runs, so the CLI and the Workload API return the token of the recording."""
    token = (mesh.home / "robot.jwt").read_text()
    assert level_6.wait_for_jwt(mesh, "vault") == token
    # A gRPC message whose first field is the audience.
    (mesh.home / "request").write_bytes(b"\0\0\0\0\x07\x0a\x05vault")
    mesh.processes.run(
        *("curl", "--silent", "--http2-prior-knowledge", "--unix-socket", "desk/workload.sock"),
        *("--header", "content-type: application/grpc", "--header", "workload.spiffe.io: true"),
        *("--data-binary", "@request", "--output", "response"),
        "http://localhost/SpiffeWorkloadAPI/FetchJWTSVID",
    )
    assert token.strip().encode() in (mesh.home / "response").read_bytes()


def check_new_jwt(mesh: Deployment, audience: str) -> None:
    """The server signs with the key that was active in the recording."""

    def decode(text: str) -> bytes:
        return urlsafe_b64decode(text + "==")

    def number(text: str) -> int:
        return int.from_bytes(decode(text), "big")

    level_6.set_audience(mesh, audience)
    token = level_6.wait_for_jwt(mesh, audience).strip()
    header = json.loads(decode((mesh.home / "robot.jwt").read_text().partition(".")[0]))
    [key] = (key for key in recorded(mesh, "jwks.json") if key["kid"] == header["kid"])
    signed, _, signature = token.rpartition(".")
    padded_digest = pow(number(signature), number(key["e"]), number(key["n"]))
    assert f"{padded_digest:x}".endswith(hashlib.sha256(signed.encode()).hexdigest())
    assert audience in json.loads(decode(signed.partition(".")[2]))["aud"]


def working_tokens(mesh: Deployment, name: str) -> list[str]:
    def works(kind: str) -> bool:
        return not mesh.mesh("get", "--token-file", f"{name}-{kind}.token", check=False).returncode

    return list(filter(works, ["bound", "lasting"]))


def check_owners(mesh: Deployment) -> None:
    """Revoking an admin by email address ends the admin's credentials, except the lasting ones."""
    for name in level_5.STEPS:
        assert working_tokens(mesh, name) == ["bound", "lasting"]
        outcome = mesh.mesh("auth", "revoke", f"{name}@lab.test").stdout
        assert (outcome.count("ended token"), outcome.count("kept token")) == (1, 2), outcome
        assert f"owned-{name}" in outcome
        assert working_tokens(mesh, name) == ["lasting"]


def check_group_follows_changes(mesh: Deployment) -> None:
    """East's changes still arrive, and a new login uses the issuer's settings."""
    mesh.peer.mesh("rollout", "abort", "twin-away")
    mesh.processes.wait_until(
        "the rollout is aborted", lambda: level_6.ports_of("twin-away") == {APPLICATION}
    )
    mesh.peer.mesh("key", "revoke", "twins", "--for", "twin-api", "--name", "first")
    level_6.wait_for(mesh, "twin-api", 401, bearer(mesh, "twin-first.key"))
    with level_6.outside_servers(mesh) as posted:
        level_6.log_out(mesh, level_6.log_in(mesh, "newcomer", level_6.HTTP))
    assert posted == ["/token", "/revoke"]
