"""A fleet that the previous release's packages and playbooks set up is upgraded to this one."""

import os
import shutil
from pathlib import Path

from fleet import AGENTS, HERE, HOSTS, ROOT, TARGET, Fleet, eventually, expect, run

from scenes.making import FIRST, applications, next_packages

VERSION, COMMIT, LEVEL = "0.1.3", "f5debad2", 6


def released(fleet: Fleet) -> None:
    """The previous release builds its own packages, and its playbook installs them."""
    tree = fleet.home / "released"
    shutil.rmtree(tree, ignore_errors=True)
    tree.mkdir()
    run(["git", "-C", ROOT, "archive", "--output", tree / "source.tar", COMMIT])
    run(["tar", "--extract", "--file", "source.tar"], cwd=tree)
    binaries = Path(os.environ.get("MESH_OLD_BIN", TARGET / "released/debug")) / VERSION
    options = {"BINARIES": str(binaries), "OUT": str(tree / "packages"), "COMPRESS": "fast"}
    options["SOURCE_DATE_EPOCH"] = run(
        ["git", "-C", ROOT, "log", "-1", "--format=%ct", COMMIT]
    ).stdout.strip()
    run([tree / "packaging/build", "deb"], 400, env=os.environ | options)
    next_packages(fleet)

    fleet.up()
    applications(fleet)
    fleet.play(str(tree / "ansible/bootstrap.yml"), "-e", f"mesh_packages={tree}/packages")
    fleet.lab("push", "ctl-1", str(HERE / "policy.toml"), "/root/policy.toml")
    fleet.mesh("apply /root/policy.toml && mesh wait")
    eventually("the mesh is at that release's level", 30, lambda: feature_level(fleet) == LEVEL)


def released_rules(fleet: Fleet) -> None:
    """The previous release intercepts calls to a fixed address, and saves a backup."""
    rules = 'units = ["shop.service"]\nto = ["10.77.0.0/24"]\nports = [8081, 5432]\n'
    fleet.sh("app-1", f"cat >/etc/mesh/intercept.toml <<'END'\n{rules}END\nmesh intercept apply")
    fleet.wants(fixed=f"{fleet.address('app-2')}:8081")
    fleet.calls_pass(30)
    fleet.mesh("snapshot save /root/released.snap")


def upgraded(fleet: Fleet) -> None:
    """The level rises, and the rules and the backup of the previous release still work."""
    eventually("the feature level rises", 30, lambda: feature_level(fleet) > LEVEL)
    for host in AGENTS:
        version = fleet.sh(host, "mesh-agent --version")
        expect(FIRST in version, f"{host} has {version}")
    fleet.sh("app-1", "mesh agent intercept verify")
    with fleet.calls_go_on():
        fleet.mesh("server snapshot restore /root/released.snap --yes")
        fleet.well()


def rebooted(fleet: Fleet) -> None:
    """The upgraded hosts come back from a reboot."""
    for action in ("stop", "start"):
        for host in HOSTS:
            fleet.lab(action, host)
    fleet.well(120)
    fleet.calls_pass(60)


def feature_level(fleet: Fleet) -> int:
    return fleet.asked("status", check=False)["status"]["feature_level"]
