"""Pebble, the test CA of Let's Encrypt, a relay that can interfere with it, and a CDN."""

import json
import ssl
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from textwrap import dedent
from threading import Event, Thread

from harness.cluster import Cluster
from harness.curl import curl
from harness.loopback import Handler, Server
from harness.processes import COMMAND_SECONDS, LOOPBACK, free_port


class Pebble:
    """Validates challenges at the cluster's gateway ports, with a DNS server of its own.

    With `bindings`, which maps key IDs to keys, each account needs an external account binding.
    """

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        lifetime_seconds: int,
        bindings: dict[str, str] | None = None,
    ) -> None:
        self.cluster, self.name = cluster, name
        self.port, self._dns_admin, admin, dns = (cluster.next_port() for _ in range(4))
        self.directory = f"https://{LOOPBACK}:{self.port}/dir"
        processes = cluster.processes
        processes.start(
            *(f"{name}-dns", "pebble-challtestsrv", "-http01=", "-https01=", "-tlsalpn01="),
            *("-defaultIPv6=", f"-defaultIPv4={LOOPBACK}", f"-dns01={LOOPBACK}:{dns}"),
            f"-management={LOOPBACK}:{self._dns_admin}",
            port=self._dns_admin,
        )
        certificate, key = cluster.authority.issue(LOOPBACK, "ca.test")
        settings = {
            "listenAddress": f"{LOOPBACK}:{self.port}",
            "managementListenAddress": f"{LOOPBACK}:{admin}",
            "certificate": str(certificate),
            "privateKey": str(key),
            "httpPort": cluster.http,
            "tlsPort": cluster.https,
            "certificateValidityPeriod": lifetime_seconds,
            "externalAccountBindingRequired": bool(bindings),
            "externalAccountMACKeys": bindings or {},
        }
        config = processes.write(f"{name}.json", json.dumps({"pebble": settings}))
        # The variables turn off Pebble's random behavior, except that it still reuses one valid
        # authorization in a hundred. A test must not expect a name to be validated twice.
        processes.start(
            *(name, "env", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0"),
            *("PEBBLE_AUTHZREUSE=0", "pebble", "-config", config, f"-dnsserver={LOOPBACK}:{dns}"),
            port=admin,
        )
        self.root = cluster.home / f"{name}-root.pem"
        processes.run(
            *("curl", "--fail", "--cacert", cluster.authority.certificate, "-o", self.root),
            f"https://{LOOPBACK}:{admin}/roots/0",
        )

    def resolve(self, host: str, node: str) -> None:
        """Points `host` at a node. Any other name has an address without a gateway."""
        record = json.dumps({"host": host, "addresses": [self.cluster.addresses[node]]})
        urls = [f"http://{LOOPBACK}:{self._dns_admin}/{verb}-a" for verb in ("clear", "add")]
        self.cluster.processes.run("curl", "--fail", "--data", record, *urls)

    def write_dns_command(self) -> Path:
        """Returns an `acme_dns_command` for this DNS server. It logs its calls in FILE.calls."""
        script = f"""\
            #!/bin/sh
            echo "$@" >>"$0.calls"
            [ "$1" = present ] && verb=set || verb=clear
            record=$(printf '{{"host": "%s", "value": "%s"}}' "$2" "$3")
            exec curl -sS --fail --data "$record" "http://{LOOPBACK}:{self._dns_admin}/$verb-txt"
            """
        command = self.cluster.processes.write(f"{self.name}-dns-command", dedent(script))
        command.chmod(0o755)
        return command

    def counts(self) -> tuple[int, int]:
        """Returns the numbers of orders and of certificates so far."""
        log = (self.cluster.home / f"{self.name}.log").read_text()
        return log.count("Added order"), log.count("Issued certificate")


class Cdn(Server):
    """Takes plain HTTP at the address of the node "cdn", and uses only HTTPS to reach a gateway."""

    def __init__(self, cluster: Cluster, origin: str) -> None:
        address = cluster.addresses.setdefault("cdn", "127.0.0.200")
        super().__init__(_CdnHandler, address=(address, cluster.http))
        self.cluster, self.origin = cluster, origin
        self.statuses: list[int] = []


class _CdnHandler(Handler):
    server: Cdn

    def do_GET(self) -> None:
        cdn, url = self.server, f"https://{self.headers['host'].partition(':')[0]}{self.path}"
        reply = curl(cdn.cluster, cdn.origin, url, "--cacert", cdn.cluster.authority.certificate)
        cdn.statuses.append(reply.status)
        self.respond(reply.status or 502, {}, reply.text.encode())


class Relay(ThreadingHTTPServer):
    """Adds renewal information (RFC 9773) to Pebble, and can withhold one response."""

    def __init__(self, pebble: Pebble) -> None:
        super().__init__((LOOPBACK, free_port()), _Handler)
        self.pebble = pebble
        self.origin = f"https://{LOOPBACK}:{self.server_port}"
        self.directory = f"{self.origin}/dir"
        self.renews_first_certificate = False
        self.certificate_ids: list[str] = []
        self.withheld_path: str | None = None
        self.withholding, self.released = Event(), Event()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*pebble.cluster.authority.issue(LOOPBACK))
        self.socket = context.wrap_socket(self.socket, server_side=True)
        Thread(target=self.serve_forever, daemon=True).start()

    def server_close(self) -> None:
        self.released.set()
        self.shutdown()
        super().server_close()


class _Handler(BaseHTTPRequestHandler):
    server: Relay

    def do_GET(self) -> None:
        if self.path.startswith("/renewal/"):
            self._suggest_window()
        else:
            self._forward()

    def do_HEAD(self) -> None:
        self._forward()

    def do_POST(self) -> None:
        self._forward()

    def _suggest_window(self) -> None:
        relay = self.server
        relay.certificate_ids.append(self.path)
        is_due = relay.renews_first_certificate and self.path == relay.certificate_ids[0]
        year = 2001 if is_due else 2999
        window = {"start": f"{year}-01-01T00:00:00Z", "end": f"{year}-01-02T00:00:00Z"}
        self._send(200, [("Retry-After", "3600")], json.dumps({"suggestedWindow": window}).encode())

    def _forward(self) -> None:
        relay = self.server
        trust = ssl.create_default_context(cafile=relay.pebble.cluster.authority.certificate)
        upstream = HTTPSConnection(LOOPBACK, relay.pebble.port, context=trust)
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        upstream.request(self.command, self.path, body, dict(self.headers))
        response = upstream.getresponse()
        body = response.read()
        upstream.close()
        if self.path == "/dir":
            directory = json.loads(body) | {"renewalInfo": f"{relay.origin}/renewal"}
            body = json.dumps(directory).encode()
        if relay.withheld_path and self.path.startswith(relay.withheld_path):
            relay.withheld_path = None
            relay.withholding.set()
            relay.released.wait(COMMAND_SECONDS)
        else:
            self._send(response.status, response.getheaders(), body)

    def _send(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
