"""Measures the KV store beside Consul, each as one server and one agent. Run with -s."""

import asyncio
import base64
import json
import re
import resource
import statistics
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from harness.client import connect
from harness.consul import Consul
from harness.consul_api import ConsulApi, add_api_host, client_instance, wait_for_kv
from harness.forms import by_form
from harness.processes import LOOPBACK

POLICY = (
    '[[consul.kv]]\nprefix = ""\nwrite = ["web"]\nmax_size = "128MiB"\nmax_writes = "1000000/s"'
)
KEYS, WATCHERS = by_form((2_000, 100), (100_000, 1000))
VALUE = b"v" * 100
ROUNDS, SECONDS = by_form((1, 1), (3, 4))


async def write_until(port, number, deadline):
    """Returns how many writes, each with a new value, one connection has made."""
    reader, writer = await asyncio.open_connection(LOOPBACK, port)
    count = 0
    while time.monotonic() < deadline:
        value = b"%0100d" % time.monotonic_ns()
        head = b"PUT /v1/kv/w/%d/%d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\n"
        writer.write(head % (number, count % 16) + value)
        assert (await reader.readuntil(b"\r\n\r\n")).split()[1] == b"200"
        await reader.readuntil(b"true")
        count += 1
    writer.close()
    return count


async def writes_per_second(port, clients):
    deadline = time.monotonic() + SECONDS
    counts = await asyncio.gather(*(write_until(port, n, deadline) for n in range(clients)))
    return sum(counts) / SECONDS


def mebibytes(pid):
    return int(re.search(r"VmRSS:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def memory_with_watchers(api, pids):
    value = base64.b64encode(VALUE).decode()
    for first in range(0, KEYS, 50):
        keys = (f"k/{number}" for number in range(first, first + 50))
        ops = [{"KV": {"Verb": "set", "Key": key, "Value": value}} for key in keys]
        assert api.put("txn", ops).status == 200
    with ExitStack() as stack:
        waiting = [stack.enter_context(closing(connect(api.port))) for _ in range(WATCHERS)]
        for number, connection in enumerate(waiting):
            index = api.get(f"kv/k/{number}").consul_index
            connection.request("GET", f"/v1/kv/k/{number}?raw&index={index}")
        time.sleep(5)
        sizes = [round(mebibytes(pid)) for pid in pids]
        for number, connection in enumerate(waiting):
            assert api.put(f"kv/k/{number}", "new").json
            assert connection.getresponse().read() == b"new"
    return sizes


@pytest.mark.slow
def test_writes_and_memory_beside_consul(cluster, processes):
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    server = Consul(processes, "consul-server")
    serf = json.loads((server.config_dir / "server.json").read_text())["ports"]["serf_lan"]
    client = {"server": False, "bootstrap": False, "retry_join": [f"{LOOPBACK}:{serf}"]}
    agent = Consul(processes, "consul-agent", limits={"http_max_conns_per_client": 0}, **client)
    cluster.apply("kv", POLICY)
    ours = add_api_host(cluster, "agent", client_instance("web"))
    wait_for_kv(cluster, ours, "a")
    systems = {
        "Consul": (ConsulApi(agent.port), ("consul-server", "consul-agent")),
        "mesh": (ours, ("meshd", "agent")),
    }
    for name, (api, names) in systems.items():
        sizes = memory_with_watchers(api, [processes.pid(process) for process in names])
        print(f"{name}: the server and the agent have {sizes} MiB")
    for clients in (1, 16, 64):
        rates = {name: [] for name in systems}
        for _ in range(ROUNDS):
            for name, (api, _) in systems.items():
                rates[name].append(asyncio.run(writes_per_second(api.port, clients)))
        medians = {name: round(statistics.median(all)) for name, all in rates.items()}
        print(f"{clients} clients: {medians} writes per second")
