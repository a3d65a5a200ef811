"""Deletes, reorders and mistypes the lines of a policy, and compares plans with real calls."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection

import pytest

from harness.cluster import Cluster
from harness.faulty import FaultyApp
from harness.processes import LOOPBACK
from harness.upstreams import Caller

POLICY = """
allow.home = [{ from = ["edge"] }]
allow.search = [{ from = ["edge", "web"] }]
allow.orders = [
  { name = "items", from = ["edge", "web"], http = [{ path_prefix = "/api/items" }] },
  { name = "pay", from = ["edge", "web"], http = [{ path_prefix = "/api/pay" }] },
  { name = "reports", from = ["web"], http = [{ path_prefix = "/api/reports" }] },
  { name = "legacy", from = ["batch"] },
]
service.home.protocol = "http"
service.search.protocol = "http"
[service.orders]
protocol = "http"
subset = { v1.meta.version = "1", v2.meta.version = "2", v3.meta.version = "3" }
route = [
  { match.path_prefix = "/api/reports", to = [{ subset = "v3" }] },
  { match.path_prefix = "/api/pay", to = [{ subset = "v1" }] },
  { match.path_prefix = "/api/old", to = [{ subset = "v3" }] },
  { to = [{ subset = "v1", weight = 60 }, { subset = "v2", weight = 40 }] },
]
[site.shop]
gateway = "edge"
hosts = ["shop.test"]
tls = false
to = "home"
route = [
  { match.path_prefix = "/api/search", to = "search" },
  { match.path_prefix = "/api", to = "orders" },
  { match.path_prefix = "/blog", to = "search" },
]
"""
APPS = {
    ("home", 1): ["/index"],
    ("search", 1): ["/api/search"],
    ("orders", 1): ["/api/items", "/api/pay"],
    ("orders", 2): ["/api/items"],
    ("orders", 3): ["/api/reports"],
}
BOTH = ["GET /api/items/1234", "POST /api/pay"]
REQUESTS = [
    *(("site", line) for line in (*BOTH, "GET /index", "GET /api/search")),
    *(("web", line) for line in (*BOTH, "GET /api/reports")),
]
ROUNDS = 8
HEDGE = 'hedge.after = "5ms", retry.unsafe_methods = true'


def mutations():
    lines = POLICY.splitlines()
    for at, line in enumerate(lines):
        if line.startswith("  "):
            yield "\n".join([*lines[:at], *lines[at + 1 :]])
            if lines[at + 1].startswith("  "):
                yield "\n".join([*lines[:at], lines[at + 1], line, *lines[at + 2 :]])
    typos = {
        r'(?<=prefix = ")[^"]+': [r"\g<0>s"],
        r'"web"|"batch"': ['"wbe"'],
        r"(?<=weight = )\d+": ["0", "5"],
        r'(?<=subset = )"v\d"': ['"v1"', '"v2"', '"v3"'],
        r'(?<=to = )"\w+"': ['"home"', '"search"'],
        r"to = \[\{ subset": [rf"{HEDGE}, \g<0>", r'mirror.subset = "v2", \g<0>'],
    }
    for pattern, replacements in typos.items():
        for found in re.finditer(pattern, POLICY):
            texts = (found.expand(text) for text in replacements if text != found[0])
            yield from (POLICY[: found.start()] + text + POLICY[found.end() :] for text in texts)


class Shop:
    def __init__(self, processes, binaries):
        self.cluster, self.web = Cluster(processes, binaries), Caller("web", "orders")
        self.apps, instances = [], ""
        for key in (*APPS, ("orders", 1)):
            self.apps.append(FaultyApp(processes, serves=APPS[key], seconds=0.05))
            instances += self.apps[-1].instance(*key)
        self.cluster.apply("shop", POLICY)
        self.cluster.add_host("app", instances + self.web.instance)
        site = (self.cluster.add_gateway("gateway"), self.cluster.http)
        self.addresses = {"site": site, "web": (LOOPBACK, self.web.ports["orders"])}
        processes.wait_until("it works", self.works)
        shifted = POLICY.replace("60", "50")
        processes.wait_until("it is measured", lambda: self.works() and self.passes(shifted))

    def send(self, request):
        connection = HTTPConnection(*self.addresses[request[0]], timeout=60)
        with closing(connection), suppress(OSError):
            connection.request(*request[1].split(), headers={"host": "shop.test"})
            return connection.getresponse().status

    def works(self):
        charges = sum(app.set() for app in self.apps) + 2 * ROUNDS
        with ThreadPoolExecutor(8) as pool:
            statuses = set(pool.map(self.send, REQUESTS * ROUNDS))
        time.sleep(0.1)
        return statuses == {200} and sum(app.set() for app in self.apps) == charges

    def plan(self, policy, *flags):
        file = self.cluster.processes.write("next/shop.toml", policy)
        return self.cluster.mesh("plan", file, *flags, check=False)

    def passes(self, policy):
        return self.plan(policy).returncode == 0


@pytest.fixture(scope="module")
def shop(processes, binaries):
    return Shop(processes, binaries)


def test_wider_access_is_listed_and_can_fail_the_plan(shop):
    wider = POLICY.replace('"reports", from = ["web"]', '"reports", from = ["web", "s*"]')
    assert shop.passes(wider)
    refused = shop.plan(wider, "--fail-on-widening")
    assert refused.returncode == 1
    assert re.search(r"today search.*allow.orders/reports.*/api/reports", refused.stdout)
    accept = ("--accept-finding", refused.stderr.split("'")[1])
    assert shop.plan(wider, "--fail-on-widening", *accept).returncode == 0
    audited = POLICY.replace("[service.orders]", '[service.orders]\naccess = "audit"')
    assert "gain/orders/*" in shop.plan(audited).stdout
    assert shop.plan(POLICY.replace("legacy", "renamed"), "--fail-on-widening").returncode == 0


def test_lost_fixed_response_and_destination_beyond_the_timeout_fail_the_plan(shop):
    cluster, caller = shop.cluster, Caller("clerk", "near", "far")
    policy = """
        allow = { near = [{ from = ["clerk"] }], far = [{ from = ["clerk"] }] }
        service.far.protocol = "http"
        [service.near]
        protocol = "http"
        route = [{ match.path_prefix = "/ping", respond.status = 200 }]
        """
    cluster.apply("desk", policy)
    near = FaultyApp(cluster.processes)
    far = FaultyApp(cluster.processes, seconds=0.6)
    cluster.add_host("desk", near.instance("near", 1) + far.instance("far", 1) + caller.instance)

    def objects(changed, reason):
        for service, path in (("near", "/ping"), ("near", "/a"), ("far", "/a")):
            caller.call(service, path)
        plan = cluster.mesh("plan", cluster.processes.write("next/desk.toml", changed), check=False)
        return plan.returncode == 1 and re.search(reason, " ".join(plan.stdout.split()))

    for service in ("near", "far"):
        caller.wait_for(cluster.processes, 200, service)
    moved = policy.replace("200 }", '200 }, { to = [{ service = "far" }], timeout = "400ms" }')
    cluster.processes.wait_until("it is late", lambda: objects(moved, "took over 400"))
    assert objects(policy.replace("200", "204"), "fixed response")
    assert objects(policy.replace("/ping", "/pong"), "/ping would move .* has not served")


@pytest.mark.parametrize("stride", [6, pytest.param(1, marks=pytest.mark.slow)])
def test_no_outage_passes_and_nine_in_ten_harmless_mistakes_do(shop, stride):
    plans = [(policy, shop.plan(policy)) for policy in list(mutations())[::stride]]
    harmless = []
    for policy, plan in plans:
        if "error" not in plan.stderr:
            shop.cluster.apply("shop", policy)
            works = shop.works()
            assert works or plan.returncode == 1, plan.stdout
            harmless += [plan] * works
    shop.cluster.apply("shop", POLICY)
    alarms = [plan.stdout for plan in harmless if plan.returncode]
    print(f"{len(plans)} changes, {len(harmless)} harmless, {len(alarms)} false alarms", *alarms)
    assert len(alarms) * (10 if stride == 1 else 2) <= len(harmless) < len(plans)
