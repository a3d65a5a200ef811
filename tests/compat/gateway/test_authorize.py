"""External authorization with Open Policy Agent, and forward-auth with nginx."""

import json
import os
import signal

import pytest
from grpc import StatusCode

from harness.cluster import instance
from harness.curl import curl, wait_for_status
from harness.processes import free_port
from harness.servers import start_nginx, start_python
from harness.upstreams import Caller

REGO = """
package orders

default allow := false

allow if not startswith(input.path, "/admin")

allow if "gold" in input.user.claims.plan

decision := {"allow": allow, "headers": {"x-input": json.marshal(input), "x-unlisted": "1"}}

rpc if input.headers["x-team"] == "support"
"""

FORWARD_AUTH = """
add_header x-role $cookie_role;
add_header x-input
    "$http_x_forwarded_method $http_x_forwarded_uri $http_x_original_uri [$http_x_original_user]";
add_header set-cookie state=1 always;
error_page 410 /large;
if ($uri = /large) { break; }
if ($cookie_session = good) { return 204; }
if ($cookie_session = banned) { return 403 "go away"; }
if ($cookie_session = large) { return 410; }
if ($cookie_session = crash) { return 500; }
return 302 https://login.test/?next=$http_x_forwarded_uri;
"""

OPA = {"service": "opa", "by": "opa", "path": "/v1/data/orders/allow", "timeout": "10s"}
FORWARD = OPA | {"service": "sso", "by": "forward", "path": "/check"}
HOOKS = {
    "orders": OPA | {"path": "/v1/data/orders/decision"},
    "private": OPA | {"path": "/v1/data/orders/decision", "send_headers": ["x-team"]},
    "typo": OPA | {"path": "/v1/data/orders/alow", "on_error": "allow"},
    "strict": OPA | {"timeout": "200ms"},
    "lenient": OPA | {"timeout": "200ms", "on_error": "allow"},
    "unlisted": OPA,
    "rpc": OPA | {"path": "/v1/data/orders/rpc"},
    "wiki": FORWARD,
    "blog": FORWARD | {"on_error": "allow"},
    "nested": FORWARD | {"service": "wiki"},
}
WEB, LOCAL = Caller("web", *HOOKS), Caller("local", "nested", "orders")
SESSION = {"cookie": "session=good"}

POLICY = """
site.wiki = { gateway = "edge", hosts = ["wiki.test"], tls = false, to = "wiki" }
allow.opa = [{ from = ["orders", "private", "typo", "strict", "lenient", "rpc"] }]
allow.sso = [{ from = ["wiki", "blog"] }]
deny.orders = [{ from = ["local"] }]
service.opa.protocol = "http"
service.sso = { protocol = "http", trusted_proxies = ["wiki", "blog"] }
service.orders.users.partners = { keys = "partners" }
"""


@pytest.fixture(scope="module", autouse=True)
def hosts(cluster, processes):
    """OPA runs on another host than the services that ask it, and nginx on the same."""
    opa = free_port()
    processes.start(
        *("opa", "opa", "run", "--server", "--disable-telemetry", "--addr", f"127.0.0.1:{opa}"),
        processes.write("orders.rego", REGO),
        port=opa,
    )
    pages = processes.write("pages/large", "x" * 100_000).parent
    instances = instance("sso", start_nginx(processes, f"root {pages}; {FORWARD_AUTH}"))
    policy = POLICY
    for name, hook in HOOKS.items():
        protocol, program = ("grpc", "grpc_server") if name == "rpc" else ("http", "reflect")
        instances += instance(name, start_python(processes, program))
        policy += f'allow.{name} = [{{ from = ["*"] }}]\nservice.{name}.protocol = "{protocol}"\n'
        for key, value in (hook | {"set_headers": ["x-role", "x-input"]}).items():
            policy += f"service.{name}.authorize.{key} = {json.dumps(value)}\n"
    cluster.apply("hooks", policy)
    cluster.add_host("callee", instances + LOCAL.instance)
    cluster.add_gateway("caller", others=WEB.instance + instance("opa", opa))
    for name in ("orders", "private", "strict", "lenient", "wiki", "blog"):
        WEB.wait_for(processes, 200, name, SESSION)
    WEB.wait_for(processes, 403, "typo")
    LOCAL.wait_for(processes, 200, "nested", SESSION)
    wait_for_status(cluster, "caller", "http://wiki.test/", 302)


def failure(reply):
    return reply.status, reply.headers.get("mesh-error")


def opa_input(reply):
    return json.loads(reply.json()["headers"]["x-input"])


def test_opa_sees_the_request_that_the_application_gets():
    reply = WEB.call("orders", "/a/../%69tems?q=1", {"host": "Orders."}, "payload")
    seen, asked = reply.json(), opa_input(reply)
    assert (seen["path"], seen["body"]) == ("/items?q=1", "payload")
    assert (asked["method"], asked["path"], asked["query"]) == ("POST", "/items", "q=1")
    assert asked["host"] == seen["headers"]["host"] == "orders"
    assert asked["caller"].endswith("/web")
    assert "user" not in asked
    assert "x-unlisted" not in seen["headers"]


@pytest.mark.parametrize("path", ["/admin", "/%61dmin", "//admin", "/a/../admin"])
def test_opa_denies_every_spelling(path):
    assert failure(WEB.call("orders", path)) == (403, "authz_denied")


def test_opa_receives_the_verified_user_but_not_the_api_key(cluster):
    options = ("--for", "orders", "--name", "acme", "--claim", "plan=gold")
    key = cluster.mesh("key", "create", "partners", *options).stdout.strip()
    cluster.mesh("wait")
    reply = WEB.call("orders", "/admin", {"x-api-key": key})
    assert opa_input(reply)["user"]["subject"] == "acme"
    assert key not in reply.text


def test_only_listed_headers_are_sent():
    reply = WEB.call("private", "/", SESSION | {"x-team": "support"})
    assert opa_input(reply)["headers"] == {"x-team": "support"}


def test_undefined_decision_denies_even_if_errors_allow():
    reply = WEB.call("typo")
    assert failure(reply) == (403, "authz_denied")
    assert "undefined" in reply.text


def test_hook_never_grants():
    assert failure(LOCAL.call("orders")) == (403, "denied")


def test_check_needs_an_allow_rule_for_the_callee(processes):
    processes.wait_until("OPA denies the callee", lambda: "(denied)" in WEB.call("unlisted").text)
    assert failure(WEB.call("unlisted")) == (503, "authz_unavailable")


def test_grpc(processes):
    processes.wait_until("rpc is up", lambda: WEB.call_grpc("rpc", {}) != StatusCode.UNAVAILABLE)
    assert WEB.call_grpc("rpc", {}) == StatusCode.PERMISSION_DENIED
    seen = WEB.call_grpc("rpc", {"x-team": "support", "x-role": "forged"})
    assert (seen["x-team"], seen.get("x-role")) == ("support", None)


def test_timeout_denies_unless_errors_allow(processes):
    os.kill(processes.pid("opa"), signal.SIGSTOP)
    os.waitid(os.P_PID, processes.pid("opa"), os.WSTOPPED)
    try:
        strict, lenient = (WEB.call(to, "/", {"x-role": "forged"}) for to in ("strict", "lenient"))
    finally:
        os.kill(processes.pid("opa"), signal.SIGCONT)
    assert failure(strict) == (503, "authz_unavailable")
    assert "200 ms" in strict.text
    assert "x-role" not in lenient.json()["headers"]
    WEB.wait_for(processes, 200, "strict")


def test_forward_auth_sets_headers_that_the_client_cannot():
    names = ("x-role", "x_role", "x-forwarded-uri", "x-original-uri", "x-original-user")
    forged = dict.fromkeys(names, "forged")
    for cookie, role in (("session=good; role=editor", "editor"), ("session=good", None)):
        seen = WEB.call("wiki", "/a/../page?q=1", forged | {"cookie": cookie}, "text").json()
        assert (seen["path"], seen["body"]) == ("/page?q=1", "text")
        assert seen["headers"]["x-input"] == "POST /page?q=1 /page?q=1 []"
        assert (seen["headers"].get("x-role"), seen["headers"].get("x_role")) == (role, None)


def test_forward_auth_response_reaches_the_client_of_a_gateway(cluster):
    reply = curl(cluster, "caller", "http://wiki.test/page")
    assert (reply.status, reply.headers["location"]) == (302, "https://login.test/?next=/page")
    assert reply.headers["set-cookie"] == "state=1"
    reply = curl(cluster, "caller", "http://wiki.test/", "--cookie", "session=banned")
    assert (reply.status, reply.text) == (403, "go away")


def test_forward_auth_server_error_denies_unless_errors_allow():
    crash = {"cookie": "session=crash"}
    assert failure(WEB.call("wiki", "/", crash)) == (503, "authz_unavailable")
    assert WEB.call("blog", "/", crash).status == 200


def test_oversized_messages_never_fail_open():
    reply = WEB.call("blog", "/", {"cookie": "session=large"})
    assert (reply.status, reply.text) == (410, "")
    # The check repeats the target, and so exceeds the limit on headers.
    assert failure(WEB.call("blog", "/?" + "x" * 50_000)) == (503, "authz_unavailable")


def test_authorization_service_may_have_a_hook_of_its_own():
    assert [LOCAL.call("nested", "/", sent).status for sent in (SESSION, {})] == [200, 302]
