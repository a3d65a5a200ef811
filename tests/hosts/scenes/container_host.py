"""A host with container engines, the image `box`, and the unit `ledger`."""

import json
from collections.abc import Iterator
from contextlib import contextmanager

from fleet import HERE, TARGET, Fleet, eventually, expect, install, install_once, run

TOOLS = TARGET / "tmp/container-tools"
IMAGE = """
mkdir -p /srv/box/bin /srv/box/tmp; cp -r /opt/box/* /srv/box; cp /bin/busybox /srv/box/bin
chroot /srv/box /bin/busybox --install -s /bin
tar -C /srv/box -cf /srv/box.tar .
"""
LEDGER = """
systemd-run --quiet --unit=ledger busybox httpd -f -p 127.0.0.1:8081 -h /srv/box/www
cat >/etc/mesh/services.d/ledger.toml <<'END'
[instance.ledger]
service = "ledger"
port = 8081
unit = "ledger.service"
END
"""
POLICY = "".join(
    f"[service.{name}]\nprotocol = 'http'\n[[allow.{name}]]\nfrom = {callers}\n"
    for name, callers in {
        "ledger": ["orders", "job", "pod", "alloc", "shop"],
        "orders": ["web", "ledger", "pod", "alloc", "job"],
        "web": ["ledger"],
        "cart": ["ledger"],
        "pod": ["ledger", "pod"],
        "alloc": ["ledger"],
    }.items()
)


class ContainerHost:
    def __init__(self, lab: Fleet, name: str) -> None:
        self.lab, self.name = lab, name

    def sh(self, line: str, timeout: float = 120) -> str:
        return self.lab.sh(self.name, f"export HOME=/root; cd; {line}", timeout).strip()

    def attempt(self, line: str) -> str:
        """Returns both outputs of a command that may fail."""
        return self.lab.sh(
            self.name, f"export HOME=/root; cd; exec 2>&1; {line}", check=False
        ).strip()

    def write(self, path: str, text: str) -> None:
        self.lab.lab("exec", self.name, "install", "-D", "-m644", "/dev/stdin", path, input=text)

    def start_engine(self, engine: str) -> None:
        if engine == "docker":
            self.sh("systemctl enable --now docker")
        self.sh(f"""{engine} import -c 'CMD ["/serve"]' /srv/box.tar box""")

    def enable_consul_api(self, more: str = "") -> None:
        settings = f'consul_http = "127.0.0.1:8500"\ndns_consul = "127.0.0.1:8600"\n{more}'
        self.write("/etc/mesh/agent.toml", self.sh("cat /etc/mesh/agent.toml") + f"\n{settings}")
        self.sh("systemctl reload mesh-agent")

    def serve(self, engine: str, name: str, service: str, options: str = "") -> None:
        labels = f"-l mesh.service={service} -l mesh.port=8080"
        self.sh(f"{engine} run -d --name {name} {labels} {options} box")

    def address_of(self, container: str, engine: str = "docker") -> str:
        template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        return self.sh(f"{engine} inspect -f '{template}' {container}")

    def call(self, path: str, caller: str = "ledger") -> str:
        """Calls the first service of `path`, and returns the caller that each service saw."""
        return self.attempt(f"mesh service exec {caller} -- curl -sSf -m 10 {url(path)}")

    def reaches(self, path: str, want: str, caller: str = "ledger") -> None:
        def look() -> bool:
            got = self.call(path, caller)
            expect(got == want, f"the callers are {got!r}")
            return True

        eventually(f"{caller} calls {path} as {want}", 30, look)

    def healthy(self, service: str, count: int, critical: int = 0) -> None:
        def look() -> bool:
            shown = json.loads(self.sh(f"mesh service show {service} -o json"))
            states = [one["state"] for one in shown["endpoints"]]
            expect(sorted(states) == ["critical"] * critical + ["healthy"] * count, str(states))
            return True

        eventually(f"{service} has {count} healthy instances", 30, look)

    def is_well(self) -> None:
        eventually("mesh status is green", 40, lambda: self.sh("mesh status"))

    def reports(self, text: str) -> None:
        eventually(f"mesh status says {text!r}", 40, lambda: text in self.attempt("mesh status"))

    @contextmanager
    def under_load(self, engine: str, service: str, options: str = "") -> Iterator[None]:
        """No call of a container to `service` may fail meanwhile."""
        self.sh(f"{engine} run -d --name load -l mesh.service=job {options} box /load {service}")

        def passed() -> int:
            return self.attempt(f"{engine} logs load").count("ok")

        eventually("the load runs", 20, passed)
        yield
        before = passed()
        eventually("the load goes on", 20, lambda: passed() > before + 20)
        lines = self.attempt(f"{engine} logs load").splitlines()
        self.sh(f"{engine} rm -f load")
        failed = [line for line in lines if line != "ok"]
        expect(not failed, f"{len(failed)} of {len(lines)} calls failed: {failed[:5]}")

    def files(self) -> str:
        """Describes all that `install` may touch."""
        places = "/etc/mesh /etc/docker /etc/containers /etc/cni /etc/systemd/system /opt/cni"
        places += " /usr/lib/cni /run/mesh-containers* /var/lib/mesh-containers"
        listing = f"find {places} ! -name '*.target.wants' 2>/dev/null; cat /etc/docker/daemon.json"
        return self.attempt(f"{listing}; nft list tables | grep mesh | sort")


def url(path: str) -> str:
    first, _, rest = path.partition("/")
    return f"http://{first}.mesh/cgi-bin/hop/{rest}".rstrip("/")


def conda(package: str, version: str) -> str:
    """Installs `package`, and returns the directory that the hosts have it in."""
    prefix = TOOLS / package
    options = ["--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]
    command = ["micromamba", "create", *options, "--prefix", prefix, f"{package}={version}"]
    install_once(prefix, version, lambda: run(command, 900))
    return f"/opt/tools/{package}"


def traefik_files() -> dict[str, str]:
    """Returns where a container of `box` needs each of the host's files to run /traefik."""
    loader = "/lib64/ld-linux-x86-64.so.2"
    return {"/traefik": f"{conda('traefik', '3.7.1')}/bin/traefik", loader: loader}


@contextmanager
def container_hosts(fleet: Fleet, *names: str) -> Iterator[list[ContainerHost]]:
    """Starts hosts, of which the first has the server and the unit."""
    TOOLS.mkdir(parents=True, exist_ok=True)
    binds = f"{HERE / 'box'}:/opt/box {TOOLS}:/opt/tools"
    with fleet.own_hosts("containers", *names, LAB_BIND=binds) as lab:
        first, *others = hosts = [ContainerHost(lab, name) for name in names]
        try:
            install(fleet, lab, first.name, "mesh", "meshd", "mesh-agent")
            first.sh(IMAGE + "mesh setup\n" + LEDGER)
            first.write("/root/policy.toml", POLICY)
            first.sh("mesh apply policy.toml")
            for host in others:
                install(fleet, lab, host.name, "mesh", "mesh-agent")
                token = first.sh(f"mesh token create --node {host.name} --service '*'")
                host.sh(f"{IMAGE}MESH_TOKEN={token} mesh join {first.name}:7300")
                host.sh("systemctl enable --now mesh-agent mesh-names")
            yield hosts
        except Exception:
            for host in hosts:
                print(host.attempt("mesh agent containers list; journalctl -n 40 -u 'mesh-*'"))
            print(first.attempt("mesh status"), flush=True)
            raise
