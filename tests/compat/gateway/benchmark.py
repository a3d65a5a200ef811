"""Compares TLS termination with nginx, HAProxy and Caddy. See docs/reference/performance.md.

Each proxy has one worker on one core, and forwards to the same nginx. The client and that backend
share another core. Results are per second of the proxy's CPU time.
"""

import json
import os
import re
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path
from statistics import median

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from harness.cluster import instance
from harness.curl import wait_for_status
from harness.processes import free_port
from harness.servers import start_nginx

UNIT = Path(__file__).parents[3] / "systemd/mesh-agent.service"
BUILD_CHECK = Path(__file__).parents[2] / "bench/builds.py"
ROUNDS = 11
WORKLOADS = {
    "HTTP/1.1 requests": (30_000, "--h1", "-c64"),
    "HTTP/2 requests": (30_000, "-c8", "-m8"),
    "Full handshakes": (400, "--h1", "-c400"),
}


@pytest.fixture(autouse=True)
def optimized_build(binaries):
    """Fails for a debug agent."""
    subprocess.run([sys.executable, BUILD_CHECK, binaries / "mesh-agent"], check=True)


def start_nginx_server(processes, name, upstream, server, port):
    config = processes.write(
        f"{name}/nginx.conf",
        f"""
        daemon off; master_process off; pid nginx.pid;
        events {{ worker_connections 4096; }}
        http {{ access_log off; keepalive_requests 1000000; {upstream} server {{ {server} }} }}
        """,
    )
    processes.start(name, "nginx", "-e", "stderr", "-p", config.parent, "-c", config, port=port)


def start_peers(processes, pem, backend):
    ports = {name: free_port() for name in ("nginx", "HAProxy", "Caddy")}
    upstream = f"upstream app {{ server {backend}; keepalive 512; keepalive_requests 1000000; }}"
    server = f"""
        listen 127.0.0.1:{ports["nginx"]} ssl http2;
        ssl_protocols TLSv1.3; ssl_certificate {pem}; ssl_certificate_key {pem};
        location / {{
            proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection "";
            proxy_set_header X-Forwarded-For $remote_addr;
        }}"""
    start_nginx_server(processes, "nginx", upstream, server, ports["nginx"])
    haproxy = f"""global
        nbthread 1
        maxconn 2000
        listen site
        mode http
        option forwardfor
        http-reuse always
        bind 127.0.0.1:{ports["HAProxy"]} ssl crt {pem} alpn h2,http/1.1
        server app {backend}\n"""
    config = processes.write("haproxy.cfg", haproxy)
    processes.start("HAProxy", "haproxy", "-db", "-f", config, port=ports["HAProxy"])
    caddy = f"""{{
            admin off
            auto_https off
        }}
        https://:{ports["Caddy"]} {{
            tls {pem} {pem}
            reverse_proxy {backend} {{
                transport http {{
                    keepalive_idle_conns_per_host 512
                }}
            }}
        }}"""
    processes.write("Caddyfile", caddy)
    processes.start("Caddy", "env", "GOMAXPROCS=1", "caddy", "run", port=ports["Caddy"])
    return {name: f"127.0.0.1:{port}" for name, port in ports.items()}


def start_gateway(cluster, backend):
    """Serves shop.test, and api.test, which needs a JWT. Returns the address and that header."""
    key = rsa.generate_private_key(65537, 2048)
    keys = {"keys": [jwt.algorithms.RSAAlgorithm.to_jwk(key.public_key(), as_dict=True)]}
    port = start_nginx(cluster.processes, f"return 200 '{json.dumps(keys)}';")
    issuer = f"http://127.0.0.1:{port}"
    claims = {"iss": issuer, "aud": "api", "sub": "1", "exp": int(time.time()) + 3600}
    header = f"-Hauthorization: Bearer {jwt.encode(claims, key, 'RS256')}"
    cluster.set_certificate("cert", "shop.test", "api.test")
    policy = f'[issuer.corp]\nurl = "{issuer}"\njwks_url = "{issuer}/keys"\n'
    for name in ("shop", "api"):
        policy += f"""
            [site.{name}]
            gateway = "edge"
            hosts = ["{name}.test"]
            tls = {{ secret = "cert" }}
            to = "{name}"
            [service.{name}]
            protocol = "http"
            trusted_proxies = ["edge"]
            [[allow.{name}]]
            from = ["edge"]
            """
    policy += 'user = ["jwt"]\n[service.api.users]\njwt = { issuer = "corp", audience = "api" }\n'
    cluster.apply("sites", policy)
    [tunables] = re.findall("GLIBC_TUNABLES=(.*)", UNIT.read_text())
    cluster.processes.env["GLIBC_TUNABLES"] = tunables
    address = cluster.add_gateway(
        "mesh",
        "max_connections_per_client = 5000\nmax_handshakes_per_client = 50000",
        others=instance("shop", backend[0]) + instance("api", backend[1]),
    )
    del cluster.processes.env["GLIBC_TUNABLES"]
    for host in ("shop", "api"):
        wait_for_status(cluster, "mesh", f"https://{host}.test/", 200, header)
    return f"{address}:{cluster.https}", header


def measure(processes, name, address, host, requests, *options):
    def cpu_seconds():
        return time.clock_gettime((~processes.pid(name) << 3) | 2)  # clock_getcpuclockid(3)

    before = cpu_seconds()
    command = ("h2load", f"--connect-to={address}", f"-n{requests}", *options, f"https://{host}/")
    assert f"{requests} 2xx" in processes.run(*command).stdout, name
    return requests / (cpu_seconds() - before)


def test_benchmark(cluster, processes):
    client_core, proxy_core = sorted(os.sched_getaffinity(0))[:2]
    os.sched_setaffinity(0, {client_core})
    backend = free_port(), free_port()
    server = "".join(f"listen 127.0.0.1:{port};" for port in backend) + f"return 200 {'x' * 1024};"
    start_nginx_server(processes, "backend", "", server, backend[0])
    pem = processes.write(
        "all.pem", "".join(map(Path.read_text, cluster.authority.issue("shop.test")))
    )
    gateway, header = start_gateway(cluster, backend)
    proxies = {"mesh": gateway} | start_peers(processes, pem, f"127.0.0.1:{backend[0]}")
    for name in proxies:
        processes.run("taskset", "--all-tasks", "-pc", proxy_core, processes.pid(name))
    results = defaultdict(list)
    for _ in range(ROUNDS):
        for workload, load in WORKLOADS.items():
            for name, address in proxies.items():
                results[workload, name].append(
                    measure(processes, name, address, "shop.test", *load)
                )
        for label, host in (("JWT forwarded", "shop.test"), ("JWT verified", "api.test")):
            load = (*WORKLOADS["HTTP/1.1 requests"], header)
            results[label, "mesh"].append(measure(processes, "mesh", gateway, host, *load))
    for (workload, name), rates in results.items():
        print(f"{workload:18} {name:8} {median(rates):8,.0f} ({min(rates):,.0f}-{max(rates):,.0f})")
