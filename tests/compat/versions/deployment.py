"""A mesh whose directory can be archived, and started again by other binaries."""

import json
import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

from harness.client import fetch
from harness.cluster import Cluster
from harness.processes import LOOPBACK, Processes, is_listening

# The stored state contains ports, so they are fixed. `free_port` never returns these.
PORTS = range(17300, 17500)
APPLICATION, UPSTREAM, CANARY = 17380, 17381, 17382
RECORDED_PORTS, NEW_PORTS = range(17300, 17340), range(17340, 17380)

POLICY = """
[service.orders]
protocol = "http"
timeout = "7s"

[service.orders.subset.v1]
meta = { version = "1" }

[[service.orders.route]]
match = { path_prefix = "/" }
to = [{ subset = "v1" }]

[[allow.orders]]
name = "readers"
from = ["web"]
http = [{ methods = ["GET"], path_prefix = "/public" }]
"""

REQUESTS = 10
"""How many requests of each kind a recorded deployment has served."""


class Application(BaseHTTPRequestHandler):
    """Responds with the port, the target and the headers of the request."""

    def do_GET(self) -> None:
        headers = {name.lower(): value for name, value in self.headers.items()}
        seen = {"port": self.connection.getsockname()[1], "target": self.path, **headers}
        body = json.dumps(seen).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


class Deployment(Cluster):
    """The service `web` on the node "caller" may read from `orders` on the node "callee"."""

    peer: Cluster
    """A second mesh in a subdirectory, which exists from feature level 5 on."""

    def populate(self) -> None:
        """Applies the policy, adds both hosts, and waits until a request passes through them."""
        self.mesh("apply", self.processes.write("policy/orders.toml", POLICY), "-m", "add orders")
        self.add_host(
            "callee",
            f'[instance.orders]\nservice = "orders"\nport = {APPLICATION}\n'
            'meta = { version = "1" }\n',
        )
        self.add_host(
            "caller",
            f'[instance.web]\nservice = "web"\nport = 1\nuser = "{os.getuid()}"\n'
            f'upstreams = [{{ service = "orders", listen = "{LOOPBACK}:{UPSTREAM}" }}]\n',
        )
        self.wait_for_status("/public", 200)

    def unpack(self, archive: Path) -> None:
        """Takes over the files of a recording, which another user made in another directory."""
        self.processes.run("tar", "--no-same-owner", "-xzpf", archive)
        for config in [*self.home.rglob("meshd.toml"), *self.home.rglob("agent.toml")]:
            config.write_text(config.read_text().replace(self.expected["home"], str(self.home)))
        for file in self.home.glob("caller/services.d/*.toml"):
            file.write_text(file.read_text().replace('user = "0"', f'user = "{os.getuid()}"'))
        self.load()
        self.peer.load()

    @property
    def expected(self) -> Any:
        """What the recording says about itself."""
        return json.loads((self.home / "expected.json").read_text())

    @property
    def hosts(self) -> list[str]:
        return sorted(config.parent.name for config in self.home.glob("*/agent.toml"))

    def start_agents(self) -> None:
        """Starts both agents, and waits until a request passes through them."""
        self.start_agent("callee")
        self.start_agent("caller")
        self.wait_for_status("/public", 200)

    def status(self, path: str) -> int:
        return fetch(UPSTREAM, path).status

    def wait_for_status(self, path: str, status: int) -> None:
        self.processes.wait_until(
            f"{path} responds with {status}",
            lambda: is_listening(UPSTREAM) and self.status(path) == status,
        )

    def denied(self, path: str) -> int:
        """How many denied requests for `path` the server knows of."""
        flows = self.query("denied", "--since", "1h")["flows"]
        return sum(one["sums"]["calls"] for one in flows if one["flow"]["template"] == path)

    def level(self) -> int:
        """The feature level at which the mesh runs."""
        return self.processes.wait_until(
            "the server responds", lambda: self.server_status().get("feature_level")
        )


@contextmanager
def deploy(directory: Path, binaries: Path, ports: range = NEW_PORTS) -> Iterator[Deployment]:
    """Runs the applications, and stops everything at the end. The mesh does not exist yet."""
    # No request may reach another program that happens to use one of the fixed ports.
    for port in PORTS:
        socket.create_server((LOOPBACK, port)).close()
    with ExitStack() as stack:
        for port in (APPLICATION, CANARY):
            server = stack.enter_context(ThreadingHTTPServer((LOOPBACK, port), Application))
            Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
            stack.callback(server.shutdown)
        processes = stack.enter_context(Processes(directory))
        # An agent that runs as root and finds no helper would change this machine's nftables rules.
        processes.env["MESH_AGENT_FIREWALL_SOCKET"] = os.devnull
        processes.env["MESH_AGENT_CONTAINERS_SOCKET"] = str(directory / "containers.sock")
        mesh = Deployment(processes, binaries, servers=0, next_port=iter(ports).__next__)
        peer_processes = stack.enter_context(Processes(directory / "east"))
        mesh.peer = Cluster(peer_processes, binaries, servers=0, next_port=mesh.next_port)
        yield mesh
