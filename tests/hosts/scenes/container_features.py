"""What else works for containers, and what happens to them when things fail."""

import hashlib
import json

from fleet import ROOT, SHORT, Fleet, eventually, expect

from scenes.container_host import ContainerHost, container_hosts, url
from scenes.orchestrators import link

GRANT = "/etc/mesh/containers.d/docker.toml"
FEATURES = """
[service.cart.subset.v2]
meta = { version = "2" }

[[service.cart.route]]
to = [{ subset = "v2" }]

[external.partner]
hosts = ["10.77.0.2:9000"]

[[allow.partner]]
from = ["web"]

[[consul.kv]]
prefix = "ci/"
write = ["ci"]

[consul]
catalog = ["ci"]
"""
REMOTE = """
[consul_remote]
listen = "0.0.0.0:8501"
certificate = "/etc/mesh/api.pem"
key = "/etc/mesh/api.key"
"""
CERTIFICATE = """
openssl req -x509 -newkey rsa:2048 -nodes -keyout /etc/mesh/api.key -out /etc/mesh/api.pem \
    -subj /CN=dock -addext subjectAltName=DNS:dock 2>/dev/null
chgrp mesh-agent /etc/mesh/api.key; chmod 640 /etc/mesh/api.key
"""
# More than the 20 descriptors that the agent may gain, so that a leak of one per start shows.
STARTS = 30 if SHORT else 500


def container_features(fleet: Fleet) -> None:
    """Subsets, egress rules, metrics and Consul's API work for containers."""
    with container_hosts(fleet, "dock", "other") as (host, other):
        host.start_engine("docker")
        host.sh(CERTIFICATE)
        host.enable_consul_api(REMOTE)
        host.write(GRANT, 'services = ["*"]\nintercept = ["10.77.0.0/24"]\n')
        host.sh("mesh agent containers install docker")
        host.write("/root/policy.toml", host.sh("cat policy.toml") + FEATURES)
        host.sh("mesh apply policy.toml")
        routing_and_egress(host, other)
        self_registration(host)
        tokens(host, other)


def routing_and_egress(host: ContainerHost, other: ContainerHost) -> None:
    host.serve("docker", "web", "web", "-l mesh.metrics=/metrics -l mesh.upstreams=orders:9001")
    host.serve("docker", "orders", "orders")
    for version in ("1", "2"):
        host.serve("docker", f"cart-{version}", "cart", f"-l mesh.meta.version={version}")
        host.sh(f"docker exec cart-{version} sh -c 'echo {version} >/www/version'")
    host.healthy("cart", 2)
    version = "mesh service exec ledger -- curl -s cart.mesh/version"
    eventually("the subset", 20, lambda: host.sh(version) == "2")
    expect({host.sh(version) for _ in range(10)} == {"2"}, "the route has missed its subset")
    expect("allow" in host.sh("mesh why web orders").lower(), "why does not know the containers")

    def inside(container: str, target: str) -> str:
        return host.attempt(f"docker exec {container} wget -qO- {target}")

    by_host = "--header 'Host: orders' 127.0.0.1:7380"
    for target in ("127.0.0.1:9001", by_host, "orders.service.consul:8080"):
        got = inside("web", f"{target}/cgi-bin/hop")
        expect(got == "web", f"{target} gave {got!r}")

    for port in (9000, 9001):
        other.sh(f"systemd-run -q busybox httpd -f -p {port} -h /srv/box/www")
    eventually(
        "web reaches its partner", 20, lambda: inside("web", "10.77.0.2:9000/health") == "ok"
    )
    expect(inside("orders", "10.77.0.2:9000/health") != "ok", "orders reaches the partner")
    expect(inside("orders", "10.77.0.2:9001/health") == "ok", "other addresses are cut off")

    host.sh("docker exec web sh -c 'echo carts_total 7 >/www/metrics'")
    scrape = "curl -s 127.0.0.1:7302/metrics | grep '^carts_total.*web.* 7'"
    eventually("the container's metrics", 30, lambda: host.sh(scrape))


def self_registration(host: ContainerHost) -> None:
    link(host, "consul", "1.7.3", "consul")
    mounts = "-v /opt/tools/consul/bin/consul:/bin/consul -v /lib:/lib -v /lib64:/lib64"
    host.sh(f"docker run -d --name alloc -l mesh.service=alloc {mounts} box /serve 8081")
    register = "docker exec alloc consul services register"
    host.sh(f"{register} -name alloc -port 8081")
    # The unit has this port on the host.
    host.reaches("alloc/ledger", "ledger alloc")
    for options, reason in {
        "-name web -port 80": "cannot register",
        "-name alloc -id far -port 80 -address 10.77.0.2": "the container's own",
    }.items():
        said = host.attempt(f"{register} {options}")
        expect(reason in said, f"{options}: {said}")
    host.sh("docker rm -f alloc")
    host.healthy("alloc", 0)


def tokens(host: ContainerHost, other: ContainerHost) -> None:
    digest = hashlib.sha256(b"secret").hexdigest()
    file = f'[instance.ci]\nservice = "ci"\nconsul_tokens = ["{digest}"]\n'
    host.write("/etc/mesh/services.d/ci.toml", file)
    link(other, "consul", "1.7.3", "consul")
    other.write("/root/api.pem", host.sh("cat /etc/mesh/api.pem"))
    settings = "export CONSUL_HTTP_ADDR=https://dock:8501 CONSUL_CACERT=api.pem CONSUL_HTTP_TOKEN"

    def consul(command: str, token: str = "secret") -> str:
        return other.attempt(f"{settings}={token}; consul {command}")

    eventually("a token writes a key", 30, lambda: "Success" in consul("kv put ci/a 1"))
    for command, token in (("kv get ci/a", "wrong"), ("services register -name ci", "secret")):
        expect("403" in consul(command, token), f"{command} with {token} is allowed")
    curl = "curl -s --cacert api.pem -H 'Authorization: Bearer secret' https://dock:8501/v1"
    listed = {
        name: json.loads(other.sh(f"{curl}/catalog/service/{name}"))[0]["ServiceAddress"]
        for name in ("ledger", "web")
    }
    expect(listed == {"ledger": "", "web": "web.mesh"}, f"another machine gets {listed}")
    host.sh("rm /etc/mesh/services.d/ci.toml")
    eventually("the token ends", 20, lambda: "403" in consul("kv get ci/a"))


def container_failures(fleet: Fleet) -> None:
    """Containers outlast a reboot and the servers, fail closed, and leave nothing behind."""
    with container_hosts(fleet, "dock") as (host,):
        host.start_engine("docker")
        host.sh("mesh agent containers install docker")
        for name in ("web", "orders"):
            host.serve("docker", name, name, "--restart always")
        host.sh("docker run -d --network host -l mesh.service=cart -l mesh.port=80 box /serve 80")
        host.reaches("web/orders/ledger", "ledger web orders")
        host.reaches("cart", "ledger")
        job = f"docker run --rm -l mesh.service=job box wget -qO- {url('orders')}"
        on_host = job.replace("--rm", "--rm --network host")
        expect(host.attempt(on_host) == "job", "a job on the host's network is not identified")

        host.write(GRANT, 'services = ["web", "cart", "job"]\n')
        host.reports("does not let it claim the service orders")
        expect("web" not in host.call("orders", "web"), "orders has outlived its grant")
        host.write(GRANT, "services = [")
        host.reports("its last valid contents apply")
        host.write(GRANT, 'services = ["*"]\n')
        host.reaches("web/orders", "ledger web")

        host.sh("systemctl stop mesh-containers.socket mesh-containers")
        expect("cannot join the mesh" in host.attempt(job), "a container starts unprotected")
        host.sh("docker run --rm box true")
        host.reports("containers cannot start")
        host.sh("systemctl start mesh-containers")
        host.reaches("web/orders", "ledger web")

        host.sh("systemctl stop meshd")
        expect(host.attempt(job) == "job", "a job does not run again without servers")
        host.sh("docker rm -f orders")
        host.serve("docker", "orders-new", "orders", "--restart always")
        host.reaches("orders", "web", caller="web")
        host.sh("systemctl start meshd")
        starts_leak_nothing(host)

        host.lab.lab("stop", host.name)
        host.lab.lab("start", host.name)
        host.reaches("orders", "web", caller="web")
        host.sh("rm /etc/mesh/services.d/ledger.toml")
        host.is_well()
        expect("after it had started" not in host.sh("mesh status"), "one has started unprotected")


def starts_leak_nothing(host: ContainerHost) -> None:
    def resources() -> list[int]:
        units = ("mesh-containers", "mesh-agent")
        lists = [f"/proc/$(systemctl show -P MainPID {unit})/fd" for unit in units]
        return [int(host.sh(f"ls {path} | wc -l")) for path in [*lists, "/sys/class/net"]]

    helper, agent, links = resources()
    job = f"docker run --rm -l mesh.service=job box wget -qO- {url('ledger')}"
    answers = host.sh(f"seq {STARTS} | xargs -P 3 -I N {job}", timeout=1500)
    expect(answers == "job" * STARTS, f"not all jobs got through: {answers.replace('job', '')}")

    def is_back() -> bool:
        now = resources()
        expect(now[0] <= helper and now[1] <= agent + 20 and now[2] <= links, str(now))
        return True

    eventually(f"descriptors and links return to {helper}, {agent} and {links}", 30, is_back)


def bridge_recipe(fleet: Fleet) -> None:
    """A bridge stands for a service, and a dead container behind docker-proxy is seen."""
    manual = (ROOT / "docs/reference/containers.md").read_text()
    commands, file = (manual.split(f"```{kind}\n")[1].split("```")[0] for kind in ("sh", "toml"))
    file = file.replace('"orders"', '"ledger"') + "[[instance.shop.check]]\ntcp = true\n"
    with container_hosts(fleet, "dock") as (host,):
        host.start_engine("docker")
        host.write("/etc/mesh/services.d/shop.toml", file)
        host.is_well()
        container = host.sh(f"docker tag box shop-web; {commands}").split()[-1]
        host.healthy("shop", 1)
        for target in ("172.18.0.1:9004/cgi-bin/hop", url("ledger")):
            got = host.attempt(f"docker exec {container} wget -qO- {target}")
            expect(got == "shop", f"{target} gave {got!r}")
        host.sh(f"docker rm -f {container}")
        host.sh("docker run -d --network shop -p 127.0.0.1:8088:8080 box sleep 600")
        shown = "mesh service show shop"
        eventually("the check fails", 30, lambda: "nothing listens in the" in host.sh(shown))

        narrowed = file.replace("172.18.0.0/24", "172.18.0.2/32")
        call = "docker run --rm --network shop box wget -qO- 172.18.0.1:9004/cgi-bin/hop"
        host.sh("docker rm -f $(docker ps -q)")
        host.write("/etc/mesh/services.d/shop.toml", narrowed)
        host.reports("add static = true")
        expect("refused" in host.attempt(call), "an address that the engine reuses is trusted")
        host.write("/etc/mesh/services.d/shop.toml", narrowed.replace('32"', '32", static = true'))
        eventually("a fixed address is trusted", 20, lambda: host.sh(call) == "shop")
