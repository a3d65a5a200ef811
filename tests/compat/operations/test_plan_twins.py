"""Plans harmful changes and a harmless twin of each, applies all, and looks what callers see."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException

import pytest

from harness.cluster import Cluster, instance
from harness.processes import LOOPBACK, Processes
from harness.servers import start_python
from harness.upstreams import Caller

HTTP = '[[allow.S]]\nfrom = ["web", "edge"]\n[service.S]\nprotocol = "http"\n'
TCP = HTTP.replace("http", "tcp")
SITE = HTTP + '[site.S]\ngateway = "edge"\ntls = false\nto = "S"\n'
HOSTS = 'hosts = ["a.S.test", "b.S.test"]\n'
PATHS = ("/items", "/wp-admin"), ("/items", "/unused")
ROUTE_KEYS = [
    "respond.status = 403",
    'respond = { status = 200, body = "closed" }',
    'redirect = { host = "other.test", path = "/" }',
    'rewrite.path_prefix = "/v2"',
    'headers.request.remove = ["authorization"]',
    "fault.abort.status = 503",
]
PAUSE_S = 2.5
# The policy before, and the rest of the file afterwards with the harmful and the harmless value.
TWINS = [
    *(
        (HTTP, HTTP + '[[deny.S]]\nfrom = ["*"]\nhttp = [{ path_prefix = "?" }]', *paths)
        for paths in PATHS
    ),
    (HTTP, HTTP + '[[deny.S]]\nfrom = ["*"]\nhttp = [{ methods = ["?"] }]', "GET", "PUT"),
    (HTTP, HTTP + '[[deny.S]]\nfrom = ["?"]', "web", "stranger"),
    *(
        (base, f'{base}[[{table}.S.route]]\nmatch.path_prefix = "?"\n{keys}', *PATHS[1])
        for base, table in ((HTTP, "service"), (SITE + HOSTS, "site"))
        for keys in ROUTE_KEYS
    ),
    (
        SITE + HOSTS,
        SITE + HOSTS + 'route = [{ match.path = "?", respond.status = 403 }]',
        *PATHS[0],
    ),
    (SITE + HOSTS, SITE + 'hosts = ["?.S.test"]', "b", "a"),
    (HTTP, HTTP + 'timeout = "?"', "5ms", "10s"),
    (HTTP, HTTP + '[[limit.S]]\nrate = "?"', "1/h", "1000/s"),
    (HTTP, HTTP + '[[quota.S]]\nname = "q"\nrequests = "?/day"', "1", "900000000"),
    (TCP, TCP + 'idle_timeout = "?"', "1s", "8s"),
    (TCP, TCP + "circuit.max_connections = ?", "1", "500"),
]
PARALLEL = 4


class Case:
    def __init__(self, number, before, after, is_harmful):
        self.name, self.is_harmful = f"s{number:03}", is_harmful
        self.is_site, self.is_tcp = "[site." in before, before == TCP
        self.before, self.after = (text.replace("S", self.name) for text in (before, after))


class Lab:
    def __init__(self, processes, binaries):
        self.processes, self.cluster = processes, Cluster(processes, binaries)
        changes = [
            (before, after.replace("?", value), value == values[0])
            for before, after, *values in TWINS
            for value in values
        ]
        self.cases = [Case(number, *change) for number, change in enumerate(changes)]
        self.web = Caller("web", *(case.name for case in self.cases if not case.is_site))
        app = start_python(processes, "particular")
        self.cluster.add_host("app", "".join(instance(case.name, app) for case in self.cases))
        self.cluster.add_host("front", self.web.instance)
        self.gateway = self.cluster.add_gateway("gateway")

    def write(self, case, version):
        return self.processes.write(f"{version}/{case.name}.toml", getattr(case, version))

    def apply(self, version):
        self.cluster.mesh("apply", "--force", *(self.write(case, version) for case in self.cases))
        self.cluster.mesh("wait")

    def connect(self, case):
        if case.is_site:
            return closing(HTTPConnection(self.gateway, self.cluster.http, timeout=20))
        return closing(HTTPConnection(LOOPBACK, self.web.ports[case.name], timeout=20))

    def works(self, case):
        """Holds several connections, and pauses on them if they are TCP."""
        headers = {"authorization": "Basic right", "host": f"a.{case.name}.test"}

        def get(connection, path):
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            return response.status, response.read()

        try:
            with ExitStack() as stack:
                connections = [stack.enter_context(self.connect(case)) for _ in range(PARALLEL)]
                responses = [get(connection, "/items") for connection in connections]
                time.sleep(PAUSE_S if case.is_tcp else 0)
                responses += [get(connection, "/items") for connection in connections]
                get(connections[0], "/wp-admin")
        except (OSError, HTTPException):
            return False
        return set(responses) == {(200, b"items")}

    def all_work(self):
        with ThreadPoolExecutor(PARALLEL) as pool:
            return list(pool.map(self.works, self.cases))


@pytest.fixture
def lab(tmp_path, binaries):
    with Processes(tmp_path) as processes:
        yield Lab(processes, binaries)


def test_no_outage_passes_and_nine_in_ten_twins_do(lab):
    lab.apply("before")
    lab.processes.wait_until("every service works", lambda: all(lab.all_work()))

    def are_measured():
        flows = [one["flow"] for one in lab.cluster.get("/v1/flows?since=1h")["flows"]]
        seen = {flow["dst"] for flow in flows if flow["class"] in ("4xx", "tcp")}
        edges = {edge["dst"] for edge in lab.cluster.get("/v1/exchanges?since=5m")["edges"]}
        return {case.name for case in lab.cases} <= seen & edges

    lab.processes.wait_until("the counts have arrived", are_measured)
    plans = [lab.cluster.mesh("plan", lab.write(it, "after"), check=False) for it in lab.cases]
    lab.apply("after")
    assert [not works for works in lab.all_work()] == [case.is_harmful for case in lab.cases]
    alarms = []
    for case, plan in zip(lab.cases, plans, strict=True):
        assert "error" not in plan.stderr, plan.stderr
        assert not (case.is_harmful and plan.returncode == 0), case.after
        alarms += [plan.stdout] if plan.returncode and not case.is_harmful else []
    print(f"{len(alarms)} of {len(TWINS)} twins did not pass", *alarms, sep="\n")
    assert len(alarms) * 10 <= len(TWINS)
