"""A connection lasts as long as a direct one would, unless a rule or a revocation ends it."""

import json
import re
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from websockets.sync.client import connect

from harness.hosts import SERVER
from harness.releases import FIXTURES, released_binaries
from harness.servers import APPS
from harness.sessions import (
    PORT,
    assert_echoes,
    assert_reset,
    echo_pair,
    keep_busy,
    open_session,
)

GRPC_CLIENT = """
import grpc, sys
stream = grpc.insecure_channel("rpc.mesh:7002").unary_stream("/Test/Watch")(b"1")
print("open", next(stream), flush=True)
next(stream)
"""


def old_processes(mesh):
    return re.findall(r"old agent process (\d+)", mesh.mesh("status", check=False).stdout)


def open_in_main_processes(client, server):
    """Just after a reload, the old process still serves a stream that crosses its GOAWAY."""

    def attempt():
        session = open_session(client, server)
        gauge = re.compile(r'mesh_connections_open\{.*dst="db".*\} [1-9]')
        if all(gauge.search(host.metrics()) for host in (client, server)):
            return session
        session.close()
        return None

    return server.processes.wait_until("the main processes have a session", attempt)


@pytest.mark.leaf_ttl("20s")
def test_streams_outlive_certificates_and_reloads_but_not_rules(mesh):
    server, client = echo_pair(mesh)
    apps = (("chat", "http", "websocket_echo", 7001), ("rpc", "grpc", "grpc_server", 7002))
    for service, protocol, module, port in apps:
        server.start(service, sys.executable, APPS / f"{module}.py", port, user=0, port=port)
        mesh.allow(service, ["web"], protocol=protocol)
        server.declare(service, f"port = {port}")
        mesh.wait_for_healthy(service, 1)
    client.declare_client("db", "chat", "rpc")
    client.start_python("watch", GRPC_CLIENT)
    mesh.processes.wait_until("the gRPC stream is open", lambda: "open" in client.log("watch"))
    with connect("ws://chat.mesh", sock=client.connect("chat.mesh", 80), proxy=None) as chat:
        sessions = []
        for _ in range(3):
            sessions.append(open_in_main_processes(client, server))
            server.reload()
            client.reload()
        mesh.mesh("ca", "rotate")
        keep_busy(sessions[0], 30)
        chat.send("still here")
        assert chat.recv(timeout=30) == "still here"
        assert client.log("watch").strip() == "open b'1'"
    for session in sessions:
        assert_echoes(session)
    mesh.processes.wait_until("status lists six processes", lambda: len(old_processes(mesh)) == 6)

    sessions.pop(1).close()
    mesh.processes.wait_until("two processes have exited", lambda: len(old_processes(mesh)) == 4)
    assert_echoes(sessions[0])
    mesh.allow("db", [])
    for session in sessions:
        assert_reset(session)
    mesh.wait_for_status("h1: cut 2 connections from web to db")
    assert 'dst="db",reason="denied"} 2' in server.metrics()
    assert "policy no longer allows the caller" in server.log("agent")


@pytest.mark.leaf_ttl("20s")
@pytest.mark.parametrize(
    "end",
    [
        "revoked",
        pytest.param("compromised", marks=pytest.mark.slow),
        pytest.param("certificate_expired", marks=pytest.mark.slow),
    ],
)
def test_renewed_connection_in_an_old_process_ends_with_its_certificate(mesh, end):
    server, client = echo_pair(mesh)
    session = open_session(client, server)
    server.reload()
    if end != "revoked":
        keep_busy(session, 25)
    if end == "revoked":
        mesh.mesh("revoke", "--node", client.name)
    elif end == "compromised":
        mesh.mesh("ca", "rotate", "--compromised", "--yes")
    else:
        mesh.processes.stop("meshd")
    assert_reset(session)
    reason = "revoked" if end == "compromised" else end
    mesh.processes.wait_until(
        "the cut is counted", lambda: f'reason="{reason}"}}' in server.metrics() + client.metrics()
    )


def test_reload_is_refused_at_the_limit_of_old_processes(mesh):
    server, client = echo_pair(mesh)
    server.configure("limits.old_processes = 1")
    first = open_session(client, server)
    server.reload()
    second = open_in_main_processes(client, server)
    refused = server.reload(check=False)
    assert refused.returncode != 0 and "limits.old_processes" in refused.stderr
    assert_echoes(first)
    [pid] = mesh.processes.wait_until("status lists it", lambda: old_processes(mesh))
    mesh.processes.run("kill", pid)
    assert_reset(first)
    mesh.wait_for_status("(agent_stopped)")
    mesh.processes.wait_until("it has exited", lambda: not old_processes(mesh))
    server.reload()
    assert_echoes(second)


@pytest.mark.parametrize("seconds", [8, pytest.param(60, marks=pytest.mark.slow)])
def test_sessions_outlive_packet_loss(mesh, seconds):
    server, client = echo_pair(mesh)
    idle, busy = open_session(client, server), open_session(client, server)
    busy.settimeout(180)
    with server.losing_packets(to=[client.address, SERVER]):
        busy.sendall(b"y")
        time.sleep(seconds)
    assert busy.recv(1) == b"y"
    assert_echoes(idle)
    assert "cut an open connection" not in server.log("agent") + client.log("agent")


@pytest.mark.parametrize("victim", [0, 1], ids=["callee", "caller"])
def test_killed_agent_resets_both_ends(mesh, victim):
    hosts = server, client = echo_pair(mesh)
    server.kill(f"echo-{PORT}")
    with server.as_client(user=0):
        listener = socket.create_server(("127.0.0.1", PORT))
    with listener, ThreadPoolExecutor() as pool:
        accepting = pool.submit(listener.accept)
        sender = client.connect(server.address, PORT)
        sender.sendall(b"x")
        receiver, _ = accepting.result(60)
    receiver.settimeout(60)
    assert receiver.recv(1) == b"x"
    hosts[victim].kill("agent")
    assert_reset(receiver)
    assert_reset(sender)
    mesh.wait_for_status("(link_failed)")


def test_killed_agent_resets_a_response_that_only_a_close_would_end(mesh):
    server, client = mesh.add_hosts(2)
    script = server.write("feed", r"printf 'HTTP/1.0 200 OK\r\n\r\nfirst'; sleep 600")
    listen = f"TCP-LISTEN:{PORT},fork,reuseaddr"
    server.start("feed", "socat", listen, f"EXEC:sh {script}", port=PORT)
    mesh.allow("feed", ["web"], protocol="http")
    server.declare("feed", f"port = {PORT}")
    client.declare_client("feed")
    mesh.wait_for_healthy("feed", 1)
    session, received = client.connect("feed.mesh", 80), b""
    session.sendall(b"GET / HTTP/1.0\r\nHost: feed.mesh\r\n\r\n")
    while not received.endswith(b"first"):
        part = session.recv(4096)
        assert part, received
        received += part
    client.kill("agent")
    assert_reset(session)


@pytest.mark.slow
def test_host_without_control_servers_is_the_last_resort(mesh):
    server, client = echo_pair(mesh)
    with server.losing_packets(to=[SERVER]):
        mesh.processes.wait_until(
            "its lease has expired", lambda: '"gone"' in json.dumps(mesh.query("node", "list"))
        )
        mesh.mesh("wait", check=False)
        open_session(client, server)


@pytest.mark.slow
@pytest.mark.parametrize("version", FIXTURES)
@pytest.mark.parametrize("old", [0, 1], ids=["callee", "caller"])
def test_session_with_a_released_agent_outlives_its_upgrade(mesh, version, old):
    binaries = [None, None]
    binaries[old] = released_binaries(version)
    hosts = server, client = echo_pair(mesh, binaries=binaries)
    before = open_session(client, server)
    hosts[old].install(mesh.binaries)
    for _ in range(2):
        hosts[old].reload()
        keep_busy(before, 7)
        open_session(client, server).close()
    assert len(old_processes(mesh)) == 1
