"""While a revocation breaks calls, `mesh status` and `mesh why` name it."""

import re

import pytest

from harness.hosts import CLIENT
from harness.sessions import PORT, assert_echoes, start_echo


def add_pair(mesh, name):
    """Returns a host with the service db-NAME, and one with its caller web-NAME."""
    server, client = mesh.add_hosts(2)
    start_echo(server)
    mesh.allow(f"db-{name}", [f"web-{name}"])
    server.declare(f"db-{name}", f"port = {PORT}\npublic = true")
    client.declare(f"web-{name}", f'user = {CLIENT}\nupstreams = ["db-{name}"]')
    mesh.processes.wait_until("the call works", lambda: is_echoed(server, client))
    return server, client


def is_echoed(server, client):
    try:
        with client.connect(server.address, PORT) as session:
            session.settimeout(3)
            assert_echoes(session)
    except (OSError, AssertionError):
        return False
    return True


def identity(host, service):
    return next(name for name in host.status()["leaves"] if name.endswith(f"/svc/{service}"))


def assert_named(mesh, name, pair, cause):
    mesh.processes.wait_until("the call fails", lambda: not is_echoed(*pair))
    mesh.wait_for_status(f"outage: {cause}")
    why = mesh.mesh("why", f"web-{name}", f"db-{name}", check=False)
    verdict = why.stdout.splitlines()[0]
    assert why.returncode == 1 and verdict.startswith("UNREACHABLE") and cause in verdict, verdict


def causes_once_observed(mesh, name, pair):
    """Calls until the failures are in an incident. Returns the messages of all outages."""

    def observed():
        assert not any(is_echoed(*pair) for _ in range(3))
        incidents = mesh.query("status")["incidents"]
        return any(it["is_observed"] and f"-{name}" in str(it) for it in incidents) and incidents

    incidents = mesh.processes.wait_until("the failures are reported", observed, 90)
    return [it["problem"]["message"] for it in incidents if it["severity"] == "outage"]


def test_revoked_service_and_node(mesh):
    first, second = add_pair(mesh, "a"), add_pair(mesh, "b")
    mesh.mesh("ca", "revoke", identity(first[0], "db-a"), "--reason", "leaked")
    mesh.mesh("ca", "revoke", "--node", "h3")
    assert_named(mesh, "a", first, "the identity of service db-a was revoked")
    assert_named(mesh, "b", second, "node h3 was revoked")
    causes_once_observed(mesh, "a", first)
    outages = causes_once_observed(mesh, "b", second)
    assert len(outages) == 2 and all("was revoked" in it for it in outages), outages

    status = mesh.wait_for_status('("leaked")')
    assert "firewall" not in status
    command = re.search("`mesh (node remove h3)`", status)[1]
    mesh.mesh(*command.split(), "--yes")
    assert "node h3 was revoked" not in mesh.mesh("status", check=False).stdout


@pytest.mark.slow
def test_revoked_callers_and_node_certificate(mesh):
    first, second, _ = (add_pair(mesh, name) for name in "abc")
    mesh.mesh("ca", "revoke", identity(first[1], "web-a"))
    key = mesh.query("node", "show", "h4")["node"]["key"]
    mesh.mesh("ca", "revoke", "--public-key", key)
    log = (mesh.home / "meshd.log").read_text()
    for serial in re.findall(r'a node [\w ]+ node=h5 serial="(\w+)"', log):
        mesh.mesh("ca", "revoke", "--serial", serial)
    assert_named(mesh, "a", first, "the identity of service web-a was revoked")
    outages = causes_once_observed(mesh, "a", first)
    assert all("was revoked" in it for it in outages), outages
    # The services of these nodes keep their certificates, and go on calling.
    for node in ("h4", "h5"):
        mesh.wait_for_status(f"the certificate of node {node} was revoked")
    assert is_echoed(*second)
    assert mesh.mesh("why", "web-b", "db-b").stdout.startswith("ALLOWED")
