"""Both ends of a TCP connection observe the same on every path through the mesh as without it.

MESH_TESTS_SEED is the first seed. docs/reference/traffic-changes.md lists the differences.
"""

import errno
import os
import random
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from harness.forms import by_form
from harness.hosts import AGENT, CLIENT, Host, network_of
from harness.sites import link, peer, site
from harness.socket_scripts import Path, generate, play

FIRST_SEED = int(os.environ.get("MESH_TESTS_SEED", "0"))
SERVICES = {"explicit": 7101, "named": 7102, "intercepted": 7103, "member": 7104}
SERVICES |= {"clear": 7110, "clear-name": 7111}
WEST = """
service.far = {{ import = "far@east", protocol = "tcp" }}
service.member = {{ protocol = "tcp", clustered = true }}
service.clear = {{ protocol = "tcp", transparent = true }}
service.clear-name = {{ protocol = "tcp", transparent = true }}
external.outside.hosts = ["{outside}:7106"]
external.by-name.hosts = ["h9:7107"]
external.relayed = {{ hosts = ["h9:7108"], via = "egress", allow_networks = ["{outside}"] }}
"""
EAST = """
peer.west.export = ["far"]
service.far.protocol = "tcp"
allow.far = [{ name = "callers", from = ["web@west"] }]
"""
EXPLICIT_PORTS = {"explicit": 9001, "local": 9002, "relayed": 9003, "far": 9004}
# The further addresses of the transparent caller and of the callee, in pairs.
FURTHER = [("10.99.0.3/24", "10.99.0.2/24"), ("fd77::3/64", "fd77::2/64"), (None, "10.99.0.7/24")]
HELD = {"clustered", "transparent", "transparent name"}
# On other paths, the agent has accepted before it dials.
RESET_AFTER_CONNECT = [("knock", "client", (0, 0, "reset"))]


def listen(host, port):
    with network_of(host.pid):
        return socket.create_server(("", port), backlog=100)


def addresses_of(callee):
    return [callee.address, *(network.partition("/")[0] for _, network in FURTHER)]


@pytest.fixture(scope="module")
def paths(binaries):
    with site("west", binaries) as west:
        caller, callee, newcomer = west.add_hosts(3)
        for of_caller, of_callee in FURTHER:
            callee.add_address(of_callee)
            if of_caller:
                newcomer.add_address(of_caller)
        callee.drop_plaintext(SERVICES["clear"])
        newcomer.declare("web", f"user = {CLIENT}", intercept=False)
        outside = Host(west, 9)
        with site("east", binaries) as east:
            [far] = east.add_hosts(1)
            link(west, east, 0.002)
            peer(west, east)
            far.declare("far", "port = 7109")
            east.apply("tcp", EAST)
            callee.declare("egress", "gateway = { egress = true }")
            for service, port in SERVICES.items():
                callee.declare(service, f"port = {port}")
            caller.declare("local", "port = 7105")
            allowed = [*SERVICES, "local", "outside", "by-name", "relayed"]
            rules = "".join(f'allow.{name} = [{{ from = ["web"] }}]\n' for name in allowed)
            west.apply("tcp", WEST.format(outside=outside.address) + rules)
            upstreams = [f'"{name}"' for name in allowed if name not in EXPLICIT_PORTS]
            upstreams = [name for name in upstreams if "clear" not in name]
            for name, port in EXPLICIT_PORTS.items():
                upstreams.append(f'{{ service = "{name}", listen = "127.0.0.1:{port}" }}')
            caller.declare("web", f"user = {CLIENT}\nupstreams = [{', '.join(upstreams)}]")

            newcomer.wait_for_redirects(*((ip, 7110) for ip in addresses_of(callee)))

            def path(host, port, dialed=None, user=CLIENT, source=caller):
                connect = partial(source.connect, *(dialed or (host.address, port)), user)
                return Path(partial(listen, host, port), connect)

            found = {
                "direct": path(callee, 7100, user=0),
                "explicit port": path(callee, 7101, ("127.0.0.1", 9001)),
                "name": path(callee, 7102, ("named.mesh", 7102)),
                "interception": path(callee, 7103),
                "clustered": path(callee, 7104),
                "transparent": path(callee, 7110, source=newcomer),
                "transparent name": path(callee, 7111, ("clear-name.mesh", 7111), source=newcomer),
                "same host": path(caller, 7105, ("127.0.0.1", 9002)),
                "external service": path(outside, 7106),
                "external name": path(outside, 7107),
                "egress gateway": path(outside, 7108, ("127.0.0.1", 9003)),
                "peer": path(far, 7109, ("127.0.0.1", 9004)),
            }
            for name, one in found.items():
                west.processes.wait_until(f"{name} works", partial(works, one))
            yield found


def works(path):
    try:
        with path.listen() as listener, path.connect() as client:
            client.sendall(b"\0")
            listener.settimeout(2)
            listener.accept()[0].close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize("count", [80, pytest.param(by_form(160, 2000), marks=pytest.mark.slow)])
def test_scripts_observe_the_same_on_every_path(paths, count):
    scripts = {seed: generate(seed) for seed in range(FIRST_SEED, FIRST_SEED + count)}
    direct = {seed: play(paths["direct"], steps) for seed, steps in scripts.items()}

    def differences(name):
        # There the agent waits a second for a silent client to name its host.
        for seed in list(scripts)[:: 8 if name == "external name" else 1]:
            is_knock = scripts[seed][0][0] == "knock" and name not in HELD
            expected = RESET_AFTER_CONNECT if is_knock else direct[seed]
            if (seen := play(paths[name], scripts[seed])) != expected:
                return f"{name}, seed {seed}:\n  expected {expected}\n  observed {seen}\n"
        return ""

    with ThreadPoolExecutor(len(paths)) as pool:
        found = "".join(pool.map(differences, paths.keys() - {"direct"}))
    assert not found, found


def call(caller, listener, address):
    """Returns the error of `connect`, or the addresses that both ends learn."""
    try:
        client = caller.connect(*address)
    except OSError as error:
        return errno.errorcode[error.errno]
    with client:
        client.sendall(b"call")
        assert listener, f"connect to {address} succeeded while nothing listens"
        with listener.accept()[0] as server:
            assert server.recv(4) == b"call"
            ends = (client.getsockname(), client.getpeername(), server.getpeername())
            own = server.getsockname()
            return [end[0] for end in (*ends, own)], ends[1][1] == own[1] == address[1]


def restart_and_call(paths, port, seed):
    """Starts and stops a server on random addresses, and calls it without a pause."""
    caller, callee = paths["transparent"].connect.func.__self__, paths["direct"].listen.args[0]
    draw, addresses, seen = random.Random(seed), addresses_of(callee), []
    for _ in range(6):
        bound = draw.choice([None, "0.0.0.0", "::", "both", *addresses])
        with ExitStack() as stack, network_of(callee.pid):
            listener = None
            if bound:
                ip = "::" if bound == "both" else bound
                family = socket.AF_INET6 if ":" in ip else socket.AF_INET
                options = {"family": family, "dualstack_ipv6": bound == "both"}
                listener = stack.enter_context(socket.create_server((ip, port), **options))
                listener.settimeout(30)
            for ip in draw.choices(addresses, k=3):
                seen.append((bound, ip, call(caller, listener, (ip, port))))
    return seen


def test_both_ends_of_a_transparent_call_learn_the_same_addresses_and_errors(paths):
    for seed in range(FIRST_SEED, FIRST_SEED + 40):
        direct = restart_and_call(paths, 7100, seed)
        assert restart_and_call(paths, SERVICES["clear"], seed) == direct, f"seed {seed}"


def test_agent_may_dial_from_the_port_of_a_connection_that_was_reset(paths):
    path = paths["external service"]
    steps = [("listen", "server", 0), ("connect", "client", False), ("send", "client", b"\0")]
    steps += [("receive", "server", 1), ("reset", "server", None), ("drain", "client", None)]
    expected = play(paths["direct"], steps)
    set_ports = partial(path.connect.func.__self__.run, "sysctl", user=0)
    set_ports("net.ipv4.ip_local_port_range=20000 20199")
    try:
        for _ in range(60):
            assert play(path, steps) == expected
    finally:
        set_ports("net.ipv4.ip_local_port_range=32768 60999")


def test_caller_on_the_port_of_a_connection_that_was_reset_is_still_intercepted(paths):
    path = paths["external service"]
    host, address = path.connect.func.__self__, path.connect.args[:2]

    def source_port_at_server(user):
        with host.as_client(user), socket.socket() as client:
            client.settimeout(60)
            client.bind(("", 20500))
            client.connect(address)
            client.sendall(b"\0")
            accepted, (_, port) = listener.accept()
            assert accepted.recv(1) == b"\0"
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            accepted.close()
            with pytest.raises(ConnectionResetError):
                client.recv(1)
            return port

    with path.listen() as listener:
        assert source_port_at_server(AGENT) == 20500
        assert source_port_at_server(CLIENT) != 20500


def fastest_exchange(path):
    """Returns the seconds that the fastest of many exchanges took, with two writes each way."""
    with path.listen() as listener, path.connect() as client:
        client.sendall(b"\0")
        with listener.accept()[0] as server:
            assert server.recv(1) == b"\0"
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            times = []
            for _ in range(60):
                started = time.monotonic()
                for sender, receiver in ((client, server), (server, client)):
                    for _ in range(2):
                        sender.sendall(b"x")
                        assert receiver.recv(1) == b"x"
                times.append(time.monotonic() - started)
    # The kernel acknowledges the first segments of a connection at once.
    return min(times[20:])


def test_small_writes_do_not_wait_for_a_delayed_acknowledgment(paths):
    """Linux delays one by 40 ms, so no exchange could be faster."""
    times = {name: fastest_exchange(path) for name, path in paths.items()}
    assert not {name: seconds for name, seconds in times.items() if seconds >= 0.04}


def test_urgent_bytes_arrive_in_line_in_both_directions(paths):
    def exchange(path):
        with path.listen() as listener, path.connect() as client:
            client.sendall(b"\0")
            with listener.accept()[0] as server:
                server.recv(1)
                for sender, receiver in ((client, server), (server, client)):
                    receiver.setsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE, 1)
                    receiver.settimeout(60)
                    sender.sendall(b"ABOR\r\n", socket.MSG_OOB)
                    with receiver.makefile("rb") as stream:
                        assert stream.readline() == b"ABOR\r\n"

    with ThreadPoolExecutor(len(paths)) as pool:
        list(pool.map(exchange, paths.values()))


@pytest.mark.parametrize("seconds", [4, pytest.param(20, marks=pytest.mark.slow)])
def test_server_with_a_full_backlog_gets_every_message(paths, seconds):
    def deliver(name):
        with paths[name].listen() as listener:
            listener.listen(2)
            for number in range(6):
                with paths[name].connect() as client:
                    client.sendall(bytes([number]))
                time.sleep(0.1)
            time.sleep(seconds)
            listener.listen(100)
            listener.settimeout(60)
            missing = set(range(6))
            while missing:
                with listener.accept()[0] as server, suppress(ConnectionResetError):
                    missing -= set(server.recv(1))

    with ThreadPoolExecutor(len(paths)) as pool:
        # On the others, `connect` waits for room in the backlog.
        list(pool.map(deliver, paths.keys() - {"direct", *HELD}))
