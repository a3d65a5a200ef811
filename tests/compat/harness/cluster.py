"""Control servers with any number of agents, each on its own loopback address."""

import json
import shutil
from itertools import count
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

from harness.certificates import Authority
from harness.processes import LOOPBACK, Processes, free_port


class Cluster:
    """All gateways listen on the ports `https` and `http` of their host's address.

    Agents trust `authority` for outside servers, such as an identity provider. `servers` has the
    API ports of the server processes: "meshd", "meshd-2" and so on.
    """

    def __init__(self, processes: Processes, binaries: Path, servers: int = 1) -> None:
        self.processes = processes
        self.binaries = binaries
        self.home: Path = processes.directory
        self.authority = Authority(processes)
        self.https, self.http = free_port(), free_port()
        self.servers: dict[str, int] = {}
        self.addresses: dict[str, str] = {}
        self._inbound: dict[str, int] = {}
        self._numbers = count(11)
        token = self.home / "admin.token"
        self.mesh(
            *("init", "--name", "server", "--config", self.home / "meshd.toml"),
            *("--data-dir", self.home / "server", "--kek-file", self.home / "kek"),
            *("--token-out", token, *self._listen_flags("meshd")),
        )
        processes.env.update(MESH_ADDR=self._api("meshd"), MESH_TOKEN_FILE=str(token))
        self.start_server()
        for number in range(2, servers + 1):
            self._add_server(f"meshd-{number}")
        processes.env["MESH_ADDR"] = ",".join(map(self._api, self.servers))
        processes.wait_until(
            "all servers vote",
            lambda: all(self._role(name) in ("leader", "follower") for name in self.servers),
        )

    def mesh(self, *arguments: object, check: bool = True) -> CompletedProcess[str]:
        return self.processes.run(self.binaries / "mesh", *arguments, check=check)

    def query(self, *arguments: object) -> Any:
        return json.loads(self.mesh(*arguments, "--output", "json", check=False).stdout)

    def apply(self, name: str, policy: str) -> None:
        """Applies one policy file, and waits until all agents have it."""
        self.mesh("apply", "--force", self.processes.write(f"policy/{name}.toml", policy))
        self.mesh("wait")

    def set_certificate(self, secret: str, *hosts: str, service: str = "edge") -> Path:
        """Stores a new certificate of `authority` as a secret, and returns its file."""
        certificate, key = self.authority.issue(*hosts)
        self.mesh("secret", "set", secret, "--for", service, "--file", certificate, "--file", key)
        self.mesh("wait")
        return certificate

    def start_server(self, *names: str) -> None:
        """Starts server processes, by default "meshd", and waits for a leader."""
        for name in names or ["meshd"]:
            command = (self.binaries / "meshd", "--config", self.home / f"{name}.toml")
            self.processes.start(name, *command, port=self.servers[name])
        self.processes.wait_until(
            "the servers have a leader",
            lambda: self.mesh("get", "--consistent", check=False).returncode == 0,
        )

    def leader(self) -> str:
        """Waits for a leader, and returns the name of its process."""
        leaders: list[str] = []

        def find() -> bool:
            leaders[:] = [name for name in self.servers if self._role(name) == "leader"]
            return len(leaders) == 1

        self.processes.wait_until("one server leads", find)
        return leaders[0]

    def add_host(self, node: str, instances: str, settings: str = "") -> str:
        """Starts an agent with the service file `instances`, and returns the host's address."""
        home, address = self.home / node, self._address(node)
        self._inbound[node] = free_port()
        self.set_instances(node, instances)
        self.mesh("token", "create", "--node", node, "--service", "*", "--out", home / "token")
        shutil.copy(self.authority.certificate, home / "ca.pem")
        self.processes.write(
            f"{node}/agent.toml",
            f"""
            node = "{node}"
            servers = {json.dumps([self._api(name) for name in self.servers])}
            token_file = "{home}/token"
            data_dir = "{home}/data"
            services_dir = "{home}/services.d"
            socket = "{home}/agent.sock"
            ca_bundle = "{home}/ca.pem"
            address = "{address}"
            inbound = "{address}:{self._inbound[node]}"
            http = ""
            admin = ""
            intercept = ""
            dns = ""
            workers = 1
            {settings}
            """,
        )
        self.start_agent(node)
        return address

    def add_gateway(self, node: str, keys: str = "", settings: str = "", others: str = "") -> str:
        """Adds a host of the gateway "edge", with further `keys` and the instances `others`."""
        address = self._address(node)
        return self.add_host(
            node,
            f"""
            [instance.edge]
            service = "edge"
            [instance.edge.gateway]
            https = "{address}:{self.https}"
            http = "{address}:{self.http}"
            {keys}
            {others}
            """,
            settings,
        )

    def set_instances(self, node: str, instances: str) -> None:
        self.processes.write(f"{node}/services.d/instances.toml", instances)

    def start_agent(self, node: str) -> None:
        """Starts a process with the name of the node."""
        command = (self.binaries / "mesh-agent", "--config", self.home / node / "agent.toml")
        self.processes.start(node, *command, port=self._inbound[node])

    def _add_server(self, name: str) -> None:
        token = self.home / f"{name}.token"
        self.mesh("server", "add", name, "--out", token)
        self.mesh(
            *("server", "join", self._api("meshd"), "--token-file", token, "--name", name),
            *("--config", self.home / f"{name}.toml", "--data-dir", self.home / name),
            *("--kek-file", self.home / f"{name}.kek", *self._listen_flags(name)),
        )
        self.start_server(name)

    def _listen_flags(self, server: str) -> tuple[str, ...]:
        self.servers[server] = free_port()
        api, raft = self._api(server), f"{LOOPBACK}:{free_port()}"
        return ("--api", api, "--api-address", api, "--raft", raft, "--raft-address", raft)

    def _api(self, server: str) -> str:
        return f"{LOOPBACK}:{self.servers[server]}"

    def _role(self, server: str) -> str | None:
        """Asks one server for its Raft role. The CLI would fail over to another server."""
        token = (self.home / "admin.token").read_text().strip()
        done = self.processes.run(
            *("curl", "--fail", "--insecure", "--max-time", 5, "--oauth2-bearer", token),
            f"https://{self._api(server)}/v1/status",
            check=False,
        )
        return json.loads(done.stdout)["role"] if done.returncode == 0 else None

    def _address(self, node: str) -> str:
        if node not in self.addresses:
            self.addresses[node] = f"127.0.0.{next(self._numbers)}"
        return self.addresses[node]


def instance(service: str, port: int) -> str:
    """Returns the service file entry of an application."""
    return f'[instance.{service}]\nservice = "{service}"\nport = {port}\n'
