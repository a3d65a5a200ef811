"""Editing the file of a service's only instance loses no call, and weakens no rule."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from harness.sessions import PORT, assert_echoes, assert_reset, echo_pair, start_echo

MEMBER_PORT = 7001


def write_instance(host, name, keys="", service="db"):
    text = f'[instance.{name}]\nservice = "{service}"\nport = {PORT}\n{keys}\n'
    host.processes.write(f"{host.name}/services.d/db.toml", text)


def rename(host, name, keys):
    write_instance(host, name, keys)
    host.processes.wait_until(f"{name} is declared", lambda: name in host.status()["instances"])


def call(client, port=PORT):
    with client.connect("db.mesh", port) as session:
        assert_echoes(session)


@contextmanager
def calls_succeed(client):
    stopped = threading.Event()

    def keep_calling():
        while not stopped.is_set():
            call(client)

    with ThreadPoolExecutor() as pool:
        calling = pool.submit(keep_calling)
        try:
            yield
        finally:
            stopped.set()
        calling.result()
    call(client)


def test_renamed_instance_keeps_its_calls_and_its_health(mesh):
    server, client = echo_pair(mesh, 'on_unhealthy = "close"')
    keys, socket = 'check = [{ ttl = "1h" }]', ("--socket", server.home / "run/agent.sock")
    rename(server, "first", keys)
    mesh.wait_for_healthy("db", 0)
    mesh.mesh("service", "pass", "first", *socket)
    mesh.wait_for_healthy("db", 1)
    session = client.connect("db.mesh", PORT)
    assert_echoes(session)
    with calls_succeed(client):
        for name in ("second", "third", "first", "last"):
            rename(server, name, keys)
            mesh.mesh("wait")
    assert_echoes(session)
    mesh.mesh("service", "fail", "last", *socket)
    assert_reset(session)


def test_former_name_outlives_a_reload_without_servers_and_opens_no_member_port(mesh):
    server, client = echo_pair(mesh)

    def is_reachable():
        with suppress(ConnectionError):
            call(client, MEMBER_PORT)
            return True
        return False

    start_echo(server, MEMBER_PORT)
    write_instance(server, "db", f"ports = [{MEMBER_PORT}]")
    mesh.processes.wait_until("the port is reachable", is_reachable)
    mesh.processes.kill("meshd")
    with calls_succeed(client):
        rename(server, "second", f"member_ports = [{MEMBER_PORT}]")
        server.reload()
    assert not is_reachable()


def test_instance_stays_while_its_successor_is_forbidden_or_unreadable(mesh):
    server, client = echo_pair(mesh)

    def wait_for_problem(text):
        mesh.processes.wait_until(text, lambda: text in str(server.status()["problems"]))

    mesh.mesh("node", "policy", server.name, "--service", "db")
    # The new process has no earlier node policy.
    server.reload()
    mesh.processes.wait_until(
        "the old one has gone", lambda: "old agent" not in mesh.mesh("status", check=False).stdout
    )
    with calls_succeed(client):
        write_instance(server, "db", service="bd")
        wait_for_problem("this node may not host bd")
        old, new = (server.home / "services.d" / name for name in ("db.toml", "moved.toml"))
        new.touch(0o600)
        new.write_text(old.read_text())
        old.unlink()
        wait_for_problem("db may be moving to")
        new.chmod(0o644)
        wait_for_problem("this node may not host bd")
    mesh.mesh("node", "allow", server.name, "bd")
    mesh.processes.wait_until("the edit applies", lambda: not server.status()["problems"])
    assert server.status()["instances"]["db"]["service"] == "bd"
