"""Status is quiet about planned work, and says when it cannot judge traffic."""

import time

import pytest

from harness.sessions import PORT, start_echo


@pytest.mark.slow
def test_patched_host_and_restarted_server(mesh):
    first, second, client = mesh.add_hosts(3)
    joined = time.monotonic()
    mesh.allow("db", ["web"], "transparent = true")
    for host in (first, second):
        start_echo(host)
        host.declare("db", f"port = {PORT}\npublic = true")
    client.declare_client("db")
    mesh.wait_for_status("no problems found")
    mesh.mesh("node", "drain", "h1", "--reason", "patching", "--wait")
    first.kill("agent")
    mesh.wait_for_status("h1 is drained (patching) and offline")
    # The lease expires meanwhile, and the mesh stops counting as new.
    while time.monotonic() - joined < 62:
        assert "no problems found" in mesh.mesh("status").stdout
        time.sleep(2)

    mesh.processes.stop("meshd")
    mesh.start_server()
    status = mesh.wait_for_status("this server has just started")
    assert "no problems found" not in status
    mesh.wait_for_status("no problems found")
