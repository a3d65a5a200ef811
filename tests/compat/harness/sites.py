"""Meshes in networks of their own, which are joined by slow links.

All of them have the datacenter dc1, a server called "server", and the hosts h1, h2 and so on.

    with site("west", binaries) as west, site("east", binaries) as east:
        link(west, east)
        [caller], [callee] = west.add_hosts(1), east.add_hosts(1)
        peer(west, east)
"""

import os
import re
import shutil
import sys
from contextlib import ExitStack, contextmanager
from itertools import count

from harness.hosts import HostMesh, host_network, network_of
from harness.processes import Processes
from harness.servers import APPS

ROUND_TRIP_SECONDS = 0.1

_subnets = (f"10.78.{number % 256}" for number in count(1))


class SiteProcesses(Processes):
    """Runs all programs in a new network namespace, which is that of the process `router`."""

    def __enter__(self):
        super().start("router", "unshare", "--net", "sleep", "inf")
        self.router, outside = self.pid("router"), os.readlink("/proc/thread-self/ns/net")
        self.wait_until(
            "the network exists", lambda: os.readlink(f"/proc/{self.router}/ns/net") != outside
        )
        self.run("ip", "link", "set", "lo", "up")
        self.run("sysctl", "net.ipv4.ip_forward=1")
        return self

    def start(self, name, *command, port=None, beside=None):
        with network_of(self.router):
            super().start(name, *command, port=port, beside=beside or self.router)

    def run(self, *command, cwd=".", check=True):
        with network_of(self.router):
            return super().run(*command, cwd=cwd, check=check)


class Site(HostMesh):
    """A mesh whose server is also the router of its hosts. Its peers call it `name`."""

    def __init__(self, name, *arguments):
        self.name = name
        super().__init__(*arguments)

    def add_hosts(self, count, binaries=None):
        added = super().add_hosts(count, binaries)
        for host in added:
            host.run("ip", "route", "add", "default", "via", self.address, user=0)
        return added

    def get(self, path, server="meshd"):
        with network_of(self.processes.router):
            return super().get(path, server)

    def back_up(self):
        """Returns a directory with a backup, its key and the admin's token."""
        saved = self.home / "saved"
        saved.mkdir(exist_ok=True)
        (saved / "mesh.snap").unlink(missing_ok=True)
        self.mesh("snapshot", "save", saved / "mesh.snap")
        for name in ("kek", "admin.token"):
            shutil.copy(self.home / name, saved)
        return saved

    def recover(self, saved):
        """Builds a server from the result of `back_up`, and starts it. It keeps its settings."""
        for name in ("kek", "admin.token"):
            shutil.copy(saved / name, self.home)
        config = self.home / "meshd.toml"
        paths = ("--data-dir", self.home / "server", "--kek-file", self.home / "kek")
        flags = () if config.exists() else ("--name", "server", *paths, *self._listen_flags())
        backup = ("--backup", saved / "mesh.snap")
        self.mesh("server", "recover", *backup, "--config", config, *flags, "--yes")
        self.load()
        self.start_server()

    def peers(self):
        return {one["name"]: one for one in self.query("peer", "list")}

    def wait_for_peer(self, other, state="active"):
        self.processes.wait_until(
            f"{other.name} is {state} in {self.name}",
            lambda: self.peers()[other.name]["state"] == state,
        )

    def problems(self):
        """Lists what status reports, except failed requests, which it remembers for a minute."""
        done = self.mesh("status", check=False)
        found = [
            line for line in done.stdout.splitlines() if line.startswith("\N{MULTIPLICATION SIGN}")
        ]
        assert found or done.returncode == 0, done
        return [line for line in found if not re.search(" (are|is) failing[:,]", line)]

    def wait_until_well(self):
        # `mesh wait` skips the agents that have yet to reconnect.
        self.processes.wait_until(
            "the agents are connected", lambda: self.query("wait")["agents"] == len(self.hosts)
        )
        try:
            self.processes.wait_until(f"{self.name} has no problem", lambda: not self.problems())
        except TimeoutError as error:
            error.add_note("\n".join(self.problems()))
            raise

    def invite(self, name, *flags):
        """Returns the file with a new token for the peer `name`."""
        token = self.home / f"{name}.peer-token"
        self.mesh("peer", "token", name, "--out", token, *flags)
        return token


@contextmanager
def site(name, binaries, leaf_ttl="24h", servers=1):
    """Runs a mesh without hosts. With `servers=0`, there is only its network."""
    subnet = next(_subnets)
    with host_network(subnet, SiteProcesses) as processes:
        yield Site(name, processes, binaries, leaf_ttl, subnet, servers)


def link(first, second, round_trip=ROUND_TRIP_SECONDS):
    """Routes between the networks of two sites."""
    name = f"wan-{second.name}"
    ends = (first.processes.router, name, second.processes.router, f"wan-{first.name}")
    first.processes.start(name, sys.executable, APPS / "wan.py", round_trip / 2, *ends)
    first.processes.wait_until("the link exists", (first.home / f"{name}.log").read_text)
    for here, there in ((first, second), (second, first)):
        device = f"wan-{there.name}"
        here.processes.run("ip", "link", "set", device, "txqueuelen", 20_000, "up")
        route = (f"{there.subnet}.0/24", "dev", device, "src", here.address)
        here.processes.run("ip", "route", "add", *route)


@contextmanager
def partition(first, second, ports="0-65535"):
    """Silently drops the TCP packets between two sites that go to `ports`."""
    with ExitStack() as stack:
        for here, there in ((first, second), (second, first)):
            table = f"table ip cut-{there.name}"
            rule = f'iifname "wan-{there.name}" tcp dport {ports} drop'
            chain = f"type filter hook prerouting priority 0; {rule};"
            here.processes.run("nft", f"{table} {{ chain cut {{ {chain} }}; }}")
            stack.callback(here.processes.run, "nft", f"delete {table}")
        yield


def peer(joining, inviting):
    """Peers two linked sites, and confirms the rules that name them."""
    token = inviting.invite(joining.name, "--yes")
    joining.mesh("peer", "join", inviting.name, "--file", token, "--yes")
