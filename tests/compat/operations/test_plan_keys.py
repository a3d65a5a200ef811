"""Plans a change to each key of the policy, applies it, and compares with what callers then see."""

import json
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection, HTTPException

import pytest

from harness.cluster import Cluster, instance
from harness.forms import by_form
from harness.plan_keys import OF_SERVICES, OF_SITES, OF_THE_MESH, REJECTED
from harness.processes import LOOPBACK, Processes
from harness.servers import start_python
from harness.upstreams import Caller

BASE = """
    allow.S = [{ from = ["web", "edge"] }]
    [service.S]
    protocol = "http"
    subset = { v1.meta.version = "1", none.meta.version = "2" }
    """
SITE = 'site.S = { gateway = "edge", hosts = ["S.test", "a.S.test"], tls = false, to = "S" }'
SHARED = """
    allow.spare = [{ from = ["*"] }]
    service = { spare.protocol = "http", closed.protocol = "http", tcp.protocol = "tcp" }
    """
PARALLEL_REQUESTS = 4


def merge(old, new):
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    return old | {key: merge(old.get(key), value) for key, value in new.items()}


def inline(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{json.dumps(k)} = {inline(v)}" for k, v in value.items()) + "}"
    return f"[{', '.join(map(inline, value))}]" if isinstance(value, list) else json.dumps(value)


def parts(change):
    return ("", change) if isinstance(change, str) else change


class Case:
    def __init__(self, number, change, app):
        self.name, self.change, self.is_site = f"s{number:03}", change, change in OF_SITES
        self.is_external = parts(change)[0].startswith("external")

        def parse(text):
            for old, new in (("APP", f"{LOOPBACK}:{app}"), ("RS256", "\0"), ("S", self.name)):
                text = text.replace(old, new)
            return tomllib.loads(text.replace("\0", "RS256"))

        base = parse(BASE)
        if self.is_external or change in OF_THE_MESH:
            del base["service"][self.name]["subset"]
        if self.is_site:
            base = merge(base, parse(SITE))
        if change in OF_THE_MESH:
            base = merge(base, {"defaults": base.pop("service")[self.name]})
        before = merge(base, parse(parts(change)[0]))
        self.before, self.after = (
            "".join(f"{key} = {inline(value)}\n" for key, value in policy.items())
            for policy in (before, merge(before, parse(parts(change)[1])))
        )


class Lab:
    def __init__(self, processes, binaries, changes):
        self.processes, self.cluster = processes, Cluster(processes, binaries)
        app = start_python(processes, "particular")
        self.cases = [Case(number, change, app) for number, change in enumerate(changes)]
        self.web = Caller("web", *(case.name for case in self.cases if not case.is_site))
        hosted = ["spare", "closed", *(case.name for case in self.cases if not case.is_external)]
        self.cluster.add_host(
            "app", "".join(instance(name, app) + 'meta.version = "1"\n' for name in hosted)
        )
        self.cluster.add_host("front", self.web.instance)
        self.gateway = self.cluster.add_gateway("gateway")

    def write(self, cases, version):
        return [
            self.processes.write(f"{version}/{it.name}.toml", getattr(it, version)) for it in cases
        ]

    def apply(self, cases, version):
        self.cluster.mesh("apply", "--force", *self.write(cases, version))
        self.cluster.mesh("wait")

    def call(self, case):
        headers = {"authorization": "Basic right", "host": f"a.{case.name}.test"}
        port = self.cluster.http if case.is_site else self.web.ports[case.name]
        host = self.gateway if case.is_site else LOOPBACK
        try:
            with closing(HTTPConnection(host, port, timeout=20)) as connection:
                connection.request("GET", "/items", headers=headers)
                response = connection.getresponse()
                return (response.status, response.read()) == (200, b"items")
        except (OSError, HTTPException):
            return False

    def works(self, case):
        with ThreadPoolExecutor(PARALLEL_REQUESTS) as pool:
            return all(pool.map(self.call, [case] * PARALLEL_REQUESTS))

    def wait_until_measured(self, cases):
        for case in cases:
            self.processes.wait_until(f"{case.change} works", lambda case=case: self.works(case))

        def are_measured():
            flows = self.cluster.get("/v1/flows?since=1h")["flows"]
            seen = {one["flow"]["dst"] for one in flows if one["flow"]["class"] in ("2xx", "tcp")}
            return {case.name for case in cases} <= seen

        self.processes.wait_until("the flows have arrived", are_measured)

    def plan(self, case):
        done = self.cluster.mesh("plan", "--force", *self.write([case], "after"), check=False)
        assert "error" not in done.stderr, f"{case.change}\n{done.stderr}"
        return done.returncode == 0, done.stdout.partition("Findings:")[2].strip()

    def outcomes(self):
        """Yields each case, whether it passed, the findings, and whether it was harmless."""
        own = [case for case in self.cases if case.change not in OF_THE_MESH]
        for case in (case for case in self.cases if case not in own):
            self.apply([case], "before")
            self.wait_until_measured([case])
            verdict = self.plan(case)
            self.apply([case], "after")
            yield case, *verdict, self.works(case)
            self.cluster.mesh("delete", f"{case.name}.toml")
        self.cluster.apply("shared", SHARED)
        self.apply(own, "before")
        self.wait_until_measured(own)
        verdicts = [self.plan(case) for case in own]
        self.apply(own, "after")
        for case, verdict in zip(own, verdicts, strict=True):
            yield case, *verdict, self.works(case)


@pytest.fixture
def processes(tmp_path_factory):
    with Processes(tmp_path_factory.mktemp("plan-keys")) as processes:
        yield processes


def compare(lab):
    """Returns the numbers of harmless changes that passed, and that did not."""
    passed, alarms, missed = 0, 0, []
    for case, has_passed, findings, is_harmless in lab.outcomes():
        passed, alarms = (
            passed + (is_harmless and has_passed),
            alarms + (is_harmless and not has_passed),
        )
        if is_harmless and not has_passed:
            print(f"false alarm: {case.change!r}\n  {findings.splitlines()[0]}")
        if has_passed and not is_harmless:
            missed.append(case.change)
    print(f"{len(lab.cases)} changes; {passed} of {passed + alarms} harmless ones passed")
    assert missed == []
    return passed, alarms


def test_no_outage_passes_in_a_sample(processes, binaries):
    passed, alarms = compare(Lab(processes, binaries, [*OF_SERVICES, *OF_SITES][::7]))
    assert passed > alarms


@pytest.mark.slow
def test_no_outage_passes_and_nine_in_ten_harmless_changes_do(processes, binaries):
    # Each change of OF_THE_MESH waits for its own flows, so it takes far longer than the others.
    changes = [*OF_THE_MESH[:: by_form(10, 1)], *OF_SERVICES, *OF_SITES]
    passed, alarms = compare(Lab(processes, binaries, changes))
    assert passed >= 9 * alarms


def test_every_key_of_the_schema_has_a_change(processes, binaries):
    schema = json.loads(processes.run(binaries / "mesh", "schema").stdout)

    def forms(node):
        if isinstance(node, dict):
            yield node
            if reference := node.get("$ref"):
                target = schema
                for part in reference.split("/")[1:]:
                    target = target[int(part) if isinstance(target, list) else part]
                yield from forms(target)
            for other in (*node.get("oneOf", ()), *node.get("anyOf", ()), node.get("items")):
                yield from forms(other)
            for other in node.get("allOf", ()):
                yield from forms(other)

    def keys(node, value, path):
        """Yields the keys that `value` has, or with None all keys."""
        for item in value if isinstance(value, list) else [value]:
            for form in forms(node) if item is None or isinstance(item, dict) else ():
                named = form.get("properties", {})
                for name in [*named, "*"] if item is None else item:
                    inner = named.get(name, form.get("additionalProperties"))
                    key = f"{path}{name if name in named else '*'}"
                    yield from [key] if name in named else []
                    yield from keys(inner, None if item is None else item[name], f"{key}.")

    changes = (tomllib.loads(parts(it)[1]) for it in (*OF_THE_MESH, *OF_SERVICES, *OF_SITES))
    changed = {key for change in changes for key in keys(schema, change, "")}
    # `unless` has the keys of `match`.
    assert {key for key in keys(schema, None, "") if ".unless." not in key} - changed == REJECTED
