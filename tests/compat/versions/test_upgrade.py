"""The binaries under test open everything that released binaries wrote, and serve their CLI.

Each test runs on every archive in fixtures/, and on one that MESH_OLD_BIN records on the spot.
"""

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from versions.deployment import POLICY, REQUESTS, Deployment, deploy
from versions.make_fixture import record

FIXTURES = {path.name: path for path in (Path(__file__).parent / "fixtures").glob("*.tar.gz")}
assert FIXTURES, "versions/fixtures contains no archive"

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


@pytest.fixture(scope="module")
def released() -> Path:
    if not os.environ.get("MESH_OLD_BIN"):
        pytest.skip("MESH_OLD_BIN does not name released binaries")
    return Path(os.environ["MESH_OLD_BIN"]).resolve()


@pytest.fixture(scope="module", params=[*FIXTURES, *["live"] * ("MESH_OLD_BIN" in os.environ)])
def archive(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    if request.param in FIXTURES:
        return FIXTURES[request.param]
    path = tmp_path_factory.mktemp("live") / "live.tar.gz"
    record(request.getfixturevalue("released"), path)
    return path


@pytest.fixture
def upgraded(
    archive: Path, binaries: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Deployment]:
    """The unpacked archive, with the binaries under test. No process of the mesh runs yet."""
    with deploy(tmp_path_factory.mktemp("upgraded"), binaries) as deployment:
        deployment.processes.run("tar", "--no-same-owner", "-xzpf", archive)
        expected, config = read_expected(deployment), deployment.home / "meshd.toml"
        config.write_text(config.read_text().replace(expected["home"], str(deployment.home)))
        deployment.processes.env.update(clock_at(expected["time"] + 60))
        yield deployment


def read_expected(deployment: Deployment) -> Any:
    return json.loads((deployment.home / "expected.json").read_text())


def clock_at(moment: int) -> dict[str, str]:
    """An environment that sets the wall clock, because certificates, tokens and flows expire."""
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        missing = pytest.fail if os.environ.get("MESH_TESTS_REQUIRE") == "all" else pytest.skip
        missing("libfaketime is not installed (Debian package: faketime)")
    return {
        "LD_PRELOAD": str(library),
        "FAKETIME": f"{moment - int(time.time()):+d}",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_DISABLE_SHM": "1",
        "NO_FAKE_STAT": "1",
    }


def assert_contains(actual: Any, expected: Any, where: str) -> None:
    """Like equality, except that JSON objects may have gained fields."""
    if isinstance(expected, dict):
        for key, value in expected.items():
            assert key in actual, f"{where} lacks {key}"
            assert_contains(actual[key], value, f"{where}.{key}")
    elif isinstance(expected, list):
        assert len(actual) == len(expected), where
        for index, value in enumerate(expected):
            assert_contains(actual[index], value, f"{where}[{index}]")
    else:
        assert actual == expected, where


def assert_no_errors_logged(deployment: Deployment) -> None:
    for log in deployment.home.glob("*.log"):
        errors = [line for line in log.read_text().splitlines() if " ERROR " in line]
        assert not errors, log.name


def test_server_keeps_its_state_and_flows(upgraded: Deployment) -> None:
    upgraded.start_server()
    for command, expected in read_expected(upgraded)["queries"].items():
        assert_contains(upgraded.query(command), expected, command)
    assert upgraded.query("audit verify")["ok"]
    assert upgraded.denied("/private") == REQUESTS
    assert_no_errors_logged(upgraded)


def test_server_issues_certificates_with_its_sealed_keys(upgraded: Deployment) -> None:
    upgraded.start_server()
    upgraded.create_join_token("newcomer")
    upgraded.start_agent("newcomer")
    upgraded.processes.wait_until(
        "the new node has its certificate", (upgraded.home / "newcomer/data/identity/node").exists
    )
    assert [node["name"] for node in upgraded.query("nodes")] == ["callee", "caller", "newcomer"]


def test_agents_serve_from_their_files_and_reconnect(upgraded: Deployment) -> None:
    upgraded.start_agents()
    assert upgraded.status("/other") == 403

    upgraded.start_server()
    wait_until = upgraded.processes.wait_until
    wait_until("the stored report arrives", lambda: upgraded.denied("/unreported") == REQUESTS)
    policy = upgraded.processes.write("policy/orders.toml", POLICY.replace("/public", "/other"))
    upgraded.mesh("apply", policy)
    wait_until("the new policy applies", lambda: upgraded.status("/other") == 200)
    assert_no_errors_logged(upgraded)


def test_backup_is_restored(upgraded: Deployment) -> None:
    upgraded.start_server()
    emptied = upgraded.processes.write("policy/orders.toml", "# emptied\n")
    upgraded.mesh("apply", emptied, "--force")
    assert upgraded.query("get")["objects"] == []

    assert upgraded.query("snapshot inspect backup.snap")["nodes"] == 2
    upgraded.mesh("snapshot", "restore", "--yes", "backup.snap")
    expected = read_expected(upgraded)["queries"]["get"]
    assert_contains(upgraded.query("get")["objects"], expected["objects"], "objects")
    upgraded.start_agents()


def test_released_cli_works(released: Path, upgraded: Deployment) -> None:
    upgraded.cli = released / "mesh"
    upgraded.start_server()
    upgraded.start_agents()
    wait_until = upgraded.processes.wait_until
    wait_until("the mesh is healthy", lambda: upgraded.mesh("status", check=False).returncode == 0)
    for command in RELEASED_CLI_COMMANDS.strip().splitlines():
        upgraded.mesh(*command.split())

    policy = upgraded.processes.write("policy/orders.toml", POLICY.replace("/public", "/other"))
    upgraded.mesh("apply", policy)
    wait_until("the new policy applies", lambda: upgraded.status("/other") == 200)
    upgraded.mesh("rollback", "v101")
    wait_until("the rollback applies", lambda: upgraded.status("/other") == 403)
