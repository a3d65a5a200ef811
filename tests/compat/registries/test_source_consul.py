"""The Consul source, and the DNS source on Consul's names, against a real Consul."""

import shutil
import uuid

import pytest

from harness.consul import Consul
from harness.processes import LOOPBACK
from harness.sources import A, B, C, SourceLab


@pytest.fixture(scope="module")
def consul(processes):
    token = str(uuid.uuid4())
    acl = {"enabled": True, "tokens": {"master": token}}
    return Consul(processes, token=token, acl=acl, primary_datacenter="dc1")


@pytest.fixture(scope="module")
def lab(processes, cluster, consul):
    token = processes.write("consul.token", consul.token)
    services = ["billing", "restarted", "reset", "srv", "rotated"]
    return SourceLab(
        cluster, services, type="consul", url=consul.url, token_file=token, datacenter="dc1"
    )


@pytest.fixture
def register(lab, consul):
    def register(service, address, **keys):
        body = {"Name": service, "ID": f"{service}-{address}", "Address": address, "Port": lab.port}
        consul.request("PUT", "agent/service/register", body | keys)

    return register


def test_traffic_follows_health_filters_and_weights(lab, consul, register):
    selected = {"Tags": ["v2", "x"], "Meta": {"env": "prod"}}
    register("Billing_API", A, **selected)
    register("Billing_API", C, Tags=["v2"])
    register("Billing_API", "192.0.2.4", Meta={"env": "prod"})
    register(
        "Billing_API", B, **selected, Check={"TTL": "1h"}, Weights={"Passing": 3, "Warning": 0}
    )
    lab.declare("billing", 'service = "Billing_API", tags = ["v2"], labels = { env = "prod" }')
    lab.wait_for_traffic("billing", A)
    with lab.without_failures("billing"):
        consul.request("PUT", f"agent/check/pass/service:Billing_API-{B}")
        lab.wait_for_traffic("billing", A, B)
    assert 70 <= lab.reached("billing", 100)[B] <= 80
    consul.request("PUT", f"agent/check/warn/service:Billing_API-{B}")
    lab.wait_for_traffic("billing", A)


def test_dns_source_gets_more_than_three_records(lab, consul, register):
    addresses = [f"192.0.2.{number}" for number in range(1, 7)]
    for address in addresses:
        register("job", address)
    lab.add_reader("sync-2", "dns", type="dns", servers=[f"{LOOPBACK}:{consul.dns_port}"])
    lab.declare("srv", 'service = "job.service.consul"', "dns")
    lab.wait_for_traffic("srv", *addresses)


def test_rotated_token_is_read(lab, consul, register, processes):
    register("rotated", A)
    processes.write("consul.token", str(uuid.uuid4()))
    lab.declare("rotated", 'service = "rotated"')
    lab.wait_for_state("rotated", "failing", "ACL not found")
    processes.write("consul.token", consul.token)
    lab.wait_for_traffic("rotated", A)


def test_restarts_remove_nothing(lab, consul, register, processes):
    register("restarted", A)
    register("restarted", B)
    lab.declare("restarted", 'service = "restarted"')
    lab.wait_for_traffic("restarted", A, B)
    with lab.without_failures("restarted"):
        processes.kill("consul")
        lab.check_outage("restarted", A, B)
        consul.start()
        assert len(lab.wait_for_state("restarted", "synced")["endpoints"]) == 2
        consul.request("PUT", f"agent/service/deregister/restarted-{A}")
        lab.wait_for_traffic("restarted", B)


@pytest.mark.slow
def test_consul_that_lost_its_data_is_followed_and_can_become_empty(
    lab, consul, register, processes
):
    register("reset", A)
    lab.declare("reset", 'service = "reset"')
    lab.wait_for_traffic("reset", A)
    with lab.without_failures("reset"):
        processes.kill("consul")
        shutil.rmtree(processes.directory / "consul-data")
        consul.start()
        register("reset", B)
        lab.wait_for_traffic("reset", B)
    consul.request("PUT", f"agent/service/deregister/reset-{B}")
    lab.wait_for_state("reset", "synced", "lists no healthy endpoint")
    lab.caller.wait_for(processes, 503, "reset")
