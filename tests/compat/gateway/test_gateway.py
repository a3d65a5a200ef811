"""A gateway with curl, h2load, grpcio, websockets and OpenSSL as its clients."""

import json
import socket
import ssl
import threading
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
rewrite = {{ path_prefix = "/v2" }}
to = [{{ service = "orders" }}]

[[site.shop.route]]
match = {{ path_prefix = "/old" }}
redirect = {{ host = "other.test" }}
headers.response.add = {{ x-site = "shop" }}

[[site.shop.route]]
match = {{ path_prefix = "/late" }}
timeout = "10ms"
fault.delay.time = "1s"
headers.response.add = {{ x-site = "shop" }}

[[site.shop.route]]
match = {{ path_prefix = "/v2" }}
headers.request.set.authorization = {{ secret = "key", prefix = "Bearer " }}
to = [{{ service = "orders", subset = "blue" }}]

[site]
fragile = {{ gateway = "edge", hosts = ["fragile.test"], tls = false, to = "fragile" }}
plain = {{ gateway = "edge", hosts = ["*.plain.test"], tls = false, to = "shop" }}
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
orders.subset.blue.meta = {{ color = "blue" }}
fragile = {{ protocol = "http", circuit = {{ open_at = "50%", open_for = "1m" }} }}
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
    for service in ("shop", "orders", "chat", "rpc", "vault", "raw", "fragile")
)


@pytest.fixture(scope="module", autouse=True)
def ports(cluster, processes, application):
    ports = {
        name: start_python(processes, "reflect") for name in ("orders", "hr", "raw", "fragile")
    }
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
    cluster.mesh("secret", "set", "key", "--for", "edge", "--file", processes.write("key", "k1"))
    cluster.apply("sites", POLICY)
    meta = 'meta = { color = "blue" }\n'
    cluster.add_host("apps", "".join(instance(*pair) + meta for pair in ports.items()))
    cluster.add_gateway(
        "gw",
        f'tcp = ["127.0.0.1:{TCP_PORT}"]\nproxy_protocol_from = ["{BALANCER}"]\n'
        f"max_connections_per_client = {PER_CLIENT}",
    )
    for url in ("https://shop.test/", "https://shop.test/api", "https://vault.test/"):
        wait_for_status(cluster, "gw", url, 200)
    wait_for_status(cluster, "gw", "https://chat.test/", 426)
    wait_for_status(cluster, "gw", "https://private.test/", 403)
    call = ("https://rpc.test/", "-HContent-Type: application/grpc", "-XPOST")
    processes.wait_until(
        "rpc is up", lambda: "mesh-error" not in curl(cluster, "gw", *call).headers
    )
    fetch = ("curl", "--silent", f"http://127.0.0.1:{TCP_PORT}/")
    processes.wait_until("raw is up", lambda: processes.run(*fetch, check=False).returncode == 0)
    return ports


def dial(cluster, source="127.0.0.1"):
    return socket.create_connection((cluster.addresses["gw"], cluster.https), 60, (source, 0))


def trust(cluster):
    return ssl.create_default_context(cafile=cluster.authority.certificate)


def dial_tls(cluster, source="127.0.0.1"):
    return trust(cluster).wrap_socket(dial(cluster, source), server_hostname="shop.test")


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
    forged += ["--http1.1", "-HConnection: x-forwarded-for"]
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


def test_site_route_with_a_subset_and_a_secret_header(cluster, ports):
    seen = curl(cluster, "gw", "https://shop.test/v2/moved", "-HAuthorization: forged").json()
    assert (seen["port"], seen["headers"]["authorization"]) == (ports["orders"], "Bearer k1")


def test_site_route_responds_itself(cluster):
    headers = curl(cluster, "gw", "https://shop.test/old").headers
    assert (headers["location"], headers["x-site"]) == ("https://other.test/old", "shop")
    reply = curl(cluster, "gw", "https://shop.test/late")
    assert (reply.status, reply.headers["x-site"]) == (504, "shop")


@pytest.mark.parametrize("version", ["--http1.1", "--http2-prior-knowledge"])
def test_plaintext_site_with_a_wildcard(cluster, version):
    seen = curl(cluster, "gw", "http://a.plain.test/", version).json()
    assert seen["headers"]["x-forwarded-proto"] == "http"
    assert curl(cluster, "gw", "http://a.b.plain.test/", version).status == 404


def test_connect_is_rejected(cluster):
    with dial_tls(cluster) as tls:
        tls.sendall(b"CONNECT raw.mesh:80 HTTP/1.1\r\nHost: raw.mesh:80\r\n\r\n")
        assert tls.makefile("rb").read().startswith(b"HTTP/1.1 400")


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_session_resumption(cluster, version):
    client, session = trust(cluster), None
    client.maximum_version = version
    for is_resumed in (False, True):
        with client.wrap_socket(dial(cluster), server_hostname="shop.test", session=session) as tls:
            assert get(tls).startswith(b"HTTP/1.1 200")
            assert tls.session_reused == is_resumed
            session = tls.session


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
    assert (reply.status, reply.text) == (403, "403 Forbidden\n")
    assert [name for name in reply.headers if "mesh" in name] == ["mesh-error"]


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


def test_proxy_protocol_version_2_in_one_packet_with_the_request(cluster):
    client = socket.inet_pton(socket.AF_INET6, "2001:db8::7")
    header = b"\r\n\r\n\0\r\nQUIT\n\x21\x21\0\x24" + client + bytes(20)
    address = (cluster.addresses["gw"], cluster.http)
    with socket.create_connection(address, 60, (BALANCER, 0)) as connection:
        connection.sendall(header + b"GET / HTTP/1.0\r\nHost: a.plain.test\r\n\r\n")
        assert b'"x-forwarded-for": "2001:db8::7"' in connection.makefile("rb").read()


def test_new_client_rule_ends_an_open_stream(cluster):
    with dial_tls(cluster, "127.0.2.9") as tls:
        tls.sendall(b"GET /stream HTTP/1.1\r\nHost: shop.test\r\n\r\n")
        assert tls.recv(1000).startswith(b"HTTP/1.1 200")
        cluster.apply("sites", POLICY.replace(BLOCKED, f'{BLOCKED}", "127.0.2.9'))
        with suppress(ConnectionError, ssl.SSLError):
            cluster.processes.wait_until("the stream ends", lambda: not tls.recv(65536))


def test_rules_and_rate_limits_by_client_address(cluster):
    assert curl(cluster, "gw", "https://shop.test/", "--interface", BLOCKED).status == 403
    for source in ("127.0.2.1", "127.0.2.2"):
        request = ("https://limited.test/", "--interface", source)
        assert [curl(cluster, "gw", *request).status for _ in range(4)] == [200, 200, 200, 429]


def test_broken_uploads_do_not_open_the_circuit(cluster):
    wait_for_status(cluster, "gw", "http://fragile.test/", 200)
    head = b"POST / HTTP/1.1\r\nHost: fragile.test\r\n"
    for rest in (b"Transfer-Encoding: chunked\r\n\r\nzz\r\n", b"Content-Length: 9\r\n\r\nx") * 30:
        with socket.create_connection((cluster.addresses["gw"], cluster.http), 60) as connection:
            connection.sendall(head + rest)
            connection.shutdown(socket.SHUT_WR)
            with suppress(ConnectionError):
                assert b"circuit_open" not in connection.makefile("rb").read()
        time.sleep(0.02)
    assert curl(cluster, "gw", "http://fragile.test/").status == 200


def test_ipv4_client_of_a_dual_stack_listener(cluster):
    port = free_port()
    keys = f'[instance.edge]\nservice = "edge"\ngateway.https = "[::]:{port}"\n'
    address = (cluster.add_host("dual", keys), port)

    def get_from(source):
        with suppress(OSError), socket.create_connection(address, 60, (source, 0)) as connection:
            return get(trust(cluster).wrap_socket(connection, server_hostname="shop.test"))
        return b""

    expected = b'"x-forwarded-for": "127.0.2.3"'
    cluster.processes.wait_until("the gateway serves", lambda: expected in get_from("127.0.2.3"))
    assert b"client_denied" in get_from(BLOCKED)


def test_oversized_headers_are_rejected(cluster):
    header = f"-Hx-large: {'x' * 70_000}"
    assert curl(cluster, "gw", "https://shop.test/", "--http1.1", header).status == 431


def test_one_client_cannot_take_all_connections(cluster):
    source = ("--interface", "127.0.3.1")
    with ExitStack() as held:
        for _ in range(PER_CLIENT):
            tls = dial_tls(cluster, source[1])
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
                tls = dial_tls(cluster, source)
                tls.sendall(b"GET / HTTP/1.1\r\nx-slow: " + b"x" * 8000)
                held.append(stack.enter_context(tls))
            assert curl(cluster, "gw", "https://shop.test/").status == 200
            for connection in held:
                with suppress(ConnectionError, ssl.SSLError):
                    connection.makefile("rb").read()
        return int(Path(f"/proc/{cluster.processes.pid('gw')}/statm").read_text().split()[1]) / 256

    sizes = [resident_mib_after_flood(number) for number in range(1, 5)]
    assert sizes[-1] < sizes[0] + 16


@pytest.mark.slow
def test_stalled_uploads_and_downloads_are_closed(cluster):
    head = b"POST / HTTP/1.1\r\nHost: shop.test\r\nContent-Length: 20000000\r\n\r\n"
    with dial_tls(cluster) as writer, dial_tls(cluster, "127.0.3.2") as reader:
        reader.sendall(head + b"x" * 20_000_000)
        writer.sendall(head + b"x")
        writer.settimeout(180)
        assert writer.recv(1000).startswith(b"HTTP/1.1 408")
        cluster.processes.wait_until(
            "the gateway drops the reader",
            lambda: not cluster.processes.run("ss", "-Htn", "dst", "127.0.3.2").stdout,
        )


def test_certificate_and_policy_change_under_load(cluster):
    with ThreadPoolExecutor() as threads:
        load = threads.submit(h2load, cluster, "-n400", "-c4", "-m4", "--rps=40")
        certificate = cluster.set_certificate("cert", *HOSTS)
        cluster.apply("sites", POLICY.replace('"3/h"', '"4/h"'))
        assert "400 2xx" in load.result()
    with dial_tls(cluster) as tls:
        assert tls.getpeercert(True) == ssl.PEM_cert_to_DER_cert(certificate.read_text())


@pytest.mark.usefixtures("service_manager")
def test_hot_restart_under_load(cluster):
    node, done = "restarted", threading.Event()
    address = (cluster.add_gateway(node), cluster.https)
    wait_for_status(cluster, node, "https://shop.test/", 200)
    wait_for_status(cluster, node, "https://chat.test/", 426)

    def load(version):
        """Sends batches of requests that share a connection. curl fails if any of them does."""
        is_last = False
        while not is_last:
            is_last = done.is_set()
            cluster.processes.run(
                *("curl", "-sS", "--fail", "--fail-early", version, "--data", "order"),
                *("--cacert", cluster.authority.certificate),
                *("--connect-to", "::{}:{}".format(*address), "https://shop.test/[1-20]"),
            )

    chat = connect("wss://chat.test/", sock=socket.create_connection(address), ssl=trust(cluster))
    with chat, ThreadPoolExecutor() as threads:
        clients = [threads.submit(load, version) for version in ("--http1.1", "--http2")]
        try:
            cluster.processes.expect_successor(node)
            cluster.mesh("agent", "reload", "--socket", cluster.home / node / "agent.sock")
        finally:
            done.set()
        for client in clients:
            client.result()
        chat.send("still open")
        assert chat.recv(30) == "still open"
