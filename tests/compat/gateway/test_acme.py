"""Three gateways that get their certificates from Pebble."""

import os
import secrets
import signal
import socket
import ssl
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from threading import Event

import pytest

from harness.cluster import instance
from harness.curl import curl, wait_for_status
from harness.forms import by_form
from harness.loopback import ForwardProxy
from harness.pebble import Cdn, Pebble, Relay
from harness.processes import LOOPBACK, free_port

GATEWAYS = ("gw-1", "gw-2", "gw-3")
BINDING_KEY = secrets.token_urlsafe(32)
DNS_01 = 'challenge = "dns-01"\ndns_wait = "0s"\n'


@pytest.fixture(scope="module")
def proxy():
    with ForwardProxy() as proxy:
        yield proxy


@pytest.fixture(scope="module")
def bound(cluster):
    """A CA that requires a binding, and whose DNS server the gateways' command writes to."""
    return Pebble(cluster, "pebble-bound", 86_400, {"kid-1": BINDING_KEY})


@pytest.fixture(scope="module", autouse=True)
def hosts(cluster, application, proxy, bound):
    cluster.apply("shop", '[service.shop]\nprotocol = "http"\n[[allow.shop]]\nfrom = ["edge"]\n')
    cluster.add_host("apps", instance("shop", application))
    settings = f'acme_dns_command = "{bound.write_dns_command()}"\noutbound_proxy = "{proxy.url}"'
    for node in GATEWAYS:
        cluster.add_gateway(node, settings=settings)
    # This site responds once a gateway is registered, from when on orders wait for it.
    site = 'gateway = "edge"\nhosts = ["up.test"]\ntls = false\nto = "shop"\n'
    cluster.apply("up", f"[site.up]\n{site}")
    for node in GATEWAYS:
        wait_for_status(cluster, node, "http://up.test/", 200)


@pytest.fixture(scope="module")
def pebble(cluster):
    return Pebble(cluster, "pebble", 86_400)


def site_policy(name, directory, hosts=None, settings=""):
    return f"""
        [acme.{name}]
        directory = "{directory}"
        accept_terms = true
        {settings}
        [site.{name}]
        gateway = "edge"
        hosts = {hosts or [f"{name}.test"]}
        tls = {{ acme = "{name}" }}
        to = "shop"
        """


def publish(cluster, name, *arguments):
    cluster.apply(name, site_policy(name, *arguments))


def status(cluster, name):
    return next(site for site in cluster.query("sites") if site["name"] == name)


def serial(pebble, node, host):
    """Returns the serial number of the valid certificate that a gateway presents, if any."""
    context = ssl.create_default_context(cafile=pebble.root)
    address = (pebble.cluster.addresses[node], pebble.cluster.https)
    with (
        suppress(OSError),
        socket.create_connection(address, 30) as plain,
        context.wrap_socket(plain, server_hostname=host) as tls,
    ):
        return tls.getpeercert()["serialNumber"]
    return None


def wait_for_certificate(pebble, host, other_than=None, nodes=GATEWAYS):
    def is_everywhere():
        serials = {serial(pebble, node, host) for node in nodes}
        return len(serials) == 1 and serials.isdisjoint({None, other_than})

    pebble.cluster.processes.wait_until(f"{host} has a new certificate", is_everywhere)
    return serial(pebble, nodes[0], host)


@contextmanager
def expect(pebble, orders, certificates):
    before = pebble.counts()
    yield
    assert pebble.counts() == (before[0] + orders, before[1] + certificates)


def wait_for_error(cluster, site, text):
    cluster.processes.wait_until(
        f"the order fails with: {text}", lambda: text in str(status(cluster, site)["last_error"])
    )
    assert text in cluster.mesh("sites", check=False).stdout


@contextmanager
def no_request_fails(cluster, host, *roots):
    """Sends requests with new handshakes to all gateways before, during and after the block."""
    trusted = cluster.processes.write(f"{host}.pem", "".join(root.read_text() for root in roots))
    statuses, stop = {node: Counter() for node in GATEWAYS}, Event()

    def request(node):
        statuses[node][curl(cluster, node, f"https://{host}/", "--cacert", trusted).status] += 1

    def load(node):
        while not stop.wait(0.02):
            request(node)
        request(node)

    with ThreadPoolExecutor(len(GATEWAYS)) as threads:
        list(threads.map(request, GATEWAYS))
        loads = threads.map(load, GATEWAYS)
        try:
            yield
        finally:
            stop.set()
        list(loads)
    assert all(set(counts) == {200} for counts in statuses.values()), statuses


def set_binding_key(cluster, name, key):
    file = cluster.processes.write("binding-key", f"{key}\n")
    cluster.mesh("secret", "set", name, "--for", "edge", "--file", file)
    return f'eab = {{ key_id = "kid-1", secret = "{name}" }}'


def log(cluster, name):
    return (cluster.home / f"{name}.log").read_text()


def lease_holder(cluster, site):
    line = f"ordering a certificate site={site} "
    return next(node for node in GATEWAYS if line in log(cluster, node))


@pytest.mark.parametrize("challenge", ["http-01", "tls-alpn-01"])
def test_three_gateways_place_one_order(cluster, pebble, challenge):
    names = {f"{node}.{challenge}.test": node for node in GATEWAYS}
    for host, node in names.items():
        pebble.resolve(host, node)
    settings = f'challenge = "{challenge}"\nemail = "ops@example.com"'
    with expect(pebble, orders=1, certificates=1):
        publish(cluster, challenge, pebble.directory, list(names), settings)
        assert len({wait_for_certificate(pebble, host) for host in names}) == 1
        for host, node in names.items():
            assert curl(cluster, node, f"https://{host}/", "--cacert", pebble.root).status == 200
            assert (f"http://{host}" in log(cluster, "pebble")) == (challenge == "http-01")
    assert sorted(status(cluster, challenge)["certificate"]["names"]) == list(names)


def test_renewal_on_request_and_for_a_new_host(cluster, pebble):
    names = ["grow.test", "www.grow.test"]
    for host in names:
        pebble.resolve(host, "gw-1")
    with expect(pebble, orders=3, certificates=3):
        publish(cluster, "grow", pebble.directory)
        first = wait_for_certificate(pebble, "grow.test")
        cluster.mesh("site", "renew", "grow")
        wait_for_certificate(pebble, "grow.test", other_than=first)
        publish(cluster, "grow", pebble.directory, names)
        wait_for_certificate(pebble, "www.grow.test")


def test_failed_validation_is_reported_and_backs_off_across_restarts(cluster, processes, pebble):
    with expect(pebble, orders=2, certificates=1):
        publish(cluster, "lost", pebble.directory)
        processes.wait_until(
            "the validation fails",
            lambda: "could not validate lost.test" in str(status(cluster, "lost")["last_error"]),
        )
        retry_at = status(cluster, "lost")["retry_at"]
        processes.kill("gw-1")
        cluster.start_agent("gw-1")
        cluster.mesh("wait")
        assert status(cluster, "lost")["retry_at"] == retry_at
        pebble.resolve("lost.test", "gw-2")
        cluster.mesh("site", "renew", "lost")
        wait_for_certificate(pebble, "lost.test")
    processes.wait_until("the error is gone", lambda: not status(cluster, "lost")["last_error"])


def test_wildcard_with_account_binding_is_issued_and_renewed_under_load(cluster, processes, bound):
    names, settings = ["*.wild.test", "wild.test"], set_binding_key(cluster, "eab", BINDING_KEY)
    with expect(bound, orders=3, certificates=3):
        publish(cluster, "wild", bound.directory, names, DNS_01 + settings)
        issued = wait_for_certificate(bound, "any.wild.test")
        with no_request_fails(cluster, "shop.wild.test", bound.root):
            for _ in range(2):
                cluster.mesh("site", "renew", "wild")
                issued = wait_for_certificate(bound, "wild.test", other_than=issued)
    assert sorted(status(cluster, "wild")["certificate"]["names"]) == names

    def records(action):
        calls = (cluster.home / "pebble-bound-dns-command.calls").read_text().splitlines()
        return {tuple(call.split()[1:]) for call in calls if call.startswith(action)}

    assert {name for name, _ in records("present")} == {"_acme-challenge.wild.test."}
    processes.wait_until(
        "all records are removed", lambda: records("cleanup") == records("present")
    )


def test_wrong_binding_key_is_named_and_can_be_corrected(cluster, bound):
    settings = set_binding_key(cluster, "mistyped", secrets.token_urlsafe(32))
    # Another URL of the same CA, so that no account exists for it yet.
    directory = bound.directory.replace(LOOPBACK, "ca.test")
    publish(cluster, "unbound", directory, None, DNS_01 + settings)
    wait_for_error(cluster, "unbound", "external account binding")
    set_binding_key(cluster, "mistyped", BINDING_KEY)
    cluster.mesh("site", "renew", "unbound")
    wait_for_certificate(bound, "unbound.test")


def test_missing_dns_command_is_named(cluster, processes, pebble):
    gateway = f'gateway.https = "{LOOPBACK}:{free_port()}"'
    cluster.add_host("bare", f'[instance.bare]\nservice = "bare"\n{gateway}')
    policy = site_policy("bare", pebble.directory, ["*.bare.test"], DNS_01)
    cluster.apply("bare", policy.replace('"edge"', '"bare"'))
    wait_for_error(cluster, "bare", "needs acme_dns_command")
    cluster.apply("bare", "")


def test_remote_ca_is_reached_through_the_proxy(cluster, pebble, proxy):
    """Only the proxy can resolve ca.test."""
    pebble.resolve("far.test", "gw-1")
    publish(cluster, "far", pebble.directory.replace(LOOPBACK, "ca.test"))
    wait_for_certificate(pebble, "far.test")
    assert proxy.requests == {("ca.test", None)}


def test_one_bad_name_does_not_stop_the_others(cluster, processes, pebble):
    pebble.resolve("good.test", "gw-1")
    publish(cluster, "mixed", pebble.directory, ["bad.test", "good.test"])
    wait_for_certificate(pebble, "good.test")
    wait_for_error(cluster, "mixed", "could not validate bad.test")
    pebble.resolve("bad.test", "gw-2")
    cluster.mesh("site", "renew", "mixed")
    wait_for_certificate(pebble, "bad.test")
    processes.wait_until("the error is gone", lambda: not status(cluster, "mixed")["last_error"])


def test_http_01_is_answered_over_https_and_before_the_login(cluster, pebble):
    policy = site_policy("cached", pebble.directory, None, 'challenge = "http-01"')
    login = 'login = { issuer = "corp", client = "cached" }'
    policy = f'issuer.corp.url = "https://{LOOPBACK}:{free_port()}"{policy}{login}'
    cluster.set_certificate("origin", "cached.test")
    cluster.apply("cached", policy.replace('acme = "cached"', 'secret = "origin"'))
    with Cdn(cluster, "gw-2") as cdn:
        pebble.resolve("cached.test", "cdn")
        cluster.apply("cached", policy)
        wait_for_certificate(pebble, "cached.test")
        assert set(cdn.statuses) == {200}
    cluster.apply("cached", "")


def test_switch_from_a_secret_and_a_rename_fail_no_handshake(cluster, pebble):
    host, issued = "moving.test", None
    cluster.set_certificate("bought", host)
    policy = site_policy("before", pebble.directory, [host])
    cluster.apply("moving", policy.replace('acme = "before"', 'secret = "bought"'))
    with no_request_fails(cluster, host, cluster.authority.certificate, pebble.root):
        for name, ca in (("before", LOOPBACK), ("after", "ca.test")):
            # Each first order fails, so that the earlier certificate is needed for a while.
            # Another URL of the CA gives an account that has not validated the name yet.
            pebble.resolve(host, "apps")
            renamed = policy.replace("site.before", f"site.{name}").replace(LOOPBACK, ca)
            cluster.apply("moving", renamed)
            wait_for_error(cluster, name, f"could not validate {host}")
            pebble.resolve(host, "gw-1")
            cluster.mesh("site", "renew", name)
            issued = wait_for_certificate(pebble, host, other_than=issued)


@pytest.mark.slow
def test_name_that_goes_stale_does_not_let_the_others_expire(cluster, processes):
    pebble, names = Pebble(cluster, "pebble-stale", 90), ["kept.test", "stale.test"]
    for host in names:
        pebble.resolve(host, "gw-1")
    publish(cluster, "stale", pebble.directory, names)
    first = wait_for_certificate(pebble, "stale.test")
    pebble.resolve("stale.test", "apps")
    with no_request_fails(cluster, "kept.test", pebble.root):
        processes.wait_until(
            "it is renewed without the stale name",
            lambda: status(cluster, "stale")["certificate"]["names"] == ["kept.test"],
            seconds=240,
        )
        wait_for_certificate(pebble, "kept.test", other_than=first)
    wait_for_error(cluster, "stale", "could not validate stale.test")
    cluster.apply("stale", "")


@pytest.mark.slow
def test_validation_waits_for_a_lagging_gateway(cluster, processes, pebble):
    pebble.resolve("lag.test", "gw-3")
    policy = processes.write("policy/lag.toml", site_policy("lag", pebble.directory))
    before = pebble.counts()
    with expect(pebble, orders=1, certificates=1):
        os.kill(processes.pid("gw-3"), signal.SIGSTOP)
        try:
            cluster.mesh("apply", "--force", policy)
            processes.wait_until("the order is placed", lambda: pebble.counts() != before)
            time.sleep(1)
            assert "http://lag.test" not in log(cluster, "pebble")
        finally:
            os.kill(processes.pid("gw-3"), signal.SIGCONT)
        wait_for_certificate(pebble, "lag.test")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "path"), [("early", "/authZ"), ("late", "/finalize-order")])
def test_order_is_resumed_when_the_lease_holder_is_killed(cluster, processes, pebble, name, path):
    host = f"{name}.test"
    if name == "late":
        pebble.resolve(host, "gw-1")
    with Relay(pebble) as relay, expect(pebble, orders=1, certificates=1):
        relay.withheld_path = path
        publish(cluster, name, relay.directory)
        processes.wait_until("the order is under way", relay.withholding.is_set)
        holder = lease_holder(cluster, name)
        processes.kill(holder)
        survivors = [node for node in GATEWAYS if node != holder]
        pebble.resolve(host, survivors[0])
        issued = wait_for_certificate(pebble, host, nodes=survivors)
        cluster.start_agent(holder)
        assert wait_for_certificate(pebble, host) == issued


@pytest.mark.slow
def test_renewal_information_brings_the_renewal_forward(cluster, processes):
    pebble = Pebble(cluster, "pebble-ari", 600)
    pebble.resolve("ari.test", "gw-1")
    with Relay(pebble) as relay:
        relay.renews_first_certificate = True
        publish(cluster, "ari", relay.directory)
        processes.wait_until("it is renewed", lambda: len(set(relay.certificate_ids)) == 2)
        wait_for_certificate(pebble, "ari.test")
        assert pebble.counts()[1] == 2


@pytest.mark.slow
def test_renewal_under_load_fails_no_request(cluster, processes):
    pebble = Pebble(cluster, "pebble-short", 45)
    pebble.resolve("busy.test", "gw-2")
    publish(cluster, "busy", pebble.directory)
    serials = {wait_for_certificate(pebble, "busy.test")}

    # Both last 70 seconds, in which the certificate is renewed twice.
    requests, rate = by_form((1400, 5), (7000, 25))

    def load(node):
        target = f"--connect-to={cluster.addresses[node]}:{cluster.https}"
        flags = (f"-n{requests}", "-c4", f"--rps={rate}")
        return processes.run("h2load", target, *flags, "https://busy.test/")

    with ThreadPoolExecutor() as threads:
        loads = [threads.submit(load, node) for node in GATEWAYS]
        while not all(one.done() for one in loads):
            serials.update(serial(pebble, node, "busy.test") for node in GATEWAYS)
            time.sleep(0.1)
    assert all(f"{requests} 2xx" in one.result().stdout for one in loads)
    assert None not in serials
    assert len(serials) >= 3


def test_new_directory_then_restart_without_servers_and_ca(cluster, processes, pebble):
    other = Pebble(cluster, "pebble-other", 86_400)
    for authority in (pebble, other):
        authority.resolve("alone.test", "gw-1")
        publish(cluster, "alone", authority.directory)
        issued = wait_for_certificate(authority, "alone.test")
    for name in ("meshd", other.name):
        processes.kill(name)
    processes.stop("gw-1")
    cluster.start_agent("gw-1")
    wait_for_status(cluster, "gw-1", "https://alone.test/", 200, "--cacert", other.root)
    assert serial(other, "gw-1", "alone.test") == issued
    cluster.start_server()
    cluster.wait_for_agents()


@pytest.mark.slow
@pytest.mark.usefixtures("service_manager")
def test_order_is_resumed_after_a_hot_restart(cluster, processes, pebble):
    for node in GATEWAYS:
        processes.stop(node)
        cluster.start_agent(node)
        wait_for_status(cluster, node, "http://up.test/", 200)
    pebble.resolve("reload.test", "gw-1")
    with Relay(pebble) as relay, expect(pebble, orders=1, certificates=1):
        relay.withheld_path = "/finalize-order"
        publish(cluster, "reload", relay.directory)
        processes.wait_until("the order is under way", relay.withholding.is_set)
        holder = lease_holder(cluster, "reload")
        processes.expect_successor(holder)
        cluster.mesh("agent", "reload", "--socket", cluster.home / holder / "agent.sock")
        wait_for_certificate(pebble, "reload.test")
