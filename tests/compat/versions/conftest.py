"""Recordings of the releases, unpacked for the binaries under test."""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.releases import FIXTURES, released_binaries
from versions.deployment import Deployment, deploy
from versions.make_fixture import record


@pytest.fixture(params=["stored", *["live"] * ("MESH_OLD_BIN" in os.environ)])
def archive(
    request: pytest.FixtureRequest, release: str, tmp_path_factory: pytest.TempPathFactory
) -> Path:
    """The release's fixture, and also a new recording if its binaries are available."""
    if request.param == "stored":
        return FIXTURES[release]
    path = tmp_path_factory.getbasetemp() / f"live-{release}.tar.gz"
    if not path.exists():
        record(released_binaries(release), path)
    return path


@pytest.fixture
def upgraded(
    archive: Path, binaries: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Deployment]:
    """The unpacked archive, with the binaries under test. No process of the mesh runs yet."""
    with deploy(tmp_path_factory.mktemp("upgraded"), binaries) as mesh:
        mesh.unpack(archive)
        clock = clock_at(mesh.expected["time"] + 60)
        for one in (mesh, mesh.peer):
            one.processes.env.update(clock)
        yield mesh


def clock_at(moment: int) -> dict[str, str]:
    """An environment that sets the wall clock, because certificates, tokens and flows expire."""
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        missing = pytest.fail if os.environ.get("MESH_TESTS_REQUIRE") == "all" else pytest.skip
        missing("libfaketime is not installed (Debian package: faketime)")
    return {
        "LD_PRELOAD": str(library),
        "FAKETIME": f"{moment - int(time.time()):+d}",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_DISABLE_SHM": "1",
        "NO_FAKE_STAT": "1",
    }
