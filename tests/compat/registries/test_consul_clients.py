"""Traefik and Prometheus discover and reach loopback-only instances on other hosts."""

import json
import time

import pytest

from harness.client import fetch
from harness.consul_api import add_api_host, client_instance
from harness.processes import LOOPBACK, free_port
from harness.servers import start_nginx

POLICY = '[consul]\ncatalog = ["traefik", "prometheus"]\n[service.orders]\nprotocol = "http"\n'
TAGS = ["traefik.enable=true", "traefik.http.routers.orders.rule=Host(`shop.test`)"]


@pytest.fixture(scope="module")
def hosts(cluster, processes):
    """The service file of each host. Its application responds with one Prometheus sample."""
    files = {}
    for node in ("a", "b"):
        port = start_nginx(
            processes, f"""return 200 'hit{{host="{node}",by="$http_x_mesh_caller"}} 1\\n';"""
        )
        files[node] = f'[instance.orders]\nservice = "orders"\nport = {port}\ntags = {TAGS}'
        cluster.add_host(node, files[node])
    return files


def allow(cluster, caller):
    cluster.apply("orders", f'{POLICY}[[allow.orders]]\nfrom = ["{caller}"]')


def follow_changes(cluster, hosts, client, count_targets):
    """Removes an instance and adds it again. Run with -s to see how long the client took."""
    for text, count in (("# none", 1), (hosts["b"], 2)):
        started = time.monotonic()
        cluster.set_instances("b", text)
        cluster.processes.wait_until(
            f"{client} has {count} targets", lambda n=count: count_targets() == n
        )
        print(f"{client} followed a change in {time.monotonic() - started:.2f} s")


@pytest.mark.parametrize("mode", ["plain", "connect"])
def test_traefik(cluster, processes, hosts, mode):
    is_connect = json.dumps(mode == "connect")
    allow(cluster, "nobody")
    api = add_api_host(cluster, mode, client_instance("traefik", f"export_key = {is_connect}"))
    port, admin = free_port(), free_port()
    # With this refresh interval, only a watch can bring a change.
    provider = (
        *(f"endpoint.address={LOOPBACK}:{api.port}", "exposedByDefault=false", "watch=true"),
        *("refreshInterval=1h", f"connectAware={is_connect}", f"connectByDefault={is_connect}"),
    )
    processes.start(
        f"traefik-{mode}",
        *("traefik", "--global.checkNewVersion=false", "--global.sendAnonymousUsage=false"),
        f"--entryPoints.web.address={LOOPBACK}:{port}",
        *(f"--entryPoints.traefik.address={LOOPBACK}:{admin}", "--api.insecure=true"),
        "--providers.providersThrottleDuration=100ms",
        *(f"--providers.consulCatalog.{option}" for option in provider),
        port=port,
    )

    def call():
        return fetch(port, headers={"Host": "shop.test"})

    def servers():
        service = json.loads(fetch(admin, "/api/http/services/orders@consulcatalog").text)
        return [server["url"] for server in service["loadBalancer"]["servers"]]

    processes.wait_until("the mesh denies Traefik", lambda: call().status == 403)
    allow(cluster, "traefik")
    for node in hosts:
        processes.wait_until(f"{node} responds", lambda n=node: f'host="{n}"' in call().text)
    assert "traefik" in call().text
    assert all(url.startswith("https:") == (mode == "connect") for url in servers())
    follow_changes(cluster, hosts, f"Traefik ({mode})", lambda: len(servers()))
    processes.kill(f"traefik-{mode}")


def test_prometheus(cluster, processes, hosts):
    allow(cluster, "nobody")
    api, port = add_api_host(cluster, "monitor", client_instance("prometheus")), free_port()
    job = {
        "job_name": "mesh",
        "scrape_interval": "500ms",
        "consul_sd_configs": [{"server": f"{LOOPBACK}:{api.port}", "refresh_interval": "1s"}],
        "relabel_configs": [
            {
                "source_labels": ["__meta_consul_node", "__meta_consul_service_id"],
                "separator": "/",
                "target_label": "instance",
            }
        ],
    }
    config = processes.write("prometheus.yml", json.dumps({"scrape_configs": [job]}))
    listen = f"--web.listen-address={LOOPBACK}:{port}"
    processes.start("prometheus", "prometheus", f"--config.file={config}", listen, port=port)
    processes.wait_until("Prometheus is ready", lambda: fetch(port, "/-/ready").status == 200)

    def query(path, key):
        return json.loads(fetch(port, f"/api/v1/{path}").text)["data"][key]

    def errors():
        return [target["lastError"] for target in query("targets", "activeTargets")]

    processes.wait_until("both scrapes are denied", lambda: sum("403" in e for e in errors()) == 2)
    allow(cluster, "prometheus")
    processes.wait_until("both are scraped", lambda: len(query("query?query=hit", "result")) == 2)
    for sample in query("query?query=hit", "result"):
        assert sample["metric"]["instance"] == f"{sample['metric']['host']}/orders"
        assert "prometheus" in sample["metric"]["by"]
    follow_changes(cluster, hosts, "Prometheus", lambda: len(errors()))
