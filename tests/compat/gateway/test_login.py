"""OpenID Connect login at two gateways, with oidc-provider, Chromium and curl."""

import json
import shutil
import socket
import ssl
import time
from contextlib import contextmanager, suppress
from urllib.parse import parse_qs, urlsplit

import jwt
import pytest

from harness.cluster import instance
from harness.curl import curl, wait_for_status
from harness.processes import free_port
from harness.servers import APPS
from harness.upstreams import Caller

PROVIDER_PORT = free_port()
ISSUER = f"https://127.0.0.1:{PROVIDER_PORT}"
SHOP, WIKI, API = (f"https://{name}.test" for name in ("shop", "wiki", "api"))
SESSION = "__Host-mesh-session"
PAGE = ("--header", "accept: text/html")

POLICY = f"""
[issuer.corp]
url = "{ISSUER}"
algorithms = ["RS256", "PS256", "ES256"]

[site.shop]
gateway = "edge"
hosts = ["shop.test"]
tls = {{ secret = "cert" }}
to = "shop"

[site.shop.login]
issuer = "corp"
client = "shop"
secret = "shop-client"
scopes = ["openid", "email", "profile"]
claims = ["email", "groups"]
public_paths = ["/assets"]

[site.wiki]
gateway = "edge"
hosts = ["wiki.test"]
tls = {{ secret = "cert" }}
to = "wiki"
login = {{ issuer = "corp", client = "wiki" }}

[site.api]
gateway = "edge"
hosts = ["api.test"]
tls = {{ secret = "cert" }}
to = "shop"

[service.shop]
protocol = "http"
users.staff = {{ site = "shop" }}
users.api = {{ issuer = "corp", audience = "orders" }}

[service.wiki]
protocol = "http"

[allow]
wiki = [{{ from = ["edge"] }}]
shop = [
    {{ from = ["edge"], user = ["staff"], claims = {{ groups = "support" }} }},
    {{ from = ["edge"], user = ["api"], claims = {{ scope = "read" }} }},
    {{ from = ["edge"], http = [{{ path_prefix = "/assets" }}] }},
]
"""


class Visitor:
    """curl with a cookie jar."""

    def __init__(self, cluster, directory):
        self.cluster, self.jar = cluster, directory / "cookies"
        self.options = ("--cookie", self.jar, "--cookie-jar", self.jar)

    def get(self, url, *options, node="one"):
        return curl(self.cluster, node, url, *self.options, *options)

    def cookies(self):
        rows = [line.split("\t") for line in self.jar.read_text().splitlines()]
        return {row[5]: row[6] for row in rows if row[0].endswith(".test")}

    def authorize(self, url, name):
        """Fills in the provider's forms, and returns the URL of the callback."""
        forms = iter([f"prompt=login&login={name}&password=any", "prompt=consent"])
        while url.startswith(ISSUER):
            form = ("--data", next(forms)) if "/interaction/" in url else ()
            output = ("--output", self.jar.with_name("page"), "--write-out", "%{redirect_url}")
            url = call_provider(self.cluster, url, *self.options, *form, *output)
        return url

    def log_in(self, name, url=SHOP):
        """Begins on one gateway, and returns the other gateway's response to the callback."""
        callback = self.authorize(self.get(url, *PAGE).headers["location"], name)
        return self.get(callback, node="two")

    @contextmanager
    def stream(self, url):
        host = urlsplit(url).hostname
        tls = ssl.create_default_context(cafile=self.cluster.authority.certificate)
        plain = socket.create_connection((self.cluster.addresses["one"], self.cluster.https), 60)
        with tls.wrap_socket(plain, server_hostname=host) as stream:
            cookie = f"{SESSION}={self.cookies()[SESSION]}"
            stream.sendall(
                f"GET /stream HTTP/1.1\r\nhost: {host}\r\ncookie: {cookie}\r\n\r\n".encode()
            )
            assert stream.recv(4096).startswith(b"HTTP/1.1 200")
            yield stream


def lasts(stream, seconds):
    end = time.monotonic() + seconds
    with suppress(ConnectionError):
        while stream.recv(4096):
            if time.monotonic() > end:
                return True
    return False


def call_provider(cluster, url, *options):
    trust = ("--cacert", cluster.authority.certificate)
    return cluster.processes.run(
        "curl", "--silent", "--fail-with-body", *trust, *options, url
    ).stdout


def access_token(cluster, resource, scope="read+write"):
    form = f"grant_type=client_credentials&resource=urn:{resource}&scope={scope}"
    text = call_provider(cluster, f"{ISSUER}/token", "--user", "robot:robot", "--data", form)
    return json.loads(text)["access_token"]


@pytest.fixture(scope="module", autouse=True)
def sites(cluster, processes, application):
    command = ("node", APPS / "oidc_provider.js", PROVIDER_PORT)
    processes.start("provider", *command, *cluster.authority.issue("127.0.0.1"), port=PROVIDER_PORT)
    cluster.set_certificate("cert", "shop.test", "wiki.test", "api.test")
    secret = processes.write("client-secret", "s3cret+/: %\n")
    cluster.mesh("secret", "set", "shop-client", "--for", "edge", "--file", secret)
    cluster.apply("login", POLICY)
    cluster.add_host("app", instance("shop", application))
    cluster.add_gateway("one", others=instance("wiki", application))
    cluster.add_gateway("two")
    for node in ("one", "two"):
        wait_for_status(cluster, node, f"{SHOP}/assets", 200)
        for url in (SHOP, WIKI):
            wait_for_status(cluster, node, url, 302, *PAGE)
    cluster.mesh("wait")


@pytest.fixture
def visitor(cluster, tmp_path):
    return Visitor(cluster, tmp_path)


@pytest.mark.parametrize(
    ("user", "parts"),
    [pytest.param("alice", [], marks=pytest.mark.slow), ("member", [f"{SESSION}.1"])],
    ids=["2 groups", "200 groups"],
)
def test_chromium_logs_in_on_one_gateway_and_continues_on_another(cluster, processes, user, parts):
    gateways = [f"{cluster.addresses[node]}:{cluster.https}" for node in ("one", "two")]
    command = ("node", APPS / "browser_login.js", shutil.which("chromium"), *gateways, user)
    seen = json.loads(processes.run(*command).stdout)
    for request, path in ((seen["first"], "/cart?item=1"), (seen["second"], "/orders")):
        assert (request["path"], request["headers"]["x-mesh-user"]) == (path, user)
        assert "cookie" not in request["headers"]
    names = sorted(cookie["name"] for cookie in seen["cookies"])
    assert names == ["__Host-mesh-login", SESSION, *parts]
    assert all(cookie["httpOnly"] and cookie["secure"] for cookie in seen["cookies"])
    assert seen["afterLogout"] == "Sign-in"


def test_application_gets_the_claims_from_userinfo(visitor):
    assert visitor.log_in("alice", f"{SHOP}//a.test").headers["location"] == f"{SHOP}//a.test"
    assertion = visitor.get(SHOP).json()["headers"]["mesh-user"]
    claims = jwt.decode(assertion, options={"verify_signature": False})["claims"]
    assert claims == {"email": ["alice@example.com"], "groups": ["staff", "support"]}
    # Even a real assertion is not accepted from outside, nor a session by another site.
    assert visitor.get(API, "--header", f"mesh-user: {assertion}").status == 401
    assert visitor.get(WIKI, "--cookie", f"{SESSION}={visitor.cookies()[SESSION]}").status == 401


def test_user_without_permission_gets_403(visitor):
    visitor.log_in("bob")
    assert visitor.get(SHOP).status == 403


def test_only_page_navigations_are_redirected(visitor):
    # curl 7 drops an HTTP/2 response that comes before it has sent its body (RFC 9113 §8.1).
    post = (*PAGE, "--data", "a", "--http1.1")
    for options in ((), post, (*PAGE, "--header", "sec-fetch-mode: cors")):
        reply = visitor.get(SHOP, *options)
        assert (reply.status, reply.headers["mesh-error"]) == (401, "login_required")
    assert visitor.cookies() == {}
    for path in ("/assets/../cart", "/assets/%2e%2e/cart", "/assets-private"):
        assert visitor.get(SHOP + path, "--path-as-is").headers["mesh-error"] == "login_required"


def test_parallel_logins_return_to_their_own_pages(visitor):
    pages = [f"{SHOP}/{number}" for number in range(3)]
    begun = [visitor.get(page, *PAGE).headers["location"] for page in pages]
    assert len(visitor.cookies()) == 1
    callbacks = [visitor.authorize(url, "alice") for url in begun]
    assert [visitor.get(url).headers["location"] for url in callbacks] == pages


def test_oversized_session_is_explained(visitor):
    reply = visitor.log_in("joiner")
    assert reply.status == 502
    assert "largest claim, groups," in reply.text


@pytest.mark.parametrize("site", ["shop", "wiki"])
def test_revocation_ends_the_session_and_its_streams(cluster, visitor, site):
    url = f"https://{site}.test"
    visitor.log_in("carol", url)
    wait_for_status(cluster, "one", url, 200, *visitor.options)
    with visitor.stream(url) as stream:
        cluster.mesh("user", "revoke", "carol", "--site", site)
        assert not lasts(stream, 60)
    cluster.mesh("wait")
    assert [visitor.get(url, node=node).status for node in ("one", "two")] == [401, 401]
    visitor.log_in("carol", url)
    assert visitor.get(url).status == 200


@pytest.mark.slow
def test_no_restore_brings_back_rotated_login_keys(cluster, visitor):
    visitor.log_in("carol")
    assert visitor.get(SHOP).status == 200
    backup = cluster.home / "before-rotation"
    cluster.mesh("snapshot", "save", backup)
    cluster.mesh("site", "rotate-keys", "shop")
    for restore in (False, True):
        if restore:
            cluster.mesh("snapshot", "restore", backup, "--yes")
        cluster.mesh("wait")
        cluster.processes.wait_until("the cookie fails", lambda: visitor.get(SHOP).status == 401)
    visitor.log_in("carol")
    assert visitor.get(SHOP).status == 200


@pytest.mark.slow
def test_stream_outlives_its_assertion(visitor):
    visitor.log_in("alice")
    with visitor.stream(SHOP) as stream:
        assert lasts(stream, 65)
    assert visitor.get(SHOP).status == 200


def test_access_tokens_of_the_provider(cluster, visitor):
    for algorithm in ("RS256", "PS256", "ES256"):
        reply = visitor.get(API, "--oauth2-bearer", access_token(cluster, f"orders:{algorithm}"))
        assert reply.json()["headers"]["x-mesh-user"] == "robot"
    for resource, scope, status in (("billing:RS256", "read", 401), ("orders:RS256", "write", 403)):
        token = access_token(cluster, resource, scope)
        assert visitor.get(API, "--oauth2-bearer", token).status == status


def test_application_may_forward_the_assertion_but_not_forge_one(cluster, processes, visitor):
    worker = Caller("worker", "shop")
    rule = '{ from = ["worker"], user = ["staff"] },'
    cluster.apply("login", POLICY.replace("shop = [", f"shop = [{rule}"))
    cluster.add_host("workers", worker.instance)
    worker.wait_for(processes, 401, "shop")
    visitor.log_in("alice")
    assertion = visitor.get(SHOP).json()["headers"]["mesh-user"]
    seen = worker.call("shop", "/", {"mesh-user": assertion}).json()["headers"]
    assert (seen["x-mesh-user"], seen["x-mesh-user-source"]) == ("alice", "staff")
    header, payload, signature = assertion.split(".")
    changed = jwt.utils.base64url_decode(payload).replace(b"alice", b"admin")
    forged = f"{header}.{jwt.utils.base64url_encode(changed).decode()}.{signature}"
    assert worker.call("shop", "/", {"mesh-user": forged}).status == 401


def test_logs_have_no_credentials(cluster, visitor):
    callback = visitor.authorize(visitor.get(SHOP, *PAGE).headers["location"], "alice")
    assert visitor.get(callback.replace("code=", "code=wrong")).status == 502
    visitor.get(callback)
    assertion = visitor.get(SHOP).json()["headers"]["mesh-user"]
    code = parse_qs(urlsplit(callback).query)["code"][0]

    def read_logs():
        return "".join(path.read_text() for path in cluster.home.glob("*.log"))

    cluster.processes.wait_until("the failure is logged", lambda: "invalid_grant" in read_logs())
    for secret in ("s3cret", code, assertion, *visitor.cookies().values()):
        assert secret not in read_logs()


def test_sessions_survive_restarts_without_servers_and_provider(cluster, processes, visitor):
    """Must be last, because it leaves both stopped."""
    visitor.log_in("alice")
    token = access_token(cluster, "orders:RS256")
    processes.kill("provider")
    processes.kill("meshd")
    for node in ("one", "app"):
        processes.stop(node)
        cluster.start_agent(node)
    wait_for_status(cluster, "one", SHOP, 200, *visitor.options)
    assert visitor.get(API, "--oauth2-bearer", token).status == 200
