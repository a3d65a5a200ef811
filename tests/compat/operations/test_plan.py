"""`mesh plan`, saved plans and `mesh suggest`, on three servers."""

from contextlib import closing
from http.client import HTTPConnection

import pytest

from harness.cluster import Cluster, instance
from harness.processes import LOOPBACK
from harness.upstreams import Caller

ORDERS = """[service.orders]
protocol = "http"

[[allow.orders]]
name = "callers"
from = ["web", "billing"]

[[allow.orders]]
name = "legacy"
from = ["cron"]
"""
WITHOUT_BILLING = ORDERS.replace(', "billing"', "")
DENY_HEADER = """
[[deny.orders]]
name = "debug"
from = ["*"]
http = [{ methods = ["GET"], header = { x-debug = "1" } }]
"""


def allow(service, caller="web"):
    return f'[[allow.{service}]]\nname = "main"\nfrom = ["{caller}"]\n'


IDLE = '[service.idle]\nprotocol = "http"\n' + allow("idle")


@pytest.fixture(scope="module")
def cluster(processes, binaries):
    return Cluster(processes, binaries, servers=3)


@pytest.fixture(scope="module", autouse=True)
def web(cluster, application):
    web, billing = Caller("web", "orders", "db"), Caller("billing", "orders")
    cluster.apply("orders", ORDERS)
    cluster.apply("db", allow("db"))
    cluster.apply("idle", IDLE)
    cluster.add_host("app-1", "".join(instance(s, application) for s in ("orders", "db", "idle")))
    cluster.add_host("web-1", web.instance + billing.instance)
    for caller, service in ((web, "orders"), (web, "db"), (billing, "orders")):
        caller.wait_for(cluster.processes, 200, service)
    for number in range(20):
        assert web.call("orders", f"/orders/{number}?key=hunter2").status == 200
    assert billing.call("orders", "/invoices/close", body="{}").status == 200
    return web


def plan(cluster, name, text, *flags):
    file = cluster.processes.write(f"candidate/{name}.toml", text)
    done = cluster.mesh("plan", file, *flags, check=False)
    print(done.stdout + done.stderr)
    return done.returncode, done.stdout + done.stderr


def use_token(cluster, monkeypatch, *flags):
    file = cluster.home / f"{flags[-1]}.token"
    cluster.mesh("token", "create", *flags, "--out", file)
    monkeypatch.setitem(cluster.processes.env, "MESH_TOKEN_FILE", str(file))


def test_breaking_change_names_the_requests_and_exits_with_1(cluster):
    code, text = plan(cluster, "orders", WITHOUT_BILLING, "--out", "broken.plan")
    assert code == 1
    assert "~ allow.orders/callers" in text and "app-1, web-1" in text
    assert "billing -> orders  POST /invoices/close  (1 request," in text
    assert "web -> orders" not in text and "from the last" in text
    assert not (cluster.home / "broken.plan").exists()
    assert plan(cluster, "orders", WITHOUT_BILLING, "--accept")[0] == 0


@pytest.mark.parametrize(
    ("name", "policy", "code", "expected"),
    [
        ("orders", ORDERS, 0, "nothing changes"),
        ("orders", ORDERS.replace("cron", "other"), 0, "No recorded request would fail"),
        ("orders", ORDERS + DENY_HEADER, 1, "depends on header x-debug"),
        ("orders", ORDERS.replace('"http"', '"grpc"'), 1, "the change to protocol"),
        ("orders", ORDERS + '[[limit.orders]]\nname = "l"\nrate = "1/h"', 1, "limit.orders/l/rate"),
        (
            "orders",
            ORDERS + '[[service.orders.route]]\nto = [{ service = "idle" }]',
            1,
            "then at idle denied",
        ),
        ("patterns", '[[deny."ord*"]]\nfrom = ["bill*"]', 1, "billing -> orders"),
        ("db", allow("db", "other"), 1, "web -> db  TCP"),
        ("idle", allow("idle", "other"), 1, "The effect is unknown"),
        ("idle", IDLE + '[[service.idle.route]]\nto = [{ service = "orders" }]', 1, "is unknown"),
        ("db", "[service.db]\nproxy_protocol = true\n" + allow("db"), 1, "hint: if the change"),
        ("new", allow("new"), 0, "No requests are on record for new"),
    ],
    ids=lambda value: str(value)[-12:],
)
def test_verdicts(cluster, name, policy, code, expected):
    found, text = plan(cluster, name, policy)
    assert found == code and expected in text


ROLLOUT = """[service.orders.subset]
v1 = { meta = { version = "1" } }
v2 = { meta = { version = "2" } }

[rollout.orders]
from = "v1"
to = "v2"
steps = ["50%", "100%"]
every = "5m"
gates = ["errors < 1%"]
"""


def test_rollout_shows_the_shares_and_cannot_be_left_unconfirmed(cluster):
    code, text = plan(cluster, "orders", ORDERS + ROLLOUT)
    assert code == 0 and "orders/v1  no rollout -> 100%" in text
    done = cluster.mesh("apply", "candidate/orders.toml", "--confirm", "1m", check=False)
    assert done.returncode == 1 and "leave out --confirm" in done.stderr


def test_findings_are_accepted_one_by_one(cluster):
    policy = WITHOUT_BILLING + '[[quota.orders]]\nname = "q"\nrequests = "1/day"'
    caller, quota = "--accept-finding=access/orders/billing", "quota.orders/q/requests"
    code, text = plan(cluster, "orders", policy, caller)
    assert code == 1 and f"add --accept-finding {quota}" in text
    code, text = plan(cluster, "orders", policy, f"{caller},{quota},typo")
    assert code == 0 and 'no finding "typo"' in text


def test_watch_is_audited_and_settles_nothing_that_it_did_not_see(cluster):
    code, text = plan(cluster, "orders", ORDERS + DENY_HEADER, "--watch", "1s")
    assert code == 1 and "May flip to failing" in text
    assert "watch_policy" in cluster.mesh("audit", "list").stdout


def test_viewer_plans_but_does_not_watch(cluster, monkeypatch):
    use_token(cluster, monkeypatch, "--role", "viewer")
    assert "Flips to failing" in plan(cluster, "orders", WITHOUT_BILLING)[1]
    assert "forbidden" in plan(cluster, "orders", WITHOUT_BILLING, "--watch", "1s")[1]


def test_operator_is_confined_to_its_services(cluster, monkeypatch):
    use_token(cluster, monkeypatch, "--role", "operator", "--service", "db")
    assert "web -> db" in plan(cluster, "db", allow("db", "other"))[1]
    assert "forbidden" in plan(cluster, "orders", WITHOUT_BILLING)[1]
    assert "forbidden" in cluster.mesh("suggest", "orders", check=False).stderr


def test_saved_plan_applies_unless_it_is_stale(cluster):
    about_first = '[[deny.first]]\nfrom = ["batch"]\n'
    for name, more in (("first", ""), ("second", about_first), ("third", "")):
        assert plan(cluster, name, allow(name) + more, "--out", f"{name}.plan")[0] == 0
    assert cluster.mesh("apply", "first.plan", "--prune", check=False).returncode == 2
    assert "+ allow.first/main" in cluster.mesh("apply", "first.plan", "-m", "came between").stdout
    stale = cluster.mesh("apply", "second.plan", check=False)
    print(stale.stderr)
    assert stale.returncode == 1
    assert "came between" in stale.stderr and "+ allow.first/main" in stale.stderr
    assert "second" not in cluster.mesh("get").stdout
    assert "+ allow.third/main" in cluster.mesh("apply", "third.plan").stdout


def test_suggested_rules_pass_the_plan(cluster):
    rules = cluster.mesh("suggest", "orders").stdout
    print(rules)
    assert 'path_regex = "/orders/[^/]+"' in rules
    assert plan(cluster, "orders", '[service.orders]\nprotocol = "http"\n' + rules)[0] == 0
    unused = cluster.mesh("suggest", "orders", "--unused").stdout
    assert "allow.orders/legacy" in unused and "allow.orders/callers" not in unused
    assert cluster.mesh("suggest", "idle", check=False).returncode == 1


def test_site_routes_are_replayed(cluster):
    site = '[site.shop]\ngateway = "edge"\nhosts = ["shop.test"]\ntls = false\nto = "orders"\n'
    cluster.apply("site", allow("orders", "edge") + site)
    address = cluster.add_gateway("edge-1")

    def is_served():
        try:
            with closing(HTTPConnection(address, cluster.http)) as connection:
                connection.request("GET", "/cart", headers={"host": "shop.test"})
                return connection.getresponse().status == 200
        except ConnectionError:
            return False

    cluster.processes.wait_until("the site is served", is_served)
    route = '[[site.shop.route]]\nmatch = { path = "/cart" }\nrespond = { status = 410 }\n'
    code, text = plan(cluster, "site", allow("orders", "edge") + site + route)
    assert code == 1 and "edge -> site shop  GET /cart" in text


def test_record_survives_restarts_and_the_loss_of_a_copy(cluster, web, monkeypatch):
    assert web.call("orders", "/last-words").status == 200
    cluster.processes.stop("app-1")
    for server in cluster.servers:
        cluster.processes.stop(server)
    file = cluster.home / "meshd-3/recorded-requests"
    assert b"/orders/{id}" in file.read_bytes() and b"hunter2" not in file.read_bytes()
    file.write_bytes(b"damaged")
    cluster.start_server(*cluster.servers)
    cluster.start_agent("app-1")
    monkeypatch.setitem(
        cluster.processes.env, "MESH_ADDR", f"{LOOPBACK}:{cluster.servers['meshd-3']}"
    )
    nobody = ORDERS.replace('"web", ', "")
    cluster.processes.wait_until(
        "the server has the record again",
        lambda: "/last-words  (1 request," in plan(cluster, "orders", nobody)[1],
    )
    assert "/orders/{id}  (20 requests," in plan(cluster, "orders", nobody)[1]


def test_released_agent_makes_the_effect_unknown(first_release, cluster, application):
    cluster.add_host("old-1", instance("orders", application), binaries=first_release)
    harmless = ORDERS.replace("cron", "other")
    cluster.processes.wait_until(
        "the host is missing from the record",
        lambda: "too old to record: old-1" in plan(cluster, "orders", harmless)[1],
    )
    assert plan(cluster, "orders", harmless)[0] == 1
