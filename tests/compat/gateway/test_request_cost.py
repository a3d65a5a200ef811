"""The allocations, clock reads, configuration loads and task polls of a request may only fall.

Run it with `-s` to see the counts.
"""

import os
import re
import socket
import ssl
import sys
from collections import Counter
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from secrets import token_hex
from uuid import uuid4

import h2.connection
import h2.events
import pytest

from harness.callgrind import Callgrind, stop_clocks, wrap_agent
from harness.cluster import instance
from harness.curl import wait_for_status
from harness.processes import LOOPBACK, free_port
from harness.servers import start_nginx

BUILD_CHECK = Path(__file__).parents[2] / "bench/builds.py"
KINDS = {
    "allocations": r"(malloc|calloc|realloc|posix_memalign)",
    "clock reads": r"<[\w:]*(Instant|SystemTime)>::(now|elapsed)"
    r"|tokio::time::\w+::(sleep|timeout(::<.*>)?)",
    "configuration loads": r"<arc_swap::ArcSwapAny<.*>>::load",
    "task polls": r"tokio::runtime::task::raw::poll::<.*>",
}
# In the order of KINDS. Lower a number when a change has lowered the count.
LIMITS = {
    "mesh": (23, 20, 12, 11),
    "gateway": (18, 15, 11, 4),
    "gateway with HTTP/2": (27, 20, 10, 4),
}
REQUESTS, SAMPLES = 10, 4
PATH, BODY = "/api/v2/orders/7?page=2", b"x" * 1024
POLICY = """
[site.shop]
gateway = "edge"
hosts = ["shop.test"]
tls = { secret = "cert" }
to = "shop"

[service.shop]
protocol = "http"
trusted_proxies = ["edge"]

[[allow.shop]]
from = ["edge", "web"]
"""


def headers():
    return {
        "user-agent": "shop-web/4.12.1 (linux; x86_64) python-requests/2.32.3",
        "accept": "application/json, text/plain, */*",
        "accept-encoding": "gzip, deflate, br",
        "accept-language": "en-US,en;q=0.9",
        "cache-control": "no-cache",
        "referer": "https://shop.example.com/account/orders",
        "x-tenant": "acme",
        "authorization": f"Bearer {token_hex(300)}",
        "cookie": f"theme=dark; session={token_hex(90)}",
        "traceparent": f"00-{token_hex(16)}-{token_hex(8)}-00",
        "x-request-id": str(uuid4()),
    }


@pytest.fixture(scope="module")
def port(cluster, processes, binaries):
    """That of shop on the host "front". The host "back" runs shop and the gateway."""
    if not processes.run(
        sys.executable, BUILD_CHECK, binaries / "mesh-agent", check=False
    ).returncode:
        pytest.skip("an optimized agent inlines the functions that are counted")
    app, port = start_nginx(processes, f"return 200 {BODY.decode()};"), free_port()
    cluster.set_certificate("cert", "shop.test")
    cluster.apply("shop", POLICY)
    cluster.binaries = wrap_agent(processes, binaries)
    cluster.add_gateway("back", others=instance("shop", app))
    upstreams = f'upstreams = [{{ service = "shop", listen = "{LOOPBACK}:{port}" }}]'
    cluster.add_host("front", f'{instance("web", 1)}user = "{os.getuid()}"\n{upstreams}')
    wait_for_status(cluster, "back", "https://shop.test", 200)
    call = ("curl", "--fail", f"http://{LOOPBACK}:{port}")
    processes.wait_until("shop responds", lambda: not processes.run(*call, check=False).returncode)
    return port


@pytest.fixture(scope="module")
def agents(processes, port):
    # The server would end the leases of agents whose clocks stand still.
    processes.kill("meshd")
    stop_clocks(processes)
    return [Callgrind(processes, name) for name in ("back", "front")]


@contextmanager
def http1_client(stream):
    def send():
        connection.request("GET", PATH, headers=headers())
        assert connection.getresponse().read() == BODY

    with closing(HTTPConnection("shop.test")) as connection:
        connection.sock = stream
        yield send


@contextmanager
def http2_client(stream):
    def send():
        pseudo = {":method": "GET", ":scheme": "https", ":authority": "shop.test", ":path": PATH}
        number, events = connection.get_next_available_stream_id(), []
        connection.send_headers(number, list((pseudo | headers()).items()), end_stream=True)
        while not any(isinstance(event, h2.events.StreamEnded) for event in events):
            stream.sendall(connection.data_to_send())
            received = stream.recv(65536)
            assert received, events
            events += connection.receive_data(received)
        assert b"".join(getattr(event, "data", b"") for event in events) == BODY

    connection = h2.connection.H2Connection()
    connection.initiate_connection()
    connection.increment_flow_control_window(1 << 30)
    with stream:
        yield send


def connect(cluster, port, path):
    if path == "mesh":
        return http1_client(socket.create_connection((LOOPBACK, port), 60))
    is_http2 = "HTTP/2" in path
    tls = ssl.create_default_context(cafile=cluster.authority.certificate)
    tls.set_alpn_protocols(["h2" if is_http2 else "http/1.1"])
    plain = socket.create_connection((cluster.addresses["back"], cluster.https), 60)
    stream = tls.wrap_socket(plain, server_hostname="shop.test")
    return http2_client(stream) if is_http2 else http1_client(stream)


def count(calls, kind):
    """Returns the calls of one kind per request."""
    total = 0
    for (caller, callee), number in calls.items():
        # The runtime reads the clock whenever it waits, which depends on the machine's speed.
        is_runtime = kind == "clock reads" and re.match(r"<?(std|tokio)::", caller)
        # A quote and a number mark a recursive call.
        if re.fullmatch(KINDS[kind], callee.partition("'")[0]) and not is_runtime:
            total += number
    return total / REQUESTS


@pytest.mark.parametrize("path", LIMITS)
def test_counts_only_fall(cluster, port, agents, path):
    """The first sample also has the connection's start, so the lowest one counts."""
    involved, samples = agents if path == "mesh" else agents[:1], []
    with connect(cluster, port, path) as send:
        for _ in range(SAMPLES):
            for _ in range(REQUESTS):
                send()
            samples.append(sum((agent.take_calls() for agent in involved), Counter()))
    counts = {kind: min(count(calls, kind) for calls in samples) for kind in KINDS}
    print(path, counts)
    for kind, limit in zip(KINDS, LIMITS[path], strict=True):
        assert 0 < int(counts[kind]) <= limit, kind
