"""A running fleet is observed, adopted and undone. Its earlier calls are the reference."""

import json
import random
import re
import socket
import subprocess
import time

import pytest

from harness.forms import by_form
from harness.hosts import AGENT
from harness.programs import REFUSED, Program, adopting_mesh, slice_directory

ADOPT = ("service", "adopt", "--from", "fleet")
STRANGER = 999


@pytest.fixture
def mesh(binaries):
    with adopting_mesh(binaries) as mesh:
        yield mesh


def join(mesh, count):
    hosts = mesh.add_hosts(count, adopt=True)

    def observing():
        done = mesh.mesh("service", "discover", "--all", "--output", "json", check=False)
        return done.returncode == 0 and json.loads(done.stdout)["hosts"] == len(mesh.hosts)

    mesh.processes.wait_until("all hosts observe", observing)
    return hosts


def discover(mesh):
    proposal = mesh.query("service", "discover", "--all", "--out", "fleet", "--force")
    print(*(file.read_text() for file in (mesh.home / "fleet").iterdir()))
    return proposal


def switch(mesh, *flags, until=None, at=None, code=0, check_for="2s"):
    """Returns the command's messages. It is killed at the message `until`, and `at` maps further
    messages to what happens then."""
    times = ("--audit-for", "1h" if until == "3/5" else "2s", "--check-for", check_for)
    flags = flags if "--undo" in flags else (*times, *flags)
    flags = flags if "--max-wait" in flags else ("--max-wait", "90s", *flags)
    options = {"cwd": mesh.home, "env": mesh.processes.env, "text": True}
    messages, actions = "", dict(at or {})
    with subprocess.Popen([mesh.cli, *ADOPT, *flags], stderr=subprocess.PIPE, **options) as running:
        for line in running.stderr:
            print(time.strftime("%T"), line, end="")
            messages += line
            actions.pop(line[:3], lambda: None)()
            if until and line.startswith(until):
                time.sleep(0.5)
                running.kill()
                return messages
    assert not until and not actions and running.returncode == code, messages
    return messages


def firewall(host, *rules):
    chain = f"type filter hook input priority 0; iif lo accept; {' '.join(f'{r};' for r in rules)}"
    host.run(
        "nft",
        f"table inet own; flush table inet own; table inet own {{ chain input {{ {chain} }}; }}",
        user=0,
    )


def filter_calls(host, rule):
    chain = f"chain output {{ type filter hook output priority 10; {rule}; }};"
    host.run("nft", f"table inet odd {{ {chain} }}", user=0)


def from_outside(server):
    address, port = server.rsplit(":", 1)
    try:
        with socket.create_connection((address, int(port)), timeout=60) as connection:
            return connection.recv(100).decode().split()[0]
    except ConnectionRefusedError:
        return REFUSED


def generate(rng, hosts):
    """Starts listeners and firewalls. Returns all programs, and the host of each server."""
    programs, servers, rules = [], {}, {host: [] for host in hosts}
    for number, host in enumerate(hosts, 1):
        host.add_address(f"10.78.0.{number}/24")
        host.add_address(f"fd78::{number}/64")
    units = ["api.service", "db@main.service", "exporter.service", "cron.service", "login.scope"]
    for user, unit in enumerate(units, 1001):
        programs.append(
            [Program(host, unit, user) for host in rng.sample(hosts, rng.randint(1, 3))]
        )
    for port, replicas in enumerate([*programs[:3], rng.choice(programs[:3])], 8001):
        pattern = "10.77.0.{}" if port == 8001 else rng.choice(["10.78.0.{}", "[fd78::{}]"])
        callers = [caller for tier in rng.sample(programs, 2) for caller in tier]
        for replica in replicas:
            address = pattern.format(replica.host.name[1:])
            replica.listen(port, address if "." in address and rng.random() < 0.5 else None)
            servers[f"{address}:{port}"] = replica.host
            for caller in callers:
                caller.callees.append(f"{address}:{port}")
            if rng.random() < 0.4:
                barred = pattern.format(rng.choice(callers).host.name[1:]).strip("[]")
                match = f"{'ip6' if ':' in barred else 'ip'} saddr {barred} tcp dport {port}"
                rules[replica.host].append(f"{match} reject with tcp reset")
    for host in hosts:
        firewall(host, *rules[host])
    strangers = [Program(host, "stranger.service", STRANGER) for host in hosts]
    return [program for tier in programs for program in tier] + strangers, servers


def assert_nothing_remains(mesh):
    assert "adoption" not in mesh.mesh("policy", "get").stdout
    for host in mesh.hosts:
        assert not host.redirected()
        assert "mesh_closed" not in host.output("nft", "list", "tables", user=0)
    mesh.processes.wait_until(
        "no node may host a service",
        lambda: not any(node["policy"]["services"] for node in mesh.query("node", "list")),
    )


def check_generated_fleet(mesh, seed, interrupt):
    programs, servers = generate(random.Random(seed), join(mesh, 4))
    callers = [program for program in programs if program.callees]
    before = {caller: caller.call(*caller.callees) for caller in callers}
    known_outside = next(iter(servers))
    assert from_outside(known_outside) != REFUSED
    for caller in callers:
        caller.keep_calling()
    discover(mesh)
    for step in ["1/5", "2/5", "3/5", "4/5", "5/5"] * interrupt:
        switch(mesh, until=step)
    switch(mesh)

    adopted = {
        server
        for caller, replies in before.items()
        for server, reply in replies.items()
        if reply != REFUSED and servers[server] is not caller.host
    }
    assert len(adopted) >= 3
    assert from_outside(known_outside) != REFUSED
    assert not mesh.query(*ADOPT)["changed"]
    for program in programs:
        remote = [server for server in adopted if servers[server] is not program.host]
        expected = {server: before.get(program, {}).get(server, REFUSED) for server in remote}
        assert program.call(*remote) == expected, f"{program.name} on {program.host.name}"

    for step in ["opening", "ending", "removing"] * interrupt:
        switch(mesh, "--undo", until=step)
    switch(mesh, "--undo")
    assert_nothing_remains(mesh)
    for caller in callers:
        assert caller.call(*caller.callees) == before[caller]
        assert caller.replies() == set(before[caller].items()), "a call has changed under load"


def test_generated_fleet_keeps_its_calls_and_loses_all_others(mesh):
    check_generated_fleet(mesh, seed=0, interrupt=False)


@pytest.mark.slow
@pytest.mark.parametrize("seed", by_form([1], range(1, 9)))
def test_generated_fleet_survives_an_interruption_of_each_step(mesh, seed):
    check_generated_fleet(mesh, seed, interrupt=True)


def shop(mesh):
    """Returns a database, its caller, and the address that the caller keeps dialing."""
    first, second = join(mesh, 2)
    server = f"{first.address}:8000"
    database, web = (
        Program(first, "db.service", 1001),
        Program(second, "web.service", 1002, [server]),
    )
    database.listen(8000)
    web.keep_calling()
    return database, web, server


def test_proposal_has_short_jobs_and_hosts_refuse_what_root_has_not_exposed(mesh):
    database, web, server = shop(mesh)
    Program(web.host, "cron.service", 1003).call(server)
    Program(web.host, "backup.service", 1004).call(server)
    discover(mesh)
    (slice_directory() / "backup.service").rmdir()
    web.host.restart_agent()
    join(mesh, 0)
    database.listen(8001, "127.0.0.1")
    database.listen(8002)
    firewall(database.host, "tcp dport 8002 reject with tcp reset")
    Program(database.host, "ssh.service", 1005).listen(2222)
    web.call(*(f"{database.host.address}:{port}" for port in (8001, 8002, 2222)))
    database.listen(8003)
    filter_calls(web.host, "meta skuid 1006 reject with tcp reset")
    for caller in (web, Program(web.host, "barred.service", 1006)):
        caller.call(f"{database.host.address}:8003")
    proposal = discover(mesh)
    assert "8003, because the firewall of h2 blocks" in json.dumps(proposal["gaps"])
    rules = {rule["from"]: rule["connections"] for rule in proposal["rules"]}
    assert rules.pop("web") > 0 and rules == {"backup": 1, "cron-1003": 1}
    assert not web.host.redirected(), "observing changes no traffic"

    hosts = mesh.home / "fleet/hosts.toml"
    proposed = hosts.read_text()
    (unwilling,) = mesh.add_hosts(1)
    for old, new, message in [
        ('"h1"', f'"{unwilling.name}"', "root has not opted in"),
        ("8000", "2222", "port 2222 is that of SSH"),
        ("8000", "8002", "no other host has reached port 8002"),
        ("8000", "8001", "no other host has reached port 8001"),
        ("8000", f'8000\naddress = "{mesh.address}"', f"reached port 8000 of {mesh.address}"),
    ]:
        hosts.write_text(re.sub(rf"(?<=[ \[]){old}", new, proposed))
        assert message in switch(mesh, code=1)
        assert not database.host.status()["instances"]
    assert len(web.replies()) == 1


@pytest.mark.slow
def test_firewall_that_tells_addresses_apart_keeps_its_effect(mesh):
    database, web, server = shop(mesh)
    database.host.add_address("10.77.0.101/24")
    web.host.add_address("10.77.0.102/24")
    database.listen(8001)
    firewall(
        database.host,
        f"ip daddr {database.host.address} tcp dport 8000 accept",
        f"ip saddr {web.host.address} tcp dport 8001 accept",
        "tcp dport { 8000, 8001 } reject with tcp reset",
    )
    second = f"{database.host.address}:8001"
    guest = Program(web.host, "guest.service", 1003)
    assert web.call(second)[second] != REFUSED
    assert set(guest.call(f"{second},bind=10.77.0.102").values()) == {REFUSED}
    assert "admits h2, but not from 10.77.0.102" in json.dumps(discover(mesh)["gaps"])
    switch(mesh)
    assert from_outside(server) == REFUSED
    assert set(web.call("10.77.0.101:8000").values()) == {REFUSED}
    assert set(guest.call(f"{second},bind=10.77.0.102").values()) == {REFUSED}
    assert len(web.replies()) == 1
    mesh.processes.wait_until(
        "no port counts as exposed",
        lambda: "without the agent" not in mesh.mesh("status", check=False).stdout,
    )


@pytest.mark.slow
@pytest.mark.parametrize("is_standby_stopped", [False, True])
def test_holders_of_a_floating_address_share_a_service(mesh, is_standby_stopped):
    holder, standby, client = join(mesh, 3)
    for host in [holder] if is_standby_stopped else [holder, standby]:
        Program(host, "db.service", 1001).listen(8000)
    if not is_standby_stopped:
        Program(client, "web.service", 1002).call(f"{holder.address}:8000")
    portal, floating = Program(client, "portal.service", 1003), "10.77.0.100:8000"
    holder.add_address("10.77.0.100/32")

    def fail_over():
        nonlocal holder, standby
        assert portal.call(floating)[floating].startswith(holder.name)
        holder.run("ip", "address", "delete", "10.77.0.100/32", "dev", "eth0", user=0)
        standby.add_address("10.77.0.100/32")
        if is_standby_stopped:
            holder.kill("listener-8000-None")
            Program(standby, "db.service", 1001).listen(8000)
        client.run("ip", "neighbor", "flush", "all", user=0)
        holder, standby = standby, holder
        for _ in range(20):
            assert portal.call(floating)[floating].startswith(holder.name)

    portal.call(floating)
    assert "a failover of 10.77.0.100" in json.dumps(discover(mesh)["gaps"])
    fail_over()
    assert "a failover" not in json.dumps(discover(mesh)["gaps"])
    switch(mesh)
    for _ in range(3):
        fail_over()
        assert from_outside(f"{holder.address}:8000") == REFUSED


@pytest.mark.slow
def test_standby_that_was_not_adopted_is_reported_after_a_failover(mesh):
    holder, standby, client = join(mesh, 3)
    for host in (holder, standby):
        Program(host, "db.service", 1001).listen(8000)
    portal, floating = Program(client, "portal.service", 1003), "10.77.0.100:8000"
    holder.add_address("10.77.0.100/32")
    portal.call(floating)
    discover(mesh)
    switch(mesh)
    assert portal.call(floating)[floating].startswith(holder.name)

    holder.run("ip", "address", "delete", "10.77.0.100/32", "dev", "eth0", user=0)
    standby.add_address("10.77.0.100/32")
    client.run("ip", "neighbor", "flush", "all", user=0)
    mesh.wait_for_status(f"calls to db at {floating} go directly")
    assert portal.call(floating)[floating].startswith(standby.name)
    discover(mesh)
    switch(mesh)
    assert from_outside(floating) == REFUSED
    mesh.processes.wait_until("the warning ends", lambda: "go directly" not in str(client.status()))


@pytest.mark.slow
def test_refused_clients_and_callers_gain_nothing_unnoticed_after_an_undo(mesh):
    _, web, server = shop(mesh)

    def exceptions():
        return discover(mesh)["services"]["db"]["instances"]["h1"].get("except_from")

    def marked():
        discover(mesh)
        return re.findall(r'"(\w+)", # Review', (mesh.home / "fleet/policy.toml").read_text())

    discover(mesh)
    switch(mesh)
    assert from_outside(server) == REFUSED
    job = Program(web.host, "job.service", 1003)
    assert job.call(server) == {server: REFUSED}
    assert "omit --check-for" in switch(mesh, "--undo", "--check-for", "5s", code=2)
    switch(mesh, "--undo")
    assert not exceptions()
    mesh.processes.wait_until("only the denied caller is marked", lambda: marked() == ["job"])
    assert from_outside(server) == "h1"
    assert job.call(server) != {server: REFUSED}
    assert exceptions() == [mesh.address]
    assert not marked()


@pytest.mark.slow
def test_new_replica_has_an_audit_of_its_own(mesh):
    _, web, server = shop(mesh)
    discover(mesh)
    switch(mesh)
    replica = Program(*join(mesh, 1), "db.service", 1001)
    replica.listen(8000)
    second = f"{replica.host.address}:8000"
    reply = web.call(second)
    assert len(discover(mesh)["services"]["db"]["instances"]) == 2
    job = Program(web.host, "monthly.service", 1003)
    switch(mesh, until="3/5")
    assert job.call(second, server) == reply | {server: REFUSED}
    assert f"no rule allows node:h2 at {web.host.address} to call db on h3" in switch(mesh, code=1)
    discover(mesh)
    assert '"monthly", # Review: no rule' in (mesh.home / "fleet/policy.toml").read_text()
    assert '"web", # Review' not in (mesh.home / "fleet/policy.toml").read_text()
    switch(mesh)
    assert job.call(second) == reply
    assert Program(web.host, "other.service", 1004).call(second) == {second: REFUSED}
    assert from_outside(second) == REFUSED
    assert len(web.replies()) == 1


@pytest.mark.slow
def test_call_that_passed_while_the_firewall_was_reloaded_gets_no_rule(mesh):
    database, _, server = shop(mesh)
    intruder = Program(*join(mesh, 1), "intruder.service", 1003, [server])
    intruder.keep_calling()

    def callers():
        return {rule["from"] for rule in mesh.query("service", "discover", "--all")["rules"]}

    assert callers() == {"web", "intruder"}
    firewall(
        database.host, f"ip saddr {intruder.host.address} tcp dport 8000 reject with tcp reset"
    )
    mesh.processes.wait_until("the refused caller has no rule", lambda: callers() == {"web"})


@pytest.mark.slow
def test_each_step_stops_for_what_would_break_and_goes_on_after_the_remedy(mesh):
    database, web, server = shop(mesh)
    discover(mesh)
    firewall(database.host, "tcp dport 7443 drop")
    blocked = f"h2 cannot reach the agent of h1 at {database.host.address}:7443"
    assert blocked in switch(mesh, "--max-wait", "15s", code=1)
    assert not web.host.redirected()
    firewall(database.host)

    job, outsider = (
        Program(web.host, "monthly.service", 1003),
        Program(*join(mesh, 1), "a.service", 7),
    )

    switch(mesh, until="3/5")
    assert job.call(server)[server] != REFUSED
    assert "no rule allows node:h2" in switch(mesh, code=1)
    assert "monthly" in discover(mesh)["services"]

    def call_while_closing():
        mesh.processes.wait_until("the port is closed", lambda: from_outside(server) == REFUSED)

    def lose_server():
        mesh.processes.kill("meshd")
        mesh.start_server()

    switch(mesh, until="4/5", at={"1/5": lose_server})
    stopped = switch(mesh, code=1, at={"5/5": call_while_closing})
    assert f"{mesh.address} calls db on h1 directly" in stopped and "rolled back" in stopped
    assert from_outside(server) == "h1"
    # Hosts record times in seconds, so that call would count as one of the next step.
    time.sleep(3)

    switch(mesh)
    assert job.call(server)[server] != REFUSED
    assert outsider.call(server)[server] == REFUSED
    mesh.wait_for_status("h3 (10.77.0.3) connects to db on h1")

    # A new unit keeps trying, at an address that nobody has dialed directly.
    database.host.add_address("10.77.0.101/24")
    web.host.wait_for_redirects(("10.77.0.101", 8000))
    late = Program(web.host, "late.service", 1004, ["10.77.0.101:8000"])
    late.keep_calling()
    assert late.replies() == {(*late.callees, REFUSED)}
    database.listen(8001)
    web.call(f"{database.host.address}:8001")
    discover(mesh)

    def wait_for_instance():
        mesh.processes.wait_until(
            "it is added", lambda: len(database.host.status()["instances"]) > 1
        )

    switch(mesh, until="1/5", at={"1/5": wait_for_instance})
    switch(mesh)
    assert REFUSED not in late.call(*late.callees).values()
    assert outsider.call(server)[server] != REFUSED

    for file in (mesh.home / "fleet").iterdir():
        file.write_text(file.read_text().replace('"web"', '"shop"'))
    assert "web on h2" in switch(mesh, code=1)
    narrowed = mesh.mesh("node", "policy", "h1", "--service", "other", "--yes", check=False)
    assert "h1 has adopted db" in narrowed.stderr

    # The host of the callee leaves, and opens its port first.
    socket_path = database.host.home / "run/agent.sock"
    database.host.run(mesh.cli, "node", "leave", "--yes", "--socket", socket_path, user=0)
    assert from_outside(server) == "h1"
    assert len(web.replies()) == 1, web.replies()


@pytest.mark.slow
def test_failing_redirect_is_rolled_back_and_root_can_opt_out(mesh):
    database, web, server = shop(mesh)
    discover(mesh)
    # Neither rule shows in advance, and the second keeps the call from reaching any agent.
    for host, rule in [
        (database.host, f"meta skuid {AGENT} tcp dport 8000 reject with tcp reset"),
        (web.host, f"meta skuid {web.user} ip daddr 127.0.0.1 drop"),
    ]:
        filter_calls(host, rule)
        stopped = switch(mesh, check_for="10s", code=1)
        assert "a call from h2 to db on h1 failed" in stopped and "rolled back" in stopped
        mesh.processes.wait_until("calls go directly", lambda: not web.host.redirected())
        assert web.call(server)[server] != REFUSED
        host.run("nft", "delete table inet odd", user=0)
    mesh.wait_for_status("these adopted services still take plaintext: db")
    web.host.kill(web.name)

    switch(mesh)
    mesh.processes.kill("meshd")
    for host in mesh.hosts:
        host.run("nft", "flush", "ruleset", user=0)
        host.restart_agent()
    mesh.processes.wait_until(
        "the port closes without servers", lambda: from_outside(server) == REFUSED
    )
    mesh.processes.wait_until(
        "calls work without servers", lambda: web.call(server)[server] != REFUSED
    )
    mesh.start_server()

    (database.host.home / "adopt").unlink()
    mesh.processes.wait_until("the port is open", lambda: from_outside(server) == "h1")
    mesh.processes.wait_until("calls go directly", lambda: not web.host.redirected())
    assert "mesh_observer" not in database.host.output("nft", "list", "tables", user=0)
    mesh.wait_for_status("so db has left the mesh there, and port 8000 takes plaintext")
    assert "has left" in mesh.mesh("status", "--adoption", check=False).stdout
    switch(mesh, "--undo")
    assert_nothing_remains(mesh)
    mesh.processes.wait_until(
        "the warning ends", lambda: "has left" not in mesh.mesh("status", check=False).stdout
    )


@pytest.mark.slow
def test_host_that_opts_in_again_fails_no_call_and_reports_a_stricter_firewall(mesh):
    database, web, server = shop(mesh)
    discover(mesh)
    switch(mesh)
    web.host.kill(web.name)
    (database.host.home / "adopt").unlink()
    mesh.processes.wait_until("calls go directly", lambda: not web.host.redirected())
    reply = web.call(server)

    def is_closed():
        assert web.call(server) == reply
        return "8000" in database.host.output("nft", "list table inet mesh_closed", user=0)

    (database.host.home / "adopt").touch()
    mesh.processes.wait_until("the port is closed again", is_closed, 180)
    assert web.call(server) == reply

    def is_reported():
        assert web.call(server) == reply
        return "would now refuse" in " ".join(mesh.mesh("status", check=False).stdout.split())

    firewall(database.host, "tcp dport 8000 drop")
    mesh.processes.wait_until("status says that the firewall has no effect", is_reported, 120)
    firewall(database.host)
    mesh.processes.wait_until("the warning ends", lambda: not is_reported(), 120)


@pytest.mark.slow
def test_ports_that_would_break_stay_outside_and_are_reported(mesh):
    database, web, _ = shop(mesh)
    database.listen(30010)
    web.call(*(f"{database.host.address}:{port}" for port in range(30000, 30020)))
    database.listen(8021)
    web.call(f"{database.host.address}:8021")
    firewall(database.host, "tcp dport 8021 counter")
    rule = f"iif lo ip saddr {web.host.address} tcp dport 8021 drop"
    database.host.run("nft", f"insert rule inet own input {rule}", user=0)
    proposal = discover(mesh)
    assert set(proposal["services"]) == {"db", "web"}
    assert "changing ports beside port 8000" in json.dumps(proposal["gaps"])
    assert "8021, because calls through the mesh arrive on lo" in json.dumps(proposal["gaps"])
    switch(mesh)
    assert from_outside(f"{database.host.address}:30010") == "h1"
    mesh.processes.wait_until(
        "the plaintext is reported",
        lambda: "changing ports" in mesh.mesh("status", "--adoption", check=False).stdout,
    )


@pytest.mark.slow
def test_limit_of_a_firewall_keeps_its_effect(mesh):
    database, web, server = shop(mesh)
    rate = "limit rate over 1/hour burst 20 packets"
    limit = f"tcp dport 8001 ct state new {rate} reject with tcp reset"
    database.listen(8001)
    firewall(database.host, limit)
    limited = f"{database.host.address}:8001"
    assert web.call(limited)[limited] != REFUSED
    assert "8001, because calls through the mesh arrive on lo, and would skip" in json.dumps(
        discover(mesh)["gaps"]
    )

    database.host.run("nft", f"insert rule inet own input {limit}", user=0)
    assert "db-8001" in discover(mesh)["services"]
    switch(mesh)
    replies = [web.call(limited)[limited] for _ in range(25)]
    assert replies[0] != REFUSED and replies[-1] == REFUSED

    legacy = "-A INPUT -i eth0 -p tcp --dport 8000 -m connlimit --connlimit-above 100 -j DROP"
    database.host.run("iptables-legacy", *legacy.split(), user=0)
    mesh.wait_for_status(f"to db at {server} skip a limit of the firewall", 120)


@pytest.mark.slow
@pytest.mark.parametrize("step", by_form(["5/5"], ["1/5", "2/5", "3/5", "4/5", "5/5"]))
def test_losing_a_host_and_the_server_fails_no_other_call(mesh, step):
    _, web, server = shop(mesh)
    job = Program(*join(mesh, 1), "job.service", 1003)
    reply = job.call(server)
    discover(mesh)

    def lose_both():
        job.host.kill("agent")
        mesh.processes.kill("meshd")
        mesh.start_server()

    assert "h3: its agent" in switch(mesh, "--max-wait", "25s", at={step: lose_both}, code=1)
    job.host.start_agent()
    join(mesh, 0)
    switch(mesh)
    assert job.call(server) == reply
    assert len(web.replies()) == 1, web.replies()
