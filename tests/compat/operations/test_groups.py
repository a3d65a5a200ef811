"""Host groups: joining by token and by JWT, vanishing, revocation and the scaler's rights."""

import json
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from harness.cluster import Cluster, instance
from harness.forms import by_form
from harness.processes import LOOPBACK, free_port
from harness.servers import APPS

NUMBERS = count()


class Host:
    """A host with the packages installed and one application, which has not joined yet."""

    def __init__(self, cluster, group):
        self.cluster, self.group, self.node = cluster, group, None
        self.name = f"host-{next(NUMBERS)}"
        self.home = cluster.home / self.name
        # Any open port passes the default health check.
        cluster.set_instances(self.name, instance("web", cluster.servers["meshd"]))
        cluster.addresses[self.name] = LOOPBACK
        self.config = cluster.configure_agent(self.name, f'address = "{LOOPBACK}"\n')

    def join(self, *credential):
        """Returns the error message, which is empty on success."""
        done = self.cluster.mesh(
            *("group", "join", "--group", self.group, "--config", self.config, "--output=json"),
            *("--token-out", self.home / "token", *credential),
            check=False,
        )
        if done.returncode != 0:
            return done.stderr
        self.node = json.loads(done.stdout)["node"]
        return ""

    def start(self):
        self.cluster.start_agent(self.name)
        self.cluster.processes.wait_until("it registers", lambda: self.show().get("instances"))

    def start_with_pool(self, first_port):
        """Starts the agent with three slots, and a stand-in for systemd."""
        self.cluster.start_systemd(self.name)
        pool = '[pool.web]\nservice = "web"\nunit = "web@.service"\n'
        self.cluster.set_instances(self.name, f'{pool}ports = "{first_port}-{first_port + 2}"\n')
        assert self.join(*create_token(self.cluster, self.group)) == ""
        self.start()

    def show(self):
        shown = self.cluster.mesh("node", "show", self.node, "--output=json", check=False)
        return json.loads(shown.stdout or "{}")

    def kill(self):
        self.cluster.processes.kill(self.name)


@pytest.fixture(scope="module")
def cluster(processes, binaries):
    cluster = Cluster(processes, binaries)
    processes.stop("meshd")
    processes.env["SSL_CERT_FILE"] = str(cluster.authority.certificate)
    processes.env.update(MESHD_HEARTBEAT="1s", MESHD_LEASE="5s")
    cluster.start_server()
    return cluster


@pytest.fixture
def group(cluster):
    name = f"g{next(NUMBERS)}"
    cluster.mesh("group", "set", name, "--service", "web")
    yield name
    cluster.mesh("group", "delete", name, "--yes")
    assert cluster.query("nodes") == []


@pytest.fixture(scope="module")
def issuer(cluster, processes):
    port = free_port()
    command = ("node", APPS / "oidc_provider.js", port, *cluster.authority.issue("127.0.0.1"))
    processes.start("provider", *command, port=port)
    return f"https://127.0.0.1:{port}"


def create_token(cluster, group, *flags):
    return "--token", cluster.mesh("group", "token", group, *flags).stdout.strip()


def states(cluster, group):
    return sorted(host["state"] for host in cluster.query("group", "show", group)["hosts"])


def fetch(cluster, *arguments):
    trust = ("--cacert", cluster.authority.certificate)
    return cluster.processes.run("curl", "--silent", *trust, *arguments).stdout


def issue(cluster, issuer, audience="mesh", scope="write"):
    form = f"grant_type=client_credentials&resource=urn:{audience}:RS256&scope={scope}"
    text = fetch(cluster, "--user", "robot:robot", "--data", form, f"{issuer}/token")
    return json.loads(text)["access_token"]


def by_jwt(cluster, group, jwt):
    pin = cluster.query("group", "show", group)["ca_pin"]
    return "--ca-pin", pin, "--jwt-file", cluster.processes.write("jwt", f"{jwt}\n")


def script(cluster, text):
    path = cluster.processes.write(f"script-{next(NUMBERS)}", f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


@pytest.mark.slow
def test_hosts_race_for_the_uses_of_a_token_and_half_of_them_vanish(cluster, group):
    racers, uses = by_form((15, 6), (50, 20))
    half = uses // 2
    token = create_token(cluster, group, "--uses", uses)
    hosts = [Host(cluster, group) for _ in range(racers)]
    with ThreadPoolExecutor(racers) as pool:
        errors = [error for error in pool.map(lambda host: host.join(*token), hosts) if error]
    assert len(errors) == racers - uses
    assert all("no uses left" in error for error in errors)
    hosts = [host for host in hosts if host.node]
    for host in hosts:
        host.start()
    assert len(cluster.query("nodes")) == uses
    cluster.processes.wait_until("status is green", lambda: cluster.query("status")["ok"])

    for host in hosts[:half]:
        host.kill()
    halved = ["alive"] * half + ["vanished"] * half
    cluster.processes.wait_until("half have vanished", lambda: states(cluster, group) == halved)
    cluster.processes.wait_until("status is green", lambda: cluster.query("status")["ok"])
    assert f"{half} disconnected hosts" in cluster.mesh("status", check=False).stdout
    assert cluster.query("services")[0]["instances"] == half

    returned, forgotten = hosts[:2]
    name = returned.node
    assert (returned.join(*token), returned.node) == ("", name)
    returned.start()
    cluster.processes.wait_until(
        "it is back", lambda: states(cluster, group).count("alive") == half + 1
    )
    cluster.mesh("group", "set", group, "--forget-after", "2s")
    cluster.processes.wait_until(
        "they are forgotten", lambda: len(cluster.query("nodes")) == half + 1
    )

    name = forgotten.node
    assert forgotten.join(*create_token(cluster, group)) == ""
    assert forgotten.node != name
    forgotten.start()
    for host in [returned, forgotten, *hosts[half:]]:
        host.kill()


@pytest.mark.parametrize("keys", ["discovery", "file"])
def test_only_the_right_jwt_joins_and_only_once(cluster, group, issuer, keys):
    rule = ["--issuer", issuer, "--audience", "mesh", "--claim", "scope=write"]
    if keys == "file":
        rule += ["--jwks-file", cluster.processes.write("jwks", fetch(cluster, f"{issuer}/jwks"))]
    cluster.mesh("group", "set", group, *rule)
    host, clone = Host(cluster, group), Host(cluster, group)
    good, reader = issue(cluster, issuer), issue(cluster, issuer, scope="read")
    for jwt, reason in [
        (reader, "has the wrong value"),
        (issue(cluster, issuer, audience="other"), "audience"),
        (f"{good.rpartition('.')[0]}.{reader.rpartition('.')[2]}", "signature"),
    ]:
        assert reason in host.join(*by_jwt(cluster, group, jwt))
    credential = by_jwt(cluster, group, good)
    assert host.join(*credential) == ""
    host.start()
    assert "already joined" in clone.join(*credential)

    host.kill()
    cluster.mesh("node", "remove", host.node, "--yes")
    assert "mesh node group unblock" in host.join(*credential)
    assert "mesh node group unblock" in clone.join(*credential)
    cluster.mesh("group", "unblock", group, host.node)
    assert host.join(*credential) == ""


def test_a_program_supplies_the_jwt(cluster, group, issuer):
    cluster.mesh(
        "group", "set", group, "--issuer", issuer, "--audience=mesh", "--claim=scope=write"
    )
    host, pin = Host(cluster, group), cluster.query("group", "show", group)["ca_pin"]
    flags = ("--ca-pin", pin, "--jwt-command")
    assert "absent" in host.join(*flags, cluster.home / "absent")
    assert "failed: no role" in host.join(*flags, script(cluster, "echo no role >&2; exit 1"))
    assert "JWT" in host.join(*flags, script(cluster, "true"))
    assert host.join(*flags, script(cluster, f"echo {issue(cluster, issuer)}")) == ""
    host.start()
    host.kill()


@pytest.mark.slow
def test_the_hook_adds_a_host_and_removes_a_replaced_one(cluster, processes, group):
    def scale(minimum):
        rule = f'min = {minimum}\nmax = 6\ntarget = {{ rate = "5/s" }}\nshrink_after = "1s"'
        cluster.apply("web", f'[service.web]\nprotocol = "http"\n[scale.web]\n{rule}\n')

    def ready():
        pools = cluster.query("scale", "status")["services"][0]["pools"]
        return {pool["node"]: pool["ready"] for pool in pools if pool["available"]}

    first, second, calls = Host(cluster, group), Host(cluster, group), processes.write("calls", "")
    scale(4)
    first.start_with_pool(11_000)
    processes.start(
        *("hook", cluster.binaries / "mesh", "scale", "hosts", group),
        *("--exec", script(cluster, f'echo "$@" >>{calls}')),
        *("--grow-after=1s", "--shrink-after=1s", "--drain=1s"),
        *create_token(cluster, group, "--scaler"),
        port=cluster.servers["meshd"],  # The hook has no port of its own.
    )
    cluster.processes.wait_until("it asks for a host", lambda: calls.read_text() == f"{group} 2\n")
    second.start_with_pool(11_010)
    cluster.processes.wait_until("four instances are ready", lambda: sum(ready().values()) == 4)
    scale(2)
    cluster.processes.wait_until("it removes a host", lambda: calls.read_text().count("\n") == 2)
    [(kept, instances)] = ready().items()
    [removed] = {first.node, second.node} - {kept}
    assert instances >= 2
    assert calls.read_text() == f"{group} 2\n{group} 1 {removed} 127.0.0.1\n"
    for name in ("hook", first.name, second.name):
        processes.kill(name)


def test_revoking_a_host_ends_its_token(cluster, group):
    host, token = Host(cluster, group), create_token(cluster, group)
    assert host.join(*token) == ""
    host.start()
    host.kill()
    assert "admits no more hosts" in cluster.mesh("revoke", "--node", host.node).stderr
    assert "revoked together with" in Host(cluster, group).join(*token)
    assert "mesh node group unblock" in host.join(*create_token(cluster, group))


def test_settings_and_token_deletion_take_effect(cluster, group):
    host, token = Host(cluster, group), create_token(cluster, group)
    assert host.join(*token) == ""
    cluster.mesh("group", "set", group, "--service", "web,db", "--max-nodes", 1)
    host.start()
    host.kill()
    assert host.show()["node"]["policy"]["services"] == ["web", "db"]
    cluster.mesh("token", "delete", token[1].split(".")[2])
    assert "not one of group" in Host(cluster, group).join(*token)


def test_only_the_groups_scaler_may_drain_and_it_may_do_nothing_else(cluster, group):
    host = Host(cluster, group)
    assert host.join(*create_token(cluster, group)) == ""
    host.start()
    cluster.mesh("group", "set", "other", "--service", "web")
    own, other = (create_token(cluster, name, "--scaler") for name in (group, "other"))

    def drain(token, name):
        url = f"https://127.0.0.1:{cluster.servers['meshd']}/v1/groups/{name}/drain"
        body = json.dumps({"node": host.node, "drained": True})
        options = ("--insecure", "--oauth2-bearer", token[1], "-X", "PUT", "--json", body)
        return json.loads(fetch(cluster, *options, url)).get("code")

    assert (drain(other, group), drain(other, "other")) == ("forbidden", "not_found")
    assert drain(own, group) is None
    assert host.show()["node"]["drained"] == "scaling in"
    for command in [("group", "token", group), ("node", "remove", host.node, "--yes")]:
        assert "permission" in cluster.mesh(*command, *own, check=False).stderr
    host.kill()


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--max-nodes 0", "expected 1 to"),
        ("--issuer https://127.0.0.1:1 --audience a", "require a claim"),
        ("--issuer https://127.0.0.1:1 --audience a --claim a", "NAME=VALUE"),
        ("--issuer https://127.0.0.1:1 --audience a --claim a=b", "cannot get the issuer's keys"),
        ("--issuer nowhere --audience a --claim a=b", "not an https URL"),
    ],
)
def test_bad_settings_are_rejected(cluster, group, flags, message):
    assert message in cluster.mesh("group", "set", group, *flags.split(), check=False).stderr
