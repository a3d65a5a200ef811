"""Generated bad canaries and awkward good ones, on real agents."""

import os
import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from itertools import count, product
from socket import create_connection

import pytest

from harness.cluster import Cluster
from harness.faulty import FaultyApp
from harness.forms import by_form
from harness.load import Load
from harness.processes import LOOPBACK, free_port
from harness.upstreams import Caller

NUMBERS = count()
SLICES = {"all": {}, "route": {"path": "/checkout"}, "caller": {"caller": "job"}, "instance": {}}
NAMES = {"all": "", "route": "GET /checkout: ", "caller": "caller job: ", "instance": "instance "}
FAULTS = [
    *product(["http"], [500, 400, "slow headers", "slow body", "hang", "reset"], SLICES),
    ("http", "slow stream", "all"),
    *product(["tcp"], ["slow headers", "hang", "reset"], ["all", "instance"]),
]
SAMPLE = [("http", "slow body", "route"), ("tcp", "hang", "all")]
# With SAMPLE, these have each fault and each slice.
SHORT_FAULTS = [
    ("http", 500, "instance"),
    ("http", 400, "caller"),
    ("http", "slow headers", "route"),
    ("http", "slow stream", "all"),
    ("tcp", "reset", "instance"),
]
SLOW_FAULTS = by_form(SHORT_FAULTS, [case for case in FAULTS if case not in SAMPLE])
UPGRADE = b"connection: upgrade\r\nupgrade: websocket\r\n\r\n"
QUICK = 'every = "2s"\nwarmup = "1s"\n'


@pytest.fixture(scope="module")
def cluster(processes, binaries):
    return Cluster(processes, binaries)


class Release:
    """A service on a host of its own, with one stable instance."""

    def __init__(self, cluster, protocol="http", stable_keys=""):
        self.cluster, self.name = cluster, f"s{next(NUMBERS)}"
        self.web, self.job = (Caller(name, self.name) for name in ("web", "job"))
        self.port, self.wait = self.web.ports[self.name], cluster.processes.wait_until
        self.policy = f"""
            allow.{self.name} = [{{ from = ["web", "job"] }}]
            [service.{self.name}]
            protocol = "{protocol}"
            balance = "round_robin"
            subset = {{ v1.meta.version = "1", v2.meta.version = "2" }}
            [rollout.{self.name}]
            from = "v1"
            to = "v2"
            steps = [50, 100]
            """
        cluster.apply(self.name, self.policy)
        self.stable = FaultyApp(cluster.processes)
        stable = self.stable.instance(self.name, 1) + stable_keys
        cluster.add_host(self.name, self.web.instance + self.job.instance + stable)
        for caller in (self.web, self.job):
            caller.wait_for(cluster.processes, 200, self.name)

    def start(self, keys, *canaries):
        self.cluster.apply(self.name, self.policy + keys)
        apps = [FaultyApp(self.cluster.processes, **settings) for settings in canaries]
        instances = "".join(app.instance(self.name, 2) for app in apps)
        self.cluster.processes.write(f"{self.name}/services.d/canary.toml", instances)

    def status(self):
        return self.cluster.query("rollout", "status", self.name)

    def watch(self):
        return self.cluster.mesh("rollout", "watch", self.name, check=False)

    def send(self, caller, path):
        connection = HTTPConnection(LOOPBACK, caller.ports[self.name], timeout=4)
        with closing(connection), suppress(OSError, HTTPException):
            connection.request("GET", path)
            connection.getresponse().read()


@pytest.mark.parametrize(
    ("protocol", "fault", "part"),
    [*SAMPLE, *(pytest.param(*case, marks=pytest.mark.slow) for case in SLOW_FAULTS)],
)
def test_bad_canary_is_rolled_back_whatever_its_gates(cluster, protocol, fault, part):
    release, rng = Release(cluster, protocol), random.Random(1)
    canaries = [{"fault": fault, **SLICES[part]}, *[{}] * 3 * (part == "instance")]
    release.start('every = "10s"\nwarmup = "1s"\ngates = ["errors < 99%"]', *canaries)

    def has_ended():
        for _ in range(30):
            caller = rng.choice([release.job, *[release.web] * 5])
            pool.submit(release.send, caller, rng.choice(["/checkout", *["/items"] * 5]))
            time.sleep(0.03)
        return release.status()["phase"] != "progressing"

    with ThreadPoolExecutor(100) as pool:
        release.wait("it has ended", has_ended)
    status = release.status()
    assert (status["phase"], status["step"]) == ("rolled_back", 1), status
    assert re.match(rf"{NAMES[part]}.*\d+ of \d+ .*on stable \d+ of", status["message"])


def test_websockets_that_never_reply_are_rolled_back(cluster):
    release = Release(cluster)
    release.start('every = "60s"\nwarmup = "1s"', {"fault": "hang"})

    def talk(_):
        with create_connection((LOOPBACK, release.port), 2) as link, suppress(OSError):
            link.sendall(b"GET / HTTP/1.1\r\nhost: a\r\n" + UPGRADE)
            link.recv(4096)
            link.sendall(b"hello\n")
            link.recv(4096)

    def has_ended():
        list(pool.map(talk, range(30)))
        return release.status()["phase"] == "rolled_back"

    with ThreadPoolExecutor(30) as pool:
        release.wait("it is rolled back", has_ended)
    assert "took over" in release.status()["message"]


def test_canary_with_empty_responses_waits_for_a_person(cluster):
    release = Release(cluster)
    with Load(release.port, 40):
        release.start(QUICK + 'approve = [100]\ngates = ["errors < 10%"]', {"fault": "empty"})
        release.wait("it says so", lambda: "got an empty response" in release.status()["message"])
    assert not release.status()["needs_approval"]


def test_canary_warms_up_and_status_lists_what_it_has_not_seen(cluster):
    release = Release(cluster)
    keys = 'approve = [100]\ngates = ["p90 < 1s"]'
    release.start(QUICK + keys, {"fault": "slow headers", "times": 8})
    with Load(release.port, 40):
        release.wait("it needs approval", lambda: release.status()["needs_approval"])
    paths = (f"/rare-{'x' * length}" for length in count())
    stable = str(release.stable.port)
    rare = next(path for path in paths if release.web.call(release.name, path).text == stable)
    release.wait("it is listed", lambda: release.status()["unseen"] == [f"GET {rare}"])
    assert f"canary: GET {rare}" in cluster.mesh("rollout", "status", release.name).stdout


def test_hotfix_is_judged_and_promoted_while_stable_is_down(cluster):
    release = Release(cluster, stable_keys='check = [{ http = "/", interval = "1s" }]')
    release.stable.set(fault=500)
    release.wait("stable is down", lambda: release.status()["stable"]["instances"] == 0)
    release.start(QUICK + 'gates = ["errors < 10%"]', {})
    release.wait("it starts", lambda: release.status()["step"] == 1)
    assert release.status()["canary"]["percent"] == 100
    with Load(release.port, 40):
        assert release.watch().returncode == 0


@pytest.mark.slow
def test_calls_to_a_name_that_is_no_service_hold_the_rollout(cluster):
    release, port = Release(cluster), free_port()
    caller = f'[instance.caller]\nservice = "{release.name}"\nuser = "{os.getuid()}"\n'
    cluster.add_host(f"{release.name}-caller", caller, f'http = "{LOOPBACK}:{port}"')
    release.start('every = "20s"\nwarmup = "1s"\ngates = ["errors < 10%"]', {})
    release.wait("it starts", lambda: release.status()["step"] == 1)
    held = "holding, because the service calls names that are no service"
    with Load(release.port, 40), Load(port, 10, headers={"host": "misspelled"}):
        release.wait("it is held", lambda: held in release.status()["message"])
        remedy = f"`mesh rollout abort {release.name}`"
        release.wait("status says so", lambda: remedy in cluster.mesh("status", check=False).stdout)
    assert release.status()["step"] == 1
    cluster.mesh(*remedy.strip("`").split()[1:])
    release.wait("it has ended", lambda: remedy not in cluster.mesh("status", check=False).stdout)


def test_pooled_connections_are_explained_and_one_is_proof_enough(cluster):
    release = Release(cluster, "tcp")
    with Load(release.port, 40, connections=1) as old:
        release.wait("the pool is open", lambda: old.statuses)
        release.start(QUICK + 'gates = ["errors < 10%"]', {})
        release.wait("it says so", lambda: "cannot help" in release.status()["message"])
        assert release.status()["canary"]["percent"] == 0
        with Load(release.port, 40, connections=20) as new:
            assert release.watch().returncode == 0
    assert set(old.statuses + new.statuses) == {200}


def test_build_that_never_starts_fails_and_can_be_retried(cluster):
    release = Release(cluster)
    release.start('start_timeout = "1s"')
    watch = release.watch()
    assert (watch.returncode, "failed to start" in watch.stdout) == (4, True)
    history = cluster.query("rollout", "history", release.name)
    assert {one["subset"]: one["state"] for one in history} == {"v1": "serving", "v2": "failed"}
    # This client states no feature level.
    assert "failed" not in {one["state"] for one in cluster.get("/v1/releases")}
    release.start("", {})
    cluster.mesh("rollout", "retry", release.name)
    release.wait("it starts", lambda: release.status()["step"] == 1)
    assert not release.status()["failed_to_start"]
