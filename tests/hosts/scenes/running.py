"""What operators do on a good day, under load."""

import contextlib
import json
import shutil
import time

from fleet import AGENTS, HOSTS, SERVERS, SHORT, Fleet, eventually, expect
from scenes.making import NEXT, current_packages, unchanged, written

# Further calls a second, beside the WebSockets and the streams of TCP.
RATE = 40 if SHORT else 1000
# How long an agent that restarts lets streams go on (`limits.drain`), less what clocks and pauses take.
DRAIN = 4.5
WATCHDOG = "/etc/systemd/system/mesh-agent.service.d/soon.conf"


def upgrade(fleet: Fleet) -> None:
    """Hosts are upgraded one by one, the leader last of the servers: no call fails, and not even a stream ends."""
    before = {host: process(fleet, host) for host in HOSTS}
    with fleet.calls_go_on(RATE):
        fleet.play("upgrade.yml", "-e", f"mesh_packages={fleet.home}/next")
    same = [host for host in HOSTS if process(fleet, host) == before[host]]
    expect(not same, f"the former processes still run on {same}")
    versions = {host: installed(fleet, host, "mesh-agent" if host in AGENTS else "meshd") for host in HOSTS}
    expect(set(versions.values()) == {f"{NEXT}-1"}, f"installed: {versions}")
    once_more(fleet)
    fleet.well()


def once_more(fleet: Fleet) -> None:
    """Another upgrade has nothing to change, but fails on a host whose program would not start, though its agent still serves."""
    with damaged(fleet, "app-2", "/usr/bin/mesh-agent", "cp --remove-destination /bin/false /usr/bin/mesh-agent"):
        said = fleet.play("upgrade.yml", "--limit", "ctl-1,app-2", "-e", f"mesh_packages={fleet.home}/next", check=False)
        told = (fleet.home / "upgrade.yml.log").read_text()
        failed = [host for host, count in said.items() if count["failed"]]
        expect(set(said) == {"ctl-1", "app-2"} and failed == ["app-2"], f"went over {sorted(said)} and failed on {failed}: {told[-3000:]}")
        expect("this process keeps serving" in told, f"the reason is not told: {told[-3000:]}")
        changed = [host for host, count in said.items() if count["changed"] and host not in failed]
        expect(not changed, f"changed {changed}")


@contextlib.contextmanager
def damaged(fleet: Fleet, host: str, file: str, damage: str):
    """Makes reloads of an agent fail, by a command that replaces one of its files. `mesh status` must report a failed reload until one succeeds."""
    fleet.sh(host, f"ln {file} {file}.kept")
    try:
        try:
            fleet.sh(host, damage)
            yield
        finally:
            fleet.sh(host, f"rm -f {file}; mv {file}.kept {file}")
        eventually("the failed reload is reported", 30, lambda: f"{host}: its last reload failed" in fleet.mesh("status", check=False))
    finally:
        fleet.sh(host, "systemctl reload mesh-agent")


def process(fleet: Fleet, host: str) -> str:
    """That of the host's daemon."""
    return fleet.sh(host, f"systemctl show -P MainPID {'meshd' if host in SERVERS else 'mesh-agent'}").strip()


def installed(fleet: Fleet, host: str, package: str) -> str:
    return fleet.sh(host, f"dpkg-query -W -f '${{Version}}' {package}")


def restart(fleet: Fleet) -> None:
    """Agents are restarted under load: connections wait, none is refused, and streams have the drain to end."""
    for host in AGENTS:
        with fleet.calls_go_on(RATE, streams_last=DRAIN):
            # Names are asked for all the while, and none is taken from where systemd-resolved keeps them.
            said = fleet.sh(host, """
                ask() { resolvectl query --cache=no pages.mesh || echo lost; }
                look() { until test -e /run/restarted; do ask; sleep 0.05; done; ask; }
                rm -f /run/restarted; ask 2>&1; look 2>&1 &
                trap 'touch /run/restarted; wait' EXIT
                systemctl restart mesh-agent
            """)
        answers = said.count("pages.mesh: 127.")
        expect("lost" not in said and answers > 2, f"names were lost on {host}: {said[-2000:]}")
        print(f"    {answers} queries for a name were answered")
        fleet.calls_pass(10)


def hang(fleet: Fleet) -> None:
    """Agents hang, that of the callers and that of who is called, and the watchdog kills them: what was under way is lost, and nobody is refused."""
    for host in AGENTS:
        # A process keeps the timeout that it was started with, so only this one has the short one.
        fleet.sh(host, f"""
            trap 'rm {WATCHDOG}; systemctl daemon-reload' EXIT
            printf '[Service]\\nWatchdogSec=5\\n' | install -D -m 644 /dev/stdin {WATCHDOG}
            systemctl daemon-reload; systemctl restart mesh-agent
        """)
        fleet.calls_pass(10)
        try:
            fleet.wants(rate=RATE)
            killed(fleet, host)
        finally:
            fleet.wants(rate=0)
    fleet.well()


def killed(fleet: Fleet, host: str) -> None:
    """Stops the agent of a host until its watchdog kills it."""
    before = fleet.more_calls()["at"]
    fleet.sh(host, "systemctl kill --kill-whom=main -s STOP mesh-agent")

    def logged(text: str) -> float:
        line = f"journalctl -u mesh-agent -g '{text}' -n 1 -o json --no-pager"
        since = lambda: float(json.loads(fleet.sh(host, line))["__REALTIME_TIMESTAMP"]) / 1e6
        return eventually(f"systemd logs {text!r}", 10, lambda: (at := since()) > before and at)

    killed = logged("Watchdog timeout")
    # The process can take a while to die. By this message its connections are closed, and the next has not started.
    gone = logged("Scheduled restart job")
    served = lambda: next((first for last, first in fleet.tally()["gaps"] if last < killed < first), None)
    took = eventually("calls are served", 5, served) - killed
    print(f"    calls were served {took:.2f} s after the agent of {host} was killed")
    fleet.calls_pass(5)
    failures = [one for one in fleet.tally()["failures"] if one[0] > before]
    refused = [one for one in failures if "refused" in one[2].lower()]
    expect(not refused, f"refused: {refused}")
    later = [one for one in failures if one[0] > gone]
    expect(not later, f"began after the agent was gone at {gone:.3f}, and failed: {later}")


def reload(fleet: Fleet) -> None:
    """Another process takes over from an agent under load, and nobody notices; one that could not serve does not."""
    before = {host: process(fleet, host) for host in AGENTS}
    with fleet.calls_go_on(RATE):
        fleet.sh("app-1", "systemctl reload mesh-agent")
        # As needrestart does after the update of a library.
        fleet.sh("app-2", "/etc/needrestart/restart.d/mesh-agent.service")
        expect(process(fleet, "app-2") != before["app-2"], "needrestart's hook keeps the process")
        # As an upgrade does: the package tells the agent by itself.
        package = next((fleet.home / "next").glob("mesh-agent_*.deb"))
        fleet.lab("push", "app-2", str(package), "/root/mesh-agent.deb")
        fleet.sh("app-2", "dpkg -i /root/mesh-agent.deb")
        now = {host: process(fleet, host) for host in AGENTS}
        expect(all(now[host] != before[host] for host in AGENTS), f"the former processes go on: {now}")
        programs = {host: fleet.sh(host, f"readlink /proc/{now[host]}/exe").strip() for host in AGENTS}
        expect(set(programs.values()) == {"/usr/bin/mesh-agent"}, f"what runs: {programs}")
        with damaged(fleet, "app-1", "/etc/mesh/agent.toml", "sed -i '1i colour = 1' /etc/mesh/agent.toml"):
            said = fleet.sh("app-1", "if systemctl reload mesh-agent; then echo reloaded; fi")
            expect("reloaded" not in said, "an invalid agent.toml was loaded")
            errors = lambda: fleet.sh("app-1", "journalctl -u mesh-agent -p err -n 3 --no-pager")
            eventually("the reason is logged", 10, lambda: 'unknown key "colour"' in errors())
            expect(process(fleet, "app-1") == now["app-1"], "the agent was replaced by one that cannot serve")
    for host in AGENTS:
        log = fleet.sh(host, "journalctl -u mesh-agent --no-pager")
        expect("reception only permitted" not in log, f"a former process on {host} speaks for the unit")
    fleet.well()


def rolling(fleet: Fleet) -> None:
    """A service with two instances is restarted one by one under load; then one of them leaves the mesh again."""
    fleet.sh("app-1", "systemctl start nginx")
    before = written(fleet, "app-1")
    fleet.sh("app-1", "mesh service adopt nginx --service pages")
    both = lambda: [one["spec"]["health"] for one in fleet.asked("service show pages")["instances"]] == ["passing"] * 2
    try:
        eventually("both are in service", 15, both)
        withdrawn(fleet, both)
        with fleet.calls_go_on(RATE):
            for host in AGENTS:
                fleet.sh(host, "systemctl restart nginx")
                eventually(f"nginx on {host} is back in service", 15, both)
            drained(fleet)
            fleet.sh("app-1", "systemctl stop nginx")
            gone = lambda: "its unit stops" in fleet.sh("app-1", "mesh service list")
            eventually("who stopped is out of service", 1, gone)
            fleet.sh("app-1", "mesh service adopt nginx --undo")
    except Exception:
        fleet.sh("app-1", "systemctl stop nginx; mesh service adopt nginx --undo", check=False)
        fleet.mesh("node undrain app-1", check=False)
        raise
    expect(written(fleet, "app-1") == before, "something is left, or gone, where nginx was let go")
    fleet.well()


def drained(fleet: Fleet) -> None:
    """A host that is drained gets no call any more, and calls again once it is let back."""
    answered = lambda: int(fleet.sh("app-1", "grep -vc mesh /var/log/nginx/access.log || true"))
    before = answered()
    eventually("both hosts are called", 5, lambda: answered() > before)
    fleet.mesh("node drain app-1 --reason disk && mesh wait")
    fleet.more_calls()
    before = answered()
    time.sleep(2)
    fleet.more_calls()
    expect(answered() == before, f"{answered() - before} calls came to a drained host")
    fleet.mesh("node undrain app-1 && mesh wait")
    eventually("it is called again", 5, lambda: answered() > before)


def withdrawn(fleet: Fleet, both) -> None:
    """The servers withdraw an instance whose unit died: no command of the unit drains it first."""
    fleet.sh("app-1", "systemctl kill --signal=KILL nginx")
    died = time.monotonic()
    eventually("who died is called no more", 1, lambda: not both())
    took = time.monotonic() - died
    fleet.sh("app-1", "systemctl reset-failed nginx; systemctl start nginx")
    eventually("both are in service again", 15, both)
    print(f"    servers knew {took:.2f} s after a unit had died")


def looked_at(fleet: Fleet) -> None:
    """`mesh doctor` finds nothing wrong on any host, and a proposal for a host is good as it is."""
    for host in HOSTS:
        findings = json.loads(fleet.mesh("doctor --output=json", host, check=False))["findings"]
        wrong = [one for one in findings if one["verdict"] == "fail"]
        expect(findings and not wrong, f"{host}: {wrong or 'nothing was looked at'}")
    fleet.sh("app-2", "setpriv --reuid 65534 --clear-groups mesh doctor host")
    found = fleet.sh("app-2", "mesh adopt --minutes 0 | tee /root/found | mesh lint - >&2; cat /root/found")
    expect("host.toml" in found and "[instance." not in found, f"declared units are proposed again: {found}")


def operate(fleet: Fleet) -> None:
    """The other playbooks do what they say, without a failed call."""
    shutil.rmtree(fleet.home / "backups", ignore_errors=True)
    with fleet.calls_go_on():
        unchanged(fleet, ["app-1", "ctl-1"], "bootstrap.yml upgrade.yml", "--check", "--limit", "ctl-1,app-1", *current_packages(fleet))
        said = fleet.play("backup.yml drain.yml rotate-root.yml", "--check", "--limit", "ctl-1,app-1", "-e", "mesh_reason=disk")
        expect(said and not any(count["failed"] for count in said.values()), f"checked: {said}")
        fleet.play("backup.yml", "-e", f"mesh_backups={fleet.home}/backups")
        kept = list((fleet.home / "backups").glob("mesh-*.snap"))
        expect(len(kept) == 1 and kept[0].stat().st_size > 1000, f"found {kept}")
        fleet.play("rotate-root.yml")
        unchanged(fleet, ["ctl-1"], "rotate-root.yml")
        phase = fleet.asked("ca status")["rotation"]["phase"]
        expect(phase == "active", f"the rotation is {phase}, expected active")
        try:
            fleet.play("drain.yml", "--limit", "app-1", "-e", "mesh_reason=disk")
            unchanged(fleet, ["app-1"], "drain.yml", "--limit", "app-1")
            expect("(disk)" in fleet.mesh("status"), "the status does not tell of the drained host")
        finally:
            fleet.play("drain.yml", "--limit", "app-1", "-e", "mesh_drain=false")
        unchanged(fleet, ["app-1"], "drain.yml", "--limit", "app-1", "-e", "mesh_drain=false")
