"""Gateways behind nginx and HAProxy, which end TLS, with Django and a login in Chromium."""

import json
import re
import shutil
import socket
import ssl
from contextlib import ExitStack

import pytest

from harness.client import fetch
from harness.cluster import instance
from harness.curl import curl, wait_for_status
from harness.processes import LOOPBACK, free_port
from harness.servers import APPS, start_gunicorn

PROVIDER, ADMIN = free_port(), free_port()
PROXIES, PROXY, INNER_PROXY = "127.0.1.0/24", "127.0.1.1", "127.0.1.9"
BALANCER = "127.0.3.1"
"""It uses the PROXY protocol."""
CLIENT, OFFICE, BLOCKED = "127.0.2.1", "127.0.2.2", "127.0.2.3"
FRONTS = {"nginx": "127.0.0.21", "haproxy": "127.0.0.22", "haproxy-v2": "127.0.0.23"}
"""They listen on the same ports as the gateways."""
HEALTH = "/.mesh/health"
PER_CLIENT = 30
HOSTS = ("shop.test", "wiki.test", "secure.test", "echo.test")
PAGE = "-Haccept: text/html"

GATEWAY = f"""
forwarded_from = ["{PROXIES}"]
proxy_protocol_from = ["{BALANCER}"]
health_path = "{HEALTH}"
max_connections_per_client = {PER_CLIENT}
"""
LOGIN = """
login.issuer = "corp"
login.scopes = ["openid", "email"]
login.claims = ["email"]
login.public_paths = ["/public"]
"""
POLICY = f"""
issuer.corp.url = "https://127.0.0.1:{PROVIDER}"

[site.shop]
gateway = "edge"
hosts = ["shop.test"]
tls = false
require_https = true
to = "notes"
login.client = "shop"
login.secret = "shop-client"
{LOGIN}

[site.wiki]
gateway = "edge"
hosts = ["wiki.test"]
tls = {{ secret = "cert" }}
to = "notes"
login.client = "wiki"
{LOGIN}

[site.echo]
gateway = "edge"
hosts = ["echo.test"]
tls = false
to = "echo"
deny_clients = ["{BLOCKED}"]
route = [{{ match.path = "/moved", redirect.host = "other.test" }}]

[site]
secure = {{ gateway = "edge", hosts = ["secure.test"], tls = {{ secret = "cert" }}, to = "echo" }}
counted = {{ gateway = "edge", hosts = ["counted.test"], tls = false, to = "echo" }}
slow = {{ gateway = "edge", hosts = ["slow.test"], tls = false, to = "echo", client_rate = "2/h" }}

[service.notes]
protocol = "http"
trusted_proxies = ["edge"]
users = {{ shop.site = "shop", wiki.site = "wiki" }}
claim_headers.x-forwarded-email = "email"

[service.echo]
protocol = "http"
trusted_proxies = ["edge"]

[allow]
notes = [
    {{ from = ["edge"], user = ["shop", "wiki"] }},
    {{ from = ["edge"], http = [{{ path_prefix = "/public" }}] }},
]
echo = [
    {{ from = ["edge"], http = [{{ path = "/" }}] }},
    {{ from = ["edge"], http = [{{ path = "/admin" }}], client = ["{OFFICE}"] }},
]
"""
DEFAULT_SITE = """
[site.rest]
gateway = "edge"
hosts = ["rest.test"]
tls = false
default = true
route = [{ respond = { status = 200, body = "default" } }]
"""


def start_nginx(cluster, certificate, key):
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    config = cluster.processes.write(
        "nginx/nginx.conf",
        f"""
        daemon off;
        master_process off;
        pid nginx.pid;
        error_log stderr;
        events {{}}
        http {{
            access_log off;
            {" ".join(f"{kind}_temp_path {kind};" for kind in kinds)}
            server {{
                listen {FRONTS["nginx"]}:{cluster.http};
                listen {FRONTS["nginx"]}:{cluster.https} ssl http2;
                ssl_certificate {certificate};
                ssl_certificate_key {key};
                location / {{
                    proxy_pass http://{cluster.addresses["gw"]}:{cluster.http};
                    proxy_bind {PROXY};
                    proxy_set_header Host $host;
                    proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
                    proxy_set_header X-Forwarded-Proto $scheme;
                }}
            }}
        }}
        """,
    )
    cluster.processes.start("nginx", "nginx", "-e", "stderr", "-p", config.parent, "-c", config)


def start_haproxy(cluster, certificate, key):
    """The proxy "headers" uses the gateway "spare" only while "gw" fails its health check."""
    pem = cluster.processes.write("haproxy.pem", certificate.read_text() + key.read_text())
    gateway, spare = (f"{cluster.addresses[node]}:{cluster.http}" for node in ("gw", "spare"))
    config = cluster.processes.write(
        "haproxy.cfg",
        f"""
        global
            nbthread 1
            maxconn 200
        defaults
            mode http
            timeout connect 60s
            timeout client 60s
            timeout server 60s
            timeout check 60s
        listen headers
            bind {FRONTS["haproxy"]}:{cluster.http}
            bind {FRONTS["haproxy"]}:{cluster.https} ssl crt {pem} alpn h2,http/1.1
            option forwardfor
            option httpchk GET {HEALTH}
            http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
            http-response set-header x-gateway %s
            default-server source {PROXY} check inter 200ms fall 3 rise 1
            server gw {gateway}
            server spare {spare} backup
        listen proxy-protocol
            bind {FRONTS["haproxy-v2"]}:{cluster.http}
            bind {FRONTS["haproxy-v2"]}:{cluster.https} ssl crt {pem} alpn http/1.1
            mode tcp
            server gw {gateway} source {BALANCER} send-proxy-v2-ssl
        """.rstrip(" "),
    )
    cluster.processes.start("haproxy", "haproxy", "-db", "-f", config)


@pytest.fixture(scope="module", autouse=True)
def sites(cluster, processes, application):
    command = ("node", APPS / "oidc_provider.js", PROVIDER)
    processes.start("provider", *command, *cluster.authority.issue(LOOPBACK), port=PROVIDER)
    notes = start_gunicorn(processes, "django_notes")
    cluster.set_certificate("cert", *HOSTS)
    secret = processes.write("client-secret", "s3cret+/: %\n")
    cluster.mesh("secret", "set", "shop-client", "--for", "edge", "--file", secret)
    cluster.apply("sites", POLICY)
    cluster.add_host(
        "apps",
        instance("notes", notes) + instance("echo", application),
        f'access_log.json = {{ to = "{cluster.home}/callee.json", format = "json" }}',
    )
    template = '%{request_id} %{site} %{host} %{client} %{user} "%{user_agent}" %{code}'
    settings = f"""
        admin = "{LOOPBACK}:{ADMIN}"
        access_log.json = {{ to = "{cluster.home}/gateway.json", format = "json" }}
        access_log.text = {{ to = "{cluster.home}/gateway.txt", format = '{template}' }}
        """
    cluster.add_gateway("gw", GATEWAY, settings)
    cluster.add_gateway("spare", GATEWAY)
    cluster.addresses.update(FRONTS)
    for node in ("gw", "spare"):
        wait_for_status(cluster, node, "https://wiki.test/public/", 200)
        wait_for_status(cluster, node, "https://wiki.test/", 302, PAGE)
        wait_for_status(cluster, node, "http://echo.test/", 200)
    for start in (start_nginx, start_haproxy):
        start(cluster, *cluster.authority.issue(*HOSTS))
    for front in FRONTS:
        wait_for_status(cluster, front, "https://echo.test/", 200)


def forwarded(cluster, url, clients, *options, scheme="http", peer=PROXY):
    """Sends what a proxy at `peer` would."""
    headers = (f"-HX-Forwarded-For: {clients}", f"-HX-Forwarded-Proto: {scheme}")
    return curl(cluster, "gw", url, "--interface", peer, *headers, *options)


def origin(reply):
    headers = reply.json()["headers"]
    return tuple(headers[f"x-forwarded-{name}"] for name in ("for", "proto", "host"))


def failure(reply):
    return reply.status, reply.headers.get("mesh-error")


def log_line(cluster, file, *words):
    """Waits for a line of an access log that has all `words`."""

    def find():
        lines = (cluster.home / file).read_text().split("\n")[:-1]
        return next((line for line in lines if all(word in line for word in words)), None)

    return cluster.processes.wait_until(f"{file} has {words}", find)


def dial(cluster, port, source):
    return socket.create_connection((cluster.addresses["gw"], port), 60, (source, 0))


def dial_tls(cluster, source, name=None):
    context = ssl.create_default_context(cafile=cluster.authority.certificate)
    context.check_hostname = False
    return context.wrap_socket(dial(cluster, cluster.https, source), server_hostname=name)


def status_of(connection, path, host=None):
    header = f"Host: {host}\r\n" if host else ""
    with connection:
        connection.sendall(f"GET {path} HTTP/1.0\r\n{header}\r\n".encode())
        return int(connection.makefile("rb").readline().split()[1])


@pytest.mark.parametrize(
    ("front", "site"),
    [
        pytest.param("gw", "wiki", marks=pytest.mark.slow),
        ("nginx", "shop"),
        pytest.param("haproxy", "wiki", marks=pytest.mark.slow),
        pytest.param("haproxy-v2", "shop", marks=pytest.mark.slow),
    ],
)
def test_chromium_logs_in_and_posts_a_form_to_django(cluster, processes, front, site):
    host, address = f"{site}.test", f"{cluster.addresses[front]}:{cluster.https}"
    command = ("node", APPS / "browser_notes.js", shutil.which("chromium"), host, address)
    assert json.loads(processes.run(*command).stdout) == {
        "user": "alice@example.com",
        "url": f"https://{host}/notes/?list=1",
        "client": LOOPBACK,
        "note": "buy milk",
    }
    callee = json.loads(log_line(cluster, "callee.json", '"POST"', host))
    assert (callee["user"], callee["client"]) == ("alice", LOOPBACK)
    if front != "haproxy":  # It may have used the other gateway.
        gateway = json.loads(log_line(cluster, "gateway.json", callee["request_id"]))
        assert (gateway["site"], gateway["user"]) == (site, "alice")


@pytest.mark.parametrize("front", FRONTS)
@pytest.mark.parametrize("host", ["shop.test", "wiki.test"])
def test_django_sees_https_and_the_real_client(cluster, front, host):
    forged = [f"-HX-Forwarded-{it}" for it in (f"For: {OFFICE}", "Email: a@b", "Host: evil.test")]
    seen = curl(cluster, front, f"https://{host}/public/", "--interface", CLIENT, *forged).json()
    assert (seen["url"], seen["client"], seen["user"]) == (f"https://{host}/public/", CLIENT, "")


@pytest.mark.parametrize("front", FRONTS)
@pytest.mark.parametrize("host", ["shop.test", "wiki.test"])
def test_plain_http_at_the_proxy_is_redirected(cluster, front, host):
    reply = curl(cluster, front, f"http://{host}/public/?a=1")
    assert (reply.status, reply.headers["location"]) == (308, f"https://{host}/public/?a=1")
    claim = "-HX-Forwarded-Proto: https"
    assert curl(cluster, front, f"http://{host}/public/", claim).status in (308, 403)


@pytest.mark.parametrize("front", FRONTS)
def test_rules_see_the_client_and_not_its_claims(cluster, front):
    def status(path, source, claim):
        options = ("--interface", source, f"-HX-Forwarded-For: {claim}")
        return curl(cluster, front, f"https://echo.test{path}", *options).status

    assert [status("/", CLIENT, BLOCKED), status("/", BLOCKED, CLIENT)] == [200, 403]
    assert [status("/admin", OFFICE, CLIENT), status("/admin", CLIENT, OFFICE)] == [200, 403]


@pytest.mark.parametrize(
    ("out", "back"),
    [
        ("service drain edge --yes", "service undrain edge"),
        ("service maintenance edge on --yes", "service maintenance edge off"),
        ("node drain gw --yes", "node undrain gw"),
    ],
    ids=["drain", "maintenance", "node"],
)
def test_haproxy_avoids_a_gateway_that_drains(cluster, processes, out, back):
    def run(command):
        local = ("--socket", cluster.home / "gw/agent.sock") if "service" in command else ()
        cluster.mesh(*command.split(), *local)

    def wait_for_gateway(node):
        def is_used():
            reply = curl(cluster, "haproxy", "https://echo.test/")
            return (reply.status, reply.headers.get("x-gateway")) == (200, node)

        processes.wait_until(f"HAProxy uses {node}", is_used)

    wait_for_gateway("gw")
    run(out)
    try:
        wait_for_status(cluster, "gw", f"http://any.test{HEALTH}", 503)
        wait_for_gateway("spare")
        assert curl(cluster, "gw", "http://echo.test/").status == 200
    finally:
        run(back)
    wait_for_gateway("gw")


def test_health_path_needs_no_name_and_is_not_logged(cluster):
    for url in ("https://wiki.test", "http://wiki.test", "http://unknown.test"):
        reply = curl(cluster, "gw", f"{url}{HEALTH}?probe=1")
        assert (reply.status, reply.text) == (200, "ok\n")
    assert status_of(dial(cluster, cluster.http, CLIENT), HEALTH) == 200
    assert status_of(dial_tls(cluster, CLIENT), HEALTH) == 200
    curl(cluster, "gw", "http://echo.test/", "-Hx-request-id: after-health")
    log_line(cluster, "gateway.json", "after-health")
    assert HEALTH not in (cluster.home / "gateway.json").read_text()


@pytest.mark.parametrize(
    ("clients", "expected"),
    [
        ("198.51.100.7", "198.51.100.7"),
        (f"nonsense, {OFFICE}, 198.51.100.7, {INNER_PROXY}", "198.51.100.7"),
        (f"{INNER_PROXY}, 198.51.100.7:4000", "198.51.100.7"),
        ("[2001:db8::7]:4000", "2001:db8::7"),
        ("", PROXY),
    ],
)
def test_client_is_the_last_address_that_is_not_a_proxy(cluster, clients, expected):
    others = ("-HX-Forwarded-Host: evil.test", "-HForwarded: for=evil", "-HX-Real-IP: evil")
    reply = forwarded(cluster, "http://echo.test/", clients, *others, scheme="http, https")
    assert origin(reply) == (expected, "https", "echo.test")
    assert "evil" not in reply.text


def test_proxy_that_names_no_address_is_rejected(cluster):
    assert forwarded(cluster, "http://echo.test/", f"{OFFICE}, unknown").status == 400


def test_headers_of_an_untrusted_peer_never_count(cluster):
    def claim(url, peer=CLIENT):
        return forwarded(cluster, url, OFFICE, scheme="https", peer=peer)

    assert origin(claim("http://echo.test/")) == (CLIENT, "http", "echo.test")
    assert failure(claim("http://echo.test/admin")) == (403, "denied")
    assert failure(claim("http://echo.test/", BLOCKED)) == (403, "client_denied")
    assert failure(claim("http://shop.test/public/")) == (403, "untrusted_proxy")
    assert claim("http://secure.test/").status == 308


def test_rate_limit_counts_each_client_of_a_proxy(cluster):
    for client in ("198.51.100.1", "198.51.100.2"):
        replies = [forwarded(cluster, "http://slow.test/", f"10.0.0.{n}, {client}") for n in "123"]
        assert [reply.status for reply in replies] == [200, 200, 429]


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_redirect_of_a_route_keeps_the_scheme_of_the_client(cluster, scheme):
    reply = forwarded(cluster, "http://echo.test/moved", CLIENT, scheme=scheme)
    assert reply.headers["location"] == f"{scheme}://other.test/moved"


def test_proxy_that_uses_tls_for_a_plain_client_gets_the_redirect(cluster):
    reply = forwarded(cluster, "https://secure.test/?a", CLIENT, scheme="http")
    assert (reply.status, reply.headers["location"]) == (308, "https://secure.test/?a")


@pytest.mark.parametrize("name", [None, "balancer.internal", "wiki.test"])
@pytest.mark.parametrize("host", ["secure.test", "echo.test"])
def test_proxy_may_use_any_server_name(cluster, name, host):
    assert status_of(dial_tls(cluster, PROXY, name), "/", host) == 200


def test_other_clients_need_the_name_of_the_site(cluster):
    assert status_of(dial_tls(cluster, CLIENT), "/", "secure.test") == 421
    with pytest.raises(ssl.SSLError):
        dial_tls(cluster, CLIENT, "balancer.internal")


def test_proxy_has_no_limit_on_connections(cluster):
    with ExitStack() as stack:
        held = [dial_tls(cluster, INNER_PROXY) for _ in range(PER_CLIENT + 5)]
        for connection in held:
            stack.enter_context(connection).sendall(f"GET {HEALTH} HTTP/1.1\r\n".encode())
        for connection in held:
            connection.sendall(b"Host: any.test\r\n\r\n")
            assert connection.recv(1000).startswith(b"HTTP/1.1 200")


def test_default_site_serves_all_other_names(cluster):
    assert failure(curl(cluster, "gw", "http://unknown.test/")) == (404, "no_site")
    cluster.apply("default", DEFAULT_SITE)
    for host in ("rest.test", "unknown.test", "127.0.0.1:8080", "echo.mesh"):
        assert curl(cluster, "gw", f"http://{host}/").text == "default"
    assert origin(curl(cluster, "gw", "http://echo.test/"))[2] == "echo.test"

    with_tls = DEFAULT_SITE.replace("tls = false", 'tls = { secret = "rest" }')
    cluster.set_certificate("rest", "rest.test")
    cluster.apply("default", with_tls)
    for name in (None, "unknown.test"):
        assert status_of(dial_tls(cluster, CLIENT, name), "/", "unknown.test") == 200
    cluster.apply("default", with_tls.replace("default = true", ""))
    assert failure(curl(cluster, "gw", "http://unknown.test/")) == (404, "no_site")


def test_request_id_is_kept_only_if_it_is_safe(cluster):
    def received(*ids):
        options = [f"-Hx-request-id: {it}" for it in ids]
        return curl(cluster, "gw", "http://echo.test/", *options).json()["headers"]["x-request-id"]

    for safe in ("Root=1-67891233-abcdef", "x" * 200):
        assert received(safe) == safe
    generated = [received(*ids) for ids in ([], [], ["<b>"], ["a b"], ["x" * 201], ["a", "b"])]
    assert all(re.fullmatch("[0-9a-f]{32}", it) for it in generated)
    assert len(set(generated)) == len(generated)


@pytest.mark.parametrize(
    ("host", "client", "site", "code"),
    [
        ("echo.test", "198.51.100.7", "echo", 200),
        ("echo.test", BLOCKED, "echo", 403),
        ("shop.test", "198.51.100.7", "shop", 401),
        ("unknown.test", "198.51.100.7", None, 404),
    ],
)
def test_access_logs_describe_the_client(cluster, host, client, site, code):
    request_id = f"logged-{code}"
    options = (f"-Hx-request-id: {request_id}", "--user-agent", 'a "b"')
    reply = forwarded(cluster, f"http://{host}/", f"{OFFICE}, {client}", *options, scheme="https")
    assert reply.status == code
    line = json.loads(log_line(cluster, "gateway.json", request_id))
    fields = [line.get(name) for name in ("site", "host", "client", "user", "user_agent", "code")]
    assert fields == [site, host, client, None, 'a "b"', str(code)]
    expected = rf'{request_id} {site or "-"} {host} {client} - "a \"b\"" {code}'
    assert log_line(cluster, "gateway.txt", request_id) == expected


def test_metrics_count_the_requests_of_each_site(cluster):
    for path in ("/", "/", "/admin", HEALTH):
        curl(cluster, "gw", f"http://counted.test{path}")
    lines = fetch(ADMIN, "/metrics").text.splitlines()
    values = dict(line.split() for line in lines if 'site="counted"' in line)
    assert values['mesh_site_requests_total{site="counted",class="2xx"}'] == "2"
    assert values['mesh_site_requests_total{site="counted",class="4xx"}'] == "1"
    assert values['mesh_site_request_duration_seconds_count{site="counted"}'] == "3"
