"""What `transparent = true` promises, on hosts without intercept.toml and without `upstreams`.

test_tcp_differential.py compares single connections with direct ones.
"""

import fcntl
import os
import re
import signal
import socket
import struct
import termios
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from harness.greeters import PORT, calling, greet, greeting, greetings
from harness.hosts import CLIENT, DATABASE, host_mesh, network_of

STRANGER = 4
FLOATING = "10.77.0.100"
POLICY = """
defaults.transparent = true
service.db.protocol = "tcp"
# The default avoids, for some seconds, an instance whose first handshake was slow.
service.db.balance = "round_robin"
allow.db = [{ name = "callers", from = ["web"] }]
"""


def start(mesh):
    """Returns two hosts of db and one of web."""
    first, second, client = mesh.add_hosts(3)
    mesh.apply("db", POLICY)
    for server in (first, second):
        greet(server)
        server.drop_plaintext(PORT)
        server.declare("db", f"port = {PORT}\npublic = true", intercept=False)
    client.declare("web", f"user = {CLIENT}", intercept=False)
    client.wait_for_redirects((first.address, PORT), (second.address, PORT))
    mesh.wait_for_healthy("db", 2)
    return first, second, client


@pytest.fixture(scope="module")
def hosts(binaries):
    with host_mesh(binaries) as mesh:
        yield start(mesh)


def test_address_means_its_host_and_name_balances(hosts):
    client = hosts[2]
    assert greetings(client, "h1") == {"h1 10.77.0.3"}
    assert greetings(client, "h2") == {"h2 10.77.0.3"}
    assert greetings(client, "db.mesh", 40) == {"h1 10.77.0.3", "h2 10.77.0.3"}
    with client.connect("db.mesh", PORT) as connection:
        assert connection.getsockname()[0] == client.address, "software announces this address"
    assert client.mesh.mesh("status", check=False).returncode == 0


def test_caller_whose_host_answers_ident_keeps_its_source_port(hosts):
    first, _, client = hosts
    first.add_address("fd79::1/64")
    client.add_address("fd79::3/64")
    client.mesh.allow("named", ["web"])
    options = {"family": socket.AF_INET6, "dualstack_ipv6": True}
    with network_of(first.pid):
        listener = socket.create_server(("", 7006), **options)
    with network_of(client.pid):
        ident = socket.create_server(("", 113), **options)
    first.drop_plaintext(7006)
    first.declare("named", "port = 7006\npublic = true", intercept=False)
    client.wait_for_redirects((first.address, 7006), ("fd79::1", 7006))
    with listener, ident:
        listener.settimeout(60)
        # These are below the ports that the kernel gives to other sockets.
        for port, address in enumerate([first.address, "fd79::1"] * 10, 20_000):
            with client.as_client():
                caller = socket.create_connection((address, 7006), 60, ("", port))
            accepted, source = listener.accept()
            with caller, accepted:
                assert source[1] == port

        with network_of(first.pid), socket.create_server(("", 20_100)):
            with client.as_client():
                caller = socket.create_connection((first.address, 7006), 60, ("", 20_100))
            accepted, source = listener.accept()
            with caller, accepted:
                assert source[1] >= 61_000, "no other connection of the caller has such a port"
        client.mesh.wait_for_status("an ident lookup of named would fail")
    client.run("ip", "address", "delete", "fd79::3/64", "dev", "eth0", user=0)
    first.run("ip", "address", "delete", "fd79::1/64", "dev", "eth0", user=0)


def test_other_destinations_never_reach_the_agent(hosts):
    first, _, client = hosts
    with network_of(first.pid), socket.create_server(("", PORT + 1)) as listener:
        for _ in range(10_000):
            with client.connect("h1", PORT + 1) as connection:
                accepted, source = listener.accept()
                accepted.close()
                assert source == connection.getsockname()
    assert greeting(client, "h1", PORT + 1) == "ConnectionRefusedError"


def test_caller_waits_for_an_agent_that_is_down(hosts):
    client = hosts[2]
    client.kill("agent")
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(greeting, client, "h1")
        time.sleep(2)
        assert not waiting.done()
        assert greeting(client, "h1", PORT + 1) == "ConnectionRefusedError"
        client.start_agent()
        assert waiting.result() == "h1 10.77.0.3"


def test_address_is_held_before_it_is_redirected(hosts):
    """In between, `connect` would succeed although the port is closed."""
    first, _, client = hosts
    for port in range(7040, 7050, 2):
        client.mesh.allow(f"shut{port}", ["web"])
        (first.home / f"services.d/shut{port}.toml").write_text(
            f'[instance.shut{port}]\nservice = "shut{port}"\nport = {port}\npublic = true\n'
        )
        redirect, deadline = f"{first.address} . {port}", time.monotonic() + 120
        while time.monotonic() < deadline:
            rules = client.output("nft", "list", "ruleset", user=0)
            tables = {table.split()[1]: table for table in rules.split("table ")[1:]}
            if redirect in tables["mesh_redirects"]:
                break
        assert redirect in tables["mesh_redirects"]
        assert redirect in tables["mesh_handshakes"]
        assert greeting(client, "h1", port) == "ConnectionRefusedError"


def test_first_calls_of_a_boot_wait_for_the_helper(hosts):
    first, _, client = hosts
    client.mesh.allow("log", ["web"])
    first.declare("log", "port = 7010\nports = [7011]\npublic = true", intercept=False)
    client.wait_for_redirects((first.address, 7010), (first.address, 7011))

    def send():
        with client.connect("h1", 7011) as connection:
            connection.sendall(b"first")

    with network_of(first.pid):
        collector = socket.create_server(("", 7011))
    helper = client.processes.pid(f"{client.name}-helper")
    client.kill("agent")
    client.run("nft", "delete table inet mesh_handshakes", user=0)
    with collector, ThreadPoolExecutor(2) as pool:
        os.kill(helper, signal.SIGSTOP)
        try:
            client.start_agent()
            sending, refused = pool.submit(send), pool.submit(greeting, client, "h1", 7010)
            time.sleep(2)
        finally:
            os.kill(helper, signal.SIGCONT)
        assert refused.result() == "ConnectionRefusedError"
        sending.result()
        collector.settimeout(60)
        with collector.accept()[0] as accepted:
            assert accepted.recv(10) == b"first"
    (first.home / "services.d/log.toml").unlink()


def test_helper_holds_handshakes_again_after_a_reload_of_the_firewall(hosts):
    client = hosts[2]

    def is_holding():
        rules = client.output("nft", "list", "ruleset", user=0)
        return "mesh_handshakes" in rules and re.search(r"queue .*2800\d|NFQUEUE", rules)

    client.processes.wait_until("handshakes are held", is_holding)
    # A running agent would ask for the rules again within seconds.
    agent = client.processes.pid(f"{client.name}-agent")
    os.kill(agent, signal.SIGSTOP)
    try:
        for table in ("inet mesh_handshakes", "ip mangle"):
            client.run("nft", f"table {table}; delete table {table}", user=0)
            client.processes.wait_until(f"{table} is restored", is_holding)
    finally:
        os.kill(agent, signal.SIGCONT)
    assert greeting(client, "h1") == "h1 10.77.0.3"


def test_floating_address_reaches_its_holder(hosts):
    first, second, client = hosts
    first.add_address(f"{FLOATING}/32")
    client.mesh.allow("pages", ["web"], protocol="http")
    for server in (first, second):
        reply = f"HTTP/1.0 200 OK\r\n\r\n{server.name}"
        answer = f"SYSTEM:sed -n '/^.$/q'; cat {server.write('reply', reply)},nofork"
        server.start("pages", "socat", "TCP-LISTEN:7080,fork,reuseaddr", answer, port=7080)
        server.declare("pages", "port = 7080\npublic = true", intercept=False)
    client.wait_for_redirects((FLOATING, PORT), (FLOATING, 7080), (second.address, 7080))
    assert greetings(client, FLOATING) == {"h1 10.77.0.3"}
    page = ("curl", "--silent", f"http://{FLOATING}:7080/")
    assert client.output(*page) == "h1"

    first.run("ip", "address", "delete", f"{FLOATING}/32", "dev", "eth0", user=0)
    second.add_address(f"{FLOATING}/32")
    client.run("ip", "neighbor", "flush", "all", user=0)
    assert client.output(*page) == "h2", "the request must not be sent on a link to h1"
    seen = set()

    def has_moved():
        seen.add(greeting(client, FLOATING))
        return "h2 10.77.0.3" in seen

    client.processes.wait_until("the address has moved", has_moved)
    assert "h1 10.77.0.3" not in seen
    assert greetings(client, FLOATING) == {"h2 10.77.0.3"}


def test_no_call_fails_after_a_floating_address_has_moved(hosts):
    first, second, client = hosts
    floating, (holder, standby) = "10.77.0.140", (first, second)
    holder.add_address(f"{floating}/32")
    client.wait_for_redirects((floating, PORT))
    for _ in range(4):
        assert greeting(client, floating) == f"{holder.name} {client.address}"
        holder.run("ip", "address", "delete", f"{floating}/32", "dev", "eth0", user=0)
        standby.add_address(f"{floating}/32")
        client.run("ip", "neighbor", "flush", "all", user=0)
        holder, standby = standby, holder
        until = time.monotonic() + 2
        while time.monotonic() < until:
            assert greeting(client, floating) == f"{holder.name} {client.address}"


@pytest.mark.parametrize("is_dead", [False, True])
def test_floating_address_may_move_to_another_service(hosts, is_dead):
    first, second, client = hosts
    floating, port = f"10.77.0.{150 + is_dead}", 7060 + is_dead
    first.add_address(f"{floating}/32")
    for server in (first, second):
        client.mesh.allow(f"{server.name}-{port}", ["web"])
        greet(server, port)
        server.drop_plaintext(port, verdict="reject with tcp reset")
        server.declare(f"{server.name}-{port}", f"port = {port}\npublic = true", intercept=False)
    client.wait_for_redirects((floating, port), (second.address, port))

    holder, standby = first, second
    for _ in range(1 if is_dead else 4):
        assert greeting(client, floating, port) == f"{holder.name} {client.address}"
        if is_dead:
            holder.kill("agent")
        holder.run("ip", "address", "delete", f"{floating}/32", "dev", "eth0", user=0)
        standby.add_address(f"{floating}/32")
        client.run("ip", "neighbor", "flush", "all", user=0)
        holder, standby = standby, holder
        until = time.monotonic() + 2
        while time.monotonic() < until:
            assert greeting(client, floating, port) == f"{holder.name} {client.address}"
    if is_dead:
        first.start_agent()
        client.mesh.wait_for_healthy("db", 2)


def test_standby_of_a_floating_address_gets_no_calls_to_the_name(hosts):
    first, second, client = hosts
    floating, port = "10.77.0.120", 7020
    first.add_address(f"{floating}/32")
    client.mesh.allow("paired", ["web"])
    keys = f'port = {port}\naddress = "{floating}"\ntransparent = true\npublic = true\n'
    keys += 'check = [{ tcp = true, interval = "200ms" }]'
    for server in (first, second):
        greet(server, port, f",bind={floating},ip-freebind")
        server.declare("paired", keys, intercept=False)
    client.wait_for_redirects((floating, port))
    try:
        client.mesh.wait_for_healthy("paired", 1)
        client.processes.wait_until(
            "the standby's check says why it fails",
            lambda: f"not have {floating}" in client.mesh.mesh("service", "show", "paired").stdout,
        )
        client.mesh.mesh("wait")
        assert {greeting(client, "paired.mesh", port) for _ in range(20)} == {"h1 10.77.0.3"}
        first.run("ip", "address", "delete", f"{floating}/32", "dev", "eth0", user=0)
        second.add_address(f"{floating}/32")
        client.run("ip", "neighbor", "flush", "all", user=0)
        for name in (floating, "paired.mesh"):
            client.processes.wait_until(
                f"{name} has moved", lambda to=name: greeting(client, to, port) == "h2 10.77.0.3"
            )
    finally:
        for server in (first, second):
            (server.home / "services.d/paired.toml").unlink()


@pytest.mark.parametrize("is_dead", [False, True])
def test_floating_address_may_move_to_a_host_without_the_service(hosts, is_dead):
    first, second, client = hosts
    floating, port = f"10.77.0.{110 + is_dead}", 7010 + is_dead
    first.add_address(f"{floating}/32")
    client.mesh.allow(f"half-{port}", ["web"])
    for server in (first, second):
        greet(server, port)
    first.declare(f"half-{port}", f"port = {port}\npublic = true", intercept=False)
    client.wait_for_redirects((floating, port), (first.address, port))
    assert greeting(client, floating, port) == "h1 10.77.0.3"

    if is_dead:
        first.kill("agent")
    first.run("ip", "address", "delete", f"{floating}/32", "dev", "eth0", user=0)
    second.add_address(f"{floating}/32")
    client.run("ip", "neighbor", "flush", "all", user=0)
    client.processes.wait_until("it is direct", lambda: (floating, port) not in client.redirected())
    assert greeting(client, floating, port) == "h2 10.77.0.3"
    assert (first.address, port) in client.redirected()
    if is_dead:
        first.start_agent()
        client.mesh.wait_for_healthy("db", 2)

    moved = f"calls to half-{port} at {floating}:{port} go directly"
    client.mesh.wait_for_status(moved)
    second.declare(f"half-{port}", f"port = {port}\npublic = true", intercept=False)
    client.wait_for_redirects((floating, port))
    client.processes.wait_until("the warning ends", lambda: moved not in str(client.status()))


def test_floating_address_on_a_host_outside_the_mesh_is_refused_and_reported(hosts):
    first, _, client = hosts
    mesh, floating, port = client.mesh, "10.77.0.130", 7012
    first.add_address(f"{floating}/32")
    mesh.allow("lone", ["web"])
    greet(first, port)
    first.declare("lone", f"port = {port}\npublic = true", intercept=False)
    client.wait_for_redirects((floating, port))

    first.kill("agent")
    first.run("ip", "address", "delete", f"{floating}/32", "dev", "eth0", user=0)
    mesh.processes.run("ip", "address", "add", f"{floating}/32", "dev", "br0")
    client.run("ip", "neighbor", "flush", "all", user=0)
    exceptions = client.home / "intercept.toml"
    try:
        with socket.create_server((floating, port)):
            assert greeting(client, floating, port) == "ConnectionRefusedError"
            mesh.wait_for_status(f"if {floating} has moved, register lone")
            exceptions.write_text(f'except = ["{floating}"]')

            def connects():
                with suppress(ConnectionError), client.connect(floating, port):
                    return True

            mesh.processes.wait_until("the exception applies", connects)
    finally:
        exceptions.unlink(missing_ok=True)
        first.start_agent()
        mesh.wait_for_healthy("db", 2)


def test_process_that_is_no_service_is_refused_and_reported(hosts):
    client, mesh = hosts[2], hosts[2].mesh
    assert greeting(client, "h1", user=STRANGER) == "ConnectionRefusedError"
    mesh.wait_for_status("node:h3 at 10.77.0.3 was denied a call to db")
    mesh.processes.wait_until(
        "the denial is listed", lambda: "node:h3" in mesh.mesh("traffic", "denied").stdout
    )

    mesh.apply("db", POLICY.replace('["web"]', '["web", "node:h3"]'))
    mesh.processes.wait_until(
        "the host is allowed", lambda: greeting(client, "h1", user=STRANGER) == "h1 10.77.0.3"
    )
    assert "local_callers" in mesh.mesh("why", "node:h3", "db", check=False).stdout
    mesh.apply("db", POLICY)


def test_caller_whose_rule_is_removed_is_refused_although_plaintext_is_open(hosts):
    first, second, client = hosts
    mesh = client.mesh
    greet(first, 7003)
    mesh.allow("open", ["web"])
    first.declare("open", "port = 7003\npublic = true", intercept=False)
    client.wait_for_redirects((first.address, 7003))
    paths = ("--etc", client.home, "--state", client.home / "net")
    explain = ("explain", f"{first.address}:7003", "--socket", client.home / "run/agent.sock")
    assert "redirected to" in client.output(mesh.cli, "intercept", *paths, *explain, user=0)

    mesh.allow("open", [])
    mesh.processes.wait_until(
        "it is denied", lambda: greeting(client, "h1", 7003) == "ConnectionRefusedError"
    )
    mesh.mesh("wait")
    assert (first.address, 7003) in client.redirected()

    assert greeting(second, "h1", 7003) == "h1 10.77.0.2"
    assert "h2 calls open directly" in mesh.mesh("why", "node:h2", "open", check=False).stdout
    mesh.allow("open", [], 'access = "audit"')
    assert mesh.mesh("why", "node:h2", "open", check=False).stdout.startswith("UNREACHABLE")


def test_no_call_is_misdirected_while_the_key_is_removed(hosts):
    first, second, client = hosts
    mesh = client.mesh
    mesh.allow("relay", ["web"])
    for server in (first, second):
        greet(server, 7025)
        server.declare("relay", "port = 7025\npublic = true", intercept=False)
    client.wait_for_redirects((first.address, 7025), (second.address, 7025))
    with calling(client, "h2", 7025) as seen:
        mesh.allow("relay", ["web"], "transparent = false")
        mesh.processes.wait_until(
            "it is direct", lambda: (second.address, 7025) not in client.redirected()
        )
    assert {answer for answer in seen if answer.startswith("h")} == {"h2 10.77.0.3"}


def test_plan_names_what_a_first_rule_and_the_removal_of_the_key_risk(hosts):
    first, _, client = hosts
    mesh = client.mesh
    greet(first, 7026)
    first.declare("queue", "port = 7026\npublic = true\ntransparent = true", intercept=False)
    mesh.wait_for_healthy("queue", 1)

    def plan(text):
        done = mesh.mesh("plan", mesh.processes.write("queue.toml", text), check=False)
        return done.stdout + done.stderr

    rule = 'allow.queue = [{ from = ["web", "db"] }]\n'
    warning = "all connections to queue from h1, h2, h3 will be redirected"
    assert warning in plan(rule)
    assert warning not in plan(rule + 'service.queue.access = "audit"')
    assert "go in plaintext again" in plan("service.queue.transparent = false")


def test_no_call_fails_while_an_instance_leaves_the_mesh(hosts):
    first, _, client = hosts
    client.mesh.allow("leaving", ["web"])
    greet(first, 7027)
    first.declare("leaving", "port = 7027\npublic = true", intercept=False)
    client.wait_for_redirects((first.address, 7027))
    with calling(client, "h1", 7027) as seen:
        (first.home / "services.d/leaving.toml").unlink()
        client.processes.wait_until(
            "it is direct", lambda: (first.address, 7027) not in client.redirected()
        )
    assert seen == {"h1 10.77.0.3"}


def test_firewall_rules_that_calls_skip_are_reported(hosts):
    first, second, client = hosts
    mesh = client.mesh
    mesh.allow("mail", ["web"])
    for server in (first, second):
        greet(server, 7029)
        server.drop_plaintext(7029)
        server.declare("mail", "port = 7029\npublic = true", intercept=False)
    client.wait_for_redirects((first.address, 7029), (second.address, 7029))
    refusal = f"iif eth0 ip saddr {client.address} tcp dport 7029 drop"
    second.run("nft", f"insert rule inet wall port7029 {refusal}", user=0)
    rule = ("OUTPUT", "-p", "tcp", "-d", first.address, "--dport", "7029", "-j", "REJECT")
    client.run("iptables-nft", "-A", *rule, user=0)
    assert [greeting(client, host, 7029) for host in ("h1", "h2")] == [
        "h1 10.77.0.3",
        "h2 10.77.0.3",
    ]
    mesh.wait_for_status("in chain port7029 of table inet wall")
    status = mesh.wait_for_status("in chain OUTPUT of table ip filter")
    assert status.count("which the firewall would refuse") == 2, "a closed port is no finding"


def test_firewall_that_stops_the_agent_is_reported(hosts):
    first, _, client = hosts
    mesh = client.mesh
    mesh.allow("guarded", ["web"])
    greet(first, 7030)
    rule = "type filter hook input priority 0; ip saddr != 127.0.0.1 tcp dport 7030 drop;"
    first.run("nft", f"table ip guard {{ chain input {{ {rule} }}; }}", user=0)
    first.declare("guarded", "port = 7030\npublic = true", intercept=False)
    client.wait_for_redirects((first.address, 7030))
    with client.as_client(), pytest.raises(TimeoutError):
        socket.create_connection((first.address, 7030), timeout=3)
    mesh.wait_for_status("the firewall stops calls from 10.77.0.3 to guarded")
    mesh.processes.wait_until(
        "the failure is counted",
        lambda: re.search(
            r'code="refused".*dst="guarded"|dst="guarded".*code="refused"', client.metrics()
        ),
    )
    first.run("nft", "insert rule ip guard input iif lo accept", user=0)
    assert greeting(client, "h1", 7030) == "h1 10.77.0.3"


def test_socket_that_is_bound_to_an_interface_goes_directly_and_is_reported(hosts):
    first, _, client = hosts
    first.add_address("fd78::1/64")
    client.add_address("fd78::3/64")
    client.mesh.allow("probed", ["web"])
    options = {"family": socket.AF_INET6, "dualstack_ipv6": True}
    with network_of(first.pid), socket.create_server(("", 7004), **options) as listener:
        first.declare("probed", "port = 7004\npublic = true", intercept=False)
        client.wait_for_redirects((first.address, 7004), ("fd78::1", 7004))
        for family, address in ((socket.AF_INET, first.address), (socket.AF_INET6, "fd78::1")):
            with client.as_client(), socket.socket(family) as bound:
                bound.settimeout(60)
                bound.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
                bound.connect((address, 7004))
                accepted, source = listener.accept()
                accepted.close()
                assert source[1] == bound.getsockname()[1]
    client.mesh.wait_for_status("bound to an interface")
    client.run("ip", "address", "delete", "fd78::3/64", "dev", "eth0", user=0)


def test_drain_does_not_wait_for_connections_to_an_address(hosts):
    first, _, client = hosts
    client.mesh.allow("broker", ["web"])
    with network_of(first.pid), socket.create_server(("", 7005)):
        first.declare("broker", "port = 7005\npublic = true", intercept=False)
        client.wait_for_redirects((first.address, 7005))
        with client.connect("h1", 7005):
            drain = ("service", "drain", "broker", "--socket", first.home / "run/agent.sock")
            assert "safe to stop" in first.output(client.mesh.cli, *drain, "--wait", user=0)


def test_loopback_is_never_shown_for_a_caller_from_another_host(hosts):
    first, _, client = hosts
    first.kill(f"greeter-{PORT}")
    greet(first, options=",bind=127.0.0.1")
    assert greeting(client, "h1") == "ConnectionRefusedError"
    first.kill(f"greeter-{PORT}")
    greet(first)
    assert greeting(client, "h1") == "h1 10.77.0.3"


def test_name_reaches_loopback_unless_the_instance_says_transparent(hosts):
    first, _, client = hosts
    client.mesh.allow("private", ["web"])
    greet(first, 7039, ",bind=127.0.0.1")
    for key, expected in (("", "h1 127.0.0.1"), ("transparent = true", "ConnectionRefusedError")):
        first.declare("private", f"port = 7039\n{key}", intercept=False)
        client.processes.wait_until(
            f"the name gives {expected}",
            lambda expected=expected: greeting(client, "private.mesh", 7039) == expected,
        )
    client.mesh.wait_for_status("listens only on 127.0.0.1:7039")
    (first.home / "services.d/private.toml").unlink()


def test_name_of_a_port_on_another_address_is_refused_and_reported(hosts):
    first, _, client = hosts
    first.add_address("10.77.0.160/32")
    client.mesh.allow("bound", ["web"])
    greet(first, 7031, ",bind=10.77.0.160")
    first.declare("bound", "port = 7031\npublic = true", intercept=False)
    client.wait_for_redirects(("10.77.0.160", 7031))
    client.mesh.wait_for_healthy("bound", 1)
    assert greeting(client, "10.77.0.160", 7031) == "h1 10.77.0.3"
    assert greeting(client, "bound.mesh", 7031) == "ConnectionRefusedError"
    client.mesh.wait_for_status('as an instance with address = "10.77.0.160"')

    first.declare("bound", 'port = 7031\npublic = true\naddress = "10.77.0.160"', intercept=False)
    client.processes.wait_until(
        "the name works", lambda: greeting(client, "bound.mesh", 7031) == "h1 10.77.0.3"
    )
    (first.home / "services.d/bound.toml").unlink()


@pytest.mark.parametrize(
    ("obstacle", "size", "port"),
    [("reader", 3_000_000, 7035), ("stall", 400_000, 7034), ("network", 400_000, 7038)],
)
def test_acknowledged_data_goes_before_a_reset_or_is_reported(hosts, request, obstacle, size, port):
    first, _, client = hosts
    is_stalled = obstacle == "stall"
    client.mesh.allow(f"slow-{port}", ["web"])

    def send():
        with client.connect("h1", port) as connection:
            connection.sendall(bytes(size))
            while fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)) != bytes(4):
                time.sleep(0.01)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    with network_of(first.pid):
        listener = socket.create_server(("", port))
    listener.settimeout(60)
    first.declare(f"slow-{port}", f"port = {port}\npublic = true", intercept=False)
    client.wait_for_redirects((first.address, port))
    if obstacle == "network":
        # The transfer takes longer than the 10 s that an agent waits for a stalled reader.
        shape = f"tc qdisc add dev {first.name} root tbf rate 200kbit burst 8k latency 200ms"
        client.processes.run(*shape.split())
        request.addfinalizer(partial(client.processes.run, *shape.replace("add", "del").split()))
    with listener, ThreadPoolExecutor(1) as pool:
        sending, received = pool.submit(send), 0
        with listener.accept()[0] as accepted:
            if is_stalled:
                client.mesh.wait_for_status(f"data between web and slow-{port} was dropped")
            with pytest.raises(ConnectionResetError):
                while part := accepted.recv(16_384):
                    received += len(part)
                    time.sleep(0.01)
        sending.result()
    assert (received < size) if is_stalled else (received == size)


def test_data_that_the_agents_hold_for_a_server_that_ends_is_reported(hosts):
    first, _, client = hosts
    client.mesh.allow("ending", ["web"])
    with network_of(first.pid):
        listener = socket.create_server(("", 7037))
    with listener:
        first.declare("ending", "port = 7037\npublic = true", intercept=False)
        client.wait_for_redirects((first.address, 7037))
        with client.connect("h1", 7037) as connection, pytest.raises(TimeoutError):
            connection.settimeout(2)
            connection.sendall(bytes(64 << 20))
    client.mesh.wait_for_status("data between web and ending was dropped")
    assert re.search(r'dropped_bytes_total\{dst="ending"\} [1-9]', first.metrics())


@pytest.mark.parametrize("is_caller", [False, True])
def test_data_that_a_restart_takes_from_a_stalled_reader_is_reported(hosts, is_caller):
    first, _, client = hosts
    restarted, port = (client, 7036) if is_caller else (first, 7032)
    client.mesh.allow(f"sink-{port}", ["web"])
    with network_of(first.pid):
        listener = socket.create_server(("", port))
    with listener:
        first.declare(f"sink-{port}", f"port = {port}\npublic = true", intercept=False)
        client.wait_for_redirects((first.address, port))
        with client.connect("h1", port) as connection, suppress(TimeoutError):
            connection.settimeout(2)
            connection.sendall(bytes(64 << 20 if is_caller else 400_000))
        restarted.stop("agent")
        restarted.start_agent()
        status = client.mesh.wait_for_status(f"callers of sink-{port} send the data again; reload")
        if not is_caller:
            with listener.accept()[0] as accepted, accepted.makefile("rb") as data:
                assert len(data.read()) == 400_000, "the kernel had the whole request"
    assert not is_caller or "before the agent last stopped" in " ".join(status.split())
    client.mesh.wait_for_healthy("db", 2)


def test_damaged_file_of_losses_is_discarded(hosts):
    client = hosts[2]
    client.stop("agent")
    (client.home / "data/losses").write_bytes(b"\0" * 100)
    client.start_agent()
    client.processes.wait_until("calls work", lambda: greeting(client, "h1") == "h1 10.77.0.3")
    assert not (client.home / "data/losses").exists()


def test_strict_port_names_the_remedy_for_addresses_that_are_not_redirected(hosts):
    _, second, client = hosts
    mesh = client.mesh
    for host, number in ((second, 2), (client, 3)):
        host.add_address(f"169.254.7.{number}/24")
    mesh.allow("vault", ["web"])
    greet(second, 7033)
    second.declare("vault", 'port = 7033\nplaintext = "strict"')
    socket_path = second.home / "run/agent.sock"
    second.start("count", mesh.cli, "agent", "net", "count", "--socket", socket_path, user=0)
    rule = "type filter hook input priority 0; ip daddr 10.77.0.170 tcp dport 7443 drop;"
    second.run("nft", f"table ip narrow {{ chain input {{ {rule} }}; }}", user=0)
    second.add_address("10.77.0.170/32")

    def is_reported(address, remedy):
        assert greeting(client, address, 7033) == "ConnectionRefusedError"
        return remedy in " ".join(mesh.mesh("status", check=False).stdout.split())

    for address, remedy in [
        ("169.254.7.2", "add 169.254.0.0/16 to except_from"),
        ("10.77.0.170", "h3 redirects vault now; if calls still fail"),
    ]:
        mesh.processes.wait_until(remedy, partial(is_reported, address, remedy))
    second.run("nft", "delete table ip narrow", user=0)
    second.intercept(f'users = [{DATABASE}]\nexcept_from = ["169.254.0.0/16"]')
    assert greeting(client, "169.254.7.2", 7033) == "h2 169.254.7.3"
    second.stop("count")
    (second.home / "services.d/vault.toml").unlink()


def test_status_names_what_a_service_without_the_key_risks(hosts):
    first, second, client = hosts
    mesh = client.mesh
    mesh.apply("db", POLICY.replace("defaults.transparent", "service.db.transparent"))
    mesh.allow("exporter", ["web"])
    for server in (first, second):
        greet(server, 9100, f",bind={server.address}")
        server.declare("exporter", "port = 9100", intercept=False)
    mesh.wait_for_status(f'lacks address = "{first.address}"')

    client.declare("web", f'user = {CLIENT}\nupstreams = ["exporter"]')
    mesh.wait_for_healthy("exporter", 2)

    def is_reported():
        greeting(client, "h1", 9100)
        return "neither transparent" in " ".join(mesh.mesh("status", check=False).stdout.split())

    mesh.processes.wait_until("status names the risk", is_reported)
    policy = mesh.processes.write("linted/db.toml", 'service.db.protocol = "tcp"')
    linted = mesh.mesh("policy", "lint", policy, client.home / "intercept.toml").stdout
    assert "no service is transparent" in linted

    mesh.apply("db", POLICY)
    client.wait_for_redirects((first.address, 9100), (second.address, 9100))
    assert {greeting(client, "h2", 9100) for _ in range(8)} == {"h2 10.77.0.3"}


def test_large_strict_range_of_ports_is_applied(hosts):
    first, _, client = hosts
    greet(first, 60999)
    client.mesh.allow("bricks", ["web"])
    first.declare("bricks", 'ports = ["49152-60999"]\nplaintext = "strict"')
    client.processes.wait_until(
        "the last port works", lambda: greeting(client, "h1", 60999) == "h1 10.77.0.3"
    )
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((first.address, 60999))


def test_port_that_stays_closed_after_its_service_is_reported(hosts):
    _, second, client = hosts
    greet(second, 7028)
    second.declare("closed", 'port = 7028\nplaintext = "strict"')
    socket_path = second.home / "run/agent.sock"
    second.start("count", client.mesh.cli, "agent", "net", "count", "--socket", socket_path, user=0)
    (second.home / "services.d/closed.toml").unlink()

    def is_reported():
        assert greeting(client, "h2", 7028, STRANGER) == "ConnectionRefusedError"
        return "but its rule is still in place" in client.mesh.mesh("status", check=False).stdout

    client.processes.wait_until("status reports the rule", is_reported)
    second.intercept(f"users = [{DATABASE}]")
    assert greeting(client, "h2", 7028, STRANGER) == "h2 10.77.0.3"
    second.stop("count")


def test_connections_that_a_caller_gave_up_are_released(hosts):
    first, _, client = hosts

    def open_connections():
        found = re.findall(r'mesh_connections_open\{.*dst="stuck".*\} (\d+)', client.metrics())
        return sum(map(int, found))

    client.run("sysctl", "net.ipv4.tcp_fin_timeout=1", user=0)
    client.mesh.allow("stuck", ["web"])
    with network_of(first.pid), socket.create_server(("", 7002), backlog=100):
        first.declare("stuck", "port = 7002", intercept=False)
        client.wait_for_redirects((first.address, 7002))
        with ExitStack() as stack:
            for _ in range(20):
                stack.enter_context(client.connect("h1", 7002)).sendall(b"request")
            client.processes.wait_until("they are open", lambda: open_connections() == 20)
        client.processes.wait_until("they are released", lambda: open_connections() == 0)


def test_removed_host_is_refused_until_it_is_released(hosts):
    _, second, client = hosts
    mesh = client.mesh
    second.stop("agent")
    second.run("nft", "flush", "ruleset", user=0)
    mesh.mesh("node", "remove", "h2", "--yes")
    mesh.wait_for_healthy("db", 1)
    assert greeting(client, "h2").startswith("Connection")
    assert "mesh node release h2" in mesh.wait_for_status("ran on the removed host h2")

    mesh.mesh("node", "release", "h2")
    mesh.processes.wait_until("it is direct", lambda: greeting(client, "h2") == "h2 10.77.0.3")


def test_data_that_a_service_without_the_key_loses_is_reported(hosts):
    first, _, client = hosts
    mesh = client.mesh
    mesh.allow("logs", ["shipper"], "transparent = false")
    first.declare("logs", "port = 7514", intercept=False)
    upstream = '{ service = "logs", listen = "127.0.0.1:7514" }'
    client.declare("shipper", f"user = {DATABASE}\nupstreams = [{upstream}]", intercept=False)

    def is_counted():
        with suppress(ConnectionError), client.connect("127.0.0.1", 7514, DATABASE) as connection:
            connection.sendall(b"message\n")
            connection.recv(1)
        return 'mesh_dropped_bytes_total{dst="logs"}' in client.metrics()

    mesh.processes.wait_until("the bytes are counted", is_counted)
    status = mesh.wait_for_status("data that shipper sent to logs was dropped")
    assert "transparent = true" in " ".join(status.split())


def test_data_that_an_outside_address_loses_is_reported(hosts):
    client, mesh = hosts[2], hosts[2].mesh
    settings = f'users = [{CLIENT}]\nto = ["{mesh.address}/32"]\nports = [7515]'
    client.intercept(settings)

    def is_counted():
        with suppress(ConnectionError), client.connect(mesh.address, 7515) as connection:
            connection.sendall(b"message\n")
            connection.recv(1)
        return 'mesh_dropped_bytes_total{dst="(outside)"}' in client.metrics()

    mesh.processes.wait_until("the bytes are counted", is_counted)
    mesh.wait_for_status(f"add {mesh.address} to `except`")
    client.intercept(f'{settings}\nexcept = ["{mesh.address}"]')
    assert greeting(client, mesh.address, 7515) == "ConnectionRefusedError"


def test_name_resolves_on_a_host_without_ipv4(hosts):
    client = hosts[2]
    assert "127." in client.output("getent", "ahosts", "db.mesh")
    client.add_address("fd77::3/64")
    client.run("ip", "-4", "address", "flush", "dev", "eth0", user=0)
    client.processes.wait_until(
        "glibc finds it", lambda: "::ffff:127." in client.output("getent", "ahosts", "db.mesh")
    )
