#!/usr/bin/env python3
"""Runs pgbench and redis-benchmark directly and through pairs of proxies, and prints a table.

Run it as root on an idle machine: tests/bench/datastores.py [ADAPTER...]
"""

import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

import builds
import run as harness

ROUNDS = 9
IDLE_CONNECTIONS = 900
HTTP, POSTGRESQL, REDIS = 9001, 9005, 9006
PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin"))
AS_NOBODY = ("setpriv", "--reuid", "65534", "--regid", "65534", "--clear-groups")
LOGIN = ("-h", "127.0.0.1", "-U", "admin")


def output(*command: object, env: dict[str, str] | None = None) -> str:
    words = [str(word) for word in command]
    return subprocess.run(words, env=env, check=True, stdout=subprocess.PIPE, text=True).stdout


class Pair:
    """A pair of proxies in front of the port `backend`, as its adapter starts them."""

    def __init__(
        self, name: str, backend: int, home: Path, first_port: int, services: int = 1
    ) -> None:
        self.name, self.backend = name, backend
        self.env = os.environ | {
            "MB_ROOT": harness.ROOT,
            "MB_DIR": str(home / str(first_port)),
            "MB_CERTS": harness.CERTS,
            "MB_HTTP_BACKEND": f"127.0.0.1:{HTTP}",
            "MB_H2_BACKEND": f"127.0.0.1:{HTTP}",
            "MB_TCP_BACKEND": f"127.0.0.1:{backend}",
            "MB_PORT": str(first_port),
            "MB_CPUS": "1",
            "MB_THREADS": "1",
            "MB_SERVICES": str(services),
        }
        self.port = int(self.adapter("tcp_port"))
        self.version = self.adapter("version").strip()

    def adapter(self, verb: str) -> str:
        return output("bash", f"{harness.ROOT}/adapters/{self.name}.sh", verb, env=self.env)

    def cpu_seconds(self) -> float:
        threads = (Path(f"/proc/{pid}/task").iterdir() for pid in self.adapter("pids").split())
        return (
            sum(int((one / "schedstat").read_text().split()[0]) for of in threads for one in of)
            / 1e9
        )

    def memory_kib(self) -> int:
        files = (Path(f"/proc/{pid}/status").read_text() for pid in self.adapter("pids").split())
        return sum(int(text.partition("RssAnon:")[2].split()[0]) for text in files)


def pgbench(port: int) -> tuple[int, float]:
    """Returns the number of requests and their rate."""
    load = ("-nS", "-M", "prepared", "-c", 16, "-t", 1500, "postgres")
    text = output("taskset", "-c", 0, PROGRAMS / "pgbench", *LOGIN, "-p", port, *load)
    return 16 * 1500, float(re.findall(r"tps = ([\d.]+)", text)[0])


def redis_benchmark(port: int) -> tuple[int, float]:
    load = ("-t", "get", "-c", 50, "-n", 60_000, "--csv")
    text = output("taskset", "-c", 0, "redis-benchmark", "-p", port, *load)
    return 60_000, float(text.splitlines()[1].split('"')[3])


def idle_memory(pair: Pair) -> float:
    """Returns the KiB that both proxies need for each idle connection that has been used."""
    with ExitStack() as connections:

        def connect(count: int) -> int:
            for _ in range(count):
                client = connections.enter_context(
                    socket.create_connection(("127.0.0.1", pair.port))
                )
                client.sendall(b"PING\r\n")
                assert client.recv(16) == b"+PONG\r\n"
            time.sleep(3)
            return pair.memory_kib()

        before = connect(50)
        return (connect(IDLE_CONNECTIONS) - before) / IDLE_CONNECTIONS


@contextmanager
def server(port: int, *command: object) -> Iterator[None]:
    words = ["taskset", "-c", "0", *map(str, command)]
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            harness.wait_port(port)
            yield
        finally:
            process.terminate()


def start_backends(running: ExitStack, home: Path) -> None:
    home.chmod(0o777)
    output(*AS_NOBODY, PROGRAMS / "initdb", "-N", "-U", "admin", home / "pg")
    postgres = (PROGRAMS / "postgres", "-D", home / "pg", "-k", "", "-p", POSTGRESQL)
    running.enter_context(server(POSTGRESQL, *AS_NOBODY, *postgres))
    running.enter_context(server(REDIS, "redis-server", "--port", REDIS, "--save", ""))
    # The adapter of the agents waits for an HTTP response.
    running.enter_context(server(HTTP, sys.executable, "-m", "http.server", "-d", home, HTTP))
    output(PROGRAMS / "pgbench", "-iq", *LOGIN, "-p", POSTGRESQL, "postgres")


def main(names: list[str]) -> None:
    for name, variable in (("ours", "MESH_BIN"), ("released", "MESH_OLD_BIN")):
        if name in names:
            binaries = os.environ.get(variable) or f"{harness.ROOT}/../../target/dist"
            builds.require_optimized_binary(Path(binaries, "mesh-agent"))
    harness.certs()
    loads = {POSTGRESQL: pgbench, REDIS: redis_benchmark}
    rates, per_core = defaultdict(list), defaultdict(list)
    with tempfile.TemporaryDirectory() as home, ExitStack() as running:
        start_backends(running, Path(home))
        wanted = [(name, backend) for backend in loads for name in names]
        pairs = [Pair(*one, Path(home), 10_000 + 20 * index) for index, one in enumerate(wanted)]
        for pair in pairs:
            running.callback(pair.adapter, "stop")
            pair.adapter("prepare")
            pair.adapter("start")
        time.sleep(5)
        memory = {pair.name: idle_memory(pair) for pair in pairs if pair.backend == REDIS}
        for pair in pairs * ROUNDS:
            before = pair.cpu_seconds()
            requests, rate = loads[pair.backend](pair.port)
            rates[pair.name, pair.backend].append(rate)
            if used := pair.cpu_seconds() - before:
                per_core[pair.name, pair.backend].append(requests / used)

    def cell(values: list[float]) -> str:
        return f"{median(values):,.0f} ({min(values):,.0f}-{max(values):,.0f})" if values else ""

    heads = {pair.name: pair.name for pair in pairs}
    heads |= {pair.name: pair.version for pair in pairs if pair.name == "released"}
    print(f"| | {' | '.join(heads.values())} |\n|{'---|' * (len(names) + 1)}")
    for backend, program in ((POSTGRESQL, "pgbench"), (REDIS, "redis-benchmark")):
        for unit, results in (("requests/s", rates), ("requests/s per proxy core", per_core)):
            cells = " | ".join(cell(results[name, backend]) for name in names)
            print(f"| {program}, {unit} | {cells} |")
    print(f"| KiB per idle connection | {' | '.join(f'{memory[name]:.1f}' for name in names)} |")


def isolate() -> None:
    """Starts this program again in a network that has only loopback."""
    if not os.environ.get("MB_ISOLATED"):
        isolated = ("sh", "-c", 'ip link set lo up && MB_ISOLATED=1 exec "$@"', "sh")
        os.execvp("unshare", ["unshare", "--net", *isolated, sys.executable, *sys.argv])


if __name__ == "__main__":
    isolate()
    main(sys.argv[1:] or ["direct", "ours", "haproxy"])
