"""Makes a deployment store what feature level 5 added, for make_fixture.py.

The service `app` on the node "client" calls the services on the node "side", and those of the peer
"east". This builds on level_4.py, and test_upgrade.py checks what is stored here.
"""

import json
import shutil
from contextlib import closing, suppress
from http.client import HTTPException
from pathlib import Path
from string import Template
from subprocess import CompletedProcess
from typing import Any

from harness import company
from harness.client import Response, connect, fetch
from harness.cluster import instance
from harness.consul_api import ConsulApi, wait_for_api, wait_for_kv
from harness.processes import LOOPBACK
from versions import level_4
from versions.deployment import APPLICATION, CANARY, Deployment

SERVICES = ("store-pages", "store-guarded", "store-users", "store-keys", "store-versioned")
SERVICES += ("store-billing", "store-stock", "stock-east", "store-db")
UPSTREAMS = dict(zip(SERVICES, range(17383, 17400), strict=False))
PROXY, DNS, CONSUL, CONSUL_INSTANCES, FROM_EAST, HTTPS, HTTP = range(17430, 17437)
MEMBER_PORT, FIRST_JOB = 17437, 17438
HOSTS = ("side", "client")
STEPS = ("first", "second")
"""The names of what is in the checkpoint, and of what is in the log."""

QUERIES = ("auth list", "auth sessions", "peer list", "consul kv export", "consul kv status")
QUERIES += ("rollout history", "server kek status", "service show store-db")
# Its state hash also covers the tables that no command shows.
QUERIES += ("snapshot inspect backup.snap",)
"""Commands whose output must survive an upgrade."""

CLIENT_SETTINGS = f"""
http = "{LOOPBACK}:{PROXY}"
dns = "{LOOPBACK}:{DNS}"
dns_left_ports = ["80"]
consul_http = "{LOOPBACK}:{CONSUL}"
consul_instance_port = {CONSUL_INSTANCES}
"""
LISTENERS = (
    f'{{ service = "{name}", listen = "{LOOPBACK}:{port}" }}' for name, port in UPSTREAMS.items()
)
CLIENT_INSTANCES = f"""
[instance.app]
service = "app"
user = "0"
upstreams = ["store-files", "closed", {", ".join(LISTENERS)}]
"""
PLAIN = ("store-pages", "store-guarded", "store-users", "store-keys")
SIDE_INSTANCES = f"""
{"".join(instance(service, APPLICATION) for service in PLAIN)}
{instance("store-db", APPLICATION)}
ports = [{CANARY}]
member_ports = [{MEMBER_PORT}]

[instance]
v1 = {{ service = "store-versioned", port = {APPLICATION}, meta.version = "1" }}
v2 = {{ service = "store-versioned", port = {APPLICATION}, meta.version = "2" }}
v3 = {{ service = "store-versioned", port = {CANARY}, meta.version = "3" }}
failing = {{ service = "store-db", port = {APPLICATION}, check = [{{ ttl = "1h" }}] }}
socket = {{ service = "store-socket", socket = "/nonexistent/store.sock" }}
egress = {{ service = "egress", gateway.egress = true }}

[instance.portal]
service = "portal"
gateway.https = "{LOOPBACK}:{HTTPS}"
gateway.http = "{LOOPBACK}:{HTTP}"
gateway.forwarded_from = ["192.0.2.0/24"]
gateway.health_path = "/healthz"
"""
EAST_INSTANCES = f"""
{instance("stock", CANARY)}
[instance.web]
service = "web"
upstreams = [{{ service = "pages-west", listen = "{LOOPBACK}:{FROM_EAST}" }}]
"""
EAST_POLICY = """
peer.west.export = ["stock"]
service.stock.protocol = "http"
allow.stock = [{ from = ["app@west"] }]
service.pages-west = { import = "store-pages@west", protocol = "http" }
"""
STANDBY_RULE = 'deny.stock = [{ from = ["*"], http = [{ path_prefix = "/actuator" }] }]'
"""From feature level 6 on, `store-stock` fails over only if east has this rule too."""
ROLLOUT = """
[service.store-versioned]
protocol = "http"
subset.v1.meta.version = "1"
subset.v2.meta.version = "2"
subset.v3.meta.version = "3"

[rollout.store-versioned]
from = "{}"
to = "{}"
steps = ["50%", "100%"]
every = "1d"
gates = ["errors < 1%"]
"""
AUTH_METHOD = """
issuer = "http://127.0.0.1:{port}"
jwks = '{jwks}'
authorization_url = "http://127.0.0.1:{port}/login"
token_url = "http://127.0.0.1:{port}/token"
client = "mesh"
audience = "accounts"
name_claim = "sub"
grant = [{{ claims.plan = "gold", role = "operator", services = ["team-*"] }}]
"""
CA_EXTENSIONS = """
basicConstraints = critical, CA:TRUE, pathlen:2
keyUsage = critical, keyCertSign, cRLSign
subjectKeyIdentifier = hash
"""


def record_for_checkpoint(mesh: Deployment) -> None:
    """Adds the hosts, the peer and the policy, and fills every replicated table."""
    processes, root = mesh.processes, mesh.authority.certificate
    mesh.mesh("server", "kek", "generate", "new.kek")
    mesh.mesh("server", "kek", "add", "new.kek", "--config", "meshd.toml")
    processes.write("ca.ext", CA_EXTENSIONS)
    sign = f"openssl x509 -req -CA {root} -CAkey {root.with_suffix('.key')} -days 60"
    company.set_upstream(mesh, company.write_script(mesh, f"{sign} -extfile {mesh.home}/ca.ext"))

    mesh.add_host("side", SIDE_INSTANCES)
    mesh.add_host("client", CLIENT_INSTANCES, CLIENT_SETTINGS)
    add_peer(mesh)
    mesh.set_certificate("office-cert", "office.test", service="portal")
    values = {"application": APPLICATION, "canary": CANARY, "provider": level_4.PROVIDER}
    policy = Template(Path(__file__).with_suffix(".toml").read_text())
    mesh.apply("store", policy.safe_substitute(values, jwks=read_jwks(mesh), ca=root.read_text()))

    # The servers store a service's keys one by one once they have 32 KiB.
    claims = [f"--claim=c{number}={'x' * 200}" for number in range(50)]
    for number in range(4):
        mesh.mesh("key", "create", "bulk", "--name", f"large-{number}", *claims)
    release(mesh, "v2", "abort")
    change_every_table(mesh, "first")


def record_for_log(mesh: Deployment) -> None:
    """Changes every replicated table again, and adds the commands that have no table."""
    processes, consul = mesh.processes, ConsulApi(CONSUL)
    release(mesh, "v3", "promote", "--full")
    wait_for_api(mesh, consul)
    change_every_table(mesh, "second")
    check = {"Name": "disk", "TTL": "24h", "Status": "passing"}
    assert consul.put("agent/check/register", check).status == 200

    wait_for(mesh, "store-guarded", "/open")
    processes.stop("side")
    mesh.start_agent("side")
    purge = ("service", "purge-usage", "store-guarded", "--yes")
    processes.wait_until("usage is purged", lambda: not mesh.mesh(*purge, check=False).returncode)

    # Without the CA, a server that has lost the chain cannot get another.
    mesh.mesh("ca", "renew")
    company.write_script(mesh, "exit 1")

    # The checkpoint is then encrypted with a key that the server no longer has.
    keys = {key["active"]: key["id"] for key in mesh.query("server", "kek", "status")["keys"]}
    mesh.mesh("server", "kek", "rotate", keys[False])
    mesh.mesh("server", "kek", "retire", keys[True], "--config", "meshd.toml")
    processes.stop("meshd")
    mesh.start_server()

    mesh.wait_for_agents()
    company.export(mesh, "client", "app")
    shutil.rmtree(mesh.home / "exported-app")
    processes.write("chain.serial", company.chain_serial(mesh))
    level_4.look_up("store-db.mesh", DNS)
    for service in ("store-pages", "store-billing", "store-versioned", "store-stock", "store-db"):
        wait_for(mesh, service)
    processes.wait_until("east calls this mesh", lambda: send(FROM_EAST).status == 200)


def record_without_server(mesh: Deployment) -> None:
    for name in ("host", "meshd"):
        mesh.peer.processes.stop(name)


def add_peer(mesh: Deployment) -> None:
    east = mesh.peer
    east.home.mkdir()
    east.create()
    east.mesh("peer", "token", "west", "--out", "token")
    mesh.mesh("peer", "join", "east", "--file", east.home / "token")
    east.apply("stock", EAST_POLICY)
    if mesh.level() >= 6:
        east.apply("actuator", STANDBY_RULE)
    east.add_host("host", EAST_INSTANCES)


def change_every_table(mesh: Deployment, name: str) -> None:
    processes, consul = mesh.processes, ConsulApi(CONSUL)
    level_4.set_secret(mesh, "billing-key", name, "--for", "egress", "--send-to", "store-billing")
    created = mesh.mesh("key", "create", "bulk", "--name", name)
    processes.write(f"bulk-{name}.key", created.stdout)
    mesh.mesh("peer", "token", name, "--out", f"{name}.peer-token")
    processes.wait_until("the site has login keys", lambda: start_login(mesh))
    mesh.mesh("site", "rotate-keys", "office")
    processes.wait_until("the chain exists", lambda: company.chain_serial(mesh))

    method = AUTH_METHOD.format(port=level_4.PROVIDER, jwks=read_jwks(mesh))
    secret = ("--secret-file", processes.write("secret", name))
    mesh.mesh("auth", "set", name, "--file", processes.write("method", method), *secret)
    log_in(mesh, name, f"{name}-revoked")
    mesh.mesh("auth", "revoke", f"{name}:alice")
    log_in(mesh, name, name)

    wait_for_api(mesh, consul)
    wait_for_kv(mesh, consul, "app/none")
    # With the default check, a session would end while its agent is stopped.
    session = consul.put("session/create", {"Name": name, "Checks": [], "TTL": "24h"}).json["ID"]
    assert consul.put(f"kv/app/{name}/lock?acquire={session}", session).json
    assert consul.put(f"kv/app/{name}/value?flags=7", name).json
    job = {"Name": f"job-{name}", "Port": FIRST_JOB + STEPS.index(name)}
    job |= {"Weights": {"Passing": 20, "Warning": 2}, "EnableTagOverride": True}
    assert consul.put("agent/service/register", job).status == 200

    # The key of a removed host goes into a table of its own.
    mesh.add_host(name, "# No instances.")
    processes.wait_until("it is enrolled", (mesh.home / name / "data/identity/node").exists)
    processes.stop(name)
    mesh.mesh("node", "remove", name, "--yes")
    shutil.rmtree(mesh.home / name)


def release(mesh: Deployment, version: str, *verdict: str) -> None:
    mesh.apply("versioned", ROLLOUT.format("v1", version))
    mesh.mesh("rollout", *verdict, "store-versioned")


def read_jwks(mesh: Deployment) -> str:
    return (mesh.home / "provider/keys.json").read_text()


def log_in(mesh: Deployment, method: str, login: str, jwt: str = "user.jwt") -> None:
    """Exchanges a JWT, by default the end user's of level_4.py, for a session."""
    pin = ("--ca-sha256", mesh.get("/v1/bundle")["fingerprints"][0])
    done = run_as(mesh, login, "auth", "login", "--sso", method, "--jwt-file", jwt, *pin)
    assert done.returncode == 0, done.stderr


def run_as(mesh: Deployment, login: str, *arguments: object) -> CompletedProcess[str]:
    """Runs the CLI with a saved login, and without the admin's token."""
    command = ("env", "--unset=MESH_TOKEN_FILE", f"MESH_LOGIN_FILE={login}.login", mesh.cli)
    return mesh.processes.run(*command, *arguments, check=False)


def start_login(mesh: Deployment) -> str:
    """Returns the URL to which the site "office" redirects a browser, if it does."""
    done = mesh.processes.run(
        *("curl", "--silent", "--cacert", "side/ca.pem", "--connect-to", f"::{LOOPBACK}:{HTTPS}"),
        *("--header", "Accept: text/html", "--output", "/dev/null"),
        *("--write-out", "%{redirect_url}", "https://office.test/"),
        check=False,
    )
    return done.stdout


def send(port: int, path: str = "/", headers: dict[str, str] | None = None) -> Response:
    """The status is 0 while the agent does not respond."""
    with suppress(ConnectionError):
        return fetch(port, path, headers=headers)
    return Response(0, "")


def tunnel(host: str, port: int, proxy: int = PROXY) -> Response:
    """Sends a request through CONNECT, by default as `app`. On failure, the text is the error."""
    with closing(connect(proxy)) as connection:
        connection.set_tunnel(host, port)
        try:
            connection.request("GET", "/")
            response = connection.getresponse()
            return Response(response.status, response.read().decode())
        except (OSError, HTTPException) as error:
            return Response(0, str(error))


def wait_for(
    mesh: Deployment, service: str, path: str = "/", headers: dict[str, str] | None = None
) -> Any:
    """Waits until a request of `app` succeeds, and returns what the application saw."""

    def seen() -> Any:
        response = send(UPSTREAMS[service], path, headers)
        return response.status == 200 and json.loads(response.text)

    return mesh.processes.wait_until(f"{service} responds", seen)
