"""Measures what a connection to a transparent service costs, beside a direct and an ordinary one.

MESH_BIN=target/release tests/compat/run clusters -s -o python_files=benchmark_connect.py
"""

import socket
import time
from pathlib import Path
from statistics import median

from harness.hosts import CLIENT, host_mesh

ROUNDS, CONNECTIONS, REQUESTS = 9, 500, 5000
PORTS = {"direct": 7000, "ordinary": 7001, "transparent": 7002}
ROWS = (
    "`connect`, ms",
    "`connect` and first reply, ms",
    "Both agents' CPU time per connection, ms",
    "Both agents' CPU time per request on an open connection, ms",
)


def cpu_ms(hosts):
    """Returns the CPU time of the agents and their firewall helpers."""
    pids = []
    for host in hosts:
        search = ("pgrep", "--ns", host.pid, "--nslist", "net", "--exact", "mesh-agent")
        pids += host.processes.run(*search).stdout.split()
    threads = [path for pid in pids for path in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(path.read_text().split()[0]) for path in threads) / 1e6


def ping(connection):
    connection.sendall(b"PING\r\n")
    assert connection.recv(100) == b"+PONG\r\n"


def measure(caller, callee, port):
    connected, replied, hosts = [], [], (caller, callee)
    with caller.as_client():
        before = cpu_ms(hosts)
        for _ in range(CONNECTIONS):
            started = time.perf_counter()
            with socket.create_connection((callee.address, port)) as connection:
                connected.append(1000 * (time.perf_counter() - started))
                ping(connection)
                replied.append(1000 * (time.perf_counter() - started))
            time.sleep(0.001)
        per_connection = (cpu_ms(hosts) - before) / CONNECTIONS
        with socket.create_connection((callee.address, port)) as connection:
            before = cpu_ms(hosts)
            for _ in range(REQUESTS):
                ping(connection)
            per_request = (cpu_ms(hosts) - before) / REQUESTS
    return median(connected), median(replied), per_connection, per_request


def test_connections(binaries):
    with host_mesh(binaries) as mesh:
        caller, callee = mesh.add_hosts(2)
        for name, port in PORTS.items():
            callee.start(name, "redis-server", "--port", port, "--protected-mode", "no", port=port)
        for name, value in (("ordinary", "false"), ("transparent", "true")):
            mesh.allow(name, ["web"], f"transparent = {value}")
            callee.drop_plaintext(PORTS[name])
            callee.declare(name, f"port = {PORTS[name]}", intercept=False)
            mesh.wait_for_healthy(name, 1)
        caller.declare("web", f'user = {CLIENT}\nupstreams = ["ordinary"]', intercept=False)
        caller.intercept(f'users = [{CLIENT}]\nto = ["{callee.address}"]\nports = [7001]')
        caller.wait_for_redirects((callee.address, PORTS["transparent"]))

        rounds = [[measure(caller, callee, port) for port in PORTS.values()] for _ in range(ROUNDS)]
        print(f"\n| | {' | '.join(PORTS)} |\n|---|--:|--:|--:|")
        for row, title in enumerate(ROWS):
            cells = (median(results[path][row] for results in rounds) for path in range(len(PORTS)))
            print(f"| {title} | {' | '.join(f'{cell:.3f}' for cell in cells)} |")
