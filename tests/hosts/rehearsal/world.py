"""The hosts of the rehearsal, what runs on them, and the actions that operations are made of."""

import random
import re
import secrets
import shlex
from dataclasses import dataclass, field
from pathlib import Path

from fleet import FAKETIME, SERVERS, Fleet, eventually, expect, install, run

# Has only the CLI. It is the operator's machine, and the gateway's client.
OPERATOR = "ops"
# Runs the gateway, and the service `shop`, which calls all others.
EDGE = "edge-1"
PRIMARY, STANDBY = "app-1", "app-2"
# Joins and leaves. It runs only instances of `pages`.
SPARE = "app-3"
# Runs the client `report`, and gets revoked.
BATCH = "batch-1"
# Has the server and the agent of another mesh.
SECOND_SITE = "east-1"
NODE_POLICY = {
    EDGE: ["edge", "shop"],
    PRIMARY: ["pages", "db", "cache", "chat", "stock", "egress"],
    STANDBY: ["pages", "db", "cache", "stock", "egress"],
    SPARE: ["pages"],
    BATCH: ["report"],
}
HOSTS = [*SERVERS, *NODE_POLICY, OPERATOR, SECOND_SITE]
# Traffic outlives the servers by half of this, which must cover a fault and its remedy.
LEAF_SECONDS = 300
POSTGRESQL = "postgresql@15-main.service"
PROGRAMS = "/usr/local/lib/rehearsal"
SITE_HOSTS = ("shop.test", "staff.test")
PROVIDER_KEYS = "/root/provider-keys"
CURL = "curl -s -m 10 --cacert /etc/probes/site-ca.pem"
HTTP_STATUS = f"{CURL} -o /dev/null -w '%{{http_code}}'"

NGINX = """\
pid /run/{name}.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    server {{
        listen 127.0.0.1:{port};
        location / {{ return 200 "pages $http_x_origin_key\\n"; }}
    }}
}}
"""
STOCK_POOL = """\
[pool.stock-v{version}]
service = "stock"
unit = "stock-v{version}@.service"
ports = "{first}-{last}"
meta.version = "{version}"
start_timeout = "20s"
check = [{{ http = "/health", interval = "1s" }}]
"""
STOCK_ROLLOUT = """
[rollout.stock]
from = "v{stable}"
to = "v{canary}"
steps = ["50%", "100%"]
every = "3s"
gates = ["errors < 20%"]
"""


@dataclass
class Access:
    """A command that uses a credential, and patterns for its output."""

    host: str
    command: str
    granted: str = "^200$"
    denied: str = "^40[13]$"


@dataclass
class State:
    """What the operator has done so far. It is saved with the lab, so that a run can resume."""

    servers: list[str] = field(default_factory=list)
    nodes: list[str] = field(default_factory=list)
    # The host and port of each nginx instance. They are always on at least two hosts.
    pages: list[tuple[str, int]] = field(default_factory=list)
    cache: str = STANDBY
    # The serving version of `stock`, and the two in its rollout table.
    stock: int = 0
    stock_rollout: tuple[int, int] = (0, 1)
    firewalls: set[str] = field(default_factory=set)
    denied_paths: list[str] = field(default_factory=list)
    api_key: str = ""
    origin_key: str = ""
    report_key: str = "the-first-key-of-report"
    new_roots: int = 0
    retired_roots: int = 0
    # Each backup's file, and the number with which each node had last joined.
    backups: list[tuple[str, dict[str, int]]] = field(default_factory=list)
    joined: dict[str, int] = field(default_factory=dict)
    withdrawn: dict[str, Access] = field(default_factory=dict)
    counter: int = 0


class World(Fleet):
    def __init__(self, home: Path, lab: str):
        super().__init__(home, lab)
        self.state = State()
        self.random = random.Random()
        # The hosts, services and probes that the current step takes down on purpose.
        self.interrupted: set[str] = set()
        self.last_status = ""
        self.releases = {name: Fleet(home / name) for name in ("first", "next")}

    def note(self, text: str) -> None:
        print(f"    {text}", flush=True)

    def choose(self, options):
        """Picks by the step's seed, and logs the choice."""
        choice = self.random.choice(sorted(options))
        self.note(f"chose {choice}")
        return choice

    def next_number(self) -> int:
        self.state.counter += 1
        return self.state.counter

    def interrupt(self, *ends: str) -> None:
        """Lets the probes that depend on one of `ends` fail during this step."""
        self.interrupted.update(ends)

    def mesh(self, line: str, host: str = OPERATOR, check: bool = True) -> str:
        return self.sh(host, f"cd; mesh {line}", check=check)

    def status(self) -> tuple[int, str]:
        """Returns the exit code and output of `mesh status --outages`."""
        result = self.lab("exec", OPERATOR, "mesh", "status", "--outages", check=False)
        self.last_status = result.stdout + result.stderr
        return result.returncode, self.last_status

    def write(self, host: str, path: str, text: str, mode: str = "644") -> None:
        script = f"install -D -m {mode} /dev/stdin {path}.new; mv {path}.new {path}"
        self.lab("exec", host, "sh", "-ec", script, input=text)

    def copy(self, source: str, path: str, target: str, target_path: str | None = None) -> None:
        script = f"umask 077; base64 -d >{target_path or path}"
        self.lab("exec", target, "sh", "-ec", script, input=self.sh(source, f"base64 {path}"))

    def start_unit(self, host: str, name: str, command: str, *settings: str) -> None:
        lines = ["[Unit]", "Wants=mesh-ready.target", "After=mesh-ready.target"]
        lines += ["[Service]", f"ExecStart={command}", *settings]
        lines += ["[Install]", "WantedBy=multi-user.target", ""]
        self.write(host, f"/etc/systemd/system/{name}.service", "\n".join(lines))
        self.sh(host, f"systemctl enable --now {name}")

    # Hosts

    def install(self, host: str, release: str = "first") -> None:
        daemon = ["meshd"] if host in SERVERS else ["mesh-agent"] if host in NODE_POLICY else []
        daemon = ["meshd", "mesh-agent"] if host == SECOND_SITE else daemon
        install(self.releases[release], self, host, "mesh", *daemon)

    def power_off(self, host: str, orderly: bool = False) -> None:
        self.lab("stop" if orderly else "kill", host)
        self.lab("link", host, "down")
        # The lab keeps a host's network namespace, whose contents a real boot would not find.
        forget = "nft flush ruleset; ip link delete mesh0; ss -K -t"
        namespace = f"{self.lab_env['LAB_ID']}-{host}"
        run(["ip", "netns", "exec", namespace, "sh", "-c", forget], check=False)

    def join(self, host: str) -> None:
        """Follows "Add a host", or "Rejoin a host" if the host has been a node."""
        if host in self.mesh("nodes"):
            self.mesh(f"node remove {host} --yes")
        services = " ".join(f"--service {name}" for name in NODE_POLICY[host])
        self.write(host, "/root/token", self.mesh(f"token create --node {host} {services}"), "600")
        self.sh(host, "systemctl stop mesh-agent; rm -rf /var/lib/mesh-agent/*")
        self.mesh(f"join {','.join(self.state.servers)} --token-file token --force", host)
        self.sh(host, "systemctl enable --now mesh-agent mesh-names")
        eventually(f"{host} is alive", 20, lambda: self.is_alive(host))
        self.state.nodes = sorted({*self.state.nodes, host})
        self.state.joined[host] = self.next_number()

    def is_alive(self, host: str) -> bool:
        return self.asked(f"node show {host}")["node"]["liveness"] == "alive"

    def join_server(self, host: str) -> None:
        """Follows "Add a server", on an empty data directory."""
        self.sh(host, "systemctl stop meshd; rm -rf /var/lib/meshd/*")
        # Both commands fail until the server that they ask has missed the old one for long enough.
        token = eventually("a server token", 20, lambda: self.mesh(f"server add {host}"))
        self.write(host, "/root/token", token, "600")
        member = next(server for server in self.state.servers if server != host)
        join = f"server join {member}:7300 --token-file token"
        eventually("the server joins", 20, lambda: self.mesh(join, host) or True)
        self.sh(host, "systemctl enable --now meshd")
        self.state.servers = sorted({*self.state.servers, host})

    def wait_for_servers(self) -> None:
        def all_vote() -> bool:
            voters = [one["name"] for one in self.asked("server list") if one["voter"]]
            live = re.findall(r"^(\S+) +live +(?:voter|leader)", self.status()[1], re.MULTILINE)
            return sorted(voters) == sorted(live) == self.state.servers

        eventually("all servers are live and vote", 40, all_vote)

    # Instances

    def wait_for_instances(self, service: str, count: int) -> None:
        def all_pass() -> bool:
            instances = self.asked(f"service show {service}")["instances"]
            return [one["spec"]["health"] for one in instances] == ["passing"] * count

        eventually(f"{service} has {count} healthy instances", 20, all_pass)

    def deploy_pages(self, host: str) -> None:
        """Starts nginx on a port that no instance has had."""
        port = 8100 + self.next_number()
        name = f"pages-{port}"
        self.write(host, f"/etc/{name}.conf", NGINX.format(name=name, port=port))
        settings = ("Type=forking", f"PIDFile=/run/{name}.pid", "KillSignal=QUIT", "KillMode=mixed")
        self.start_unit(host, name, f"nginx -c /etc/{name}.conf", *settings)
        self.mesh(f"service adopt {name} --service pages", host)
        self.state.pages.append((host, port))
        self.wait_for_instances("pages", len(self.state.pages))

    def retire(self, host: str, unit: str) -> None:
        """Stops an adopted unit, which drains it, and removes it from the mesh."""
        self.sh(host, f"systemctl disable --now {unit}; mesh service adopt {unit} --undo")

    def retire_pages(self, host: str, port: int) -> None:
        self.retire(host, f"pages-{port}")
        self.state.pages.remove((host, port))

    def deploy_cache(self, host: str) -> None:
        self.sh(host, "systemctl enable --now redis-server")
        self.mesh("service adopt redis-server --service cache --port 6379", host)
        self.state.cache = host

    def install_stock(self, version: int, build: str) -> None:
        for host in (PRIMARY, STANDBY):
            self.write(host, f"/etc/stock-v{version}", build)

    def deploy_stock(self, version: int, build: str) -> None:
        self.install_stock(version, build)
        command = f"python3 {PROGRAMS}/stock.py %i /etc/stock-v{version}"
        first = 10_000 + 10 * version
        pool = STOCK_POOL.format(version=version, first=first, last=first + 3)
        for host in (PRIMARY, STANDBY):
            unit = f"/etc/systemd/system/stock-v{version}@.service"
            self.write(host, unit, f"[Service]\nExecStart={command}\n")
            self.write(host, f"/etc/mesh/services.d/stock-v{version}.toml", pool)

    def stock_units(self, version: int) -> list[tuple[str, str]]:
        listing = f"systemctl list-units --plain --no-legend --state=active 'stock-v{version}@*'"
        hosts = (PRIMARY, STANDBY)
        return [(h, line.split()[0]) for h in hosts for line in self.sh(h, listing).splitlines()]

    def wait_for_stock(self) -> None:
        def is_ready() -> bool:
            groups = self.asked("scale status stock")["services"]
            return any(it["subset"] == f"v{self.state.stock}" and it["ready"] > 1 for it in groups)

        eventually("stock has two ready instances", 60, is_ready)

    def retire_stock(self, version: int) -> None:
        eventually(f"v{version} has stopped", 60, lambda: not self.stock_units(version))
        for host in (PRIMARY, STANDBY):
            self.sh(host, f"rm /etc/mesh/services.d/stock-v{version}.toml")

    # Policy and credentials

    def policy(self) -> str:
        """Returns the policy as it is in the operator's repository."""
        text = Path(__file__).with_name("policy.toml").read_text()
        stable, canary = self.state.stock_rollout
        text += STOCK_ROLLOUT.format(stable=stable, canary=canary) + "[service.stock.subset]\n"
        text += "".join(f'v{number}.meta.version = "{number}"\n' for number in (stable, canary))
        for name in self.state.denied_paths:
            text += f'\n[[deny.pages]]\nname = "{name}"\nfrom = ["shop"]\n'
            text += f'http = [{{ path_prefix = "/{name}" }}]\n'
        return text

    def apply(self, text: str | None = None) -> None:
        self.write(OPERATOR, "/root/policy/mesh.toml", text or self.policy())
        self.mesh("apply policy/ && mesh wait")

    def issue_certificate(self, name: str, *hosts: str, days_ago: int = 0) -> None:
        """Writes NAME.pem and NAME.key, which are valid for 90 days, on the operator's machine."""
        names = ",".join(f"DNS:{host}" for host in hosts)
        clock = f"LD_PRELOAD={FAKETIME} FAKETIME={-days_ago:+}d" if days_ago else ""
        self.sh(
            OPERATOR,
            f"""
            cd; {clock} openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
                -CA /etc/probes/site-ca.pem -CAkey site-ca.key -keyout {name}.key -out {name}.pem \
                -days 90 -subj /CN={hosts[0]} -addext subjectAltName={names} \
                -addext basicConstraints=CA:FALSE
            """,
        )

    def served_serial(self, host: str) -> str:
        handshake = f"openssl s_client -connect {host}:443 </dev/null 2>/dev/null"
        return self.sh(OPERATOR, f"{handshake} | openssl x509 -noout -serial")

    def add_provider_key(self) -> str:
        """The identity provider publishes a new key, and signs with it at once."""
        file = f"{PROVIDER_KEYS}/{self.next_number()}.pem"
        generate = f"openssl genrsa -out {file}.new 2048"
        self.sh(EDGE, f"mkdir -p {PROVIDER_KEYS}; {generate}; mv {file}.new {file}")
        return file

    def generate_secrets(self) -> None:
        self.issue_certificate("site", *SITE_HOSTS)
        self.state.origin_key = secrets.token_hex(16)
        self.write(OPERATOR, "/root/origin.key", self.state.origin_key, "600")

    def set_secrets(self) -> None:
        self.mesh("secret set site-cert --for edge --file site.pem --file site.key")
        self.write(OPERATOR, "/root/report.key", self.state.report_key, "600")
        self.mesh("secret set report-key --for report --file report.key")
        self.mesh("secret set origin-key --for edge --file origin.key && mesh wait")

    def create_api_key(self) -> tuple[str, str]:
        name = f"partner-{self.next_number()}"
        return name, self.mesh(f"key create partners --name {name} && mesh wait >&2").strip()

    def switch_api_key(self) -> None:
        self.state.api_key, key = self.create_api_key()
        self.write(OPERATOR, "/etc/probes/x-api-key", key)

    def log_in(self, user: str) -> str:
        """Logs in at the staff site as a browser would, and returns the session cookie."""
        browser = f"{HTTP_STATUS} -L -H 'accept: text/html' -H 'sec-fetch-mode: navigate'"
        self.write(EDGE, "/run/cookies", f"127.0.0.1\tFALSE\t/\tFALSE\t0\tuser\t{user}\n")
        code = self.sh(EDGE, f"{browser} -b /run/cookies -c /run/cookies https://staff.test/staff")
        expect(code == "200", f"the login of {user} ended with status {code}")
        lines = [line.split("\t") for line in self.sh(EDGE, "cat /run/cookies").splitlines()]
        return "; ".join(f"{line[5]}={line[6]}" for line in lines if "staff.test" in line[0])

    def renew_login(self) -> None:
        cookie = eventually("a login", 20, lambda: self.log_in("probe"))
        self.write(OPERATOR, "/etc/probes/cookie", cookie)

    def save_backup(self) -> str:
        file = f"/root/mesh-{self.next_number()}.snap"
        self.mesh(f"snapshot save {file} && mesh snapshot inspect {file}")
        self.state.backups.append((file, {n: self.state.joined[n] for n in self.state.nodes}))
        return file

    def attempt(self, access: Access) -> str:
        return self.sh(access.host, f"cd; {{ {access.command}; }} 2>&1", check=False).strip()

    def withdraw(self, name: str, access: Access, command: str) -> None:
        """Shows that `access` works, runs `mesh COMMAND`, and expects a denial from then on."""
        self.expect_granted(name, access)
        self.mesh(f"{command} && mesh wait")
        self.state.withdrawn[name] = access

    def expect_granted(self, name: str, access: Access) -> None:
        eventually(f"{name} works", 10, lambda: re.search(access.granted, self.attempt(access)))


def request_with(header: str, value: str, url: str) -> Access:
    return Access(OPERATOR, f"{HTTP_STATUS} -H {shlex.quote(f'{header}: {value}')} {url}")
