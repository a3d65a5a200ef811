"""Hosts in network namespaces, each with its own address, name, firewall and unprivileged agent.

It needs root, and the private network and mount namespaces that tests/compat/run creates.
"""

import ctypes
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

from harness.cluster import Cluster
from harness.forms import by_form
from harness.processes import Processes, is_listening

DATABASE, CLIENT, AGENT = 1, 2, 3
"""The user IDs of datastores, of their clients, and of the agents."""

SUBNET = "10.77.0"
SERVER = f"{SUBNET}.254"
CLONE_NEWNET = 0x40000000
libc = ctypes.CDLL(None, use_errno=True)


def as_user(uid):
    return ("setpriv", "--reuid", uid, "--regid", uid, "--clear-groups")


@contextmanager
def network_of(pid):
    """Moves this thread, and so its new threads, to the network namespace of a process."""
    with open("/proc/thread-self/ns/net") as before, open(f"/proc/{pid}/ns/net") as inside:
        assert libc.setns(inside.fileno(), CLONE_NEWNET) == 0
        try:
            yield
        finally:
            assert libc.setns(before.fileno(), CLONE_NEWNET) == 0


class Host:
    """Is called hN, and has address N of its subnet. Programs run in the directory `files`."""

    def __init__(self, mesh, number):
        self.mesh, self.processes = mesh, mesh.processes
        self.name, self.address = f"h{number}", f"{mesh.subnet}.{number}"
        self.home = mesh.home / self.name
        self.files = self.home / "files"
        self.files.mkdir(parents=True)
        self.files.chmod(0o777)
        script = f"hostname {self.name} && mount -t tmpfs run /run && touch {self.home}/up"
        self.processes.start(
            f"{self.name}-host", "unshare", "-nmu", "sh", "-c", f"{script} && exec sleep inf"
        )
        self.processes.wait_until(f"{self.name} exists", (self.home / "up").exists)
        self.pid = self.processes.pid(f"{self.name}-host")
        self.processes.run(
            "ip", "link", "add", self.name, "type", "veth", "peer", "eth0", "netns", self.pid
        )
        self.processes.run("ip", "link", "set", self.name, "master", "br0", "up")
        self.run("ip", "address", "add", f"{self.address}/24", "dev", "eth0", user=0)
        for link in ("lo", "eth0"):
            self.run("ip", "link", "set", link, "up", user=0)
        self.run("sysctl", "net.ipv4.ip_unprivileged_port_start=53", user=0)

    def command(self, *command, user):
        enter = ("nsenter", "-t", self.pid, "-n", "-m", "-u", f"--wd={self.files}")
        return (*enter, *as_user(user), "env", f"HOME={self.files}", *command)

    def run(self, *command, user=DATABASE, check=True):
        return self.processes.run(*self.command(*command, user=user), check=check)

    def output(self, *command, user=CLIENT):
        """Returns all that a command prints, whether it succeeds or not."""
        done = self.run(*command, user=user, check=False)
        return (done.stdout + done.stderr).strip()

    def start(self, name, *command, user=DATABASE, port=None):
        self.processes.start(
            f"{self.name}-{name}", *self.command(*command, user=user), port=port, beside=self.pid
        )

    def start_python(self, name, program):
        """Runs a client, which may read all files, because this interpreter may be root's own."""
        reading = [f"--{kind}-caps=+dac_read_search" for kind in ("inh", "ambient")]
        self.start(name, *as_user(CLIENT), *reading, sys.executable, "-c", program, user=0)

    def stop(self, name):
        self.processes.stop(f"{self.name}-{name}")

    def kill(self, name):
        self.processes.kill(f"{self.name}-{name}")

    def log(self, name):
        return (self.mesh.home / f"{self.name}-{name}.log").read_text(errors="replace")

    def write(self, name, text):
        path = self.files / name
        path.write_text(text)
        os.chown(path, DATABASE, DATABASE)
        return path

    @contextmanager
    def as_client(self, user=CLIENT):
        """Makes new sockets of this thread, and of its new threads, a client's on this host."""
        with network_of(self.pid):
            libc.setfsuid(user)
            try:
                yield
            finally:
                libc.setfsuid(0)

    def connect(self, host, port, user=CLIENT):
        with self.as_client(user):
            return socket.create_connection((host, port), timeout=60)

    def join(self, binaries, adopt=False):
        """With `adopt`, the host opts in to adoption, and may host no service yet."""
        token = self.home / "token"
        services = () if adopt else ("--service", "*")
        self.mesh.mesh("token", "create", "--node", self.name, *services, "--out", token)
        if adopt:
            (self.home / "adopt").touch()
        (self.home / "services.d").mkdir()
        for directory in ("data", "run"):
            (self.home / directory).mkdir()
        for path in ("data", "run", "token"):
            os.chown(self.home / path, AGENT, AGENT)
        self.configure()
        self.install(binaries)
        self.start_helper()
        self.start_agent()
        ready = ("curl", "--fail", "--silent", "http://127.0.0.1:7302/ready")
        self.processes.wait_until(
            f"{self.name} is ready", lambda: self.run(*ready, user=0, check=False).returncode == 0
        )

    def configure(self, settings=""):
        (self.home / "agent.toml").write_text(
            f"""
            servers = {json.dumps(self.processes.env["MESH_ADDR"].split(","))}
            token_file = "{self.home}/token"
            data_dir = "{self.home}/data"
            services_dir = "{self.home}/services.d"
            socket = "{self.home}/run/agent.sock"
            dns = "127.0.0.1:53"
            workers = 1
            {settings}
            """
        )

    def install(self, binaries):
        """Replaces the agent's binary, as a package would."""
        (self.home / "mesh-agent").unlink(missing_ok=True)
        (self.home / "mesh-agent").symlink_to(self.mesh.share(binaries) / "mesh-agent")

    def start_helper(self):
        """Does what mesh-firewall.socket does."""
        listen = f"UNIX-LISTEN:/run/mesh-firewall.sock,fork,user={AGENT},mode=600"
        helper = f"EXEC:{self.mesh.binaries}/mesh-agent firewall,nofork"
        self.start(
            "helper", "env", f"MESH_FIREWALL_ETC={self.home}", "socat", listen, helper, user=0
        )

    def start_agent(self):
        command = (self.home / "mesh-agent", "--config", self.home / "agent.toml")
        self.start("agent", *command, user=AGENT, port=7443)
        self._agent_group = self.processes.pid(f"{self.name}-agent")

    def restart_agent(self):
        """Kills the agent, also if it has been reloaded, and starts another."""
        if self.processes.is_started(f"{self.name}-agent"):
            self.kill("agent")
        else:
            os.killpg(self._agent_group, signal.SIGKILL)
        self.processes.wait_until("the port is free", lambda: not is_listening(7443, self.pid))
        self.start_agent()

    def reload(self, check=True):
        if self.processes.is_started(f"{self.name}-agent"):
            self.processes.expect_successor(f"{self.name}-agent")
        socket_path = self.home / "run/agent.sock"
        return self.mesh.mesh("agent", "reload", "--socket", socket_path, check=check)

    def declare(self, service, keys, intercept=True):
        """Declares an instance, and intercepts the connections of datastores and clients."""
        text = f'[instance.{service}]\nservice = "{service}"\n{keys}\n'
        self.processes.write(f"{self.name}/services.d/{service}.toml", text)
        if intercept:
            self.intercept(f'users = [{DATABASE}, {CLIENT}]\nto = ["{self.mesh.intercepted}"]')
        self.processes.wait_until(
            f"{self.name} has a certificate for {service}",
            lambda: any(name.endswith(f"/svc/{service}") for name in self.status()["leaves"]),
        )

    def intercept(self, settings):
        (self.home / "intercept.toml").write_text(f"{settings}\nagent = {AGENT}\n")
        paths = ("--etc", self.home, "--state", self.home / "net")
        self.run(self.mesh.cli, "intercept", *paths, "apply", user=0)

    def add_address(self, network):
        self.run("ip", "address", "add", network, "dev", "eth0", "nodad", user=0)

    def drop_plaintext(self, port, verdict="drop"):
        """Lets only the agent reach a port, so that a call which arrives has used the mesh."""
        rule = f"type filter hook input priority 0; iif eth0 tcp dport {port} {verdict};"
        self.run("nft", f"table inet wall {{ chain port{port} {{ {rule} }}; }}", user=0)

    def redirected(self):
        """Returns the addresses of transparent services whose connections reach the agent."""
        table = self.output("nft", "list", "table", "inet", "mesh_redirects", user=0)
        ranges = re.findall(r"([\da-f.:]+) \. (\d+)(?:-(\d+))?\b", table)
        return {
            (ip, port)
            for ip, first, last in ranges
            for port in range(int(first), int(last or first) + 1)
        }

    def wait_for_redirects(self, *addresses):
        self.processes.wait_until(
            f"{self.name} redirects {addresses}", lambda: self.redirected() >= set(addresses)
        )

    def declare_member(self, service, keys):
        """Declares a strict instance that calls its own service."""
        self.declare(
            service, f'user = {DATABASE}\nupstreams = ["{service}"]\nplaintext = "strict"\n{keys}'
        )

    def declare_client(self, *upstreams):
        self.declare("web", f"user = {CLIENT}\nupstreams = {json.dumps(upstreams)}")

    def status(self):
        with socket.socket(socket.AF_UNIX) as agent:
            agent.connect(str(self.home / "run/agent.sock"))
            agent.sendall(b'{"op":"status"}\n')
            return json.loads(agent.makefile().readline())["result"]

    def metrics(self):
        return self.run("curl", "-s", "http://127.0.0.1:7302/metrics", user=0).stdout

    @contextmanager
    def losing_packets(self, to):
        """Drops all packets to the addresses `to` on the wire, where this host cannot tell."""
        hook = f"type filter hook ingress device {self.name} priority 0"
        chain = f"{hook}; ip daddr {{ {', '.join(to)} }} drop;"
        self.processes.run("nft", f"table netdev {self.name} {{ chain loss {{ {chain} }}; }}")
        try:
            yield
        finally:
            self.processes.run("nft", f"delete table netdev {self.name}")


class HostMesh(Cluster):
    """A control server on the bridge that connects `hosts`."""

    def __init__(self, processes, binaries, leaf_ttl, subnet=SUBNET, servers=1):
        self._leaf_ttl, self.hosts = leaf_ttl, []
        self.subnet, self.address = subnet, f"{subnet}.254"
        self.intercepted = f"{subnet}.0/24"
        super().__init__(processes, binaries, servers)

    def start_server(self, *names, binaries=None):
        config = self.home / "meshd.toml"
        if "\nleaf_ttl" not in config.read_text():
            config.write_text(f'\nleaf_ttl = "{self._leaf_ttl}"\n{config.read_text()}')
        super().start_server(*names, binaries=binaries)

    def add_hosts(self, count, binaries=None, adopt=False):
        added = [Host(self, len(self.hosts) + 1 + offset) for offset in range(count)]
        self.hosts += added
        for host in added:
            host.join(binaries or self.binaries, adopt)
        return added

    def share(self, directory):
        """Returns a path of `directory` that every user can reach."""
        shared = self.home / "shared" / str(directory.stat().st_ino)
        if not shared.exists():
            shared.mkdir(parents=True)
            self.processes.run("mount", "--bind", directory, shared)
            for host in self.hosts:
                host.run("mount", "--bind", directory, shared, user=0)
        return shared

    def conda_program(self, name):
        program = Path(shutil.which(name))
        return self.share(program.parent.parent) / "bin" / name

    def allow(self, service, callers, settings="", protocol="tcp"):
        rule = (
            f'[[allow.{service}]]\nname = "callers"\nfrom = {json.dumps(callers)}\n'
            if callers
            else ""
        )
        self.apply(service, f'[service.{service}]\nprotocol = "{protocol}"\n{settings}\n{rule}')

    def wait_for_status(self, text, seconds=60):
        def shown():
            status = self.mesh("status", check=False).stdout
            return text in " ".join(status.split()) and status

        try:
            return self.processes.wait_until(f"status shows {text!r}", shown, seconds)
        except TimeoutError as error:
            error.add_note(self.mesh("status", check=False).stdout)
            raise

    def wait_for_healthy(self, service, count):
        def healthy():
            listed = self.query("service", "show", service)
            return json.dumps(listed).count('"health": "passing"') == count

        self.processes.wait_until(f"{service} has {count} healthy instances", healthy)
        self.mesh("wait")

    def disturb(self, first, second, lifetime):
        """Passes three certificate lifetimes, with three reloads and 20 seconds of packet loss.

        The short form has one reload, and passes one lifetime that includes the loss.
        """
        loss, recovery = 20, 45
        for pause in by_form([lifetime - recovery], [lifetime] * 3):
            first.reload()
            second.reload()
            time.sleep(pause)
        with first.losing_packets(to=[second.address]):
            time.sleep(loss)
        time.sleep(recovery)

    def _listen_flags(self):
        port, raft = self.next_port(), f"127.0.0.1:{self.next_port()}"
        api = ("--api", f"0.0.0.0:{port}", "--api-address", f"{self.address}:{port}")
        return (*api, "--raft", raft, "--raft-address", raft)

    def _api(self, server):
        return f"{self.address}:{self.servers[server]}"


@contextmanager
def host_network(subnet, runner=Processes):
    """Creates a bridge for hosts. The directory is kept if MESH_TESTS_KEEP is set."""
    home = Path(tempfile.mkdtemp(prefix="mesh-"))
    home.chmod(0o755)
    names = "".join(f"{subnet}.{number} h{number}\n" for number in range(1, 10))
    files = {"hosts": f"127.0.0.1 localhost\n{names}", "resolv.conf": "nameserver 127.0.0.1\n"}
    with runner(home) as processes, processes.service_manager():
        (home / "notify").chmod(0o777)
        for name, text in files.items():
            processes.run("mount", "--bind", processes.write(name, text), f"/etc/{name}")
        processes.run(
            "ip", "link", "add", "br0", "address", "02:00:00:00:00:fe", "up", "type", "bridge"
        )
        processes.run("ip", "address", "add", f"{subnet}.254/24", "dev", "br0")
        try:
            yield processes
        finally:
            processes.run("ip", "link", "delete", "br0")
    mounts = ["/etc/hosts", "/etc/resolv.conf", *home.glob("shared/*")]
    subprocess.run(["umount", "--lazy", *mounts], check=True)
    if not os.environ.get("MESH_TESTS_KEEP"):
        shutil.rmtree(home)


@contextmanager
def host_mesh(binaries, leaf_ttl="24h"):
    """Runs a mesh without hosts."""
    with host_network(SUBNET) as processes:
        mesh = HostMesh(processes, binaries, leaf_ttl)
        try:
            yield mesh
        finally:
            for host in mesh.hosts:
                processes.run("ip", "link", "delete", host.name)
                print(f"== the agent of {host.name}\n{host.log('agent')[-4000:]}")
