"""One control server and two agents on loopback."""

import json
import os

from harness.cluster import Cluster
from harness.processes import LOOPBACK, free_port, is_listening

CALLER = "web"
"""The service that every client in these tests belongs to."""


class Mesh:
    """Clients connect to the agent "caller". Applications run behind the agent "callee".

    `server`, `caller` and `callee` are directories of binaries, so that releases can be mixed.
    """

    direct = False

    def __init__(self, processes, server, caller, callee):
        self._processes = processes
        self._cluster = Cluster(processes, server)
        self._mesh = self._cluster.mesh
        self._upstreams = []
        for node, binaries in (("caller", caller), ("callee", callee)):
            self._cluster.addresses[node] = LOOPBACK
            self._cluster.add_host(node, "# No instances.", binaries=binaries)

    def expose(self, name, port, protocol, settings=""):
        """Makes the application on `port` a service, and returns the port for its clients.

        The policy is the protocol, one allow rule, and `settings` as further lines of the service.
        """
        write, listen = self._processes.write, free_port()
        service = f'[service.{name}]\nprotocol = "{protocol}"\n{settings}\n'
        policy = write(f"policy/{name}.toml", f'{service}[[allow.{name}]]\nfrom = ["{CALLER}"]\n')
        self._mesh("apply", policy, "-m", f"add {name}")
        write(
            f"callee/services.d/{name}.toml",
            f'[instance.{name}]\nservice = "{name}"\nport = {port}\n',
        )
        self._upstreams.append(f'{{ service = "{name}", listen = "{LOOPBACK}:{listen}" }}')
        write(
            f"caller/services.d/{CALLER}.toml",
            f'[instance.{CALLER}]\nservice = "{CALLER}"\nport = 1\nuser = "{os.getuid()}"\n'
            f"upstreams = [{', '.join(self._upstreams)}]\n",
        )
        self._processes.wait_until(
            f"the caller's agent can reach {name}",
            lambda: is_listening(listen) and self._is_ready(name),
        )
        self._mesh("wait")
        return listen

    def _is_ready(self, name):
        socket = self._processes.directory / "caller/agent.sock"
        shown = self._mesh("proxy", "endpoints", "--socket", socket, "--output", "json").stdout
        return any(
            seen["service"] == name and seen["endpoint"]["state"] == "healthy"
            for seen in json.loads(shown)
        )


class NoMesh:
    """Takes the place of `Mesh` under --direct: clients get the port of the application."""

    direct = True

    def expose(self, name, port, protocol, settings=""):
        return port
