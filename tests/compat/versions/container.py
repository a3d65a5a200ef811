"""A container without an engine: a network namespace that the CNI plugin attaches, as for Nomad.

The helper runs in namespaces of its own, so that it changes neither this machine's nftables rules
nor its files. Its /run and /var/lib are directories of the host, and so they are archived.
"""

import json
import os
import sys
from contextlib import AbstractContextManager
from pathlib import Path

from harness.hosts import network_of
from harness.processes import is_listening
from versions.deployment import Deployment

ID, PORT = "allocation-1", 8080


def start(mesh: Deployment) -> None:
    """Starts the container's application, which serves an empty directory."""
    processes = mesh.processes
    (mesh.home / "empty").mkdir(exist_ok=True)
    serve = f"ip link set lo up && exec {sys.executable} -m http.server -d empty {PORT}"
    processes.start("container", "unshare", "--net", "sh", "-c", serve)
    processes.wait_until(
        "the container has its network",
        lambda: not os.path.samefile(network(mesh), "/proc/self/ns/net"),
    )
    processes.wait_until("it listens", lambda: is_listening(PORT, processes.pid("container")))


def start_helper(mesh: Deployment, host: str, binaries: Path | None = None) -> None:
    """Does what mesh-containers.service does."""
    home = mesh.home / host
    for directory in ("run", "lib"):
        (home / directory).mkdir(parents=True, exist_ok=True)
    mounts = f"mount --bind {home}/run /run && mount --bind {home}/lib /var/lib"
    helper = f"{(binaries or mesh.binaries) / 'mesh-agent'} containers"
    mesh.processes.start(
        *("helper", "env", f"MESH_AGENT_CONFIG={home}/agent.toml"),
        *("unshare", "--net", "--mount", "sh", "-c", f"{mounts} && exec {helper}"),
    )
    socket = Path(mesh.processes.env["MESH_AGENT_CONTAINERS_SOCKET"])
    mesh.processes.wait_until("the helper listens", socket.exists)


def attach(mesh: Deployment, host: str, service: str) -> None:
    """Calls the CNI plugin as Nomad does, for a container that claims `service`."""
    plugin = mesh.home / host / "bin/mesh-cni"
    plugin.parent.mkdir()
    plugin.symlink_to(mesh.binaries / "mesh-agent")
    config = {"cniVersion": "1.0.0", "type": plugin.name, "platform": "nomad", "prevResult": {}}
    file = mesh.processes.write(f"{host}/bin/network.json", json.dumps(config))
    job = "NOMAD_NAMESPACE=default;NOMAD_JOB_ID=job;NOMAD_GROUP_NAME=group"
    mesh.processes.run(
        *("env", "CNI_COMMAND=ADD", f"CNI_CONTAINERID={ID}", f"CNI_NETNS={network(mesh)}"),
        f"CNI_ARGS={job};MESH_SERVICE={service};MESH_PORT={PORT}",
        *("sh", "-c", f"{plugin} <{file}"),
    )


def take_over_record(mesh: Deployment, host: str) -> None:
    """Points the helper's record at this container, as if it had run since the recording."""
    file = mesh.home / host / "run/mesh-containers" / ID
    record = json.loads(file.read_text())
    record["listed"]["container"]["network"] = str(network(mesh))
    record["inode"] = network(mesh).stat().st_ino
    file.write_text(json.dumps(record))


def inside(mesh: Deployment) -> AbstractContextManager[None]:
    """Opens the new sockets of this thread in the container."""
    return network_of(mesh.processes.pid("container"))


def network(mesh: Deployment) -> Path:
    return Path(f"/proc/{mesh.processes.pid('container')}/ns/net")
