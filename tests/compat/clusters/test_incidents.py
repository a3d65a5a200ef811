"""A catalog of incidents. Status names each one's cause first, and never an innocent service.

The commands that it prints are run while the incident lasts. Use -s to see the times and the texts.
"""

import re
import shlex
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest

from harness.forms import by_form
from harness.postgresql import LOGIN, PROGRAMS
from harness.shops import Shop, open_front

LEDGERS = ("ledger", "ledger-b")
USUAL_SECONDS = 35
DEADLINE_SECONDS = 150
END_SESSIONS = "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'app'"


@dataclass
class Incident:
    """In `causes`, each faulty service has a pattern for its problem. `N` is the shop's number."""

    name: str
    begin: Any
    causes: dict
    # What the commands of the first problem must print.
    remedy: str = ""
    prepare: Any = None
    # A service that may be named first, if the true cause is named as a suspect.
    suspect: str = ""


def behave(*roles, **settings):
    return lambda shop: shop.set(*roles, **settings)


def both(*steps):
    return lambda shop: [step(shop) for step in steps]


def policy(**keys):
    return lambda shop: shop.apply(**keys)


def redeclare_ledgers(**keys):
    return lambda shop: [shop.declare(role, **keys) for role in LEDGERS]


def slow_database(shop):
    shop.sql("update pace set seconds = 1.5")


def refuse_clients(shop):
    shop.sql(f"alter role app connection limit 0; commit; {END_SESSIONS}")


def stop_database(shop):
    shop.sql(f"alter role app nologin; commit; {END_SESSIONS}")
    shop.hosts["db"].stop("postgres")


def lock_table(shop):
    holding = "begin; lock pace; select pg_sleep(999)"
    shop.hosts["db"].start("lock", PROGRAMS / "psql", f"{LOGIN} host=127.0.0.1", "-c", holding)


def fill_disk(shop):
    """PostgreSQL that cannot write its log restarts in a loop, and refuses clients meanwhile."""
    script = "mount -t tmpfs -o size=1m wal /mnt && cat /dev/zero >/mnt/full"
    shop.hosts["db"].run("sh", "-c", script, user=0, check=False)
    refuse_clients(shop)


def drop_packets(shop, condition="", ends=("payments", "ledger")):
    """Drops packets from one service to another, of connections that exist too."""
    source = shop.hosts[ends[0]].address
    chain = f"type filter hook input priority 0; ip saddr {source} {condition} drop;"
    shop.hosts[ends[1]].run("nft", f"table ip loss {{ chain in {{ {chain} }}; }}", user=0)


def lose_large_packets(shop):
    drop_packets(shop, "ip length > 1000")
    # Small requests would still pass on the link that exists.
    shop.hosts["payments"].restart_agent()


def call_by_name(shop):
    host = shop.hosts["payments"]
    host.run(shop.mesh.cli, "net", "up", "--only", "virtual-ips", "--etc", host.home, user=0)
    flags = ("-k", "-R", "-z", "-a", "127.0.0.2", "-S", "127.0.0.1", "--pid-file", "-u", "root")
    host.start("resolver", "dnsmasq", *flags, "-C", "/dev/null", user=0)
    settings = host.write("resolv.conf", "nameserver 127.0.0.2\n")
    host.run("mount", "--bind", settings, "/etc/resolv.conf", user=0)
    name = f"{shop.name('ledger')}.mesh"
    shop.mesh.processes.wait_until("it resolves", lambda: host.output("getent", "hosts", name))
    shop.set("payments", calls={"/": name}, host=name)


def rate_limit(shop):
    shop.apply(ledger=f'[[limit.{shop.name("ledger")}]]\nname = "all"\nrate = "1/s"\nburst = 1')


def kill_agent(role):
    return lambda shop: shop.hosts[role].kill("agent")


def cut_power(shop):
    host = shop.hosts["payments"]
    chains = "chain {0} {{ type filter hook {0} priority 0; drop; }};".format
    host.run("nft", f"table inet off {{ {chains('input')} {chains('output')} }}", user=0)
    host.kill("agent")


ERRORS = r"ledger-N .*failing.*affected: payments-N.*orders-N.*web-N.*site shop-N"
HEALTHY = Incident("nothing", lambda _: None, {})
CATALOG = [
    Incident("35 % errors", behave(*LEDGERS, errors=0.35), {"ledger": ERRORS}, r"\b500\b"),
    Incident("too many clients", refuse_clients, {"db": "db-N .*closed at once"}, "CLOSED EARLY"),
    Incident("slow database", slow_database, {"db": r"db-N .*slow.*about 1\.\d s"}, r"1\.\d ?s"),
    Incident(
        "hang",
        behave(*LEDGERS, delay=99),
        {"ledger": "ledger-N"},
        r"ledger(-b)?-N .*/|/ledger(-b)?-N",
    ),
    Incident("wrong check", redeclare_ledgers(check="/healthz"), {"ledger": "no usable"}, "404"),
    Incident(
        "typo in a rule",
        policy(callers={"ledger": ["payment"]}),
        {"ledger": "denied.*applied policy"},
        "DENIED|no rule|default",
    ),
    Incident("throttling", behave(*LEDGERS, errors=0.6, status=429), {"ledger": "429"}),
    Incident("partition", drop_packets, {"ledger": "unreachable"}, "timed out|no response"),
    Incident(
        "bad instance",
        behave("ledger-b", errors=1),
        {"ledger": "instance ledger-b-N"},
        prepare=policy(ledger='balance = "round_robin"'),
    ),
    Incident("slow service", behave(*LEDGERS, delay=2), {"ledger": "ledger-N .*slow"}, "ledger-N"),
    Incident("full disk", fill_disk, {"db": "db-N .*disk of /mnt is full"}),
    Incident(
        "resolver down",
        lambda shop: shop.hosts["payments"].kill("resolver"),
        {"payments": "resolver"},
        prepare=call_by_name,
    ),
    Incident(
        "caller's agent dead",
        kill_agent("worker"),
        {"worker": "agent is gone.*worker-N"},
        prepare=Shop.add_worker,
    ),
    Incident(
        "MTU black hole",
        lose_large_packets,
        {"ledger": "handshake timed out.*MTU"},
        "handshake timed out|full-size",
    ),
    Incident(
        "retry storm",
        behave(*LEDGERS, errors=0.9),
        {"ledger": "times its usual load"},
        prepare=behave("orders", "payments", tries=3),
    ),
    Incident("crash", lambda shop: shop.kill(*LEDGERS), {"ledger": "ledger-N"}),
    Incident(
        "all errors", behave("payments", errors=1), {"payments": "payments-N .*failing"}, r"\b500\b"
    ),
    Incident(
        "one route",
        behave("orders", errors=1, route="/checkout"),
        {"orders": "of POST /checkout requests"},
        "POST /checkout",
    ),
    Incident("slow bodies", behave(*LEDGERS, body_delay=1.5), {"ledger": "ledger-N .*slow"}),
    Incident("broken bodies", behave(*LEDGERS, resets=True), {"ledger": "ledger-N .*failing"}),
    Incident("database down", stop_database, {"db": "db-N"}),
    Incident("locked table", lock_table, {"db": "db-N .*hangs"}, "WAITING"),
    Incident(
        "injected errors",
        policy(payments="fault = { abort = { status = 503, percent = 40 } }"),
        {"payments": "fault"},
        "abort",
    ),
    Incident(
        "injected delay",
        policy(ledger='fault = { delay = { time = "1s" } }'),
        {"ledger": "slow.*injects"},
        "delay",
    ),
    Incident("rate limit", rate_limit, {"ledger": "limit"}, r"limit\.ledger-N/all"),
    Incident(
        "slow instance",
        behave("ledger-b", delay=1),
        {"ledger": "instance ledger-b-N .*slow"},
        prepare=policy(ledger='balance = "round_robin"'),
    ),
    Incident("callee's agent dead", kill_agent("ledger"), {"ledger": "ledger-N|unreachable"}),
    Incident(
        "flood",
        behave("worker", rate=30),
        {"worker": "worker-N sends"},
        "orders-N",
        Shop.add_worker,
    ),
    Incident(
        "wrong port",
        redeclare_ledgers(check=None, port=9),
        {"ledger": "ledger-N .*connect"},
        "502|connect",
    ),
    Incident("errors at the front", behave("web", errors=0.25), {"web": "web-N .*site shop-N"}),
    Incident(
        "errors and slow search",
        both(behave(*LEDGERS, errors=0.5), behave("search", delay=2)),
        {"ledger": "ledger-N .*failing", "search": "search-N .*slow"},
    ),
    Incident(
        "slow database and no search",
        both(slow_database, behave("search", errors=1)),
        {"db": "db-N .*slow", "search": "search-N .*failing"},
    ),
    Incident(
        "no clients and a crash",
        both(refuse_clients, lambda shop: shop.kill("search")),
        {"db": "db-N .*closed at once", "search": "search-N"},
    ),
    Incident("dead host", cut_power, {"payments": r"^h\d+: its agent is gone.*payments-N"}),
    Incident(
        "everybody refused", behave(*LEDGERS, errors=1, status=401), {"ledger": "ledger-N .*4xx"}
    ),
    Incident(
        "store refuses",
        lambda shop: shop.sql("revoke all on pace from app"),
        {"db": "db-N .*likely cause|may also be db-N"},
        suspect="ledger",
    ),
    Incident(
        "release next door",
        both(redeclare_ledgers(version=2), behave("payments", errors=1)),
        {"ledger": "ledger-N .*likely cause.*ledger-N went from version 1 to 2"},
        prepare=redeclare_ledgers(version=1),
    ),
    Incident(
        "slow host",
        behave(*LEDGERS, "search", delay=1.5),
        {"ledger": r"^host h\d+ is the cause of delays in ledger-N, search-N"},
        "ledger-N|search-N",
        both(
            lambda shop: shop.move("search", beside="ledger"),
            behave("customers", requests=["GET /search", "GET /items/{}"], rate=6),
        ),
    ),
    Incident(
        "cut off from the database",
        lambda shop: drop_packets(shop, ends=("ledger", "db")),
        {"db": "unreachable.*affected: .*ledger-N"},
    ),
    Incident(
        "lossy path",
        lambda shop: drop_packets(shop, "numgen random mod 100 < 35"),
        {"ledger": r"between h\d+ and h\d+.*retransmits"},
        r"[1-9]\d*% packet loss",
    ),
]


def run_remedy(shop, fix):
    """Returns what the `mesh` commands in `fix` print."""
    output = ""
    for command in re.findall("`(ping .*?)`", fix):
        output += shop.hosts["payments"].run(*command.split(), user=0, check=False).stdout
    for command in re.findall("`mesh (.*?)`", fix):
        if command.startswith("doctor"):
            host = shop.hosts["payments"]
            config = ("--agent-config", host.home / "agent.toml")
            output += host.output(shop.mesh.cli, *shlex.split(command), *config, user=0)
        else:
            done = shop.mesh.mesh(*shlex.split(command), check=False)
            assert done.returncode in (0, 1), done
            output += done.stdout
    return output


def repeat_remedy(shop, fix, incident):
    """Traffic figures can arrive one report later than the incident."""
    pattern, deadline = incident.remedy.replace("-N", f"-{shop.number}"), time.monotonic() + 30
    while not re.search(pattern, output := run_remedy(shop, fix)):
        assert time.monotonic() < deadline, f"{incident.name}: {output}"
        time.sleep(2)


def find_causes(shop, incident, status, is_alone):
    """Returns the shop's first problems, if they are the causes."""
    causes = {shop.name(role) for role in incident.causes}
    named = causes | {shop.name(role) for role in [incident.suspect] if role}
    texts = {}
    for one in status["incidents"]:
        problem = one["problem"]
        # Other tests can take the CPU, and the services are then slow indeed.
        is_slow = problem["kind"] == "slow_responses" or " is slow: " in problem["message"]
        is_excused = is_slow and not is_alone
        if shop.mentions(problem["service"] or "") and not is_excused:
            assert problem["service"] in named, f"{incident.name}: {one}"
        names = (f"site {it['name']}" if it["is_site"] else it["name"] for it in one["affected"])
        details = "; ".join([*one["context"], f"affected: {', '.join(names)}", problem["fix"]])
        texts[f"{problem['message']}; {problem['fix']}"] = f"{problem['message']}; {details}"
    first = [texts.get(line, line) for line in status["problems"] if shop.mentions(line)]
    first = first[: len(causes)]
    patterns = [re.sub(r"-N\b", f"-{shop.number}", it) for it in incident.causes.values()]
    return all(any(re.search(it, text) for text in first) for it in patterns) and first


def play(mesh, incidents, is_alone=True):
    front = open_front(mesh)
    shops = {Shop(mesh, front, number): one for number, one in enumerate(incidents, 1)}
    mesh.wait_for_status("no problems found")
    for shop, incident in shops.items():
        if incident.prepare:
            incident.prepare(shop)
    for shop in shops:
        shop.open()
    time.sleep(USUAL_SECONDS)
    began, remedies = {}, {}
    for shop, incident in shops.items():
        began[shop] = time.monotonic()
        incident.begin(shop)
    with ThreadPoolExecutor(len(shops)) as pool:
        while missing := [it for it in shops if shops[it].causes and it not in remedies]:
            assert time.monotonic() - began[missing[0]] < DEADLINE_SECONDS, (
                f"{[shops[it].name for it in missing]}\n{mesh.mesh('status', check=False).stdout}"
            )
            time.sleep(2)
            status = mesh.query("status")
            for shop, incident in shops.items():
                if (first := find_causes(shop, incident, status, is_alone)) and shop in missing:
                    print(f"{incident.name}, {time.monotonic() - began[shop]:.0f} s: {first}")
                    remedies[shop] = pool.submit(repeat_remedy, shop, first[0], incident)
    for remedy in remedies.values():
        remedy.result()
    return list(shops)


def test_causes_are_named_and_can_be_read_after_a_restart(mesh):
    errors, refusing, _ = play(mesh, [*CATALOG[:2], HEALTHY], is_alone=False)
    closed = r'mesh_exchange_outcomes_total{src="ledger-2",dst="db-2",protocol="tcp",outcome="'
    assert re.search(closed + "(closed_early|short_lived)", refusing.hosts["ledger"].metrics())
    times = 'mesh_exchange_duration_seconds_count{src="payments-1",dst="ledger-1",protocol="http"}'
    assert times in errors.hosts["payments"].metrics()

    def announced():
        events = mesh.get("/v1/events").get("events", [])
        return {(it["subject"], it["at"]) for it in events if it["what"] == "incident_began"}

    mesh.processes.wait_until(
        "the incidents are events", lambda: {"ledger-1", "db-2"} <= dict(announced()).keys()
    )

    def start():
        problems = (it["problem"] for it in mesh.query("status")["incidents"])
        return next((it["since"] // 1000 for it in problems if it["service"] == "ledger-1"), None)

    before, first_start = announced(), start()
    mesh.processes.stop("meshd")
    mesh.start_server()
    mesh.processes.wait_until("the events are read again", lambda: before <= announced())
    assert mesh.processes.wait_until("the incident shows again", start, 90) == first_start


# More shops at once saturate two cores, and healthy services are then slow indeed.
BATCHES = [CATALOG[first : first + 5] for first in range(2, len(CATALOG), 5)]
# A fault of a health check, of the policy, of the network, of a database and of a host.
SHORT_NAMES = ("wrong check", "typo in a rule", "partition", "locked table", "dead host")
SHORT_BATCH = [incident for incident in CATALOG if incident.name in SHORT_NAMES]


@pytest.mark.slow
@pytest.mark.parametrize("incidents", by_form([SHORT_BATCH], BATCHES))
def test_catalog(mesh, incidents):
    play(mesh, [*incidents, HEALTHY], is_alone=by_form(False, True))
