"""A transparent service, its caller or their host leaves the mesh, and no call fails."""

import hashlib
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from harness.greeters import calling, greet, greeting, repeating
from harness.hosts import CLIENT, host_mesh, network_of

REPORTS = 4
"""The user ID of a second caller."""


@pytest.fixture(scope="module")
def hosts(binaries):
    with host_mesh(binaries) as mesh:
        server, client = mesh.add_hosts(2)
        mesh.apply("defaults", "defaults.transparent = true")
        client.declare("web", f"user = {CLIENT}", intercept=False)
        yield server, client


def adopt(host, service, keys):
    """Writes the file of `mesh service adopt`, which needs systemd."""
    host.declare(service, keys, intercept=False)
    name = f"{host.name}/services.d/{service}.toml"
    body = (host.mesh.home / name).read_text()
    header = f"Written by `mesh service adopt {service}.service`"
    header += (
        f"; with --undo it takes this file away.\n# {hashlib.sha256(body.encode()).hexdigest()}"
    )
    host.processes.write(name, f"# {header}\n{body}")


def cli(host, *words):
    return ("env", f"MESH_AGENT_SOCKET={host.home}/run/agent.sock", host.mesh.cli, *words)


def undo(host, service):
    directories = ("--services-dir", host.home / "services.d", "--units-dir", host.files)
    return cli(host, "service", "adopt", service, "--undo", *directories)


def leave(host):
    return cli(host, "node", "leave", "--yes")


def refusal(host, command):
    done = host.run(*command, "--max-wait", "5s", user=0, check=False)
    assert done.returncode == 1, done
    return done.stderr


@contextmanager
def waiting(host, command):
    """Runs a command that must not end before the block does, and must then succeed."""
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(host.run, *command, "--max-wait", "1m", user=0)
        yield
        assert not running.done(), running.result()
        running.result()


def serve(server, client, service, port, callers=("web",)):
    """Adopts a service that greets on `port`, and echoes on the next one."""
    server.mesh.allow(service, callers)
    greet(server, port)
    server.start(service, "socat", f"TCP-LISTEN:{port + 1},fork,reuseaddr", "PIPE", port=port + 1)
    adopt(server, service, f"port = {port}\nports = [{port + 1}]\npublic = true")
    client.wait_for_redirects((server.address, port), (server.address, port + 1))
    server.mesh.wait_for_healthy(service, 1)


def echoes(connection):
    connection.sendall(b"x")
    return connection.recv(1) == b"x"


def wait_until_direct(client, server, port):
    client.processes.wait_until(
        "new calls go directly", lambda: (server.address, port) not in client.redirected()
    )


def wait_until_gone(host, service):
    host.processes.wait_until(
        f"{service} is gone", lambda: service not in host.status()["instances"]
    )
    host.mesh.mesh("wait")


@pytest.mark.parametrize(
    ("leaving", "port"),
    [("service", 7100), ("host of the service", 7110), ("host of the caller", 7120)],
)
def test_leaving_waits_for_open_connections_and_fails_no_call(hosts, leaving, port):
    server, client = hosts
    service = f"echo-{port}"
    host, command = server, undo(server, service)
    if leaving != "service":
        (host,) = server.mesh.add_hosts(1)
        command = leave(host)
    if leaving == "host of the caller":
        client = host
        client.declare("web", f"user = {CLIENT}", intercept=False)
    else:
        server = host
    serve(server, client, service, port)

    pooled = client.connect(server.address, port + 1)
    with pooled, calling(client, server.address, port) as seen:
        where = "on this host" if host is client else f"at {client.address}"
        assert f"from web {where} to {service}" in refusal(host, command)
        client.wait_for_redirects((server.address, port))
        with waiting(host, command):
            wait_until_direct(client, server, port)
            renewed = client.connect(server.address, port + 1)
            assert echoes(pooled)
            pooled.close()
        server.mesh.mesh("wait")
        with renewed:
            assert echoes(renewed)
        assert greeting(client, server.address, port) == f"{server.name} {client.address}"
    assert seen == {f"{server.name} {client.address}"}


class Page(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.send_response_only(200 if "x-mesh-caller" in self.headers else 202)
        self.send_header("content-length", "0")
        self.end_headers()


def test_http_clients_reconnect_by_themselves(hosts):
    server, client = hosts
    server.mesh.allow("pages", ["web"], protocol="http")
    with network_of(server.pid):
        application = ThreadingHTTPServer((server.address, 7080), Page)
    threading.Thread(target=application.serve_forever, daemon=True).start()
    adopt(server, "pages", "port = 7080\npublic = true")
    client.wait_for_redirects((server.address, 7080))

    def get(connection):
        with client.as_client():
            connection.request("GET", "/")
            with connection.getresponse() as response:
                return response.status

    busy, idle = (HTTPConnection(server.address, 7080, timeout=60) for _ in range(2))
    with application, closing(busy), closing(idle):
        assert get(idle) == 200
        with repeating(client, lambda: get(busy)) as seen:
            server.run(*undo(server, "pages"), user=0)
            wait_until_gone(server, "pages")
        assert seen == {200, 202}, "first through the mesh, and then directly"
        assert idle.sock.recv(1) == b""
        application.shutdown()


def test_caller_keeps_a_callee_that_its_host_still_redirects(hosts):
    server, client = hosts
    adopt(client, "reports", f"user = {REPORTS}")
    serve(server, client, "shared", 7200, ["web", "reports"])
    assert 'add "node:h2" to `from` in [[allow.shared]]' in refusal(client, undo(client, "reports"))

    server.mesh.allow("shared", ["web", "reports", "node:h2"])
    with calling(client, server.address, 7200, REPORTS) as seen:
        client.run(*undo(client, "reports"), user=0)
        wait_until_gone(client, "reports")
    assert seen == {f"h1 {client.address}"}


def test_interrupted_command_returns_calls_to_the_mesh(hosts):
    server, client = hosts
    serve(server, client, "kept", 7210)
    command = server.command(*undo(server, "kept"), "--max-wait", "1m", user=0)
    with client.connect(server.address, 7211) as pooled:
        with subprocess.Popen(list(map(str, command))) as running:
            wait_until_direct(client, server, 7210)
            running.kill()
        client.wait_for_redirects((server.address, 7210))
        assert echoes(pooled)


def test_connection_from_before_a_reload_is_reset_only_by_force(hosts):
    server, client = hosts
    serve(server, client, "old", 7220)
    with client.connect(server.address, 7221) as pooled:
        assert echoes(pooled)
        server.reload()
        assert "1 from before the agent's reload" in refusal(server, undo(server, "old"))
        assert echoes(pooled)
        server.run(*undo(server, "old"), "--max-wait", "1s", "--force", user=0)
    wait_until_gone(server, "old")


def test_caller_does_not_leave_while_its_second_address_is_barred(hosts):
    server, _ = hosts
    (client,) = server.mesh.add_hosts(1)
    client.add_address("10.77.0.77/24")
    client.declare("web", f"user = {CLIENT}", intercept=False)
    serve(server, client, "paths", 7240)
    with (
        client.as_client(),
        socket.create_connection((server.address, 7240), 60, ("10.77.0.77", 0)) as connection,
    ):
        assert connection.recv(100) == b"h1 10.77.0.77\n"
    rule = "type filter hook input priority 0; iif eth0 ip saddr 10.77.0.77 tcp dport 7240 drop;"
    server.run("nft", f"table inet own {{ chain input {{ {rule} }}; }}", user=0)
    assert "open that port to 10.77.0.77" in refusal(client, leave(client))


@pytest.mark.parametrize("network", ["10.79.0.{}/24", "fd79::{}/64"])
def test_caller_can_use_any_source_port_after_the_rules_are_removed(hosts, network):
    server, client = server_and_client = hosts[0].mesh.add_hosts(2)
    for host in server_and_client:
        host.add_address(network.format(host.name[1:]))
    address, service = network.format(server.name[1:])[:-3], f"ports-{server.name}"
    server.mesh.allow(service, ["web"])
    answer = ("TCP6-LISTEN:7250,fork,reuseaddr,ipv6only=0", "SYSTEM:echo $SOCAT_PEERPORT,nofork")
    server.start(service, "socat", *answer, port=7250)
    client.declare("web", f"user = {CLIENT}", intercept=False)
    adopt(server, service, "port = 7250\npublic = true")
    client.wait_for_redirects((address, 7250))
    with client.connect(address, 7250) as connection:
        port = int(connection.makefile().read())

    # The host's own firewall keeps conntrack running.
    rule = "type filter hook input priority 0; ct state established accept;"
    for host in server_and_client:
        host.kill("agent")
        host.run(host.home / "mesh-agent", "firewall", "forget", user=0)
        host.run("nft", f"add table inet own {{ chain input {{ {rule} }}; }}", user=0)
        for table in host.output("nft", "list", "tables", user=0).splitlines():
            if "mesh" in table:
                host.run("nft", f"delete {table}", user=0)
    with client.as_client(), socket.create_connection((address, 7250), 30, ("", port)) as direct:
        assert int(direct.recv(100)) == port


def test_neither_end_of_a_strict_port_leaves_unforced(hosts):
    server, client = hosts
    server.mesh.allow("vault", ["web"])
    greet(server, 7230)
    server.declare("vault", 'port = 7230\nplaintext = "strict"')
    client.wait_for_redirects((server.address, 7230))
    server.mesh.wait_for_healthy("vault", 1)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((server.address, 7230))
    with calling(client, server.address, 7230) as seen:
        assert "port 7230 of vault stays closed" in refusal(server, leave(server))
        assert f"vault takes no direct calls at {server.address}" in refusal(client, leave(client))
    assert seen == {f"h1 {client.address}"}
    client.run(*leave(client), "--force", user=0)
