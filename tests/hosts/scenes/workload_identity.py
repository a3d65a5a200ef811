"""JWTs and the Workload API under the packaged units."""

from fleet import Fleet, eventually, expect, install_once, run

from scenes.container_host import TOOLS, ContainerHost, container_hosts

LIBRARY = "spiffe>=0.4"
SOCKET = "/run/mesh-workload/api.sock"
POLICY = """
[spiffe]
issuer = "https://id.test"
[service.shop]
jwt = { vault = "vault" }
[service.job]
jwt = { vault = "vault" }
"""
SHOP = """
[instance.shop]
service = "shop"
unit = "shop.service"
user = "shop"
export_key = true
[instance.cart]
service = "cart"
user = "cart"
"""
PYTHON = "env PYTHONPATH=/opt/tools/spiffe /usr/bin/python3"
CLIENT = f"""
import sys, time, spiffe
client = spiffe.WorkloadApiClient("unix://{SOCKET}")
if sys.argv[1] == "follow":
    source = spiffe.X509Source(client)
    while True:
        print(source.svid.leaf.serial_number, flush=True)
        time.sleep(0.2)
print(client.fetch_jwt_svid({{"vault"}}).spiffe_id)
"""


def workload_identity(fleet: Fleet) -> None:
    """A unit and a container get their identities from the Workload API, and nobody else does."""
    pip = ["python3", "-m", "pip", "install", "--quiet", "--target", TOOLS / "spiffe", LIBRARY]
    install_once(TOOLS / "spiffe", LIBRARY, lambda: run(pip, 600))
    with container_hosts(fleet, "dock") as (host,):
        host.start_engine("docker")
        host.write("/srv/client.py", CLIENT)
        host.sh("useradd -u 2000 shop && useradd -u 2001 cart")
        host.write("/etc/mesh/services.d/shop.toml", SHOP)
        host.write("/root/policy.toml", host.sh("cat policy.toml") + POLICY)
        host.sh("mesh apply policy.toml")
        host.sh(f"""sed -i '1i workload_socket = "{SOCKET}"' /etc/mesh/agent.toml""")
        host.sh("systemctl reload mesh-agent")
        exported_files(host)
        units(host)
        containers(host)


def exported_files(host: ContainerHost) -> None:
    host.sh("systemctl enable --now mesh-jwt@shop.timer")
    read = "cat /var/lib/mesh-jwts/shop/vault.jwt"
    eventually("the token's file", 60, lambda: host.sh(f"runuser -u shop -- {read}"))
    expect("denied" in host.attempt(f"runuser -u cart -- {read}"), "cart reads the token of shop")


def units(host: ContainerHost) -> None:
    def fetch(unit: str) -> str:
        options = f"-qP --wait --collect --unit={unit} --uid=shop"
        return host.attempt(f"systemd-run {options} {PYTHON} /srv/client.py once")

    expect(fetch("shop").endswith("/svc/shop"), "the unit has no identity")
    expect("belongs to no service" in fetch("other"), "another unit of its user has one")
    host.reports("Workload API")

    output = "-p StandardOutput=file:/tmp/serials"
    host.sh(f"systemd-run -q --unit=shop --uid=shop {output} {PYTHON} /srv/client.py follow")
    serial = eventually("the first certificate", 60, lambda: host.sh("tail -1 /tmp/serials"))
    for step in ("reload", "restart"):
        host.sh(f"systemctl {step} mesh-agent && mesh ca rotate --compromised --yes")
        serial = eventually(
            f"the certificate after a {step}",
            90,
            lambda old=serial: (new := host.sh("tail -1 /tmp/serials")) != old and new,
        )


def containers(host: ContainerHost) -> None:
    host.write("/etc/mesh/containers.d/docker.toml", 'services = ["job"]\n')
    host.sh("mesh agent containers install docker")
    shared = ("/usr", "/lib", "/lib64", "/opt/tools", "/srv/client.py", "/run/mesh-workload")
    mounts = " ".join(f"-v {path}:{path}" for path in shared)

    def fetch(options: str) -> str:
        return host.attempt(f"docker run --rm {mounts} {options} box {PYTHON} /srv/client.py once")

    got = fetch("-u 2001 -l mesh.service=job")
    expect(got.endswith("/svc/job"), f"the container has no identity: {got}")
    for user in (2000, 2001):
        got = fetch(f"-u {user}")
        expect("belongs to no service" in got, f"a container passes for user {user}: {got}")
