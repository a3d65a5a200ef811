"""Refusals, local health and nodes without an agent, each compared with a real Consul."""

import base64
import json

import pytest

from harness.consul import Consul
from harness.consul_api import ConsulApi, add_api_host, client_instance, send, wait_for_kv
from harness.processes import LOOPBACK, free_port

KIB = 1024
DNS_PORT = free_port()
KV = '[[consul.kv]]\nprefix = ""\nwrite = ["web"]\nmax_size = "64MiB"\n'
GRANT = '[[consul.register]]\nby = "web"\nservices = ["db*"]\nnetworks = ["{}"]\n'


@pytest.fixture(scope="module")
def both(cluster, processes):
    real = ConsulApi(Consul(processes, node_name="n1").port)
    cluster.apply("consul", KV + GRANT.format("192.0.2.0/24"))
    ours = add_api_host(cluster, "n1", client_instance("web"))
    wait_for_kv(cluster, ours, "a")
    return real, ours


def txn(verb="set", size=1, count=1, **more):
    value = base64.b64encode(b"x" * size).decode()
    return "PUT", "txn", [{"KV": {"Verb": verb, "Key": "a", "Value": value, **more}}] * count


def session(**fields):
    return "PUT", "session/create", fields


def service(**fields):
    return "PUT", "agent/service/register", {"Name": "web", "ID": "limits", **fields}


def agentless(**fields):
    body = {"Node": "x", "Address": "192.0.2.1", "Service": {"Service": "db", **fields}}
    return "PUT", "catalog/register", body


REQUESTS = [
    *(("PUT", "kv/a", "x" * size) for size in (512 * KIB, 512 * KIB + 1)),
    *(txn(size=size) for size in (380 * KIB, 512 * KIB + 1, 700 * KIB)),
    *(txn(count=count) for count in (64, 129)),
    txn(Namespace="default"),
    *((method, "kv/a", None) for method in ("POST", "OPTIONS")),
    ("PUT", "kv/a?release=b&cas=1", None),
    *(
        ("GET", f"kv/a?{query}", None)
        for query in ("index=x", "wait=x", "stale&consistent", "dc=x")
    ),
    *(session(TTL=ttl) for ttl in ("x", "9s", "10s", "24h", "25h")),
    session(LockDelay="x"),
    session(Name="x" * 2000, Node="N1", Other=1),
    ("GET", "health/service/web?passing=x", None),
    ("PUT", "agent/check/update/a", {"Status": "x"}),
    ("PUT", "agent/service/maintenance/a?enable=x", None),
    *(service(Weights={"Passing": weight, "Warning": 1}) for weight in (0, 1, 65535, 65536)),
    *(service(Meta={"a": "x" * size}) for size in (512, 513)),
    *(service(Meta={"a" * size: "x"}) for size in (128, 129)),
    service(Address="0.0.0.0"),
    service(Check={"TCP": "127.0.0.1:1"}),
    service(Check={"TCP": "127.0.0.1:1", "TTL": "1s", "Interval": "1s"}),
    service(Check={"Name": "a"}),
    service(Check={"TTL": "1s", "Status": "x"}),
    service(Other=1),
    ("PUT", "catalog/register", {"Address": "192.0.2.1"}),
    ("PUT", "catalog/register", {"Node": "x"}),
    ("PUT", "catalog/register", {"Node": "x", "Address": "192.0.2.1", "Service": {"ID": "a"}}),
    *(agentless(Meta=meta) for meta in ({"a": "x" * 513}, {"a" * 129: "x"})),
    agentless(Meta={f"k{number}": "x" for number in range(65)}),
]


@pytest.mark.parametrize(("method", "path", "body"), REQUESTS, ids=lambda value: str(value)[:30])
def test_refusal_begins_with_the_text_of_consul(both, method, path, body):
    real, ours = (send((LOOPBACK, api.port), method, f"/v1/{path}", body) for api in both)
    assert (ours.status, ours.headers["allow"]) == (real.status, real.headers["allow"]), ours.text
    # Current releases of Consul take 128 operations.
    expected = real.text.partition(" See http")[0].replace("> 64", "> 128")
    assert real.status == 200 or ours.text.startswith(expected)


def test_verbs_of_current_releases(both):
    api = both[1]
    assert api.put(*txn(count=128)[1:]).status == 200
    ops = txn()[2] + txn("get-or-empty")[2] + txn("get-or-empty", Key="none")[2]
    assert [it["KV"]["Value"] for it in api.put("txn", ops).json["Results"]] == [None, "eA==", None]
    real, ours = (json.loads(api.put(*txn("nope")[1:]).text)["Errors"] for api in both)
    assert ours == real


def test_write_shows_at_once_in_local_health_and_in_the_catalog(both):
    def local(api):
        paths = [f"agent/health/service/{by}" for by in ("id/own", "name/web", "id/x", "name/x")]
        texts = [api.get(f"{path}?format=text") for path in paths]
        # This release of Consul quotes its text for an unknown ID.
        texts = [(reply.status, reply.text.strip('"')) for reply in texts]
        return texts, [api.get(path).status for path in paths]

    for api in both:
        api.put("agent/service/deregister/limits")
    own = {"Name": "web", "ID": "own", "Port": free_port(), "Check": {"TTL": "1h"}}
    for path, body, listed, passing in [
        ("service/register", own, 1, 0),
        ("check/pass/service:own", None, 1, 1),
        ("check/warn/service:own", None, 1, 0),
        ("service/deregister/own", None, 0, 0),
    ]:
        assert [api.put(f"agent/{path}", body).status for api in both] == [200, 200]
        found = [len(both[1].get(f"health/service/web{it}").json) for it in ("", "?passing")]
        assert found == [listed, passing], path
        assert local(both[1]) == local(both[0]), path


def essence(value):
    """Drops indexes, order, and the difference between an empty value and none."""
    if isinstance(value, dict):
        kept = {key: essence(item) for key, item in value.items() if not key.endswith("Index")}
        return {key: item for key, item in kept.items() if item}
    if isinstance(value, list):
        return sorted(map(essence, value), key=lambda item: json.dumps(item, sort_keys=True))
    return value


def test_nodes_without_an_agent_are_listed_alike(both):
    first = {"Node": "Rack.1", "Address": "192.0.2.1", "NodeMeta": {"external-node": "true"}}
    db = {"Service": "db_main", "Port": 5432, "Tags": ["a"], "Meta": {"v": "1"}}
    check = {"Name": "up", "ServiceID": "db_main", "Status": "passing"}
    reads = ["catalog/nodes?node-meta=external-node:true", "catalog/service/db_main?tag=a"]
    reads += [f"{path}/Rack.1" for path in ("catalog/node", "catalog/node-services", "health/node")]
    reads += ["health/service/db_main", "health/service/db_main?passing", "health/checks/db_main"]
    for verb, body in [
        ("register", first),
        ("register", {"Node": "Rack.1", "SkipNodeUpdate": True, "Service": db, "Check": check}),
        ("register", {"Node": "two", "Address": "db.test", "Service": db | {"Tags": []}}),
        ("register", first | {"Check": {"CheckID": "power", "Name": "Power"}}),
        ("deregister", {"Node": "Rack.1", "CheckID": "power"}),
        ("deregister", {"Node": "Rack.1", "ServiceID": "db_main"}),
        ("deregister", {"Node": "Rack.1"}),
        ("deregister", {"Node": "two"}),
        ("deregister", {"Node": "two"}),
    ]:
        assert [api.put(f"catalog/{verb}", body).json for api in both] == [True, True]
        for path in reads:
            real, ours = (essence(api.get(path).json) for api in both)
            assert ours == real, (body, path)


def test_node_without_an_agent_outlives_its_registrar_but_not_its_grant(both, cluster, processes):
    def register(api, node, address, name="db"):
        body = {"Node": node, "Address": address, "Service": {"Service": name, "Port": 5432}}
        return api.put("catalog/register", body).status

    def dig():
        command = ("dig", "+short", f"@{LOOPBACK}", "-p", DNS_PORT, "db.service.consul")
        return sorted(processes.run(*command).stdout.split())

    dns = f'dns_consul = "{LOOPBACK}:{DNS_PORT}"'
    reader = add_api_host(cluster, "n2", client_instance("app", 'upstreams = ["db"]'), dns)
    writer = add_api_host(cluster, "n3", client_instance("web"))
    assert register(writer, "a", "192.0.2.1") == register(writer, "b", "localhost") == 200
    assert register(writer, "a", "192.0.2.1", "db-hidden") == 200
    assert register(writer, "a", "192.0.2.1", "orders") == 403
    assert register(writer, "n2", "192.0.2.1") == register(reader, "a", "192.0.2.9") == 403
    processes.stop("n3")
    cluster.mesh("node", "remove", "n3", "--yes")
    processes.wait_until("both resolve", lambda: dig() == ["127.0.0.1", "192.0.2.1"])
    processes.wait_until("both are listed", lambda: len(reader.get("health/service/db").json) == 2)
    assert list(reader.get("catalog/services").json) == ["db"]
    cluster.apply("consul", KV + GRANT.format("192.0.2.128/25"))
    processes.wait_until("only the granted one resolves", lambda: dig() == ["127.0.0.1"])


@pytest.mark.slow
def test_opentofu_saves_a_growing_state(both, processes):
    config = f"""
        terraform {{
            backend "consul" {{
                address = "{LOOPBACK}:{both[1].port}"
                path = "tofu/state"
            }}
        }}
        output "text" {{
            value = file("text")
            sensitive = true
        }}
    """
    processes.write("tofu/main.tf", config)
    processes.run("tofu", "init", cwd="tofu")
    for size in (100, 400, 511, 513, 600, 767, 769, 1024, 2048, 100):
        processes.write("tofu/text", "x" * size * KIB)
        processes.run("tofu", "apply", "-auto-approve", cwd="tofu")
        assert len(processes.run("tofu", "output", "-raw", "text", cwd="tofu").stdout) == size * KIB
