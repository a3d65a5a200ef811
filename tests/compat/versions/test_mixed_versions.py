"""Released binaries, from MESH_OLD_BIN, together with the binaries under test.

An agent of the first release keeps its limits. A request beyond them must get a proper response,
and must not disturb other requests on the link.
"""

import os
import socket
from contextlib import closing
from http.server import ThreadingHTTPServer
from threading import Semaphore, Thread
from typing import NamedTuple

import pytest

from harness.client import TIMEOUT_SECONDS, connect, fetch
from harness.mesh import CALLER, Mesh, NoMesh
from harness.processes import LOOPBACK, Processes
from harness.releases import FIRST_RELEASE, FIXTURES, released_binaries
from harness.servers import start_ntlm_server
from versions.application import LARGE_VALUE, Handler

pytestmark = pytest.mark.skipif(
    not os.environ.get("MESH_OLD_BIN"), reason="MESH_OLD_BIN does not name released binaries"
)

NEW_KEYS = f'trusted_proxies = ["{CALLER}"]\npreserve_header_case = true\nupgrades = ["websocket"]'


class Mix(NamedTuple):
    old: set[str]
    settings: str = ""


MIXES = {
    "old-caller": Mix({"caller"}),
    "old-callee": Mix({"callee"}),
    "old-agents-new-keys": Mix({"caller", "callee"}, NEW_KEYS),
    "old-server": Mix({"server"}),
}


@pytest.fixture(scope="module", params=FIXTURES)
def release(request):
    return request.param


@pytest.fixture(scope="module", params=MIXES)
def mix(request):
    return Mix(set()) if request.config.getoption("direct") else MIXES[request.param]


@pytest.fixture(scope="module")
def limited(release, mix):
    """The agents that have the limits of the first release."""
    return mix.old - {"server"} if release == FIRST_RELEASE else set()


@pytest.fixture(scope="module")
def mixed_mesh(request, tmp_path_factory, binaries, release, mix):
    if request.config.getoption("direct"):
        yield NoMesh()
        return
    old = released_binaries(release)
    parts = {part: old if part in mix.old else binaries for part in ("server", "caller", "callee")}
    with Processes(tmp_path_factory.mktemp("mixed")) as processes:
        yield Mesh(processes, **parts)


@pytest.fixture(scope="module")
def application():
    with ThreadingHTTPServer((LOOPBACK, 0), Handler) as server:
        server.released = Semaphore(0)
        Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def service(mixed_mesh, mix, application):
    if mix.settings:
        # Nobody calls this service. Its key only has to be in the policy that old agents get.
        mixed_mesh.expose("opaque", application.server_port, "tcp", "proxy_protocol = true")
    return mixed_mesh.expose("app", application.server_port, "http", mix.settings)


@pytest.fixture
def port(service, application):
    """Keeps a response unfinished on the link during the test. A broken link would cut it off."""
    with closing(connect(service)) as bystander:
        bystander.request("PUT", "/")
        response = bystander.getresponse()
        assert (response.status, response.read(1)) == (200, b"o")
        yield service
        application.released.release()
        assert response.read() == b"k"
    assert fetch(service) == (200, "ok")


def send_raw(port, request):
    """Returns the connection, read up to the end of the final response's head, and its status."""
    with socket.create_connection((LOOPBACK, port), TIMEOUT_SECONDS) as sock:
        sock.sendall(request)
        stream = sock.makefile("rwb")
    while True:
        status = int(stream.readline().split()[1])
        while stream.readline().strip():
            pass
        if status != 102:
            return stream, status


@pytest.mark.parametrize("target", ["/", "/a//b", "/a%3Db", "/a/./b+c?d=%2F"])
def test_target(port, target):
    assert fetch(port, target) == (200, "ok")


@pytest.mark.parametrize("headers", [{}, {"Expect": "100-continue"}], ids=["plain", "expect"])
def test_upload(port, headers):
    assert fetch(port, method="POST", headers=headers, body="x" * 100_000) == (200, "x" * 100_000)


def test_headers_that_old_agents_drop(port):
    assert fetch(port, headers={"api_key": "1", "X-Forwarded-For": LOOPBACK}) == (200, "ok")


def test_large_request_headers(port, limited):
    response = fetch(port, headers={"X-Large": LARGE_VALUE})
    assert response.status == (431 if limited else 200), response.text


def test_large_response_headers(port, limited):
    response = fetch(port, "/large-headers")
    assert response.status == (502 if limited else 200), response.text


def test_websocket(port):
    upgrade = b"Connection: Upgrade\r\nUpgrade: websocket\r\n"
    stream, status = send_raw(port, b"GET /websocket HTTP/1.1\r\nHost: app\r\n%s\r\n" % upgrade)
    with stream:
        assert status == 101
        stream.write(b"ping\n")
        stream.flush()
        assert stream.readline() == b"ping\n"


def test_many_interim_responses(port, limited):
    stream, status = send_raw(
        port, b"GET /processing HTTP/1.1\r\nHost: app\r\nConnection: close\r\n\r\n"
    )
    with stream:
        body = stream.read()
    # An old callee gives up after eight of them.
    assert status == (502 if "callee" in limited else 200), body


def test_ntlm_login_does_not_leak(mixed_mesh, limited, processes):
    if "callee" in limited:
        pytest.skip("an old callee shares authenticated connections")
    port = mixed_mesh.expose("ntlm", start_ntlm_server(processes), "http")
    login = ("curl", "-sS", "--ntlm", "--user", "CORP\\alice:secret", f"http://{LOOPBACK}:{port}/")
    greeting = processes.run(*login).stdout
    # An old caller does not identify its client connections, so the handshake may fail.
    assert greeting == "hello alice" or "caller" in limited
    assert [fetch(port).status for _ in range(20)] == [401] * 20
