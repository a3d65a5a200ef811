"""Playbooks adopt a running fleet and remove the mesh again, and no call fails.

The programs in ../adoption log every call. A call that must be refused is "ok" if it was refused.
"""

import json
import shutil
import time
import tomllib
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from fleet import HERE, SERVERS, TARGET, Fleet, eventually, expect, install, installed, run

from scenes.making import unchanged

EXPORTER = "prometheus-node-exporter"
# The Debian packages that each host needs beyond the lab's image. Callees come first.
PROGRAMS = {
    "db-1": [EXPORTER],
    "app-1": [EXPORTER, "ufw", "python3-gunicorn", "python3-pkg-resources"],
    "jobs-1": [EXPORTER, "cron", "cron-daemon-common"],
    "web-1": [EXPORTER, "prometheus"],
    "client": [],
}
AGENTS = [host for host in PROGRAMS if host != "client"]
FREQUENT_CALLS = ["orders", "carts", "admin", "outsider", "worker", "timer", "nftables", "ufw"]


def running_fleet(fleet: Fleet) -> None:
    """A shop with firewalls, jobs and monitoring serves an outside client, without a mesh."""
    folder = TARGET / "tmp/adoption-programs"
    names = sorted({name for names in PROGRAMS.values() for name in names})

    def download() -> None:
        folder.mkdir()
        command = ["apt-get", "-o", "Acquire::Retries=3", "download", *names]
        if run(command, 600, check=False, cwd=folder).returncode:
            run(["apt-get", "update"], 600)
            run(command, 600, cwd=folder)

    fleet.lab("down")
    fleet.lab("up", *SERVERS, *PROGRAMS, timeout=400)
    with installed(folder, " ".join(names), download):
        for host, programs in PROGRAMS.items():
            packages = [next(folder.glob(f"{name}_*.deb")) for name in programs]
            for file in [*packages, HERE / "adoption/set-up", HERE / "adoption/shop.py"]:
                fleet.lab("push", host, str(file), f"/opt/{file.name}")
            fleet.sh(host, "/opt/set-up", timeout=400)
    expect_calls(fleet)


def fleet_joined(fleet: Fleet) -> None:
    """The hosts join with no list of services."""
    settings = {
        "mesh_agent_adopt": True,
        "mesh_proposal": str(fleet.home / "proposal"),
        "mesh_backups": str(fleet.home / "backups"),
        "mesh_adopt_audit_for": "5s",
        "mesh_adopt_check_for": "3s",
        "mesh_max_wait": "5m",
    }
    groups = {
        "all": {"vars": settings},
        "meshd": {"hosts": dict.fromkeys(SERVERS)},
        "agents": {"hosts": dict.fromkeys(AGENTS)},
    }
    inventory = fleet.home / "inventory"
    inventory.mkdir(exist_ok=True)
    (inventory / "hosts.json").write_text(json.dumps(groups))
    (inventory / "lab.ini").write_text(fleet.lab("inventory").stdout)
    for host in SERVERS + AGENTS:
        install(fleet, fleet, host, "mesh", "meshd" if host in SERVERS else "mesh-agent")
    fleet.play("bootstrap.yml")
    expect_calls(fleet)


def first_server_down(fleet: Fleet) -> None:
    """The playbooks back up and drain while the server with the admin token is off."""

    def all_vote() -> bool:
        return [server["voter"] for server in fleet.asked("server list")] == [True] * 3

    def is_drained() -> bool:
        return "drained" in fleet.asked("node show jobs-1 --consistent")["node"]

    shutil.rmtree(fleet.home / "backups", ignore_errors=True)
    eventually("three servers vote", 60, all_vote)
    fleet.lab("stop", "ctl-1")
    fleet.play("backup.yml")
    sizes = [file.stat().st_size for file in (fleet.home / "backups").iterdir()]
    expect(len(sizes) == 1 and sizes[0] > 1000, f"the backups have {sizes} bytes")
    fleet.play("drain.yml", "--limit", "jobs-1")
    fleet.sh("ctl-2", "test ! -e /etc/mesh/admin.token; test ! -e /etc/mesh/cli.toml")
    fleet.lab("start", "ctl-1")
    eventually("the host is drained", 60, is_drained)
    fleet.play("drain.yml", "--limit", "jobs-1", "-e", "mesh_drain=false")
    eventually("the host is undrained", 60, lambda: not is_drained())


def fleet_adopted(fleet: Fleet) -> None:
    """The unedited proposal allows every call that worked, and no other."""

    def has_all_callers() -> bool:
        proposal = fleet.mesh("service discover --all")
        missing = [caller for caller in callers if f'"{caller}",' not in proposal]
        expect(not missing, f"no rule for {missing} in {proposal}")
        return True

    callers = {"nginx", "orders", "carts", "worker", "report", "cron-backup", "prometheus"}
    wait_for_calls(fleet, Counter(), ["cron"])
    eventually("every caller is observed", 90, has_all_callers)
    shutil.rmtree(fleet.home / "proposal", ignore_errors=True)
    fleet.play("discover.yml")
    policy = tomllib.loads((fleet.home / "proposal/policy.toml").read_text())
    allowed = {name for rules in policy["allow"].values() for name in rules[0]["from"]}
    expect("intruder" not in allowed, f"the proposal allows {allowed}")
    expect(fleet.play("discover.yml", check=False)["ctl-1"]["failed"], "a proposal was replaced")
    fleet.play("adopt.yml")
    unchanged(fleet, ["ctl-1"], "adopt.yml")
    expect(not stranger_can_query(fleet), "a unit without a rule reaches the database")
    expect_calls(fleet)
    expect_scrapes(fleet)


def caller_rebooted(fleet: Fleet) -> None:
    """After a reboot, ExecStartPre=, the timer and the cron job reach the closed database."""
    # Cron's jobs outlive cron.service, so a shutdown can cut one off, with or without a mesh.
    fleet.sh("jobs-1", "systemctl stop cron; while pgrep -x cron; do sleep 1; done")
    before = count_calls(fleet)
    fleet.lab("stop", "jobs-1")
    # The lab keeps the network namespace, whereas a real reboot loses the rules.
    run(["ip", "netns", "exec", f"{fleet.lab_env['LAB_ID']}-jobs-1", "nft", "flush", "ruleset"])
    fleet.lab("start", "jobs-1")
    wait_for_calls(fleet, before, ["start", "cron"])
    expect(not stranger_can_query(fleet), "a unit without a rule reaches the database")
    expect_calls(fleet)
    expect_scrapes(fleet, rebooted="jobs-1")


def fleet_removed(fleet: Fleet) -> None:
    """A caller of closed ports cannot leave alone, but the whole fleet can."""

    def is_scrape_redirected() -> bool:
        line = "nft list table inet mesh_redirects | grep -w 9100"
        return bool(fleet.sh("web-1", line, check=False))

    recap = fleet.play("uninstall.yml", "--limit", "jobs-1", check=False)
    expect(recap["jobs-1"]["failed"], "a caller of a closed port has left")
    expect(is_scrape_redirected(), "the refused playbook has undone the adoption")
    with ThreadPoolExecutor() as pool:
        uninstall = pool.submit(fleet.play, "uninstall.yml", "--limit", "agents")
        # Prometheus never closes its connections, so the undo waits until the operator restarts it.
        eventually("the redirects end", 90, lambda: uninstall.done() or not is_scrape_redirected())
        expect_scrapes(fleet, rebooted="jobs-1")
        fleet.sh("web-1", "systemctl stop prometheus; rm -r /opt/metrics")
        fleet.sh("web-1", "systemctl start prometheus")
        uninstall.result()
    unchanged(fleet, ["ctl-1"], "adopt.yml", "-e", "mesh_adopt_undo=true")
    for host in AGENTS:
        listing = "ls /usr/bin/mesh* /etc/mesh/adopt || true; nft list ruleset | grep -i mesh"
        left = fleet.sh(host, listing, check=False)
        expect(not left, f"{host} still has {left}")
    expect(stranger_can_query(fleet), "the database is still closed")
    expect_calls(fleet)
    expect_scrapes(fleet)


def stranger_can_query(fleet: Fleet) -> bool:
    line = "systemd-run --quiet --wait --pipe --collect --unit=stranger timeout 60 query </dev/null"
    return fleet.sh("jobs-1", line, check=False) == "1\n"


def read_calls(fleet: Fleet) -> list[str]:
    logs = [fleet.sh(host, "cat /var/log/calls") for host in ("client", "jobs-1")]
    return "".join(logs).splitlines()


def count_calls(fleet: Fleet) -> Counter[str]:
    return Counter(line.split()[1] for line in read_calls(fleet))


def wait_for_calls(fleet: Fleet, before: Counter[str], names: list[str]) -> None:
    eventually(f"{names} call", 90, lambda: set(names) <= set(count_calls(fleet) - before))


def expect_calls(fleet: Fleet) -> None:
    """The calls go on, and none has failed since the hosts were set up."""
    wait_for_calls(fleet, count_calls(fleet), FREQUENT_CALLS)
    calls = read_calls(fleet)
    failed = [line for line in calls if not line.startswith("ok ")]
    expect(not failed, f"{len(failed)} of {len(calls)} calls failed: {failed[:10]}")
    print(f"    {len(calls)} calls so far, none failed", flush=True)


def expect_scrapes(fleet: Fleet, rebooted: str = "") -> None:
    """Prometheus scrapes every host, and has missed none but `rebooted`."""

    def hosts(query: str) -> set[str]:
        line = f"curl -fsS 127.0.0.1:9090/api/v1/query --data-urlencode 'query={query}'"
        found = json.loads(fleet.sh("web-1", line))["data"]["result"]
        return {series["metric"]["instance"].split(":")[0] for series in found}

    fresh = f"up == 1 and timestamp(up) > {time.time()}"
    eventually("Prometheus scrapes every host", 60, lambda: hosts(fresh) == set(AGENTS))
    missed = hosts("min_over_time(up[1d]) == 0") - {rebooted}
    expect(not missed, f"a scrape of {missed} failed")
