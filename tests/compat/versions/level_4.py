"""Makes a deployment store everything that feature level 4 added, for make_fixture.py.

The service `probe` on the node "front" calls the services on the node "back". test_upgrade.py
checks what is stored here.
"""

import json
import socket
import sys
import time
from base64 import urlsafe_b64encode
from contextlib import suppress
from pathlib import Path
from string import Template
from typing import Any

from harness.client import Response, fetch
from harness.cluster import Cluster, instance
from harness.consul_api import ConsulApi, wait_for_api
from harness.pebble import Pebble
from harness.processes import LOOPBACK
from versions.deployment import APPLICATION, CANARY, REQUESTS, Deployment

SERVICES = ("shop-front", "shop-metered", "shop-pooled", "shop-canary", "shop-listed")
SERVICES += ("shop-closed", "shop-kept", "shop-added", "accounts", "trial")
UPSTREAMS = dict(zip(SERVICES, range(17400, 17420), strict=False))
PROVIDER, MAIL, DNS, CONSUL, CONSUL_INSTANCES, MEMBER, FIRST_SLOT = range(17420, 17427)
HTTPS, HTTP = 17440, 17441
FRONT = "127.0.0.20"
QUOTA, GRANT = 5, 3

QUERIES = ("secret list", "key list", "sites", "group list", "logins", "sources", "quota list")
QUERIES += ("usage --from 2020-01", "rollout status", "scale status", "suggest shop-front")
QUERIES += ("service show shop-front", "service show shop-closed", "service show shop-pooled")
"""Commands whose output must survive an upgrade."""

FRONT_SETTINGS = f"""
dns = "{LOOPBACK}:{DNS}"
dns_left_ports = ["80"]
consul_http = "{LOOPBACK}:{CONSUL}"
consul_instance_port = {CONSUL_INSTANCES}
zone = "rack-1"
"""
LISTENERS = (
    f'{{ service = "{name}", listen = "{LOOPBACK}:{port}" }}' for name, port in UPSTREAMS.items()
)
FRONT_INSTANCES = f"""
[instance.probe]
service = "probe"
user = "0"
upstreams = [{", ".join(LISTENERS)}]

[instance.edge]
service = "edge"
gateway = {{ https = "{FRONT}:{HTTPS}", http = "{FRONT}:{HTTP}", tcp = ["{FRONT}:{MAIL}"] }}
"""
PLAIN = ("shop-metered", "shop-closed", "accounts", "guard", "smtp", "trial")
BACK_INSTANCES = f"""
{"".join(instance(service, APPLICATION) for service in PLAIN)}
{instance("shop-front", APPLICATION)}
tags = ["primary", "a,b"]

[instance]
v1 = {{ service = "shop-canary", port = {APPLICATION}, meta.version = "1" }}
v2 = {{ service = "shop-canary", port = {CANARY}, meta.version = "2" }}

[pool.shop-pooled]
service = "shop-pooled"
unit = "pooled@.service"
ports = "{FIRST_SLOT}-{FIRST_SLOT + 3}"
"""
KEPT = instance("shop-kept", APPLICATION) + 'check = [{ exec = ["/usr/bin/true"] }]\n'


def record_for_checkpoint(mesh: Deployment) -> None:
    """Adds the hosts and the policy, and fills every replicated table."""
    processes = mesh.processes
    mesh.https, mesh.http, mesh.addresses["front"] = HTTPS, HTTP, FRONT
    pebble = Pebble(mesh, "pebble", 90 * 86_400)
    pebble.resolve("shop.test", "front")
    start_provider(mesh)

    processes.write("back/services.d/kept.toml", KEPT)
    set_targets(mesh, APPLICATION)
    mesh.start_systemd("back")
    source = f'[source.registry]\ntype = "file"\npath = "{mesh.home}/targets.json"\n'
    mesh.add_host("back", BACK_INSTANCES, source)
    mesh.add_host("front", FRONT_INSTANCES, FRONT_SETTINGS)

    mesh.set_certificate("staff-cert", "staff.test")
    set_secret(mesh, "staff-client", "client secret", "--for", "edge")
    values = {"provider": PROVIDER, "acme": pebble.directory, "mail": MAIL}
    policy = Template(Path(__file__).with_suffix(".toml").read_text())
    file = processes.write(
        "policy/shop.toml", policy.safe_substitute(values, application=APPLICATION)
    )
    mesh.mesh("apply", file, "--source", "shop")
    processes.wait_until("the site has its certificate", lambda: visit(mesh, "shop.test/teapot"))
    mesh.mesh("site", "renew", "shop")
    processes.wait_until("the certificate is renewed", lambda: pebble.counts()[1] == 2)
    join_group(mesh)
    mesh.mesh("login", "--name", "alice", "--login-file", mesh.home / "login.json")
    change_every_table(mesh, "first", instances=1)


def record_for_log(mesh: Deployment) -> None:
    """Changes every replicated table again, and makes the agents write their other files."""
    processes, back = mesh.processes, ("--socket", mesh.home / "back/agent.sock")
    mesh.mesh("confirm")
    set_targets(mesh, CANARY)
    mesh.mesh("rollout", "resume", "shop-canary")
    mesh.mesh("rollout", "promote", "shop-canary")

    mesh.mesh("service", "maintenance", "shop-closed", "on", "--reason", "repairs", *back)
    mesh.mesh("service", "add", "shop-added", "--port", APPLICATION, "--check", "ttl:24h", *back)
    mesh.mesh("service", "pass", "shop-added", *back)
    processes.write("back/services.d/kept.toml", "[invalid")
    consul = ConsulApi(CONSUL)
    wait_for_api(mesh, consul)
    registration = {"Name": "probe", "ID": "probe:1", "Port": APPLICATION, "Tags": ["registered"]}
    assert consul.put("agent/service/register", registration).status == 200
    addresses = processes.wait_until("it is listed", lambda: consul.addresses("shop-front"))
    virtual_ip = look_up("shop-front.mesh")
    processes.write("addresses.json", json.dumps({"dns": virtual_ip, "consul": addresses}))

    change_every_table(mesh, "second", instances=2)
    wait_for(mesh, "accounts", 200, bearer(mesh, "user.jwt"))
    wait_for(mesh, "shop-front", 200)
    processes.wait_until("the new listing is used", lambda: port_of("shop-listed") == CANARY)
    processes.wait_until("all traffic is on the canary", lambda: port_of("shop-canary") == CANARY)
    processes.wait_until(
        "the requests are recorded", lambda: "probe" in mesh.mesh("suggest", "shop-front").stdout
    )


def record_without_server(mesh: Deployment) -> None:
    """Leaves usage that the servers have not seen: half in a record, and half in a journal."""

    def call_as(tenant: str) -> None:
        for number in range(REQUESTS // 2):
            wait_for(mesh, "shop-metered", 200, {"x-tenant": f"unreported-{tenant}-{number}"})

    def is_journaled() -> bool:
        last = f"journaled-{REQUESTS // 2 - 1}".encode()
        return any(
            last in file.read_bytes() for file in mesh.home.glob("back/data/usage/*.journal")
        )

    call_as("sealed")
    mesh.processes.stop("back")
    mesh.start_agent("back")
    call_as("journaled")
    mesh.processes.wait_until("the journal has the requests", is_journaled)
    mesh.processes.kill("back")


def change_every_table(mesh: Deployment, name: str, instances: int) -> None:
    for caller in ("probe", "edge"):
        set_secret(mesh, "front-key", name, "--for", caller, "--send-to", "shop-front")
    for key in (name, f"{name}-revoked"):
        created = mesh.mesh("key", "create", "partners", "--name", key, "--claim", "plan=gold")
        mesh.processes.write(f"{key}.key", created.stdout)
    mesh.mesh("key", "revoke", "partners", "--for", "accounts", "--name", f"{name}-revoked")
    mesh.mesh("user", "revoke", "--site", "staff", name)
    mesh.mesh("revoke", "--operator", name, "--reason", "has left")
    mesh.mesh("group", "set", "workers", "--max-nodes", 10 * instances)
    mesh.mesh("group", "token", "workers", "--scaler")
    mesh.mesh("rollout", "pause", "shop-canary")
    mesh.mesh("scale", "set", "shop-pooled", instances, "--for", "12h")
    mesh.processes.wait_until(
        "the pool has grown", lambda: healthy(mesh, "shop-pooled") == instances
    )

    keys = ("--key", "identity=probe", "--key", f"header:x-tenant={name}")
    mesh.mesh("quota", "grant", "shop-metered/tenant", GRANT, *keys)
    mesh.mesh("wait")
    for status in [200] * (QUOTA + GRANT) + [429]:
        wait_for(mesh, "shop-metered", status, {"x-tenant": name})
    # A stopping agent seals and uploads its usage at once.
    mesh.processes.stop("back")
    mesh.start_agent("back")
    mesh.processes.wait_until("the usage is replicated", lambda: usage(mesh, name) >= QUOTA + GRANT)


def apply_with_gate(mesh: Deployment, caller: str) -> None:
    """Leaves a version pending, in which only `caller` may call the service `trial`."""
    trial = f'[service.trial]\nprotocol = "http"\n[[allow.trial]]\nfrom = ["{caller}"]\n'
    gate = ("--confirm", "1h", "--gate", "errors < 1%")
    mesh.mesh("apply", mesh.processes.write("policy/trial.toml", trial), *gate)
    mesh.mesh("wait")


def start_provider(mesh: Deployment) -> None:
    """Publishes an issuer's key, and writes a token for an end user."""
    run, write, home = mesh.processes.run, mesh.processes.write, mesh.home / "provider"
    url = f"http://{LOOPBACK}:{PROVIDER}"
    discovery = {"issuer": url, "jwks_uri": f"{url}/keys.json"}
    discovery |= {"authorization_endpoint": f"{url}/login", "token_endpoint": f"{url}/token"}
    write("provider/.well-known/openid-configuration", json.dumps(discovery))
    for command in (
        "genpkey -algorithm ed25519 -out key",
        "pkey -in key -pubout -outform DER -out public",
    ):
        run("openssl", *command.split(), cwd=home)
    claims = {"iss": url, "aud": "accounts", "sub": "alice"}
    claims |= {"plan": "gold", "exp": int(time.time()) + 86_400}
    write("user.jwt", sign(mesh, claims, "provider/key"))
    public = encode((home / "public").read_bytes()[-32:])
    key = {"kty": "OKP", "crv": "Ed25519", "kid": "one", "x": public}
    write("provider/keys.json", json.dumps({"keys": [key]}))
    server = (sys.executable, "-m", "http.server", "--bind", LOOPBACK, "--directory", home)
    mesh.processes.start("provider", *server, PROVIDER, port=PROVIDER)


def sign(mesh: Deployment, claims: dict[str, Any], key: str) -> str:
    """Returns a JWT that is signed with the issuer's key in the file `key`."""
    parts = (json.dumps(part).encode() for part in ({"alg": "EdDSA", "kid": "one"}, claims))
    signed = mesh.processes.write("provider/signed", ".".join(map(encode, parts)))
    signature = signed.with_name("signature")
    files = ("-inkey", key, "-in", signed, "-out", signature)
    mesh.processes.run("openssl", "pkeyutl", "-sign", "-rawin", *files)
    return f"{signed.read_text()}.{encode(signature.read_bytes())}"


def encode(data: bytes) -> str:
    return urlsafe_b64encode(data).decode().rstrip("=")


def join_group(mesh: Deployment) -> None:
    """Adds the host "member" to a group. It detects its address, and so it stores it."""
    jwt = ("--issuer", "https://cloud.test", "--audience", "mesh", "--claim", "project=shop")
    keys = ("--jwks-file", mesh.home / "provider/keys.json")
    mesh.mesh("group", "set", "workers", "--service", "worker-*", "--forget-after=1d", *jwt, *keys)
    mesh.mesh("group", "token", "workers", "--uses", 5, "--out", mesh.home / "group.token")
    join(mesh, "member", f'inbound = "0.0.0.0:{MEMBER}"\n')


def join(mesh: Deployment, host: str, settings: str = "") -> None:
    config = mesh.configure_agent(host, settings)
    mesh.mesh(
        *("group", "join", "--group", "workers", "--token-file", mesh.home / "group.token"),
        *("--config", config, "--token-out", mesh.home / host / "token"),
    )
    mesh.start_agent(host)
    mesh.processes.wait_until("it is enrolled", (mesh.home / host / "data/identity/node").exists)


def set_secret(mesh: Cluster, name: str, value: str, *flags: str) -> None:
    mesh.mesh("secret", "set", name, "--file", mesh.processes.write("secret", value), *flags)


def set_targets(mesh: Deployment, port: int) -> None:
    targets = [{"targets": [f"{LOOPBACK}:{port}"], "labels": {"job": "app"}}]
    mesh.processes.write("targets.json", json.dumps(targets))


def call(service: str, path: str = "/", headers: dict[str, str] | None = None) -> Response:
    """Sends a request as `probe`. The status is 0 while its agent does not respond."""
    with suppress(ConnectionError):
        return fetch(UPSTREAMS[service], path, headers=headers)
    return Response(0, "")


def wait_for(
    mesh: Deployment, service: str, status: int, headers: dict[str, str] | None = None
) -> None:
    mesh.processes.wait_until(
        f"{service} responds with {status}", lambda: call(service, "/", headers).status == status
    )


def port_of(service: str) -> int | None:
    """Returns the port of the application that serves a request."""
    response = call(service)
    return json.loads(response.text)["port"] if response.status == 200 else None


def visit(mesh: Deployment, url: str, ca: str = "pebble-root.pem") -> int:
    """Returns the status of an HTTPS request to the gateway, or 0 without a valid certificate."""
    done = mesh.processes.run(
        *("curl", "--silent", "--cacert", ca, "--connect-to", f"::{FRONT}:{HTTPS}"),
        *("--header", "Accept: text/html", "--output", "/dev/null"),
        *("--write-out", "%{http_code}", f"https://{url}"),
        check=False,
    )
    return int(done.stdout)


def bearer(mesh: Deployment, file: str) -> dict[str, str]:
    return {"authorization": f"Bearer {(mesh.home / file).read_text().strip()}"}


def healthy(mesh: Deployment, service: str) -> int:
    return mesh.query("service", "show", service)["summary"]["healthy"]


def usage(mesh: Deployment, tenants: str) -> int:
    """Returns the requests of all tenants whose names begin with `tenants`."""
    rows = mesh.query("usage", "--from", "2020-01")["rows"]
    return sum(row["requests"] for row in rows if f'"{tenants}' in json.dumps(row))


def look_up(name: str, port: int = DNS) -> str:
    """Returns the address of `name` according to the agent's DNS server."""
    labels = b"".join(bytes([len(label)]) + label for label in name.encode().split(b"."))
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(60)
        header = bytes.fromhex("0001 0100 0001 0000 0000 0000")
        client.sendto(header + labels + bytes.fromhex("00 0001 0001"), (LOOPBACK, port))
        return socket.inet_ntoa(client.recv(512)[-4:])
