"""Status names what an agent knows to be broken, and each printed remedy ends it."""

import json

import pytest

from harness.hosts import AGENT, DATABASE
from harness.sessions import PORT, assert_echoes, echo_pair, start_echo


def exit_codes(mesh):
    """Returns those of `mesh status`, without and with --outages."""
    return [mesh.mesh("status", *flags, check=False).returncode for flags in ((), ("--outages",))]


def wait_until_well(mesh):
    mesh.processes.wait_until("the remedy has worked", lambda: exit_codes(mesh) == [0, 0])


def strict_pair(mesh):
    server, client = echo_pair(mesh)
    server.declare_member("db", f"port = {PORT}")
    wait_until_well(mesh)
    return server, client


def redirect_virtual_ips(host):
    host.run(host.mesh.cli, "net", "--etc", host.home, "up", "--only", "virtual-ips", user=0)


def is_echoed(client, port):
    try:
        with client.connect("db.mesh", port) as session:
            assert_echoes(session)
    except OSError:
        return False
    return True


@pytest.mark.parametrize("is_redirected", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_port_of_a_name_outlives_its_instances(mesh, is_redirected):
    server, client = strict_pair(mesh)
    if is_redirected:
        redirect_virtual_ips(client)
    wait_until = mesh.processes.wait_until
    wait_until("the name works", lambda: is_echoed(client, PORT))
    start_echo(server, 7001)
    server.declare_member("db", "port = 7001")
    server.kill(f"echo-{PORT}")
    wait_until("the new port works", lambda: is_echoed(client, 7001))

    def shows(text, works):
        assert is_echoed(client, PORT) == works
        return text in mesh.mesh("status", check=False).stdout

    wait_until("status warns", lambda: shows(f"add {PORT} to `ports` in [service.db]", True))
    assert exit_codes(mesh) == [1, 0]
    if is_redirected:
        client.reload()
        wait_until("status shows an outage", lambda: shows("and are refused", False))
        assert exit_codes(mesh) == [1, 1]
    mesh.allow("db", ["web"], f"ports = [{PORT}]")
    client.reload()
    wait_until("the declared port works", lambda: is_echoed(client, PORT))
    wait_until_well(mesh)


def test_program_that_receives_the_calls_to_a_name(mesh):
    _, client = strict_pair(mesh)
    client.stop("agent")
    start_echo(client)
    client.start_agent()
    mesh.processes.wait_until("the agent responds", lambda: client.status()["names"])
    client.output("getent", "hosts", "db.mesh")
    mesh.wait_for_status("outage: h2: another program receives the calls to db")
    assert exit_codes(mesh) == [1, 1]
    token = (mesh.home / "admin.token").read_text().strip()
    url = f"https://{mesh.processes.env['MESH_ADDR']}/v1/metrics"
    metrics = mesh.processes.run("curl", "--insecure", "--oauth2-bearer", token, url).stdout
    assert 'meshd_traffic_problems{kind="host_outage"} 1' in metrics
    redirect_virtual_ips(client)
    wait_until_well(mesh)


def test_failed_reload(mesh):
    [host] = mesh.add_hosts(1)
    host.configure('acess_log = "all"')
    assert host.reload(check=False).returncode != 0
    assert "acess_log" in mesh.wait_for_status("h1: its last reload failed")
    assert exit_codes(mesh) == [1, 0]
    host.configure()
    host.reload()
    wait_until_well(mesh)


@pytest.mark.slow
def test_member_that_is_not_intercepted(mesh):
    members = first, second = mesh.add_hosts(2)
    mesh.allow("db", ["db"], "clustered = true")
    for member in members:
        start_echo(member)
        member.declare_member("db", f"port = {PORT}")
    mesh.wait_for_healthy("db", 2)
    first.start(
        "count", mesh.cli, "net", "count", "--socket", first.home / "run/agent.sock", user=0
    )

    def is_reported():
        with pytest.raises(ConnectionRefusedError):
            second.connect(first.address, PORT, user=0)
        return "in intercept.toml on h2" in mesh.mesh("status", check=False).stdout

    mesh.processes.wait_until("status names the host", is_reported)
    assert_echoes(second.connect(first.address, PORT, DATABASE))
    wait_until_well(mesh)


def test_member_that_is_down(mesh):
    members = first, _ = mesh.add_hosts(2)
    mesh.allow("db", ["db"], "clustered = true")
    for member in members:
        start_echo(member)
        member.declare_member("db", f'port = {PORT}\ncheck = [{{ tcp = true, interval = "1s" }}]')
    mesh.wait_for_healthy("db", 2)
    first.kill(f"echo-{PORT}")
    mesh.wait_for_status("outage: callers that need a certain member of service db may fail")
    mesh.mesh("node", "drain", "h1", "--yes")
    wait_until_well(mesh)
    mesh.mesh("node", "undrain", "h1")
    assert exit_codes(mesh) == [1, 1]
    start_echo(first)
    wait_until_well(mesh)


def test_full_disk_does_not_revive_a_withdrawn_rule(mesh):
    server, client = echo_pair(mesh)
    mesh.allow("db", ["web"])
    server.stop("agent")
    data = server.home / "data"
    script = f"""
        cp -a {data} saved && mount -t tmpfs -o size=2m,uid={AGENT} tmpfs {data}
        cp -a saved/. {data} && ! cat /dev/zero >{data}/filler
        """
    server.run("sh", "-ec", script, user=0)
    server.start_agent()
    mesh.processes.wait_until("the caller is served", lambda: is_echoed(client, PORT))
    others = [f"other-{number}-{'x' * 40}" for number in range(60)]
    rules = "".join(
        f'[[allow.db]]\nname = "r{n}"\nfrom = {json.dumps(others)}\n' for n in range(20)
    )
    mesh.apply("db", f'[service.db]\nprotocol = "tcp"\n{rules}')
    mesh.wait_for_status("h1: it cannot save its config to disk")
    mesh.processes.stop("meshd")
    server.kill("agent")
    server.start_agent()
    assert not is_echoed(client, PORT)

    server.run("rm", data / "filler", user=0)
    mesh.start_server()
    mesh.allow("db", ["web"])
    mesh.processes.wait_until("the caller is served again", lambda: is_echoed(client, PORT))
    mesh.processes.wait_until(
        "the warning is gone", lambda: "disk" not in mesh.mesh("status", check=False).stdout
    )
