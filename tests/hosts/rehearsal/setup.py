"""Builds the packages, and sets up the initial world with the commands of the manual."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fleet import HERE, SERVERS, eventually, expect
from scenes.making import FIRST, NEXT, shared_packages, unit

from .traffic import LOG
from .world import (
    BATCH,
    CURL,
    EDGE,
    HOSTS,
    LEAF_SECONDS,
    OPERATOR,
    POSTGRESQL,
    PRIMARY,
    PROGRAMS,
    PROVIDER_KEYS,
    STANDBY,
    World,
)

EDGE_SERVICES = """\
[instance.edge]
service = "edge"
gateway = { https = "0.0.0.0:443", http = "0.0.0.0:80" }

[instance.shop]
service = "shop"
unit = "probes.service"
upstreams = [
    "db",
    "cache",
    { service = "pages", listen = "127.0.0.1:9001" },
    { service = "stock", listen = "127.0.0.1:9002" },
]
"""
REPORT_SERVICE = """\
[instance.report]
service = "report"
unit = "report.service"
upstreams = [{ service = "pages", listen = "127.0.0.1:9001" }]
"""
DB_SERVICE = f"""\
[instance.db]
service = "db"
port = 5432
unit = "{POSTGRESQL}"
upstreams = ["db"]
plaintext = "strict"
check = [{{ tcp = true }}]
"""


def build_packages(world: World) -> None:
    """Packs the binaries under two version numbers."""
    for release, version in zip(world.releases.values(), (FIRST, NEXT), strict=True):
        shared_packages(release.home / "packages", version, "deb")


def create(world: World) -> None:
    world.lab("down")
    world.lab("up", *HOSTS, timeout=600)
    (world.home / "inventory").mkdir(exist_ok=True)
    (world.home / "inventory/lab.ini").write_text(world.lab("inventory").stdout)
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(world.install, HOSTS))
    start_servers(world)
    for host in (EDGE, PRIMARY, STANDBY, BATCH):
        world.join(host)
    prepare_clients(world)
    start_acme_server(world)
    world.generate_secrets()
    world.set_secrets()
    world.apply()
    world.write(EDGE, "/etc/mesh/services.d/edge.toml", EDGE_SERVICES)
    world.write(BATCH, "/etc/mesh/services.d/report.toml", REPORT_SERVICE)
    start_applications(world)
    start_database(world)
    world.switch_api_key()
    world.renew_login()
    eventually("news.test has a certificate", 30, lambda: world.served_serial("news.test"))
    start_probes(world)
    world.wait_for_servers()
    world.save_backup()


def start_servers(world: World) -> None:
    for host in SERVERS:
        settings = f'api_address = "{host}:7300"\nraft_address = "{host}:7301"\n'
        world.write(host, "/etc/mesh/meshd.toml", f'{settings}leaf_ttl = "{LEAF_SECONDS}s"\n')
    first = SERVERS[0]
    world.sh(first, "mesh init; systemctl enable --now meshd")
    world.state.servers = [first]
    world.copy(first, "/etc/mesh/admin.token", OPERATOR)
    world.copy(first, "/etc/mesh/kek", OPERATOR, "/root/kek")
    addresses = [f"{host}:7300" for host in SERVERS]
    settings = f'addr = {addresses}\ntoken_file = "/etc/mesh/admin.token"\n'
    world.write(OPERATOR, "/etc/mesh/cli.toml", settings)
    eventually("the first server leads", 20, world.leader)
    for host in SERVERS[1:]:
        world.join_server(host)


def prepare_clients(world: World) -> None:
    """Gives the gateway's clients its names and a CA, and starts the identity provider."""
    world.sh(
        OPERATOR,
        """
        mkdir -p /etc/probes
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 \
            -subj /CN=rehearsal -keyout /root/site-ca.key -out /etc/probes/site-ca.pem
        """,
    )
    authority = world.sh(OPERATOR, "cat /etc/probes/site-ca.pem")
    for host in (OPERATOR, EDGE):
        world.write(host, "/etc/probes/site-ca.pem", authority)
        world.sh(host, f"echo '{world.address(EDGE)} shop.test staff.test news.test' >>/etc/hosts")
        copy_programs(world, host)
    world.add_provider_key()
    world.start_unit(EDGE, "provider", f"python3 {PROGRAMS}/provider.py {PROVIDER_KEYS}")


def start_acme_server(world: World) -> None:
    """Pebble keeps its state in memory, so it runs on the one host that never restarts."""
    pebble = shutil.which("pebble")
    expect(pebble, "pebble is missing; run: apt-get install pebble")
    with open(pebble, "rb") as program:
        world.lab("exec", OPERATOR, "install", "/dev/stdin", "/usr/local/bin/pebble", stdin=program)
    world.issue_certificate("pebble", OPERATOR)
    settings = {
        "listenAddress": "0.0.0.0:14000",
        "managementListenAddress": "0.0.0.0:15000",
        "certificate": "/root/pebble.pem",
        "privateKey": "/root/pebble.key",
        "httpPort": 80,
        "tlsPort": 443,
    }
    world.write(OPERATOR, "/root/pebble.json", json.dumps({"pebble": settings}))
    command = "/usr/local/bin/pebble -config /root/pebble.json"
    world.start_unit(OPERATOR, "pebble", command, "Environment=PEBBLE_VA_NOSLEEP=1")
    fetch_root = f"{CURL} --fail https://{OPERATOR}:15000/roots/0"
    root = eventually("Pebble runs", 10, lambda: world.sh(OPERATOR, fetch_root))
    world.write(OPERATOR, "/root/pebble-root.pem", root)
    world.sh(OPERATOR, "cat /root/pebble-root.pem >>/etc/probes/site-ca.pem")
    world.sh(EDGE, "cat /etc/probes/site-ca.pem >>/etc/ssl/certs/ca-certificates.crt")


def copy_programs(world: World, host: str) -> None:
    for program in Path(__file__).with_name("programs").glob("*.py"):
        world.write(host, f"{PROGRAMS}/{program.name}", program.read_text())
    # The probes import shop.py for its clients, and must not start its own traffic.
    library = (HERE / "shop.py").read_text().removesuffix("\nmain()\n")
    world.write(host, f"{PROGRAMS}/shop.py", library)


def start_applications(world: World) -> None:
    for host in (PRIMARY, STANDBY):
        world.deploy_pages(host)
        copy_programs(world, host)
    world.deploy_stock(0, "good")
    world.wait_for_stock()
    world.deploy_cache(STANDBY)
    unit(world, PRIMARY, "talk", "/usr/local/bin/talk 7001 7002")
    world.sh(PRIMARY, "systemctl start talk")
    adopt = "service adopt talk --service chat --port 7001"
    eventually("talk is adopted", 10, lambda: world.mesh(adopt, PRIMARY) or True)


def intercept(world: World, host: str, unit_name: str) -> None:
    selection = f'units = ["{unit_name}"]\nto = ["10.77.0.0/24"]\nports = [5432]\n'
    world.write(host, "/etc/mesh/intercept.toml", selection)
    world.mesh("intercept apply --confirm 60s && mesh intercept confirm", host)
    world.sh(host, "systemctl enable --now mesh-net")


def start_database(world: World) -> None:
    for host in (PRIMARY, STANDBY):
        world.sh(
            host,
            f"""
            cd /etc/postgresql/15/main
            echo "listen_addresses = '*'" >conf.d/listen.conf
            echo 'host all,replication all 10.77.0.0/24 trust' >>pg_hba.conf
            systemctl enable postgresql; systemctl start {POSTGRESQL}
            """,
        )
        world.write(host, "/etc/mesh/services.d/db.toml", DB_SERVICE)
        intercept(world, host, POSTGRESQL)
    world.sh(PRIMARY, "cd /; su postgres -c 'createuser -g pg_monitor shop; createdb -O shop shop'")
    world.wait_for_instances("db", 2)
    world.sh(
        STANDBY,
        f"""
        cd /var/lib/postgresql/15
        mesh exec db -- pg_basebackup -NR -c fast -h {PRIMARY} -U postgres -D standby
        systemctl stop {POSTGRESQL}
        rm -r main; mv standby main; chown -R postgres: main
        systemctl start {POSTGRESQL}
        """,
    )


def start_probes(world: World) -> None:
    world.start_unit(OPERATOR, "probes", f"python3 {PROGRAMS}/probes.py outside {LOG}")
    world.start_unit(EDGE, "probes", f"python3 {PROGRAMS}/probes.py inside {LOG}")
    intercept(world, EDGE, "probes.service")
