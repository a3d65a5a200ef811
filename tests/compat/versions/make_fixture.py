"""Records a deployment of released binaries for the upgrade tests.

    tests/compat/run fixture RELEASED_BIN tests/compat/versions/fixtures/VERSION.tar.gz

Add an archive for each release, and never replace one. Its keys and tokens protect nothing. From
feature level 4 on, recording needs root and Debian's `pebble`, and from level 6 on `nftables`.
"""

import argparse
import json
import tempfile
import time
from pathlib import Path

from versions import level_4, level_5, level_6
from versions.deployment import RECORDED_PORTS, REQUESTS, Deployment, deploy

CHECKPOINT_EVERY = 100

QUERIES = ("log --limit 200", "get", "tokens", "audit list --what policy", "ca status")
"""Commands whose output must survive an upgrade."""

LEVELS = {4: level_4, 5: level_5, 6: level_6}
"""The modules that store what each feature level added."""


def record(binaries: Path, archive: Path) -> None:
    with (
        tempfile.TemporaryDirectory() as home,
        deploy(Path(home), binaries, RECORDED_PORTS) as mesh,
    ):
        fill(mesh)
        unwanted = ("./*.log", "*.sock", "./*/token", "./*/bin", "./provider")
        options = ("--anchored", "--owner=0", "--group=0", "--numeric-owner", "--format=posix")
        excludes = (f"--exclude={pattern}" for pattern in unwanted)
        mesh.processes.run("tar", *options, *excludes, "-czf", archive, ".")


def fill(mesh: Deployment) -> None:
    """Creates the state, stops the mesh, and describes the state in expected.json."""
    processes = mesh.processes
    mesh.create()
    # The history then fills several segments of a checkpoint.
    for number in range(CHECKPOINT_EVERY):
        mesh.mesh("apply", processes.write("policy/filler.toml", f"# {number}\n"))
    mesh.populate()
    features = [module for level, module in LEVELS.items() if level <= mesh.level()]
    for module in features:
        module.record_for_checkpoint(mesh)
    # A pending version comes last, because it blocks all other policy changes.
    if level_4 in features:
        level_4.apply_with_gate(mesh, "probe")
    write_checkpoint(mesh)
    for module in features:
        module.record_for_log(mesh)
    if level_4 in features:
        # This gate fails as soon as `probe` calls the service.
        level_4.apply_with_gate(mesh, "mistyped")

    for _ in range(REQUESTS):
        assert (mesh.status("/public"), mesh.status("/private")) == (200, 403)
    processes.wait_until("flows are reported", lambda: mesh.denied("/private") == REQUESTS)
    mesh.mesh("snapshot", "save", mesh.home / "backup.snap")
    commands = [*QUERIES, *(command for module in features for command in module.QUERIES)]
    expected = {"home": str(mesh.home), "time": int(time.time()), "level": mesh.level()}
    expected["queries"] = {command: mesh.query(*command.split()) for command in commands}
    processes.write("expected.json", json.dumps(expected))

    processes.stop("meshd")
    # Without a server, the flow report of these requests stays in the agent's directory.
    for _ in range(REQUESTS):
        assert mesh.status("/unreported") == 403
    for module in features:
        module.record_without_server(mesh)
    for host in filter(processes.is_started, mesh.hosts):
        processes.stop(host)


def write_checkpoint(mesh: Deployment) -> None:
    """Makes the server write one checkpoint. Everything after it stays in the log."""
    processes = mesh.processes
    processes.stop("meshd")
    processes.env["MESHD_CHECKPOINT_EVERY"] = str(CHECKPOINT_EVERY)
    mesh.start_server()
    checkpoints = mesh.home / "server/raft/checkpoints"
    processes.wait_until("there is a checkpoint", lambda: any(checkpoints.glob("*[0-9]/MANIFEST")))
    processes.stop("meshd")
    del processes.env["MESHD_CHECKPOINT_EVERY"]
    mesh.start_server()
    mesh.mesh("token", "create", "--role", "viewer")


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/compat/run fixture")
    parser.add_argument("binaries", type=Path, help="directory with mesh, meshd and mesh-agent")
    parser.add_argument("archive", type=Path, help="the .tar.gz file to create")
    arguments = parser.parse_args()
    if arguments.archive.exists():
        parser.error(f"{arguments.archive} exists, and a fixture is never replaced")
    record(arguments.binaries.resolve(), arguments.archive.resolve())


if __name__ == "__main__":
    main()
