"""Measures what observing costs a host that opens and accepts 1,000 connections a second.

tests/compat/run clusters -s -o python_files=benchmark_observer.py
"""

import os
import socket
import time
from pathlib import Path
from statistics import median

from harness.hosts import host_mesh, network_of

ROUNDS, CONNECTIONS, SECONDS = 15, 1000, 40


def connect_us(caller, callee, listener):
    """Returns the CPU time of a connection. Both hosts do their work on this thread."""
    with caller.as_client():
        before = time.thread_time()
        for _ in range(CONNECTIONS):
            with socket.create_connection((callee.address, 7000)):
                listener.accept()[0].close()
        return 1e6 * (time.thread_time() - before) / CONNECTIONS


def agent_seconds(host):
    """Returns the CPU time of the agent, its firewall helpers and their children."""
    search = ("pgrep", "--ns", host.pid, "--nslist", "net", "--exact", "mesh-agent")
    stats = [Path(f"/proc/{pid}/stat") for pid in host.processes.run(*search).stdout.split()]
    ticks = sum(int(field) for stat in stats for field in stat.read_text().split()[13:17])
    return ticks / os.sysconf("SC_CLK_TCK")


def test_observer(binaries):
    with host_mesh(binaries) as mesh:
        pairs = []
        for adopt in (False, True):
            caller, callee = mesh.add_hosts(2, adopt=adopt)
            with network_of(callee.pid):
                pairs.append((caller, callee, socket.create_server(("", 7000))))
        time.sleep(3)
        before, started = [agent_seconds(pair[0]) for pair in pairs], time.monotonic()
        rounds = [[connect_us(*pair) for pair in pairs] for _ in range(ROUNDS)]
        time.sleep(max(0, SECONDS - (time.monotonic() - started)))
        elapsed = time.monotonic() - started
        for index, name in enumerate(("not observing", "observing")):
            agent = 100 * (agent_seconds(pairs[index][0]) - before[index]) / elapsed
            kernel = median(times[index] for times in rounds)
            print(
                f"\n{name}: {kernel:.1f} µs per connection, and the agent {agent:.2f} % of a core"
            )
        (rule,) = mesh.query("service", "discover", "--all")["rules"]
        assert rule["connections"] >= ROUNDS * CONNECTIONS
