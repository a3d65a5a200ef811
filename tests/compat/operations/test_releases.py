"""Runs the pipeline of examples/, and the commands of two teams that share a mesh."""

import shutil
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from harness.cluster import Cluster, instance
from harness.load import Load
from harness.processes import LOOPBACK
from harness.servers import start_python
from harness.upstreams import Caller

EXAMPLE = Path(__file__).parents[3] / "examples/pipeline"
DEPLOY = """#!/bin/sh -e
cp "builds/$1.toml" "$1.tmp"
mv "$1.tmp" "{folder}/orders-$1.toml"
"""


class Pipeline:
    def __init__(self, cluster):
        self.cluster, self.processes = cluster, cluster.processes
        self.folder = shutil.copytree(EXAMPLE, cluster.home / "pipeline")
        self.set_keys('every = "1s"\nwarmup = "1s"')
        self.caller, self.ports = Caller("web", "orders"), {}
        cluster.add_host("callee", self.build("1"))
        cluster.add_host("caller", self.caller.instance)
        deploy = DEPLOY.format(folder=cluster.home / "callee/services.d")
        self.processes.write("pipeline/deploy", deploy).chmod(0o755)
        cluster.mesh("apply", self.folder / "policy")
        self.caller.wait_for(self.processes, 200, "orders")

    def set_keys(self, keys):
        policy = (EXAMPLE / "policy/orders.toml").read_text().replace('every = "5m"', keys)
        (self.folder / "policy/orders.toml").write_text(policy)

    def build(self, build, mode="good"):
        port = self.ports[build] = start_python(self.processes, "canary")
        with closing(HTTPConnection(LOOPBACK, port, timeout=60)) as connection:
            connection.request("PUT", f"/{mode}")
            connection.getresponse().read()
        table = f'[instance.b{build}]\nservice = "orders"\nport = {port}\nmeta.build = "{build}"\n'
        table += "check = [{ tcp = true }]\n"
        self.processes.write(f"pipeline/builds/{build}.toml", table)
        return table

    def stop(self, build):
        self.processes.stop(f"canary-{self.ports[build]}")

    def start(self, build):
        env = self.processes.env
        env = {**env, "PATH": f"{self.cluster.binaries}:{env['PATH']}"}
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.Popen(["./release", build], cwd=self.folder, env=env, **output)

    def finish(self, process, code):
        output = process.communicate(timeout=180)[0]
        print(output)
        assert process.returncode == code
        self.cluster.mesh("wait")
        return output

    def serving(self):
        builds = {str(port): build for build, port in self.ports.items()}
        return {builds[self.caller.call("orders").text] for _ in range(20)}

    def wait_for(self, subset):
        def has_begun():
            status = self.cluster.query("rollout", "status", "orders")
            return status["canary"]["name"] == subset and status["step"] > 0

        self.processes.wait_until(f"{subset} has traffic", has_begun)


@pytest.fixture(scope="module")
def cluster(processes, binaries):
    return Cluster(processes, binaries)


def test_pipeline_releases_good_bad_and_superseded_builds_and_goes_back(cluster):
    assert len((EXAMPLE / "release").read_text().splitlines()) <= 5
    pipeline = Pipeline(cluster)
    version = cluster.query("policy", "log")["version"]
    for build, mode in (("2", "good"), ("3", "flaky"), ("4", "good"), ("5", "good")):
        pipeline.build(build, mode)

    def load():
        return Load(pipeline.caller.ports["orders"], 200)

    with load() as good:
        pipeline.finish(pipeline.start("2"), 0)
        assert pipeline.serving() == {"2"}
        pipeline.finish(pipeline.start("2"), 0)
        assert "./deploy has failed" in pipeline.finish(pipeline.start("missing"), 1)
    with load() as bad:
        assert "expected errors < 1%" in pipeline.finish(pipeline.start("3"), 1)
    assert pipeline.serving() == {"2"}
    assert set(bad.statuses) == {200, 503}
    assert bad.statuses[503] < 50

    # Without traffic, build 4 stays at its first step.
    overtaken = pipeline.start("4")
    pipeline.wait_for("build-4")
    newer = pipeline.start("5")
    assert "build-4 is superseded: replaced by build-5" in pipeline.finish(overtaken, 5)
    with load() as later:
        pipeline.finish(newer, 0)
        assert pipeline.serving() == {"5"}
        assert "build-2 serves" in cluster.mesh("rollout", "undo", "orders").stdout
        cluster.mesh("wait")
        assert pipeline.serving() == {"2"}
        refused = cluster.mesh("rollout", "undo", "orders", "--meta", "build=3", check=False)
        assert "build-3 is rejected, so it needs the gates" in refused.stderr
        failed = ("rollout", "undo", "orders", "--meta", "build=1", "--", "false")
        assert "false has failed" in cluster.mesh(*failed, check=False).stderr
        cluster.mesh("rollout", "undo", "orders", "--meta", "build=1")
        cluster.mesh("wait")
        assert pipeline.serving() == {"1"}
        assert cluster.query("policy", "log")["version"] == version

        pipeline.set_keys('every = "1s"\nwarmup = "1s"\napprove = ["50%"]')
        assert "to approve" in pipeline.finish(pipeline.start("5"), 6)
        cluster.mesh("rollout", "undo", "orders")
        cluster.mesh("wait")
        assert pipeline.serving() == {"1"}
    assert set(good.statuses) == set(later.statuses) == {200}
    history = cluster.query("rollout", "history", "orders")
    assert {one["meta"]["build"]: one["state"] for one in history} == {
        "1": "serving",
        "2": "retired",
        "3": "rejected",
        "4": "superseded",
        "5": "rejected",
        "missing": "rejected",
    }
    past_builds_stand_in(pipeline)


def past_builds_stand_in(pipeline):
    """Status and the exit code of `undo` tell when another build serves than the wanted one."""
    cluster, processes = pipeline.cluster, pipeline.processes

    def reports(text):
        processes.wait_until(text, lambda: text in cluster.mesh("status", check=False).stdout)

    pipeline.stop("2")
    undone = cluster.mesh("rollout", "undo", "orders", "--meta", "build=2", check=False)
    assert (undone.returncode, pipeline.serving()) == (4, {"1"}), undone.stderr
    reports("the retired release build-1 gets the traffic of service orders")
    with Load(pipeline.caller.ports["orders"], 50) as load:
        pipeline.finish(pipeline.start("missing"), 1)
    assert set(load.statuses) == {200}
    cluster.mesh("rollout", "start", "orders", "--meta", "build=4", "--max-wait=1s", check=False)
    pipeline.stop("1")
    reports("the unproven release build-4 gets the traffic of service orders")
    assert cluster.mesh("rollout", "undo", "orders", check=False).returncode == 4
    reports("the rejected release build-4 gets the traffic of service orders")


def test_another_teams_change_leaves_a_plan_and_a_rollback_alone(cluster):
    processes, port = cluster.processes, start_python(cluster.processes, "canary")
    cluster.add_host("teams", instance("red", port) + instance("blue", port))
    tokens = {}
    for team in ("red", "blue"):
        tokens[team] = cluster.home / f"{team}.token"
        cluster.mesh(
            "token", "create", "--role", "operator", "--service", f"{team}*", "--out", tokens[team]
        )

    def run(team, *arguments):
        return cluster.mesh("--token-file", tokens[team], *arguments, check=False)

    def change(team, seconds, *command):
        text = f'[service.{team}]\nprotocol = "http"\ntimeout = "{seconds}s"\n'
        text += f'[[allow."{team}*"]]\nfrom = ["caller-{seconds}"]\n'
        done = run(team, *command, "--source", team, processes.write(f"{team}/p.toml", text))
        assert done.returncode == 0, done.stderr

    change("red", 21, "apply")
    change("blue", 31, "apply")
    change("red", 22, "plan", "--accept", "--out", "red.plan")
    change("blue", 32, "apply")
    assert run("red", "apply", "red.plan").returncode == 0
    change("blue", 33, "apply")
    assert "is another team's" in run("red", "policy", "rollback", "--yes").stdout
    assert '"21s"' in cluster.mesh("policy", "get", "service.red").stdout
    assert '"33s"' in cluster.mesh("policy", "get", "service.blue").stdout
    change("red", 23, "apply")
    assert "the plan is stale" in run("red", "apply", "red.plan").stderr

    change("red", 25, "apply")
    change("blue", 35, "apply")
    for team in ("blue", "red"):
        assert run(team, "policy", "rollback", "--yes").returncode == 0
    assert '"23s"' in cluster.mesh("policy", "get", "service.red").stdout

    change("blue", 34, "apply", "--confirm", "10m")
    change("red", 24, "apply")
    assert run("red", "policy", "rollback", "--yes").returncode == 0
    assert '"23s"' in cluster.mesh("policy", "get", "service.red").stdout
    assert run("red", "policy", "confirm").returncode != 0
    assert run("blue", "policy", "confirm").returncode == 0
    assert '"34s"' in cluster.mesh("policy", "get", "service.blue").stdout
