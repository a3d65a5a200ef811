"""Protections hold on less common paths: other protocols, foreign NAT rules and lost packets."""

import json
import os
import signal
import socket
import ssl
import time
from contextlib import ExitStack, contextmanager
from http.client import HTTPResponse
from itertools import product

import pytest

from harness.forms import by_form
from harness.hosts import AGENT, CLIENT, DATABASE, SERVER, Host, host_mesh

POLICY = """
[external.out]
hosts = ["api.test:443", "deb.test:80", "smtp.test:587", "db.test:5432", "*.wild.test:8443"]
via = "egress"
allow_networks = ["10.77.0.9"]
[[allow.out]]
from = ["web"]

[external.blocked]
hosts = ["blocked.test:443", "blocked.test:3306"]

[external.mail]
hosts = ["mail.test:443"]
tls = { name = "mail.test" }
via = "egress"

[service.mail]
protocol = "http"

[[consul.kv]]
prefix = "locks/"
write = ["web", "cron"]

[[consul.kv]]
prefix = "vault/"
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
# The agent judges each request on an intercepted HTTP connection, so the response must be HTTP.
RESPOND = r"""read line
printf 'HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s' ${#SOCAT_PEERADDR} $SOCAT_PEERADDR
sleep 1
"""
# Appends the time to a file for as long as it has the lock.
JOB = "while :; do date +%s.%N >>ran; sleep 0.2; done"
# The same for a Vault, which answers this request only while it is the active one.
VAULT_JOB = """while sleep 0.2; do
    at=$(date +%s.%N); curl -sf -m 1 127.0.0.1:8200/v1/sys/health >/dev/null && echo $at >>ran
done"""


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
    servers = {
        80: f"sh {host.write('respond', RESPOND)}",
        5432: reply,
        587: say,
        3306: say,
        443: say,
        8443: say,
    }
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
            if port == 80:
                response = stack.enter_context(HTTPResponse(client))
                response.begin()
                return response.read().decode()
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
        (OUTSIDE, 443, {"server_name": "mail.test"}, None),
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


def test_new_rules_reach_open_connections_and_cached_addresses(mesh):
    caller, request = mesh.hosts[0], {"request": b"\0\n"}
    names = caller.write("hosts", f"{NAMES}{UNDECLARED} late.test\n")
    blocked = '[external.late]\nhosts = ["late.test:5432"]\n'
    allowed = 'allow.late = [{ from = ["web"] }]\n' + blocked
    for before, after in (("service.late = {}", blocked), (allowed, allowed + 'via = "egress"')):
        mesh.apply("late", before)
        assert source(mesh, UNDECLARED, 5432, **request) == CALLER
        with caller.connect(UNDECLARED, 5432) as held:
            held.sendall(b"\0")
            time.sleep(0.5)
            mesh.apply("late", after)
            with pytest.raises(ConnectionResetError):
                held.recv(1)
    mesh.apply("late", blocked)
    names.write_text(f"{NAMES}10.77.0.11 late.test\n")

    def is_refused_as_former():
        assert source(mesh, UNDECLARED, 5432, **request) is None
        return "former_address" in caller.metrics()

    mesh.processes.wait_until("the name has moved", is_refused_as_former)
    mesh.apply("late", "service.late = {}")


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


def test_sockets_that_bypass_the_mesh_are_reported(mesh):
    caller, host = mesh.hosts
    for name, address in {"main": "TCP-LISTEN:7000", "transfer": "TCP-LISTEN:7001"}.items():
        host.start(name, "socat", f"{address},fork,reuseaddr", "PIPE", port=int(address[-4:]))
    host.start("gossip", "socat", "UDP-RECV:7000", "PIPE")
    keys = f'port = 7000\nuser = {DATABASE}\nplaintext = "strict"'
    rules = ("--etc", caller.home, "--state", caller.home / "net")
    with socket.create_connection((host.address, 7000)), ExitStack() as stack:
        host.declare("db", keys)
        mesh.wait_for_status("db also listens on 7000/udp, 7001/tcp")
        mesh.wait_for_status(f"bypass the mesh: from {SERVER} to port 7000")
        assert "bypassed" in mesh.mesh("status", "--adoption", check=False).stdout
        caller.run(mesh.cli, "intercept", *rules, "undo", user=0)
        stack.callback(caller.declare_client, "out")
        stack.enter_context(caller.connect(OUTSIDE, 5432))
        mesh.wait_for_status("web is connected directly to db.test")
        mesh.apply("late", f'[external.late]\nhosts = ["{UNDECLARED}:5432"]\n')
        stack.callback(mesh.apply, "late", "service.late = {}")
        stack.enter_context(caller.connect(UNDECLARED, 5432))
        mesh.wait_for_status(f"{UNDECLARED}:5432, against the policy of late")
    host.declare("db", f"{keys}\ndirect_ports = [7000, 7001]")
    mesh.processes.wait_until(
        "nothing is reported",
        lambda: not any(one["condition"]["kind"].endswith("bypass") for one in conditions(mesh)),
    )


def conditions(mesh):
    return mesh.get("/v1/conditions")


def test_nat_rule_that_takes_a_name_is_reported(mesh):
    host = mesh.hosts[0]
    host.run(mesh.cli, "net", "up", "--only", "virtual-ips", "--etc", host.home, user=0)
    rule = "type nat hook output priority -150; ip daddr 127.64.0.0/10 tcp dport 587 redirect to 9;"
    host.run("nft", f"table ip other {{ chain out {{ {rule} }}; }}", user=0)
    try:
        host.run("dig", "out.mesh", "@127.0.0.1", user=CLIENT)
        mesh.wait_for_status("another program receives the calls to out: port 587")
    finally:
        host.run("nft", "delete table ip other", user=0)


def test_session_shortens_the_watchdog(mesh):
    host, notifications = mesh.hosts[1], mesh.processes.notifications
    host.stop("agent")
    agent = (host.home / "mesh-agent", "--config", host.home / "agent.toml")
    watched = 'WATCHDOG_PID=$$ WATCHDOG_USEC=60000000 exec "$@"'
    host.start("agent", "sh", "-c", watched, "sh", *agent, user=AGENT, port=7443)
    create = ("curl", "-sf", "-XPUT", "127.0.0.1:8500/v1/session/create")
    mesh.processes.wait_until("a session exists", lambda: host.output(*create))
    mesh.processes.wait_until(
        "systemd is told", lambda: b"WATCHDOG_USEC=12000000\n" in notifications
    )


@contextmanager
def frozen_server(mesh, host):
    """The server pauses, and then no longer hears from `host`."""
    with host.losing_packets(to=[SERVER]):
        os.kill(mesh.processes.pid("meshd"), signal.SIGSTOP)
        time.sleep(12)
        os.kill(mesh.processes.pid("meshd"), signal.SIGCONT)
        yield


def start_consul_lock(host, _):
    """Restarts it as a service manager would. Unlike Vault, it exits if no server responds."""
    script = f"while :; do consul lock locks/job '{JOB}'; sleep 1; done"
    host.start("holder", "sh", "-c", script, user=CLIENT)


def start_vault(host, secrets):
    config = {
        "storage": {"consul": {"path": "vault/", "disable_registration": "true"}},
        "listener": {"tcp": {"address": "127.0.0.1:8200", "tls_disable": True}},
        "api_addr": f"http://{host.address}:8200",
        "disable_mlock": True,
    }
    server = f"vault server -config={host.write('vault.json', json.dumps(config))}"
    host.start("holder", "sh", "-c", f"{server} & {VAULT_JOB}", user=CLIENT, port=8200)
    call = ("curl", "-s", "-XPUT", "--json")
    if not secrets:
        shares = '{"secret_shares": 1, "secret_threshold": 1}'
        secrets += json.loads(host.output(*call, shares, "127.0.0.1:8200/v1/sys/init"))["keys"]
    host.run(*call, json.dumps({"key": secrets[0]}), "127.0.0.1:8200/v1/sys/unseal")


@pytest.fixture(scope="module")
def vault_keys():
    return []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "fault"),
    by_form(
        [(start_vault, "cut"), (start_consul_lock, "frozen")],
        list(product([start_consul_lock, start_vault], ["cut", "frozen"])),
    ),
)
def test_holders_of_a_lock_never_overlap(mesh, vault_keys, start, fault):
    first, second = mesh.hosts

    def times(host):
        path = host.files / "ran"
        return [float(line) for line in path.read_text().split()] if path.exists() else []

    mesh.processes.wait_until("the agents are back", lambda: mesh.query("wait")["agents"] == 2)
    with ExitStack() as stack:
        for host in mesh.hosts:
            stack.callback((host.files / "ran").unlink, missing_ok=True)
            start(host, vault_keys)
            stack.callback(host.kill, "holder")
            mesh.processes.wait_until("the first holder runs", lambda: times(first), 120)
        cut = first.losing_packets(to=[SERVER]) if fault == "cut" else frozen_server(mesh, first)
        stack.enter_context(cut)
        mesh.processes.wait_until("the second holder runs", lambda: len(times(second)) > 5, 120)
        assert max(times(first)) < min(times(second))


@pytest.mark.slow
def test_stale_reads_of_a_host_that_is_cut_off_fail_as_early_as_others(mesh):
    host, url = mesh.hosts[0], "http://127.0.0.1:8500/v1/kv/locks/none?stale"

    def status(seconds):
        flags = ("-so/dev/null", "-w%{http_code}", f"-m{seconds}")
        return host.output("curl", *flags, url)

    mesh.processes.wait_until("it reads", lambda: status(30) == "404")
    with host.losing_packets(to=[SERVER]):
        mesh.processes.wait_until("the servers are lost", lambda: status(5) == "500")
    mesh.processes.wait_until("it reads again", lambda: status(30) == "404")
