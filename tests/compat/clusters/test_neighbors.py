"""A quiet service loses no request, whatever the other service on its host does."""

import resource
import socket
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException

import pytest

from harness.hosts import AGENT, CLIENT, DATABASE, as_user, host_mesh
from harness.servers import APPS

NOISY, QUIET = CLIENT, DATABASE
LISTENER = ("127.0.0.1", 7380)
CONNECTIONS, FILES = 256, 1024
GATEWAY = 'gateway = { http = "0.0.0.0:8080" }'
SITES = """
site.noisy = { gateway = "edge", hosts = ["search.test"], tls = false, to = "search" }
site.quiet = { gateway = "edge", hosts = ["orders.test"], tls = false, to = "orders" }
"""


def limit_connections(host, count):
    host.configure(f"[limits]\nconnections = {count}")
    host.restart_agent()


@pytest.fixture(scope="module")
def mesh(binaries):
    """On h1, web calls search and cart calls orders. Both of those are on h2."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with host_mesh(binaries) as mesh:
        callers, callees = mesh.add_hosts(2)
        limit_connections(callers, CONNECTIONS)
        for service, caller, port in (("search", "web", 8001), ("orders", "cart", 8002)):
            callees.start(service, sys.executable, APPS / "neighbor.py", port, user=0, port=port)
            mesh.allow(service, [caller, "edge"], 'timeout = "1h"', "http")
            callees.declare(service, f"port = {port}")
        upstream = '{ service = "search", listen = "127.0.0.1:9001" }'
        callers.declare("web", f"user = {NOISY}\nupstreams = [{upstream}]")
        callers.declare("cart", f'user = {QUIET}\nupstreams = ["orders"]')
        callers.declare("edge", GATEWAY)
        mesh.apply("sites", SITES)
        for service in ("search", "orders"):
            mesh.wait_for_healthy(service, 1)
        yield mesh


def get(host, user, name, address=LISTENER):
    with host.as_client(user), closing(HTTPConnection(*address, timeout=60)) as connection:
        try:
            connection.request("GET", "/", headers={"Host": name})
            return connection.getresponse().status
        except (OSError, HTTPException) as error:
            return type(error).__name__


@contextmanager
def unharmed(mesh, name="orders.mesh", address=LISTENER):
    """Calls the quiet service on new connections, during the block and for a moment after it."""
    statuses, stop = Counter(), threading.Event()
    mesh.processes.wait_until("it works", lambda: get(mesh.hosts[0], QUIET, name, address) == 200)

    def call():
        while not stop.wait(0.02):
            statuses[get(mesh.hosts[0], QUIET, name, address)] += 1

    caller = threading.Thread(target=call)
    with ExitStack() as stack:
        caller.start()
        stack.callback(caller.join)
        stack.callback(stop.set)
        yield stack
        before = statuses.total()
        mesh.processes.wait_until("it calls on", lambda: statuses.total() > before + 20)
        stop.set()
        caller.join()
    assert statuses.keys() == {200}


def hold(stack, host, count, path, address=LISTENER, name="search.mesh"):
    """Sends a request on each of many connections, and neither reads nor closes them."""
    for _ in range(count):
        with suppress(ConnectionError):
            connection = stack.enter_context(host.connect(*address, NOISY))
            connection.sendall(f"GET {path} HTTP/1.1\r\nHost: {name}\r\n\r\n".encode())


@contextmanager
def few_files(host):
    agent = host.processes.pid(f"{host.name}-agent")
    limit = ("prlimit", "--pid", agent)
    before = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    host.processes.run(*as_user(AGENT), *limit, f"--nofile={FILES}:")
    time.sleep(1)
    try:
        yield
    finally:
        host.processes.run(*as_user(AGENT), *limit, f"--nofile={before}:")


@pytest.mark.parametrize(("path", "count"), [("/", 600), ("/hang", 600), ("/endless", 40)])
def test_neighbor_fills_the_shared_listener_or_reads_slowly(mesh, path, count):
    with unharmed(mesh) as stack:
        hold(stack, mesh.hosts[0], count, path)
    if count > CONNECTIONS:
        assert "web held" in mesh.wait_for_status("beyond its share of limits.connections")


@pytest.mark.parametrize(("host", "named"), [(0, "web held"), (1, "search had")])
def test_neighbor_uses_up_the_descriptors(mesh, request, host, named):
    limit_connections(mesh.hosts[0], 2 * FILES)
    request.addfinalizer(lambda: limit_connections(mesh.hosts[0], CONNECTIONS))
    with few_files(mesh.hosts[host]), unharmed(mesh) as stack:
        hold(stack, mesh.hosts[0], 1200, "/hang", ("127.0.0.1", 9001))
        assert named in mesh.wait_for_status("beyond its share of the agent's open files")
    role = ("caller", "callee")[host]
    assert f'role="{role}"' in mesh.hosts[host].metrics()


def test_caller_that_leaks_takes_no_room_from_another_caller_of_the_same_service(mesh, request):
    limit_connections(mesh.hosts[0], 2 * FILES)
    request.addfinalizer(lambda: limit_connections(mesh.hosts[0], CONNECTIONS))
    mesh.allow("search", ["web", "edge", "cart"], 'timeout = "1h"', "http")
    with few_files(mesh.hosts[1]), unharmed(mesh, "search.mesh") as stack:
        hold(stack, mesh.hosts[0], 1200, "/hang", ("127.0.0.1", 9001))


def test_neighbor_floods(mesh):
    flood = ("h2load", "--h1", "-c", 200, "-D", 4, "http://127.0.0.1:9001/")
    with unharmed(mesh):
        assert " 0 failed" in mesh.hosts[0].run(*flood, user=NOISY).stdout


def test_site_whose_service_hangs_leaves_room_for_the_other(mesh):
    host = mesh.hosts[0]
    with unharmed(mesh, "orders.test", ("127.0.0.1", 8080)) as stack, host.as_client():
        lasting = stack.enter_context(closing(HTTPConnection("127.0.0.1", 8080, timeout=60)))
        for number in range(2 * CONNECTIONS):
            if number % 100 == 0:
                lasting.request("GET", "/", headers={"Host": "orders.test"})
                assert lasting.getresponse().read() == b"ok"
            source = (f"127.1.{number // 200}.{number % 200 + 1}", 0)
            client = HTTPConnection("127.0.0.1", 8080, source_address=source)
            stack.enter_context(closing(client)).request(
                "GET", "/hang", None, {"Host": "search.test"}
            )
            time.sleep(0.005)
        # These fill the gateway before they name a site, as happens while the agent is busy.
        for number in range(40):
            source = (f"127.2.0.{number + 1}", 0)
            stack.enter_context(socket.create_connection(("127.0.0.1", 8080), 60, source))
        assert get(host, QUIET, "orders.test", ("127.0.0.1", 8080)) == 200
        lasting.request("GET", "/", headers={"Host": "orders.test"})
        assert lasting.getresponse().read() == b"ok"
    mesh.wait_for_status("site noisy had")


def test_policy_limits_a_caller_and_a_callee(mesh):
    host = mesh.hosts[0]
    for service, refusal in (("web", "web held 5 connections"), ("search", "search had 5 open")):
        settings = 'timeout = "1h"\nhost_connection_limit = 5'
        mesh.allow(service, ["web"], settings, "http")
        with ExitStack() as stack:
            hold(stack, host, 8, "/hang")
            assert "host_connection_limit" in mesh.wait_for_status(refusal)
        mesh.processes.wait_until("it works", lambda: get(host, NOISY, "search.mesh") == 200)
        mesh.allow(service, ["web", "edge"], 'timeout = "1h"', "http")
