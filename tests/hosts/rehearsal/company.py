"""Operations with a company's CA, staff, drills and other software. Each undoes its set-up."""

import re
from functools import partial

from fleet import ROOT, eventually, expect

from .operations import all_servers, operation
from .world import EDGE, NGINX, OPERATOR, PRIMARY, SECOND_SITE, STANDBY, Access, World

SIGN = """\
#!/bin/sh
exec openssl x509 -req -CA /etc/mesh/corp.pem -CAkey /etc/mesh/corp.key -days 1 \\
    -extfile /etc/mesh/corp.ext
"""
EXTENSIONS = "basicConstraints = critical, CA:TRUE, pathlen:2\nkeyUsage = critical, keyCertSign\n"
UPSTREAM = 'ca.upstream = { command = ["/usr/local/bin/sign"], root = "/etc/mesh/corp.pem" }'
GATEWAY = '[instance.egress]\nservice = "egress"\ngateway = { egress = true }\n'
OUTSIDE = """\
[external.outside]
hosts = ["*.outside.test:15000"]
via = "egress"
allow_networks = ["10.77.0.0/24"]

[[allow.outside]]
from = ["shop"]
"""
CALLS = """\
while [ ! -e /tmp/calls.stop ]; do
    curl -sk -m 10 -o /dev/null -w '%{http_code}\\n' -x 127.0.0.1:7380 \\
        https://ca.outside.test:15000/roots/0
done
"""
# As a container runtime publishes a port, with rules that are newer than the mesh's.
PUBLISHED = """\
table ip runtime {
    chain pre { type nat hook prerouting priority -100; jump ports; }
    chain out { type nat hook output priority -100; jump ports; }
    chain ports { ip daddr 127.64.0.0/10 tcp dport { 80, 5432, 6379 } redirect to :9; }
}
"""
GROUP = """\
[sameness_group]
members = ["west", "east"]
services = ["pages", "edge", "shop", "report"]
failover = ["pages"]
return_after = "1s"
trust_users = ["west", "east"]
"""
# Writes an auth method with a new key, and a token that the key has signed.
HIRE = """\
encode() { basenc --base64url -w0 | tr -d =; }
openssl genrsa -out key 2048
modulus=$(openssl rsa -in key -modulus -noout | cut -d= -f2 | basenc --base16 -d | encode)
cat >method.toml <<END
issuer = "https://hr.test"
audience = "mesh"
jwks = '{"keys": [{"kty": "RSA", "e": "AQAB", "n": "$modulus"}]}'
grant = [{ claims = { sub = "leaver" }, role = "admin" }]
END
claims='{"iss": "https://hr.test", "aud": "mesh", "sub": "leaver", "exp": %d}'
text=$(printf '{"alg": "RS256"}' | encode).$(printf "$claims" $(($(date +%s) + 600)) | encode)
echo "$text.$(printf %s "$text" | openssl dgst -sha256 -sign key | encode)" >jwt
"""


@operation()
def publish_container_ports(world: World):
    """The probes, which call services by name, must not notice."""
    world.write(EDGE, "/tmp/runtime.nft", PUBLISHED)
    world.sh(EDGE, "nft -f /tmp/runtime.nft; sleep 10; nft delete table ip runtime")


@operation()
def restart_containers(world: World):
    """A container serves `pages` beside its units, through restarts of itself and of Docker."""
    host, units = world.choose([PRIMARY, STANDBY]), len(world.state.pages)
    world.write(host, "/etc/pages.conf", NGINX.format(name="container", port=8080))
    mounts = " ".join(f"-v /{name}:/{name}:ro" for name in ("usr", "lib", "lib64"))
    mounts += " -v /etc/passwd:/etc/passwd:ro -v /etc/group:/etc/group:ro"
    world.sh(
        host,
        f"""systemctl start docker; mesh agent containers install docker
        tar -c -T /dev/null | docker import - empty
        docker run -d --name pages --restart always -l mesh.service=pages -l mesh.port=8080 \
            --tmpfs /run --tmpfs /var/lib/nginx -v /etc/pages.conf:/conf {mounts} \
            empty /usr/sbin/nginx -c /conf -g 'daemon off;'""",
    )
    for command in ("docker restart pages", "systemctl restart docker", "docker stop pages"):
        world.wait_for_instances("pages", units + 1)
        world.sh(host, f"sleep 3; {command}")
    world.wait_for_instances("pages", units)
    undo = "docker rm pages; mesh agent containers uninstall docker"
    world.sh(host, f"{undo}; systemctl stop docker docker.socket")


@operation()
def admin_leaves(world: World):
    home = f"/root/leaver-{world.next_number()}"
    world.write(OPERATOR, "/root/hire.sh", HIRE)
    world.sh(OPERATOR, f"mkdir {home}; cd {home}; sh -e ../hire.sh")
    world.mesh(f"auth set hr --file {home}/method.toml")
    pin = re.search("[0-9a-f]{64}", world.mesh("ca status"))[0]
    servers = ",".join(f"{world.address(host)}:7300" for host in world.state.servers)
    leaver = f"env -i HOME={home} MESH_ADDR={servers} mesh"
    world.sh(
        OPERATOR,
        f"""cd {home}
        {leaver} auth login --sso hr --jwt-file jwt --ca-sha256 {pin}
        {leaver} token create --role admin --out first
        {leaver} token create --role admin --out second --token-file first""",
    )
    access = Access(OPERATOR, f"{leaver} token list --token-file {home}/second", "OWNER", "unknown")
    world.withdraw(f"the token in {home}", access, "auth revoke leaver")
    world.mesh("auth delete hr")


@operation(when=all_servers)
def recovery_drill(world: World):
    manual = (ROOT / "docs/how-to/backup-and-restore.md").read_text()
    script = manual.partition("## Run a recovery drill")[2].split("```")[1].removeprefix("sh")
    host = world.choose(world.state.servers)
    world.sh(host, "mkdir -p /root/drill; cp /etc/mesh/kek /root/drill")
    world.copy(OPERATOR, world.save_backup(), host, "/root/drill/mesh.snap")
    world.write(host, "/root/drill/run.sh", script)
    world.sh(host, "cd /root/drill; sh run.sh; rm -r /root/drill")


@operation(when=all_servers)
def renew_from_upstream_ca(world: World):
    def restart_servers(edit: str) -> None:
        for host in world.state.servers:
            world.sh(host, f"sed -i '{edit}' /etc/mesh/meshd.toml; systemctl restart meshd")
            world.wait_for_servers()

    root = world.sh(OPERATOR, "openssl x509 -in /etc/probes/site-ca.pem")
    key = world.sh(OPERATOR, "cat /root/site-ca.key")
    for host in world.state.servers:
        for name, text in {"pem": root, "key": key, "ext": EXTENSIONS}.items():
            world.write(host, f"/etc/mesh/corp.{name}", text)
        world.write(host, "/usr/local/bin/sign", SIGN, "755")
    restart_servers(f"1i {UPSTREAM}")
    verify = """
        mkdir -p /root/shop; cd /root/shop; mesh agent certificate shop --out .
        openssl verify -CAfile /etc/probes/site-ca.pem -untrusted identity.pem identity.pem
        """
    for _ in range(2):
        world.mesh("ca renew")
        eventually("shop's certificate leads to the CA", 200, lambda: world.sh(EDGE, verify))
    restart_servers("/^ca.upstream/d")


@operation()
def drain_egress_gateway(world: World):
    """Pebble stands in for a site on the Internet."""

    def wait_for_calls() -> list[str]:
        def results() -> list[str]:
            return world.sh(EDGE, "cat /tmp/calls", check=False).split()

        count = len(results())
        eventually("more calls are done", 60, lambda: len(results()) > count + 20)
        return results()

    for host in (PRIMARY, STANDBY):
        world.sh(host, f"echo '{world.address(OPERATOR)} ca.outside.test' >>/etc/hosts")
        world.write(host, "/etc/mesh/services.d/egress.toml", GATEWAY)
        # An earlier drain outlasts the service file.
        undrain = partial(world.mesh, "service undrain egress && echo done", host)
        eventually("the gateway is declared", 20, undrain)
    world.wait_for_instances("egress", 2)
    world.write(OPERATOR, "/root/outside.toml", OUTSIDE)
    world.mesh("apply outside.toml && mesh wait")
    world.write(EDGE, "/tmp/calls.sh", CALLS)
    command = "mesh exec shop -- sh /tmp/calls.sh >/tmp/calls"
    world.sh(EDGE, f"rm -f /tmp/calls /tmp/calls.stop; systemd-run sh -c '{command}'")
    wait_for_calls()

    host = world.choose([PRIMARY, STANDBY])
    world.mesh("service drain egress && rm /etc/mesh/services.d/egress.toml", host)
    failed = [code for code in wait_for_calls() if code != "200"]
    world.sh(EDGE, "touch /tmp/calls.stop; while pgrep -f '^sh /tmp/calls.sh'; do sleep 0.2; done")
    expect(not failed, f"calls through the gateways failed: {failed}")

    world.mesh("delete outside.toml && mesh wait")
    for host in (PRIMARY, STANDBY):
        world.sh(host, "rm -f /etc/mesh/services.d/egress.toml")


@operation(when=all_servers)
def fail_over_to_second_site(world: World):
    """A site with the same policy serves `pages` to all its users, and is then lost."""
    site = partial(world.mesh, host=SECOND_SITE)
    world.write(SECOND_SITE, "/etc/pages.conf", NGINX.format(name="pages", port=8080))
    world.write(SECOND_SITE, "/root/policy/mesh.toml", f"{world.policy()}\n{GROUP}")
    world.sh(
        SECOND_SITE, "mesh setup; nginx -c /etc/pages.conf; mesh service add pages --port 8080"
    )
    world.write(OPERATOR, "/root/peer.token", site("peer token west"), "600")
    world.mesh("peer join east --file peer.token")
    site("apply policy/")
    world.write(OPERATOR, "/root/group.toml", GROUP)
    world.mesh("apply group.toml && mesh wait")

    def is_ready() -> bool:
        is_usable = re.search("pages@east +1 of 1 +pages +-", world.mesh("peer list"))
        return is_usable and world.state.api_key in site("gateway key list")

    eventually("the standby is ready", 60, is_ready)
    site("wait")
    world.mesh("wait")
    for host, port in world.state.pages:
        world.mesh(f"service drain pages-{port}", host)
    eventually("the failover", 60, lambda: "failed over to pages-at-east" in world.status()[1])
    for host, port in world.state.pages:
        world.mesh(f"service undrain pages-{port}", host)
    eventually("the return", 60, lambda: "pages-at-east" not in world.status()[1])

    world.power_off(SECOND_SITE)
    eventually("the loss is reported", 60, lambda: "peer east" in world.status()[1])
    world.mesh("delete group.toml && mesh peer remove east --yes")
    world.lab("start", SECOND_SITE)
    eventually("its server is back", 30, lambda: site("peer remove west --yes 2>&1"))
