"""The steps of docs/how-to/migrate-from-consul.md, while Consul and its sidecars carry traffic."""

import json
import socket
from contextlib import closing, contextmanager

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


def policy_for(name):
    return (
        f'[service.{name}]\nprotocol = "http"\ntimeout = "5m"\n[[allow.{name}]]\nfrom = ["web"]\n'
    )


@pytest.mark.parametrize("status", [200, pytest.param(403, marks=pytest.mark.slow)])
def test_open_request_gets_a_limited_time_after_its_service_has_moved(lab, cluster, status):
    name = f"stock-{status}"
    caller = Caller("web", name, "ready")
    ready = policy_for("ready") + f'[external.ready]\nhosts = ["{A}:{lab.port}"]'
    cluster.apply("ready", ready)
    rules = policy_for(name)
    with socket.create_server((A, 0)) as outside:
        outside.settimeout(60)
        cluster.apply(name, f'{rules}[external.{name}]\nhosts = ["{A}:{outside.getsockname()[1]}"]')
        cluster.add_host(name, f"[instance.{name}]\nservice = '{name}'\nport = {lab.port}")
        cluster.add_host(f"web-{status}", caller.instance)
        cluster.processes.wait_until(
            "it is healthy", lambda: cluster.query("service", "show", name)["summary"]["healthy"]
        )
        caller.wait_for(cluster.processes, 200, "ready")
        with closing(caller.connect(name)) as client:
            client.request("GET", "/")
            with outside.accept()[0] as held:
                held.recv(4096)
                outside.close()
                cluster.apply(name, rules)
                caller.wait_for(cluster.processes, 200, name)
                if status == 200:
                    held.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
                assert client.getresponse().status == status
