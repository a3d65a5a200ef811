"""Interception on hosts that have a packet filter of their own."""

import re
import time

from fleet import SLOWER, Fleet, eventually, expect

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
table ip mangle {
    chain INPUT {
        type filter hook input priority mangle; policy accept;
        iifname "docker0" accept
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
INTERCEPT = """
    printf '%s\\n' 'units = ["shop.service"]' 'to = ["10.77.0.0/24"]' 'ports = [8081, 5432]' >/etc/mesh/intercept.toml
"""
# The one rule that the mesh adds to a table of others, on a kernel without nft_queue, as nft lists it.
HOLD_RULE = r'(?m)^\t\tiifname "lo" .*(?:ttl|hoplimit) 213 .*queue .*2800\d.*\n'


def rules(fleet: Fleet, host: str) -> str:
    # These tables have their own units, which are independent of `mesh intercept`.
    listed = re.sub(r"(?ms)^table \w+ mesh_\w+ .*?^}\n", "", fleet.sh(host, "nft --stateless list ruleset"))
    # So is HOLD_RULE, which the agent adds for clustered services. The rest of `mangle` is compared.
    return re.sub(HOLD_RULE, "", listed)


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


def intercepting(fleet: Fleet) -> None:
    """app-1 gets the firewall and the interception that `intercepted` leaves behind."""
    firewall(fleet, "app-1")
    fleet.sh("app-1", f"{INTERCEPT}mesh intercept apply")
    fleet.wants(fixed=f"{fleet.address('app-2')}:8081")
    fleet.calls_pass(5)


def intercepted(fleet: Fleet) -> None:
    """An application that dials a fixed address is on the mesh, and the rules of others stay as they are."""
    fleet.wants(fixed=None)
    fleet.sh("app-1", "mesh intercept undo")
    before = firewall(fleet, "app-1")
    expect("DOCKER" in before and "mangle" in before and "mesh" not in before, before)
    pages = f"{fleet.address('app-2')}:8081"
    fleet.sh("app-1", INTERCEPT)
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
    fleet.sh("app-1", "systemctl restart mesh-net; mesh intercept verify")
    expect("the rules stay active" in fleet.sh("app-1", "journalctl -u mesh-net -n 20"), "the rules were removed")
    # While both restart, only the copy of the rules is left.
    chains = "nft list table inet mesh_keep | grep 'chain copy_0_'"
    eventually("the rules have their copy", 30, lambda: fleet.sh("app-1", chains))
    kept = fleet.sh("app-1", chains)
    during = fleet.sh("app-1", f"""
        mkdir -p /run/systemd/system/mesh-net.service.d
        printf '[Service]\\nExecStartPre=sleep 4\\n' >/run/systemd/system/mesh-net.service.d/slow.conf
        systemctl daemon-reload; systemctl restart --no-block nftables mesh-net; sleep 3
        {chains}
        rm -r /run/systemd/system/mesh-net.service.d; systemctl start mesh-net; systemctl daemon-reload
    """)
    expect(during == kept, f"the copy changed during the restart:\n{kept}\n{during}")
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
        # A slow machine may need more than 10 s to try a login, so that is done during a longer trial.
        login("mesh", "intercept", "apply", "--confirm", "10m")
        expect(login("true", check=False).returncode, "the rules do not close the port: this shows nothing")
        fleet.sh("app-2", "mesh intercept apply --confirm 10s")
        eventually("the rules are taken back", 20, lambda: rules(fleet, "app-2") == before)
        timed_at(fleet, "app-2", 10)
        is_closed = lambda: re.search(r"dport .*\b2222\b", fleet.sh("app-2", "nft list ruleset"))
        eventually("their copy in mesh_keep follows", 30, lambda: not is_closed())
        login("true")
    finally:
        fleet.sh("app-2", """
            rm -f /etc/mesh/services.d/door.toml /etc/ssh/sshd_config.d/door.conf
            systemctl restart ssh
            if test -e /var/lib/mesh-net/trial.nft; then mesh intercept undo; fi
        """)
    fleet.well()


def timed_at(fleet: Fleet, host: str, seconds: int) -> None:
    """The watchdog of the last trial was set to `seconds`, and waited that long. The times are the host's own."""
    started = fleet.sh(host, 'journalctl -o cat -u "mesh-intercept-$(cat /var/lib/mesh-net/guard)"')
    expect(f" {seconds * 1000}ms" in started, f"the watchdog was not set to {seconds} s: {started}")
    # The watchdog writes `guard` before it starts its timer, and deletes `trial.nft` after the rollback.
    stamps = lambda: fleet.sh(host, "cd /var/lib/mesh-net; test ! -e trial.nft; stat -c %.3Y guard .")
    began, ended = map(float, eventually("the trial has ended", 10, stamps).split())
    print(f"    the rules were taken back after {ended - began:.2f} s")
    # File times are exact to a clock tick. Beyond the timer, the span holds only one run of nft.
    expect(seconds - 0.05 <= ended - began < seconds * SLOWER, f"the trial lasted {ended - began:.2f} s, not {seconds} s")
