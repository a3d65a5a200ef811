"""A control server with any number of agents, each on its own loopback address."""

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

    Agents trust `authority` for outside servers, such as an identity provider.
    """

    def __init__(self, processes: Processes, binaries: Path) -> None:
        self.processes = processes
        self.binaries = binaries
        self.home: Path = processes.directory
        self.authority = Authority(processes)
        self.https, self.http, self._api = free_port(), free_port(), free_port()
        self.addresses: dict[str, str] = {}
        self._inbound: dict[str, int] = {}
        self._numbers = count(11)
        api, raft = f"{LOOPBACK}:{self._api}", f"{LOOPBACK}:{free_port()}"
        token = self.home / "admin.token"
        self.mesh(
            *("init", "--name", "server", "--config", self.home / "meshd.toml"),
            *("--data-dir", self.home / "server", "--kek-file", self.home / "kek"),
            *("--api", api, "--api-address", api, "--raft", raft, "--raft-address", raft),
            *("--token-out", token),
        )
        processes.env.update(MESH_ADDR=api, MESH_TOKEN_FILE=str(token))
        self.start_server()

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

    def start_server(self) -> None:
        """Starts the process "meshd"."""
        command = (self.binaries / "meshd", "--config", self.home / "meshd.toml")
        self.processes.start("meshd", *command, port=self._api)
        self.processes.wait_until(
            "the server has a leader",
            lambda: self.mesh("get", "--consistent", check=False).returncode == 0,
        )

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
            servers = ["{LOOPBACK}:{self._api}"]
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

    def _address(self, node: str) -> str:
        if node not in self.addresses:
            self.addresses[node] = f"127.0.0.{next(self._numbers)}"
        return self.addresses[node]


def instance(service: str, port: int) -> str:
    """Returns the service file entry of an application."""
    return f'[instance.{service}]\nservice = "{service}"\nport = {port}\n'
