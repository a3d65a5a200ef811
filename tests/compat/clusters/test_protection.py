"""Protections hold on less common paths: other protocols, foreign NAT rules and lost packets."""

import socket
import ssl
import time
from contextlib import ExitStack

import pytest

from harness.hosts import CLIENT, SERVER, Host, host_mesh

POLICY = """
[external.out]
hosts = ["api.test:443", "deb.test:80", "smtp.test:587", "db.test:5432", "*.wild.test:8443"]
via = "egress"
allow_networks = ["10.77.0.9"]
[[allow.out]]
from = ["web"]

[external.blocked]
hosts = ["blocked.test:443", "blocked.test:3306"]

[[consul.kv]]
prefix = "locks/"
write = ["web", "cron"]
"""
NAMES = "10.77.0.9 api.test deb.test smtp.test db.test blocked.test a.wild.test\n"
CALLER, GATEWAY, OUTSIDE, UNDECLARED = "10.77.0.1", "10.77.0.2", "10.77.0.9", "10.77.0.10"
# As Podman publishes a port. The outside host stands in for the container.
PUBLISHED = """
table ip runtime {
    chain pre { type nat hook prerouting priority -100; jump ports; }
    chain out { type nat hook output priority -100; jump ports; }
    chain ports { fib daddr type local tcp dport 8089 dnat to 10.77.0.9:587; }
    chain post { type nat hook postrouting priority 100; ip daddr 10.77.0.9 masquerade; }
}
"""
# Appends the time to a file for as long as it has the lock.
JOB = "while :; do date +%s.%N >>ran; sleep 0.2; done"


@pytest.fixture(scope="module")
def mesh(binaries):
    with host_mesh(binaries) as mesh:
        caller, gateway = mesh.add_hosts(2)
        outside = Host(mesh, 9)
        start_servers(mesh, outside)
        for host in mesh.hosts:
            host.run("mount", "--bind", host.write("hosts", NAMES), "/etc/hosts", user=0)
            host.configure('consul_http = "127.0.0.1:8500"')
            host.stop("agent")
            host.start_agent()
        gateway.declare("egress", "gateway = { egress = true }")
        gateway.declare("cron", f"user = {CLIENT}")
        caller.declare_client("out")
        mesh.wait_for_healthy("egress", 1)
        mesh.apply("protection", POLICY)
        yield mesh
        mesh.processes.run("ip", "link", "delete", outside.name)


def start_servers(mesh, host):
    """Each of them tells its client where the connection has come from."""
    host.run("ip", "address", "add", f"{UNDECLARED}/24", "dev", "eth0", user=0)
    certificate, key = mesh.authority.issue("api.test")
    tls = f"verify=0,cert={certificate},key={key}"
    say, reply = "echo $SOCAT_PEERADDR; sleep 1", "read line; echo $SOCAT_PEERADDR; sleep 1"
    servers = {80: reply, 5432: reply, 587: say, 3306: say, 443: say, 8443: say}
    for port, script in servers.items():
        listen = f"OPENSSL-LISTEN:{port},{tls}" if port % 1000 == 443 else f"TCP-LISTEN:{port}"
        command = ("socat", f"{listen},fork,reuseaddr", f"SYSTEM:{script}")
        host.start(f"server-{port}", *command, user=0, port=port)


def source(mesh, address, port, pause=0, server_name=None, request=b""):
    """Returns the address from which the caller's connection arrives, if it does."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        with ExitStack() as stack:
            client = stack.enter_context(mesh.hosts[0].connect(address, port))
            time.sleep(pause)
            if server_name:
                client = context.wrap_socket(client, server_hostname=server_name)
                stack.enter_context(client)
            client.sendall(request)
            return client.recv(99).decode().strip() or None
    except (ConnectionError, ssl.SSLError):
        return None


@pytest.mark.parametrize(
    ("address", "port", "client", "want"),
    [
        (OUTSIDE, 443, {"server_name": "api.test"}, GATEWAY),
        (OUTSIDE, 443, {"server_name": "api.test", "pause": 1.5}, GATEWAY),
        (OUTSIDE, 8443, {"server_name": "a.wild.test", "pause": 1.5}, GATEWAY),
        (UNDECLARED, 80, {"request": b"GET / HTTP/1.1\r\nHost: deb.test\r\n\r\n"}, GATEWAY),
        (OUTSIDE, 5432, {"request": b"\0\0\0\x08\n"}, GATEWAY),
        (OUTSIDE, 587, {}, GATEWAY),
        (OUTSIDE, 3306, {}, None),
        (OUTSIDE, 443, {"server_name": "blocked.test", "pause": 1.5}, None),
        (UNDECLARED, 443, {"server_name": "blocked.test", "pause": 1.5}, None),
        (OUTSIDE, 80, {"request": b"GET / HTTP/1.1\r\nHost: other.test\r\n\r\n"}, CALLER),
        (UNDECLARED, 443, {"server_name": "other.test", "pause": 1.5}, CALLER),
        (UNDECLARED, 5432, {"request": b"\0\0\0\x08\n"}, CALLER),
        (UNDECLARED, 587, {}, CALLER),
    ],
)
def test_declared_host_follows_its_rules_in_every_protocol(mesh, address, port, client, want):
    mesh.processes.wait_until(
        "the gateway is in use", lambda: source(mesh, OUTSIDE, 443, 0, "api.test") == GATEWAY
    )
    assert source(mesh, address, port, **client) == want


def test_strict_closes_a_published_port(mesh):
    host = mesh.hosts[1]
    host.run("sysctl", "net.ipv4.ip_forward=1", user=0)
    host.run("nft", "-f", host.write("runtime.nft", PUBLISHED), user=0)

    def greeting():
        with socket.create_connection((host.address, 8089), timeout=30) as client:
            return client.recv(99)

    try:
        host.declare("cart", 'port = 8089\nplaintext = "permissive"')
        assert greeting()
        paths = ("--etc", host.home, "--state", host.home / "net")
        assert SERVER in host.run(mesh.cli, "intercept", *paths, "callers", user=0).stdout
        mesh.processes.wait_until("the port is reported", lambda: host.status()["exposed"])
        host.declare("cart", 'port = 8089\nplaintext = "strict"')
        with pytest.raises(ConnectionRefusedError):
            greeting()
        mesh.processes.wait_until("the probe is refused", lambda: not host.status()["exposed"])
    finally:
        host.run("nft", "delete table ip runtime", user=0)


@pytest.mark.slow
def test_cut_off_holder_stops_before_the_lock_moves(mesh):
    first, second = mesh.hosts

    def times(host):
        path = host.files / "ran"
        return [float(line) for line in path.read_text().split()] if path.exists() else []

    def lock(host):
        host.start("lock", "sh", "-c", f"consul lock locks/job '{JOB}'; sleep inf", user=CLIENT)

    lock(first)
    mesh.processes.wait_until("the first job runs", lambda: times(first))
    lock(second)
    with first.losing_packets(to=[SERVER]):
        mesh.processes.wait_until("the second job runs", lambda: len(times(second)) > 5, 120)
        assert max(times(first)) < min(times(second))
