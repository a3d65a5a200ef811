"""Three gateways that get their certificates from Pebble."""

import os
import signal
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from harness.cluster import instance
from harness.curl import curl, wait_for_status
from harness.pebble import Pebble, Relay

GATEWAYS = ("gw-1", "gw-2", "gw-3")


@pytest.fixture(scope="module", autouse=True)
def hosts(cluster, application):
    cluster.apply("shop", '[service.shop]\nprotocol = "http"\n[[allow.shop]]\nfrom = ["edge"]\n')
    cluster.add_host("apps", instance("shop", application))
    for node in GATEWAYS:
        cluster.add_gateway(node)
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

    def load(node):
        target = f"--connect-to={cluster.addresses[node]}:{cluster.https}"
        return processes.run("h2load", target, "-n7000", "-c4", "--rps=25", "https://busy.test/")

    with ThreadPoolExecutor() as threads:
        loads = [threads.submit(load, node) for node in GATEWAYS]
        while not all(one.done() for one in loads):
            serials.update(serial(pebble, node, "busy.test") for node in GATEWAYS)
            time.sleep(0.1)
    assert all("7000 2xx" in one.result().stdout for one in loads)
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
