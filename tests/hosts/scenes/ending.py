"""What is left once packages are gone, and the packages of the other kind."""

from fleet import Fleet, expect
from scenes.making import check, unchanged


def back_in(fleet: Fleet) -> None:
    """A host whose agent was purged is taken in again by the playbook for new hosts, which changes nothing a second time."""
    fleet.wants(fixed=None)
    fleet.sh("app-1", "systemctl stop shop; apt-get -qq purge -y mesh-agent")
    fleet.mesh("node remove app-1")
    words = ["--limit", "app-1", "-e", f"mesh_packages={fleet.home}/next"]
    said = fleet.play("add-host.yml", *words)
    expect(said["app-1"]["changed"], f"a new host, and nothing to change: {said}")
    unchanged(fleet, ["app-1"], "add-host.yml", *words)
    fleet.sh("app-1", "systemctl start shop")
    fleet.calls_pass(30)


def purge(fleet: Fleet) -> None:
    """Packages that are removed leave nothing that runs, and what only the operator may remove."""
    fleet.sh("app-1", "systemctl stop shop; apt-get -qq purge -y mesh-agent mesh; ! test -e /var/lib/mesh-agent; ! test -e /var/lib/mesh-net")
    left = fleet.sh("app-1", "pgrep -a mesh || systemctl list-unit-files 'mesh*' --no-legend || true")
    expect(not left.strip(), f"left: {left}")
    units = fleet.sh("app-1", "ls /etc/systemd/system/*.d/*mesh* 2>/dev/null || true")
    expect(not units, f"drop-ins of the mesh are left: {units}")
    filtered = fleet.sh("app-1", "nft list ruleset; ip link")
    expect("DOCKER" in filtered and "mesh" not in filtered, f"left in the packet filter, or gone: {filtered}")
    said = fleet.sh("ctl-3", "apt-get -qq purge -y meshd 2>&1; test -e /var/lib/meshd/server.json")
    expect("kept /var/lib/meshd" in said and "kept /etc/mesh/kek" in said, f"purge does not name what it keeps: {said}")


def by_rpm(fleet: Fleet) -> None:
    """The same host comes back by packages of RPM, which are upgraded without a lost call, and removed."""
    for folder in ("packages", "next"):
        for name in ("mesh", "mesh-agent"):
            file = next((fleet.home / folder).glob(f"{name}-[0-9]*.rpm"))
            fleet.lab("push", "app-1", str(file), f"/root/{folder}-{name}.rpm")
    # its keys are gone: for the mesh it is another host of that name
    fleet.mesh("node remove app-1")
    token = fleet.mesh("token create --node app-1 --service shop --service pages").strip()
    (fleet.home / "token").write_text(token)
    (fleet.home / "token").chmod(0o600)
    fleet.lab("push", "app-1", str(fleet.home / "token"), "/root/token")
    # The database of RPM is empty here: what it would ask for is Debian's.
    fleet.sh("app-1", """
        ! test -e /etc/mesh/agent.toml
        rpm -i --nodeps /root/packages-*.rpm
    """)
    fleet.mesh("join ctl-1:7300 --token-file /root/token", "app-1")
    fleet.wants(fixed=None)
    fleet.sh("app-1", "systemctl enable --now mesh-agent mesh-net; systemctl start shop")
    fleet.calls_pass(30)
    with fleet.calls_go_on():
        before = fleet.sh("app-1", "systemctl show -P MainPID mesh-agent")
        fleet.sh("app-1", "rpm -U --nodeps /root/next-*.rpm")
        expect(fleet.sh("app-1", "systemctl show -P MainPID mesh-agent") != before, "the former process goes on")
    # as `mesh intercept apply` leaves them
    rules, drop_in = "/var/lib/mesh-net/rules.nft", "/etc/systemd/system/shop.service.d/50-mesh-intercept.conf"
    fleet.sh("app-1", f"install -D /dev/null {rules}; install -D /dev/null {drop_in}")
    fleet.sh("app-1", "rpm -e mesh-agent mesh; ! systemctl is-active mesh-agent; ! test -e /usr/bin/mesh")
    fleet.sh("app-1", "grep '^servers' /etc/mesh/agent.toml")
    left = fleet.sh("app-1", f"ls {rules} {drop_in} 2>/dev/null || true")
    expect(not left.strip(), f"rules of interception are left: {left}")


def lintian(fleet: Fleet) -> None:
    """Lintian has found nothing in the packages for Debian."""
    looking = fleet.aside or check(fleet.home / "packages")
    said, _ = looking.communicate(timeout=900)
    expect(looking.returncode == 0, f"lintian: {said}")
