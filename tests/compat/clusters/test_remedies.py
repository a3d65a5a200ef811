"""The commands in the remedies of `mesh status` work, as printed, in the state that prints them.

A new remedy with a command needs a row in CASES, or an entry in RUN_BY or NOT_RUN.
"""

import json
import os
import re
import shlex
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from harness.cluster import instance
from harness.company import export, set_upstream, wait_for_identity, write_script
from harness.hosts import AGENT, DATABASE, host_mesh
from harness.load import Load
from harness.loopback import SlowApplication
from harness.pebble import Pebble
from harness.processes import free_port
from harness.providers import Provider
from harness.servers import start_python
from harness.sessions import PORT, start_echo
from harness.sites import link, partition, site
from harness.upstreams import Caller
from harness.usage import avoid_midnight, metered, total

ROOT = Path(__file__).parents[3]
SOURCE = re.sub(r"\\\n *", "", (ROOT / "crates/mesh-core/src/remedy.rs").read_text())
REMEDIES = dict(re.findall(r'^ +(\w+)\([\w, ]*\)\s+"(.*)";$', SOURCE, re.MULTILINE))
# Whatever else is in backticks is a command.
KEYS = {
    "ports",
    "address",
    "ca_bundle",
    "egress",
    "gateway",
    "inbound",
    "outbound_proxy",
    "protocol",
}
KEYS |= {"connect", "except", "from", "socket", "unit", "user"}
DEADLINE_SECONDS = 120

# By file in tests/, and a test or an incident in it.
RUN_BY = {
    "compat/clusters/test_remedies.py": {
        "test_peers": "add_peer see_remote_service check_peer reach_peer peer_again",
        "test_upstream_ca": "repair_upstream renew_upstream verify_upstream configure_upstream "
        "import_upstream",
        "test_full_stores": "purge_usage trim_store",
    },
    "compat/clusters/test_incidents.py": {
        "35 % errors": "read_log",
        "too many clients": "check_server",
        "slow service": "see_slow",
        "wrong port": "check_port",
        "typo in a rule": "explain_denial",
        "rate limit": "see_rejections",
        "injected errors": "remove_fault",
        "flood": "check_caller",
        "wrong check": "see_service",
        "partition": "open_path",
        "resolver down": "repair_resolver",
        "slow host": "check_host",
        "lossy path": "check_path",
    },
    "compat/clusters/test_transparent.py": {
        "test_removed_host_is_refused_until_it_is_released": "release_node",
        "test_data_that_an_outside_address_loses_is_reported": "except_address",
        "test_port_that_stays_closed_after_its_service_is_reported": "apply_rules",
    },
    "compat/clusters/test_revocations.py": {"test_revoked_service_and_node": "remove_revoked"},
    "compat/gateway/test_workload_identity.py": {
        "test_status_follows_keys_that_are_published_by_hand": "publish_jwt_keys"
    },
    "compat/operations/test_canaries.py": {
        "test_calls_to_a_name_that_is_no_service_hold_the_rollout": "end_hold"
    },
    "compat/gateway/test_kek.py": {"test_server_with_an_outdated_key_file_is_reported": "add_kek"},
    "hosts/scenes/container_platforms.py": {"managed_file": "hook_docker"},
    "hosts/rehearsal/operations.py": {
        "narrow_node_policy": "allow_on_node",
        "reload_with_typo": "reload_agent",
        "stop_name_resolution": "start_names",
    },
}
NOT_RUN = {
    "needs systemd, and no scenario of tests/hosts runs it": "fetch_keys start_agent read_errors "
    "synchronize_clock start_helper redirect_names restart_resolver route_aliases "
    "enable_intercept start_host raise_memory",
    "needs systemd and a container engine": "start_container_helper start_engine list_containers",
    "needs Kubernetes": "chain_plugin watch_pods",
    "needs a server that streams to an agent but fails its requests": "run_doctor",
    "its command is that of check_port": "check_external",
    "appears only after an hour": "see_rollout",
    "appears only while reports are in transit, and its command is `mesh status`": "await_cause",
}


@dataclass
class Case:
    remedy: str
    # A text that selects the problem.
    about: str
    # A pattern for the output of each command, or None to skip one that is an alternative.
    shows: list
    # The values of the words in capitals.
    fill: dict = field(default_factory=dict)
    # The node that runs the commands.
    on: str = ""
    # What the remedy says to do before its commands.
    first: Any = None
    # Whether the commands must end the problem.
    ends: bool = False


def commands_in(text):
    return [span for span in text.split("`")[1::2] if span.partition(" = ")[0] not in KEYS]


def problems(mesh, about):
    done = mesh.mesh("status", check=False)
    assert done.returncode in (0, 1), done
    found = re.findall(r"^\N{MULTIPLICATION SIGN} (.*(?:\n +.*)*)", done.stdout, re.MULTILINE)
    return [text for text in (" ".join(it.split()) for it in found) if about in text]


def wait_for_remedy(mesh, name, about):
    """Returns the remedy as status prints it."""
    pattern = re.sub(r"\\{\w+\\}", "[^`]*?", re.escape(REMEDIES[name].replace('\\"', '"')))

    def printed():
        return re.search(pattern, "\n".join(problems(mesh, about)))

    return mesh.processes.wait_until(f"status prints {name}", printed, DEADLINE_SECONDS)[0]


def run_in_terminal(mesh, node, command):
    """Confirms any prompt. The variables stand in for the default paths of a host."""
    home = mesh.home / node
    host = next((host for host in mesh.hosts if host.name == node), None)
    line = (
        *("env", f"PATH={mesh.binaries}:{os.environ['PATH']}", "NO_COLOR=1"),
        f"MESH_AGENT_SOCKET={home / ('run/agent.sock' if host else 'agent.sock')}",
        f"MESH_DOCTOR_AGENT_CONFIG={home}/agent.toml",
        *(f"MESH_INTERCEPT_ETC={home}", f"MESH_INTERCEPT_STATE={home}/net"),
        *("sh", "-c", f"echo yes | script -qec {shlex.quote(command)} /dev/null"),
    )
    return host.run(*line, user=0, check=False) if host else mesh.processes.run(*line, check=False)


def follow(mesh, case, there=None):
    """Runs the commands that the status of `mesh` prints, in that mesh or `there`.

    Returns the output of the last one.
    """
    try:
        commands = commands_in(wait_for_remedy(mesh, case.remedy, case.about))
        if case.first:
            case.first(mesh)
        for printed, pattern in zip(commands, case.shows, strict=True):
            if pattern is None:
                continue
            command = re.sub(r"\b[A-Z][A-Z:]+\b", lambda word: str(case.fill[word[0]]), printed)
            done = run_in_terminal(there or mesh, case.on, command)
            print(f"$ {command}\n{done.stdout[-3000:]}")
            # These exit with 1 when they find the fault.
            is_check = re.match("mesh (status|doctor)|ping", command)
            assert done.returncode in ((0, 1) if is_check else (0,)), done
            assert re.search(pattern, " ".join(done.stdout.split())), done
        if case.ends:
            mesh.processes.wait_until(
                "the problem ends", lambda: not problems(mesh, case.about), DEADLINE_SECONDS
            )
    except TimeoutError as error:
        error.add_note(mesh.mesh("status", check=False).stdout)
        raise
    return done.stdout


def test_every_remedy_with_a_command_is_accounted_for():
    listed = SOURCE.partition("\nremedies! {")[2].partition("\n}")[0]
    assert len(REMEDIES) == listed.count('";') > 0, "a remedy was not parsed"
    named = [case.remedy for case in CASES] + " ".join(NOT_RUN.values()).split()
    for file, tests in RUN_BY.items():
        text = (ROOT / "tests" / file).read_text()
        for test, names in tests.items():
            assert re.search(rf'def {test}\(|Incident\(\s*"{test}"', text), f"{file} lacks {test}"
            named += names.split()
    assert sorted(named) == sorted(name for name, text in REMEDIES.items() if commands_in(text))


@pytest.mark.slow
def test_upstream_ca(mesh):
    root, run = mesh.authority.certificate, mesh.processes.run
    usage = "basicConstraints = critical, CA:TRUE\nkeyUsage = critical, keyCertSign, cRLSign\n"
    mesh.processes.write("ca.ext", usage)
    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout issuer.key"
    run(*f"openssl req {key} -subj /CN=issuer -out issuer.csr".split())
    sign = "openssl x509 -req -CA issuer.pem -CAkey issuer.key -days 7 -extfile ca.ext"

    def certify_issuer(days=900, more=""):
        extensions = mesh.processes.write("issuer.ext", usage + more)
        signer = f"-CA {root} -CAkey {root.with_suffix('.key')} -days {days} -extfile {extensions}"
        run(*f"openssl x509 -req {signer} -in issuer.csr -out issuer.pem".split())

    def renew_issuer(_):
        certify_issuer()
        run("sh", "-c", "cat mesh.pem issuer.pem >chain.pem")

    def repair(_):
        write_script(mesh, f"cd {mesh.home}; {sign}; cat issuer.pem")

    certify_issuer(days=20)
    mesh.mesh("ca", "csr", "--out", "mesh.csr")
    run("sh", "-c", f"{sign} -days 900 <mesh.csr >mesh.pem; cat mesh.pem issuer.pem >chain.pem")
    mesh.mesh("ca", "import", "chain.pem")
    ending, chain = "a certificate of its own", {"FILE": "chain.pem"}
    follow(mesh, Case("import_upstream", ending, [""], chain, first=renew_issuer, ends=True))

    def has_rotated():
        mesh.mesh("ca", "rotate", "--advance", 1, check=False)
        return not mesh.query("ca", "status")["rotation"]

    mesh.processes.wait_until("the imported root has replaced the first", has_rotated)
    certify_issuer(days=20)
    set_upstream(mesh, write_script(mesh, "exit 1"))
    follow(mesh, Case("repair_upstream", "does not certify", [""], first=repair, ends=True))
    follow(mesh, Case("renew_upstream", ending, [""], first=renew_issuer, ends=True))

    certify_issuer(more="nameConstraints = permitted;DNS:corp.test")
    mesh.mesh("ca", "renew")
    mesh.add_host("a", instance("web", 1))
    wait_for_identity(mesh, "a", "web")
    files = {"ROOT": root, "FILE": export(mesh, "a", "web") / "identity.pem"}
    follow(mesh, Case("verify_upstream", "unverified", ["identity.pem: OK"], files))

    config = mesh.home / "meshd.toml"
    config.write_text(config.read_text().partition("[ca.upstream]")[0])
    mesh.processes.stop("meshd")
    mesh.start_server()
    follow(mesh, Case("configure_upstream", "has no [ca.upstream]", [""], ends=True))


@pytest.mark.slow
def test_peers(binaries):
    def join(other):
        """Uses the token that the last command has printed."""
        token = other.processes.write("token", re.search(r"\S+:\S{40,}", output)[0])
        other.mesh("peer", "join", "west", "--file", token, "--yes")
        west.wait_for_peer(east)

    with site("west", binaries) as west, site("east", binaries) as east:
        link(west, east)
        east.apply("shop", 'peer.west.export = ["orders"]\nservice.orders.protocol = "http"')
        west.apply("shop", 'service.remote = { import = "orders@east", protocol = "http" }')
        west.add_hosts(1)[0].declare_client("remote")
        output = follow(west, Case("add_peer", "there is no peer east", ["no peers", ""]))
        join(east)
        follow(west, Case("see_remote_service", "orders@east", ["healthy 0 of 0"]), east)

        with partition(west, east, ports=west.servers["meshd"]):
            follow(west, Case("check_peer", "peer east", ["peer west is stale"]), east)

        east.mesh("peer", "remove", "west", "--yes")
        output = follow(west, Case("peer_again", "peer east is stale", ["", ""], ends=True))
        join(east)

        stale = "peer east is stale since"
        with site("moved", binaries, servers=0) as moved:
            saved = east.back_up()
            east.processes.kill("meshd")
            moved.recover(saved)
            link(west, moved)
            address = {"HOST:PORT": moved.processes.env["MESH_ADDR"]}
            follow(west, Case("reach_peer", stale, ["", None], address, ends=True))
        follow(west, Case("reach_peer", stale, [None, ""], ends=True))


@pytest.mark.slow
def test_full_stores(mesh):
    """Fills a service's share of the usage ledger, and then the KV store."""
    headers = [f"x-{number}" for number in range(8)]
    keys = json.dumps([f"header:{name}" for name in headers])
    meters = "".join(f'[[meter.orders]]\nname = "m{n}"\nkey = {keys}\n' for n in range(7))
    mesh.apply("orders", metered("orders", f"key = {keys}") + meters)
    web = Caller("web", "orders")
    mesh.add_host("a", web.instance + instance("orders", start_python(mesh.processes, "canary")))
    web.wait_for(mesh.processes, 200, "orders")
    for number in range(1800):
        web.call("orders", headers=dict.fromkeys(headers, f"{number:0128}"))
    mesh.processes.wait_until(
        "all usage has arrived", lambda: total(mesh, "orders") > 8 * 1800, DEADLINE_SECONDS
    )
    follow(mesh, Case("purge_usage", "share of the ledger", [""], ends=True))

    mesh.apply("kv", 'consul.kv = [{ prefix = "big/", max_size = "128MiB" }]')
    value = mesh.processes.write("value", "x" * (512 << 10))
    for number in range(205):
        mesh.mesh("consul", "kv", "put", f"big/{number}", "--file", value)
    follow(mesh, Case("trim_store", "the KV store", ['"big/" 102.5MiB']))


# The faults of CASES, all in one mesh. Each has a service of its own.
POLICY = """
service.tripped = { protocol = "http", circuit = { max_requests = 1, max_pending = 0 } }
service.rpc.protocol = "grpc"
service.private.protocol = "http"
service.guarded = { protocol = "http", authorize = { service = "judge", by = "forward" } }
service.judge.protocol = "http"
service.far = { protocol = "tcp", failover.to = ["near"] }
service.near.protocol = "tcp"
service.pages.protocol = "http"
service.metered.protocol = "http"
quota.metered = [{ name = "daily", key = ["identity"], requests = "10/day" }]
scale.unstarted.max = 2
scale.capped = { max = 1, target.rate = "1/s" }
scale.cramped = { max = 9, target.rate = "1/s" }
service.unstarted.protocol = "http"
service.capped.protocol = "http"
service.cramped.protocol = "http"
service.db = { protocol = "tcp", clustered = true }
service.pair = { protocol = "tcp", clustered = true }
allow.db = [{ from = ["db"] }]
allow.far = [{ from = ["db"] }]
allow.near = [{ from = ["db"] }]
external.listed.source = { name = "registry", service = "listed" }
external.vendor = { hosts = ["vendor.test:443"], via = "egress" }
consul.kv = [{ prefix = "small/", max_size = "1KiB" }]
rollout.released = { from = "v1", to = "v2" }

[service.released]
protocol = "http"
subset = { v1.meta.version = "1", v2.meta.version = "2" }
[service.split]
protocol = "http"
subset.v2.meta.version = "2"
route = [{ to = [{ subset = "v2" }] }]
[service.mail]
protocol = "http"
route = [{ to = [{}], headers.request.set.x-key.secret = "mail-key" }]
[service.sms]
protocol = "http"
route = [{ to = [{}], headers.request.set.x-key.secret = "sms-key" }]

[site]
lost = { gateway = "door", hosts = ["lost.test"], tls = false, to = "pages" }
bought = { gateway = "edge", hosts = ["bought.test"], tls.secret = "cert", to = "pages" }
failed = { gateway = "edge", hosts = ["failed.test"], tls.acme = "ca", to = "pages" }
awaited = { gateway = "edge", hosts = ["awaited.test"], tls.acme = "ca", to = "pages" }
[site.staff]
gateway = "edge"
hosts = ["staff.test"]
tls.secret = "cert"
basic_auth.secret = "staff"
to = "pages"
"""
INSTANCES = """
instance.v1 = { service = "released", port = 1, meta.version = "1" }
instance.v2 = { service = "released", port = 2, meta.version = "2" }
instance.reserved = { service = "mesh-egress-hosts", port = 3 }
pool.unstarted = { service = "unstarted", unit = "missing@.service", ports = "10000-10001" }
pool.capped = { service = "capped", unit = "capped@.service", ports = "10010-10011" }
pool.cramped = { service = "cramped", unit = "cramped@.service", ports = "10020-10021" }
"""
METHOD = 'issuer = "{}"\nclient = "mesh"\ngrant = [{{ claims.groups = "staff", role = "viewer" }}]'
STRANGER = 7
LOADED = ("tripped", "rpc", "guarded", "capped", "cramped", "sms")
HOSTED = ("rpc", "private", "guarded", "pages", "metered", "split", "mail", "sms")


def resolve(host):
    return lambda mesh: mesh.pebble.resolve(host, "front")


def list_caller(mesh):
    file = mesh.home / "h2/intercept.toml"
    file.write_text(file.read_text().replace("users = [", f"users = [{STRANGER}, "))


CASES = [
    Case("see_error", "service tripped", ["circuit_full"]),
    Case("match_protocol", "service rpc", ["protocol grpc"]),
    Case("identify_client", "service private", ["front: refused .* uid 0", "another service"]),
    Case("check_authorizer", "service guarded", ["authz_unavailable"]),
    Case("list_secrets", "service sms", ["no secrets"]),
    Case("await_return", "calls for far", ["far h3"]),
    Case("register_instance", "service absent", [""], {"PORT": 1}, on="back", ends=True),
    Case("list_instances", "instance reserved", [r"rejected \S+/instances.toml"], on="back"),
    Case("fill_subset", "service split", ['split back .* subset = "v2"']),
    Case("see_scaling", "service unstarted", ["not found"]),
    Case("raise_max", "service capped", ["max is 1"]),
    Case("add_slots", "service cramped", ["no free slot"]),
    Case("see_sources", "service listed", ["listed.*registry.*pending"]),
    Case("start_egress_gateway", "service vendor", ["egress exit .*drain"]),
    Case("start_gateway", "site lost", ["front", ""], {"FILE": "door.toml"}, on="back", ends=True),
    Case("set_secret", "secret staff", [""], {"FILE": "value"}, ends=True),
    Case("set_certificate", "site bought", [""], {"CHAIN": "chain", "KEY": "key"}, ends=True),
    Case("share_secret", "secret mail-key", [""], {"FILE": "value"}, ends=True),
    Case("retry_order", "site failed", [""], first=resolve("failed.test"), ends=True),
    Case("await_order", "site awaited", [""], first=resolve("awaited.test"), ends=True),
    Case("retire_release", "service released", [""], ends=True),
    Case("raise_quota", "quota.metered", ["identity=web", ""], {"VALUE": "web"}, ends=True),
    Case("trim_prefix", "KV prefix", ["small/key"]),
    Case("repair_provider", "auth method corp", [""], {"FILE": "corp.toml"}, ends=True),
    Case("start_member", "member of service pair", [""], ends=True),
    Case("free_disk", "h3: the disk", ["M .*/data/filler"], on="h3"),
    Case("check_mtu", "h3: its agent", ["100% packet loss", "h3.*handshake"], on="h1"),
    Case("intercept_caller", "without the mesh", [""], on="h2", first=list_caller, ends=True),
]


def break_services(mesh, stack):
    web = Caller("web", *LOADED, "absent", "unstarted", "metered", "mail")
    job = Caller("job", "private")
    mesh.pebble = Pebble(mesh, "pebble", 86_400)
    acme = f'acme.ca = {{ directory = "{mesh.pebble.directory}", accept_terms = true }}\n'
    rules = (f'allow.{name} = [{{ from = ["*"] }}]\n' for name in {*LOADED, *HOSTED, "judge"})
    mesh.apply("faults", acme + "".join(rules) + POLICY)

    port, slow = start_python(mesh.processes, "canary"), stack.enter_context(SlowApplication())
    ports = dict.fromkeys(HOSTED, port) | {"tripped": slow.server_port, "judge": free_port()}
    mesh.start_systemd("back")
    mesh.add_host("back", INSTANCES + "".join(instance(*entry) for entry in ports.items()))
    mesh.add_host("spare", instance("pair", free_port()) + "check = [{ tcp = true }]")
    mesh.add_host("exit", 'instance.egress = { service = "egress", gateway.egress = true }')
    mesh.mesh("node", "drain", "exit")
    mesh.add_gateway("front", others=f"{web.instance}{job.instance}user = {STRANGER}")

    web.wait_for(mesh.processes, 200, "metered")
    for _ in range(7):
        web.call("metered")
    web.wait_for(mesh.processes, 200, "tripped")
    stack.enter_context(closing(web.connect("tripped"))).request("GET", "/stream")
    for port in (*map(web.ports.get, LOADED), job.ports["private"]):
        stack.enter_context(Load(port, 4, connections=1))

    write = mesh.processes.write
    write("value", "ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=")
    write(
        "door.toml",
        f'instance.door = {{ service = "door", gateway.http = "127.0.0.1:{free_port()}" }}',
    )
    chain, key = mesh.authority.issue("bought.test", "staff.test")
    chain.rename(mesh.home / "chain")
    key.rename(mesh.home / "key")
    mesh.mesh("secret", "set", "sms-key", "--for", "job", "--send-to", "sms", "--file", "value")
    mesh.mesh("consul", "kv", "put", "small/key", "x" * 800)
    mesh.processes.wait_until(
        "the rollout is aborted",
        lambda: not mesh.mesh("rollout", "abort", "released", check=False).returncode,
    )
    wrong = write("corp.toml", METHOD.format(f"http://127.0.0.1:{free_port()}"))
    mesh.mesh("auth", "set", "corp", "--file", wrong, "--skip-check")
    write("corp.toml", METHOD.format(stack.enter_context(Provider(None)).issuer))


def break_hosts(mesh):
    """h2 calls h1 past its agent. h3 has a full disk, and loses large packets from h1."""
    first, second, third = mesh.add_hosts(3)
    third.stop("agent")
    data = third.home / "data"
    mount = f"mount -t tmpfs -o size=2m,uid={AGENT} tmpfs {data}"
    third.run("sh", "-ec", f"cp -a {data} saved; {mount}; cp -a saved/. {data}", user=0)
    third.start_agent()
    third.declare("far", f"port = {PORT}")
    third.run("sh", "-ec", f"mkdir {data}/filler; ! cat /dev/zero >{data}/filler/file", user=0)
    drop = f"type filter hook input priority 0; ip saddr {first.address} ip length > 1000 drop;"
    third.run("nft", f"table ip loss {{ chain in {{ {drop} }}; }}", user=0)

    keys = f'user = {DATABASE}\nupstreams = ["db", "far"]\nplaintext = "strict"\nport = {PORT}'
    for member in (first, second):
        start_echo(member)
        member.declare("db", keys)
    start_echo(second, PORT + 1)
    second.declare("near", f"port = {PORT + 1}")
    socket = first.home / "run/agent.sock"
    first.start("count", mesh.cli, "net", "count", "--socket", socket, user=0)
    call = "while :; do socat -u /dev/null TCP:{}:{}; sleep 1; done"
    first.start("calls", "sh", "-c", call.format(third.address, PORT))
    second.start("calls", "sh", "-c", call.format(first.address, PORT), user=STRANGER)


@pytest.fixture(scope="module")
def faulty(binaries):
    avoid_midnight(600)
    with host_mesh(binaries) as mesh, ExitStack() as stack:
        break_hosts(mesh)
        break_services(mesh, stack)
        yield mesh


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.remedy)
def test_remedy(faulty, case):
    follow(faulty, case)
