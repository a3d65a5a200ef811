"""A real Consul server with Connect enabled."""

import json
from contextlib import closing, suppress
from http.client import HTTPConnection
from subprocess import CompletedProcess
from typing import Any

from harness.processes import LOOPBACK, Processes, free_port


class Consul:
    """Runs as the process and node `name` in datacenter dc1, and keeps its data across restarts.

    `settings` are further keys of its configuration, and `token` is sent with every request.
    """

    def __init__(
        self, processes: Processes, name: str = "consul", token: str = "", **settings: Any
    ) -> None:
        self.processes, self.name, self.token = processes, name, token
        ports = {key: free_port() for key in ("http", "dns", "server", "serf_lan")}
        self.port, self.dns_port = ports["http"], ports["dns"]
        self.url = f"http://{LOOPBACK}:{self.port}"
        defaults = {
            "node_name": name,
            "server": True,
            "bootstrap": True,
            "data_dir": str(processes.directory / f"{name}-data"),
            "bind_addr": LOOPBACK,
            "client_addr": LOOPBACK,
            "ports": ports | {"serf_wan": -1},
            "connect": {"enabled": True},
            "disable_update_check": True,
            "performance": {"raft_multiplier": 1},
        }
        self.config_dir = processes.write(
            f"{name}.d/server.json", json.dumps(defaults | settings)
        ).parent
        self.start()

    def start(self) -> None:
        command = ("consul", "agent", "-config-dir", self.config_dir)
        self.processes.start(self.name, *command, port=self.port)
        self.processes.wait_until("Consul has a leader and a CA", self._is_ready)

    def request(self, method: str, path: str, body: Any = None) -> Any:
        """Returns the JSON of a successful response. `path` follows /v1/."""
        with closing(HTTPConnection(LOOPBACK, self.port, timeout=60)) as connection:
            encoded = None if body is None else json.dumps(body)
            connection.request(method, f"/v1/{path}", encoded, {"X-Consul-Token": self.token})
            response = connection.getresponse()
            text = response.read().decode()
        if response.status != 200:
            raise RuntimeError(f"{method} {path}: {response.status} {text}")
        return json.loads(text or "null")

    def command(self, subcommand: str, *arguments: object) -> CompletedProcess[str]:
        """Runs Consul's CLI, such as `command("intention check", "web", "db")`."""
        flags = (f"-http-addr={self.url}", f"-token={self.token}")
        return self.processes.run("consul", *subcommand.split(), *flags, *arguments, check=False)

    def _is_ready(self) -> bool:
        with suppress(RuntimeError, ConnectionError):
            roots = self.request("GET", "connect/ca/roots")["Roots"]
            return bool(roots and self.request("GET", "health/service/consul"))
        return False
