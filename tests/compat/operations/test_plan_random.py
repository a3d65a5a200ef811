"""Compares `mesh plan`, `why` and `mesh suggest` with a live proxy, on 10,000 random requests.

Each of 100 services gets a random policy and then a random change. Routes mark their responses.
"""

import json
import random
import re
import signal
import ssl
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPSConnection
from typing import NamedTuple
from urllib.request import urlopen

import pytest

from harness.cluster import Cluster, instance
from harness.forms import by_form
from harness.processes import LOOPBACK, Processes
from harness.upstreams import Caller

CALLERS = ["shop-web", "shop-api", "job"]
REQUESTS_PER_SERVICE = 100
SEGMENTS = ["a", "a", "a", "b", "A", "7", "7", "8"]
PATH_MATCHES = [
    *("path = '/a'", "path = '/a/7'", "path_prefix = '/a'", "path_prefix = '/7'"),
    *("path_regex = '/a/[^/]+'", "path_regex = '/./[0-7].*'", "path_prefix = '/a/b'"),
]


class Request(NamedTuple):
    service: str
    caller: str
    method: str
    target: str
    headers: tuple[tuple[str, str], ...]

    def line(self):
        """Returns the request as a plan lists it."""
        path = re.sub("[78]", "{id}", self.target.split("?")[0].replace("%61", "a"))
        return (self.service, self.caller, self.method, path)


class Outcome(NamedTuple):
    allowed: bool
    mark: str | None


def random_request(rng, service):
    path = "/" + "/".join(rng.choices([*SEGMENTS, "%61"], k=rng.randint(1, 3)))
    target = path + rng.choice(["", "", "", "/"]) + rng.choice(["", "?v=1", "?v=2"])
    headers = rng.choice([(), *((("x-team", team),) for team in ("red", "blue", "red, blue"))])
    return Request(service, rng.choice(CALLERS), rng.choice(["GET", "POST"]), target, headers)


def random_match(rng, *others):
    parts = [
        rng.choice(PATH_MATCHES),
        f"methods = ['{rng.choice(['GET', 'POST'])}']",
        f"header = {{ x-team = '{rng.choice(['red', 'blue'])}' }}",
        *others,
    ]
    return "{ " + ", ".join(rng.sample(parts, rng.randint(1, 2))) + " }"


def random_table(rng, service):
    kind = rng.choice(["allow", "allow", "allow", "deny", "route", "route"])
    if kind == "route":
        return f"""[[service.{service}.route]]
            match = {random_match(rng, "query = { v = '1' }", "from = ['job']")}
            to = [{{ service = '{service}' }}]
            headers.response.set = {{ x-mark = 'm{rng.randrange(3)}' }}
            """
    return f"""[[{kind}.{service}]]
        name = 'r{rng.getrandbits(32)}'
        from = ['{rng.choice([*CALLERS, "*", "*", "shop-*"])}']
        mode = '{rng.choice(["enforce"] * 5 + ["audit"])}'
        {f"http = [{random_match(rng)}]" if rng.random() < 0.85 else ""}
        """


def policy_text(tables):
    return "".join(
        f"[service.{service}]\nprotocol = 'http'\n" + "".join(own)
        for service, own in tables.items()
    )


def send(callers, requests):
    def one(request):
        with closing(callers[request.caller].connect(request.service)) as connection:
            connection.request(request.method, request.target, headers=dict(request.headers))
            response = connection.getresponse()
            body = response.read()
        assert response.status in (200, 403), (request, body)
        return Outcome(response.status == 200, response.headers["x-mark"])

    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(one, requests))


def ask_why(cluster, tables, requests):
    """Uses the route behind `mesh why`, because a process for each request would take minutes."""
    token = (cluster.home / "admin.token").read_text().strip()
    headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with closing(HTTPSConnection(LOOPBACK, cluster.servers["meshd"], context=context)) as api:
        for request in requests:
            http = {"method": request.method, "path": request.target, "headers": request.headers}
            query = {"from": {"service": request.caller}, "to": request.service, "http": http}
            status = 429
            while status == 429:
                api.request("POST", "/v1/why", json.dumps(query).encode(), headers)
                response = api.getresponse()
                status, answer = response.status, json.load(response)
            marks = re.findall(r"x-mark = '(\w+)'", "".join(tables[request.service]))
            index = re.search(r"\[(\d+)]", answer["route"]["id"])
            yield Outcome(answer["allowed"], index and marks[int(index[1])])


def plan_while_sending(cluster, file, callers, requests):
    command = [cluster.binaries / "mesh", "plan", file, "--watch", "1h", "--output", "json"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=cluster.processes.env, **pipes) as watch:
        try:
            assert "watching" in watch.stderr.readline()
            outcomes = send(callers, requests)
        finally:
            watch.send_signal(signal.SIGINT)
        return json.loads(watch.communicate()[0]), outcomes


def count_flips(plan, definite):
    assert plan["replay"]["unlisted_flips"] == 0
    counts = Counter()
    for flip in plan["replay"]["flips"]:
        if definite != bool(flip["depends_on"]):
            line = (flip["target"]["service"], flip["caller"], flip["method"], flip["path"])
            counts[line, flip["impact"]] += flip["requests"]
    return counts


def real_flips(requests, before, after):
    counts = Counter()
    for request, old, new in zip(requests, before, after, strict=True):
        if old.allowed != new.allowed:
            counts[request.line(), "allows" if new.allowed else "breaks"] += 1
        if old.mark != new.mark:
            counts[request.line(), "reroutes"] += 1
    return counts


def suggested_tables(cluster, service, tables):
    """Replaces the allow rules among `tables` as `mesh suggest` says."""
    suggestion = cluster.query("suggest", service)["suggestion"]
    kept = [rule["id"].split("/")[1] for rule in suggestion["keep"]]
    stay = [one for one in tables if "[[allow" not in one or any(name in one for name in kept)]
    return stay + [rule["toml"] for rule in suggestion["rules"]]


@pytest.fixture
def cluster(tmp_path, binaries):
    with Processes(tmp_path) as processes:
        yield Cluster(processes, binaries)


@pytest.mark.parametrize("count", [6, pytest.param(by_form(15, 100), marks=pytest.mark.slow)])
def test_no_definite_answer_is_wrong(cluster, application, count):
    rng, services = random.Random(count), [f"s{number}" for number in range(count)]
    old = {name: [random_table(rng, name) for _ in range(6)] for name in services}
    new = {
        name: rng.sample([*old[name], *(random_table(rng, name) for _ in range(3))], 6)
        for name in services
    }
    requests = [random_request(rng, name) for name in services * REQUESTS_PER_SERVICE]
    callers = {name: Caller(name, "ready", *services) for name in CALLERS}
    cluster.apply("ready", "[[allow.ready]]\nfrom = ['*']\n")
    cluster.apply("random", policy_text(old))
    hosted = [*services, "ready"]
    admin = f"{LOOPBACK}:{cluster.next_port()}"
    instances = "".join(instance(name, application) for name in hosted)
    cluster.add_host("callee", instances, f"admin = '{admin}'")
    cluster.processes.wait_until(
        "the node and every service have a certificate",
        lambda: len(json.load(urlopen(f"http://{admin}/status"))["leaves"]) > len(hosted),
    )
    cluster.add_host("caller", "".join(caller.instance for caller in callers.values()))
    for caller in callers.values():
        caller.wait_for(cluster.processes, 200, "ready")
    cluster.mesh("wait")

    before = send(callers, requests)
    candidate = cluster.processes.write("candidate/random.toml", policy_text(new))
    plan = cluster.query("plan", candidate)
    watched_plan, while_watching = plan_while_sending(cluster, candidate, callers, requests)
    assert while_watching == before
    suggested = {name: suggested_tables(cluster, name, old[name]) for name in services}
    cluster.apply("random", policy_text(new))
    after = send(callers, requests)
    assert list(ask_why(cluster, new, requests)) == after

    real = real_flips(requests, before, after)
    definite, possible = count_flips(plan, True), count_flips(plan, False)
    print(f"{real.total()} real flips; {definite.total()} definite, {possible.total()} possible")
    assert {impact for _, impact in definite} == {"breaks", "allows", "reroutes"}
    assert possible
    assert not definite - real, "these flips did not happen"
    assert not real - definite - possible, "these flips were not announced"
    assert not count_flips(watched_plan, False)
    assert count_flips(watched_plan, True).keys() == real.keys()

    cluster.apply("random", policy_text(suggested))
    passed = [request for request, outcome in zip(requests, before, strict=True) if outcome.allowed]
    assert all(outcome.allowed for outcome in send(callers, passed))
