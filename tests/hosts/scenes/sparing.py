"""Interception on hosts that have a packet filter of their own."""

import re
import time

from fleet import Fleet, eventually, expect

# What a container runtime and a careful admin have there, from the start of the host on.
FIREWALL = """#!/usr/sbin/nft -f
flush ruleset
table ip nat {
    chain DOCKER {
        iifname "docker0" return
        tcp dport 8443 dnat to 172.17.0.2:443
    }
    chain PREROUTING {
        type nat hook prerouting priority dstnat; policy accept;
        fib daddr type local jump DOCKER
    }
    chain OUTPUT {
        type nat hook output priority -100; policy accept;
        ip daddr != 127.0.0.0/8 fib daddr type local jump DOCKER
    }
    chain POSTROUTING {
        type nat hook postrouting priority srcnat; policy accept;
        oifname != "docker0" ip saddr 172.17.0.0/16 masquerade
    }
}
table inet firewall {
    set friends {
        type ipv4_addr
        flags interval
        elements = { 10.77.0.0/24 }
    }
    chain input {
        type filter hook input priority filter; policy drop;
        ct state established,related accept
        iif "lo" accept
        meta l4proto ipv6-icmp accept
        ip saddr @friends accept
    }
}
"""


def rules(fleet: Fleet, host: str) -> str:
    # These tables have their own units, which are independent of `mesh intercept`.
    return re.sub(r"(?ms)^table (ip6? mangle|\w+ mesh_\w+) .*?^}\n", "", fleet.sh(host, "nft list ruleset"))


def firewall(fleet: Fleet, host: str) -> str:
    """Gives a host the rules above; what nftables makes of them."""
    (fleet.home / "nftables.conf").write_text(FIREWALL)
    fleet.lab("push", host, str(fleet.home / "nftables.conf"), "/etc/nftables.conf")
    fleet.sh(host, "systemctl enable --now nftables; systemctl reload nftables")
    # The reload flushes the rule for virtual IPs, and systemctl returns before it is restored.
    pending = "systemctl list-jobs --no-legend mesh-net.service mesh-virtual-ips.service"
    eventually("the mesh's units have reloaded", 15, lambda: not fleet.sh(host, pending))
    restored = time.time()
    eventually("the tally includes the reload", 15, lambda: fleet.tally()["at"] > restored)
    fleet.calls_pass(30)
    return rules(fleet, host)


def intercepted(fleet: Fleet) -> None:
    """An application that dials a fixed address is on the mesh, and the rules of others stay as they are."""
    fleet.wants(fixed=None)
    fleet.sh("app-1", "mesh intercept undo")
    before = firewall(fleet, "app-1")
    expect("DOCKER" in before and "mesh" not in before, before)
    pages = f"{fleet.address('app-2')}:8081"
    fleet.sh("app-1", """
        printf '%s\\n' 'units = ["shop.service"]' 'to = ["10.77.0.0/24"]' 'ports = [8081, 5432]' >/etc/mesh/intercept.toml
    """)
    with fleet.calls_go_on():
        for _ in range(2):
            fleet.sh("app-1", "mesh intercept apply")
            now = rules(fleet, "app-1")
            expect(now.startswith(before) and "table inet mesh" in now, f"expected these rules first: {before}\n{now}")
            fleet.sh("app-1", "mesh intercept undo")
            expect(rules(fleet, "app-1") == before, "the rules of others are not as they were")
        fleet.sh("app-1", "mesh intercept apply; mesh intercept verify")
        fleet.wants(fixed=pages)
        time.sleep(2)
    # nginx and PostgreSQL listen on the loopback of their host: without the mesh nobody answers there.
    fleet.calls_pass(5)
    # Both empty the whole packet filter first. Ours comes back after it.
    for how in ("restart", "reload"):
        fleet.sh("app-1", f"systemctl {how} nftables")
        eventually(f"the rules are back after a {how}", 5, lambda: fleet.sh("app-1", "mesh intercept verify"))
        eventually("virtual IPs are redirected again", 5, lambda: fleet.sh("app-1", "nft list table ip mesh_virtual_ips"))
        fleet.calls_pass(5)
    # Who has another packet filter stops that service: the mesh has nothing to do with it.
    fleet.sh("app-1", "systemctl stop nftables")
    eventually("the rules outlive that service", 10, lambda: fleet.sh("app-1", "mesh intercept verify"))
    named = fleet.sh("app-1", "resolvectl query --cache=no pages.mesh")
    expect("127." in named, f"names are gone: {named}")
    fleet.sh("app-1", "systemctl start nftables")
    eventually("the rules are back", 5, lambda: fleet.sh("app-1", "mesh intercept verify"))
    fleet.calls_pass(5)


def locked_out(fleet: Fleet) -> None:
    """Rules by which the operator's next login would fail are taken back, as he cannot confirm them."""
    before = rules(fleet, "app-2")
    door = "-o ConnectTimeout=10 -p 2222".split()
    fleet.sh("app-2", """
        printf 'Port 22\\nPort 2222\\n' >/etc/ssh/sshd_config.d/door.conf
        systemctl restart ssh
        printf '%s\\n' '[instance.door]' 'service = "door"' 'port = 2222' 'plaintext = "strict"' \\
            >/etc/mesh/services.d/door.toml
    """)
    try:
        login = lambda *words, check=True: fleet.lab("ssh", "app-2", *door, *words, check=check)
        login("true")
        login("mesh", "intercept", "apply", "--confirm", "10s")
        expect(login("true", check=False).returncode, "the rules do not close the port: this shows nothing")
        eventually("the rules are taken back", 60, lambda: rules(fleet, "app-2") == before)
        is_closed = lambda: re.search(r"dport .*\b2222\b", fleet.sh("app-2", "nft list ruleset"))
        eventually("their copy in mesh_keep follows", 30, lambda: not is_closed())
        login("true")
    finally:
        fleet.sh("app-2", """
            rm -f /etc/mesh/services.d/door.toml /etc/ssh/sshd_config.d/door.conf
            systemctl restart ssh
        """)
    fleet.well()
