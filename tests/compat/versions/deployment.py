"""A server and two agents whose directory can be archived, and started again by other binaries."""

import json
import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from subprocess import CompletedProcess
from threading import Thread
from typing import Any

from harness.client import fetch
from harness.processes import LOOPBACK, Processes, is_listening

# The stored state contains these ports, so they are fixed. `free_port` never returns them.
API, RAFT, APPLICATION, UPSTREAM = 17300, 17301, 17380, 17381
INBOUND = {"caller": 17443, "callee": 17444, "newcomer": 17445}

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

CHECKPOINT_EVERY = 100
REQUESTS = 10
"""How many requests of each kind a recorded deployment has served."""

AUDIT = "audit list --what policy"
QUERIES = ("log --limit 200", "get", "tokens", AUDIT, "ca status")
"""Commands whose output must survive an upgrade."""


class Application(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class Deployment:
    """The service `web` on the node "caller" may read from `orders` on the node "callee"."""

    def __init__(self, processes: Processes, binaries: Path) -> None:
        self.processes = processes
        self.home: Path = processes.directory
        self.binaries = binaries
        self.cli = binaries / "mesh"

    def mesh(self, *arguments: object, check: bool = True) -> CompletedProcess[str]:
        connection = ("--addr", f"{LOOPBACK}:{API}", "--token-file", self.home / "admin.token")
        return self.processes.run(self.cli, *connection, *arguments, check=check)

    def query(self, command: str) -> Any:
        return json.loads(self.mesh(*command.split(), "--output", "json").stdout)

    def start_server(self) -> None:
        command = (self.binaries / "meshd", "--config", self.home / "meshd.toml")
        checkpoints = ("--checkpoint-every", CHECKPOINT_EVERY)
        self.processes.start("meshd", *command, *checkpoints, port=API)
        self.processes.wait_until(
            "the server has a leader",
            lambda: self.mesh("get", "--consistent", check=False).returncode == 0,
        )

    def start_agent(self, node: str) -> None:
        home = self.home / node
        config = self.processes.write(
            f"{node}/agent.toml",
            f"""
            node = "{node}"
            servers = ["{LOOPBACK}:{API}"]
            token_file = "{home}/token"
            data_dir = "{home}/data"
            services_dir = "{home}/services.d"
            socket = "{home}/agent.sock"
            address = "{LOOPBACK}"
            inbound = "{LOOPBACK}:{INBOUND[node]}"
            http = ""
            admin = ""
            intercept = ""
            dns = ""
            workers = 1
            """,
        )
        command = (self.binaries / "mesh-agent", "--config", config)
        self.processes.start(node, *command, port=INBOUND[node])

    def start_agents(self) -> None:
        """Starts both agents, and waits until a request passes through them."""
        self.processes.write(
            "callee/services.d/orders.toml",
            f'[instance.orders]\nservice = "orders"\nport = {APPLICATION}\n'
            'meta = { version = "1" }\n',
        )
        self.processes.write(
            "caller/services.d/web.toml",
            f'[instance.web]\nservice = "web"\nport = 1\nuser = "{os.getuid()}"\n'
            f'upstreams = [{{ service = "orders", listen = "{LOOPBACK}:{UPSTREAM}" }}]\n',
        )
        self.start_agent("callee")
        self.start_agent("caller")
        self.processes.wait_until(
            "web reaches orders", lambda: is_listening(UPSTREAM) and self.status("/public") == 200
        )

    def create_join_token(self, node: str) -> None:
        (self.home / node / "services.d").mkdir(parents=True)
        token = self.home / node / "token"
        self.mesh("token", "create", "--node", node, "--service", "*", "--out", token)

    def status(self, path: str) -> int:
        return fetch(UPSTREAM, path).status

    def denied(self, path: str) -> int:
        """How many denied requests for `path` the server knows of."""
        flows = self.query("denied --since 1h")["flows"]
        return sum(one["sums"]["calls"] for one in flows if one["flow"]["template"] == path)

    def record(self) -> None:
        """Creates the state, stops all processes, and describes the state in expected.json."""
        api, raft = f"{LOOPBACK}:{API}", f"{LOOPBACK}:{RAFT}"
        self.processes.run(
            *(self.cli, "init", "--name", "server", "--config", self.home / "meshd.toml"),
            *("--token-out", self.home / "admin.token", "--data-dir", self.home / "server"),
            *("--kek-file", self.home / "kek"),
            *("--api", api, "--api-address", api, "--raft", raft, "--raft-address", raft),
        )
        self.start_server()
        # The state then consists of a checkpoint and of log entries after it.
        for number in range(CHECKPOINT_EVERY):
            self.mesh("apply", self.processes.write("policy/filler.toml", f"# {number}\n"))
        self.mesh("apply", self.processes.write("policy/orders.toml", POLICY), "-m", "add orders")
        self.create_join_token("caller")
        self.create_join_token("callee")
        self.start_agents()
        for _ in range(REQUESTS):
            assert (self.status("/public"), self.status("/private")) == (200, 403)
        self.processes.wait_until("flows are reported", lambda: self.denied("/private") == REQUESTS)
        self.mesh("snapshot", "save", self.home / "backup.snap")
        queries = {command: self.query(command) for command in QUERIES}
        # The other fields change whenever a node comes or goes.
        queries[AUDIT] = {"entries": queries[AUDIT]["entries"]}
        expected = {"home": str(self.home), "time": int(time.time()), "queries": queries}
        self.processes.write("expected.json", json.dumps(expected))
        self.processes.stop("meshd")
        # Without a server, the flow report of these requests stays in the agent's directory.
        for _ in range(REQUESTS):
            assert self.status("/unreported") == 403
        for node in ("caller", "callee"):
            self.processes.stop(node)
            (self.home / node / "token").unlink(missing_ok=True)


@contextmanager
def deploy(directory: Path, binaries: Path) -> Iterator[Deployment]:
    """Runs the application of `orders`, and stops everything at the end."""
    # No request may reach another program that happens to use one of the fixed ports.
    for port in (API, RAFT, APPLICATION, UPSTREAM, *INBOUND.values()):
        socket.create_server((LOOPBACK, port)).close()
    with ThreadingHTTPServer((LOOPBACK, APPLICATION), Application) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            with Processes(directory) as processes:
                yield Deployment(processes, binaries)
        finally:
            server.shutdown()
