"""A busy agent sends many messages at once, with io_uring and without."""

import ctypes
import os
import socket
from contextlib import ExitStack
from http.client import HTTPResponse
from pathlib import Path

import pytest

from harness.cluster import instance
from harness.processes import LOOPBACK, free_port
from harness.servers import start_nginx

IO_URING_SETUP, SINGLE_ISSUER, DEFER_TASKRUN = 425, 1 << 12, 1 << 13


def kernel_allows_ring():
    parameters = (ctypes.c_uint32 * 30)(0, 0, SINGLE_ISSUER | DEFER_TASKRUN)
    ring = ctypes.CDLL(None).syscall(IO_URING_SETUP, 1, parameters)
    if ring >= 0:
        os.close(ring)
    return ring >= 0


def has_ring(pid):
    info = Path(f"/proc/{pid}/maps").read_text()
    return "[io_uring]" in info


@pytest.mark.parametrize("setting", ["true", "false"])
def test_each_client_gets_its_own_response(cluster, processes, setting):
    back, front, shop, web = (f"{name}-{setting}" for name in ("back", "front", "shop", "web"))
    app, port = start_nginx(processes, "return 200 $request_uri$http_x_fill;"), free_port()
    cluster.apply(shop, f'service.{shop}.protocol = "http"\n[[allow.{shop}]]\nfrom = ["{web}"]')
    upstreams = f'upstreams = [{{ service = "{shop}", listen = "{LOOPBACK}:{port}" }}]'
    cluster.add_host(back, instance(shop, app), f"io_uring = {setting}")
    caller = f'{instance(web, 1)}user = "{os.getuid()}"\n{upstreams}'
    cluster.add_host(front, caller, f"io_uring = {setting}")
    call = ("curl", "--fail", f"http://{LOOPBACK}:{port}")
    processes.wait_until("shop responds", lambda: not processes.run(*call, check=False).returncode)

    with ExitStack() as stack:
        dial = (socket.create_connection((LOOPBACK, port), 60) for _ in range(100))
        clients = [stack.enter_context(client) for client in dial]
        for turn in range(10):
            for number, client in enumerate(clients):
                fill = f"x-fill: {'x' * 50 * number}"
                client.sendall(
                    f"GET /{turn}/{number} HTTP/1.1\r\nhost: a\r\n{fill}\r\n\r\n".encode()
                )
            for number, client in enumerate(clients):
                response = HTTPResponse(client)
                response.begin()
                assert response.read().decode() == f"/{turn}/{number}{'x' * 50 * number}"
    expected = setting == "true" and kernel_allows_ring()
    assert [has_ring(processes.pid(host)) for host in (back, front)] == [expected] * 2
