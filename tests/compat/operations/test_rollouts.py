"""Canary releases and policy gates, with three servers and a caller on another host."""

import json
import os
import re
import signal
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from itertools import pairwise

import grpc
import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from harness.cluster import Cluster
from harness.curl import curl, wait_for_status
from harness.load import Load
from harness.processes import LOOPBACK, free_port
from harness.servers import start_python
from harness.upstreams import Caller

SERVICE = """
[[allow.orders]]
from = ["web"]
[service.orders]
subset.v1.meta.version = "1"
subset.v2.meta.version = "2"
"""
HTTP = 'protocol = "http"\n'
HALF = 'steps = ["50%", "100%"]\n'


class Release:
    """Two versions of `orders`, and their caller."""

    def __init__(self, cluster):
        self.cluster, self.processes = cluster, cluster.processes
        self.ports = {name: start_python(self.processes, "canary") for name in ("v1", "v2")}
        self.caller = Caller("web", "orders")
        instances = (
            f'[instance.{name}]\nservice = "orders"\nport = {port}\nmeta.version = "{name[1]}"\n'
            for name, port in self.ports.items()
        )
        cluster.add_host("callee", "".join(instances))
        cluster.add_host("caller", self.caller.instance)

    def set_canary(self, mode):
        with closing(HTTPConnection(LOOPBACK, self.ports["v2"], timeout=60)) as connection:
            connection.request("PUT", f"/{mode}")
            connection.getresponse().read()

    def start(self, keys="", service=HTTP):
        table = f'[rollout.orders]\nfrom = "v1"\nto = "v2"\n{keys}'
        self.cluster.apply("orders", f"{SERVICE}{service}\n{table}")
        self.wait_for(step=1)

    def status(self):
        return self.cluster.query("rollout", "status", "orders")

    def wait_for(self, **fields):
        self.processes.wait_until(fields, lambda: fields.items() <= self.status().items())
        self.cluster.mesh("wait")
        return self.status()

    def command(self, verb, *flags, check=True):
        done = self.cluster.mesh("rollout", verb, "orders", *flags, check=check)
        self.cluster.mesh("wait")
        return done

    def load(self, rate=500):
        return Load(self.caller.ports["orders"], rate)

    def version(self, headers=None, caller=None):
        body = (caller or self.caller).call("orders", headers=headers).text
        return {str(port): name for name, port in self.ports.items()}[body]

    def versions(self, headers=None, caller=None):
        return {self.version(headers, caller) for _ in range(40)}


@pytest.fixture(scope="module")
def deployed(processes, binaries):
    return Release(Cluster(processes, binaries, servers=3))


@pytest.fixture
def release(deployed):
    deployed.set_canary("good")
    deployed.cluster.apply("orders", SERVICE + HTTP)
    deployed.caller.wait_for(deployed.processes, 200, "orders")
    return deployed


def test_bad_canary_is_rolled_back_although_retries_hide_its_failures(release):
    release.start(service=HTTP + 'retry = { attempts = 5, on = ["503"] }')
    policy = release.cluster.mesh("get").stdout
    release.set_canary("flaky")
    started = time.monotonic()
    with release.load() as load:
        watch = release.command("watch", check=False)
    print(f"rolled back after {time.monotonic() - started:.1f} s, {load.statuses}\n{watch.stdout}")
    assert watch.returncode == 1
    assert "requests failed, expected errors < 1%" in watch.stdout
    assert set(load.statuses) == {200}
    status = release.status()
    assert 5 <= status["canary"]["bad"][0] < 100
    # 15 seconds' worth of requests.
    assert status["stable"]["requests"] < 15 * 500
    assert release.versions() == {"v1"}
    assert release.cluster.mesh("get").stdout == policy


def test_good_canary_reaches_all_traffic_without_a_failed_request(release):
    release.start('every = "1s"\nwarmup = "1s"\napprove = ["100%"]')
    with release.load() as load:
        assert release.wait_for(needs_approval=True)["canary"]["percent"] == 50
        release.command("promote")
        print(release.command("watch").stdout)
    assert set(load.statuses) == {200}
    assert release.versions() == {"v2"}


@pytest.mark.parametrize(
    ("mode", "gate"),
    [("truncated", "errors < 1%"), pytest.param("slow", "p99 < 1s", marks=pytest.mark.slow)],
)
def test_gates_apply_while_paused_and_a_retry_starts_afresh(release, mode, gate):
    release.start(f'{HALF}gates = ["{gate}"]')
    release.command("pause")
    release.set_canary(mode)
    with release.load(100):
        assert gate in release.wait_for(phase="rolled_back")["message"]
    assert "mesh rollout retry orders" in release.command("resume", check=False).stderr
    release.set_canary("good")
    release.command("retry")
    assert release.wait_for(step=1, phase="progressing")["canary"]["bad"] == [0]
    assert release.versions() == {"v1", "v2"}


def send(release, path="/", timeout=60):
    """Sends one request, whatever becomes of it."""
    connection = HTTPConnection(LOOPBACK, release.caller.ports["orders"], timeout=timeout)
    with closing(connection), suppress(OSError, HTTPException):
        connection.request("GET", path)
        connection.getresponse().read()


@pytest.mark.parametrize(
    ("mode", "service", "reason"),
    [
        ("missing", HTTP, "got a 4xx response"),
        ("hanging", HTTP, "were given up by their callers"),
        ("reset", 'protocol = "tcp"', "were (reset|closed)"),
    ],
)
def test_canary_that_passes_its_gates_but_differs_is_rolled_back(release, mode, service, reason):
    release.start(HALF, service)
    release.set_canary(mode)

    def is_rolled_back():
        for _ in range(20):
            send(release, timeout=0.3)
        return release.status()["phase"] == "rolled_back"

    release.processes.wait_until("it is rolled back", is_rolled_back)
    assert re.search(reason, release.status()["message"])
    status = release.cluster.mesh("status", check=False).stdout
    assert "release v2 of service orders was rolled back" in status


def talk_until_stopped(processes, caller, service, status):
    """Sends two requests on each connection until the rollout is held or has ended."""

    def is_stopped():
        for _ in range(20):
            with closing(caller.connect(service)) as connection, suppress(OSError, HTTPException):
                for _ in range(2):
                    connection.request("GET", "/")
                    connection.getresponse().read()
        now = status()
        return now["phase"] != "progressing" or now["message"].startswith("holding")

    processes.wait_until("it is stopped", is_stopped)
    return status()


def test_tcp_canary_that_closes_after_its_first_reply_is_rolled_back(release):
    release.set_canary("once")
    release.start(HALF, 'protocol = "tcp"')
    end = talk_until_stopped(release.processes, release.caller, "orders", release.status)
    assert end["phase"] == "rolled_back"
    assert "last message unanswered, and on stable 0 of" in end["message"]


@pytest.mark.parametrize(
    ("mode", "phase"),
    [("fatal", "rolled_back"), pytest.param("good", "promoted", marks=pytest.mark.slow)],
)
def test_tcp_canary_with_a_single_step_is_compared_with_the_past_by_a_new_leader(
    deployed, mode, phase
):
    cluster, service = deployed.cluster, f"single-{mode}"
    keys = 'steps = ["100%"]\napprove = ["100%"]\ngates = ["errors < 10%"]\n'
    keys += 'every = "5s"\n' if mode == "good" else ""
    caller, status = release_other(deployed, service, "tcp", "canary", "canary", keys, step=0)

    def talk():
        for number in range(40):
            with closing(caller.connect(service)) as connection, suppress(OSError, HTTPException):
                for path in ["/"] * (number % 5) + ["/fatal"]:
                    connection.request("GET", path)
                    connection.getresponse().read()
                connection.request("QUIT", "/")
                connection.getresponse()
        return status()["phase"] != "progressing"

    caller.wait_for(deployed.processes, 200, service)
    assert not talk()
    cluster.mesh("rollout", "promote", service)
    cluster.mesh("wait")
    leader = cluster.leader()
    deployed.processes.kill(leader)
    cluster.leader()
    cluster.start_server(leader)
    with closing(caller.connect(service)) as connection:
        connection.request("PUT", f"/{mode}")
        connection.getresponse().read()
    deployed.processes.wait_until("it ends", talk)
    end = status()
    assert end["phase"] == phase, end["message"]
    assert ("earlier on stable" in end["message"]) == (mode == "fatal")


@pytest.mark.parametrize("mode", ["closed", pytest.param("once", marks=pytest.mark.slow)])
def test_tcp_canary_with_all_traffic_is_held_if_stable_has_no_past(deployed, mode):
    service = f"new-{mode}"
    caller, status = release_other(deployed, service, "tcp", "canary", "canary")
    deployed.cluster.mesh("rollout", "promote", service)
    deployed.cluster.mesh("wait")
    with closing(caller.connect(service)) as connection:
        connection.request("PUT", f"/{mode}")
        connection.getresponse().read()
    end = talk_until_stopped(deployed.processes, caller, service, status)
    assert end["phase"] == "progressing"
    assert "whether that is usual on stable" in end["message"]


@pytest.mark.parametrize(
    "mode", ["reset", *(pytest.param(one, marks=pytest.mark.slow) for one in ("closed", "hanging"))]
)
def test_tcp_canary_that_breaks_only_with_all_traffic_is_rolled_back(release, mode):
    release.start(HALF, 'protocol = "tcp"')

    def has_compared():
        assert release.versions() == {"v1", "v2"}
        return release.status()["stable"]["requests"] >= 100

    release.processes.wait_until("stable has served", has_compared)
    release.command("promote")
    release.set_canary(mode)

    def is_rolled_back():
        for _ in range(20):
            send(release, timeout=0.3 if mode == "hanging" else 60)
        return release.status()["phase"] == "rolled_back"

    release.processes.wait_until("it is rolled back", is_rolled_back)
    assert "earlier on stable" in release.status()["message"]
    release.cluster.mesh("wait")
    assert release.versions() == {"v1"}


def test_shared_responses_and_one_session_roll_nothing_back(release):
    release.start(HALF, HTTP + 'balance = { by = "ring_hash", key = { header = "x-user" } }')
    users = [{"x-user": str(user)} for user in range(60)]
    on_canary = [user for user in users if release.version(user) == "v2"]
    for user in users * 2:
        assert release.caller.call("orders", "/missing", user).status == 404
    for _ in range(20):
        assert release.caller.call("orders", "/throttled", on_canary[0]).status == 429
    release.processes.wait_until(
        "the counts arrive", lambda: release.status()["canary"]["requests"] > 3 * len(on_canary)
    )
    time.sleep(3)
    assert release.status()["phase"] == "progressing"


def test_rejected_release_gets_traffic_only_on_request(release):
    cluster, subsets = release.cluster, f'{SERVICE}{HTTP}subset.v3.meta.version = "3"\n'

    def refusal(*command):
        done = cluster.mesh(*command, check=False)
        assert done.returncode != 0
        return done.stderr

    def declare(table):
        return release.processes.write("policy/orders.toml", f"{subsets}{table}")

    cluster.mesh("snapshot", "save", "before.snap")
    release.start(HALF)
    cluster.mesh("snapshot", "save", "during.snap")
    release.command("abort", "-m", "wrong totals")
    history = cluster.query("rollout", "history", "orders")
    assert {one["subset"]: one["state"] for one in history} == {"v1": "serving", "v2": "rejected"}
    assert "wrong totals" in release.command("history").stdout

    assert "rejected release v2 would get traffic again" in refusal("rollback")
    assert "rejected release v2" in refusal("snapshot", "restore", "before.snap", "--yes")
    for command in ("plan", "apply"):
        file = declare('[rollout.orders]\nfrom = "v2"\nto = "v3"')
        assert "keep v1 as `from`" in refusal(command, file)
    cluster.mesh("apply", declare('[rollout.orders]\nfrom = "v1"\nto = "v2"\nevery = "1m"'))
    release.wait_for(phase="rolled_back")
    cluster.mesh("snapshot", "restore", "during.snap", "--yes")
    release.wait_for(phase="rolled_back")
    assert release.versions() == {"v1"}
    release.command("retry")
    release.wait_for(step=1, phase="progressing")
    assert release.versions() == {"v1", "v2"}


def test_without_traffic_it_says_what_it_lacks(release):
    release.start(HALF + 'every = "1s"')
    message = "waiting for traffic: 299 more good requests would show errors < 1%"
    assert release.wait_for(message=message)["step"] == 1
    assert "has not ended" in release.command("watch", "--for", "1ms", check=False).stderr
    why = release.cluster.mesh("why", "web", "orders", "GET", "/").stdout
    assert "subset v2" in why
    assert "progressing, 50% to v2" in why


def test_sessions_move_only_towards_the_canary_and_testers_keep_their_route(release):
    service = """
        balance = { by = "ring_hash", key = { header = "x-user" } }
        route = [
            { match = { header = { x-canary = "1" } }, to = [{ subset = "v2" }] },
            { to = [{ subset = "v1" }] },
        ]
    """
    release.start('steps = ["25%", "75%", "100%"]', HTTP + service)

    def canary_users():
        return {user for user in range(60) if release.version({"x-user": str(user)}) == "v2"}

    first = canary_users()
    release.command("promote")
    assert set() < first < canary_users() < set(range(60))
    release.command("abort", "-m", "wrong totals")
    assert "wrong totals" in release.status()["message"]
    assert not canary_users()
    assert release.version({"x-canary": "1"}) == "v2"


def test_tcp_connections_are_split_and_counted(release):
    release.start(HALF, 'protocol = "tcp"')
    seen = Counter(release.version() for _ in range(40))
    assert set(seen) == {"v1", "v2"}
    release.processes.wait_until(
        "the counts arrive", lambda: release.status()["canary"]["requests"] == seen["v2"]
    )
    release.command("promote", "--full")
    assert release.versions() == {"v2"}


@pytest.mark.parametrize("protocol", ["http", "tcp"])
def test_call_that_cannot_reach_the_canary_goes_to_stable_and_counts(deployed, protocol):
    cluster, service = deployed.cluster, f"dead-{protocol}"
    caller = Caller("web", service)
    instances = (
        f'[instance.v{version}]\nservice = "{service}"\nport = {port}\nmeta.version = "{version}"\n'
        for version, port in (("1", deployed.ports["v1"]), ("2", free_port()))
    )
    cluster.add_host(service, caller.instance + "".join(instances))
    table = f'protocol = "{protocol}"\n[rollout.{service}]\nfrom = "v1"\nto = "v2"\n{HALF}'
    cluster.apply(service, SERVICE.replace("orders", service) + table)

    def status():
        return cluster.query("rollout", "status", service)

    deployed.processes.wait_until("the first step starts", lambda: status()["step"] == 1)
    cluster.mesh("wait")
    assert {caller.call(service).status for _ in range(60)} == {200}
    deployed.processes.wait_until("it is rolled back", lambda: status()["phase"] == "rolled_back")
    assert status()["canary"]["bad"][0] >= 5
    # As after going back to a build whose checks have not failed yet.
    cluster.mesh("rollout", "retry", service)
    cluster.mesh("rollout", "promote", service, "--full")
    cluster.mesh("wait")
    assert {caller.call(service).status for _ in range(20)} == {200}


def test_requests_go_to_stable_while_the_host_of_the_canary_is_silent(deployed):
    cluster, service = deployed.cluster, "silent"
    caller = Caller("web", service)
    stable, canary = (
        f'[instance.{name}]\nservice = "{service}"\nport = {port}\nmeta.version = "{name[1]}"\n'
        for name, port in deployed.ports.items()
    )
    deployed.set_canary("good")
    cluster.add_host("silent-stable", caller.instance + stable)
    cluster.add_host("silent-canary", canary)
    table = f'{HTTP}[rollout.{service}]\nfrom = "v1"\nto = "v2"\n{HALF}'
    cluster.apply(service, SERVICE.replace("orders", service) + table)
    v1, v2 = (str(port) for port in deployed.ports.values())
    deployed.processes.wait_until("the canary serves", lambda: caller.call(service).text == v2)
    agent = deployed.processes.pid("silent-canary")
    os.kill(agent, signal.SIGSTOP)
    try:
        time.sleep(0.2)  # A host that was heard a moment ago counts as alive.
        replies = [caller.call(service) for _ in range(30)]
    finally:
        os.kill(agent, signal.SIGCONT)
    assert {(reply.status, reply.text) for reply in replies} == {(200, v1)}


def test_drain_pauses_a_rollout(release):
    release.start(HALF)
    release.cluster.mesh("node", "drain", "callee", "--yes")
    try:
        release.wait_for(message="paused while all instances of v2 are drained")
    finally:
        release.cluster.mesh("node", "undrain", "callee")
    release.processes.wait_until("it goes on", lambda: "drained" not in release.status()["message"])
    assert release.status()["phase"] == "progressing"


def test_watch_shows_progress_on_a_terminal(release):
    release.start(HALF)
    screen, terminal = os.openpty()
    command = [release.cluster.binaries / "mesh", "rollout", "watch", "orders", "--for", "60s"]
    env, shown = {**release.processes.env, "TERM": "xterm"}, b""
    with subprocess.Popen(command, env=env, stdout=terminal, stderr=terminal) as watch:
        os.close(terminal)
        while b"[##########----------] 50%  0 requests" not in shown:
            shown += os.read(screen, 4096)
        release.command("promote", "--full")
        # Reading fails once the command has closed the terminal.
        with suppress(OSError):
            while chunk := os.read(screen, 4096):
                shown += chunk
    os.close(screen)
    assert watch.returncode == 0
    assert shown.rpartition(b"\r\x1b[K")[2].count(b"100% to v2") == 1


def test_gateway_splits_and_judges_on_every_kind_of_route(release):
    cluster, processes = release.cluster, release.processes
    cluster.set_certificate("cert", "shop.test")
    cluster.add_gateway("edge")
    site = """
        [[allow.orders]]
        name = "edge"
        from = ["edge"]
        [service.front]
        protocol = "http"
        route = [{ to = [{ service = "orders" }] }]
        [site.shop]
        gateway = "edge"
        hosts = ["shop.test"]
        tls.secret = "cert"
        to = "front"
        route = [
            { match = { path = "/service" }, to = [{ service = "orders" }] },
            { match = { path = "/subset" }, to = [{ service = "orders", subset = "v1" }] },
        ]
    """
    release.start(HALF, HTTP + site)
    wait_for_status(cluster, "edge", "https://shop.test/", 200)

    def port(path):
        return int(curl(cluster, "edge", f"https://shop.test{path}").text)

    paths = ("/", "/service", "/subset")
    for path in paths:
        assert all(any(port(path) == one for _ in range(40)) for one in release.ports.values())
    release.set_canary("flaky")
    processes.wait_until(
        "it is rolled back",
        lambda: all(map(port, paths)) and release.status()["phase"] == "rolled_back",
    )
    cluster.mesh("wait")
    assert {port(path) for path in paths * 8} == {release.ports["v1"]}


def test_only_server_errors_in_grpc_trailers_fail_a_gate(deployed):
    cluster, processes, caller = deployed.cluster, deployed.processes, Caller("web", "stock")
    ports = {version: start_python(processes, "grpc_server") for version in "12"}
    instances = (
        f'[instance.v{version}]\nservice = "stock"\nport = {port}\nmeta.version = "{version}"\n'
        for version, port in ports.items()
    )
    cluster.add_host("grpc", caller.instance + "".join(instances))
    table = '[rollout.stock]\nfrom = "v1"\nto = "v2"\nsteps = ["100%"]'
    cluster.apply("stock", f'{SERVICE.replace("orders", "stock")}protocol = "grpc"\n{table}')

    def status():
        return cluster.query("rollout", "status", "stock")

    def fail(channel, code):
        request = {"messages": [1], "details": "no", "hint": "none", "code": code}
        for _ in range(10):
            with pytest.raises(grpc.RpcError, match=code):
                list(channel.unary_stream("/Test/Fail")(json.dumps(request).encode(), timeout=60))

    processes.wait_until("the first step starts", lambda: status()["step"] == 1)
    cluster.mesh("wait")
    options = [("grpc.enable_http_proxy", 0)]
    with grpc.insecure_channel(f"{LOOPBACK}:{caller.ports['stock']}", options) as channel:
        fail(channel, "NOT_FOUND")
        processes.wait_until("the counts arrive", lambda: status()["canary"]["requests"] == 10)
        assert status()["canary"]["bad"] == [0]
        fail(channel, "INTERNAL")
    processes.wait_until("it is rolled back", lambda: status()["phase"] == "rolled_back")


def release_other(deployed, service, protocol, stable, canary, keys=HALF, step=1):
    """Rolls out the application `canary` after `stable`. Returns a caller's port and the status."""
    cluster, caller = deployed.cluster, Caller("web", service)
    instances = (
        f'[instance.v{version}]\nservice = "{service}"\nmeta.version = "{version}"\n'
        f"port = {start_python(deployed.processes, module)}\n"
        for version, module in (("1", stable), ("2", canary))
    )
    cluster.add_host(service, caller.instance + "".join(instances))
    table = f'protocol = "{protocol}"\n[rollout.{service}]\nfrom = "v1"\nto = "v2"\n{keys}'
    cluster.apply(service, SERVICE.replace("orders", service) + table)

    def status():
        return cluster.query("rollout", "status", service)

    deployed.processes.wait_until("the first step starts", lambda: status()["step"] == step)
    cluster.mesh("wait")
    return caller, status


def test_canary_that_closes_its_websockets_is_rolled_back(deployed):
    caller, status = release_other(deployed, "chat", "http", "websocket_echo", "websocket_failing")

    def talk(_):
        with suppress(ConnectionClosed, TimeoutError), connect(url, proxy=None) as socket:
            socket.recv(timeout=2)

    url = f"ws://{LOOPBACK}:{caller.ports['chat']}/"
    with ThreadPoolExecutor(30) as pool:
        deployed.processes.wait_until(
            "it is rolled back",
            lambda: list(pool.map(talk, range(30))) and status()["phase"] == "rolled_back",
        )
    assert "closed at once" in status()["message"]


def test_canary_that_lacks_a_grpc_method_is_rolled_back(deployed):
    caller, status = release_other(deployed, "quotes", "grpc", "grpc_server", "grpc_empty")

    def is_rolled_back():
        for _ in range(20):
            caller.call_grpc("quotes", {})
        return status()["phase"] == "rolled_back"

    deployed.processes.wait_until("it is rolled back", is_rolled_back)
    assert "the gRPC status 12" in status()["message"]


def test_policy_that_fails_its_gate_is_rolled_back(release):
    cluster, processes = release.cluster, release.processes
    mistake = processes.write("policy/orders.toml", SERVICE.replace("web", "wbe") + HTTP)
    cluster.mesh("apply", mistake, "--yes", "--confirm", "1h", "--gate", "errors < 1%")
    with release.load(100) as load:
        processes.wait_until("a gate fails", lambda: "failed a gate" in cluster.mesh("log").stdout)
    assert load.statuses[403] >= 5
    release.caller.wait_for(processes, 200, "orders")


def test_local_brake_works_without_servers(release):
    cluster, processes = release.cluster, release.processes
    release.start(HALF)
    for server in cluster.servers:
        processes.kill(server)
    # The split and the gates are in the agent's cache.
    processes.stop("caller")
    cluster.start_agent("caller")
    release.caller.wait_for(processes, 200, "orders")
    assert release.versions() == {"v1", "v2"}
    release.set_canary("flaky")
    statuses = Counter(release.caller.call("orders").status for _ in range(200))
    versions = release.versions()
    cluster.start_server(*cluster.servers)
    assert 5 <= statuses[503] <= 15
    assert versions == {"v1"}
    release.wait_for(phase="rolled_back")


@pytest.mark.slow
def test_killing_the_leader_at_each_step_skips_none(release):
    cluster = release.cluster
    release.start('every = "8s"')
    with release.load() as load:
        for step in range(1, 6):
            release.processes.wait_until(step, lambda step=step: release.status()["step"] >= step)
            leader = cluster.leader()
            release.processes.kill(leader)
            cluster.leader()
            cluster.start_server(leader)
        release.command("watch")
    assert set(load.statuses) == {200}
    entries = sorted(cluster.query("audit", "list")["entries"], key=lambda entry: entry["at"])
    steps = [entry for entry in entries if entry["what"] == "promote_rollout"][-6:]
    assert [step["after"].split()[1] for step in steps] == [
        "1%",
        "5%",
        "25%",
        "50%",
        "100%",
        "100%",
    ]
    assert all(later["at"] - earlier["at"] >= 8000 for earlier, later in pairwise(steps))


def test_released_agent_follows_the_weights(first_release, release):
    caller = Caller("web", "orders")
    # An agent of the first release requires a port.
    instances = f"{caller.instance}port = {free_port()}"
    release.cluster.add_host("old", instances, binaries=first_release)
    caller.wait_for(release.processes, 200, "orders")
    release.start(HALF)
    assert release.versions(caller=caller) == {"v1", "v2"}
    release.command("promote")
    assert release.versions(caller=caller) == {"v2"}
    release.command("abort")
    assert release.versions(caller=caller) == {"v1"}
