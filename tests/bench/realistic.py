"""Workloads as applications send them, with h2load as the client and nginx as the backend."""

import base64
import json
import random
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple


class Workload(NamedTuple):
    label: str
    # The adapter's port: "http" or "h2".
    port: str
    response_kib: int
    request_kib: int = 0
    cookie_bytes: int = 200


WORKLOADS = {
    "real_get": Workload("HTTP/1.1 GET, 1 KiB", "http", 1),
    "real_cookie": Workload("HTTP/1.1 GET, 1 KiB, 4 KiB cookie", "http", 1, cookie_bytes=4096),
    "real_post": Workload("HTTP/1.1 POST of 2 KiB", "http", 1, request_kib=2),
    "real_16k": Workload("HTTP/1.1 GET, 16 KiB", "http", 16),
    "real_256k": Workload("HTTP/1.1 GET, 256 KiB", "http", 256),
    "real_h2_get": Workload("HTTP/2 GET, 1 KiB", "h2", 1),
    "real_h2_post": Workload("HTTP/2 POST of 2 KiB", "h2", 1, request_kib=2),
    "real_h2_16k": Workload("HTTP/2 GET, 16 KiB", "h2", 16),
}
CONCURRENCY = {"http": ["--h1", "-c64"], "h2": ["-c4", "-m32"]}
IN_FLIGHT = {"http": 64, "h2": 128}
PROBE_REQUESTS = 256
SUMMARY = re.compile(
    r"(?P<done>\d+) done,.* (?P<errored>\d+) errored.*\n"
    r".* (?P<s3>\d+) 3xx, (?P<s4>\d+) 4xx, (?P<s5>\d+) 5xx\n"
    r"traffic: \S+ \((?P<bytes>\d+)\) total.* \((?P<body_bytes>\d+)\) data"
)
FILES = Path(__file__).resolve().parent / "state/backend"


def prepare_backend(http: str, h2: str) -> list[str]:
    """Writes the bodies and nginx's configuration, and returns the command that starts it."""
    FILES.mkdir(parents=True, exist_ok=True)
    for workload in WORKLOADS.values():
        for kib in filter(None, (workload.request_kib, workload.response_kib)):
            (FILES / f"{kib}k").write_text(json.dumps({"data": _token(kib * 1024 - 12)}))
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    (FILES / "nginx.conf").write_text(
        f"""
        daemon off;
        master_process off;
        pid nginx.pid;
        events {{ worker_connections 8192; }}
        http {{
            access_log off;
            {" ".join(f"{kind}_temp_path {kind};" for kind in kinds)}
            keepalive_requests 1000000000;
            keepalive_timeout 1h;
            open_file_cache max=16;
            default_type application/json;
            add_header cache-control "private, max-age=0";
            add_header vary accept-encoding;
            server {{
                listen {http};
                listen {h2} http2;
                location / {{ return 200; }}
                location /api/v2/orders/ {{ alias "{FILES}/"; }}
                # Mirroring makes nginx read the whole request body before it responds.
                # `return` and `try_files` would run before that, but the 405 for a file runs after.
                location /api/v2/checkout/ {{
                    alias "{FILES}/";
                    mirror /;
                    error_page 405 = @created;
                }}
                location @created {{ return 201 '{(FILES / "1k").read_text()}'; }}
            }}
        }}
        """
    )
    return ["nginx", "-e", "stderr", "-p", str(FILES), "-c", "nginx.conf"]


def client_command(workload: Workload, port: str, host: str) -> list[str]:
    headers = {
        ":authority": host,
        "user-agent": "shop-web/4.12.1 (linux; x86_64) python-requests/2.32.3",
        "accept": "application/json, text/plain, */*",
        "accept-encoding": "gzip, deflate, br",
        "accept-language": "en-US,en;q=0.9",
        "authorization": f"Bearer {_token(600)}",
        "cookie": f"theme=dark; session={_token(workload.cookie_bytes - 20)}",
        "cache-control": "no-cache",
        "referer": "https://shop.example.com/account/orders",
        "traceparent": "00-7d1c94be52a04f3e8b6d20c9f1a35e78-3c5e81f20b9d47a6-00",
        "x-request-id": "5f0c2a9e-8d41-4b7a-9c33-61e2d7a4b8f0",
        "x-tenant": "acme",
    }
    command = ["h2load", *CONCURRENCY[workload.port]]
    path = "orders"
    if workload.request_kib:
        headers["content-type"] = "application/json"
        command += ["--data", str(FILES / f"{workload.request_kib}k")]
        path = "checkout"
    command += [f"--header={name}: {value}" for name, value in headers.items()]
    return [*command, f"http://127.0.0.1:{port}/api/v2/{path}/{workload.response_kib}k?page=2"]


def measure(
    workload: Workload,
    command: list[str],
    warmup: float,
    seconds: float,
    requests: int | None,
    proxy_cpu: Callable[[], float],
) -> dict[str, Any]:
    """Sends `requests`, or else load for `seconds`. Returns a record of run.py without latency.

    A probe with a fixed number of requests precedes a timed run. It checks that every body arrives
    in full, and lasts until a peer has made the handshakes that it needs for this concurrency.
    """
    response_bytes = workload.response_kib * 1024
    if not requests:
        probe = measure(workload, command, 0, seconds, PROBE_REQUESTS, proxy_cpu)
        if "failed" in probe:
            return probe
        if workload.port == "http":
            # Includes the headers, with a margin for those that vary in length.
            response_bytes = int(probe["bytes"] / PROBE_REQUESTS * 0.99)
    limits = [f"--warm-up-time={warmup * 1000:.0f}ms", f"--duration={seconds * 1000:.0f}ms"]
    if requests:
        limits = [f"--requests={requests}"]
    command = ["timeout", str(warmup + seconds + 60), *command, *limits]
    output, start, end = "", proxy_cpu(), None
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as client:
        for line in client.stdout or ():
            output += line
            if line.startswith("Main benchmark duration is started"):
                start = proxy_cpu()
            elif line.startswith("Main benchmark duration is over"):
                end = proxy_cpu()
    cpu = (end or proxy_cpu()) - start
    found = SUMMARY.search(output)
    if not found:
        return {"failed": output[-1000:]}
    # h2load ignores a status line without a reason phrase, which HAProxy sends after an HTTP/2 hop,
    # and counts the request as failed. Error pages are smaller than any expected body.
    non2xx = sum(int(found[name]) for name in ("s3", "s4", "s5"))
    ok = int(found["done"]) - int(found["errored"]) - non2xx
    if requests:
        is_complete = ok == requests and int(found["body_bytes"]) == ok * response_bytes
    else:
        # h2load's body count includes the warm-up, but its total does not.
        is_complete = int(found["bytes"]) >= (ok - IN_FLIGHT[workload.port]) * response_bytes
    if ok <= 0 or not is_complete:
        return {"failed": output[-1000:]}
    return {
        "ok": ok,
        "bytes": int(found["bytes"]),
        "errors": int(found["errored"]),
        "non2xx": non2xx,
        "rps": ok / seconds,
        "rps_core": ok / cpu if cpu else None,
        "cpu_100k": cpu / ok * 1e5,
        **dict.fromkeys(("p50", "p90", "p99", "sw_req")),
    }


def _token(length: int) -> str:
    return base64.urlsafe_b64encode(random.Random(length).randbytes(length)).decode()[:length]
