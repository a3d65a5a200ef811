"""Three meshes with one policy file, of which each is lost in turn.

In each site, h1 has the gateway and the identity provider. h2 has shop, api and an etcd member.
"""

import json
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from http.cookies import SimpleCookie
from itertools import combinations
from urllib.parse import urlsplit

import pytest

from harness import usage
from harness.forms import by_form
from harness.hosts import DATABASE, network_of
from harness.processes import LOOPBACK
from harness.providers import CLIENT, SECRET, Provider
from harness.releases import released_binaries
from harness.servers import APPS
from harness.shop import deploy_orders, wait_until_served
from harness.sites import link, partition, peer, site

pytestmark = pytest.mark.slow

NAMES = ["west", "east", "north"]
PORTS = {name: 8081 + number for number, name in enumerate(NAMES)}
TRIAL_REQUESTS = 10
POLICY = f"""
[sameness_group]
members = {NAMES}
services = ["*"]
failover = ["shop", "api"]
return_after = "1s"
trust_users = {NAMES}

[issuer.corp]
url = "http://127.0.0.1:9000"

[site.shop]
gateway = "edge"
hosts = ["shop.localhost"]
tls = false
to = "shop"
login = {{ issuer = "corp", client = "{CLIENT}", secret = "client", claims = ["groups"] }}

[site.api]
gateway = "edge"
hosts = ["api.localhost"]
tls = false
to = "api"

[service.shop]
protocol = "http"
trusted_proxies = ["edge"]
users.staff.site = "shop"
claim_headers.x-groups = "groups"

[[allow.shop]]
from = ["edge"]
user = ["staff"]
claims.groups = "support"

[service.api]
protocol = "http"
trusted_proxies = ["edge"]
users.partners.keys = "partners"

[[allow.api]]
from = ["edge"]
user = ["partners"]

[[meter.api]]
name = "calls"
key = ["user"]

[[quota.api]]
name = "trial"
claims.plan = "trial"
key = ["user"]
requests = "{TRIAL_REQUESTS}/day"

[service.etcd]
protocol = "tcp"
clustered = true

[[allow.etcd]]
from = ["etcd"]
"""


@pytest.fixture(scope="module")
def sites(binaries):
    usage.avoid_midnight(by_form(480, 1200))
    with ExitStack() as stack:
        meshes = [stack.enter_context(site(name, binaries)) for name in NAMES]
        for pair in combinations(meshes, 2):
            link(*pair, round_trip=0.02)
            peer(*pair)
        for mesh in meshes:
            mesh.intercepted = "10.78.0.0/16"
            secret = mesh.processes.write("client", SECRET)
            mesh.mesh("service", "secret", "set", "client", "--service", "edge", "--file", secret)
            mesh.apply("all", POLICY)
            edge, app = mesh.add_hosts(2)
            with network_of(edge.pid):
                provider = stack.enter_context(Provider(None, port=9000))
            provider.groups["guest"] = ["visitors"]
            edge.declare("edge", 'gateway = { http = "127.0.0.1:80" }')
            app.start_python("app", reflect(PORTS[mesh.name]))
            for service in ("shop", "api"):
                check = '{ tcp = true, interval = "500ms", timeout = "500ms" }'
                app.declare(service, f"port = {PORTS[mesh.name]}\ncheck = [{check}]")
        start_etcd(meshes)
        yield meshes


def reflect(port):
    return f"import sys; sys.argv[1:] = [{port}]\n{(APPS / 'reflect.py').read_text()}"


def start_etcd(meshes):
    members = {mesh.name: mesh.hosts[1] for mesh in meshes}
    peers = ",".join(f"{name}=http://{host.address}:2380" for name, host in members.items())
    for name, host in members.items():
        host.declare_member("etcd", "port = 2379\nmember_ports = [2380]")
        host.start(
            *("etcd", host.mesh.conda_program("etcd"), "--name", name, "--initial-cluster", peers),
            *("--listen-peer-urls", "http://0.0.0.0:2380", "--election-timeout", 3000),
            *("--initial-advertise-peer-urls", f"http://{host.address}:2380"),
            *("--listen-client-urls", "http://0.0.0.0:2379"),
            *("--advertise-client-urls", f"http://{host.address}:2379"),
        )


def wait_for_quorum(mesh):
    put = (mesh.conda_program("etcdctl"), "put", "site", mesh.name)
    wait_for(mesh, lambda: mesh.hosts[1].output(*put), "OK")


def get(mesh, url, headers):
    url = urlsplit(url)
    with network_of(mesh.hosts[0].pid), closing(HTTPConnection(LOOPBACK, url.port, 30)) as client:
        client.request(
            "GET", f"{url.path or '/'}?{url.query}", None, {"host": url.netloc} | headers
        )
        response = client.getresponse()
        response.body = response.read()
        return response


def log_in(mesh, user):
    """Returns the headers of a browser that has a session, or None while the site is not ready."""
    url, jar = "http://shop.localhost/", SimpleCookie()

    def cookies():
        return {
            "cookie": "; ".join(f"{name}={one.value}" for name, one in jar.items() if one.value)
        }

    for _ in ("site", "provider", "callback"):
        page = {"accept": "text/html", "sec-fetch-mode": "navigate", "x-user": user}
        response = get(mesh, url, page | cookies())
        if not (url := response.getheader("location")):
            return None
        for cookie in response.headers.get_all("set-cookie", []):
            jar.load(cookie)
    return cookies()


class Users:
    """Gets its credentials from one site, and counts the API calls that were served."""

    def __init__(self, mesh):
        self.billable = Counter()
        self.staff, self.guest = (
            mesh.processes.wait_until("a login", lambda name=name: log_in(mesh, name))
            for name in ("alice", "guest")
        )
        self.keys = {"forged": "mesh_key_" + "0" * 64}
        for name in ("acme", "leaver", "trial"):
            create = ("gateway", "key", "create", "partners", "--name", name)
            self.keys[name] = mesh.mesh(*create, "--claim", f"plan={name}").stdout.strip()

    def shop(self, mesh, headers):
        return describe(get(mesh, "http://shop.localhost/", headers), "x-groups")

    def api(self, mesh, name):
        response = get(mesh, "http://api.localhost/", {"x-api-key": self.keys[name]})
        self.billable[name] += response.status == 200
        return describe(response, "x-mesh-user")

    def expect(self, mesh, served_by):
        """The gateway of `mesh` must admit and refuse as always, and forward to `served_by`."""
        for call, want in (
            (lambda: self.shop(mesh, self.staff), (served_by.name, "support")),
            (lambda: self.api(mesh, "acme"), (served_by.name, "acme")),
        ):
            wait_for(mesh, call, want)
        assert (self.shop(mesh, self.guest), self.shop(mesh, {})) == (403, 401)
        assert self.api(mesh, "forged") == 401


def describe(response, header):
    """Returns the site that has served it and a header that it saw, or else the status."""
    if response.status != 200:
        return response.status
    seen = json.loads(response.body)
    return NAMES[seen["port"] - PORTS[NAMES[0]]], seen["headers"].get(header)


def wait_for(mesh, call, want):
    seen = []
    try:
        mesh.processes.wait_until(
            f"{mesh.name}: {want}", lambda: seen.append(call()) or seen[-1] == want
        )
    except TimeoutError as error:
        error.add_note(f"{seen[-3:]}\n{mesh.mesh('status', check=False).stdout}")
        raise


@pytest.fixture(scope="module")
def users(sites):
    users = Users(sites[0])
    for mesh in sites:
        users.expect(mesh, mesh)
        wait_for_quorum(mesh)
    return users


@contextmanager
def drained(mesh):
    socket = ("--socket", mesh.hosts[1].home / "run/agent.sock")
    with ExitStack() as stack:
        for service in ("shop", "api"):
            mesh.mesh("service", "drain", service, *socket)
            stack.callback(mesh.mesh, "service", "undrain", service, *socket)
        yield


@pytest.mark.parametrize("name", by_form(NAMES[:1], NAMES))
def test_users_and_the_quorum_outlast_the_loss_of_a_site(sites, users, name):
    [lost] = [mesh for mesh in sites if mesh.name == name]
    first, second = others = [mesh for mesh in sites if mesh is not lost]
    for mesh in sites:
        mesh.wait_until_well()
    with drained(lost):
        users.expect(lost, served_by=first)
        lost.wait_for_status(f"service shop has failed over to shop-at-{first.name}")
    with partition(lost, first), partition(lost, second):
        for mesh in others:
            users.expect(mesh, mesh)
            wait_for_quorum(mesh)
            mesh.wait_for_status(f"peer {name} is stale")
        with drained(second):
            users.expect(second, served_by=first)
            second.wait_for_status(f"service shop has failed over to shop-at-{first.name}")
    wait_for_quorum(lost)


def test_members_talk_through_the_mesh(sites, users):
    assert any(f'"etcd@{name}"' in sites[0].hosts[1].metrics() for name in NAMES[1:])


def test_name_leads_to_one_site(sites, users):
    host, curl = sites[0].hosts[1], ("curl", "--silent", "etcd-at-east.mesh:2379/version")
    # The packages load this rule. Without it, the local etcd would take the port of the name.
    host.run(host.mesh.cli, "net", "--etc", host.home, "up", "--only", "virtual-ips", user=0)
    wait_for(sites[0], lambda: "etcdserver" in host.output(*curl, user=DATABASE), True)


def test_revocation_reaches_every_site(sites, users):
    for mesh in sites:
        wait_for(mesh, lambda mesh=mesh: users.api(mesh, "leaver"), (mesh.name, "leaver"))
    sites[1].mesh("gateway", "key", "revoke", "partners", "--name", "leaver")
    for mesh in sites:
        wait_for(mesh, lambda mesh=mesh: users.api(mesh, "leaver"), 401)


def test_quota_is_shared(sites, users):
    wait_for(sites[0], lambda: users.api(sites[0], "trial"), 429)

    def is_exhausted():
        return "exhausted" in sites[1].mesh("service", "quota", "list", "api").stdout

    sites[1].processes.wait_until("the other site knows", is_exhausted)
    before = users.billable["trial"]
    # A host admits a new key until its next exchange of balances, which is once a second.
    wait_for(sites[1], lambda: time.sleep(1) or users.api(sites[1], "trial"), 429)
    assert users.billable["trial"] - before < TRIAL_REQUESTS


def test_each_request_is_billed_once(sites, users):
    def billed():
        flags = ("api", "--key", "user=partners/acme", "--key", "status=2xx")
        return sum(usage.total(mesh, *flags) for mesh in sites)

    wait_for(sites[0], billed, users.billable["acme"])


def test_removal_of_a_peer_names_its_keys(sites, users):
    """This ends the sameness of the sites, so it is the last test that uses them."""
    origin, other = sites[:2]
    assert {key["peer"] for key in other.query("gateway", "key", "list")} == {origin.name}
    warnings = other.mesh("peer", "remove", origin.name, "--yes").stderr
    assert "will be refused" in warnings and "partners/acme" in warnings, warnings
    wait_for(other, lambda: users.api(other, "acme"), 401)


def test_status_says_what_a_released_peer_lacks(binaries):
    old = released_binaries("0.1.2")
    rules = 'service.orders.protocol = "http"\nallow.orders = [{ from = ["web", "web@west"] }]\n'
    group = 'sameness_group = { members = ["west", "east"], services = ["*"], failover = ["*"] }'
    with site("west", binaries) as west, site("east", old) as east:
        link(west, east)
        peer(west, east)
        east.apply("shop", rules + 'peer.west.export = ["orders"]')
        west.apply("shop", rules + group)
        deploy_orders(*east.add_hosts(1))
        [web] = west.add_hosts(1)
        web.declare_client("orders")
        wait_until_served(web, "orders", "east")
        west.wait_for_status("upgrade")
