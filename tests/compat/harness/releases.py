"""The releases that the binaries under test must be compatible with."""

import os
from pathlib import Path

import pytest

FIRST_RELEASE = "0.1.0"

FIXTURES = {
    path.name.removesuffix(".tar.gz"): path
    for path in sorted((Path(__file__).parent.parent / "versions/fixtures").glob("*.tar.gz"))
}
"""What each release has stored, by its version."""

assert FIRST_RELEASE in FIXTURES, "versions/fixtures lacks the first release"


def released_binaries(version: str) -> Path:
    """Returns the directory that tests/compat/build-released made, or skips the test."""
    if not os.environ.get("MESH_OLD_BIN"):
        pytest.skip("MESH_OLD_BIN does not name released binaries")
    directory = Path(os.environ["MESH_OLD_BIN"]).resolve() / version
    assert directory.is_dir(), f"{directory} is missing; run tests/compat/build-released"
    return directory
