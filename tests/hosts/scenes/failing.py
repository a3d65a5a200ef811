"""What goes wrong: power, cables, disks and clocks."""

import time

from fleet import AGENTS, HOSTS, SERVERS, Fleet, eventually, expect


def without_servers(fleet: Fleet) -> None:
    """Every server is lost, then the hosts lose power: they boot and serve from their disks, in order."""
    with fleet.calls_go_on():
        for host in SERVERS[1:]:
            fleet.lab("kill", host)
        lost = lambda: "mesh server recover" in fleet.mesh("doctor cluster 2>&1 || true")
        eventually("the doctor tells that the majority is lost, and what to do", 10, lost)
        fleet.lab("kill", SERVERS[0])
        time.sleep(3)
    for host in reversed(AGENTS):
        fleet.lab("kill", host)
        fleet.lab("start", host)
        took = fleet.calls_pass(20)
        print(f"    {host} was off; calls passed {took:.1f} s after it had booted")
    # Who calls starts last, and so nothing that it does fails.
    told = fleet.tally()
    expect(not told["failures"], f"calls of an application failed that starts after the mesh: {told['failures']}")
    for host in AGENTS:
        said = fleet.sh(host, "systemctl show -P StatusText mesh-agent").strip()
        expect("stale" in said, f"{host} says {said!r}, expected stale")
        said = fleet.mesh("status 2>&1 || true", host)
        expect(f"{host}, has been stale" in said, f"mesh status says {said!r}, expected stale")
    with fleet.calls_go_on():
        fleet.lab("up", *SERVERS, timeout=400)
        fleet.well(90)


def cut_off(fleet: Fleet) -> None:
    """The leader is cut off from all others: they go on, and it is back with them afterwards."""
    fleet.lead("ctl-2")
    with fleet.calls_go_on():
        fleet.lab("partition", "ctl-2", "all")
        others_go_on(fleet, "ctl-2")


def one_way(fleet: Fleet) -> None:
    """Nothing that the leader sends arrives, though it hears all others: they do the same."""
    fleet.lead("ctl-3")
    before = fleet.term()
    with fleet.calls_go_on():
        fleet.lab("partition", "ctl-3", "all", "oneway")
        others_go_on(fleet, "ctl-3")
    now = fleet.term()
    expect(now - before <= 2, f"terms went from {before} to {now}")


def others_go_on(fleet: Fleet, lost: str) -> None:
    write = lambda: fleet.mesh("token create --role metrics --note cut --timeout 3s")
    eventually("a write passes without the leader", 15, write)
    expect(fleet.leader() != lost, f"{lost} is said to lead")
    fleet.lab("heal")
    fleet.well()


def frozen(fleet: Fleet) -> None:
    """The leader stands still for a while and then goes on as if nothing had been."""
    fleet.lead("ctl-3")
    with fleet.calls_go_on():
        fleet.lab("pause", "ctl-3")
        eventually("another leads", 15, lambda: fleet.leader() != "ctl-3")
        time.sleep(3)
        fleet.lab("resume", "ctl-3")
        fleet.well()


def unplugged(fleet: Fleet) -> None:
    """A host's cable is pulled and put back: it is called again within seconds."""
    fleet.lab("link", "app-2", "down")
    time.sleep(12)
    fleet.lab("link", "app-2", "up")
    took = fleet.calls_pass(15)
    print(f"    called again {took:.1f} s after the cable was back")
    fleet.well()


def full_disk(fleet: Fleet) -> None:
    """A server's disk is full: it ends and says so, the others go on, and with room it is back."""
    fleet.lead("ctl-1")
    fleet.sh("ctl-3", """
        systemctl stop meshd
        cp -a /var/lib/meshd /root/kept
        mount -t tmpfs -o size=$(($(du -sm /root/kept | cut -f1) + 40))m,mode=0700 tmpfs /var/lib/meshd
        chown meshd: /var/lib/meshd
        cp -a /root/kept/. /var/lib/meshd/
        systemctl start meshd
    """)
    try:
        fleet.well()
        with fleet.calls_go_on():
            fleet.sh("ctl-3", "cat /dev/zero >/var/lib/meshd/full || true")

            def ended() -> bool:
                fleet.mesh("token create --role metrics --note full")
                return "status=74" in fleet.sh("ctl-3", "journalctl -u meshd --no-pager")

            eventually("the server ends with 74", 60, ended)
            log = fleet.sh("ctl-3", "journalctl -u meshd -g 'No space left' --no-pager")
            expect("/var/lib/meshd" in log, log)
    finally:
        fleet.sh("ctl-3", """
            systemctl stop meshd
            rm -rf /var/lib/meshd/full /root/kept
            cp -a /var/lib/meshd /root/kept
            umount /var/lib/meshd
            find /var/lib/meshd -mindepth 1 -delete
            cp -a /root/kept/. /var/lib/meshd/
            rm -r /root/kept
            systemctl reset-failed meshd
            systemctl start meshd
        """)
    fleet.well()


def wrong_clock(fleet: Fleet) -> None:
    """A server's clock jumps by an hour: it is named, nothing else happens, and right again it is well."""
    fleet.fake_clocks(HOSTS)
    # With the profile `lan`, a leader that a busy machine stalls for a second would lose an election too.
    for host in SERVERS:
        fleet.sh(host, """
            trap "sed -i '/^profile = /d' /etc/mesh/meshd.toml" EXIT
            sed -i '1i profile = "wan"' /etc/mesh/meshd.toml
            systemctl restart meshd
        """)
        fleet.well()
    named = lambda: "ctl-3: its clock is" in fleet.mesh("status", check=False)
    leader, term = fleet.leader(), fleet.term()
    with fleet.calls_go_on():
        fleet.set_clock(["ctl-3"], 1)
        try:
            eventually("the server is named", 20, named)
        finally:
            fleet.set_clock(["ctl-3"], 0)
        fleet.well()
    expect((fleet.leader(), fleet.term()) == (leader, term), "a clock had another server lead")


def long_off(fleet: Fleet) -> None:
    """All is dark for more than three lives of a certificate, one host for longer than the rest: all come back."""
    for host in HOSTS:
        fleet.lab("kill", host)
    fleet.set_clock(HOSTS, 73)
    fleet.lab("up", *SERVERS, "app-1", timeout=400)
    # Those that are there have new certificates: what comes now is alone with its old ones.
    nodes = lambda: fleet.asked("node show app-1")["node"]["liveness"] == "alive"
    eventually("the servers and app-1 are back", 60, nodes)
    fleet.lab("up", "app-2")
    took = fleet.calls_pass(60)
    print(f"    served {took:.1f} s after the last host had booted")
    fleet.well(90)
