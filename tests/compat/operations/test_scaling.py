"""Pools and autoscaling, with the real unit starter in front of a stand-in for systemd."""

import os
import socket
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from harness.cluster import Cluster, instance
from harness.forms import by_form
from harness.load import Load
from harness.processes import LOOPBACK, free_port
from harness.upstreams import Caller

HOSTS = ("app-1", "app-2")
SERVICES = ("elastic", "cycled", "cold", "raw", "offline", "faulty", "kept", "canary", "standby")
SERVICES += ("busy", "raised", "reloaded", "hung", "rolled", "returned", "primary")


class Lab:
    """Two hosts with pools, and one with an allowed and a denied caller."""

    def __init__(self, processes, binaries):
        self.processes, self.cluster = processes, Cluster(processes, binaries, servers=3)
        self.mesh, self.wait = self.cluster.mesh, processes.wait_until
        self.web, self.stranger = Caller("web", *SERVICES), Caller("stranger", "cold")
        self.cluster.add_host("front", self.web.instance + self.stranger.instance)
        self.next_port = 10_000
        for host in HOSTS:
            self.cluster.start_systemd(host)
            self.cluster.add_host(host, "")

    def systemctl(self, host, *arguments):
        return self.processes.run(self.cluster.home / host / "bin/systemctl", *arguments).stdout

    def pool(self, host, service, unit=None, keys=""):
        self.next_port += 10
        return self.processes.write(
            f"{host}/services.d/{service}.toml",
            f"""
            [pool.{service}]
            service = "{service}"
            unit = "{unit or service}@.service"
            ports = "{self.next_port}-{self.next_port + 3}"
            {keys}
            """,
        )

    def deploy(self, service, scale, hosts=HOSTS, protocol="http", keys=""):
        for host in hosts:
            self.pool(host, service)
        self.cluster.apply(
            service,
            f"""
            [service.{service}]
            protocol = "{protocol}"
            {"connect_timeout" if protocol == "tcp" else "timeout"} = "60s"
            {keys}
            [[allow.{service}]]
            from = ["web"]
            [scale.{service}]
            max = 6
            {scale}
            """,
        )

    def journal(self, unit, verb, hosts=HOSTS):
        lines = [line for host in hosts for line in self.systemctl(host, "journal").splitlines()]
        return [line.split()[1] for line in lines if line.startswith(f"{verb} {unit}@")]

    def running(self, unit, hosts=HOSTS):
        return len(self.journal(unit, "start", hosts)) - len(self.journal(unit, "stop", hosts))

    def wait_for_instances(self, service, count):
        def has_settled():
            summary = self.cluster.query("service", "show", service)["summary"]
            return summary["healthy"] == count == self.running(service)

        self.wait(f"{service} has {count} instances", has_settled)
        self.mesh("wait")

    def wait_for_text(self, text, *command):
        self.wait(
            f"{command} shows {text}", lambda: text in self.mesh(*command, check=False).stdout
        )

    def wait_until_asleep(self, service, hosts=HOSTS):
        text = "standby for the other host" if len(hosts) > 1 else "scaled to zero"
        self.wait_for_text(text, "service", "show", service)
        self.wait_for_instances(service, 0)

    def burst(self, service, count):
        """Sends all requests before it reads any response."""
        with ExitStack() as stack:
            connections = [
                stack.enter_context(closing(self.web.connect(service))) for _ in range(count)
            ]
            for connection in connections:
                connection.request("POST", "/")
            return Counter(connection.getresponse().status for connection in connections)


@pytest.fixture(scope="module")
def lab(processes, binaries):
    return Lab(processes, binaries)


@pytest.fixture
def cgroup(lab):
    """A new slice for the units of "busy"."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    roots = [path for _, path, kind, *_ in mounts if kind == "cgroup2" and os.access(path, os.W_OK)]
    if not roots:
        pytest.skip("needs a writable cgroup v2")
    path = Path(tempfile.mkdtemp(".slice", "mesh-test-", roots[0]))
    yield path
    lab.mesh("scale", "set", "busy", 0, check=False)
    lab.wait("the units have exited", lambda: not any(path.glob("*.service")))
    path.rmdir()


def test_instances_follow_load_down_to_zero(lab):
    lab.deploy("elastic", 'min = 0\ntarget = { rate = "5/s" }\nshrink_after = "1s"')
    lab.wait_until_asleep("elastic")
    with Load(lab.web.ports["elastic"], 40) as load:
        lab.wait("both hosts run one", lambda: all(lab.running("elastic", [h]) for h in HOSTS))
    assert set(load.statuses) == {200}
    lab.wait_until_asleep("elastic")
    lab.wait_for_text("1 -> 0 instances: load needs 0", "scale", "why", "elastic")
    events = lab.mesh("events").stdout
    assert "a request started an instance" in events
    assert "critical" not in events
    assert lab.web.call("elastic").status == 200


@pytest.mark.parametrize("cycles", [1, pytest.param(by_form(2, 25), marks=pytest.mark.slow)])
def test_growing_and_shrinking_fails_no_request(lab, cycles):
    if not lab.running("cycled"):
        lab.deploy("cycled", "")
    lab.wait_for_instances("cycled", 1)
    port = lab.web.ports["cycled"]
    with Load(port, 50) as fast, Load(port, 8, "/sleep/1", connections=8) as slow:
        for count in (4, 1) * cycles:
            lab.mesh("scale", "set", "cycled", count)
            lab.wait_for_instances("cycled", count)
    print(f"{cycles} cycles: {fast.statuses + slow.statuses}")
    assert set(fast.statuses) == set(slow.statuses) == {200}


@pytest.mark.slow
def test_processes_in_cgroups_call_while_starting_and_scale_by_cpu(lab, cgroup, application):
    port = free_port()
    lab.processes.write("front/services.d/config.toml", instance("config", application))
    rule = '[service.config]\nprotocol = "http"\n[[allow.config]]\nfrom = ["{}"]'
    lab.cluster.apply("config", rule.format("web"))
    lab.processes.write("app-1/busy.process", f"{cgroup} {port}")
    keys = f"""
        upstreams = [{{ service = "config", listen = "{LOOPBACK}:{port}" }}]
        check = [{{ tcp = true }}, {{ unit = true }}]
    """
    lab.pool("app-1", "busy", f"/{cgroup.name}/busy", keys)
    lab.deploy("busy", 'min = 0\ntarget = { cpu = "4%" }\nshrink_after = "2s"', hosts=[])
    lab.wait_until_asleep("busy", ["app-1"])
    assert lab.web.call("busy").status == 502
    lab.wait_for_text("exited before it passed its checks", "scale", "why", "busy")

    lab.cluster.apply("config", rule.format("busy"))
    lab.wait_until_asleep("busy", ["app-1"])
    assert lab.processes.run("curl", "--fail", f"{LOOPBACK}:{port}", check=False).returncode != 0
    with Load(lab.web.ports["busy"], 5) as load:
        lab.wait("a second instance runs", lambda: lab.running("busy") > 1)
        [status] = lab.cluster.query("scale", "status", "busy")["services"]
    assert 2 < status["metrics"][0]["value"] < 20, "five requests of 20 ms take 10% of a core"
    assert set(load.statuses) == {200}
    lab.wait_until_asleep("busy", ["app-1"])


def test_raising_the_minimum_from_zero_fails_no_request(lab):
    lab.deploy("raised", "min = 0", hosts=["app-1"])
    lab.wait_until_asleep("raised", ["app-1"])
    delay = lab.processes.write("app-1/raised.wait", "")
    lab.deploy("raised", "min = 1", hosts=[])
    lab.wait("the unit starts", lambda: lab.running("raised"))
    lab.wait(
        "the leader knows of it",
        lambda: any(
            one["running"] for one in lab.cluster.query("scale", "status", "raised")["services"]
        ),
    )
    lab.mesh("wait")
    with closing(lab.web.connect("raised")) as connection:
        connection.request("POST", "/")
        time.sleep(0.5)
        delay.unlink()
        assert connection.getresponse().status == 200


def test_idle_pool_wakes_instead_of_failing_over(lab):
    lab.deploy("spare", "", hosts=["app-2"])
    lab.wait_for_instances("spare", 1)
    keys = 'failover = { to = ["spare"], return_after = "1s" }'
    lab.deploy("primary", "min = 0", hosts=["app-1"], keys=keys)
    lab.wait_until_asleep("primary", ["app-1"])
    # Until its pool was registered, the standby had the traffic.
    lab.wait(
        "traffic returns", lambda: "calls for primary" not in lab.mesh("status", check=False).stdout
    )

    def has_woken():
        assert lab.web.call("primary").status == 200
        return lab.running("primary")

    lab.wait("a request starts an instance", has_woken)


def test_only_an_allowed_burst_starts_one_instance(lab):
    lab.deploy("cold", "min = 0\ntarget = { in_flight = 500 }")
    lab.wait_until_asleep("cold")
    assert "cold" not in lab.mesh("status", check=False).stdout
    why = lab.mesh("why", "web", "cold").stdout
    assert "scaled to zero" in why
    assert not any(word in why for word in ("draining", "critical", "suspect"))
    assert lab.stranger.call("cold").status == 403
    time.sleep(1)
    assert lab.journal("cold", "start") == []
    assert lab.burst("cold", 500) == {200: 500}
    lab.wait_for_instances("cold", 1)
    assert len(lab.journal("cold", "start")) == 1


def test_tcp_connection_wakes_an_instance_and_delays_its_stop(lab):
    lab.deploy("raw", "min = 0", protocol="tcp")
    lab.wait_until_asleep("raw")
    with closing(lab.web.connect("raw")) as connection:
        for _ in range(2):
            connection.request("GET", "/sleep/0.5")
            assert connection.getresponse().read().startswith(b"raw@")
            lab.mesh("scale", "set", "raw", 0)
            lab.wait_for_text("draining", "service", "show", "raw")
    lab.wait_for_instances("raw", 0)
    with pytest.raises(ConnectionError):
        lab.web.call("raw")


def test_held_requests_go_to_the_standby_if_the_start_fails(lab):
    lab.deploy("standby", "min = 0")
    lab.wait_until_asleep("standby")
    endpoints = lab.cluster.query("service", "show", "standby")["endpoints"]
    [first] = [endpoint["node"] for endpoint in endpoints if endpoint["state"] == "healthy"]
    file = lab.pool(first, "standby", "stuck", 'start_timeout = "1s"\nmeta = { unit = "stuck" }')
    lab.wait_for_text("unit=stuck", "service", "show", "standby")
    assert lab.burst("standby", 100) == {200: 100}
    lab.wait("the unit is stopped", lambda: lab.running("stuck") == 0)
    file.unlink()


def test_failed_start_moves_to_another_host(lab, monkeypatch):
    lab.pool("app-1", "faulty", "missing")
    lab.deploy("faulty", "", hosts=[])
    for command in (["scale", "status"], ["status"]):
        lab.wait_for_text(".service not found", *command)
    lab.wait_for_text("mesh scale why faulty", "status")
    lab.pool("app-2", "faulty")
    lab.wait_for_instances("faulty", 1)
    home = lab.cluster.home / "app-1"
    monkeypatch.setitem(lab.processes.env, "PATH", f"{home}/bin:{lab.processes.env['PATH']}")
    doctor = lab.mesh("doctor", "--agent-config", home / "agent.toml", check=False)
    assert "unit missing@.service does not exist" in doctor.stdout
    (home / "services.d/faulty.toml").unlink()


@pytest.mark.slow
def test_start_fails_on_a_taken_port_or_without_a_passing_check(lab):
    files = [lab.pool("app-1", "stuck", keys='start_timeout = "1s"'), lab.pool("app-2", "stuck")]
    with socket.create_server((LOOPBACK, lab.next_port)):
        lab.deploy("stuck", "", hosts=[])
        for cause in ("did not pass its checks within 1s", "another program listens on its port"):
            lab.wait_for_text(cause, "scale", "why", "stuck")
    lab.wait("the unit is stopped", lambda: lab.running("stuck") == 0)
    for file in files:
        file.unlink()


def test_mistakes_are_reported_and_stop_nothing(lab):
    file = lab.pool("app-1", "kept")
    good = file.read_text()
    lab.deploy("kept", "", hosts=[])
    lab.wait_for_instances("kept", 1)
    copy = lab.processes.write("app-1/services.d/a.toml", good.replace("kept", "copy"))
    assert "give the pool its own range" in lab.mesh("lint", file.parent, check=False).stdout
    lab.wait_for_text("give the pool its own range", "status")
    copy.unlink()
    file.write_text(good.replace("@", ""))
    lab.wait_for_text("expected a template unit", "status")
    policy = lab.processes.write("policy/kept.toml", "[scale.kept]\nmin = 3\nmax = 2\n")
    assert "expected at least min" in lab.mesh("apply", policy, check=False).stderr
    assert lab.web.call("kept").status == 200
    assert lab.journal("kept", "stop") == []
    file.write_text(good)


def test_units_of_a_deleted_pool_are_stopped(lab):
    file = lab.pool("app-1", "deleted")
    lab.deploy("deleted", "min = 2", hosts=[])
    lab.wait_for_instances("deleted", 2)
    file.unlink()
    lab.wait("its units have stopped", lambda: lab.running("deleted") == 0)


@pytest.mark.slow
def test_port_of_another_instance_is_not_a_slot(lab):
    files = [lab.pool("app-1", "crowded")]
    files += [lab.processes.write("app-1/services.d/a.toml", instance("other", lab.next_port))]
    lab.deploy("crowded", "min = 4", hosts=[])
    lab.wait_for_text("no free slot", "scale", "why", "crowded")
    files += [lab.pool("app-2", "crowded")]
    lab.wait_for_instances("crowded", 4)
    for file in files:
        file.unlink()


def test_held_request_outlasts_a_hot_restart(lab, service_manager):
    lab.cluster.start_systemd("app-3")
    lab.cluster.add_host("app-3", "")
    lab.deploy("reloaded", "min = 0", hosts=["app-3"])
    lab.wait_until_asleep("reloaded", ["app-3"])
    delay = lab.processes.write("app-3/reloaded.wait", "")
    with closing(lab.web.connect("reloaded")) as connection:
        connection.request("POST", "/")
        lab.wait("the unit starts", lambda: lab.running("reloaded", ["app-3"]))
        lab.processes.expect_successor("app-3")
        lab.mesh("agent", "reload", "--socket", lab.cluster.home / "app-3/agent.sock")
        delay.unlink()
        assert connection.getresponse().status == 200
    assert lab.web.call("reloaded").status == 200
    assert len(lab.journal("reloaded", "start", ["app-3"])) == 1


def test_overrides_expire_and_need_the_right_to_write(lab):
    lab.deploy("manual", "", hosts=[])
    token = lab.cluster.home / "operator.token"
    lab.mesh("token", "create", "--role", "operator", "--service", "other", "--out", token)
    for command in (
        ["set", "manual", 0],
        ["pause", "manual"],
        ["resume", "manual"],
        ["why", "manual"],
    ):
        assert lab.mesh("scale", *command, "--token-file", token, check=False).returncode != 0
    assert lab.cluster.query("scale", "status", "--token-file", token) == {"services": []}
    assert "scale.typo" in lab.mesh("scale", "pause", "typo", check=False).stderr
    for end in (["resume", "manual"], ["pause", "manual", "--for", "1s"]):
        lab.mesh("scale", "pause", "manual")
        lab.wait_for_text("paused until resumed", "scale", "status", "manual")
        lab.mesh("scale", *end)
        lab.wait_for_text("min is 1; no host declares a pool", "scale", "status", "manual")
    metrics = lab.processes.run(
        *(
            "curl",
            "--insecure",
            "--oauth2-bearer",
            (lab.cluster.home / "admin.token").read_text().strip(),
        ),
        f"https://{LOOPBACK}:{lab.cluster.servers[lab.cluster.leader()]}/v1/metrics",
    )
    assert 'meshd_scale_desired_instances{service="manual",subset=""} 1' in metrics.stdout


@pytest.mark.slow
def test_doubled_load_adds_an_instance_that_a_new_leader_keeps(lab):
    caller = Caller("web", "doubled")
    lab.cluster.add_host("front-2", caller.instance)
    lab.deploy("doubled", 'min = 0\ntarget = { rate = "20/s" }')
    lab.wait_until_asleep("doubled")
    began = time.monotonic()
    assert caller.call("doubled").status == 200
    print(f"first response after {time.monotonic() - began:.3f} s, of which the unit took 0.5 s")
    with Load(caller.ports["doubled"], 16) as load:
        lab.wait("the load is steady", lambda: load.statuses.total() >= 12 * 16)
        load.rate, began = 32, time.monotonic()
        lab.wait_for_instances("doubled", 2)
        print(f"second instance after {time.monotonic() - began:.1f} s")
        leader = lab.cluster.leader()
        lab.processes.kill(leader)
        time.sleep(20)
        lab.cluster.start_server(leader)
    assert set(load.statuses) == {200}
    assert len(lab.journal("doubled", "start")) == lab.running("doubled") == 2


@pytest.mark.slow
def test_rollout_grows_the_canary_and_retires_the_stable_subset(lab):
    for host, version in zip(HOSTS, "12", strict=True):
        lab.pool(host, "canary", keys=f'meta = {{ version = "{version}" }}')
    policy = """
        target = { rate = "10/s" }
        shrink_after = "2s"
        [service.canary.subset]
        v1.meta.version = "1"
        v2.meta.version = "2"
        [[service.canary.route]]
        to = [{ subset = "v1" }]
        [rollout.canary]
        from = "v1"
        to = "v2"
        steps = ["10%", "100%"]
        approve = ["100%"]
        every = "5s"
        gates = ["errors < 10%"]
    """
    lab.deploy("canary", policy, hosts=[])
    lab.wait_for_instances("canary", 2)
    with Load(lab.web.ports["canary"], 28) as load:
        lab.wait_for_instances("canary", 6)
        lab.mesh("rollout", "promote", "canary")
        lab.wait("the stable subset is stopped", lambda: lab.running("canary", ["app-1"]) == 0)
    assert set(load.statuses) == {200}


@pytest.mark.slow
def test_dead_instance_is_replaced_and_maintenance_moves_it(lab):
    keys = 'start_timeout = "5s"\ncheck = [{ http = "/", interval = "500ms" }]'
    lab.pool("app-1", "mortal", keys=keys)
    lab.deploy("mortal", "", hosts=[])
    lab.wait_for_instances("mortal", 1)
    lab.systemctl("app-1", "stop", *lab.journal("mortal", "start"))
    lab.wait_for_text("had stopped, and is started again", "scale", "why", "mortal")
    lab.wait_for_instances("mortal", 1)
    lab.pool("app-2", "mortal")
    agent = lab.cluster.home / "app-1/agent.sock"
    lab.mesh("service", "maintenance", "mortal", "on", "--reason", "disk", "--socket", agent)
    lab.wait("the other host runs it", lambda: lab.running("mortal", ["app-2"]))


def test_hung_instance_is_replaced(lab):
    lab.pool("app-1", "hung", keys='check = [{ http = "/", interval = "1s", timeout = "1s" }]')
    lab.deploy("hung", "", hosts=[])
    lab.wait_for_instances("hung", 1)
    unit = lab.web.call("hung").text
    lab.processes.write(f"app-1/{unit}.hang", "")
    lab.wait_for_text("which failed its checks", "scale", "why", "hung")
    lab.wait("the hung unit is stopped", lambda: unit in lab.journal("hung", "stop"))
    lab.wait_for_instances("hung", 1)
    assert lab.web.call("hung").text != unit


@pytest.mark.slow
def test_restart_fails_no_request_and_stops_at_a_broken_build(lab):
    files = [lab.pool(host, "rolled", keys='start_timeout = "4s"') for host in HOSTS]
    lab.deploy("rolled", "min = 2\ntarget.in_flight = 100", hosts=[])
    lab.wait_for_instances("rolled", 2)
    port = lab.web.ports["rolled"]
    with Load(port, 30) as fast, Load(port, 4, "/sleep/1") as slow:
        for file in files:
            file.write_text(file.read_text().replace("rolled@", "next@"))
        lab.wait_for_text("run `mesh scale restart rolled`", "status")
        broken = lab.processes.write("app-1/next.wait", "")
        failed = lab.mesh("scale", "restart", "rolled", check=False)
        assert failed.returncode == 1 and "stopped after 0 of 2 instances" in failed.stderr
        assert lab.journal("rolled", "stop") == []
        broken.unlink()
        done = lab.mesh("scale", "restart", "rolled")
        assert "[2/2] app-2/rolled-" in done.stdout
    assert set(fast.statuses) == set(slow.statuses) == {200}
    assert (lab.running("rolled"), lab.running("next")) == (0, 2)
    assert "no such pool" in lab.mesh("scale", "restart", "rolled", "--node=a", check=False).stderr
    lab.wait(
        "status is clear", lambda: "scale restart" not in lab.mesh("status", check=False).stdout
    )


@pytest.mark.slow
def test_abort_waits_for_capacity_and_a_full_pool_is_reported(lab):
    for host, version in zip(HOSTS, "12", strict=True):
        lab.pool(host, "returned", keys=f'meta.version = "{version}"')
    policy = """
        target.rate = "10/s"
        shrink_after = "1s"
        [service.returned.subset]
        v1.meta.version = "1"
        v2.meta.version = "2"
        [rollout.returned]
        from = "v1"
        to = "v2"
    """
    lab.deploy("returned", policy, hosts=[])
    lab.wait_for_instances("returned", 2)
    with Load(lab.web.ports["returned"], 60) as load:
        lab.wait_for_text("but its pools have 4 slots", "status")
        lab.mesh("rollout", "promote", "returned", "--full")
        assert lab.running("returned", ["app-2"]) == 4
        lab.wait("the retired version is stopped", lambda: lab.running("returned", ["app-1"]) == 0)
        assert "0 of 4 instances of v1 are ready" in lab.mesh("rollout", "abort", "returned").stderr
        assert lab.running("returned", ["app-1"]) == 4
    assert set(load.statuses) == {200}


def test_released_agent_wakes_a_service(first_release, lab, monkeypatch):
    lab.deploy("legacy", "min = 0")
    lab.wait_until_asleep("legacy")
    monkeypatch.delitem(lab.processes.env, "MESH_AGENT_UNITS_SOCKET")
    caller = Caller("web", "legacy")
    instances = f"{caller.instance}port = {free_port()}\n"
    lab.cluster.add_host("released", instances, binaries=first_release)
    caller.wait_for(lab.processes, 200, "legacy")
    assert {caller.call("legacy").status for _ in range(50)} == {200}
    assert len(lab.journal("legacy", "start")) == 1


def test_waking_and_restarts_work_without_servers(lab, service_manager):
    """This test comes last, because it leaves the servers down."""
    lab.deploy("offline", "min = 0")
    lab.wait_until_asleep("offline")
    for server in lab.cluster.servers:
        lab.processes.kill(server)
    assert lab.burst("offline", 500) == {200: 500}
    [unit] = lab.journal("offline", "start")
    [host] = [host for host in HOSTS if lab.running("offline", [host])]

    lab.processes.stop(host)
    lab.processes.kill(f"{host}-systemd")
    lab.cluster.start_systemd(host)
    lab.cluster.start_agent(host)
    lab.wait("the instance returns after a reboot", lambda: lab.running("offline", [host]))
    lab.wait("it serves", lambda: lab.web.call("offline").text == unit)

    with Load(lab.web.ports["offline"], 50) as load, ThreadPoolExecutor() as threads:
        slow = threads.submit(lab.web.call, "offline", "/sleep/2")
        lab.processes.expect_successor(host)
        lab.mesh("agent", "reload", "--socket", lab.cluster.home / host / "agent.sock")
        assert slow.result().status == 200
    assert set(load.statuses) == {200}
    assert lab.journal("offline", "start", [host]) == [unit]
