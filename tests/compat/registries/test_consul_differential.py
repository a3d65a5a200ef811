"""Sends the same requests to Consul and to an agent, and compares the responses."""

import random
import re
from contextlib import suppress
from itertools import pairwise

import pytest

from harness.consul import Consul
from harness.consul_api import ConsulApi, Watcher, add_api_host, client_instance
from harness.forms import by_form

# These differ between any two installations, or by design, so only their types are compared.
VARIABLE = {
    *("Address", "ServiceAddress", "Port", "ServicePort", "CreateIndex", "ModifyIndex"),
    *("lan", "wan", "lan_ipv4", "wan_ipv4"),
    *("SerialNumber", "CertPEM", "PrivateKeyPEM", "ServiceURI", "ValidAfter", "ValidBefore"),
}
# Consul lists its own servers as a service, and has network segments and hash-based blocking.
ONLY_IN_CONSUL = {"consul", "consul-network-segment", "ContentHash"}
READS = [
    *("catalog/datacenters", "catalog/nodes", "catalog/node/n1", "catalog/node/none"),
    *("catalog/services", "catalog/services?stale=", "catalog/services?node-meta=a:b"),
    *("catalog/service/web", "catalog/service/web?tag=v2", "catalog/service/none"),
    *("health/service/web", "health/service/WEB?dc=dc1&consistent", "health/service/none"),
    *("health/service/web?passing", "health/service/web?passing=false"),
    *("health/service/web?tag=V1&tag=a%2Cb+%C3%A9", "health/service/web?tag=v1&tag=v2"),
    *("health/checks/web", "health/node/n1", "health/node/none"),
    *(f"health/state/{state}" for state in ("any", "passing", "warning", "critical", "other")),
    *("agent/services", "agent/service/web/a", "agent/checks", "agent/connect/ca/leaf/web"),
]
REGISTER = "agent/service/register"
FIRST = {
    "name": "web",
    "id": "web/a",
    "port": 8001,
    "tags": ["v1", "a,b é", "long=" + "x" * 2000],
    "meta": {"version": "1"},
    "weights": {"passing": 3, "warning": 3},
    "check": {"ttl": "10m", "status": "passing"},
}
SECOND = {"Name": "web", "Port": 8002, "Tags": ["v2"], "Weights": {"Passing": 1, "Warning": 1}}
TTL = {"Name": "Heartbeat", "Notes": "a, b", "TTL": 600 * 10**9, "Status": "passing"}
STEPS = [
    [(REGISTER, FIRST)],
    [(REGISTER, SECOND), ("agent/check/register", TTL | {"ID": "beat", "ServiceID": "web"})],
    [("agent/check/warn/service:web/a?note=slow+disk", None), ("agent/check/fail/beat", None)],
    [("agent/check/update/beat", {"Status": "passing", "Output": "fine"})],
    # Not the tags, because Consul would leave the old ones on the check that it keeps.
    [(REGISTER, SECOND | {"Meta": {"version": "3"}})],
    [("agent/service/maintenance/web?enable=true&reason=disk", None)],
    [("agent/service/maintenance/web?enable=false", None)],
    [("agent/check/deregister/beat", None), ("agent/check/register", TTL | {"ServiceID": "web"})],
    [(f"{REGISTER}?replace-existing-checks=true", SECOND | {"Checks": [TTL]})],
    [("agent/service/deregister/web", None), ("agent/service/deregister/none", None)],
]


@pytest.fixture(scope="module")
def both(cluster, processes):
    real = ConsulApi(Consul(processes, node_name="n1").port)
    ours = add_api_host(cluster, "n1", client_instance("web", "export_key = true"))
    processes.wait_until("web has a leaf", lambda: ours.get(READS[-1]).status == 200)
    return real, ours


def normalize(value, key=""):
    if key in VARIABLE or (key == "ID" and re.fullmatch("[0-9a-f-]{36}", value)):
        return type(value).__name__
    if key == "Meta" and value is None:
        return {}
    if isinstance(value, dict):
        return {k: normalize(v, k) for k, v in sorted(value.items()) if k not in ONLY_IN_CONSUL}
    if isinstance(value, list) and not key.endswith("Tags"):
        return sorted(map(normalize, value), key=repr)
    return value


def read(api, path):
    reply = api.get(path)
    return normalize(reply.json), reply.headers["Content-Type"], "X-Consul-Index" in reply.headers


def test_responses_match_after_each_change(both, processes):
    real, ours = both
    for step in STEPS:
        for path, body in step:
            assert real.put(path, body)[:2] == ours.put(path, body)[:2] == (200, ""), path
        for path in READS:
            with suppress(TimeoutError):
                processes.wait_until("both agree", lambda p=path: read(ours, p) == read(real, p))
            assert read(ours, path) == read(real, path), f"{path} after {step[0][0]}"


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, by_form(2, 4)))]
)
def test_random_changes_match_and_wake_only_what_they_change(both, processes, seed):
    (real, ours), rng = both, random.Random(seed)
    paths = ["catalog/services", "catalog/nodes", "catalog/service/web", "health/service/web"]
    paths += ["health/service/web?passing", "health/state/critical"]
    watchers = [Watcher(ours, path) for path in paths]
    # Both publish a new output late unless the status changes too, so each status has one output.
    updates = ["pass/{}", "warn/{}?note=slow", "fail/{}?note=down"]
    for _ in range(25):
        name = rng.choice(["web/a", "b", "c"])
        meta = {"Meta": {"version": rng.choice("12")}, "Check": TTL | {"CheckID": name}}
        path, body = rng.choice(
            [
                *[(REGISTER, SECOND | meta | {"ID": name})] * 2,
                (f"agent/service/deregister/{name}", None),
                (f"agent/check/{rng.choice(updates).format(name)}", None),
                (f"agent/service/maintenance/{name}?enable={rng.choice(['true', 'false'])}", None),
            ]
        )
        assert ours.put(path, body).status == real.put(path, body).status, path
        for watcher in watchers:
            with suppress(TimeoutError):
                processes.wait_until(
                    "both agree",
                    lambda w=watcher: normalize(w.replies[-1].json) == read(real, w.path)[0],
                )
            assert normalize(watcher.replies[-1].json) == read(real, watcher.path)[0], path
    for watcher in watchers[:2]:
        assert all(old.text != new.text for old, new in pairwise(watcher.replies)), watcher.path


def test_agent_descriptions_are_subsets_of_consuls(both):
    def is_subset(part, whole):
        if isinstance(part, dict):
            return all(is_subset(value, whole[key]) for key, value in part.items())
        return is_subset(part[0], whole[0]) if isinstance(part, list) else type(part) is type(whole)

    for path in ("agent/self", "status/leader", "status/peers", "agent/connect/ca/roots"):
        real, ours = (api.get(path).json for api in both)
        if path == "agent/self":
            # The Consul under test is a server, and only a client has this.
            del ours["Stats"]["consul"]["known_servers"]
        assert ours
        assert is_subset(ours, real), path


@pytest.mark.parametrize(
    ("path", "body", "message"),
    [
        ("health/service/", None, "Missing service name"),
        ("health/state/", None, "Missing check state"),
        ("catalog/node/", None, "Missing node name"),
        ("health/service/web?index=-1", None, "Invalid index"),
        ("health/service/web?wait=5", None, "Invalid wait time"),
        ("health/service/web?passing=maybe", None, "Invalid value for ?passing"),
        ("catalog/services?dc=other", None, "No path to datacenter"),
        ("catalog/services?stale&consistent", None, "Cannot specify ?stale with ?consistent"),
        ("catalog/services?ns=team", None, "ns"),
        ("agent/service/none", None, "unknown service ID: none"),
        ("nothing", None, ""),
        (REGISTER, None, "method GET not allowed"),
        ("catalog/services", "", "method PUT not allowed"),
        (REGISTER, "{", "Request decode failed"),
        (REGISTER, "[]", "Request decode failed"),
        (REGISTER, {}, "Missing service name"),
        (REGISTER, SECOND | {"Port": "80"}, "Request decode failed"),
        (REGISTER, SECOND | {"Prot": 80}, '"Prot"'),
        (REGISTER, SECOND | {"Address": "0.0.0.0"}, "Invalid service address"),
        (REGISTER, SECOND | {"Check": {"TTL": "soon"}}, "Request decode failed"),
        (REGISTER, SECOND | {"Check": {"TCP": "127.0.0.1:8002"}}, "Interval must be > 0"),
        (
            REGISTER,
            SECOND | {"Check": {"Args": ["true"], "Interval": "1s"}},
            "Scripts are disabled",
        ),
        ("agent/check/register", {}, "Missing check name"),
        ("agent/check/register", TTL | {"ServiceID": "none"}, 'ServiceID "none" does not exist'),
        ("agent/check/pass/none", "", 'CheckID "none" does not have associated TTL'),
        ("agent/check/update/none", {"Status": "fine"}, "Invalid check status"),
        ("agent/service/maintenance/none", "", "Missing value for enable"),
        ("agent/service/maintenance/none?enable=true", "", "No service registered with ID"),
    ],
)
def test_malformed_request_gets_the_same_error(both, path, body, message):
    real, ours = (api.get(path) if body is None else api.put(path, body) for api in both)
    assert ours.status == real.status >= 400
    assert message in real.text
    assert message in ours.text
