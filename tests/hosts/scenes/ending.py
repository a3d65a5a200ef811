"""What is left once packages are gone, and the packages of the other kind."""

import re

from fleet import Fleet, eventually, expect
from scenes.making import check, current_packages, unchanged
from scenes.sparing import INTERCEPT, firewall, rules

# Asks the firewall helper for all that an agent can ask. The lab has no IPv6 members that would make the agent do so.
ASK_HELPER = """
import json, socket
def ask(request):
    helper = socket.socket(socket.AF_UNIX)
    helper.connect("/run/mesh-firewall.sock")
    helper.sendall(json.dumps(request).encode() + b"\\n")
    response = helper.makefile().readline()
    assert "ok" in response.lower(), response
    return helper
# Each open connection takes another queue, and so adds another rule.
held = [ask({"hold": [["127.0.0.9", 7070, 7070], ["::1", 7070, 7070]]}) for _ in range(2)]
ask({"stamp": [65534]})
ask({"down": []})
"""
# A kernel with nft_queue needs no such rule, but its removal is to be tested there too.
ADD_HOLD_RULES = """
if nft list table inet mesh_handshakes | grep -q queue; then
    rule='-t mangle -I INPUT -i lo -p tcp --tcp-flags SYN,ACK SYN,ACK'
    iptables $rule -m ttl --ttl-eq 213 -j NFQUEUE --queue-num 28000 --queue-bypass
    ip6tables $rule -m hl --hl-eq 213 -j NFQUEUE --queue-num 28000 --queue-bypass
fi
"""
TABLES = ("mesh", "mesh_virtual_ips", "mesh_keep", "mesh_members", "mesh_handshakes", "mesh_callers")


def add_all_rules(fleet: Fleet) -> str:
    """Has the mesh put each kind of its rules into the packet filter of app-1; the rules of others."""
    others = re.sub(r"(?ms)^table inet mesh .*?^}\n", "", firewall(fleet, "app-1"))
    fleet.sh("app-1", f"{INTERCEPT}mesh intercept apply")
    fleet.sh("app-1", f"runuser -u mesh-agent -- python3 - <<'END'{ASK_HELPER}END{ADD_HOLD_RULES}")
    for table in TABLES:
        eventually(f"the table {table} exists", 10, lambda: f" {table}\n" in fleet.sh("app-1", "nft list tables"))
    for program in ("iptables", "ip6tables"):
        listed = fleet.sh("app-1", f"{program} -t mangle -S INPUT")
        expect("NFQUEUE" in listed, f"{program} has no rule of the mesh: {listed}")
    now = rules(fleet, "app-1")
    expect(now.startswith(others), f"the rules of others have changed from {others} to {now}")
    return others


def only_rules_of_others(fleet: Fleet, others: str) -> None:
    left = fleet.sh("app-1", "nft --stateless list ruleset")
    expect("DOCKER" in left and left == others, f"expected only these rules: {others}\nfound: {left}")
    left = fleet.sh("app-1", "iptables-legacy-save; ip6tables-legacy-save; ip link")
    expect(not re.search(r"NFQUEUE|mesh", left), f"left: {left}")


def back_in(fleet: Fleet) -> None:
    """A host whose agent was purged is taken in again by the playbook for new hosts, which changes nothing a second time."""
    fleet.wants(fixed=None)
    fleet.sh("app-1", "systemctl stop shop; apt-get -qq purge -y mesh-agent")
    fleet.mesh("node remove app-1")
    words = ["--limit", "app-1", *current_packages(fleet)]
    said = fleet.play("add-host.yml", *words)
    expect(said["app-1"]["changed"], f"a new host, and nothing to change: {said}")
    unchanged(fleet, ["app-1"], "add-host.yml", *words)
    fleet.sh("app-1", "systemctl start shop")
    fleet.calls_pass(30)


def purge(fleet: Fleet) -> None:
    """Packages that are removed leave nothing that runs, and what only the operator may remove."""
    others = add_all_rules(fleet)
    fleet.sh("app-1", "systemctl stop shop; apt-get -qq remove -y mesh-agent")
    only_rules_of_others(fleet, others)
    fleet.sh("app-1", "apt-get -qq purge -y mesh-agent mesh; test ! -e /var/lib/mesh-agent; test ! -e /var/lib/mesh-net")
    left = fleet.sh("app-1", "pgrep -a mesh || systemctl list-unit-files 'mesh*' --no-legend || true")
    expect(not left.strip(), f"left: {left}")
    units = fleet.sh("app-1", "ls /etc/systemd/system/*.d/*mesh* 2>/dev/null || true")
    expect(not units, f"drop-ins of the mesh are left: {units}")
    only_rules_of_others(fleet, others)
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
        test ! -e /etc/mesh/agent.toml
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
    others = add_all_rules(fleet)
    # as `mesh intercept apply` leaves them
    rules, drop_in = "/var/lib/mesh-net/rules.nft", "/etc/systemd/system/shop.service.d/50-mesh-intercept.conf"
    fleet.sh("app-1", f"test -e {rules}; install -D /dev/null {drop_in}")
    fleet.sh("app-1", "rpm -e mesh-agent mesh; test ! -e /usr/bin/mesh; ! systemctl is-active mesh-agent")
    only_rules_of_others(fleet, others)
    fleet.sh("app-1", "grep '^servers' /etc/mesh/agent.toml")
    left = fleet.sh("app-1", f"ls {rules} {drop_in} 2>/dev/null || true")
    expect(not left.strip(), f"rules of interception are left: {left}")


def lintian(fleet: Fleet) -> None:
    """Lintian has found nothing in the packages for Debian."""
    looking = fleet.aside or check(fleet.home / "packages")
    said, _ = looking.communicate(timeout=900)
    expect(looking.returncode == 0, f"lintian: {said}")
