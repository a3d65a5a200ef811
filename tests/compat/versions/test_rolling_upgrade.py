"""A running mesh goes straight from each release to the binaries under test, under load."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.load import Load
from harness.releases import FIXTURES, released_binaries
from versions.deployment import POLICY, UPSTREAM, Deployment, deploy

AGENTS = ("callee", "caller")


@pytest.fixture(scope="module")
def newest_level(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> int:
    """The feature level of a mesh that the binaries under test create."""
    with deploy(tmp_path_factory.mktemp("newest"), binaries) as mesh:
        mesh.create()
        return mesh.level()


@pytest.fixture(params=FIXTURES)
def old(request: pytest.FixtureRequest) -> Path:
    return released_binaries(request.param)


@pytest.fixture
def running(old: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """Three servers and two agents of a release. They run the programs in bin/."""
    home = tmp_path_factory.mktemp("rolling")
    (home / "bin").symlink_to(old)
    with deploy(home, home / "bin") as mesh, mesh.processes.service_manager():
        mesh.create(servers=3)
        mesh.populate()
        yield mesh


@pytest.mark.parametrize("first", ["servers", "agents"])
def test_rolling_upgrade(
    old: Path, newest_level: int, running: Deployment, binaries: Path, first: str
) -> None:
    mesh, old_level = running, running.level()
    first_version = mesh.query("show", "v1")
    with Load(UPSTREAM, 50, "/public") as load:
        (mesh.home / "bin").unlink()
        (mesh.home / "bin").symlink_to(binaries)
        if first == "agents":
            upgrade_agents(mesh)
        leader = mesh.leader()
        followers = [server for server in mesh.servers if server != leader]
        for server in followers:
            restart_server(mesh, server, binaries)
        # Until the last server is upgraded, one can still go back.
        restart_server(mesh, followers[0], old)
        restart_server(mesh, followers[0], binaries)
        assert mesh.level() == old_level
        restart_server(mesh, leader, binaries)
        mesh.processes.wait_until("the level rises", lambda: mesh.level() == newest_level)
        change_policy(mesh, "/at-the-new-level")
        if first == "servers":
            upgrade_agents(mesh)
    assert set(load.statuses) == {200}, load.statuses

    version = mesh.mesh("--version").stdout.split()[1]
    assert {mesh.server_status(server)["version"] for server in mesh.servers} == {version}
    mesh.processes.wait_until(
        "the agents report the new version",
        lambda: [agent["version"] for agent in mesh.query("status")["agents"]] == [version] * 2,
    )
    assert mesh.query("show", "v1") == first_version
    mesh.processes.wait_until(
        "all replicas have the same state",
        lambda: len({mesh.server_status(server)["state_hash"] for server in mesh.servers}) == 1,
    )


def restart_server(mesh: Deployment, server: str, binaries: Path) -> None:
    mesh.processes.stop(server)
    mesh.start_server(server, binaries=binaries)
    change_policy(mesh, f"/after-{server}")
    index = mesh.server_status(mesh.leader())["applied_index"]
    mesh.processes.wait_until(
        f"{server} has caught up",
        lambda: mesh.server_status(server).get("applied_index", 0) >= index,
    )


def upgrade_agents(mesh: Deployment) -> None:
    """Replaces each agent by a hot restart, as its package does."""
    for node in AGENTS:
        mesh.processes.expect_successor(node)
        mesh.mesh("agent", "reload", "--socket", f"{node}/agent.sock")
        change_policy(mesh, f"/after-{node}")


def change_policy(mesh: Deployment, path: str) -> None:
    """Allows one more path, and then forbids it again."""
    rule = f'[[allow.orders]]\nfrom = ["web"]\nhttp = [{{ path = "{path}" }}]\n'
    for policy, status in ((POLICY + rule, 200), (POLICY, 403)):
        mesh.mesh("apply", mesh.processes.write("policy/orders.toml", policy))
        mesh.wait_for_status(path, status)
