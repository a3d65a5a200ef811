#!/usr/bin/env python3
"""Measures the mesh between two network namespaces that are far apart, and prints a table.

  responses   the time of a request to nginx: directly, through HAProxy, and through the mesh
  endpoints   the time until a caller in one mesh uses an endpoint that has returned in its peer

Run it as root on an idle machine.
"""

import argparse
import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

import builds
import run as harness

NEAR, FAR = "10.88.0.1", "10.88.0.2"
NGINX, HAPROXY, MESH_HTTP, MESH_TCP = 8080, 8081, 8082, 8083
SIZES = {"1 KiB": 1 << 10, "64 KiB": 64 << 10, "256 KiB": 256 << 10, "1 MiB": 1 << 20}
WARM_UP_REQUESTS = 10
UPSTREAMS_PER_INSTANCE = 250
WAIT_SECONDS_MAX = 300
RELAY = Path(__file__).resolve().parents[1] / "compat/apps/wan.py"


def wait_until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"waited in vain until {description}")
        time.sleep(0.1)


class Site:
    """A network namespace with one address. Its programs end when `running` closes."""

    def __init__(self, address: str, pid: int, home: Path, running: ExitStack) -> None:
        self.address, self.pid, self.home, self._running = address, pid, home, running
        self.env = {"PATH": os.environ["PATH"], "HOME": str(home)}
        home.mkdir()

    def write(self, name: str, text: str) -> Path:
        path = self.home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def run(self, *command: object, check: bool = True) -> bool:
        done = subprocess.run(self._inside(command), env=self.env, capture_output=True, text=True)
        if check and done.returncode != 0:
            sys.exit(f"{' '.join(map(str, command))} failed: {done.stdout}{done.stderr}")
        return done.returncode == 0

    def start(self, name: str, *command: object) -> None:
        with open(self.home / f"{name}.log", "wb") as log:
            process = subprocess.Popen(self._inside(command), env=self.env, stdout=log, stderr=log)
        self._running.enter_context(process)
        self._running.callback(process.terminate)

    def _inside(self, command: tuple[object, ...]) -> list[str]:
        return ["nsenter", f"--net=/proc/{self.pid}/ns/net", *map(str, command)]


@contextmanager
def connected_sites(args: argparse.Namespace) -> Iterator[tuple[Site, Site]]:
    """Returns the namespace of this process, and a distant one that runs nginx."""
    with ExitStack() as running:
        home = Path(running.enter_context(tempfile.TemporaryDirectory()))
        home.chmod(0o755)
        command = ("unshare", "--net", "sh", "-c", "echo && exec cat")
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        running.enter_context(holder).stdout.readline()
        near = Site(NEAR, os.getpid(), home / "near", running)
        far = Site(FAR, holder.pid, home / "far", running)
        ends = (near.pid, "wan", far.pid, "wan")
        near.start(
            "relay", "nice", "-n", -10, sys.executable, RELAY, args.round_trip_ms / 2000, *ends
        )
        wait_until("the link exists", (near.home / "relay.log").read_text)
        for site, other in ((near, FAR), (far, NEAR)):
            site.run("sysctl", f"net.ipv4.tcp_slow_start_after_idle={args.slow_start_after_idle}")
            site.run("ip", "link", "set", "lo", "up")
            site.run("ip", "link", "set", "wan", "txqueuelen", 10_000, "up")
            site.run("ip", "address", "add", site.address, "dev", "wan")
            site.run("ip", "route", "add", other, "dev", "wan", "congctl", args.congestion)
        start_nginx(far)
        yield near, far


def start_nginx(site: Site) -> None:
    for size in SIZES.values():
        site.write(f"www/{size}", "x" * size)
    server = f"listen {NGINX}; root {site.home}/www; keepalive_timeout 1h;"
    config = f"""
        daemon off;
        pid {site.home}/nginx.pid;
        events {{}}
        http {{ access_log off; server {{ {server} }} }}
    """
    site.start("nginx", "nginx", "-e", "stderr", "-c", site.write("nginx.conf", config))


def start_haproxy(near: Site, far: Site) -> None:
    """Starts a pair with HTTP/1.1 over mTLS between them, and reused connections."""
    harness.certs()
    verified = f"ca-file {harness.CERTS}/ca.pem verify required"
    client = f"ssl crt {harness.CERTS}/client.both.pem {verified} verifyhost backend.mesh.test"
    server = f"ssl crt {harness.CERTS}/server.both.pem {verified}"
    hops = (
        (near, f"127.0.0.1:{HAPROXY}", f"{FAR}:{HAPROXY} {client}"),
        (far, f"{FAR}:{HAPROXY} {server}", f"127.0.0.1:{NGINX}"),
    )
    for site, listen, upstream in hops:
        config = f"""
            global
              nbthread 1
              maxconn 100
              ssl-default-bind-ciphersuites TLS_AES_128_GCM_SHA256
              ssl-default-bind-options ssl-min-ver TLSv1.3
            listen hop
              mode http
              timeout connect 5s
              timeout client 1h
              timeout server 1h
              http-reuse always
              bind {listen}
              server next {upstream} pool-purge-delay 1h
        """
        path = site.write("haproxy.cfg", config.rstrip() + "\n")
        site.start("haproxy", "haproxy", "-db", "-f", path)


class Mesh:
    """A mesh with one control server at `site`."""

    def __init__(self, binaries: Path, site: Site) -> None:
        self.binaries, self.site = binaries, site
        self.api, raft, home = f"{site.address}:7300", f"{site.address}:7301", site.home
        site.env |= {"MESH_ADDR": self.api, "MESH_TOKEN_FILE": str(home / "admin.token")}
        self.run(
            *("init", "--config", home / "meshd.toml", "--name", "ctl-1"),
            *("--data-dir", home / "server", "--kek-file", home / "kek"),
            *("--token-out", home / "admin.token", "--api", self.api, "--api-address", self.api),
            *("--raft", raft, "--raft-address", raft),
        )
        site.start("meshd", binaries / "meshd", "--config", home / "meshd.toml")
        wait_until("the server leads", lambda: self.run("get", "--consistent", check=False))

    def run(self, *words: object, check: bool = True) -> bool:
        return self.site.run(self.binaries / "mesh", *words, "--timeout", "120s", check=check)

    def apply(self, policy: str) -> None:
        self.run("apply", "--yes", self.site.write("policy.toml", policy))

    def add_host(self, site: Site, instances: str) -> None:
        node, home = site.home.name, site.home
        self.run("token", "create", "--node", node, "--service", "*", "--out", home / "join.token")
        config = f"""
            node = "{node}"
            servers = ["{self.api}"]
            token_file = "{home}/join.token"
            data_dir = "{home}/agent"
            services_dir = "{site.write("services.d/all.toml", instances).parent}"
            socket = "{home}/agent.sock"
            address = "{site.address}"
            inbound = "{site.address}:7443"
            http = "127.0.0.1:{MESH_HTTP}"
            intercept = ""
            dns = ""
            workers = 1
        """
        path = site.write("agent.toml", config)
        site.start("agent", self.binaries / "mesh-agent", "--config", path)


def servers(names: list[str]) -> str:
    return "".join(f'[instance.{name}]\nservice = "{name}"\nport = {NGINX}\n' for name in names)


def caller(number: int, upstreams: str) -> str:
    keys = f'service = "web"\nport = 1\nuser = "root"\nupstreams = {upstreams}\n'
    return f"[instance.web-{number}]\n{keys}"


def exposed(name: str, protocol: str, to: str) -> str:
    return f'[service.{name}]\nprotocol = "{protocol}"\n[[allow.{name}]]\nfrom = ["{to}"]\n'


def fetch(connection: HTTPConnection, service: str, size: int) -> float | None:
    """Returns the seconds until the last byte of the response, or None if the request failed."""
    start = time.monotonic()
    try:
        connection.request("GET", f"/{size}", headers={"Host": f"{service}.mesh"})
        response = connection.getresponse()
        is_complete = len(response.read()) == size and response.status == 200
    except ConnectionError:
        connection.close()
        return None
    return time.monotonic() - start if is_complete else None


def summary(seconds: list[float]) -> str:
    return f"{median(seconds) * 1e3:.0f} ({min(seconds) * 1e3:.0f}-{max(seconds) * 1e3:.0f})"


def measure_responses(near: Site, far: Site, args: argparse.Namespace) -> None:
    start_haproxy(near, far)
    mesh = Mesh(args.binaries, near)
    mesh.apply(exposed("pages", "http", "web") + exposed("bytes", "tcp", "web"))
    mesh.add_host(far, servers(["pages", "bytes"]))
    stream = f'{{ service = "bytes", listen = "127.0.0.1:{MESH_TCP}" }}'
    mesh.add_host(near, caller(0, f'["pages", {stream}]'))
    paths = {
        "direct": HTTPConnection(FAR, NGINX, timeout=60),
        "HAProxy": HTTPConnection("127.0.0.1", HAPROXY, timeout=60),
        "mesh, http": HTTPConnection("127.0.0.1", MESH_HTTP, timeout=60),
        "mesh, tcp": HTTPConnection("127.0.0.1", MESH_TCP, timeout=60),
    }
    for name, connection in paths.items():
        wait_until(f"{name} works", lambda one=connection: fetch(one, "pages", SIZES["1 KiB"]))
        for _ in range(WARM_UP_REQUESTS):
            fetch(connection, "pages", SIZES["1 MiB"])
    times = defaultdict(list)
    for _ in range(args.rounds):
        for name, connection in paths.items():
            for size in SIZES.values():
                seconds = fetch(connection, "pages", size)
                times[name, size].append(seconds or sys.exit(f"a request failed: {name}"))

    print(f"| Response | {' | '.join(paths)} | http / direct | tcp / direct |\n|---|{'--:|' * 6}")
    for label, size in SIZES.items():
        cells = [summary(times[name, size]) for name in paths]
        for name in ("mesh, http", "mesh, tcp"):
            cells.append(f"{median(times[name, size]) / median(times['direct', size]):.2f}")
        print(f"| {label} | {' | '.join(cells)} |")


def set_maintenance(site: Site, instance: str, reason: str | None) -> None:
    """Does what `mesh service maintenance` does, without the time that a process needs to start."""
    with socket.socket(socket.AF_UNIX) as agent:
        agent.connect(str(site.home / "agent.sock"))
        request = {"op": "service_maintenance", "name": instance, "reason": reason}
        agent.sendall(json.dumps(request).encode() + b"\n")
        response = json.loads(agent.makefile().readline())
    if not response["ok"]:
        sys.exit(f"the agent refused maintenance: {response['error']}")


def time_return(site: Site, connection: HTTPConnection, service: str) -> float:
    """Returns the seconds from the end of maintenance to the start of the first good request."""
    size = SIZES["1 KiB"]
    wait_until(f"{service} works", lambda: fetch(connection, service, size))
    set_maintenance(site, service, "benchmark")
    wait_until(f"{service} is out", lambda: not fetch(connection, service, size))
    # Lets that change arrive, and avoids a fixed phase to the servers' timers.
    time.sleep(random.uniform(2, 3))
    start = time.monotonic()
    set_maintenance(site, service, None)
    while (elapsed := time.monotonic() - start) < WAIT_SECONDS_MAX:
        if fetch(connection, service, size):
            return elapsed
        time.sleep(0.01)
    sys.exit(f"{service} did not return")


def measure_endpoints(near: Site, far: Site, args: argparse.Namespace) -> None:
    west, east = Mesh(args.binaries, near), Mesh(args.binaries, far)
    east.run("peer", "token", "west", "--out", far.home / "peer.token")
    west.run("peer", "join", "east", "--file", far.home / "peer.token")
    names = [f"svc-{number}" for number in range(args.services)]
    exports = "".join(exposed(name, "http", "web@west") for name in names)
    east.apply(f'[peer.west]\nexport = ["svc-*"]\n{exports}')
    west.apply("".join(f'[service.{n}]\nimport = "{n}@east"\nprotocol = "http"\n' for n in names))
    east.add_host(far, servers(names))
    batches = (
        caller(first, json.dumps(names[first : first + UPSTREAMS_PER_INSTANCE]))
        for first in range(0, len(names), UPSTREAMS_PER_INSTANCE)
    )
    west.add_host(near, "".join(batches))
    connection = HTTPConnection("127.0.0.1", MESH_HTTP, timeout=60)
    sample = random.choices(names, k=args.rounds)
    for name in (*sample, max(names)):
        wait_until(f"{name} works", lambda one=name: fetch(connection, one, SIZES["1 KiB"]))
    times = [time_return(far, connection, name) for name in sample]
    print("| Exported services | Endpoint change, ms |\n|--:|--:|")
    print(f"| {args.services:,} | {summary(times)} |")


def main() -> None:
    tests = {"responses": measure_responses, "endpoints": measure_endpoints}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("test", choices=tests)
    parser.add_argument("binaries", type=Path, help="the directory with mesh, meshd and mesh-agent")
    parser.add_argument("--round-trip-ms", type=float, default=100)
    parser.add_argument("--rounds", type=int, default=21)
    parser.add_argument("--services", type=int, default=1000, help="for the test `endpoints`")
    parser.add_argument("--congestion", default="cubic", help="the congestion control of the link")
    idle = "the paths take turns, so with 1 each round starts with a small congestion window"
    parser.add_argument("--slow-start-after-idle", type=int, choices=(0, 1), default=0, help=idle)
    args = parser.parse_args()
    args.binaries = args.binaries.resolve()
    for name in ("meshd", "mesh-agent"):
        builds.require_optimized_binary(args.binaries / name)
    if not os.environ.get("MB_ISOLATED"):
        isolated = ["unshare", "--net", sys.executable, *sys.argv]
        os.execvpe("unshare", isolated, os.environ | {"MB_ISOLATED": "1"})
    with connected_sites(args) as (near, far):
        tests[args.test](near, far, args)


if __name__ == "__main__":
    main()
