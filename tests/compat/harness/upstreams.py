"""A calling service, and requests on its upstream ports."""

import json
from contextlib import closing, suppress
from http.client import HTTPConnection
from typing import Any

import grpc

from harness.curl import Reply
from harness.processes import LOOPBACK, Processes, free_port

Headers = dict[str, str]


class Caller:
    def __init__(self, service: str, *upstreams: str) -> None:
        self.ports = {name: free_port() for name in upstreams}
        entries = ", ".join(
            f'{{ service = "{name}", listen = "{LOOPBACK}:{port}" }}'
            for name, port in self.ports.items()
        )
        self.instance = f'[instance.{service}]\nservice = "{service}"\nupstreams = [{entries}]\n'

    def connect(self, service: str) -> HTTPConnection:
        return HTTPConnection(LOOPBACK, self.ports[service], timeout=60)

    def call(
        self, service: str, path: str = "/", headers: Headers | None = None, body: str | None = None
    ) -> Reply:
        with closing(self.connect(service)) as connection:
            connection.request("POST" if body else "GET", path, body, headers or {})
            response = connection.getresponse()
            return Reply(response.status, "1.1", dict(response.headers), response.read().decode())

    def call_grpc(self, service: str, headers: Headers) -> Any:
        """Returns the metadata that apps/grpc_server.py received, or the status of the failure."""
        options = [("grpc.enable_http_proxy", 0)]
        with grpc.insecure_channel(f"{LOOPBACK}:{self.ports[service]}", options) as channel:
            method = channel.unary_unary("/Test/Metadata")
            try:
                return json.loads(method(b"{}", timeout=60, metadata=tuple(headers.items())))
            except grpc.RpcError as error:
                return error.code()

    def wait_for(
        self, processes: Processes, status: int, service: str, headers: Headers | None = None
    ) -> None:
        def responds() -> bool:
            with suppress(ConnectionError):
                return self.call(service, "/", headers).status == status
            return False

        processes.wait_until(f"{service} responds with {status}", responds)
