"""A gateway beside the other listeners of its host, and secrets on that host."""

import json
import socket

import pytest

from harness.cluster import instance
from harness.load import Load
from harness.processes import LOOPBACK, free_port

ADMIN, DNS = free_port(), free_port()
CALLER = '[instance.job]\nservice = "job"\nuser = "root"\nupstreams = ["shop"]\n'
POLICY = """
site.shop = { gateway = "edge", hosts = ["shop.test"], tls = false, to = "shop" }
service.shop.protocol = "http"
[[allow.shop]]
from = ["edge", "job"]
"""


@pytest.fixture(scope="module", autouse=True)
def host(cluster, processes, application):
    cluster.apply("shop", POLICY)
    cluster.add_host("gw", instance("shop", application) + CALLER)
    processes.stop("gw")
    settings = (cluster.home / "gw/agent.toml").read_text()
    for key, port in (("admin", ADMIN), ("dns", DNS)):
        settings = settings.replace(f'{key} = ""', f'{key} = "{LOOPBACK}:{port}"')
    processes.write("gw/agent.toml", settings)
    cluster.start_agent("gw")


def declare_gateway(processes, address, keys="", service="edge"):
    text = f'[instance.edge]\nservice = "{service}"\ngateway.http = "{address}"\n{keys}\n'
    return processes.write("gw/services.d/public.toml", text)


def get(processes, url, *options):
    return processes.run("curl", "--silent", "--max-time", 30, *options, url, check=False).stdout


def admin(processes, path):
    return get(processes, f"http://{LOOPBACK}:{ADMIN}/{path}")


def wait_for_caller(processes, address, host, caller):
    processes.wait_until(
        f"a request to {address} arrives from {caller}",
        lambda: f'/svc/{caller}"' in get(processes, f"http://{address}/", f"-HHost: {host}"),
    )


def test_gateway_on_all_addresses_shares_port_80_with_virtual_ips(processes):
    def names():
        return json.loads(admin(processes, "status") or "{}").get("names", {})

    processes.wait_until("shop has a virtual IP", lambda: "shop" in names())
    virtual_ip = names()["shop"]["address"]
    wait_for_caller(processes, virtual_ip, "shop.mesh", "job")
    elsewhere = f"{LOOPBACK}:{free_port()}"
    declare_gateway(processes, elsewhere)
    wait_for_caller(processes, elsewhere, "shop.test", "edge")
    file = declare_gateway(processes, "[::]:80")
    wait_for_caller(processes, LOOPBACK, "shop.test", "edge")
    wait_for_caller(processes, virtual_ip, "shop.mesh", "job")
    file.unlink()
    processes.wait_until("the gateway is closed", lambda: not get(processes, f"http://{LOOPBACK}/"))
    wait_for_caller(processes, virtual_ip, "shop.mesh", "job")


def test_renaming_a_gateway_and_its_backend_loses_no_request(cluster, processes):
    port = free_port()
    gateway = declare_gateway(processes, f"{LOOPBACK}:{port}")
    wait_for_caller(processes, f"{LOOPBACK}:{port}", "shop.test", "edge")
    files = {file.name: file.read_text() for file in gateway.parent.glob("*.toml")}

    def instances():
        return set(json.loads(admin(processes, "status"))["instances"])

    def rename(prefix):
        for name, text in files.items():
            renamed = text.replace("[instance.", f"[instance.{prefix}")
            processes.write(f"gw/services.d/{name}", renamed)
        expected = {f"{prefix}{name}" for name in ("edge", "job", "shop")}
        processes.wait_until("all are renamed", lambda: instances() == expected)
        cluster.mesh("wait")

    with Load(port, 400, headers={"Host": "shop.test"}) as load:
        for prefix in ("a-", "b-", "c-", ""):
            rename(prefix)
    gateway.unlink()
    processes.wait_until("it is closed", lambda: "edge" not in instances())
    assert set(load.statuses) == {200}


def test_port_of_another_program_is_reported_and_retried(cluster, processes):
    address = f"{LOOPBACK}:{cluster.http}"
    with socket.create_server((LOOPBACK, cluster.http)):
        declare_gateway(processes, address)
        warning = f"gateway edge cannot listen on {address}"
        processes.wait_until(warning, lambda: warning in cluster.mesh("status", check=False).stdout)
    wait_for_caller(processes, address, "shop.test", "edge")


def test_gateway_keeps_its_port_until_the_new_one_is_free(cluster, processes):
    port = free_port()
    old, new = f"{LOOPBACK}:{cluster.http}", f"{LOOPBACK}:{port}"
    declare_gateway(processes, old)
    wait_for_caller(processes, old, "shop.test", "edge")
    with socket.create_server((LOOPBACK, port)):
        declare_gateway(processes, new)
        warning = f"cannot listen on {new}"
        processes.wait_until(warning, lambda: warning in cluster.mesh("status", check=False).stdout)
        wait_for_caller(processes, old, "shop.test", "edge")
    wait_for_caller(processes, new, "shop.test", "edge")


def test_lint_warns_about_an_empty_service_file(cluster, processes):
    result = cluster.mesh("policy", "lint", processes.write("other/services.d/web.toml", "\n"))
    assert "is empty" in result.stdout + result.stderr


def test_port_of_another_instance_is_a_conflict(processes, application):
    declare_gateway(processes, f"[::]:{application}")
    problem = f"but instance.shop has {LOOPBACK}:{application}"
    processes.wait_until(problem, lambda: problem in admin(processes, "status"))


def test_site_that_requires_https_is_an_outage_without_a_trusted_proxy(cluster, processes):
    def status():
        return cluster.mesh("status", check=False)

    address = f"{LOOPBACK}:{cluster.http}"
    declare_gateway(processes, address)
    cluster.apply("shop", POLICY.replace("tls = false", "tls = false, require_https = true"))
    try:
        processes.wait_until("status names the key", lambda: "forwarded_from" in status().stdout)
        assert status().returncode != 0
        declare_gateway(processes, address, f'gateway.forwarded_from = ["{LOOPBACK}"]')
        processes.wait_until("the outage ends", lambda: "forwarded_from" not in status().stdout)
        headers = ("-HHost: shop.test", "-HX-Forwarded-Proto: https")
        assert '/svc/edge"' in get(processes, f"http://{address}/", *headers)
    finally:
        cluster.apply("shop", POLICY)


def test_gateway_without_sites_fails_its_health_check(cluster, processes):
    address = f"{LOOPBACK}:{cluster.http}"
    for service, expected in (("unused", "no sites\n503"), ("edge", "ok\n200")):
        declare_gateway(processes, address, 'gateway.health_path = "/up"', service)
        processes.wait_until(
            f"the health check of {service} responds with {expected}",
            lambda it=expected: get(processes, f"http://{address}/up", "-w%{http_code}") == it,
        )


@pytest.mark.parametrize("removed", ["secret", "instance"])
def test_secret_is_private_and_leaves_the_disk(cluster, processes, removed):
    value = f"confidential-{removed}"

    def copies():
        found = processes.run("grep", "-rlF", value, "gw/data", "gw.log", check=False).stdout
        return sorted(found.split())

    file = declare_gateway(processes, f"{LOOPBACK}:{cluster.http}")
    cluster.mesh("secret", "set", "key", "--for", "edge", "--file", processes.write("key", value))
    cache = [f"gw/data/cache/snapshot.{slot}" for slot in (0, 1)]
    processes.wait_until("the secret is in the cache only", lambda: copies() == cache)
    cluster.mesh("debug", "--node", "gw", "--out", f"{removed}.tar")
    views = [admin(processes, path) for path in ("status", "config", "metrics")]
    for view in (*views, (cluster.home / f"{removed}.tar").read_text("latin-1")):
        assert value not in view
        assert ",".join(map(str, value.encode())) not in "".join(view.split())
    if removed == "secret":
        cluster.mesh("secret", "delete", "key", "--for", "edge")
    else:
        file.unlink()
    processes.wait_until("the secret has left the disk", lambda: not copies())
