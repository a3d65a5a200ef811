"""A metered service "orders" on several hosts, and its caller "web"."""

import json
import re
import subprocess
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from typing import Any

from harness.cluster import Cluster, instance
from harness.load import Load
from harness.processes import LOOPBACK
from harness.servers import start_python
from harness.upstreams import Caller


def metered(service: str, meter: str = "", settings: str = 'protocol = "http"') -> str:
    """Returns policy that lets "web" call `service`, and counts that in the meter "api"."""
    return f"""
        [service.{service}]
        {settings}
        [[allow.{service}]]
        from = ["web"]
        [[meter.{service}]]
        name = "api"
        {meter}
        """


def total(cluster: Cluster, *arguments: str, columns: str = "requests retries") -> int:
    """Returns the sum of `columns` over all time, or -1 while the servers cannot tell."""
    with suppress(json.JSONDecodeError):
        rows = cluster.query("usage", "--from", "2020-01", "--by", "meter", *arguments)["rows"]
        return sum(row[column] for row in rows for column in columns.split())
    return -1


def avoid_midnight(seconds: int) -> None:
    """Waits for the next day if this one ends within `seconds`, which would reset quotas."""
    left = -time.time() % 86_400
    if left < seconds:
        time.sleep(left + 1)


class BulkLoad(Load):
    """Sends its requests with h2load, which costs far less. Only successes are in `statuses`."""

    def __init__(self, port: int, rate: int) -> None:
        super().__init__(port, rate, connections=1)

    def _run(self) -> None:
        clients = 50
        flags = f"--h1 -n {self.rate} -c {clients} --rps {self.rate / clients} -N 60".split()
        command = ["h2load", *flags, f"http://{LOOPBACK}:{self._port}/"]
        while not self._stop.is_set():
            [count] = re.findall(r"(\d+) 2xx", subprocess.check_output(command, text=True))
            with self._lock:
                self._statuses[200] += int(count)


class MeteredShop:
    def __init__(self, cluster: Cluster, hosts: int, policy: str = "") -> None:
        self.cluster, self.processes = cluster, cluster.processes
        self.web = Caller("web", "orders")
        self.port = self.web.ports["orders"]
        self.apps = [start_python(self.processes, "counting") for _ in range(hosts)]
        cluster.apply("orders", metered("orders", policy))
        for number, port in enumerate(self.apps):
            cluster.add_host(f"app-{number}", instance("orders", port))
        cluster.add_host("client", self.web.instance)
        self.web.wait_for(self.processes, 200, "orders")

    def arrivals(self) -> list[int]:
        """Returns when each request reached an application, in Unix milliseconds."""
        times = []
        for port in self.apps:
            with closing(HTTPConnection(LOOPBACK, port, timeout=60)) as connection:
                connection.request("GET", "/count")
                times += json.load(connection.getresponse())
        return times

    def gaps(self) -> Any:
        return self.cluster.query("usage", "--from", "2020-01", "--by", "meter")["gaps"]

    def gap_causes(self) -> list[str]:
        return [gap["cause"] for gap in self.gaps()]

    def assert_exact(self, *causes: str) -> None:
        """Waits until the total equals the applications' count, with gaps only of `causes`."""
        expected = len(self.arrivals())
        with suppress(TimeoutError):
            self.processes.wait_until(
                "the ledger is complete",
                lambda: total(self.cluster) >= expected and self.gap_causes() == [*causes],
            )
        found = total(self.cluster), self.gap_causes()
        assert found == (expected, [*causes]), f"{found}, expected {expected} and {causes}"
