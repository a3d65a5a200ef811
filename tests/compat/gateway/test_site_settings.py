"""A site's headers, error pages, body limit and client certificates, and external destinations."""

import hashlib
import json
import socket
import ssl
import time
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from h2.connection import H2Connection
from h2.events import ResponseReceived, StreamReset

from harness.certificates import Authority
from harness.client import fetch
from harness.cluster import instance
from harness.curl import curl, wait_for_status
from harness.processes import Processes
from harness.servers import start_python

LIMIT = 4096
BLOCKED = "127.0.1.2"
PAGE = "-Haccept: text/html"
CERTIFICATE = "x-forwarded-client-cert"

POLICY = f"""
[site.shop]
gateway = "edge"
hosts = ["shop.test"]
tls = {{ secret = "cert" }}
to = "shop"
compress = true
deny_clients = ["{BLOCKED}"]
max_body_size = "4KiB"
headers.request = {{ set = {{ x-tier = "site" }}, remove = ["x-debug"] }}
headers.response = {{ set = {{ x-frame-options = "DENY" }}, remove = ["server"] }}
error_pages.403 = "<p>Not for you: {{request_id}}</p>"
error_pages.4xx = "<p>Your fault</p>"
error_pages.5xx = "<p>Back soon</p>"

[[site.shop.route]]
match.path_prefix = "/embed"
headers.request.set.x-tier = "route"
headers.response.set.x-frame-options = "SAMEORIGIN"

[[site.shop.route]]
match.path_prefix = "/old"
redirect.path = "/new"

[[site.shop.route]]
match.path_prefix = "/absent"
to = "absent"

[[site.shop.route]]
match.path_prefix = "/large"
max_body_size = "1MiB"

[site.git]
gateway = "edge"
hosts = ["git.test"]
tls = false
to = "git"
route = [
    {{ match.path = "/robots.txt", respond = {{ status = 200, body = "none" }} }},
    {{ match.path_prefix = "/shop", to = "shop" }},
]

[site]
legacy = {{ gateway = "edge", hosts = ["legacy.test"], tls = false, to = "legacy" }}
kept = {{ gateway = "edge", hosts = ["kept.test"], tls = {{ secret = "cert" }}, to = "kept" }}
barred = {{ gateway = "edge", hosts = ["barred.test"], tls = false, to = "barred" }}

[service.shop]
protocol = "http"
trusted_proxies = ["edge"]
circuit = {{ open_at = "50%", open_for = "1m" }}
outlier = {{ consecutive_local = 2, consecutive_gateway = 2, max_ejected = "100%" }}

[service]
absent.protocol = "http"
git = {{ protocol = "http", path_allows = ["%2F"] }}
legacy.protocol = "http"
kept = {{ protocol = "http", preserve_host = true, trusted_proxies = ["edge"] }}
barred.protocol = "http"

[[deny.shop]]
from = ["edge"]
http = [{{ path = "/secret" }}]
""" + "".join(
    f'[[allow.{service}]]\nfrom = ["edge"]\n'
    for service in ("shop", "absent", "git", "legacy", "kept")
)


@pytest.fixture(scope="module")
def backend(processes):
    return start_python(processes, "journal")


@pytest.fixture(scope="module")
def partners(tmp_path_factory):
    """The CA of the clients' certificates."""
    return Authority(Processes(tmp_path_factory.mktemp("partners")))


@pytest.fixture(scope="module", autouse=True)
def sites(cluster, processes, application, backend, partners):
    cluster.set_certificate("cert", "shop.test", "kept.test", "required.test", "optional.test")
    externals = "".join(
        f'[external.{name}]\nhosts = ["127.0.0.1:{application}"]\n'
        for name in ("legacy", "kept", "barred")
    )
    cluster.apply("sites", POLICY + externals)
    accept_clients(cluster, partners)
    git = instance("git", start_python(processes, "reflect"))
    cluster.add_host("apps", instance("shop", backend) + git)
    cluster.add_gateway("gw")
    for url in ("https://shop.test/", "http://git.test/"):
        wait_for_status(cluster, "gw", url, 200)


def accept_clients(cluster, authority, crl=None):
    policy = ""
    for name in ("required", "optional"):
        policy += f"""
            [site.{name}]
            gateway = "edge"
            hosts = ["{name}.test"]
            tls = {{ secret = "cert" }}
            to = "shop"
            [site.{name}.client_certificates]
            ca = {json.dumps(authority.certificate.read_text())}
            optional = {json.dumps(name == "optional")}
            {f"crl = {json.dumps(crl)}" if crl else ""}
            """
    cluster.apply("clients", policy)


def revocation_list(authority, certificate):
    files = (authority.certificate, certificate)
    issuer, leaf = (x509.load_pem_x509_certificate(file.read_bytes()) for file in files)
    key = serialization.load_pem_private_key(files[0].with_suffix(".key").read_bytes(), None)
    now, day = datetime.now(UTC), timedelta(days=1)
    entry = x509.RevokedCertificateBuilder(leaf.serial_number, now - day).build()
    builder = x509.CertificateRevocationListBuilder(issuer.subject, now - day, now + day)
    builder = builder.add_revoked_certificate(entry).add_extension(x509.CRLNumber(1), False)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def presenting(files):
    return ("--cert", files[0], "--key", files[1])


def connect(cluster, name, files=None, protocol="http/1.1"):
    """Returns a connection that is never opened again."""
    context = ssl.create_default_context(cafile=cluster.authority.certificate)
    context.set_alpn_protocols([protocol])
    if files:
        context.load_cert_chain(*files)
    plain = socket.create_connection((cluster.addresses["gw"], cluster.https), 60)
    connection = HTTPConnection(name)
    connection.sock, connection.auto_open = context.wrap_socket(plain, server_hostname=name), 0
    return closing(connection)


def get(connection, host):
    connection.request("GET", "/", headers={"host": host})
    response = connection.getresponse()
    return response.status, response.read().decode()


def upload(cluster, path, size, *options):
    body = cluster.processes.write("body", "x" * size)
    return curl(cluster, "gw", f"https://shop.test{path}", "--data-binary", f"@{body}", *options)


def failure(reply):
    return reply.status, reply.headers.get("mesh-error")


@pytest.mark.parametrize(
    ("path", "tier", "framing"), [("/", "site", "DENY"), ("/embed", "route", "SAMEORIGIN")]
)
def test_headers_of_a_route_win_over_those_of_the_site(cluster, path, tier, framing):
    reply = curl(cluster, "gw", f"https://shop.test{path}", "-Hx-tier: forged", "-Hx-debug: 1")
    seen = reply.json()["headers"]
    assert (seen["x-tier"], seen.get("x-debug")) == (tier, None)
    assert (reply.headers["x-frame-options"], reply.headers.get("server")) == (framing, None)


def test_responses_of_the_mesh_have_the_headers_of_the_site(cluster):
    replies = [curl(cluster, "gw", f"https://shop.test/{it}") for it in ("old", "secret", "absent")]
    replies.append(curl(cluster, "gw", "https://shop.test/", "--interface", BLOCKED))
    assert [reply.status // 100 for reply in replies] == [3, 4, 5, 4]
    assert [reply.headers.get("x-frame-options") for reply in replies] == ["DENY"] * 4


@pytest.mark.parametrize("version", ["--http1.1", "--http2"])
def test_error_pages_by_status_and_by_class(cluster, version):
    def page(path, *options):
        reply = curl(cluster, "gw", f"https://shop.test{path}", PAGE, version, *options)
        assert reply.headers["content-type"] == "text/html; charset=utf-8"
        return reply.status, reply.text

    request_id = "-Hx-request-id: r-1"
    assert page("/secret", request_id) == (403, "<p>Not for you: r-1</p>")
    assert page("/", request_id, "--interface", BLOCKED) == (403, "<p>Not for you: r-1</p>")
    assert page("/", "--data", "x" * (LIMIT + 1)) == (413, "<p>Your fault</p>")
    assert page("/absent") == (503, "<p>Back soon</p>")
    assert "script" not in page("/secret", "-Hx-request-id: <script>")[1]


def test_error_pages_are_only_for_browsers_and_errors_of_the_mesh(cluster):
    assert curl(cluster, "gw", "https://shop.test/secret").text == "403 Forbidden\n"
    reply = curl(cluster, "gw", "https://shop.test/broken", PAGE)
    assert (reply.status, reply.text) == (500, "the application's own page")


@pytest.mark.parametrize("version", ["--http1.1", "--http2"])
@pytest.mark.parametrize("framing", [(), ("-HTransfer-Encoding: chunked",)], ids=["size", "chunks"])
def test_body_limit(cluster, backend, version, framing):
    assert len(upload(cluster, "/", LIMIT, version, *framing).json()["body"]) == LIMIT
    refused = f"/refused{version}/{len(framing)}"
    for size in (LIMIT + 1, 50_000):
        reply = upload(cluster, refused, size, version, *framing)
        assert failure(reply) == (413, "body_too_large")
    assert len(upload(cluster, "/large", 50_000, version, *framing).json()["body"]) == 50_000
    assert refused not in fetch(backend, "/journal").text


def test_client_that_asks_first_never_sends_a_large_body(cluster):
    with connect(cluster, "shop.test") as connection:
        head = "POST / HTTP/1.1\r\nHost: shop.test\r\nExpect: 100-continue\r\n"
        connection.sock.sendall(f"{head}Content-Length: {LIMIT + 1}\r\n\r\n".encode())
        assert connection.sock.recv(1000).startswith(b"HTTP/1.1 413")


def test_declared_size_is_refused_before_the_body_in_http2(cluster):
    client, events = H2Connection(), []
    head = {":method": "POST", ":scheme": "https", ":authority": "shop.test", ":path": "/"}
    client.initiate_connection()
    client.send_headers(1, [*head.items(), ("content-length", str(LIMIT + 1))])
    with connect(cluster, "shop.test", protocol="h2") as connection:
        started = time.monotonic()
        connection.sock.sendall(client.data_to_send())
        while not any(isinstance(it, StreamReset) for it in events):
            received = connection.sock.recv(65536)
            assert received
            events += client.receive_data(received)
    [response] = [it for it in events if isinstance(it, ResponseReceived)]
    assert dict(response.headers)[b":status"] == b"413"
    assert time.monotonic() - started >= 1, "curl loses a response that comes with its reset"


def test_large_bodies_do_not_count_against_the_endpoint(cluster):
    def chunk(size):
        return b"%x\r\n%s\r\n" % (size, b"x" * size)

    head = b"POST / HTTP/1.1\r\nHost: shop.test\r\nTransfer-Encoding: chunked\r\n"
    for _ in range(40):
        with connect(cluster, "shop.test") as connection:
            # After the interim response, the request is on its way to the application.
            connection.sock.sendall(head + b"Expect: 100-continue\r\n\r\n" + chunk(100))
            responses = connection.sock.makefile("rb")
            assert responses.readline().startswith(b"HTTP/1.1 100")
            connection.sock.sendall(chunk(LIMIT))
            assert next(it for it in responses if it.startswith(b"HTTP")).split()[1] == b"413"
    assert curl(cluster, "gw", "https://shop.test/").status == 200
    endpoints = cluster.mesh("proxy", "endpoints", "gw", "--to", "shop").stdout
    assert endpoints.split()[-1] == "healthy"


@pytest.mark.parametrize("tls", ["1.2", "1.3"])
@pytest.mark.parametrize("host", ["required.test", "optional.test"])
def test_application_learns_the_certificate_of_the_client(cluster, partners, host, tls):
    files = partners.issue("acme.test")
    options = (*presenting(files), "--tls-max", tls, f"-H{CERTIFICATE}: forged")
    seen = curl(cluster, "gw", f"https://{host}/", *options).json()["headers"]
    digest = hashlib.sha256(ssl.PEM_cert_to_DER_cert(files[0].read_text())).hexdigest()
    assert seen[CERTIFICATE] == f'Hash={digest};Subject="CN=acme.test";DNS=acme.test'


def test_client_without_a_certificate_cannot_claim_one(cluster):
    forged = (f"-H{CERTIFICATE}: forged", "-Hx_forwarded_client_cert: forged")
    assert curl(cluster, "gw", "https://required.test/", *forged).status == 0
    for host in ("optional.test", "shop.test"):
        reply = curl(cluster, "gw", f"https://{host}/", *forged)
        assert reply.status == 200
        assert "forged" not in reply.text


@pytest.mark.parametrize("host", ["required.test", "optional.test"])
def test_certificate_of_another_authority_is_rejected(cluster, host):
    files = cluster.authority.issue("acme.test")
    assert curl(cluster, "gw", f"https://{host}/", *presenting(files)).status == 0


@pytest.mark.parametrize("first", ["shop.test", "optional.test"])
def test_connection_to_another_site_does_not_avoid_the_certificate(cluster, first):
    with connect(cluster, first) as connection:
        assert get(connection, first)[0] == 200
        assert get(connection, "required.test")[0] == 421


def test_shared_connection_shows_the_certificate_only_to_sites_that_ask(cluster, partners):
    with connect(cluster, "required.test", partners.issue("acme.test")) as connection:
        for host, is_shown in (("optional.test", True), ("shop.test", False)):
            status, text = get(connection, host)
            assert (status, CERTIFICATE in text) == (200, is_shown)


def test_revocation_applies_to_an_open_connection(cluster, partners):
    revoked, other = partners.issue("revoked.test"), partners.issue("other.test")
    host = "required.test"
    with connect(cluster, host, revoked) as first, connect(cluster, host, other) as second:
        assert [get(first, host)[0], get(second, host)[0]] == [200, 200]
        accept_clients(cluster, partners, revocation_list(partners, revoked[0]))
        with suppress(ConnectionError):
            assert get(first, host)[0] == 421
        assert get(second, host)[0] == 200
    for files, status in ((revoked, 0), (other, 200)):
        assert curl(cluster, "gw", f"https://{host}/", *presenting(files)).status == status


def test_external_service_gets_its_own_host_name(cluster, application):
    wait_for_status(cluster, "gw", "http://legacy.test/", 200)
    seen = curl(cluster, "gw", "http://legacy.test/a?b", "--data", "text").json()
    assert (seen["path"], seen["body"]) == ("/a?b", "text")
    assert seen["headers"]["host"] == f"127.0.0.1:{application}"
    assert [name for name in seen["headers"] if "mesh" in name or "forwarded" in name] == []


def test_external_service_may_keep_the_host_and_learn_the_client(cluster):
    wait_for_status(cluster, "gw", "https://kept.test/", 200)
    options = ("--interface", "127.0.2.7", "-HX-Forwarded-For: forged")
    seen = curl(cluster, "gw", "https://kept.test/", *options).json()["headers"]
    assert seen["host"] == "kept.test"
    assert (seen["x-forwarded-for"], seen["x-forwarded-proto"]) == ("127.0.2.7", "https")
    assert [name for name in seen if "mesh" in name] == []


def test_external_service_needs_an_allow_rule(cluster):
    wait_for_status(cluster, "gw", "http://barred.test/", 403)
    for host, is_allowed in (("barred.test", False), ("legacy.test", True)):
        assert cluster.query("why", f"http://{host}/")["allowed"] == is_allowed


@pytest.mark.parametrize(
    ("path", "status"), [("/p/g%2Fp", 200), ("/p;v=1", 200), ("/shop/g%2Fp", 400)]
)
def test_path_allows_of_the_destination_counts_as_predicted(cluster, path, status):
    url = f"http://git.test{path}"
    reply, answer = curl(cluster, "gw", url), cluster.mesh("why", url, check=False)
    assert reply.status == status
    if status == 200:
        assert (reply.json()["path"], answer.stdout.split()[0]) == (path, "ALLOWED")
    else:
        assert f"would be refused with {status}" in answer.stderr


@pytest.mark.parametrize(
    ("options", "etag"), [(("--compressed",), 'W/"v1"'), ((), '"v1"')], ids=["gzip", "identity"]
)
def test_not_modified_has_the_validator_of_the_full_response(cluster, options, etag):
    full = curl(cluster, "gw", "https://shop.test/document", *options)
    again = curl(cluster, "gw", "https://shop.test/document", *options, f"-HIf-None-Match: {etag}")
    assert (full.status, again.status) == (200, 304)
    for reply in (full, again):
        assert (reply.headers["etag"], reply.headers.get("vary")) == (etag, "Accept-Encoding")
