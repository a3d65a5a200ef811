"""`mesh import consul` against a real Consul, and on its files."""

import json
import random
import shutil
import tomllib
import uuid
from contextlib import suppress
from itertools import count, product
from pathlib import Path

import pytest

from harness.consul import Consul
from harness.consul_api import ConsulApi, add_api_host, client_instance, send
from harness.forms import by_form
from harness.processes import LOOPBACK, free_port

SERVICE_FILES = Path(__file__).parent / "consul.d"
CONFIG_ENTRIES = Path(__file__).parent / "consul-entries"
NUMBERS = count()


class Imported:
    def __init__(self, cluster, *arguments):
        self.cluster, self.out = cluster, cluster.home / f"imported-{next(NUMBERS)}"
        cluster.mesh("import", "consul", *arguments, "--out", self.out)
        self.notes = (self.out / "untranslated.txt").read_text()
        self.traffic_notes = self.notes.partition("# These are harmless")[0]
        for directory in [self.out / "policy", *self.out.glob("hosts/*/services.d")]:
            cluster.mesh("lint", directory)
        cluster.mesh("fmt", "--check", self.out / "policy")

    def file(self, service):
        return tomllib.loads((self.out / f"policy/{service}.toml").read_text())

    def policy(self, service):
        return self.file(service)["service"][service]

    def instance(self, name):
        [file] = self.out.glob(f"hosts/*/services.d/{name}.toml")
        return tomllib.loads(file.read_text())["instance"][name]

    def checks(self, name):
        """Returns the checks of an instance by their IDs."""
        return {check.pop("consul")["id"]: check for check in self.instance(name)["check"]}

    def apply(self):
        shutil.copytree(self.out / "policy", self.cluster.home / "policy", dirs_exist_ok=True)
        self.cluster.mesh("apply", "--force", "policy")

    def allows(self, *call):
        return self.cluster.query("why", *call)["backends"][0]["decision"]["allowed"]


def import_objects(cluster, *objects):
    file = cluster.processes.write("objects.json", json.dumps(objects))
    return Imported(cluster, file, "--default-intention", "allow")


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
    for expected in ["failover", "invert", "a datacenter", "renamed to orders-1"]:
        assert expected in imported.notes.lower()
    assert not list(imported.out.rglob("*sidecar*"))


def test_checks_come_from_files_or_else_from_their_output(cluster, consul, application):
    check = {"HTTP": f"http://{LOOPBACK}:{application}/up", "Interval": "1s"}
    consul.request("PUT", "agent/service/register", {"Name": "live", "Port": 1, "Check": check})
    cluster.processes.wait_until(
        "the check passes", lambda: consul.request("GET", "health/service/live?passing")
    )
    consul.request("PUT", "agent/check/pass/service:web:2")
    cluster.processes.wait_until(
        "the heartbeat is in the catalog",
        lambda: "service:web:2" in str(consul.request("GET", "health/state/passing")),
    )
    imported = Imported(cluster, SERVICE_FILES, "--from", consul.url)

    def probe(interval="10s", timeout="10s", **keys):
        return {"interval": interval, "timeout": timeout, "rise": 1, "fall": 1, **keys}

    http = {"follow_redirects": True, "allow_warning": True}
    header = {"x-probe": "consul", "host": "localhost:8081"}
    assert imported.checks("web") == {
        "service:web:1": probe("5s", "5s", http="/health?full=1", port=8081, header=header, **http),
        "service:web:2": {"ttl": "1m30s", "status": "passing"},
    }
    grpc = probe("30s", "1s", grpc="shop.Orders")
    assert imported.checks("orders-1") == {"service:orders:1": grpc}
    assert imported.checks("db") == {"db": probe(tcp=True)}
    live = probe(http="/up", port=application, status="passing", **http)
    assert imported.checks("live") == {"service:live": live}


def test_imported_instances_serve_their_applications_own_calls(cluster, consul, processes):
    """Heartbeats continue, maintenance lasts, and a registration takes its instance over."""
    real = ConsulApi(consul.port)
    beats = [{"CheckID": name, "TTL": "1h", "Status": "passing"} for name in ("alive", "ready")]
    first = {"Name": "Self_Made", "ID": "made:1", "Port": 9101, "Checks": beats}
    for path, body in [
        ("agent/service/register", first),
        ("agent/service/register", {"Name": "self_made", "ID": "made:2", "Port": 9102}),
        ("agent/service/maintenance/made:2?enable=true", None),
    ]:
        assert real.put(path, body).status == 200
    processes.wait_until(
        "the catalog has it", lambda: "made:2" in real.get("health/state/critical").text
    )
    imported = Imported(cluster, "--from", consul.url)
    texts = [file.read_text() for file in imported.out.glob("hosts/*/services.d/made-*")]
    api = add_api_host(cluster, "made", "".join(texts) + client_instance("self-made"))

    def wait_for(*passing):
        processes.wait_until(passing, lambda: tuple(api.addresses("self_made")) == passing)

    wait_for("made:1")
    assert api.put("agent/check/fail/alive").status == api.put("agent/check/pass/ready").status
    wait_for()
    assert api.put("agent/service/register", first | {"Tags": ["new"]}).status == 200
    assert api.put("agent/check/pass/alive").status == 200
    wait_for("made:1")
    assert api.get("agent/service/made:1").json["Tags"] == ["new"]
    # The files of another import replace what was registered since.
    again = "".join(texts).replace("imported_at = ", "imported_at = 1")
    cluster.set_instances("made", again + client_instance("self-made"))
    processes.wait_until("the file wins", lambda: not api.get("agent/service/made:1").json["Tags"])
    assert api.put("agent/service/register", first | {"Tags": ["newer"]}).status == 200
    assert api.get("agent/service/made:1").json["Tags"] == ["newer"]
    assert "in maintenance" in imported.traffic_notes and "renamed" not in imported.traffic_notes


def test_kv_store_is_copied_without_its_locks(cluster, consul):
    real = ConsulApi(consul.port)
    session = real.put("session/create").json["ID"]
    for path in (f"config/a?flags={2**64 - 1}", "config/empty/", f"pg/leader?acquire={session}"):
        assert real.put(f"kv/{path}", b"" if path.endswith("/") else b"\xff").json
    assert real.put(f"kv/{'long' * 600}", "").json
    imported = Imported(cluster, "--from", consul.url)
    imported.apply()
    cluster.mesh("kv", "import", imported.out / "kv.json")
    theirs = consul.command("kv export", "config/").stdout
    assert json.loads(cluster.mesh("kv", "export").stdout) == json.loads(theirs)
    assert [one["prefix"] for one in cluster.query("kv", "status")["prefixes"]] == [
        "config/",
        "pg/",
    ]
    assert "pg/leader" in imported.traffic_notes and "longlong" in imported.traffic_notes


def test_gateways_become_sites_that_serve(cluster, processes, application):
    """The Consul under test is too old for these entries."""
    ingress, tcp, edge = free_port(), free_port(), free_port()
    listeners = [
        {"Port": ingress, "Protocol": "http", "Services": [{"Name": "shop", "Hosts": ["a.test"]}]},
        {"Port": tcp, "Services": [{"Name": "raw"}]},
        {"Port": 1, "TLS": {"Enabled": True}, "Services": [{"Name": "raw"}]},
    ]

    def route(name, path, **filters):
        rule = {"Matches": [{"Path": {"Match": "prefix", "Value": path}}], "Filters": filters}
        hosts = {"Hostnames": ["jwt.test" if "JWT" in filters else "b.test"]}
        rules = {"Rules": [rule | {"Services": [{"Name": "shop"}]}]}
        return {"Kind": "http-route", "Name": name, "Parents": [{"Name": "edge"}], **hosts, **rules}

    imported = import_objects(
        cluster,
        {"Name": "shop", "Port": application},
        {"Name": "raw", "Port": application},
        {"Kind": "ingress-gateway", "Name": "ingress", "Listeners": listeners},
        {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Port": edge, "Protocol": "http"}]},
        route("all", "/"),
        route("old", "/old", URLRewrite={"Path": "/new"}),
        route("invalid", "/x", URLRewrite={"Path": "no slash"}),
        route("secured", "/", JWT={"Providers": [{"Name": "corp"}]}),
    )
    imported.apply()
    files = imported.out.glob("hosts/*/services.d/*")
    cluster.add_host("gateways", "".join(file.read_text() for file in files))
    for port, host, path in [(ingress, "a.test", "/"), (tcp, "any", "/"), (edge, "b.test", "/old")]:

        def reply(port=port, host=host, path=path):
            with suppress(ConnectionError):
                found = send((LOOPBACK, port), "GET", path, Host=host)
                return found.status == 200 and found.text

        assert ("/new" in processes.wait_until(host, reply)) == (path == "/old")
    assert send((LOOPBACK, edge), "GET", "/", Host="jwt.test").status != 200
    assert "verifies tokens" in imported.traffic_notes and "TLS" in imported.traffic_notes


def test_externals_failover_and_limits(cluster):
    """The Consul under test is too old for these entries."""

    def entry(kind, name, **keys):
        return {"Kind": f"service-{kind}", "Name": name, **keys}

    overrides = [{"Name": "api", "Limits": {"MaxConcurrentRequests": 9}, "ConnectTimeoutMs": 500}]
    overrides[0]["PassiveHealthCheck"] = {"MaxFailures": 5, "EnforcingConsecutive5xx": 0}
    subsets = {"stable": {"Filter": "canary not in Service.Tags"}}
    terminated = [{"Name": "db", "CAFile": "/etc/ca.pem", "SNI": "db.test"}]
    imported = import_objects(
        cluster,
        {"Name": "db", "Address": "db.example.com", "Port": 5432},
        {"Name": "api", "Meta": {"empty": "", "kept": "1"}, "Weights": {"Passing": 20}},
        {"Kind": "terminating-gateway", "Name": "out", "Services": terminated},
        entry("defaults", "pay", Destination={"Addresses": ["pay.test"], "Port": 443}),
        entry("defaults", "web", UpstreamConfig={"Overrides": overrides}),
        entry("defaults", "api", RateLimits={"InstanceLevel": {"RequestsPerSecond": 5}}),
        entry("resolver", "api", Failover={"*": {"Targets": [{"Peer": "w"}, {"Service": "spare"}]}})
        | {"Subsets": subsets, "DefaultSubset": "stable"},
        entry("router", "front", Routes=[{"Destination": {"Service": "back"}}]),
        entry("resolver", "alias", Redirect={"Service": "db"}),
    )
    tls = {"ca": "/etc/ca.pem", "name": "db.test"}
    assert imported.file("db")["external"] == {"db": {"hosts": ["db.example.com:5432"], "tls": tls}}
    assert imported.file("pay")["external"] == {"pay": {"hosts": ["pay.test:443"]}}
    assert imported.file("api")["limit"] == {"api": [{"rate": "5/s"}]}
    assert imported.policy("api") == {
        "protocol": "http",
        "connect_timeout": "500ms",
        "circuit": {"max_requests": 9},
        "failover": {"to": ["api-w", "spare"]},
        "outlier": {"consecutive_5xx": 0},
        "subset": {"stable": {"meta": {"tag-canary": "false"}}},
        "route": [{"to": [{"subset": "stable"}]}],
    }
    assert imported.policy("api-w") == {"protocol": "http", "import": "api@w"}
    assert imported.policy("spare") == imported.policy("back") == {"protocol": "http"}
    api = imported.instance("api")
    assert (api["weight"], api["meta"]) == (2000, {"kept": "1", "tag-canary": "false"})
    assert "policy/alias.toml: left out a route" in imported.traffic_notes


@pytest.mark.parametrize("server", ["consul", "denying_consul"])
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, by_form(2, 10)))]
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
        service("shell", {"args": ["sh", "-c", "exit 2"], "interval": "2s"}),
        service("relative", {"args": ["./check"], "interval": "2s"}),
    ]
    file = cluster.processes.write("checks.json", json.dumps({"services": services}))
    imported = Imported(cluster, file)
    assert imported.checks("aliased") == {"service:aliased:1": {"alias": "script-ok"}}
    assert imported.checks("shell")["service:shell"]["exec"][1:] == ["sh", "-c", "exit 2"]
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
    assert imported.instance("web")["port"] == 80


def test_errors_name_the_cause_and_write_nothing(cluster, denying_consul):
    broken = cluster.processes.write("broken.hcl", "service {\n  name = web\n}")
    for arguments, expected in [
        ([broken, "--out", "none"], "at line 2"),
        (["--from", denying_consul.url, "--out", "none"], "CONSUL_HTTP_TOKEN"),
        (["--from", f"{LOOPBACK}:{free_port()}", "--out", "none"], "check --url"),
        ([SERVICE_FILES, "--out", "."], "not empty"),
    ]:
        done = cluster.mesh("import", "consul", *arguments, check=False)
        assert done.returncode != 0 and expected in done.stderr
    assert not (cluster.home / "none").exists()


def test_only_known_settings_are_harmless(cluster):
    settings = {"domain": "corp", "watches": [{"type": "key"}], "novel": 1, "log_level": "info"}
    external = {"Node": "legacy", "Address": "192.0.2.7", "Service": {"Service": "db", "Port": 1}}
    imported = import_objects(cluster, settings, external)
    assert [key for key in settings if key not in imported.traffic_notes] == ["log_level"]
    assert imported.file("db")["external"]["db"]["hosts"] == ["192.0.2.7:1"]


def test_each_service_keeps_its_longest_key_rule(cluster):
    def policy(name, **prefixes):
        rules = [
            f'key_prefix "{key}" {{ policy = "{access}" }}' for key, access in prefixes.items()
        ]
        text = "\n".join([f'service "{name}" {{ policy = "write" }}', *rules])
        return cluster.processes.write(f"acl/{name}.hcl", text)

    files = policy("pg", ab="write"), policy("web", a="read", abc="deny")
    assert Imported(cluster, *files).file("consul.kv")["consul"]["kv"] == [
        {"prefix": "a", "read": ["web"]},
        {"prefix": "ab", "read": ["web"], "write": ["pg"]},
        {"prefix": "abc", "write": ["pg"]},
    ]
