"""Fixtures of the gateway and end-user tests."""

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
