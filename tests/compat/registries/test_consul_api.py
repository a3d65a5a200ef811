"""Registration, access control, instance addresses and outages of Consul's API on the agent."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import consul
import pytest

from harness.client import connect
from harness.cluster import instance
from harness.consul_api import add_api_host, client_instance, send, wait_for_api
from harness.processes import LOOPBACK, free_port
from harness.servers import start_python

POLICY = """
[service.orders]
protocol = "http"
retry = { attempts = 2 }
[[allow.orders]]
from = ["web"]
[[allow.db]]
from = ["web"]
"""
WEB = client_instance("web", 'upstreams = ["orders", "db"]')
NEIGHBOR_PORT = free_port()
FRONT = WEB + instance("neighbor", NEIGHBOR_PORT)
REGISTER = "agent/service/register"


@pytest.fixture(scope="module")
def ports(processes, application):
    """Nothing listens on the last one."""
    return [application, start_python(processes, "reflect"), free_port()]


def backends(ports):
    return "".join(
        f'[instance.{service}-{number}]\nservice = "{service}"\nport = {port}\n'
        for service in ("orders", "db", "hidden")
        for number, port in enumerate(ports)
    )


@pytest.fixture(scope="module")
def api(cluster, processes, ports):
    cluster.add_host("back", backends(ports))
    api = add_api_host(cluster, "front", FRONT)
    cluster.apply("main", POLICY)
    processes.wait_until("orders is listed", lambda: len(api.addresses("orders")) == 3)
    address = api.addresses("orders")["orders-0"]
    processes.wait_until("orders responds", lambda: send(address, "GET", "/").status == 200)
    return api


def test_py_consul_registers_with_a_ttl_check(api, cluster, processes):
    client = consul.Consul(LOOPBACK, api.port, token="ignored")

    def passing():
        return client.health.service("web", passing=True, tag="v1")[1]

    assert client.agent.service.register(
        "web", port=free_port(), tags=["v1"], check=consul.Check.ttl("2s")
    )
    assert client.agent.checks()["service:web"]["Status"] == "critical"
    processes.wait_until(
        "web passes", lambda: client.agent.check.ttl_pass("service:web") and passing()
    )
    processes.wait_until("the TTL expires", lambda: not passing())
    assert client.agent.service.deregister("web")
    processes.wait_until("web is gone", lambda: "web" not in client.catalog.services()[1])


def test_py_consul_watch_wakes_only_for_its_service(api, cluster, processes, ports):
    client = consul.Consul(LOOPBACK, api.port)
    index, _ = client.health.service("orders")
    with ThreadPoolExecutor() as pool:
        watch = pool.submit(client.health.service, "orders", index=index, wait="80s")
        cluster.set_instances("back", backends(ports) + instance("db", ports[0]))
        processes.wait_until("db has changed", lambda: "db" in api.addresses("db"))
        assert client.health.service("orders", index=index, wait="200ms")[0] == index
        assert not watch.done()
        cluster.set_instances("back", backends(ports) + instance("orders", ports[0]))
        next_index, entries = watch.result()
    assert int(next_index) > int(index)
    assert len(entries) == 4


def test_http_check_probes_its_own_port(api, processes, ports):
    for port, status in ((ports[0], "passing"), (ports[2], "critical")):
        check = {"http": f"http://localhost:{port}/health", "interval": "0.5s"}
        assert api.put(REGISTER, {"name": "web", "port": ports[1], "check": check}).status == 200
        processes.wait_until(
            status, lambda s=status: api.get("agent/checks").json["service:web"]["Status"] == s
        )
    assert api.put("agent/service/deregister/web").status == 200


@pytest.mark.parametrize("service", ["orders", "db"])
def test_address_selects_the_instance_whatever_the_host_header(api, ports, service):
    addresses = api.addresses(service)
    for number in (0, 0, 0, 1, 1, 1):
        seen = send(addresses[f"{service}-{number}"], "GET", "/", Host="hidden").json
        assert seen["port"] == ports[number]


def test_failed_instance_is_not_replaced_by_another(api):
    assert send(api.addresses("orders")["orders-2"], "GET", "/").status in (502, 503)
    address = api.addresses("db")["db-2"]
    for dialed in (address, (LOOPBACK, address[1])):
        with pytest.raises(ConnectionError):
            send(dialed, "GET", "/")


def test_address_is_not_given_to_another_service(api, cluster, processes, ports):
    addresses = {}
    for service in ("orders", "db"):
        moved = f'[instance.moved]\nservice = "{service}"\nport = {ports[0]}'
        cluster.set_instances("back", backends(ports) + moved)
        processes.wait_until("it is listed", lambda s=service: "moved" in api.addresses(s))
        addresses[service] = api.addresses(service)["moved"]
    assert addresses["orders"] != addresses["db"]
    assert send(addresses["orders"], "GET", "/").status == 503


def test_policy_grants_the_catalog_but_no_calls(api, cluster, processes):
    before = api.get("health/service/hidden")
    assert (before.json, before.headers["X-Consul-Results-Filtered-By-ACLs"]) == ([], "true")
    for path in ("catalog/services", "health/state/any", "catalog/node/front", "agent/services"):
        assert "neighbor" not in str(api.get(path).json)
    cluster.apply("catalog", '[consul]\ncatalog = ["web"]')
    assert len(api.get(f"health/service/hidden?index={before.consul_index}").json) == 3
    address = api.addresses("hidden")["hidden-0"]
    with pytest.raises(ConnectionError):
        send(address, "GET", "/")
    cluster.apply("catalog", '[consul]\ncatalog = ["neighbor"]')
    processes.wait_until("the grant ends", lambda: not api.addresses("hidden"))


def test_client_is_confined_to_its_service_and_host(api):
    web, elsewhere = {"Name": "web", "Port": 8001}, api.addresses("orders")["orders-0"][0]
    for change, status, message in [
        ({"Name": "orders"}, 403, "belongs to web"),
        ({"ID": "neighbor"}, 403, "other than web"),
        ({"Port": NEIGHBOR_PORT}, 403, "another service"),
        ({"Port": api.port}, 403, "belongs to the agent"),
        ({"Address": elsewhere}, 400, "an address of this host"),
        ({"Check": {"TCP": f"{elsewhere}:80", "Interval": "1s"}}, 400, "an address of this host"),
        ({"Meta": {"consul:id": "neighbor"}}, 400, "reserved"),
        ({"Weights": {"Passing": 65536}}, 400, "65535"),
        ({"Tags": ["x" * (128 << 10)]}, 413, "too large"),
    ]:
        reply = api.put(REGISTER, web | change)
        assert (reply.status, message in reply.text) == (status, True), reply.text
    assert api.get("agent/services").json == {}
    assert api.put("agent/service/deregister/neighbor").status == 403
    assert api.put("agent/service/maintenance/neighbor?enable=true").status == 403
    assert api.get("agent/self", Host="shop.test").status == 403
    assert api.get("agent/self", Forwarded="for=unknown").status == 403


def test_unsupported_features_say_so(api):
    for reply in (api.get("query"), api.put("event/fire/a"), api.get("acl/tokens")):
        assert (reply.status, "is not supported" in reply.text) == (501, True)
    assert api.get("health/service/orders?filter=Service.Prot==1").status == 400


def test_process_of_no_service_is_denied(api, cluster, processes):
    other = add_api_host(cluster, "other", WEB)
    address = other.addresses("orders")["orders-0"]
    assert address[0] == api.addresses("orders")["orders-0"][0]
    with closing(connect(other.port)) as earlier:
        earlier.request("GET", "/v1/agent/self")
        earlier.getresponse().read()
        cluster.set_instances("other", '[instance.web]\nservice = "web"\nuser = 54321')
        processes.wait_until("it is denied", lambda: "no service" in other.get("agent/self").text)
        earlier.request("GET", "/v1/agent/self")
        assert earlier.getresponse().status == 403
    assert send(address, "GET", "/").status == 403


def test_hot_restart_ends_blocking_queries_with_an_answer(api, cluster, processes, service_manager):
    reloaded = add_api_host(cluster, "reloaded", WEB)
    address = reloaded.addresses("orders")["orders-0"]
    processes.wait_until("orders responds", lambda: send(address, "GET", "/").status == 200)
    before = reloaded.get("health/service/orders")
    with closing(connect(reloaded.port)) as waiting:
        waiting.request("GET", f"/v1/health/service/orders?index={before.consul_index}")
        processes.expect_successor("reloaded")
        cluster.mesh("agent", "reload", "--socket", cluster.home / "reloaded" / "agent.sock")
        assert waiting.getresponse().read().decode() == before.text
    assert reloaded.get("health/service/orders").text == before.text
    assert send(address, "GET", "/").status == 200


def test_leaf_needs_an_opt_in_and_watches_follow_the_ca(api, cluster, processes):
    leaf = "agent/connect/ca/leaf/web"
    assert "set export_key = true in [instance.web]" in api.get(leaf).text
    exporting = WEB + "export_key = true\n"
    cluster.set_instances("front", exporting + '[instance.job]\nservice = "web"\nuser = 54321')
    processes.wait_until("job must opt in too", lambda: "[instance.job]" in api.get(leaf).text)
    cluster.set_instances("front", exporting + instance("neighbor", NEIGHBOR_PORT))
    processes.wait_until("the leaf is served", lambda: api.get(leaf).status == 200)
    assert api.get("agent/connect/ca/leaf/neighbor").status == 403
    first, roots = api.get(leaf), api.get("agent/connect/ca/roots")
    assert api.get(f"{leaf}?index={first.consul_index}&wait=100ms").text == first.text
    cluster.mesh("ca", "rotate")
    rotating = api.get(f"agent/connect/ca/roots?index={roots.consul_index}").json["Roots"]
    assert sorted(root["Active"] for root in rotating) == [False, True]
    cluster.mesh("revoke", "--serial", first.json["SerialNumber"].replace(":", ""))
    renewed = api.get(f"{leaf}?index={first.consul_index}").json
    assert renewed["SerialNumber"] != first.json["SerialNumber"]


def test_restarted_agent_answers_from_its_cache_without_servers(api, cluster, processes):
    before = api.addresses("orders")
    processes.kill("meshd")
    processes.wait_until("there is no leader", lambda: api.get("status/leader").json == "")
    assert api.put(REGISTER, {"Name": "web", "ID": "late", "Port": 8001}).status == 200
    processes.stop("front")
    cluster.start_agent("front")
    wait_for_api(cluster, api)
    assert api.addresses("orders") == before
    assert send(before["orders-0"], "GET", "/").status == 200
    assert api.get("catalog/services").headers["X-Consul-KnownLeader"] == "false"
    assert api.get("catalog/services?consistent").status == 500
    cluster.start_server()
    processes.wait_until("the registration arrives", lambda: "late" in api.addresses("web"))


@pytest.mark.slow
def test_service_that_stays_critical_is_deregistered(api, processes):
    check = {"TTL": "5s", "DeregisterCriticalServiceAfter": "1s"}
    started = time.monotonic()
    assert api.put(REGISTER, {"Name": "web", "Port": 8002, "Check": check}).status == 200
    processes.wait_until("it is gone", lambda: api.get("agent/service/web").status == 404, 120)
    assert time.monotonic() - started > 40
