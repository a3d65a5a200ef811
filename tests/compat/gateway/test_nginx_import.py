"""Sites from `mesh gateway import`, beside the real nginx with the same file.

MESH_TESTS_SEED chooses the generated files. The differences that are accepted here are those in the
table of docs/how-to/migrate-from-nginx.md.
"""

import hashlib
import json
import os
import random
import shlex
import socket
import ssl
import sys
from collections import Counter
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

import pytest

from harness import nginx_files
from harness.cluster import instance
from harness.curl import curl, wait_for_status
from harness.forms import by_form
from harness.processes import LOOPBACK, free_port
from harness.servers import start_python

SEED = int(os.environ.get("MESH_TESTS_SEED", "1"))
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr crit;
events {{}}
http {{
    access_log off; client_body_temp_path a; proxy_temp_path b;
    fastcgi_temp_path c; uwsgi_temp_path d; scgi_temp_path e;
    upstream one {{ server 127.0.0.1:{}; }}
    upstream two {{ server 127.0.0.1:{}; }}
    include servers/*.conf;
}}
"""
DJANGO = """
import hashlib
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import path

settings.configure(ALLOWED_HOSTS=["shop.test"], ROOT_URLCONF=__name__, SECRET_KEY="test",
                   DATA_UPLOAD_MAX_MEMORY_SIZE=None)
urlpatterns = [
    path("", lambda request: HttpResponse(hashlib.sha256(request.body).hexdigest())),
    path("large", lambda _: StreamingHttpResponse(b"%07d\\n" % it * 4096 for it in range(1024))),
]
application = get_wsgi_application()
"""
DJANGO_NGINX = """
server {{
    listen 80;
    server_name shop.test;
    return 301 https://$host$request_uri;
}}
server {{
    listen 443 ssl http2;
    server_name shop.test;
    ssl_certificate {0};
    ssl_certificate_key {1};
    client_max_body_size 8M;

    location = /favicon.ico {{ access_log off; log_not_found off; }}
    location /static/ {{ root /srv/shop; }}
    location / {{
        include proxy_params;
        proxy_pass http://127.0.0.1:{2};
    }}
}}
"""


class Seen(NamedTuple):
    status: int
    location: str
    added: str | None
    # What the application got, if anything.
    app: dict | None


@pytest.fixture(scope="module")
def ports(cluster, processes):
    ports = {name: start_python(processes, "reflect") for name in ("one", "two")}
    ports["shop-test"] = port = free_port()
    module = processes.write("django/shop.py", DJANGO)
    options = ("--workers", 2, "--timeout", 300, "--bind", f"{LOOPBACK}:{port}")
    gunicorn = (sys.executable, "-m", "gunicorn", *options, "--pythonpath", module.parent)
    processes.start("gunicorn", *gunicorn, "shop:application", port=port)
    cluster.add_gateway("gw", others="".join(instance(*it) for it in ports.items()))
    return ports


def import_file(cluster, name, file):
    """Applies the policy for `file`, after the commands that the import prints."""
    imported = cluster.query("gateway", "import", file)
    for step in imported["notes"]["steps"]:
        if step.startswith("run: mesh "):
            cluster.mesh(*shlex.split(step)[2:])
    cluster.apply(name, imported["policy"])
    return imported


def send(address, host, request):
    method, target, client, headers, body, _ = request
    with closing(HTTPConnection(*address, timeout=60, source_address=(client, 0))) as connection:
        with suppress(BrokenPipeError, ConnectionResetError):
            connection.request(method, target, body, headers | {"Host": host})
        response = connection.getresponse()
        text = response.read()
    app = json.loads(text) if text.startswith(b"{") else None
    if app:
        names = ("host", "content-length", "transfer-encoding", "x-tier", "x-key", "authorization")
        app["headers"] = {name: app["headers"].get(name) for name in names}
    location = urlsplit(response.getheader("location", ""))._replace(scheme="", netloc="").geturl()
    return Seen(response.status, location, response.getheader("x-site"), app)


def difference(request, nginx, gateway, ask_nginx, has_notes):
    """Returns the listed reason for a difference, or None if there is no such reason."""
    if nginx.status == 413 and not gateway.app:
        return "a fixed response ignores the size of the body"
    if gateway.app and not nginx.app or gateway.status < 300 and nginx.status >= 400:
        return None
    if nginx.status >= 400 and gateway.status >= 400:
        return "both refuse"
    if not gateway.app and has_notes:
        return "the import has listed it"
    if not gateway.app and not request.is_plain:
        return "a spelling is refused"
    path, _, query = request.target.partition("?")
    if gateway.status >= 400:
        other = path.removesuffix("/") if path.endswith("/") else f"{path}/"
        is_refused = ask_nginx(request._replace(target=f"{other}?{query}")).status >= 400
        return "a refusal ignores the final slash" if is_refused else None
    if nginx.app and gateway.app and nginx.app | {"path": ""} == gateway.app | {"path": ""}:
        theirs, ours = (unquote(it.app["path"]).replace("//", "/") for it in (nginx, gateway))
        if theirs == ours and nginx.app["path"] != request.target:
            return "a rewritten path has another spelling"
        # Its readings lead to different routes.
        return None if request.is_plain else "the path is made canonical"
    return None


@pytest.mark.parametrize("batch", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_generated_files_behave_as_in_nginx(cluster, processes, ports, batch):
    rng, port = random.Random(2 * SEED + batch), free_port()
    users = processes.write("users", processes.run("htpasswd", "-nb", "ann", "secret").stdout)
    servers = {}
    for number in range(by_form(24, 48) if batch else 24):
        name = f"s{number}.test"
        servers[name] = nginx_files.server(rng, name, port, users)
        processes.write(f"nginx-{batch}/servers/{name}.conf", servers[name])
    config = processes.write(f"nginx-{batch}/nginx.conf", NGINX.format(ports["one"], ports["two"]))
    command = ("nginx", "-e", "stderr", "-p", config.parent, "-c", config)
    processes.start(f"nginx-{batch}", *command, port=port)
    notes = import_file(cluster, "generated", config)["notes"]
    notes = "\n".join(notes["refused"] + notes["untranslated"])
    for service in ("one", "two"):
        cluster.processes.wait_until(
            "it is healthy",
            lambda name=service: "healthy" in cluster.mesh("service", "show", name).stdout,
        )
    counts, unlisted = Counter(), {}
    for name, text in servers.items():

        def ask_nginx(request, name=name):
            return send((LOOPBACK, port), name, request)

        for request in (nginx_files.request(rng) for _ in range(100)):
            nginx = ask_nginx(request)
            gateway = send((cluster.addresses["gw"], cluster.http), name, request)
            reason = f"same, {'served' if nginx.app else 'not served'}"
            if nginx != gateway:
                reason = difference(request, nginx, gateway, ask_nginx, f"/{name}.conf" in notes)
            counts[reason] += 1
            if not reason:
                unlisted.setdefault(text, f"{request}\n{nginx}\n{gateway}\n")
    print(counts)
    assert not unlisted, "\n".join(
        " ".join(text.split()) + "\n" + seen for text, seen in unlisted.items()
    )
    assert (
        min(counts["same, served"], counts["same, not served"] + counts["both refuse"])
        > counts.total() / 5
    )


def test_prefix_routes_forward_the_target_as_it_was_sent(cluster, processes, ports):
    locations = "location /_matrix/ { proxy_pass http://two; } location /data { return 404; }"
    locations += " location / { proxy_pass http://one; }"
    text = f"server {{ server_name as-sent.test; {locations} }}"
    import_file(cluster, "generated", processes.write("as-sent.conf", text))
    wait_for_status(cluster, "gw", "http://as-sent.test/_matrix/", 200)

    def get(target):
        return curl(cluster, "gw", f"http://as-sent.test{target}", "--path-as-is")

    for target in (
        "/_matrix/event/%24a%2F%2Fc",
        "/files/Q1%3B%20final%20100%25.txt",
        "/api/contents/a;b.txt",
        "/share/https%3A%2F%2Fa.test%2F%2540b//c",
        "/caf%E9/./a+b",
    ):
        assert get(target).json()["path"] == target
    for target in ("/data%2Fkeys", "/DATA/keys", "/data;a/keys", "/database", "/a/../data"):
        assert get(target).status == 404, target
    assert [get(it).status for it in ("/a%2F..%2Fdata", "/a%zz", "/..%2Fa")] == [400] * 3


def test_only_redirects_to_the_upstreams_own_host_are_corrected(cluster, processes, ports):
    text = "server { server_name sub.test; location /sub/ { proxy_pass http://one/; } }"
    import_file(cluster, "generated", processes.write("sub.conf", text))
    wait_for_status(cluster, "gw", "http://sub.test/sub/", 200)
    # As nginx 1.22 responds, apart from the scheme and the host.
    for sent, expected in (("http://HOST/a?b", "/sub/a?b"), ("/a", "/a"), ("http://b/a", "/a")):
        request = nginx_files.Request("GET", "/sub/", LOOPBACK, {"X-Location": sent}, None, True)
        seen = send((cluster.addresses["gw"], cluster.http), "sub.test", request)
        assert seen.location == expected, sent


def test_rate_limit_counts_each_client_in_its_own_locations(cluster, processes, ports):
    port = free_port()
    text = f"""
        limit_req_zone $binary_remote_addr zone=login:1m rate=1r/m;
        server {{
            listen 127.0.0.1:{port}; server_name limited.test;
            location /login/ {{ limit_req zone=login burst=2 nodelay; proxy_pass http://one/; }}
            location /login/help/ {{ proxy_pass http://one; }}
            location / {{ proxy_pass http://one; }}
        }}"""
    processes.write("nginx-limit/servers/limited.conf", text)
    config = processes.write("nginx-limit/nginx.conf", NGINX.format(ports["one"], ports["two"]))
    command = ("nginx", "-e", "stderr", "-p", config.parent, "-c", config)
    processes.start("nginx-limit", *command, port=port)
    assert not import_file(cluster, "generated", config)["notes"]["refused"]
    wait_for_status(cluster, "gw", "http://limited.test/", 200)
    calls = [("/login/", "127.0.0.2")] * 5 + [("/login/", "127.0.0.3")]
    calls += [("/login/help/", "127.0.0.2"), ("/", "127.0.0.2")]
    requests = [nginx_files.Request("GET", *call, {}, None, True) for call in calls]
    for address in ((LOOPBACK, port), (cluster.addresses["gw"], cluster.http)):
        served = [send(address, "limited.test", request).status == 200 for request in requests]
        assert served == [True] * 3 + [False] * 2 + [True] * 3, address


@pytest.fixture(scope="module")
def django(cluster, processes, ports):
    text = DJANGO_NGINX.format(*cluster.authority.issue("shop.test"), ports["shop-test"])
    assert not import_file(cluster, "shop", processes.write("shop.conf", text))["notes"]["refused"]
    wait_for_status(cluster, "gw", "https://shop.test/", 200)


@pytest.mark.usefixtures("django")
@pytest.mark.parametrize("version", ["--http1.1", "--http2"])
def test_django_reads_a_body_without_a_length(cluster, processes, version):
    for size, status in ((7, 200), (100_000, 200), (8 << 20, 200), ((8 << 20) + 1, 413)):
        file = processes.directory / "upload"
        file.write_bytes(random.randbytes(size))
        options = ("-H", "Transfer-Encoding: chunked", "--data-binary", f"@{file}")
        reply = curl(cluster, "gw", "https://shop.test/", version, *options)
        assert reply.status == status
        assert status != 200 or reply.text == hashlib.sha256(file.read_bytes()).hexdigest()


@pytest.mark.usefixtures("django")
def test_slow_clients_hold_no_worker_of_gunicorn(cluster):
    context = ssl.create_default_context(cafile=cluster.authority.certificate)

    def begin(stack, head):
        connection = HTTPConnection("shop.test")
        plain = socket.create_connection((cluster.addresses["gw"], cluster.https), timeout=60)
        connection.sock = context.wrap_socket(plain, server_hostname="shop.test")
        connection.request(*head)
        return stack.enter_context(closing(connection))

    with ExitStack() as stack:
        upload = ("POST", "/", b"a" * 300_000, {"Content-Length": "300001"})
        uploads = [begin(stack, upload) for _ in range(3)]
        downloads = [begin(stack, ("GET", "/large")).getresponse() for _ in range(3)]
        assert curl(cluster, "gw", "https://shop.test/").status == 200
        for slow in uploads:
            slow.send(b"a")
            assert slow.getresponse().read().decode() == hashlib.sha256(b"a" * 300_001).hexdigest()
        expected = b"".join(b"%07d\n" % it * 4096 for it in range(1024))
        assert all(slow.read() == expected for slow in downloads)


def test_stream_passes_a_buffering_site_until_its_route_rejects_the_client(cluster, ports):
    location = "location / { allow 127.0.0.0/8; deny all; proxy_pass http://one; }"
    text = f"server {{ server_name live.test; {location} }}"
    policy = import_file(cluster, "generated", cluster.processes.write("live.conf", text))["policy"]
    wait_for_status(cluster, "gw", "http://live.test/", 200)
    with closing(HTTPConnection(cluster.addresses["gw"], cluster.http, timeout=60)) as connection:
        connection.request("GET", "/stream", headers={"Host": "live.test"})
        stream = connection.getresponse()
        assert stream.readline() == b"data: tick\n"
        cluster.apply("generated", policy.replace("127.0.0.0/8", "10.0.0.0/8"))
        lines = 0
        with suppress(OSError, HTTPException):
            while lines < 1000 and stream.readline():
                lines += 1
        assert lines < 1000
    why = cluster.mesh("why", "http://live.test/", "--client", "127.0.0.1", check=False).stdout
    assert "reject 127.0.0.1" in why
