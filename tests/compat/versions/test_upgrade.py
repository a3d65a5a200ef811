"""The binaries under test open everything that released binaries wrote, and serve their CLI.

Each test runs on the archives in fixtures/, and on those that MESH_OLD_BIN records on the spot.
"""

import json
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from harness.consul_api import ConsulApi, send, wait_for_api
from harness.processes import is_listening
from harness.releases import FIRST_RELEASE, FIXTURES, released_binaries
from versions import level_4
from versions.deployment import APPLICATION, CANARY, POLICY, REQUESTS, Deployment
from versions.level_4 import bearer, call, port_of, visit, wait_for

every_release = pytest.mark.parametrize("release", FIXTURES)
since_level_4 = pytest.mark.parametrize("release", [it for it in FIXTURES if it != FIRST_RELEASE])

DISCARDED = re.compile(r" ERROR | WARN .* ignoring ")

VOLATILE = {
    "audit": "revision head",
    "ca": "live away",
    "group": "state",
    "rollout": "instances requests mean_latency_us",
    "scale": "complete running ready slots reason metrics available reporting",
    "service": "healthy modified state",
    "sites": "gateway_nodes problems",
    "sources": "state age_ms problems",
    "suggest": "to gaps",
    "usage": "gaps",
}
"""The fields of each command's output that running processes, the clock or the level change."""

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
        assert_contains(mesh.query(*command.split()), expected, command, ignored)


def assert_nothing_was_discarded(mesh: Deployment) -> None:
    for log in mesh.home.glob("*.log"):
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
    (upgraded.home / "server").rename(upgraded.home / "lost")
    upgraded.mesh("server", "recover", "--config=meshd.toml", "--backup=backup.snap", "--yes")
    upgraded.start_server()
    # A backup has neither recorded requests nor the state of instances.
    tables = [it for it in level_4.QUERIES if not it.startswith(("suggest", "service"))]
    assert_output_is_unchanged(upgraded, tables)
    assert_nothing_was_discarded(upgraded)


def start_hosts(mesh: Deployment, binaries: Path | None) -> None:
    if os.getuid() != 0:
        missing = pytest.fail if os.environ.get("MESH_TESTS_REQUIRE") == "all" else pytest.skip
        missing("only root may declare pools and exec checks")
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
