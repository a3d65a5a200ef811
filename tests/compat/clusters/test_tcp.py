"""What a TCP connection observes when something is late, silent or unusual."""

import ftplib
import os
import signal
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from harness.forms import by_form
from harness.hosts import AGENT, CLIENT, DATABASE, Host, network_of
from harness.sessions import PORT, assert_echoes, echo_pair, open_session, start_echo


@contextmanager
def listening(host, port=PORT):
    with network_of(host.pid):
        listener = socket.create_server(("", port), backlog=100)
    listener.settimeout(60)
    with listener:
        yield listener


@contextmanager
def frozen(host, name):
    group = host.processes.pid(f"{host.name}-{name}")
    os.killpg(group, signal.SIGSTOP)

    def has_stopped():
        # On a busy machine, other threads go on until one has taken the signal.
        threads = map(str.split, host.processes.run("ps", "-eLo", "pgid=,s=").stdout.splitlines())
        return all(state in "TZD" for owner, state in threads if int(owner) == group)

    try:
        host.processes.wait_until("it has stopped", has_stopped)
        yield
    finally:
        os.killpg(group, signal.SIGCONT)


def next_message(listener):
    with listener.accept()[0] as connection, connection.makefile("rb") as stream:
        return stream.read()


def connects(client, *address, user=CLIENT):
    try:
        client.connect(*address, user).close()
    except ConnectionRefusedError:
        return False
    except ConnectionResetError:
        pass
    return True


@pytest.mark.parametrize("kernel", ["keeps users", "forgets users"])
def test_late_agent_delivers_what_closed_callers_sent_under_their_identities(mesh, kernel):
    if kernel == "forgets users":
        mesh.processes.env["MESH_AGENT_STAMP_USERS"] = "1"
    server, client = mesh.add_hosts(2)
    mesh.allow("db", ["web"])
    server.declare("db", f"port = {PORT}")
    client.declare("denied", f'user = {DATABASE}\nupstreams = ["db"]')
    client.declare_client("db")
    mesh.wait_for_healthy("db", 1)

    def is_prepared():
        stamps = client.output("nft", "list ruleset", user=0)
        # A socket filter shows as option memory.
        memory = client.output("ss", "-ltnm", "sport = 15001", user=0)
        return ",o0," not in memory and (kernel == "keeps users" or "2 : 2" in stamps)

    mesh.processes.wait_until("the host is prepared", is_prepared)
    with listening(server) as listener:
        with frozen(client, "agent"):
            for number in range(20):
                for user in (DATABASE, CLIENT):
                    with client.connect(server.address, PORT, user) as connection:
                        connection.sendall(b"%d from %d" % (number, user))
            time.sleep(1)
        received = {next_message(listener) for _ in range(20)}
        assert received == {b"%d from %d" % (number, CLIENT) for number in range(20)}
        listener.settimeout(1)
        with pytest.raises(TimeoutError):
            listener.accept()


def test_reload_loses_nothing_that_closed_callers_sent(mesh):
    server, client = mesh.add_hosts(2)
    mesh.allow("db", ["web"])
    server.declare("db", f"port = {PORT}")
    client.declare_client("db")
    mesh.wait_for_healthy("db", 1)

    def is_filtered():
        return ",o0," not in client.output("ss", "-ltnm", "sport = 15001", user=0)

    mesh.processes.wait_until("the host is prepared", is_filtered)
    with listening(server) as listener, ThreadPoolExecutor() as pool:
        reloading = pool.submit(lambda: [client.reload() for _ in range(2)])
        while not reloading.done():
            assert is_filtered()
            with client.connect(server.address, PORT) as connection:
                connection.sendall(b"once")
            assert next_message(listener) == b"once"
        reloading.result()


def test_without_the_helper_status_says_what_is_lost(mesh):
    server, client = mesh.add_hosts(2)
    client.stop("helper")
    client.restart_agent()
    mesh.allow("db", ["web"], "clustered = true")
    server.declare("db", f"port = {PORT}")
    client.declare_client("db")
    mesh.wait_for_status("succeeds there even if its port is closed")
    with frozen(client, "agent"):
        with client.connect(server.address, PORT) as connection:
            connection.sendall(b"lost")
        time.sleep(1)
    mesh.wait_for_status("closed before the agent could identify it")
    client.start_helper()
    mesh.processes.wait_until("it is refused", lambda: not connects(client, server.address, PORT))


def test_connect_follows_a_port_that_opens_and_closes(mesh):
    server, client = mesh.add_hosts(2)
    mesh.allow("db", ["db", "web"], "clustered = true")
    keys = f'port = {PORT}\nmember_ports = ["7100-7199"]\ncheck = [{{ tcp = true, port = 1 }}]'
    for member in (server, client):
        member.declare_member("db", keys)
    client.declare_client("db")
    client.run(mesh.cli, "net", "up", "--only", "virtual-ips", "--etc", client.home, user=0)

    restores_marks = "type filter hook input priority -155; meta mark set ct mark;"
    client.run("nft", f"table inet own {{ chain marks {{ {restores_marks} }}; }}", user=0)

    def assert_follows(port):
        def is_refused():
            return not connects(client, server.address, port, user=DATABASE)

        mesh.processes.wait_until("it is refused", is_refused)
        for _ in range(15):
            with listening(server, port) as listener:
                with client.connect(server.address, port, DATABASE) as connection:
                    connection.sendall(b"once")
                assert next_message(listener) == b"once"
            assert is_refused()

    mesh.processes.wait_until("it resolves", lambda: client.output("dig", "+short", "db.mesh"))
    mesh.processes.wait_until("it is known", lambda: not connects(client, "db.mesh", PORT))
    assert not connects(client, "db.mesh", 7150)
    assert_follows(PORT)
    with ThreadPoolExecutor() as pool:
        reloading = pool.submit(lambda: [client.reload() for _ in range(2)])
        while not reloading.done():
            assert not connects(client, server.address, PORT, user=DATABASE)
        reloading.result()
    assert_follows(7150)
    with listening(server, 7150), pytest.raises(ConnectionResetError):
        client.connect(server.address, 7150).recv(1)

    with listening(server) as listener, client.as_client(DATABASE), socket.socket() as slow:
        with frozen(server, "agent"):
            slow.setblocking(False)
            slow.connect_ex((server.address, PORT))
            time.sleep(6)
            with pytest.raises(BlockingIOError):
                slow.send(b"early")
        slow.settimeout(60)
        slow.sendall(b"late")
        slow.shutdown(socket.SHUT_WR)
        assert next_message(listener) == b"late"


def test_member_has_the_connection_when_connect_returns(mesh):
    server, client = mesh.add_hosts(2)
    mesh.allow("db", ["web"], "clustered = true")
    server.declare_member("db", f"port = {PORT}")
    client.declare_client("db")
    mesh.processes.wait_until("it is refused", lambda: not connects(client, server.address, PORT))

    def send_to_port_that_closes():
        with listening(server) as listener, client.connect(server.address, PORT) as sender:
            listener.setblocking(False)
            accepted = listener.accept()[0]
            listener.close()
            sender.sendall(b"once")
        with accepted, accepted.makefile("rb") as stream:
            assert stream.read() == b"once"

    send_to_port_that_closes()
    with ThreadPoolExecutor() as pool:
        reloading = pool.submit(lambda: [client.reload() for _ in range(4)])
        while not reloading.done():
            send_to_port_that_closes()
        reloading.result()

    with listening(server) as listener:
        with client.connect(server.address, PORT) as checker:
            checker.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with pytest.raises(ConnectionResetError):
            next_message(listener)


@pytest.mark.slow
def test_reloads_without_a_pause_lose_no_connection_to_a_member(mesh):
    server, client = mesh.add_hosts(2)
    mesh.allow("db", ["web"], "clustered = true")
    server.declare_member("db", f"port = {PORT}")
    client.declare_client("db")
    mesh.processes.wait_until("it is refused", lambda: not connects(client, server.address, PORT))
    waits = []

    def send(caller):
        sent = []
        while not reloading.done():
            sent.append(b"%d of %d" % (len(sent), caller))
            started = time.monotonic()
            with client.connect(server.address, PORT) as connection:
                waits.append(time.monotonic() - started)
                connection.sendall(sent[-1])
            time.sleep(0.1)
        return sent

    def receive():
        return list(iter(lambda: next_message(listener), b"end"))

    with listening(server) as listener, ThreadPoolExecutor(6) as pool:
        receiving = pool.submit(receive)
        reloading = pool.submit(lambda: [client.reload() for _ in range(by_form(8, 45))])
        sent = [message for messages in pool.map(send, range(4)) for message in messages]
        reloading.result()
        time.sleep(5)
        with client.connect(server.address, PORT) as connection:
            connection.sendall(b"end")
        assert sorted(receiving.result()) == sorted(sent)
    print(f"{len(waits)} connections, the slowest in {max(waits):.1f} s")


def with_keepalives(connection):
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
        connection.setsockopt(socket.IPPROTO_TCP, option, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 3000)
    connection.settimeout(None)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, (60).to_bytes(16, "little"))
    return connection


def test_timeouts_of_both_ends_work_while_patient_connections_survive(mesh):
    server, client = mesh.add_hosts(2)
    mesh.allow("db", ["web"])
    server.declare("db", f"port = {PORT}")
    client.declare_client("db")
    mesh.wait_for_healthy("db", 1)
    with listening(server) as listener:
        pairs = [(client.connect(server.address, PORT), listener.accept()[0]) for _ in range(3)]
    (hasty_client, its_server), (its_client, hasty_server), patient = pairs
    hasty = [with_keepalives(hasty_client), with_keepalives(hasty_server)]
    with client.losing_packets(to=[server.address]), server.losing_packets(to=[client.address]):
        for connection in hasty:
            with pytest.raises(TimeoutError):
                connection.recv(1)
        patient[0].sendall(b"kept")
    patient[1].settimeout(60)
    assert patient[1].recv(4) == b"kept"
    for abandoned in (its_server, its_client):
        abandoned.settimeout(60)
        with pytest.raises(ConnectionResetError):
            abandoned.recv(1)


def test_link_through_a_relay_notices_that_the_far_hop_is_dead(mesh):
    server, client = echo_pair(mesh, 'connect_timeout = "50s"')
    relay = ("socat", "TCP-LISTEN:7999,fork,reuseaddr", f"TCP:{server.address}:7443")
    client.start("relay", *relay, user=0, port=7999)
    rule = (
        f"type nat hook output priority -150; meta skuid {AGENT} tcp dport 7443 redirect to 7999;"
    )
    client.run("nft", f"table ip relay {{ chain out {{ {rule} }}; }}", user=0)
    client.restart_agent()

    def session():
        with suppress(OSError, AssertionError):
            return open_session(client, server)

    established = mesh.processes.wait_until("it works", session)
    with client.losing_packets(to=[server.address]), server.losing_packets(to=[client.address]):
        # What is still on its way from the server would count as a sign of life.
        time.sleep(1)
        started = time.monotonic()
        with pytest.raises(ConnectionResetError):
            open_session(client, server)
        assert time.monotonic() - started < 22, "it waited for the keepalive of an idle link"
    assert_echoes(established)


@pytest.mark.slow
def test_client_notices_that_an_external_host_is_cut_off(mesh):
    (client,), outside = mesh.add_hosts(1), Host(mesh, 9)
    external = f'[external.out]\nhosts = ["{outside.address}:9092"]'
    mesh.apply("out", f'{external}\n[[allow.out]]\nfrom = ["web"]')
    client.declare_client("out")

    def connect():
        connection = client.connect(outside.address, 9092)
        connection.sendall(b"\0")
        return connection, listener.accept()[0]

    def is_relayed():
        ends = connect()
        return ends[0].getsockname() != ends[1].getpeername()

    with listening(outside, 9092) as listener:
        mesh.processes.wait_until("it is intercepted", is_relayed)
        (hasty, _its_server), (patient, server) = connect(), connect()
    with outside.losing_packets(to=[client.address]):
        with pytest.raises(TimeoutError):
            with_keepalives(hasty).recv(1)
        patient.sendall(b"kept")
    server.settimeout(60)
    assert server.makefile("rb").read(5) == b"\0kept"
    mesh.processes.run("ip", "link", "delete", outside.name)


@pytest.mark.parametrize("via", ["", 'via = "egress"\nallow_networks = ["10.77.0.0/24"]'])
def test_dialed_address_of_an_external_cluster_is_kept(mesh, via):
    client, gateway = mesh.add_hosts(2)
    outside, addresses = Host(mesh, 9), [f"10.77.0.{number}" for number in range(11, 16)]
    for address in addresses:
        outside.run("ip", "address", "add", f"{address}/24", "dev", "eth0", user=0)
    names = "".join(f"{address} seeds.test\n" for address in addresses[3:])
    for host in (client, gateway):
        host.run("mount", "--bind", host.write("hosts", names), "/etc/hosts", user=0)
    gateway.declare("egress", "gateway = { egress = true }")
    hosts = [f"{host}:9092" for host in [*addresses[:3], "seeds.test"]]
    mesh.apply("out", f'[external.out]\nhosts = {hosts}\n{via}\n[[allow.out]]\nfrom = ["web"]')
    client.declare_client("out")
    mesh.wait_for_healthy("egress", 1)
    with listening(outside, 9092) as listener:
        for address in addresses * 4:
            with client.connect(address, 9092) as connection:
                connection.sendall(b"\0")
                with listener.accept()[0] as accepted:
                    assert accepted.getsockname()[0] == address
                    assert accepted.getpeername()[0] == (gateway if via else client).address
    mesh.processes.run("ip", "link", "delete", outside.name)


def test_privileged_source_port_stays_privileged(mesh):
    server, client = mesh.add_hosts(2)
    mesh.allow("nfs", ["web"], "preserve_source_address = true")
    server.declare("nfs", f"port = {PORT}")
    client.declare_client("nfs")
    mesh.wait_for_healthy("nfs", 1)
    with listening(server) as listener:
        for port in (0, 700, 701, 0):
            with (
                client.as_client(),
                socket.create_connection((server.address, PORT), 60, ("", port)),
            ):
                seen = listener.accept()[1]
            assert (seen[0], seen[1] < 1024) == (client.address, port > 0)


def test_drain_does_not_wait_for_the_connections_of_other_members(mesh):
    members = first, second = mesh.add_hosts(2)
    mesh.allow("db", ["db"], "clustered = true")
    for member in members:
        start_echo(member)
        member.declare_member("db", f"port = {PORT}")
    mesh.wait_for_healthy("db", 2)
    with open_session(second, first, DATABASE) as session:
        drain = ("service", "drain", "db", "--wait", "--for", "50s")
        mesh.mesh(*drain, "--socket", first.home / "run/agent.sock")
        assert_echoes(session)


@pytest.mark.slow
def test_passive_ftp_moves_its_data_through_the_mesh(mesh):
    server, client = mesh.add_hosts(2)
    (server.files / "public").mkdir()
    (server.files / "public/file").write_text("contents")
    settings = {
        **{"listen": "YES", "anonymous_enable": "YES", "ftp_username": "daemon"},
        **{"anon_root": server.files / "public", "secure_chroot_dir": server.files / "public"},
        **{"pasv_min_port": 40000, "pasv_max_port": 40999, "seccomp_sandbox": "NO"},
    }
    config = server.files / "vsftpd.conf"
    config.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    server.start("ftp", "vsftpd", config, user=0, port=21)
    mesh.allow("ftp", ["web"], "clustered = true")
    server.declare("ftp", 'port = 21\nports = ["40000-40999"]\nplaintext = "strict"')
    client.declare_client("ftp")
    mesh.wait_for_healthy("ftp", 1)
    client.run(mesh.cli, "net", "up", "--only", "virtual-ips", "--etc", client.home, user=0)
    mesh.processes.wait_until("it resolves", lambda: client.output("dig", "+short", "ftp.mesh"))
    for host in (server.address, "ftp.mesh"):
        assert client.output("curl", "-sS", f"ftp://{host}/file") == "contents"
        with client.as_client(), ftplib.FTP(host, "anonymous", timeout=60) as session:
            assert session.nlst() == ["file"]
    with listening(server, 40500):
        assert not connects(client, server.address, 40500, user=0), "strict covers the range"
