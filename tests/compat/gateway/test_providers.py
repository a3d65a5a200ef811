"""Mocks of hosted identity providers with the settings that each needs, and odd providers."""

import base64
import json
import time
from contextlib import ExitStack
from typing import NamedTuple
from uuid import uuid4

import jwt
import pytest

from harness.browser import PAGE, Browser
from harness.certificates import Authority
from harness.cluster import instance
from harness.curl import wait_for_status
from harness.loopback import ForwardProxy
from harness.processes import LOOPBACK, Processes
from harness.providers import (
    CLIENT,
    SECRET,
    Auth0,
    Cognito,
    Entra,
    Google,
    Keycloak,
    Okta,
    Provider,
)
from harness.servers import start_python

BYE = "https://www.test/bye"
OFFLINE = 'scopes = ["openid", "profile", "email", "offline_access"]'


class Revoking(Provider):
    """Its refresh tokens work until they are revoked. It takes the secret only in the body."""

    PATHS = Provider.PATHS | {"revocation_endpoint": "/revoke"}
    ROTATES_REFRESH_TOKENS = False

    def _token(self, form, authorization):
        return super()._token(form, "")


class Terse(Provider):
    """Sends no ID token with a refresh."""

    def id_claims(self, user):
        return self.profile(user) | {"groups": self.groups_of(user)}

    def _token(self, form, authorization):
        status, headers, body = super()._token(form, authorization)
        tokens = json.loads(body)
        if form["grant_type"] == "refresh_token":
            tokens.pop("id_token", None)
        return status, headers, json.dumps(tokens).encode()


class Recipe(NamedTuple):
    """`issuer` and `login` are further keys of those tables, in which `it` is the mock."""

    mock: type[Provider]
    claim: str = "groups"
    audience: str = "orders"
    issuer: str = ""
    login: str = ""


class SignedUserinfo(Provider):
    def userinfo(self, user):
        claims = json.loads(super().userinfo(user)[2]) | {"aud": CLIENT}
        return 200, {"content-type": "application/jwt"}, self.sign(claims).encode()


class RefusedUserinfo(Provider):
    def userinfo(self, user):
        return 401, {}, b""


class NoDiscovery(Provider):
    def discovery(self):
        return {}


class PaddedModulus(Provider):
    def public_keys(self):
        [key] = super().public_keys()
        padded = b"\0" + jwt.utils.base64url_decode(key["n"])
        return [key | {"n": jwt.utils.base64url_encode(padded).decode()}]


class MovedKeys(Provider):
    def route(self, path, query, headers):
        moves = {"/old": "/older", "/older": self.url("jwks_uri")}
        if path in moves:
            return 301, {"location": moves[path]}, b""
        return super().route(path, query, headers)


class Careless(Provider):
    """Each user's ID token has the fault that is their name."""

    FAULTS = {
        "no-iat": {"iat": None},
        "second-audience": {"aud": [CLIENT, "other"]},
        "other-party": {"aud": [CLIENT, "other"], "azp": "other"},
        "no-audience": {"aud": None, "client_id": CLIENT},
    }

    def id_claims(self, user):
        return super().id_claims(user) | self.FAULTS.get(user, {})


HOSTED = {
    "entra": Recipe(
        Entra,
        audience="api-client-id",
        issuer='accept_issuers = ["{it.origin}/home/v2.0", "{it.origin}/partner/v2.0"]',
        login=OFFLINE,
    ),
    "google": Recipe(
        Google,
        "hd",
        CLIENT,
        issuer=f'accept_issuers = ["{LOOPBACK}:{{it.server_port}}"]',
        login='parameters = { access_type = "offline", prompt = "consent" }',
    ),
    "okta": Recipe(Okta, audience="api://default", issuer="logout_hint = true", login=OFFLINE),
    "auth0": Recipe(Auth0, Auth0.ROLES, "https://api.example.com", "logout_hint = true", OFFLINE),
    "keycloak": Recipe(Keycloak, "realm_access.roles", issuer="logout_hint = true"),
    "cognito": Recipe(
        Cognito,
        "cognito:groups",
        CLIENT,
        issuer="""
            audience_claim = "client_id"
            logout_url = "{it.origin}/logout"
            logout_parameter = "logout_uri"
            """,
    ),
}
RENEWING = """
session = "4s"
renew_for = "1h"
scopes = ["openid", "email", "offline_access"]
"""
ODD = {
    "signed": Recipe(SignedUserinfo),
    "refused": Recipe(RefusedUserinfo),
    "unasked": Recipe(RefusedUserinfo, issuer="userinfo = false"),
    "padded": Recipe(PaddedModulus),
    "moved": Recipe(MovedKeys, issuer='jwks_url = "{it.origin}/old"'),
    "proxied": Recipe(Provider),
    "revoking": Recipe(Revoking, issuer='client_auth = "client_secret_post"', login=RENEWING),
    "forgetful": Recipe(Provider, login=RENEWING),
    "terse": Recipe(Terse, issuer="userinfo = false", login=RENEWING),
    "careless": Recipe(Careless, issuer='audience_claim = "client_id"\nrequire_audience = false'),
    "manual": Recipe(
        NoDiscovery,
        issuer="""
            jwks_url = "{it.origin}/keys"
            authorization_url = "{it.origin}/authorize"
            token_url = "{it.origin}/token"
            userinfo_url = "{it.origin}/userinfo"
            """,
    ),
}


def policy(name, recipe, mock, service):
    renewal = 'session = "8s"\nrenew_for = "1h"' if name in HOSTED else ""
    users = f'from = ["edge"]\nuser = ["{name}", "{name}-api"]'
    return f"""
        [issuer.{name}]
        url = "{mock.issuer}"
        {recipe.issuer.format(it=mock)}

        [site.{name}]
        gateway = "edge"
        hosts = ["{name}.test"]
        tls = {{ secret = "cert" }}
        to = "{service}"

        [site.{name}.login]
        issuer = "{name}"
        client = "{CLIENT}"
        secret = "client"
        claims = ["{recipe.claim}"]
        after_logout = "{BYE}"
        {renewal}
        {recipe.login}

        [service.{service}.users.{name}]
        site = "{name}"

        [service.{service}.users.{name}-api]
        issuer = "{name}"
        audience = "{recipe.audience}"

        [[allow.{service}]]
        {users}
        claims = {{ "{recipe.claim}" = "support" }}

        [[allow.{service}]]
        {users}
        http = [{{ path = "/everyone" }}, {{ path = "/no-guests" }}]

        [[deny.{service}]]
        {users}
        http = [{{ path = "/no-guests" }}]
        claims = {{ "{recipe.claim}" = "guests" }}
        """


@pytest.fixture(scope="module")
def proxy():
    with ForwardProxy() as proxy:
        yield proxy


@pytest.fixture(scope="module", autouse=True)
def mocks(cluster, processes, proxy):
    recipes, tls = HOSTED | ODD, cluster.authority.issue(LOOPBACK, "login.test")
    with ExitStack() as stack:
        mocks = {
            name: stack.enter_context(
                one.mock(tls, "login.test" if name == "proxied" else LOOPBACK)
            )
            for name, one in recipes.items()
        }
        cluster.set_certificate("cert", *(f"{name}.test" for name in (*recipes, "api")))
        secret = processes.write("client-secret", SECRET)
        cluster.mesh("secret", "set", "client", "--for", "edge", "--file", secret)
        services = {"hosted": HOSTED, "odd": ODD}
        text = "".join(f'[service.{service}]\nprotocol = "http"\n' for service in services)
        for service, group in services.items():
            text += "".join(policy(name, group[name], mocks[name], service) for name in group)
        cluster.apply("providers", text)
        apps = [instance(name, start_python(processes, "reflect")) for name in (*services, "api")]
        settings = f'outbound_proxy = "{proxy.url.replace("//", "//mesh:password@")}"'
        cluster.add_gateway("gw", settings=settings, others="".join(apps))
        for name in ("okta", "signed"):
            token = mocks[name].api_token("alice")
            wait_for_status(cluster, "gw", f"https://{name}.test", 200, "--oauth2-bearer", token)
        # Only a page starts a login, for which the gateway must have created the site's keys.
        for name in recipes:
            wait_for_status(cluster, "gw", f"https://{name}.test", 302, "-H", "accept: text/html")
        yield mocks


def log_in(cluster, name, user="alice"):
    browser = Browser(cluster, "gw")
    reply = browser.log_in(f"https://{name}.test/", user)
    assert reply.headers.get("location") == f"https://{name}.test/", reply
    return browser


def call(cluster, name, token, path="/"):
    headers = {"authorization": f"Bearer {token}"}
    return Browser(cluster, "gw").get(f"https://{name}.test{path}", headers)


@pytest.fixture(scope="module")
def movers(cluster):
    """A session at each hosted provider. They begin together, so that they are due together."""
    return {name: log_in(cluster, name, "mover") for name in HOSTED}


@pytest.mark.usefixtures("movers")
@pytest.mark.parametrize("name", HOSTED)
def test_login_and_logout(cluster, mocks, name):
    browser, site = log_in(cluster, name), f"https://{name}.test"
    assert browser.get(site).json()["headers"]["x-mesh-user"] == mocks[name].subject("alice")
    location = browser.get(f"{site}/.mesh/logout", PAGE).headers["location"]
    if name != "google":
        location = browser.get(location).headers.get("location")
    assert location == BYE
    assert browser.get(site).status == 401


@pytest.mark.parametrize("name", HOSTED)
def test_tokens_for_an_api(cluster, mocks, name):
    mock = mocks[name]
    mock.groups["seller"] = ["sales"]
    assert call(cluster, name, mock.api_token("alice")).status == 200
    assert call(cluster, name, mock.api_token("seller")).status == 403
    elsewhere = {"client_id": "other"} if name == "cognito" else {"aud": "account"}
    assert call(cluster, name, mock.api_token("alice", **elsewhere)).status == 401


@pytest.mark.parametrize("name", ["revoking", "forgetful"])
def test_copy_of_a_cookie_is_not_renewed_after_the_logout(cluster, processes, name):
    site, browser, thief = f"https://{name}.test", log_in(cluster, name), Browser(cluster, "gw")
    other = log_in(cluster, name, "bob")
    for cookie in browser.jar:
        thief.jar.set_cookie(cookie)
    browser.get(f"{site}/.mesh/logout", PAGE)
    processes.wait_until("the copy is refused", lambda: thief.get(site).status == 401)
    assert other.get(site).status == 200


def test_renewal_without_claims_ends_the_session(cluster, processes):
    browser = log_in(cluster, "terse")
    processes.wait_until("it ends", lambda: browser.get("https://terse.test").status == 401)
    processes.wait_until(
        "status says why", lambda: "no ID token" in cluster.mesh("status", check=False).stdout
    )


def test_renewal_brings_changed_claims(processes, mocks, movers):
    # The second change needs the refresh token that the first renewal kept or got.
    for groups, status in ((["sales"], 403), (["support"], 200)):
        for name in HOSTED:
            mocks[name].groups["mover"] = groups
        pending = set(HOSTED)

        def all_changed(pending=pending, status=status):
            pending -= {
                it for it in pending if movers[it].get(f"https://{it}.test").status == status
            }
            return not pending

        processes.wait_until(f"all sessions get {status}", all_changed)


def test_entra_admits_only_the_listed_tenants(cluster, mocks):
    assert log_in(cluster, "entra", "pat.partner").get("https://entra.test").status == 200
    browser = Browser(cluster, "gw")
    assert browser.log_in("https://entra.test/", "eve.stranger").status >= 400
    assert browser.sessions() == {}
    assert call(cluster, "entra", mocks["entra"].api_token("eve.stranger")).status == 401


@pytest.mark.parametrize(
    ("count", "statuses"),
    [(0, [200, 403, 200]), (200, [200, 200, 200]), (201, [200, 403, 403])],
    ids=["no groups", "most groups", "overage"],
)
def test_entra_overage_satisfies_a_deny_and_no_allow(cluster, mocks, count, statuses):
    mock, user, paths = mocks["entra"], f"in-{count}", ("/everyone", "/", "/no-guests")
    mock.groups[user] = ["support", *(str(uuid4()) for _ in range(200))][:count]
    browser, token = log_in(cluster, "entra", user), mock.api_token(user)
    assert [browser.get(f"https://entra.test{path}").status for path in paths] == statuses
    assert [call(cluster, "entra", token, path).status for path in paths] == statuses


def test_entra_hasgroups_satisfies_a_deny(cluster, mocks):
    token = mocks["entra"].api_token("alice", groups=None, hasgroups=True)
    statuses = [call(cluster, "entra", token, path).status for path in ("/everyone", "/no-guests")]
    assert statuses == [200, 403]


@pytest.mark.parametrize("name", ["signed", "padded", "moved", "manual"])
def test_odd_provider_works(cluster, mocks, name):
    assert log_in(cluster, name).get(f"https://{name}.test").status == 200
    assert call(cluster, name, mocks[name].api_token("alice")).status == 200


def test_failing_userinfo_stops_a_login_unless_it_is_turned_off(cluster, mocks):
    assert Browser(cluster, "gw").log_in("https://refused.test/", "alice").status == 502
    assert log_in(cluster, "unasked").get("https://unasked.test/everyone").status == 200
    assert "/userinfo" not in mocks["unasked"].requested_paths


@pytest.mark.parametrize("fault", Careless.FAULTS)
def test_faulty_id_token_is_refused(cluster, fault):
    log_in(cluster, "careless")
    browser = Browser(cluster, "gw")
    assert browser.log_in("https://careless.test/", fault).status >= 400
    assert browser.sessions() == {}


@pytest.mark.slow
def test_status_forgets_a_failure_after_a_login_that_works(cluster, processes, mocks, monkeypatch):
    def is_reported(text, *options):
        return text in cluster.mesh("status", *options, check=False).stdout

    outage = "site okta: logins fail: its userinfo endpoint failed"
    with monkeypatch.context() as patch:
        patch.setattr(mocks["okta"], "userinfo", lambda _: (500, {}, b""))
        assert Browser(cluster, "gw").log_in("https://okta.test/", "alice").status == 502
    processes.wait_until("it is an outage", lambda: is_reported(outage, "--outages"))

    warning = "site okta: sessions are not renewed: the provider sent no refresh token"
    monkeypatch.setattr(mocks["okta"], "grants_refresh", lambda _: False)
    log_in(cluster, "okta")
    processes.wait_until("it warns", lambda: is_reported(warning) and not is_reported(outage))


def test_only_the_remote_provider_is_reached_through_the_proxy(cluster, mocks, proxy):
    """Only the proxy can resolve login.test."""
    assert log_in(cluster, "proxied").get("https://proxied.test").status == 200
    assert call(cluster, "proxied", mocks["proxied"].api_token("alice")).status == 200
    credentials = base64.b64encode(b"mesh:password").decode()
    assert proxy.requests == {("login.test", f"Basic {credentials}")}


def accept_tokens(cluster, issuers):
    """Lets api.test accept the tokens of `issuers`, which maps names to their settings."""
    text = """
        site.api = { gateway = "edge", hosts = ["api.test"], tls = { secret = "cert" }, to = "api" }
        service.api.protocol = "http"
        """
    text += f'allow.api = [{{ from = ["edge"], user = {list(issuers)} }}]\n'
    for name, settings in issuers.items():
        text += f"issuer.{name} = {{ {settings} }}\n"
        text += f'service.api.users.{name} = {{ issuer = "{name}", audience = "orders" }}\n'
    cluster.apply("api", text)


def test_each_departure_of_a_token_needs_its_setting(cluster, mocks):
    signer, now = mocks["signed"], int(time.time())
    keys = f"jwks = '{json.dumps({'keys': signer.public_keys()})}'"
    settings = 'require_audience = false, subject_claim = "client_id", clock_skew = "10m"'
    accept_tokens(
        cluster, {"strict": f'url = "strict", {keys}', "lax": f'url = "lax", {keys}, {settings}'}
    )

    def users(**changes):
        tokens = [signer.api_token("alice", iss=iss, **changes) for iss in ("strict", "lax")]
        replies = [call(cluster, "api", token) for token in tokens]
        return [
            it.json()["headers"]["x-mesh-user"] if it.status == 200 else it.status for it in replies
        ]

    alice = signer.subject("alice")
    cluster.processes.wait_until("api is up", lambda: users() == [alice, alice])
    assert users(client_id="robot") == [alice, alice]
    assert users(client_id="robot", sub=None) == [401, "robot"]
    for tolerated in ({"aud": None}, {"exp": now - 60}, {"nbf": now + 500}):
        assert users(**tolerated) == [401, alice], tolerated
    for wrong in ({"aud": "billing"}, {"sub": None}, {"exp": now - 700}, {"nbf": now + 3000}):
        assert users(**wrong) == [401, 401], wrong


def test_certificates_that_are_added_to_the_bundle_count_at_once(cluster, processes, tmp_path):
    authority = Authority(Processes(tmp_path))
    own = (tmp_path / "own.pem", tmp_path / "own.key")
    processes.run(
        *("openssl", "req", "-x509", "-nodes", "-newkey", "rsa:2048", "-subj", "/CN=provider"),
        *("-addext", f"subjectAltName=IP:{LOOPBACK}", "-out", own[0], "-keyout", own[1]),
    )
    with Provider(own) as self_signed, Provider(authority.issue(LOOPBACK)) as private:
        providers = {"self-signed": self_signed, "private": private}
        accept_tokens(cluster, {name: f'url = "{it.issuer}"' for name, it in providers.items()})

        def statuses():
            return [call(cluster, "api", it.api_token("alice")).status for it in providers.values()]

        assert statuses() == [503, 503]
        trusted = (cluster.authority.certificate, authority.certificate, own[0])
        processes.write("gw/ca.pem", "".join(file.read_text() for file in trusted))
        processes.wait_until("both are trusted", lambda: statuses() == [200, 200])
