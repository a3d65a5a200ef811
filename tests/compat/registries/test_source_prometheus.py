"""The file and URL sources, and what all sources share: rules, guards and failover."""

import json
import sys

import pytest

from harness.processes import LOOPBACK, free_port
from harness.sources import A, B, C, SourceLab, policy
from harness.upstreams import Caller

JOB = 'labels = { job = "app" }'


@pytest.fixture(scope="module")
def lab(cluster):
    services = ["app", "local", "team", "shared", "large"]
    return SourceLab(cluster, services, type="file", path=cluster.home / "www/targets.json")


def set_targets(lab, *hosts, name="targets"):
    groups = [
        {"targets": [f"{host}:{lab.port}" for host in hosts], "labels": {"job": "app", "a": "b"}},
        {"targets": ["https://probe.example/"], "labels": {"job": "blackbox"}},
    ]
    return lab.processes.write(f"www/{name}.json", json.dumps(groups))


def failing_sources(cluster):
    token = (cluster.home / "admin.token").read_text().strip()
    url = f"https://{LOOPBACK}:{cluster.servers['meshd']}/v1/metrics"
    page = cluster.processes.run("curl", "--insecure", "--oauth2-bearer", token, url).stdout
    return int(page.split('meshd_traffic_problems{kind="source_failing"}')[1].split()[0])


def test_broken_file_and_restarts_remove_nothing(lab, cluster, processes):
    set_targets(lab, A, B)
    lab.declare("app", JOB)
    lab.wait_for_traffic("app", A, B)
    processes.write("www/targets.json", '[{"targets": [')
    lab.wait_for_state("app", "failing", "line 1 column 14")
    text = cluster.mesh("sources").stdout
    assert text.splitlines()[1].split()[:5] == ["app", "registry", "file", "sync", "failing"]
    status = cluster.mesh("status", check=False)
    assert status.returncode == 1 and "app gets no updates from source registry" in status.stdout
    assert "\x1b" not in text + status.stdout
    assert failing_sources(cluster) == 1
    for command in (["sources", "--endpoints"], ["why", "web", "app", "GET", "/"]):
        assert f"{B}:{lab.port}" in cluster.mesh(*command).stdout

    processes.kill("meshd")
    processes.stop("caller")
    cluster.start_agent("caller")
    lab.wait_for_traffic("app", A, B)
    with lab.without_failures("app"):
        cluster.start_server()
        assert len(lab.status("app")["endpoints"]) == 2
        set_targets(lab, C)
        lab.wait_for_traffic("app", C)
    processes.wait_until("the problem has ended", lambda: failing_sources(cluster) == 0)

    cluster.apply("app", policy("app", JOB).replace('["web"]', '["batch"]'))
    lab.caller.wait_for(processes, 403, "app")


def test_local_addresses_need_an_admin(lab, cluster, processes):
    set_targets(lab, A, LOOPBACK)
    lab.declare("local", JOB)
    lab.wait_for_state("local", "synced", "ignoring 1 of 2 endpoints")
    lab.wait_for_traffic("local", A)
    lab.declare("local", f"{JOB}, allow_loopback = true")
    lab.wait_for_traffic("local", A, LOOPBACK)

    token = cluster.home / "operator.token"
    cluster.mesh("token", "create", "--role", "operator", "--service", "team", "--out", token)

    def apply(query):
        file = processes.write("team.toml", policy("team", query))
        return cluster.mesh("apply", file, "--token-file", token, check=False)

    assert "only an admin" in apply(f"{JOB}, allow_loopback = true").stderr
    assert apply(JOB).returncode == 0
    cluster.mesh("wait")
    processes.wait_until(
        "the agent refuses its own address",
        lambda: "local to this host" in lab.caller.call("team").text,
    )
    assert [one["service"] for one in cluster.query("sources", "--token-file", token)] == ["team"]


def test_standby_takes_over_when_the_url_fails(lab, processes):
    set_targets(lab, A)
    port = free_port()
    server = (sys.executable, "-m", "http.server", "-b", LOOPBACK, "-d", "www", port)
    processes.start("www", *server, port=port)
    lab.declare("shared", JOB, "both")
    lab.wait_for_state("shared", "pending", "[source.both]")
    url = f"http://{LOOPBACK}:{port}/targets.json"
    lab.add_reader("first", "both", type="url", url=url, interval="1s")
    lab.wait_for_traffic("shared", A)
    lab.add_reader("second", "both", type="file", path=set_targets(lab, C, name="standby"))
    with lab.without_failures("shared"):
        set_targets(lab, B)
        lab.wait_for_traffic("shared", B)
        processes.kill("www")
        lab.wait_for_traffic("shared", C)
    assert lab.status("shared")["node"] == "second"


def test_released_agent_and_cli_use_discovered_addresses(first_release, lab, cluster, monkeypatch):
    set_targets(lab, A)
    lab.declare("old", JOB)
    monkeypatch.setattr(lab, "caller", Caller("web", "old"))
    monkeypatch.setattr(cluster, "cli", first_release / "mesh")
    instances = f"{lab.caller.instance}port = {lab.port}\n"
    cluster.add_host("released", instances, binaries=first_release)
    lab.wait_for_traffic("old", A)
    set_targets(lab, B)
    lab.wait_for_traffic("old", B)
    assert B in cluster.mesh("why", "web", "old", "GET", "/").stdout
    assert "registry" in cluster.mesh("service", "show", "old").stdout


@pytest.mark.slow
def test_largest_listing_is_served(lab, processes):
    lab.declare("large", 'labels = { job = "large" }, allow_loopback = true')
    for count, state in [(5_000, "synced"), (5_001, "failing")]:
        targets = [f"127.1.{number // 256}.{number % 256}:{lab.port}" for number in range(count)]
        groups = [{"targets": targets, "labels": {"job": "large"}}]
        processes.write("www/targets.json", json.dumps(groups))
        assert len(lab.wait_for_state("large", state)["endpoints"]) == 5_000
        lab.caller.wait_for(processes, 200, "large")
        assert len(lab.reached("large", 100)) == 100


def test_bad_target_is_skipped_and_named_and_files_can_be_yaml(lab, cluster, processes):
    targets = f'["{B}:{lab.port}", "no\\ehost:1", "portless.test"]'
    path = processes.write("targets.yml", f"- targets: {targets}\n  labels:\n    job: app\n")
    lab.add_reader("yaml", "yaml", type="file", path=path)
    lab.declare("app", JOB, "yaml")
    lab.wait_for_traffic("app", B)
    lab.wait_for_skipped_entry("host:1")
    assert "\x1b" not in cluster.mesh("status", check=False).stdout
