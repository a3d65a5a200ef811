"""The steps of docs/how-to/migrate-from-consul.md, while Consul and its sidecars carry traffic."""

import json
from contextlib import contextmanager

import pytest

from harness.consul import Consul
from harness.load import Load
from harness.processes import LOOPBACK
from harness.sources import A, SourceLab
from harness.upstreams import Caller


@pytest.fixture(scope="module")
def consul(processes):
    return Consul(processes)


@pytest.fixture(scope="module")
def lab(cluster, consul):
    return SourceLab(cluster, ["orders"], type="consul", url=consul.url)


@pytest.fixture(scope="module")
def sidecar_port(lab, consul, processes):
    """The port on which "web" calls "orders" through Connect."""
    caller = Caller("web", "orders")
    upstream = {"destination_name": "orders", "local_bind_port": caller.ports["orders"]}
    sidecar = {"check": {"ttl": "1h", "status": "passing"}}
    for name, upstreams in ("orders", []), ("web", [upstream]):
        service = {
            "name": name,
            "address": A,
            "port": lab.port,
            "check": {"http": f"http://{LOOPBACK}:{lab.port}/", "interval": "2s"},
            "connect": {"sidecar_service": sidecar | {"proxy": {"upstreams": upstreams}}},
        }
        processes.write(f"consul.d/{name}.json", json.dumps({"service": service}))
    consul.command("reload").check_returncode()
    consul.command("intention create", "-deny", "*", "*").check_returncode()
    consul.command("intention create", "web", "orders").check_returncode()
    defaults = {"Kind": "service-defaults", "Name": "orders", "Protocol": "http"}
    consul.request("PUT", "config", defaults)
    for name in "orders", "web":
        port = consul.request("GET", f"agent/service/{name}-sidecar-proxy")["Port"]
        command = ("consul", "connect", "proxy", f"-http-addr={consul.url}", "-sidecar-for", name)
        processes.start(f"{name}-sidecar", *command, port=port)
    caller.wait_for(processes, 200, "orders")
    return caller.ports["orders"]


@contextmanager
def without_failures(port):
    with Load(port, rate=10) as load:
        yield
    assert set(load.statuses) == {200}, load.statuses


def test_services_move_one_at_a_time_and_can_move_back(lab, cluster, consul, sidecar_port):
    cluster.mesh("import", "consul", consul.config_dir, "--from", consul.url, "--out", "imported")
    lab.caller = Caller("web", "orders")

    def move(service):
        text = (cluster.home / f"imported/hosts/consul/services.d/{service}.toml").read_text()
        text = text.replace(f':{sidecar_port}"', f':{lab.caller.ports["orders"]}"')
        cluster.add_host(f"{service}-1", text)
        cluster.processes.wait_until(
            f"{service} is healthy",
            lambda: cluster.query("service", "show", service)["summary"]["healthy"],
        )
        policy = (cluster.home / f"imported/policy/{service}.toml").read_text()
        cluster.processes.write(f"policy/{service}.toml", policy)
        cluster.mesh("apply", "policy/")

    # Consul lists A and the agent dials loopback, so a response shows which way the request went.
    with without_failures(sidecar_port):
        lab.declare("orders", 'service = "orders"')
        move("web")
        lab.wait_for_traffic("orders", A)
        with lab.without_failures("orders"):
            move("orders")
            lab.wait_for_traffic("orders", LOOPBACK)
        for caller, allowed in ("web", True), ("batch", False):
            ours = cluster.mesh("why", caller, "orders", "GET", "/", check=False)
            theirs = consul.command("intention check", caller, "orders")
            assert (ours.returncode == 0, theirs.returncode == 0) == (allowed, allowed)
        cluster.mesh("rollback")
        lab.wait_for_traffic("orders", A)
