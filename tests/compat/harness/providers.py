"""Mocks of identity providers. Each has the paths, claims and rules that its vendor documents."""

import base64
import hashlib
import json
import secrets
import time
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote_plus, urlencode, urlsplit

import jwt
from cryptography.hazmat.primitives.asymmetric import rsa

from harness.loopback import Handler, Server
from harness.processes import LOOPBACK

CLIENT, SECRET = "client-1", "s3cret~._-"
Json = dict[str, Any]
Response = tuple[int, dict[str, str], bytes]


def _json(document: Json, status: int = 200) -> Response:
    return status, {"content-type": "application/json"}, json.dumps(document).encode()


def _redirect(url: str) -> Response:
    return 302, {"location": url}, b""


class Provider(Server):
    """Follows OpenID Connect. It signs in the user in the header `x-user`, without a form."""

    ISSUER_PATH = ""
    PATHS = {
        "authorization_endpoint": "/authorize",
        "token_endpoint": "/token",
        "userinfo_endpoint": "/userinfo",
        "jwks_uri": "/keys",
        "end_session_endpoint": "/logout",
    }
    UNLISTED: tuple[str, ...] = ()
    SCOPES = {"openid", "profile", "email", "offline_access"}
    ROTATES_REFRESH_TOKENS = True

    def __init__(self, tls: tuple[Path, Path] | None, host: str = LOOPBACK, port: int = 0) -> None:
        super().__init__(_Handler, tls, (LOOPBACK, port) if port else None)
        self.origin = f"{'https' if tls else 'http'}://{host}:{self.server_port}"
        self.issuer = self.origin + self.ISSUER_PATH
        self.key = rsa.generate_private_key(65537, 2048)
        self.groups: dict[str, list[str]] = {}
        self.requested_paths: list[str] = []
        self._codes: dict[str, Json] = {}
        self._refresh_tokens: dict[str, Json] = {}
        self._access_tokens: dict[str, str] = {}

    def url(self, endpoint: str) -> str:
        return self.origin + self.PATHS[endpoint]

    def sign(self, claims: Json) -> str:
        """Adds the issuer and the times. A value of None removes a claim."""
        now = int(time.time())
        claims = {"iss": self.issuer, "iat": now, "exp": now + 3600} | claims
        claims = {name: value for name, value in claims.items() if value is not None}
        return jwt.encode(claims, self.key, "RS256", {"kid": "signing"})

    def api_token(self, user: str, **changes: object) -> str:
        """Returns the token with which `user` calls an API."""
        return self.sign(self.api_claims(user) | changes)

    # What vendors do differently

    def discovery(self) -> Json:
        endpoints = {name: self.url(name) for name in self.PATHS if name not in self.UNLISTED}
        methods = ["client_secret_post", "client_secret_basic"]
        return endpoints | {"issuer": self.issuer, "token_endpoint_auth_methods_supported": methods}

    def public_keys(self) -> list[Json]:
        key = jwt.algorithms.RSAAlgorithm.to_jwk(self.key.public_key(), as_dict=True)
        return [{"kty": "RSA", "use": "sig", "kid": "signing", "n": key["n"], "e": key["e"]}]

    def subject(self, user: str) -> str:
        return hashlib.sha256(user.encode()).hexdigest()[:20]

    def profile(self, user: str) -> Json:
        return {"sub": self.subject(user), "email": f"{user}@example.com"}

    def groups_of(self, user: str) -> list[str]:
        return self.groups.get(user, ["support"])

    def id_claims(self, user: str) -> Json:
        return self.profile(user)

    def api_claims(self, user: str) -> Json:
        return {"sub": self.subject(user), "aud": "orders", "groups": self.groups_of(user)}

    def userinfo(self, user: str) -> Response:
        return _json(self.profile(user) | {"groups": self.groups_of(user)})

    def callback_parameters(self) -> Json:
        return {}

    def grants_refresh(self, request: Json) -> bool:
        return "offline_access" in request["scope"].split()

    def logout(self, query: Json) -> Response:
        """Without a valid hint, the user has to confirm."""
        if not self.has_hint(query):
            return 200, {}, b"Do you want to log out?"
        return _redirect(query["post_logout_redirect_uri"])

    def has_hint(self, query: Json) -> bool:
        hint, key = query.get("id_token_hint"), self.key.public_key()
        return bool(hint and jwt.decode(hint, key, ["RS256"], audience=CLIENT))

    # The protocol

    def route(self, path: str, query: Json, headers: Any) -> Response:
        self.requested_paths.append(path)
        if path == self.ISSUER_PATH.rstrip("/") + "/.well-known/openid-configuration":
            return _json(self.discovery())
        match next((name for name, known in self.PATHS.items() if known == path), None):
            case "jwks_uri":
                return _json({"keys": self.public_keys()})
            case "authorization_endpoint":
                return self._authorize(query | {"user": headers["x-user"]})
            case "token_endpoint":
                return self._token(query, headers.get("authorization", ""))
            case "userinfo_endpoint":
                user = self._access_tokens.get(headers["authorization"].removeprefix("Bearer "))
                return self.userinfo(user) if user else _json({"error": "invalid_token"}, 401)
            case "end_session_endpoint":
                return self.logout(query)
            case "revocation_endpoint":
                self._refresh_tokens.pop(query["token"], None)
                return 200, {}, b""
        return 404, {}, b""

    def _authorize(self, request: Json) -> Response:
        result = {"state": request["state"]} | self.callback_parameters()
        if set(request["scope"].split()) <= self.SCOPES:
            result["code"] = secrets.token_urlsafe()
            self._codes[result["code"]] = request
        else:
            result["error"] = "invalid_scope"
        return _redirect(f"{request['redirect_uri']}?{urlencode(result)}")

    def _token(self, form: Json, authorization: str) -> Response:
        basic = base64.b64decode(authorization.removeprefix("Basic ")).decode().split(":")
        posted = [form.get("client_id"), form.get("client_secret")]
        if [CLIENT, SECRET] not in ([*map(unquote_plus, basic)], posted):
            return _json({"error": "invalid_client"}, 401)
        is_first = form["grant_type"] == "authorization_code"
        request = self._redeem_code(form) if is_first else self._redeem_refresh_token(form)
        if not request:
            return _json({"error": "invalid_grant"}, 400)
        claims = {"aud": CLIENT, "nonce": request["nonce"] if is_first else None}
        tokens = {"token_type": "Bearer", "expires_in": 3600}
        tokens["id_token"] = self.sign(claims | self.id_claims(request["user"]))
        tokens["access_token"] = secrets.token_urlsafe()
        self._access_tokens[tokens["access_token"]] = request["user"]
        if self.grants_refresh(request) and (is_first or self.ROTATES_REFRESH_TOKENS):
            # The refresh tokens of Entra ID and Cognito are about this long.
            tokens["refresh_token"] = secrets.token_urlsafe(1300)
            self._refresh_tokens[tokens["refresh_token"]] = request
        return _json(tokens)

    def _redeem_code(self, form: Json) -> Json | None:
        request = self._codes.pop(form["code"], {})
        digest = hashlib.sha256(form["code_verifier"].encode()).digest()
        proof = (jwt.utils.base64url_encode(digest).decode(), form["redirect_uri"])
        is_proven = proof == (request.get("code_challenge"), request.get("redirect_uri"))
        return request if is_proven else None

    def _redeem_refresh_token(self, form: Json) -> Json | None:
        tokens = self._refresh_tokens
        redeem = tokens.pop if self.ROTATES_REFRESH_TOKENS else tokens.get
        return redeem(form["refresh_token"], None)


class _Handler(Handler):
    server: Provider

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        query = dict(parse_qsl(url.query or self.read_body().decode()))
        self.respond(*self.server.route(url.path, query, self.headers))

    do_POST = do_GET


class Entra(Provider):
    """The endpoints for all tenants. A user's name may end with `.TENANT`."""

    ISSUER_PATH = "/organizations/v2.0"
    PATHS = {
        "authorization_endpoint": "/organizations/oauth2/v2.0/authorize",
        "token_endpoint": "/organizations/oauth2/v2.0/token",
        "userinfo_endpoint": "/oidc/userinfo",
        "jwks_uri": "/organizations/discovery/v2.0/keys",
        "end_session_endpoint": "/organizations/oauth2/v2.0/logout",
    }
    GROUPS_MAX = 200

    def tenant_issuer(self, tenant: str) -> str:
        return f"{self.origin}/{tenant}/v2.0"

    def discovery(self) -> Json:
        return super().discovery() | {"issuer": self.tenant_issuer("{tenantid}")}

    def public_keys(self) -> list[Json]:
        return [key | {"issuer": self.tenant_issuer("{tenantid}")} for key in super().public_keys()]

    def id_claims(self, user: str) -> Json:
        tenant, groups = user.partition(".")[2] or "home", self.groups_of(user)
        claims = {"iss": self.tenant_issuer(tenant), "tid": tenant, "ver": "2.0"}
        claims |= {"sub": self.subject(user), "preferred_username": f"{user}@example.com"}
        if len(groups) <= self.GROUPS_MAX:
            return claims | {"groups": groups or None}
        source = {"src1": {"endpoint": f"{self.origin}/v1.0/users/{user}/getMemberObjects"}}
        return claims | {"_claim_names": {"groups": "src1"}, "_claim_sources": source}

    def api_claims(self, user: str) -> Json:
        return self.id_claims(user) | {"aud": "api-client-id", "azp": CLIENT, "scp": "read write"}

    def userinfo(self, user: str) -> Response:
        return _json(self.profile(user))

    def logout(self, query: Json) -> Response:
        return _redirect(query["post_logout_redirect_uri"])


class Google(Provider):
    """It has no groups and no logout. Here, a user's first group is their Workspace domain."""

    PATHS = {
        "authorization_endpoint": "/o/oauth2/v2/auth",
        "token_endpoint": "/token",
        "userinfo_endpoint": "/v1/userinfo",
        "jwks_uri": "/oauth2/v3/certs",
    }
    SCOPES = {"openid", "profile", "email"}
    ROTATES_REFRESH_TOKENS = False

    def profile(self, user: str) -> Json:
        return super().profile(user) | {"email_verified": True, "hd": self.groups_of(user)[0]}

    def id_claims(self, user: str) -> Json:
        return self.profile(user) | {"azp": CLIENT}

    def api_claims(self, user: str) -> Json:
        """Access tokens are opaque, so APIs get ID tokens. Their issuer may lack its scheme."""
        return self.id_claims(user) | {"aud": CLIENT, "iss": self.issuer.removeprefix("https://")}

    def userinfo(self, user: str) -> Response:
        return _json(self.profile(user))

    def grants_refresh(self, request: Json) -> bool:
        """A returning user gets a refresh token only after the consent screen."""
        return (request.get("access_type"), request.get("prompt")) == ("offline", "consent")


class Okta(Provider):
    """The default authorization server. Only userinfo has the groups, as with a thin ID token."""

    ISSUER_PATH = "/oauth2/default"
    PATHS = {name: f"/oauth2/default/v1{path}" for name, path in Provider.PATHS.items()}

    def id_claims(self, user: str) -> Json:
        return self.profile(user) | {"ver": 1, "amr": ["pwd"], "preferred_username": user}

    def api_claims(self, user: str) -> Json:
        claims = {"aud": "api://default", "cid": CLIENT, "uid": self.subject(user), "scp": ["read"]}
        return super().api_claims(user) | claims | {"sub": f"{user}@example.com"}

    def logout(self, query: Json) -> Response:
        if not self.has_hint(query):
            return _json({"errorCode": "invalid_client"}, 400)
        return super().logout(query)


class Auth0(Provider):
    """The issuer ends with a slash, and an action adds roles under a URL as their name."""

    ISSUER_PATH = "/"
    PATHS = Provider.PATHS | {
        "token_endpoint": "/oauth/token",
        "jwks_uri": "/.well-known/jwks.json",
        "end_session_endpoint": "/oidc/logout",
    }
    ROLES = "https://example.com/roles"

    def subject(self, user: str) -> str:
        return f"auth0|{super().subject(user)}"

    def profile(self, user: str) -> Json:
        return super().profile(user) | {self.ROLES: self.groups_of(user)}

    def api_claims(self, user: str) -> Json:
        audiences = ["https://api.example.com", self.url("userinfo_endpoint")]
        return self.profile(user) | {"aud": audiences, "azp": CLIENT, "scope": "openid read"}

    def userinfo(self, user: str) -> Response:
        return _json(self.profile(user))


class Keycloak(Provider):
    """A realm with two mappers: one adds the roles to ID tokens, and one the API's audience."""

    ISSUER_PATH = "/realms/corp"
    PATHS = {
        name: f"/realms/corp/protocol/openid-connect{path}"
        for name, path in (
            Provider.PATHS | {"authorization_endpoint": "/auth", "jwks_uri": "/certs"}
        ).items()
    }

    def public_keys(self) -> list[Json]:
        [key] = super().public_keys()
        return [key | {"kid": "encryption", "use": "enc", "alg": "RSA-OAEP"}, key]

    def callback_parameters(self) -> Json:
        return {"iss": self.issuer, "session_state": "1"}

    def id_claims(self, user: str) -> Json:
        roles = {"roles": ["offline_access", *self.groups_of(user)]}
        return self.profile(user) | {"typ": "ID", "azp": CLIENT, "realm_access": roles}

    def api_claims(self, user: str) -> Json:
        return self.id_claims(user) | {"typ": "Bearer", "aud": ["orders", "account"]}

    def userinfo(self, user: str) -> Response:
        return _json(self.profile(user))

    def grants_refresh(self, request: Json) -> bool:
        return True


class Cognito(Provider):
    """Access tokens have no audience, and logout has a parameter of its own."""

    ISSUER_PATH = "/us-east-1_Pool"
    PATHS = {
        "authorization_endpoint": "/oauth2/authorize",
        "token_endpoint": "/oauth2/token",
        "userinfo_endpoint": "/oauth2/userInfo",
        "jwks_uri": "/us-east-1_Pool/.well-known/jwks.json",
        "end_session_endpoint": "/logout",
    }
    UNLISTED = ("end_session_endpoint",)
    SCOPES = {"openid", "profile", "email"}
    ROTATES_REFRESH_TOKENS = False

    def id_claims(self, user: str) -> Json:
        claims = {"token_use": "id", "cognito:username": user}
        return self.profile(user) | claims | {"cognito:groups": self.groups_of(user)}

    def api_claims(self, user: str) -> Json:
        claims = {"sub": self.subject(user), "token_use": "access", "client_id": CLIENT}
        return claims | {"username": user, "cognito:groups": self.groups_of(user)}

    def userinfo(self, user: str) -> Response:
        return _json(self.profile(user) | {"email_verified": "true", "username": user})

    def grants_refresh(self, request: Json) -> bool:
        return True

    def logout(self, query: Json) -> Response:
        if query.get("client_id") != CLIENT or "logout_uri" not in query:
            return 400, {}, b"Required String parameter 'redirect_uri' is not present"
        return _redirect(query["logout_uri"])
