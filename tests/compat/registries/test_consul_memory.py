"""Measures the agent's memory with 1,000 blocking queries on 5,000 instances. Run with -s."""

import re
import resource
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from harness.client import connect
from harness.cluster import Cluster
from harness.consul_api import add_api_host, client_instance
from harness.forms import by_form
from harness.processes import Processes

HOSTS, INSTANCES_PER_HOST, QUERIES = by_form((2, 200, 200), (5, 1000, 1000))


def instances(services, tag):
    return "".join(
        f'[instance.i{n}]\nservice = "s{n % services}"\nport = {1000 + n}\n'
        f'tags = ["{tag}", "traefik.enable=true"]\nmeta = {{ version = "1" }}\n'
        for n in range(INSTANCES_PER_HOST)
    )


def mebibytes(pid, field):
    return int(re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


@pytest.mark.slow
@pytest.mark.parametrize("services", [100, 1])
def test_one_change_wakes_all_queries(tmp_path, binaries, services):
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with Processes(tmp_path) as processes, ExitStack() as stack:
        cluster = Cluster(processes, binaries)
        cluster.apply("catalog", '[consul]\ncatalog = ["reader"]')
        api = add_api_host(cluster, "reader", client_instance("reader"))
        pid = processes.pid("reader")
        empty = mebibytes(pid, "VmRSS")
        for host in range(HOSTS):
            cluster.add_host(f"host-{host}", instances(services, "old"))
        count = HOSTS * INSTANCES_PER_HOST // services
        processes.wait_until(
            "all are listed", lambda: len(api.get("health/service/s0").json) == count
        )
        paths = [f"health/service/s{n}" for n in range(services)]
        paths = [f"/v1/{path}?index={api.get(path).consul_index}" for path in paths]
        loaded = mebibytes(pid, "VmRSS")
        waiting = [stack.enter_context(closing(connect(api.port))) for _ in range(QUERIES)]
        for number, connection in enumerate(waiting):
            connection.request("GET", paths[number % services])
        # Connections are accepted in order.
        assert api.get("agent/self").status == 200
        blocked = mebibytes(pid, "VmRSS")
        cluster.set_instances("host-0", instances(services, "new"))
        for connection in waiting:
            assert b'"new"' in connection.getresponse().read()
        print(
            f"{services} services: the catalog adds {loaded - empty:.1f} MiB, "
            f"waiting queries {blocked - loaded:.1f} MiB, "
            f"and both at their peak {mebibytes(pid, 'VmHWM') - empty:.1f} MiB"
        )
