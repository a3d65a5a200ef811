"""Requests to a gateway, made with curl."""

import json
from typing import Any, NamedTuple

from harness.cluster import Cluster


class Reply(NamedTuple):
    status: int
    """0 if there was no response."""
    version: str
    headers: dict[str, str]
    text: str

    def json(self) -> Any:
        return json.loads(self.text)


def curl(cluster: Cluster, node: str, url: str, *options: object) -> Reply:
    """Requests `url` from the gateway on `node`, whatever host and port the URL names."""
    port = cluster.https if url.startswith("https:") else cluster.http
    done = cluster.processes.run(
        *("curl", "--silent", "--max-time", 30, "--cacert", cluster.authority.certificate),
        *("--connect-to", f"::{cluster.addresses[node]}:{port}"),
        *("--write-out", "%{stderr}%{http_code} %{http_version} %{header_json}"),
        *options,
        url,
        check=False,
    )
    status, version, headers = done.stderr.split(" ", 2)
    joined = {name.lower(): ", ".join(values) for name, values in json.loads(headers).items()}
    return Reply(int(status), version, joined, done.stdout)


def wait_for_status(cluster: Cluster, node: str, url: str, status: int, *options: object) -> None:
    cluster.processes.wait_until(
        f"{url} responds with {status}", lambda: curl(cluster, node, url, *options).status == status
    )
