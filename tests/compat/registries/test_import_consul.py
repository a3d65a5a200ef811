"""`mesh import consul` against a real Consul, and on its files."""

import json
import random
import shutil
import tomllib
import uuid
from itertools import count, product
from pathlib import Path

import pytest

from harness.consul import Consul
from harness.processes import LOOPBACK, free_port

SERVICE_FILES = Path(__file__).parent / "consul.d"
CONFIG_ENTRIES = Path(__file__).parent / "consul-entries"
NUMBERS = count()


class Imported:
    def __init__(self, cluster, *arguments):
        self.cluster, self.out = cluster, cluster.home / f"imported-{next(NUMBERS)}"
        cluster.mesh("import", "consul", *arguments, "--out", self.out)
        self.notes = (self.out / "untranslated.txt").read_text()
        for directory in [self.out / "policy", *self.out.glob("hosts/*/services.d")]:
            cluster.mesh("lint", directory)
        cluster.mesh("fmt", "--check", self.out / "policy")

    def policy(self, service):
        return tomllib.loads((self.out / f"policy/{service}.toml").read_text())["service"][service]

    def instance(self, name):
        [file] = self.out.glob(f"hosts/*/services.d/{name}.toml")
        return tomllib.loads(file.read_text())["instance"][name]

    def apply(self):
        shutil.copytree(self.out / "policy", self.cluster.home / "policy", dirs_exist_ok=True)
        self.cluster.mesh("apply", "--force", "policy")

    def allows(self, *call):
        return self.cluster.query("why", *call)["backends"][0]["decision"]["allowed"]


@pytest.fixture(scope="module")
def consul(processes):
    shutil.copytree(SERVICE_FILES, processes.directory / "consul.d")
    consul = Consul(processes)
    for entry in sorted(CONFIG_ENTRIES.iterdir()):
        written = consul.command("config write", entry)
        assert written.returncode == 0, written.stderr
    processes.wait_until(
        "the services are in the catalog",
        lambda: len(consul.request("GET", "catalog/node/consul")["Services"]) == 6,
    )
    return consul


@pytest.fixture(scope="module")
def denying_consul(processes):
    token = str(uuid.uuid4())
    acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": token, "agent": token}}
    return Consul(processes, "denying", token, acl=acl, primary_datacenter="dc1")


@pytest.mark.parametrize("origin", ["api", "files"])
def test_services_and_discovery_chain(cluster, consul, origin):
    arguments = ["--from", consul.url] if origin == "api" else [SERVICE_FILES, CONFIG_ENTRIES]
    imported = Imported(cluster, *arguments)
    web = imported.instance("web")
    assert (web["port"], web["tags"], web["meta"]) == (8080, ["blue"], {"version": "1"})
    assert web["upstreams"] == [{"service": "orders", "listen": "127.0.0.1:9001"}]
    assert imported.instance("orders-1")["weight"] == 300
    assert imported.instance("orders-2")["meta"] == {"tag-canary": "true"}
    split = [{"subset": "canary", "weight": 10}, {"subset": "v1", "weight": 90}]
    assert imported.policy("orders") == {
        "protocol": "http",
        "connect_timeout": "1.5s",
        "subset": {"v1": {"meta": {"version": "1"}}, "canary": {"meta": {"tag-canary": "true"}}},
        "route": [
            {
                "match": {"path_regex": r"/v2\.1.*", "header": {"x-user": {"regex": r".*\.test"}}},
                "to": [{"subset": "canary"}],
                "timeout": "2s",
                "retry": {"attempts": 3, "on": ["503"], "unsafe_methods": True},
            },
            {"match": {"path_prefix": "/old/"}, "to": split, "rewrite": {"path_prefix": "/"}},
            {"to": split},
        ],
    }
    for expected in ["failover", "invert", "override", "a datacenter", "renamed to orders-1"]:
        assert expected in imported.notes.lower()
    assert not list(imported.out.rglob("*sidecar*"))


def test_checks_come_from_files_or_else_from_their_output(cluster, consul, application):
    check = {"HTTP": f"http://{LOOPBACK}:{application}/up", "Interval": "1s"}
    consul.request("PUT", "agent/service/register", {"Name": "live", "Port": 1, "Check": check})
    cluster.processes.wait_until(
        "the check passes", lambda: consul.request("GET", "health/service/live?passing")
    )
    imported = Imported(cluster, SERVICE_FILES, "--from", consul.url)

    def probe(interval="10s", timeout="10s", **keys):
        return {"interval": interval, "timeout": timeout, "rise": 1, "fall": 1, **keys}

    assert imported.instance("web")["check"] == [
        probe("5s", "5s", http="/health?full=1", port=8081, header={"x-probe": "consul"}),
        {"ttl": "1m30s"},
    ]
    assert imported.instance("orders-1")["check"] == [probe("30s", "1s", grpc="shop.Orders")]
    assert imported.instance("db")["check"] == [probe(tcp=True)]
    assert imported.instance("live")["check"] == [probe(http="/up", port=application)]


@pytest.mark.parametrize("server", ["consul", "denying_consul"])
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(n, marks=pytest.mark.slow) for n in range(2, 10))]
)
def test_rules_agree_with_intention_check(cluster, request, monkeypatch, server, seed):
    consul, rng = request.getfixturevalue(server), random.Random(f"{server}{seed}")
    monkeypatch.setitem(cluster.processes.env, "CONSUL_HTTP_TOKEN", consul.token)
    names = {"api": "api", "my-app": "my-app", "My_App": "my-app-2"}
    for name in names:
        consul.request("PUT", "agent/service/register", {"Name": name, "Port": free_port()})
    for intention in consul.request("GET", "connect/intentions"):
        consul.request("DELETE", f"connect/intentions/{intention['ID']}")
    for source, destination in rng.sample(list(product([*names, "*"], repeat=2)), 7):
        pair = {"SourceName": source, "DestinationName": destination}
        consul.request(
            "POST", "connect/intentions", pair | {"Action": rng.choice(["allow", "deny"])}
        )

    imported = Imported(cluster, "--from", f"{LOOPBACK}:{consul.port}")
    imported.apply()
    for source, destination in product([*names, "stranger"], names):
        expected = consul.command("intention check", source, destination).stdout.strip()
        allowed = imported.allows(names.get(source, source), names[destination])
        assert ("Allowed" if allowed else "Denied") == expected, (source, destination)


def test_http_permissions_never_allow_more_than_in_consul(cluster):
    """The Consul under test is too old for these entries."""

    def permission(action, **http):
        return {"Action": action, "HTTP": http}

    inverted = [{"Name": "x-role", "Exact": "admin", "Invert": True}]
    everything = permission("allow", PathPrefix="/")
    sources = [
        {"Name": "reader", "Permissions": [permission("allow", Methods=["GET"])]},
        {"Name": "user", "Permissions": [permission("deny", PathPrefix="/admin"), everything]},
        {"Name": "inverted", "Permissions": [permission("deny", Header=inverted), everything]},
        {"Name": "invalid", "Permissions": [permission("deny", PathRegex="("), everything]},
        {"Name": "reader", "Peer": "west", "Action": "allow"},
        {"Name": "*", "Action": "allow"},
    ]
    entries = [
        {"Kind": "service-intentions", "Name": "shop", "Sources": sources},
        {
            "Kind": "service-intentions",
            "Name": "jwt",
            "Sources": sources[-1:],
            "JWT": {"Providers": [{"Name": "corp"}]},
        },
    ]
    imported = Imported(cluster, cluster.processes.write("entries.json", json.dumps(entries)))
    imported.apply()
    for call in ["reader shop GET /", "user shop POST /cart", "jwt shop POST /admin"]:
        assert imported.allows(*call.split()), call
    denied = ["reader shop POST /", "user shop GET /admins", "inverted shop GET /"]
    for call in [*denied, "invalid shop GET /", "user jwt"]:
        assert not imported.allows(*call.split()), call
    for expected in ["Invert", "JWT", "peer", "rules for invalid", "list of today's services"]:
        assert expected in imported.notes


def test_load_balancers(cluster):
    """The Consul under test is too old for these entries."""
    header = {"Field": "header", "FieldValue": "x-user"}
    cookie = {"Field": "cookie", "FieldValue": "sid", "CookieConfig": {"TTL": "1h"}}
    cases = [
        ("least_request", [], {}),
        ("maglev", [header, cookie], {"key": {"header": "x-user"}}),
        ("ring_hash", [cookie], {"key": {"cookie": "sid", "ttl": "1h"}}),
        ("ring_hash", [{"SourceIP": True}], {"key": "caller"}),
        ("ring_hash", [{"Field": "query_parameter", "FieldValue": "q"}], {"by": "random"}),
        ("maglev", [], {"by": "random"}),
    ]
    entries = [{"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}]
    for index, (policy, keys, _) in enumerate(cases):
        balancer = {"LoadBalancer": {"Policy": policy, "HashPolicies": keys}}
        entries.append({"Kind": "service-resolver", "Name": f"lb-{index}", **balancer})
    imported = Imported(cluster, cluster.processes.write("balancers.json", json.dumps(entries)))
    for index, (policy, _, expected) in enumerate(cases):
        assert imported.policy(f"lb-{index}")["balance"] == {"by": policy} | expected
    assert "query_parameter" in imported.notes and "HashPolicies[1]" in imported.notes


def test_redirects_agree_with_the_compiled_chain(cluster, consul):
    redirects = {
        "renamed": {"Service": "orders"},
        "pinned": {"Service": "orders", "ServiceSubset": "canary"},
        "twice": {"Service": "pinned", "Datacenter": "dc1"},
    }
    for name, redirect in redirects.items():
        for kind, keys in ("defaults", {"Protocol": "http"}), ("resolver", {"Redirect": redirect}):
            consul.request("PUT", "config", {"Kind": f"service-{kind}", "Name": name, **keys})
    imported = Imported(cluster, "--from", consul.url)
    for name in redirects:
        chain = consul.request("GET", f"discovery-chain/{name}")["Chain"]
        target = chain["Targets"][chain["Nodes"][chain["StartNode"]]["Resolver"]["Target"]]
        [to] = imported.policy(name)["route"][0]["to"]
        assert (to["service"], to.get("subset")) == (target["Service"], target.get("ServiceSubset"))


def test_script_and_alias_checks_run_on_an_agent(cluster):
    def service(name, *checks):
        return {"name": name, "port": free_port(), "checks": checks}

    services = [
        service("aliased", {"alias_service": "script_ok"}, {"alias_service": "a-sidecar-proxy"}),
        service("script_ok", {"args": ["/usr/bin/test", "a b", "=", "a b"], "interval": "2s"}),
        service("relative", {"args": ["curl"], "interval": "2s"}),
    ]
    file = cluster.processes.write("checks.json", json.dumps({"services": services}))
    imported = Imported(cluster, file)
    assert imported.instance("aliased")["check"] == [{"alias": "script-ok"}]
    assert "alias of a-sidecar-proxy" in imported.notes and "absolute path" in imported.notes
    if Path("/usr/bin/test").stat().st_uid != 0 or file.stat().st_uid != 0:
        pytest.skip("a script and its service file must belong to root")
    files = imported.out.glob("hosts/*/services.d/*")
    cluster.add_host("checked", "".join(file.read_text() for file in files))
    cluster.processes.wait_until(
        "the script and its alias pass",
        lambda: any(
            it["service"] == "aliased" and it["healthy"] for it in cluster.query("services")
        ),
    )


@pytest.mark.parametrize("port", ["80", 80.0])
def test_registration_payload_from_a_template(cluster, port):
    payload = "\ufeff" + json.dumps({"Name": "web", "Port": port})
    imported = Imported(cluster, cluster.processes.write("payload.json", payload))
    assert imported.instance("web") == {"service": "web", "port": 80}


def test_errors_name_the_cause_and_write_nothing(cluster, denying_consul):
    broken = cluster.processes.write("broken.hcl", "service {\n  name = web\n}")
    for arguments, expected in [
        ([broken, "--out", "none"], "at line 2"),
        (["--from", denying_consul.url, "--out", "none"], "CONSUL_HTTP_TOKEN"),
        (["--from", f"{LOOPBACK}:{free_port()}", "--out", "none"], "check --from"),
        ([SERVICE_FILES, "--out", "."], "not empty"),
    ]:
        done = cluster.mesh("import", "consul", *arguments, check=False)
        assert done.returncode != 0 and expected in done.stderr
    assert not (cluster.home / "none").exists()
