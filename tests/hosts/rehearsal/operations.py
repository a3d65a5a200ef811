"""The table of operations. To add one, write a function with the decorator `@operation`.

A routine operation is a plain function. It calls `world.interrupt` for each end that it takes down
on purpose, and no other probe may fail. If it withdraws access, it records that with
`world.withdraw`, and every later step checks it.

A mistake or fault is a generator. It causes the fault, yields a `Fault`, receives the output of
`mesh status`, and applies the remedy.

Operations take all their choices from `world.choose`, so that a seed repeats them.
"""

import re
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass

from fleet import SERVERS, eventually, expect

from .traffic import dependencies
from .world import (
    BATCH,
    CURL,
    EDGE,
    HTTP_STATUS,
    LEAF_SECONDS,
    NODE_POLICY,
    OPERATOR,
    POSTGRESQL,
    PRIMARY,
    PROVIDER_KEYS,
    SITE_HOSTS,
    SPARE,
    STANDBY,
    Access,
    State,
    World,
    request_with,
)


@dataclass(frozen=True)
class Fault:
    # Whether probes keep failing until the remedy.
    outage: bool
    # A pattern for what `mesh status` must say about the fault.
    report: str = ""
    # No server runs, so `mesh status` can only report that it reaches none.
    no_servers: bool = False


@dataclass(frozen=True)
class Operation:
    run: Callable
    applies: Callable[[State], object]
    # How often it is drawn in one pass through the table.
    weight: int


OPERATIONS: dict[str, Operation] = {}


def operation(when: Callable[[State], object] = lambda _: True, weight: int = 1):
    def register(function: Callable) -> Callable:
        OPERATIONS[function.__name__] = Operation(function, when, weight)
        return function

    return register


def run_printed_remedy(world: World, status: str, start: str, host: str = OPERATOR) -> None:
    """Runs the command in the output of `mesh status` that begins with `start`."""
    command = re.search(f"`({re.escape(start)}[^`]*)`", status)
    expect(command, f"status does not suggest `{start}`:\n{status}")
    world.note(f"remedy on {host}: {command[1]}")
    world.sh(host, command[1])


def all_servers(state: State) -> bool:
    return state.servers == SERVERS


# Instances


def pages_hosts(state: State) -> list[str]:
    return [host for host in state.nodes if "pages" in NODE_POLICY[host]]


def spare_instances(state: State) -> list[tuple[str, int]]:
    """Returns the instances without which `pages` still runs on both permanent hosts."""
    hosts = [host for host, _ in state.pages]
    return [one for one in state.pages if one[0] == SPARE or hosts.count(one[0]) > 1]


@operation(when=lambda state: len(state.pages) < 5)
def deploy_instance(world: World):
    world.deploy_pages(world.choose(pages_hosts(world.state)))


@operation(when=spare_instances)
def retire_instance(world: World):
    world.retire_pages(*world.choose(spare_instances(world.state)))


@operation()
def replace_all_instances(world: World):
    """A release moves `pages` to new ports, so that no instance keeps an old one."""
    for host, port in list(world.state.pages):
        world.deploy_pages(host)
        world.retire_pages(host, port)


@operation()
def restart_instances(world: World):
    for host, port in world.state.pages:
        world.sh(host, f"systemctl restart pages-{port}")
        world.wait_for_instances("pages", len(world.state.pages))


@operation()
def move_cache(world: World):
    """The only instance of a TCP service moves to another host."""
    old = world.state.cache
    world.deploy_cache(PRIMARY if old == STANDBY else STANDBY)
    world.wait_for_instances("cache", 2)
    world.interrupt("cache session")
    world.retire(old, "redis-server")


# Hosts and servers


@operation(weight=2)
def reboot_host(world: World):
    host = world.choose({*world.state.nodes, BATCH})
    world.interrupt(host)
    world.power_off(host, orderly=True)
    world.lab("start", host)
    world.wait_for_instances("pages", len(world.state.pages))


@operation()
def reboot_server(world: World):
    host = world.choose(world.state.servers)
    world.power_off(host, orderly=True)
    world.lab("start", host)
    world.wait_for_servers()


@operation(when=lambda state: SPARE not in state.nodes)
def add_host(world: World):
    world.join(SPARE)
    world.deploy_pages(SPARE)


@operation(when=lambda state: SPARE in state.nodes)
def remove_host(world: World):
    if world.choose(["mesh leave", "mesh node remove"]) == "mesh leave":
        world.mesh("leave --yes", SPARE)
    else:
        world.mesh(f"node drain {SPARE} --wait && mesh node remove {SPARE} --yes")
        world.sh(SPARE, "systemctl disable --now mesh-agent")
    world.state.nodes.remove(SPARE)
    for host, port in list(world.state.pages):
        if host == SPARE:
            world.retire_pages(host, port)


@operation(when=all_servers)
def remove_server(world: World):
    host = world.choose(SERVERS)
    world.state.servers.remove(host)
    if world.leader() == host:
        world.lead(world.state.servers[0])
    world.mesh(f"server remove {host} --yes")
    world.sh(host, "systemctl disable --now meshd")
    world.wait_for_servers()


@operation(when=lambda state: not all_servers(state), weight=2)
def add_server(world: World):
    world.join_server(world.choose(set(SERVERS) - set(world.state.servers)))
    world.wait_for_servers()


# Upgrades


def main_pid(world: World, host: str, unit: str) -> str:
    return world.sh(host, f"systemctl show -P MainPID {unit}")


@operation()
def upgrade_servers(world: World):
    leader = world.leader()
    for host in sorted(world.state.servers, key=lambda host: host == leader):
        before = main_pid(world, host, "meshd")
        world.install(host, "next")
        expect(main_pid(world, host, "meshd") != before, f"{host} still runs the old server")
        world.wait_for_servers()


@operation()
def upgrade_agents(world: World):
    for host in world.state.nodes:
        before = main_pid(world, host, "mesh-agent")
        world.install(host, "next")
        expect(main_pid(world, host, "mesh-agent") != before, f"{host} still runs the old agent")


@operation(weight=2)
def reload_agent(world: World):
    world.sh(world.choose([EDGE, PRIMARY, STANDBY]), "systemctl reload mesh-agent")


@operation()
def restart_agent(world: World):
    """An agent is an end of its host's sessions. A restart resets them, but fails no request."""
    host = world.choose([EDGE, PRIMARY, STANDBY])
    for probe, ends in dependencies(world.state).items():
        if host in ends and probe.endswith(("session", "replication")):
            world.interrupt(probe)
    world.sh(host, "systemctl restart mesh-agent")


# Firewalls

# It admits port 5432, so that only the mesh keeps plaintext clients from the database.
FIREWALL = """\
flush ruleset
table inet filter {
    chain input {
        type filter hook input priority filter; policy drop;
        iif lo accept
        ct state established,related accept
        icmp type echo-request accept
        tcp dport { 22, 80, 443, 5432, 7300, 7301, 7443 } accept
    }
}
"""


def change_firewall(world: World, host: str, command: str) -> None:
    world.sh(host, command)
    if host in (EDGE, PRIMARY, STANDBY):
        eventually("the rules are back", 5, lambda: world.mesh("intercept verify", host) or True)


def without_firewall(state: State) -> set[str]:
    return {EDGE, PRIMARY, STANDBY, SERVERS[0]} - state.firewalls


@operation(when=without_firewall, weight=2)
def start_firewall(world: World):
    host = world.choose(without_firewall(world.state))
    world.write(host, "/etc/nftables.conf", FIREWALL)
    world.state.firewalls.add(host)
    change_firewall(world, host, "systemctl enable --now nftables")


@operation(when=lambda state: state.firewalls, weight=2)
def reload_firewall(world: World):
    host = world.choose(world.state.firewalls)
    commands = ["systemctl reload nftables", "systemctl restart nftables"]
    change_firewall(world, host, world.choose([*commands, "nft -f /etc/nftables.conf"]))


@operation()
def flush_ruleset(world: World):
    change_firewall(world, world.choose([EDGE, PRIMARY, STANDBY]), "nft flush ruleset")


# Rotation


def ca_rotation(world: World) -> dict:
    return world.asked("ca status").get("rotation") or {}


# The mesh keeps at most two retired roots.
@operation(when=lambda state: state.new_roots == state.retired_roots < 2)
def rotate_root_ca(world: World):
    # An earlier step may have left a chain to an upstream CA.
    world.mesh("ca rotate --self-signed")
    eventually("the new root signs", 30, lambda: ca_rotation(world).get("phase") == "active")
    world.state.new_roots += 1


@operation(when=lambda state: state.new_roots > state.retired_roots)
def retire_old_root(world: World):
    """The mesh would wait for a day. Certificates are renewed by half of their lifetime."""
    rotation = ca_rotation(world)
    time.sleep(max(0, rotation["since"] / 1000 + LEAF_SECONDS / 2 + 15 - time.time()))
    world.mesh(f"ca rotate --force {rotation['number']} && mesh wait")
    world.state.retired_roots += 1


@operation()
def rotate_kek(world: World):
    """Earlier backups need the retired key, so they are not restored afterwards."""
    [old] = [key["id"] for key in world.asked("kek status")["keys"]]
    world.sh(OPERATOR, "rm /root/kek")
    new = world.asked("kek generate /root/kek")["id"]

    def on_each_server(command: str) -> None:
        for host in world.state.servers:
            world.mesh(f"kek {command} && systemctl restart meshd", host)
            world.wait_for_servers()

    for host in world.state.servers:
        world.copy(OPERATOR, "/root/kek", host)
    on_each_server("add /root/kek")
    world.mesh(f"kek rotate {new}")
    for host in world.state.servers:
        world.write(host, "/root/kek.token", world.mesh("token create --role viewer"), "600")
    on_each_server(f"retire {old} --token-file kek.token")
    world.state.backups.clear()
    world.save_backup()


def expect_current_secrets(world: World) -> None:
    wanted = world.sh(OPERATOR, "openssl x509 -noout -serial -in /root/site.pem")
    eventually(
        "the new certificate is served", 5, lambda: world.served_serial("shop.test") == wanted
    )
    page = world.sh(OPERATOR, f"{CURL} https://shop.test/shop")
    expect(world.state.origin_key in page, f"the application got another secret: {page}")


@operation()
def rotate_secrets(world: World):
    world.generate_secrets()
    world.set_secrets()
    expect_current_secrets(world)


@operation()
def replace_site_certificate(world: World):
    """The operator first picks files that would take a site down, which the mesh must refuse."""
    mistakes = {
        "has expired": (SITE_HOSTS, 100),
        "is not valid yet": (SITE_HOSTS, -10),
        "lacks a name": (SITE_HOSTS[:1], 0),
    }
    fault = world.choose(mistakes)
    hosts, days_ago = mistakes[fault]
    world.issue_certificate("wrong", *hosts, days_ago=days_ago)
    command = "mesh secret set site-cert --for edge --file wrong.pem --file wrong.key"
    output = world.sh(OPERATOR, f"cd; ! {command} 2>&1")
    expect(fault in output, f"the refusal does not say that the certificate {fault}: {output}")
    expect_current_secrets(world)
    world.issue_certificate("site", *SITE_HOSTS)
    world.set_secrets()
    expect_current_secrets(world)


@operation()
def renew_site_certificate(world: World):
    old = world.served_serial("news.test")
    world.mesh("site renew news")
    eventually("the new certificate is served", 30, lambda: world.served_serial("news.test") != old)


@operation()
def rotate_provider_keys(world: World):
    """The provider tells nobody. Its old key stays for longer than the gateway's pause of 10 s
    between two fetches for unknown keys, so that the next rotation is not within that pause.
    """
    new = world.add_provider_key()
    world.log_in("early")
    time.sleep(11)
    world.sh(EDGE, f"find {PROVIDER_KEYS} -type f ! -path {new} -delete")
    world.log_in("late")


def wait_for_probes_to_switch() -> None:
    """The probes read their credential before each request, so a request may still have the old."""
    time.sleep(2)


@operation()
def rotate_api_key(world: World):
    old, key = world.state.api_key, world.sh(OPERATOR, "cat /etc/probes/x-api-key")
    world.switch_api_key()
    wait_for_probes_to_switch()
    access = request_with("x-api-key", key, "https://shop.test/api")
    world.withdraw(f"API key {old}", access, f"key revoke partners --name {old}")


@operation()
def rotate_login_keys(world: World):
    cookie = world.sh(OPERATOR, "cat /etc/probes/cookie")
    access = request_with("cookie", cookie, "https://staff.test/staff")
    world.interrupt("login")
    world.withdraw(f"login session {world.next_number()}", access, "site rotate-keys staff")
    world.renew_login()


# Backups and rollbacks


@operation()
def back_up(world: World):
    world.save_backup()


@operation(weight=2)
def restore(world: World):
    """Restores any earlier backup, and then repeats what the manual says that a restore loses."""
    backups = dict(world.state.backups)
    file = world.choose(backups)
    world.mesh(f"snapshot restore {file} --yes")
    for host in world.state.nodes:
        if backups[file].get(host) != world.state.joined[host]:
            world.note(f"{host} enrolled after the backup, and rejoins")
            world.join(host)
    world.apply()
    world.set_secrets()
    expect_current_secrets(world)


@operation()
def roll_back(world: World):
    """Rolls a change back, to the previous version or to the first, and applies the repository."""
    world.apply(world.policy().replace("[service.pages]\n", '[service.pages]\ntimeout = "20s"\n'))
    command, state = world.choose(["rollback", "rollback v1"]), world.state
    if command == "rollback v1" and state.stock != 0 and state.stock_rollout != (0, 1):
        # The first version would return the traffic of `stock` to a retired release.
        output = world.mesh(f"{command} 2>&1", check=False)
        expect("release_conflict" in output, output)
    else:
        world.mesh(f"{command} && mesh wait")
    world.apply()


@operation()
def roll_back_site_removal(world: World):
    """A site that returns has new login keys, so the sessions from before must not work."""
    cookie = world.sh(OPERATOR, "cat /etc/probes/cookie")
    access = request_with("cookie", cookie, "https://staff.test/staff")
    world.expect_granted("the login session", access)
    world.interrupt("login")
    policy = re.sub(r"^(login|users\.staff) = .*\n", "", world.policy(), flags=re.MULTILINE)
    policy = re.sub(r"\[site\.staff\]\n(.+\n)+", "", policy)
    world.apply(policy.replace('"partners", "staff"', '"partners"'))
    world.mesh("rollback && mesh wait")
    world.renew_login()
    world.state.withdrawn[f"login session {world.next_number()}"] = access


# Releases and pools


def release(world: World, build: str) -> tuple[int, str]:
    """Rolls out a new version of `stock`, and returns its number and the output of the watch."""
    version = world.state.stock_rollout[1] + 1
    world.state.stock_rollout = (world.state.stock, version)
    world.apply()
    world.deploy_stock(version, build)
    return version, world.mesh("rollout watch stock --for 2m 2>&1", check=False)


@operation(weight=2)
def release_good_build(world: World):
    version, output = release(world, "good")
    expect("stock: promoted" in output, output)
    retired, world.state.stock = world.state.stock, version
    world.retire_stock(retired)


@operation()
def release_failing_build(world: World):
    """The service retries no error, so some requests fail until the rollback."""
    world.interrupt("stock")
    version, output = release(world, "failing")
    expect("stock: rolled back" in output, output)
    world.retire_stock(version)


@operation()
def restart_pools(world: World):
    """The first attempt has a build that does not start."""
    world.wait_for_stock()
    world.install_stock(world.state.stock, "broken")
    output = world.mesh("scale restart stock 2>&1", check=False)
    expect("stopped after 0 of" in output, output)
    world.install_stock(world.state.stock, "good")
    world.mesh("scale restart stock")


@operation()
def break_pool_instance(world: World):
    world.interrupt("stock")
    host, unit = world.choose(world.stock_units(world.state.stock))
    process = main_pid(world, host, unit)
    world.sh(host, f"systemctl {world.choose(['stop', 'kill -s STOP'])} {unit}")
    eventually(f"{unit} is replaced", 60, lambda: main_pid(world, host, unit) != process)
    world.wait_for_stock()


# Revocation


@operation()
def revoke_token(world: World):
    name = f"viewer-{world.next_number()}"
    world.mesh(f"token create --role viewer --ttl 1d --note {name} --out {name}.token")
    # A restore of this backup is the likeliest way for the token to return.
    world.save_backup()
    token_id = re.search(rf"^(\S+) .*{name}\b", world.mesh("token list"), re.MULTILINE)[1]
    command = f"mesh services --token-file {name}.token"
    access = Access(OPERATOR, command, granted="pages", denied="token_invalid")
    world.withdraw(f"token {name}", access, f"token delete {token_id}")


@operation()
def revoke_user(world: World):
    user = f"user-{world.next_number()}"
    access = request_with("cookie", world.log_in(user), "https://staff.test/staff")
    world.withdraw(user, access, f"user revoke {user} --site staff")


@operation()
def revoke_host(world: World):
    """The host's agent keeps running with its keys. It must make no call and get no new secret."""
    state = world.state
    if BATCH not in state.nodes:
        del state.withdrawn[f"calls of {BATCH}"], state.withdrawn[f"secrets of {BATCH}"]
        world.join(BATCH)
        world.save_backup()
    call = f"mesh exec report -- {HTTP_STATUS} http://127.0.0.1:9001/"
    calls = Access(BATCH, call, denied="^(403|50[23]|000)$")
    world.expect_granted(f"the secret of {BATCH}", cached_secret(state.report_key))
    revoke = world.choose([f"revoke --node {BATCH}", f"node remove {BATCH} --yes"])
    world.withdraw(f"calls of {BATCH}", calls, revoke)
    state.nodes.remove(BATCH)
    state.report_key = secrets.token_hex(16)
    world.set_secrets()
    state.withdrawn[f"secrets of {BATCH}"] = cached_secret(state.report_key)
    if revoke.startswith("revoke"):
        # No other host runs `report`, which has no probe. Its outage lasts until the removal.
        outage = f"outage: node {BATCH} was revoked"
        eventually("status names the revocation", 60, lambda: outage in world.status()[1])
        for access in (calls, cached_secret(state.report_key)):
            output = world.attempt(access)
            expect(re.search(access.denied, output), f"the revoked host has access: {output}")
        world.mesh(f"node remove {BATCH} --yes")


def cached_secret(value: str) -> Access:
    command = f"grep -rqF {value} /var/lib/mesh-agent && echo found || echo absent"
    return Access(BATCH, command, granted="^found$", denied="^absent$")


@operation()
def deny_path(world: World):
    name = f"private-{world.next_number()}"
    access = Access(EDGE, f"mesh exec shop -- {HTTP_STATUS} http://127.0.0.1:9001/{name}")
    world.expect_granted(name, access)
    world.state.denied_paths.append(name)
    world.apply()
    world.state.withdrawn[f"path /{name}"] = access


# Mistakes and faults


@operation(weight=2)
def misspell_allow_rule(world: World):
    rules = [("pages", "shop"), ("cache", "shop"), ("db", "shop"), ("chat", "edge")]
    service, caller = world.choose(rules)
    rule = f'[[allow.{service}]]\nname = "{caller}"\nfrom = ["{caller}'
    world.interrupt(service)
    world.apply(world.policy().replace(rule, rule + "s"))
    yield Fault(outage=True, report=f"outage: .*{service}")
    world.mesh("rollback")


@operation()
def stop_only_instance(world: World):
    units = {"cache": (world.state.cache, "redis-server"), "chat": (PRIMARY, "talk")}
    service = world.choose(units)
    host, unit = units[service]
    world.interrupt(service)
    world.sh(host, f"systemctl stop {unit}")
    yield Fault(outage=True, report=f"outage: .*{service}")
    world.sh(host, f"systemctl start {unit}")


@operation()
def stop_database_member(world: World):
    """The service keeps a healthy instance, but callers need the other one."""
    hosts = {"primary": PRIMARY, "standby": STANDBY}
    role = world.choose(hosts)
    world.interrupt(role)
    world.sh(hosts[role], f"systemctl stop {POSTGRESQL}")
    yield Fault(outage=True, report="outage: .*db")
    world.sh(hosts[role], f"systemctl start {POSTGRESQL}")


@operation()
def block_agent_port(world: World):
    host = world.choose([PRIMARY, STANDBY])
    # Requests that are on their way to this host's instances of `pages` are lost too.
    world.interrupt(host, "pages")
    chain = "chain input { type filter hook input priority -10; tcp dport 7443 drop; }"
    world.sh(host, f"nft 'table inet blocked {{ {chain}; }}'")
    yield Fault(outage=True, report="outage: .*7443")
    world.sh(host, "nft delete table inet blocked")


@operation()
def block_server_port(world: World):
    """A host loses the servers. Callers still reach it, as the last resort for its services."""
    host = world.choose([EDGE, PRIMARY, STANDBY])
    chain = "chain output { type filter hook output priority -10; tcp dport 7300 drop; }"
    world.sh(host, f"nft 'table inet blocked {{ {chain}; }}'")
    yield Fault(outage=False, report=f"× .*{host}")
    world.sh(host, "nft delete table inet blocked")
    world.wait_for_instances("pages", len(world.state.pages))


@operation()
def mistype_service_file(world: World):
    """The agent keeps the file's last valid content, also through a reload."""
    host, name = world.choose([(EDGE, "edge"), (PRIMARY, "db"), (STANDBY, "db")])
    file = f"/etc/mesh/services.d/{name}.toml"
    world.sh(host, f"sed -i s/^upstreams/upstraems/ {file}; systemctl reload mesh-agent")
    yield Fault(outage=False, report=f"× .*{host}")
    world.sh(host, f"sed -i s/^upstraems/upstreams/ {file}")


@operation()
def remove_declared_port(world: World):
    """Callers dial a port that only the policy gave the name, and their agent forgets it."""
    world.interrupt("pages by name")
    world.apply(world.policy().replace("ports = [8080]\n", ""))
    world.sh(EDGE, "systemctl reload mesh-agent")
    yield Fault(outage=True, report="outage: .*8080")
    world.apply()


@operation()
def drain_last_host(world: World):
    """The host has the only instance of `cache`."""
    world.interrupt("cache")
    host = world.state.cache
    world.mesh(f"node drain {host} --reason maintenance --yes")
    yield Fault(outage=True, report="outage: .*cache")
    world.mesh(f"node undrain {host}")


MISTYPE = "sed -i '1i log_levle = \"debug\"' /etc/mesh/agent.toml"
CORRECT = "sed -i /^log_levle/d /etc/mesh/agent.toml"


@operation()
def reload_with_typo(world: World):
    host = world.choose([EDGE, PRIMARY, STANDBY])
    world.sh(host, f"{MISTYPE}; ! systemctl reload mesh-agent")
    yield Fault(outage=False, report=f"{host}.*log_levle")
    world.sh(host, f"{CORRECT}; systemctl reload mesh-agent")


@operation()
def restart_with_typo(world: World):
    host = world.choose([EDGE, PRIMARY, STANDBY])
    world.interrupt(host)
    world.sh(host, f"{MISTYPE}; ! systemctl restart mesh-agent")
    yield Fault(outage=True, report=host)
    world.sh(host, f"{CORRECT}; systemctl restart mesh-agent")


@operation()
def narrow_node_policy(world: World):
    host = world.state.cache
    services = " ".join(f"--service {name}" for name in NODE_POLICY[host] if name != "cache")
    world.interrupt("cache")
    world.mesh(f"node policy {host} {services} --yes")
    status = yield Fault(outage=True, report="mesh node allow")
    run_printed_remedy(world, status, "mesh node allow")


@operation()
def delete_site_certificate(world: World):
    world.interrupt("gateway")
    world.mesh("secret delete site-cert --for edge --force")
    yield Fault(outage=True, report="mesh service secret set site-cert")
    world.set_secrets()


@operation()
def stop_name_resolution(world: World):
    world.interrupt("names")
    world.sh(EDGE, "systemctl stop mesh-names")
    yield Fault(outage=True, report=f"outage: .*{EDGE}")
    world.sh(EDGE, "systemctl enable --now mesh-names")


@operation()
def lose_host(world: World):
    host = world.choose([PRIMARY, STANDBY])
    # Requests to a host can fail until its failure is detected.
    world.interrupt(host, "pages")
    world.power_off(host)
    yield Fault(outage=True, report=host)
    world.lab("start", host)
    world.wait_for_instances("pages", len(world.state.pages))


@operation()
def replace_compromised_ca(world: World):
    """Traffic fails until the agents have new certificates, and then recovers by itself."""
    world.interrupt(EDGE)
    world.mesh("ca rotate --compromised --yes")
    world.mesh("token renew")
    world.state.new_roots = world.state.retired_roots = 0
    # The viewer tokens pin the old root, so their commands now fail before they are sent.
    for name, access in world.state.withdrawn.items():
        if name.startswith("token "):
            access.denied += "|certificate"


@operation(when=all_servers)
def lose_server(world: World):
    """A server fails, and returns with an empty disk."""
    host = world.choose(SERVERS)
    world.power_off(host)
    yield Fault(outage=False, report=f"× .*{host}")
    world.lab("start", host)
    world.join_server(host)
    world.wait_for_servers()


def rebuild_cluster(world: World, survivor: str) -> None:
    world.sh(survivor, "systemctl start meshd")
    world.state.servers = [survivor]
    eventually("the recovered server leads", 20, world.leader)
    for host in SERVERS:
        if host != survivor:
            world.join_server(host)
    world.wait_for_servers()


def erase_server(world: World, host: str) -> None:
    world.sh(host, "systemctl kill -s KILL meshd; systemctl stop meshd; rm -rf /var/lib/meshd/*")


@operation(when=all_servers)
def lose_quorum(world: World):
    """Two servers lose their disks, and the third continues alone."""
    survivor = world.choose(SERVERS)
    for host in SERVERS:
        if host != survivor:
            erase_server(world, host)
    yield Fault(outage=False, report="leader")
    world.sh(survivor, "systemctl stop meshd; mesh server recover --yes")
    rebuild_cluster(world, survivor)


@operation(when=all_servers)
def lose_all_servers(world: World):
    """The backup is fresh, because a mesh that is rebuilt from it forgets later revocations."""
    file, host = world.save_backup(), world.choose(SERVERS)
    for server in SERVERS:
        erase_server(world, server)
    yield Fault(outage=False, no_servers=True)
    world.copy(OPERATOR, file, host)
    world.copy(OPERATOR, "/root/kek", host, "/etc/mesh/kek")
    world.mesh(f"server recover --backup {file} --yes", host)
    rebuild_cluster(world, host)
