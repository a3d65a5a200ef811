"""A gateway with curl, h2load, grpcio, websockets and OpenSSL as its clients."""

import json
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import grpc
import pytest
from websockets.sync.client import connect

from harness.cluster import instance
from harness.curl import curl, wait_for_status
from harness.processes import free_port
from harness.servers import start_python

TCP_PORT = free_port()
BALANCER, BLOCKED = "127.0.1.1", "127.0.1.2"
PER_CLIENT = 50
HOSTS = [f"{name}.test" for name in ("shop", "rpc", "chat", "limited", "private")]

POLICY = f"""
[site.shop]
gateway = "edge"
hosts = ["shop.test"]
tls = {{ secret = "cert" }}
to = "shop"
compress = true
deny_clients = ["{BLOCKED}"]

[[site.shop.route]]
match = {{ path_prefix = "/api" }}
rewrite = {{ prefix = "/v2" }}
to = [{{ service = "orders" }}]

[site]
rpc = {{ gateway = "edge", hosts = ["rpc.test"], tls = {{ secret = "cert" }}, to = "rpc" }}
chat = {{ gateway = "edge", hosts = ["chat.test"], tls = {{ secret = "cert" }}, to = "chat" }}
other = {{ gateway = "edge", hosts = ["other.test"], tls = {{ secret = "other" }}, to = "shop" }}
private = {{ gateway = "edge", hosts = ["private.test"], tls = {{ secret = "cert" }}, to = "hr" }}
vault = {{ gateway = "edge", hosts = ["vault.test"], tls = "passthrough", to = "vault" }}
raw = {{ gateway = "edge", port = {TCP_PORT}, to = "raw" }}

[site.limited]
gateway = "edge"
hosts = ["limited.test"]
tls = {{ secret = "cert" }}
to = "shop"
client_rate = "3/h"

[service]
shop = {{ protocol = "http", trusted_proxies = ["edge"] }}
orders.protocol = "http"
hr.protocol = "http"
chat.protocol = "http"
rpc.protocol = "grpc"

[[service.orders.route]]
match = {{ path_prefix = "/v2/moved" }}
to = [{{ service = "shop" }}]

[[deny.shop]]
from = ["edge"]
client = ["203.0.113.0/24"]
""" + "".join(
    f'[[allow.{service}]]\nfrom = ["edge"]\n'
    for service in ("shop", "orders", "chat", "rpc", "vault", "raw")
)


@pytest.fixture(scope="module", autouse=True)
def ports(cluster, processes, application):
    ports = {name: start_python(processes, "reflect") for name in ("orders", "hr", "raw")}
    ports["shop"], ports["vault"] = application, free_port()
    ports["rpc"] = start_python(processes, "grpc_server")
    ports["chat"] = start_python(processes, "websocket_echo")
    certificate, key = cluster.authority.issue("vault.test")
    processes.start(
        *("vault", "openssl", "s_server", "-www", "-cert", certificate, "-key", key),
        *("-accept", f"127.0.0.1:{ports['vault']}"),
        port=ports["vault"],
    )
    cluster.set_certificate("cert", *HOSTS)
    cluster.set_certificate("other", "other.test")
    cluster.apply("sites", POLICY)
    cluster.add_host("apps", "".join(instance(*pair) for pair in ports.items()))
    cluster.add_gateway(
        "gw",
        f'tcp = ["127.0.0.1:{TCP_PORT}"]\nproxy_protocol_from = ["{BALANCER}"]\n'
        f"max_connections_per_client = {PER_CLIENT}",
    )
    for url in ("https://shop.test/", "https://shop.test/api", "https://vault.test/"):
        wait_for_status(cluster, "gw", url, 200)
    wait_for_status(cluster, "gw", "https://chat.test/", 426)
    wait_for_status(cluster, "gw", "https://private.test/", 403)
    return ports


def dial(cluster, source="127.0.0.1"):
    return socket.create_connection((cluster.addresses["gw"], cluster.https), 60, (source, 0))


def trust(cluster):
    return ssl.create_default_context(cafile=cluster.authority.certificate)


def get(connection):
    connection.sendall(b"GET / HTTP/1.1\r\nHost: shop.test\r\nConnection: close\r\n\r\n")
    return connection.makefile("rb").read()


def h2load(cluster, *options):
    target = f"--connect-to={cluster.addresses['gw']}:{cluster.https}"
    return cluster.processes.run("h2load", target, *options, "https://shop.test/").stdout


@pytest.mark.parametrize("tls", ["1.2", "1.3"])
@pytest.mark.parametrize("version", ["1.1", "2"])
def test_protocol_versions(cluster, tls, version):
    options = (f"--tlsv{tls}", "--tls-max", tls, f"--http{version}", "--data", "hello")
    reply = curl(cluster, "gw", "https://shop.test/cart?a=1", *options)
    assert (reply.status, reply.version) == (200, version)
    assert (reply.json()["path"], reply.json()["body"]) == ("/cart?a=1", "hello")


def test_forwarded_headers_describe_the_real_client(cluster):
    names = ("x-forwarded-for", "x-forwarded-proto", "x_forwarded_for", "x-real-ip", "forwarded")
    forged = [f"-H{name}: forged" for name in (*names, "x-mesh-caller", "x-mesh-user", "mesh-user")]
    reply = curl(cluster, "gw", "https://shop.test/", "--interface", "127.0.2.7", *forged)
    headers = reply.json()["headers"]
    assert "forged" not in reply.text
    assert (headers["x-forwarded-for"], headers["x-forwarded-proto"]) == ("127.0.2.7", "https")
    assert headers["host"] == "shop.test"
    assert headers["x-mesh-caller"].endswith("/edge")


def test_routes_of_the_site_and_of_the_destination_both_apply(cluster, ports):
    seen = curl(cluster, "gw", "https://shop.test/api/items").json()
    assert (seen["port"], seen["path"]) == (ports["orders"], "/v2/items")
    assert curl(cluster, "gw", "https://shop.test/api/moved").json()["port"] == ports["shop"]


def test_plain_http_is_redirected(cluster):
    reply = curl(cluster, "gw", "http://shop.test/cart?a=1")
    assert (reply.status, reply.headers["location"]) == (308, "https://shop.test/cart?a=1")


def test_unknown_and_misdirected_names(cluster):
    assert curl(cluster, "gw", "https://unknown.test/", "--insecure").status == 0
    for host, status in (("other.test", 421), ("vault.test", 421), ("orders.mesh", 404)):
        assert curl(cluster, "gw", "https://shop.test/", f"-HHost: {host}").status == status
    assert curl(cluster, "gw", "https://chat.test/", "-HHost: shop.test").status == 200


def test_site_grants_no_access_and_reveals_no_identity(cluster):
    reply = curl(cluster, "gw", "https://private.test/")
    assert reply.status == 403
    assert "spiffe" not in str(reply)


def test_compression(cluster):
    body = "abc" * 20_000
    reply = curl(cluster, "gw", "https://shop.test/", "--compressed", "--data", body)
    assert (reply.headers["content-encoding"], reply.json()["body"]) == ("gzip", body)
    assert "content-encoding" not in curl(cluster, "gw", "https://shop.test/", "-d", body).headers


def test_grpc(cluster):
    credentials = grpc.ssl_channel_credentials(cluster.authority.certificate.read_bytes())
    options = [("grpc.ssl_target_name_override", "rpc.test"), ("grpc.enable_http_proxy", 0)]
    target = f"{cluster.addresses['gw']}:{cluster.https}"
    with grpc.secure_channel(target, credentials, options) as channel:
        fail = channel.unary_stream("/Test/Fail", lambda m: json.dumps(m).encode(), json.loads)
        stream = fail({"messages": [1, 2], "details": "gone", "hint": "x"}, timeout=30)
        assert [next(stream), next(stream)] == [1, 2]
        with pytest.raises(grpc.RpcError) as error:
            next(stream)
        assert (error.value.code(), error.value.details()) == (grpc.StatusCode.NOT_FOUND, "gone")


def test_websocket(cluster):
    with connect("wss://chat.test/", sock=dial(cluster), ssl=trust(cluster)) as chat:
        for message in ("hello", "x" * 500_000):
            chat.send(message)
            assert chat.recv(30) == message


def test_passthrough_with_a_fragmented_client_hello(cluster):
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = trust(cluster).wrap_bio(incoming, outgoing, server_hostname="vault.test")
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    record = outgoing.read()
    with dial(cluster) as connection:
        for start in range(5, len(record), 100):
            fragment = record[start : start + 100]
            connection.sendall(record[:3] + len(fragment).to_bytes(2) + fragment)
            time.sleep(0.01)
        while not client.version():
            assert incoming.write(connection.recv(65536))
            with suppress(ssl.SSLWantReadError):
                client.do_handshake()
    assert client.getpeercert()["subjectAltName"] == (("DNS", "vault.test"),)


def test_tcp_port(ports):
    with socket.create_connection(("127.0.0.1", TCP_PORT), 30) as connection:
        assert f'"port": {ports["raw"]}'.encode() in get(connection)


def test_proxy_protocol_is_accepted_from_listed_networks_only(cluster):
    def through(source, client):
        with dial(cluster, source) as connection:
            connection.sendall(f"PROXY TCP4 {client} 192.0.2.1 4000 443\r\n".encode())
            with trust(cluster).wrap_socket(connection, server_hostname="shop.test") as tls:
                return get(tls)

    assert b'"x-forwarded-for": "198.51.100.7"' in through(BALANCER, "198.51.100.7")
    assert through(BALANCER, "203.0.113.9").startswith(b"HTTP/1.1 403")
    with pytest.raises(OSError):
        through("127.0.0.1", "198.51.100.7")


def test_rules_and_rate_limits_by_client_address(cluster):
    assert curl(cluster, "gw", "https://shop.test/", "--interface", BLOCKED).status == 403
    for source in ("127.0.2.1", "127.0.2.2"):
        request = ("https://limited.test/", "--interface", source)
        assert [curl(cluster, "gw", *request).status for _ in range(4)] == [200, 200, 200, 429]


def test_oversized_headers_are_rejected(cluster):
    header = f"-Hx-large: {'x' * 70_000}"
    assert curl(cluster, "gw", "https://shop.test/", "--http1.1", header).status == 431


def test_one_client_cannot_take_all_connections(cluster):
    source = ("--interface", "127.0.3.1")
    with ExitStack() as held:
        for _ in range(PER_CLIENT):
            tls = trust(cluster).wrap_socket(dial(cluster, source[1]), server_hostname="shop.test")
            held.enter_context(tls).sendall(b"GET / HTTP/1.1\r\nHost: shop.test\r\n\r\n")
        assert curl(cluster, "gw", "https://shop.test/", *source).status == 0
        assert curl(cluster, "gw", "https://shop.test/").status == 200
    wait_for_status(cluster, "gw", "https://shop.test/", 200, *source)


@pytest.mark.slow
def test_slow_clients_are_closed_and_memory_stays_flat(cluster):
    def resident_mib_after_flood(number):
        with ExitStack() as stack:
            sources = [f"127.{number}.{at // 200}.{at % 200 + 1}" for at in range(800)]
            held = [stack.enter_context(dial(cluster, source)) for source in sources[:600]]
            for connection in held:
                connection.sendall(b"\x16\x03\x01\x3f\x00\x01\x00\xf0\x00" + bytes(8000))
            for source in sources[600:]:
                tls = trust(cluster).wrap_socket(dial(cluster, source), server_hostname="shop.test")
                tls.sendall(b"GET / HTTP/1.1\r\nx-slow: " + b"x" * 8000)
                held.append(stack.enter_context(tls))
            assert curl(cluster, "gw", "https://shop.test/").status == 200
            for connection in held:
                with suppress(ConnectionError, ssl.SSLError):
                    connection.makefile("rb").read()
        return int(Path(f"/proc/{cluster.processes.pid('gw')}/statm").read_text().split()[1]) / 256

    sizes = [resident_mib_after_flood(number) for number in range(1, 5)]
    assert sizes[-1] < sizes[0] + 16


def test_certificate_and_policy_change_under_load(cluster):
    with ThreadPoolExecutor() as threads:
        load = threads.submit(h2load, cluster, "-n400", "-c4", "-m4", "--rps=40")
        certificate = cluster.set_certificate("cert", *HOSTS)
        cluster.apply("sites", POLICY.replace('"3/h"', '"4/h"'))
        assert "400 2xx" in load.result()
    with trust(cluster).wrap_socket(dial(cluster), server_hostname="shop.test") as tls:
        assert tls.getpeercert(True) == ssl.PEM_cert_to_DER_cert(certificate.read_text())
