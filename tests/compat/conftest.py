"""Options and fixtures that all compatibility tests share."""

import os
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.mesh import Mesh, NoMesh
from harness.processes import Processes
from harness.releases import FIRST_RELEASE, released_binaries
from harness.servers import start_python


def pytest_addoption(parser):
    parser.addoption(
        "--direct",
        action="store_true",
        help="connect clients straight to the applications, to check the tests themselves",
    )


@pytest.fixture(scope="session")
def binaries():
    """The directory of the binaries under test."""
    if not os.environ.get("MESH_BIN"):
        pytest.exit("MESH_BIN is not set; start these tests with tests/compat/run", returncode=2)
    return Path(os.environ["MESH_BIN"]).resolve()


@pytest.fixture(scope="session")
def first_release():
    """The directory of the binaries of feature level 3."""
    return released_binaries(FIRST_RELEASE)


@pytest.fixture(scope="session")
def mesh(request, tmp_path_factory, binaries):
    if request.config.getoption("direct"):
        yield NoMesh()
        return
    with Processes(tmp_path_factory.mktemp("mesh")) as processes:
        yield Mesh(processes, server=binaries, caller=binaries, callee=binaries)


@pytest.fixture(scope="module")
def processes(request, tmp_path_factory):
    """Runs the programs of one test module, and stops them after its last test."""
    with Processes(tmp_path_factory.mktemp(request.path.stem)) as processes:
        yield processes


@pytest.fixture(scope="module")
def cluster(processes, binaries):
    """A control server without agents."""
    return Cluster(processes, binaries)


@pytest.fixture(scope="module")
def application(processes):
    """The port of an application that describes each request in JSON."""
    return start_python(processes, "reflect")


@pytest.fixture
def service_manager(processes):
    with processes.service_manager():
        yield
