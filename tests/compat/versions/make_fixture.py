"""Records a deployment of released binaries for test_upgrade.py.

    tests/compat/run fixture RELEASED_BIN tests/compat/versions/fixtures/VERSION.tar.gz

Add an archive for each release, and never replace one. Its keys and tokens protect nothing.
"""

import argparse
import tempfile
from pathlib import Path

from versions.deployment import deploy


def record(binaries: Path, archive: Path) -> None:
    with tempfile.TemporaryDirectory() as home, deploy(Path(home), binaries) as deployment:
        deployment.record()
        options = ("--exclude=./*.log", "--owner=0", "--group=0", "--numeric-owner")
        deployment.processes.run("tar", *options, "-czf", archive, ".")


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests/compat/run fixture")
    parser.add_argument("binaries", type=Path, help="directory with mesh, meshd and mesh-agent")
    parser.add_argument("archive", type=Path, help="the .tar.gz file to create")
    arguments = parser.parse_args()
    if arguments.archive.exists():
        parser.error(f"{arguments.archive} exists, and a fixture is never replaced")
    record(arguments.binaries.resolve(), arguments.archive.resolve())


if __name__ == "__main__":
    main()
