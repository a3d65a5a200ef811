"""Makes a deployment store what feature level 6 added, for make_fixture.py.

The service `robot` on the node "desk" calls the services on the node "depot", and those that the
peer "east" shares in a sameness group. This builds on level_4.py and level_5.py, and
test_upgrade.py checks what is stored here.
"""

import hashlib
import json
import shutil
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPMessage
from http.cookies import SimpleCookie
from pathlib import Path
from string import Template
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

from harness.client import Response
from harness.cluster import instance
from harness.consul_api import ConsulApi, Reply, send, wait_for_api, wait_for_kv
from harness.loopback import Handler, Server
from harness.processes import LOOPBACK, is_listening
from versions import container, level_4, level_5
from versions.deployment import APPLICATION, CANARY, Deployment
from versions.level_5 import STEPS

SERVICES = ("lab-renamed", "lab-limited", "lab-boxed", "lab-members", "lab-proxied", "lab-bank")
SERVICES += ("lab-vault", "lab-down", "twin-api", "twin-away", "twin-pinned", "twin-weak")
UPSTREAMS = dict(zip(SERVICES, range(17450, 17470), strict=False))
PROVIDER, BANK, PROXY, HTTPS, HTTP, EAST_HTTP, EAST_API = range(17470, 17477)
CONSUL, CONSUL_INSTANCES, CONSUL_REMOTE = range(17477, 17480)
DEPOT_CONSUL, DEPOT_CONSUL_INSTANCES, DNS = range(17480, 17483)
BRIDGE, SLOT, MEMBER_PORT, FIRST_RANGED = 17483, 17484, 17486, 17488
HOSTS = ("depot", "desk")
QUOTA = 3
PASSWORD = "open sesame"
"""The password of the site and the proxy, the site's client secret, and the token for Consul."""

QUERIES = ("service show lab-ranged", "service show lab-boxed")
"""Commands whose output must survive an upgrade."""

DESK_SETTINGS = f"""
http = "{LOOPBACK}:{PROXY}"
consul_http = "{LOOPBACK}:{CONSUL}"
consul_instance_port = {CONSUL_INSTANCES}
consul_remote.listen = "{LOOPBACK}:{CONSUL_REMOTE}"
workload_socket = "{{home}}/desk/workload.sock"
"""
LISTENERS = (
    f'{{ service = "{name}", listen = "{LOOPBACK}:{port}" }}' for name, port in UPSTREAMS.items()
)
DESK_INSTANCES = f"""
{instance("lab-far", CANARY)}
[instance.robot]
service = "robot"
user = "0"
upstreams = ["lab-network", {", ".join(LISTENERS)}]
consul_tokens = ["{hashlib.sha256(PASSWORD.encode()).hexdigest()}"]

[instance.door]
service = "door"
gateway = {{ https = "{LOOPBACK}:{HTTPS}", http = "{LOOPBACK}:{HTTP}" }}
"""
DEPOT_SETTINGS = f"""
dns = "{LOOPBACK}:{DNS}"
dns_left_ports = ["80"]
dns_addresses = "loopback"
consul_http = "{LOOPBACK}:{DEPOT_CONSUL}"
consul_instance_port = {DEPOT_CONSUL_INSTANCES}
"""
PLAIN = ("lab-pages", "lab-limited", "twin-api", "twin-shop")
DEPOT_INSTANCES = f"""
{"".join(instance(service, APPLICATION) for service in PLAIN)}
{instance("lab-down", APPLICATION)}
check = [{{ ttl = "1h" }}]

{instance("lab-bridged", APPLICATION)}
bridge = {{ interface = "br-absent", source = "192.0.2.7/32", static = true }}
upstreams = [{{ service = "lab-pages", listen = "192.0.2.6:{BRIDGE}" }}]

[instance.exit]
service = "exit"
gateway.egress = true
"""
RENAMED = f'[instance.{{}}]\nservice = "lab-renamed"\nport = {APPLICATION}\n'
POOL = f"""
[pool.lab-pooled]
service = "lab-pooled"
unit = "keyed@.service"
ports = "{SLOT}-{SLOT + 1}"
export_key = true
"""
EAST_PLAIN = ("twin-api", "twin-shop", "twin-pinned", "twin-weak")
EAST_INSTANCES = f"""
{"".join(instance(service, CANARY) for service in EAST_PLAIN)}
{instance("twin-db", CANARY)}
member_ports = ["{MEMBER_PORT}-{MEMBER_PORT + 1}"]

[instance]
v1 = {{ service = "twin-away", port = {APPLICATION}, meta.version = "1" }}
v2 = {{ service = "twin-away", port = {CANARY}, meta.version = "2" }}
door = {{ service = "door", gateway.http = "{LOOPBACK}:{EAST_HTTP}" }}

[instance.robot]
service = "robot"
upstreams = [{{ service = "twin-api", listen = "{LOOPBACK}:{EAST_API}" }}]
"""
EAST_ROLLOUT = """
[rollout.twin-away]
from = "v1"
to = "v2"
steps = ["50%", "100%"]
every = "1d"
gates = ["errors < 1%"]
warmup = "1m"
start_timeout = "1h"
"""
ROLLOUT_WITHOUT_CANARY = """
[service.lab-{name}]
subset.v1.meta.version = "1"
subset.v2.meta.version = "2"

[rollout.lab-{name}]
from = "v1"
to = "v2"
warmup = "1m"
start_timeout = "1s"
"""
AUTH_METHOD = """
issuer = "http://127.0.0.1:{port}"
jwks = '{jwks}'
authorization_url = "http://127.0.0.1:{port}/login"
token_url = "http://127.0.0.1:{port}/token"
client = "mesh"
client_auth = "client_secret_post"
audience = "mesh"
name_claim = "sub"
grant = [{{ claims.team = "sre", role = "admin" }}]
"""


def record_for_checkpoint(mesh: Deployment) -> None:
    """Adds the hosts, the container and the policy, and fills every replicated table."""
    processes, east = mesh.processes, mesh.peer
    shutil.copy(mesh.home / "provider/key", mesh.home / "provider.key")
    processes.write("back/services.d/keyed.toml", POOL)
    processes.write("depot/services.d/renamed.toml", RENAMED.format("before"))
    add_port_ranges(mesh, "first")
    mesh.add_host("depot", DEPOT_INSTANCES, DEPOT_SETTINGS)
    mesh.add_host("desk", DESK_INSTANCES, DESK_SETTINGS.format(home=mesh.home))
    east.processes.write("host/services.d/twins.toml", EAST_INSTANCES)
    set_secrets(mesh)

    east.apply("group", read_policy(mesh, "level_6_group.toml") + EAST_ROLLOUT)
    apply_policy(mesh, "first")
    set_audience(mesh, "unused")

    grant = processes.write("depot/containers.d/nomad.toml", 'namespaces.default = ["lab-*"]\n')
    grant.chmod(0o644)
    grant.parent.chmod(0o755)
    container.start(mesh)
    container.start_helper(mesh, "depot")
    container.attach(mesh, "depot", "lab-boxed")
    wait_for(mesh, "lab-boxed")
    processes.wait_until("the pool runs", lambda: is_listening(SLOT))
    change_every_table(mesh, "first")


def record_for_log(mesh: Deployment) -> None:
    """Changes every replicated table again, and makes the server and the agents write files."""
    processes = mesh.processes
    mesh.peer.mesh("rollout", "promote", "twin-away")
    apply_policy(mesh, "second")
    add_port_ranges(mesh, "second")
    change_every_table(mesh, "second")
    mesh.mesh("ca", "rotate", "--jwt")
    # The agent keeps its tokens through a rotation, so only a new one is of the active key.
    set_audience(mesh, "vault")
    processes.wait_until("four keys are published", lambda: len(published_keys(mesh)) == 4)
    processes.write("jwks.json", json.dumps(published_keys(mesh)))
    processes.write("robot.jwt", wait_for_jwt(mesh, "vault"))

    with container.inside(mesh):
        registration = {"Name": "lab-boxed", "ID": "registered", "Port": container.PORT}
        registered = ConsulApi(DEPOT_CONSUL).put("agent/service/register", registration)
        assert registered.status == 200, registered.text
        processes.write("container.address", level_4.look_up("lab-far.mesh", 53))
    processes.wait_until("the container calls a name", lambda: call_from_container(mesh))
    processes.wait_until(
        "each has two healthy instances",
        lambda: level_4.healthy(mesh, "lab-boxed") == level_4.healthy(mesh, "lab-ranged") == 2,
    )

    with outside_servers(mesh):
        for service in ("lab-renamed", "lab-limited", "lab-members", "lab-proxied", "lab-bank"):
            wait_for(mesh, service)
        processes.wait_until("the network is open", lambda: tunnel(LOOPBACK, PROVIDER) == 200)
    processes.wait_until("east's canary has all calls", lambda: ports_of("twin-away") == {CANARY})
    # The servers record whether these requests meet the `unless` of their route.
    for status, headers in ((405, {}), (200, {"x-reader": "1"})):
        wait_for_page(mesh, "lab.test/api", status, headers)
    processes.wait_until(
        "the requests are recorded", lambda: "door" in mesh.mesh("suggest", "lab-pages").stdout
    )

    def has_incident() -> bool:
        assert call("lab-down").status == 503
        return any(event["subject"] == "lab-down" for event in incidents(mesh))

    processes.wait_until("the outage is an incident", has_incident)
    processes.write("incidents.json", json.dumps(incidents(mesh)))


def record_without_server(mesh: Deployment) -> None:
    """Renames an instance that its callers know by the old name, and breaks the grant."""
    processes = mesh.processes
    processes.write("depot/services.d/renamed.toml", RENAMED.format("after"))
    processes.wait_until("the rename is stored", (mesh.home / "depot/data/former-names").exists)
    for name in ("depot", "helper"):
        processes.stop(name)
    (mesh.home / "depot/containers.d/nomad.toml").write_text("[invalid")


def read_policy(mesh: Deployment, file: str) -> str:
    values = {"application": APPLICATION, "provider": PROVIDER, "bank": BANK, "https": HTTPS}
    values |= {"quota": QUOTA, "jwks": level_5.read_jwks(mesh)}
    return Template(Path(__file__).with_name(file).read_text()).safe_substitute(values)


def apply_policy(mesh: Deployment, step: str) -> None:
    """The comment makes each step a new version of both files."""
    for name, file in (("group", "level_6_group.toml"), ("lab", "level_6.toml")):
        mesh.apply(name, f"{read_policy(mesh, file)}# {step}\n")


def add_port_ranges(mesh: Deployment, step: str) -> None:
    """Declares an instance of `lab-ranged`. Nothing listens on its ports."""
    port = FIRST_RANGED + 6 * STEPS.index(step)
    keys = f'ports = ["{port + 1}-{port + 2}"]\nmember_ports = ["{port + 3}-{port + 4}"]\n'
    keys += f"direct_ports = [{port + 5}]\n"
    declaration = f'[instance.ranged-{step}]\nservice = "lab-ranged"\nport = {port}\n{keys}'
    mesh.processes.write(f"depot/services.d/ranged-{step}.toml", declaration)


def set_secrets(mesh: Deployment) -> None:
    digest = b64encode(hashlib.sha1(PASSWORD.encode()).digest()).decode()
    level_4.set_secret(mesh, "htpasswd", f"ann:{{SHA}}{digest}\n", "--for", "door")
    to_proxy = ("--for", "exit", "--send-to", "lab-proxied")
    level_4.set_secret(mesh, "proxy-password", f"mesh:{PASSWORD}", *to_proxy)
    for one in (mesh, mesh.peer):
        level_4.set_secret(one, "twin-client", PASSWORD, "--for", "door")
    mesh.set_certificate("id-cert", "localhost", service="door")

    def issue(host: str) -> str:
        return "".join(file.read_text() for file in mesh.authority.issue(host))

    mesh.processes.write("bank.pem", issue("bank.test"))
    to_bank = ("--for", "robot", "--send-to", "lab-bank")
    level_4.set_secret(mesh, "bank-client", issue("customer.test"), *to_bank)


def change_every_table(mesh: Deployment, name: str) -> None:
    processes, consul = mesh.processes, ConsulApi(CONSUL)
    create_owned_credentials(mesh, name)
    share_users(mesh, name)
    mesh.mesh("peer", "move", "east", "--api-address", mesh.peer.processes.env["MESH_ADDR"])
    processes.wait_until("a key signs JWTs", lambda: published_keys(mesh))
    mesh.mesh("ca", "rotate", "--jwt", "--immediate")

    mesh.apply(f"lab-{name}", ROLLOUT_WITHOUT_CANARY.format(name=name))
    processes.wait_until("the canary has failed", lambda: has_failed_to_start(mesh, f"lab-{name}"))

    wait_for_api(mesh, consul)
    wait_for_kv(mesh, consul, "lab/none")
    write = {"Verb": "set", "Key": f"lab/{name}", "Value": b64encode(name.encode()).decode()}
    read = {"Verb": "get-or-empty", "Key": "lab/none"}
    assert consul.put("txn", [{"KV": write}, {"KV": read}]).json["Results"]
    node = {"Node": name, "Address": f"192.0.2.{STEPS.index(name) + 1}", "NodeMeta": {"rack": "1"}}
    node["Service"] = {"Service": "lab-appliance", "Port": 5432, "Tags": [name]}
    node["Check"] = {"Name": "alive", "Status": "passing", "ServiceID": "lab-appliance"}
    assert consul.put("catalog/register", node).json


def create_owned_credentials(mesh: Deployment, name: str) -> None:
    """An admin with an email address logs in, and creates each kind of credential."""
    method = AUTH_METHOD.format(port=PROVIDER, jwks=level_5.read_jwks(mesh))
    files = ("--file", mesh.processes.write("method", method))
    files += ("--secret-file", mesh.processes.write("secret", PASSWORD))
    mesh.mesh("auth", "set", f"admins-{name}", *files)
    claims = {"sub": f"admin-{name}", "aud": "mesh", "team": "sre", "email": f"{name}@lab.test"}
    jwt = mesh.processes.write("admin.jwt", sign(mesh, claims))
    level_5.log_in(mesh, f"admins-{name}", f"admin-{name}", jwt.name)
    for kind, command in {
        "bound": "token create --role viewer --ttl 4h",
        "lasting": "token create --role viewer --lasting",
        "group": "group token workers --lasting",
        "peer": f"peer token owned-{name}",
    }.items():
        out = ("--out", f"{name}-{kind}.token")
        done = level_5.run_as(mesh, f"admin-{name}", *command.split(), *out)
        assert done.returncode == 0, done.stderr


def share_users(mesh: Deployment, name: str) -> None:
    """Stores east's API keys, logins and usage in this mesh, and a logout."""
    processes = mesh.processes
    for key, plan in ((name, "gold"), (f"{name}-revoked", "gold"), (f"{name}-trial", "trial")):
        created = mesh.peer.mesh("key", "create", "twins", "--name", key, f"--claim=plan={plan}")
        processes.write(f"twin-{key}.key", created.stdout)
    wait_for(mesh, "twin-api", 200, level_4.bearer(mesh, f"twin-{name}-revoked.key"))
    mesh.mesh("key", "revoke", "twins", "--for", "twin-api", "--name", f"{name}-revoked")
    trial = level_4.bearer(mesh, f"twin-{name}-trial.key")
    processes.wait_until(
        "the quota is used up in east", lambda: level_5.send(EAST_API, "/", trial).status == 429
    )
    processes.wait_until("this mesh knows that", lambda: name in exhausted_trials(mesh))

    with outside_servers(mesh):
        from_east, ended = log_in(mesh, name, EAST_HTTP), log_in(mesh, f"{name}-ended", HTTP)
        wait_for_page(mesh, "twin.localhost/", 200, from_east)
        log_out(mesh, ended)
    processes.write(f"{name}.cookies", json.dumps({"from_east": from_east, "ended": ended}))


class Provider(Handler):
    """Takes an ID token for an authorization code. It fails to revoke refresh tokens."""

    def do_GET(self) -> None:
        self.respond(200, {})

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.read_body().decode()))
        self.server.posted.append(self.path)
        if self.path != "/token" or form.get("client_secret") != PASSWORD:
            self.respond(503, {})
            return
        tokens = {"token_type": "Bearer", "access_token": "access", "refresh_token": "refresh"}
        body = json.dumps(tokens | {"id_token": form["code"]}).encode()
        self.respond(200, {"content-type": "application/json"}, body)


@contextmanager
def outside_servers(mesh: Deployment) -> Iterator[list[str]]:
    """Runs the provider, and a bank that prints its client's certificate.

    Yields the paths to which the provider has received POST requests.
    """
    mesh.processes.start(
        *("bank", "openssl", "s_server", "-www", "-Verify", 5, "-cert", "bank.pem"),
        *("-accept", f"{LOOPBACK}:{BANK}"),
        port=BANK,
    )
    with Server(Provider, address=(LOOPBACK, PROVIDER)) as provider:
        provider.posted = []
        yield provider.posted
    mesh.processes.stop("bank")


def sign(mesh: Deployment, claims: dict[str, Any]) -> str:
    """Returns a token of the provider. It reads the mesh's clock, which the tests set back."""
    now = int(mesh.processes.run("date", "+%s").stdout)
    claims = claims | {"iss": f"http://{LOOPBACK}:{PROVIDER}", "iat": now, "exp": now + 86_400}
    return level_4.sign(mesh, claims, "provider.key")


def log_in(mesh: Deployment, user: str, port: int) -> dict[str, str]:
    """Returns the headers of a browser that has logged in at the gateway on `port`."""

    def cookies(reply: Reply) -> dict[str, str]:
        jar = SimpleCookie()
        for header in reply.headers.get_all("set-cookie", []):
            jar.load(header)
        return {"cookie": "; ".join(f"{key}={it.value}" for key, it in jar.items() if it.value)}

    start = wait_for_page(mesh, "twin.localhost/", 302, {"accept": "text/html"}, port)
    request = dict(parse_qsl(urlsplit(start.headers["location"]).query))
    code = sign(mesh, {"sub": user, "aud": "twin", "nonce": request["nonce"]})
    query = urlencode({"code": code, "state": request["state"]})
    done = visit(f"twin.localhost/.mesh/callback?{query}", cookies(start), port)
    assert "location" in done.headers, done
    wait_for_page(mesh, "twin.localhost/", 200, cookies(done), port)
    return cookies(done)


def log_out(mesh: Deployment, browser: dict[str, str]) -> None:
    """Waits until the gateway also refuses a copy of the cookie."""
    visit("twin.localhost/.mesh/logout", browser)
    wait_for_page(mesh, "twin.localhost/", 401, browser)


def visit(url: str, headers: dict[str, str] | None = None, port: int = HTTP) -> Reply:
    """Sends a request to a gateway. The status is 0 while it does not respond."""
    host, _, path = url.partition("/")
    with suppress(ConnectionError):
        return send((LOOPBACK, port), "GET", f"/{path}", Host=host, **headers or {})
    return Reply(0, "", HTTPMessage())


def wait_for_page(
    mesh: Deployment, url: str, status: int, headers: dict[str, str] | None = None, port: int = HTTP
) -> Reply:
    def reply() -> Reply | None:
        found = visit(url, headers, port)
        return found if found.status == status else None

    return mesh.processes.wait_until(f"{url} responds with {status}", reply)


def call(service: str, headers: dict[str, str] | None = None) -> Response:
    """Sends a request as `robot`."""
    return level_5.send(UPSTREAMS[service], "/", headers)


def wait_for(
    mesh: Deployment, service: str, status: int = 200, headers: dict[str, str] | None = None
) -> Response:
    def response() -> Response | None:
        found = call(service, headers)
        return found if found.status == status else None

    return mesh.processes.wait_until(f"{service} responds with {status}", response)


def ports_of(service: str) -> set[int | None]:
    """Returns the ports of the applications that serve a series of requests."""
    responses = (call(service) for _ in range(20))
    return {json.loads(one.text)["port"] if one.status == 200 else None for one in responses}


def tunnel(host: str, port: int) -> int:
    return level_5.tunnel(host, port, PROXY).status


def call_from_container(mesh: Deployment) -> Any:
    """Calls the address that the container has once looked up. Returns what the application saw."""
    address = (mesh.home / "container.address").read_text()
    with container.inside(mesh), suppress(ConnectionError):
        reply = send((address, CANARY), "GET", "/")
        return reply.status == 200 and reply.json
    return None


def set_audience(mesh: Deployment, audience: str) -> None:
    mesh.apply("jwt", f'service.robot.jwt.{audience} = "{audience}"\n')


def wait_for_jwt(mesh: Deployment, audience: str) -> str:
    """Returns the JWT that the agent of `robot` has for `audience`."""
    file = mesh.home / f"jwts/{audience}.jwt"
    file.parent.mkdir(exist_ok=True)

    def is_exported() -> bool:
        export = ("agent", "jwt", "robot", "--out", file.parent, "--socket", "desk/agent.sock")
        return mesh.mesh(*export, check=False).returncode == 0 and file.exists()

    mesh.processes.wait_until(f"there is a JWT for {audience}", is_exported)
    token = file.read_text()
    shutil.rmtree(file.parent)
    return token


def published_keys(mesh: Deployment) -> list[Any]:
    """Returns the keys for JWTs that the gateway serves, or none while it does not."""
    done = mesh.processes.run(
        *("curl", "--silent", "--fail", "--cacert", "desk/ca.pem"),
        *("--connect-to", f"::{LOOPBACK}:{HTTPS}", "https://localhost/.well-known/jwks.json"),
        check=False,
    )
    return json.loads(done.stdout)["keys"] if done.returncode == 0 else []


def exhausted_trials(mesh: Deployment) -> list[str]:
    """Returns the steps whose trial key has used up its quota."""
    lines = mesh.mesh("quota", "list", "twin-api").stdout.splitlines()
    exhausted = "".join(line for line in lines if "exhausted" in line)
    return [name for name in STEPS if f"{name}-trial" in exhausted]


def has_failed_to_start(mesh: Deployment, service: str) -> bool:
    return mesh.query("rollout", "status")["details"][service]["failed_to_start"]


def incidents(mesh: Deployment) -> list[Any]:
    events = map(json.loads, mesh.mesh("events", "--output", "json").stdout.splitlines())
    return [event for event in events if event["what"].startswith("incident_")]
