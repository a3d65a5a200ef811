#!/usr/bin/env python3
"""Measures a quiet service's p99 while another floods, and prints a table.

Both share one pair of agents, or each has its own pair of HAProxy. All proxies share one core.
Run it as root on an idle machine: tests/bench/neighbors.py
"""

import encodings.idna  # noqa: F401 - `connect` could not load it as another user.
import os
import tempfile
import time
from contextlib import ExitStack, closing, nullcontext
from http.client import HTTPConnection
from pathlib import Path
from statistics import median, quantiles

import builds
import run as harness
from datastores import HTTP, Pair, isolate, server

ROUNDS, REQUESTS = 5, 500
FLOODS = (0, 16, 256)
NOBODY = 65534
BACKEND = f"""daemon off; pid nginx.pid; events {{ worker_connections 4096; }}
http {{ access_log off; server {{ listen 127.0.0.1:{HTTP}; return 200 ok; }} }}"""


def p99_ms(quiet: Pair, noisy: Pair, connections: int) -> float:
    port, noisy_port = (int(pair.adapter("http_port")) for pair in (quiet, noisy))
    load = ("h2load", "--h1", "-c", connections, "-D", 600, "-H", ":authority: svc-1.mesh")
    flood = server(noisy_port, *load, f"http://127.0.0.1:{noisy_port}/")
    client, times = HTTPConnection("127.0.0.1", port, timeout=60), []
    with flood if connections else nullcontext(), closing(client):
        # Its socket belongs to another service than the flood's.
        os.seteuid(NOBODY)
        client.connect()
        os.seteuid(0)
        time.sleep(1)
        for _ in range(REQUESTS):
            started = time.perf_counter()
            client.request("GET", "/", headers={"host": "svc-0.mesh"})
            assert client.getresponse().read() == b"ok"
            times.append(time.perf_counter() - started)
            time.sleep(0.002)
    return 1000 * quantiles(times, n=100)[-1]


def main() -> None:
    harness.certs()
    os.environ["MB_NEIGHBOR"] = "yes"
    with tempfile.TemporaryDirectory() as home, ExitStack() as running:
        Path(home, "nginx.conf").write_text(BACKEND)
        running.enter_context(server(HTTP, "nginx", "-p", home, "-c", "nginx.conf"))
        names = enumerate(("ours", "haproxy", "haproxy"))
        pairs = [Pair(name, HTTP, Path(home), 10_000 + 20 * at, services=2) for at, name in names]
        for pair in pairs:
            running.callback(pair.adapter, "stop")
            pair.adapter("prepare")
            pair.adapter("start")
        time.sleep(5)
        setups = ((pairs[0], pairs[0]), (pairs[1], pairs[2]))
        print("| Neighbor's connections | mesh, p99 in ms | HAProxy, p99 in ms |\n|---|---|---|")
        for connections in FLOODS:
            rounds = [[p99_ms(*setup, connections) for setup in setups] for _ in range(ROUNDS)]
            ours, theirs = map(median, zip(*rounds, strict=True))
            print(f"| {connections} | {ours:.1f} | {theirs:.1f} |")


if __name__ == "__main__":
    isolate()
    binaries = os.environ.get("MESH_BIN") or f"{harness.ROOT}/../../target/dist"
    builds.require_optimized_binary(Path(binaries, "mesh-agent"))
    main()
