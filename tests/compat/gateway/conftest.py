"""Fixtures of the gateway and end-user tests."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness.cluster import Cluster
from harness.servers import start_python


@pytest.fixture(scope="module")
def cluster(processes, binaries):
    """A control server without agents."""
    return Cluster(processes, binaries)


@pytest.fixture(scope="module")
def application(processes):
    """The port of an application that describes each request in JSON."""
    return start_python(processes, "reflect")


@pytest.fixture
def service_manager(processes, monkeypatch):
    """Receives the sd_notify messages of new processes, without which there is no hot restart."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, ThreadPoolExecutor() as pool:
        manager.bind(str(processes.directory / "notify"))
        monkeypatch.setitem(processes.env, "NOTIFY_SOCKET", manager.getsockname())
        pool.submit(list, iter(lambda: manager.recv(4096), b""))
        yield
        manager.shutdown(socket.SHUT_RD)
