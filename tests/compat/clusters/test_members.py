"""What `clustered = true`, further ports and Unix sockets promise, whatever the software is."""

import sys

import pytest

from harness.hosts import CLIENT, DATABASE
from harness.servers import APPS


def greet(host, port, options=""):
    """Starts a server that tells its host, its port and the address of its caller."""
    reply = f"SYSTEM:echo {host.name} {port} $SOCAT_PEERADDR,nofork"
    host.start(
        f"greeter-{port}", "socat", f"TCP-LISTEN:{port},fork,reuseaddr{options}", reply, port=port
    )


def greeting(client, host, port, user=CLIENT):
    try:
        with client.connect(host, port, user) as connection:
            return connection.recv(100).decode().strip()
    except OSError as error:
        return type(error).__name__


def test_addresses_ports_and_refusals(mesh):
    first, second, client = mesh.add_hosts(3)
    mesh.allow("db", ["db", "web"], "clustered = true")
    for member, check in ((first, 7000), (second, 1)):
        for port in (7000, 7001, 7002):
            greet(member, port)
        ports = "port = 7000\nports = [7001]\nmember_ports = [7002]"
        member.declare_member("db", f"{ports}\ncheck = [{{ tcp = true, port = {check} }}]")
    client.declare_client("db")
    mesh.wait_for_healthy("db", 1)

    for port in (7000, 7001):
        for name in ("h1", "h2"):
            assert {greeting(client, name, port) for _ in range(8)} == {f"{name} {port} 10.77.0.3"}
        assert {greeting(client, "db.mesh", port) for _ in range(8)} == {f"h1 {port} 10.77.0.3"}
    assert greeting(first, "h2", 7002, DATABASE) == "h2 7002 10.77.0.1"
    assert greeting(first, "h1", 7002, DATABASE) == "h1 7002 10.77.0.1"
    assert greeting(client, "h2", 7002) == "ConnectionResetError"
    assert greeting(client, "h2", 7002, user=0) == "ConnectionRefusedError", "strict covers it"

    wait_until = mesh.processes.wait_until
    first.kill("greeter-7001")
    wait_until("it is refused", lambda: greeting(client, "h1", 7001) == "ConnectionRefusedError")
    assert greeting(client, "h1", 7000) == "h1 7000 10.77.0.3"
    greet(first, 7001, ",so-bindtodevice=eth0")
    wait_until("it is back", lambda: greeting(client, "h1", 7001) == "h1 7001 10.77.0.3")

    first.run("nft", "flush", "ruleset", user=0)
    assert greeting(client, "h1", 7000) == "h1 7000 10.77.0.3"
    mesh.allow("db", ["db", "web"])
    assert {greeting(client, "h2", 7000) for _ in range(8)} == {"h1 7000 127.0.0.1"}


def test_host_that_cannot_preserve_addresses_refuses_and_says_so(mesh):
    server, client = mesh.add_hosts(2)
    server.stop("helper")
    greet(server, 7000)
    mesh.allow("db", ["web"], "preserve_source_address = true")
    server.declare("db", "port = 7000")
    client.declare_client("db")
    mesh.wait_for_status("mesh-firewall.socket")
    assert mesh.mesh("status", check=False).returncode == 1
    assert greeting(client, "db.mesh", 7000) == "ConnectionResetError"

    server.start_helper()
    wait_until = mesh.processes.wait_until
    wait_until("it works", lambda: greeting(client, "db.mesh", 7000) == "h1 7000 10.77.0.2")
    wait_until(
        "status has recovered", lambda: "firewall" not in mesh.mesh("status", check=False).stdout
    )


def test_gunicorn_on_a_unix_socket(mesh):
    server, client = mesh.add_hosts(2)
    command = ("-m", "gunicorn", "--bind", "unix:/run/app.sock", "--pythonpath", APPS)
    server.write("hello.py", "def app(_, start):\n    start('200 OK', [])\n    return [b'hello']\n")
    server.start("gunicorn", sys.executable, *command, "hello:app", user=0)
    mesh.allow("app", ["web"], protocol="http")
    server.declare("app", 'socket = "/run/app.sock"\ncheck = [{ http = "/", interval = "1s" }]')
    client.declare_client("app")
    mesh.wait_for_healthy("app", 1)
    assert client.output("curl", "-sS", "http://app.mesh/") == "hello"
    assert mesh.mesh("status", check=False).returncode == 0


@pytest.mark.slow
def test_php_fpm_on_a_unix_socket(mesh):
    server, client = mesh.add_hosts(2)
    pool = "[www]\nlisten = /run/php.sock\nlisten.group = sys\nuser = daemon\n"
    pool += "pm = static\npm.max_children = 1"
    config = server.write("fpm.conf", f"[global]\nerror_log = /proc/self/fd/2\n{pool}\n")
    script = server.write("index.php", "<?php echo 6 * 7;")
    server.start("fpm", "sh", "-c", f"exec /usr/sbin/php-fpm[0-9]* -F -y {config}", user=0)
    mesh.allow("php", ["web"])
    server.declare(
        "php", 'socket = "/run/php.sock"\nport = 9000\ncheck = [{ tcp = true, interval = "1s" }]'
    )
    client.declare_client("php")
    mesh.wait_for_healthy("php", 1)
    request = ("REQUEST_METHOD=GET", f"SCRIPT_FILENAME={script}")
    assert client.output(*request, "cgi-fcgi", "-bind", "-connect", "php.mesh:9000").endswith("42")
