"""The Kubernetes source against a real API server."""

import os
import signal

import pytest

from harness.kubernetes import SLICES, Kubernetes
from harness.sources import A, B, C, SourceLab


@pytest.fixture(scope="module")
def kube(processes, cluster):
    return Kubernetes(processes, cluster.authority)


@pytest.fixture(scope="module")
def lab(processes, cluster, kube):
    token = processes.write("kube.token", kube.create_account("first") + "\n")
    services = ["billing", "rotated", "restarted", "expired"]
    return SourceLab(cluster, services, type="kubernetes", url=kube.url, token_file=token)


def pod(address, **conditions):
    return {"addresses": [address], "conditions": conditions, "zone": "rack-1"}


def publish(lab, kube, service, *addresses):
    kube.put_slice(service, 0, lab.port, *map(pod, addresses))
    lab.declare(service, f'service = "default/{service}", port = "http"')


def test_traffic_follows_slices_and_readiness(lab, kube):
    publish(lab, kube, "billing", A)
    lab.wait_for_traffic("billing", A)
    with lab.without_failures("billing"):
        kube.put_slice("billing", 1, lab.port, pod(B), pod(C, ready=False))
        lab.wait_for_traffic("billing", A, B)
        kube.put_slice("billing", 0, lab.port, pod(A, ready=False, serving=True, terminating=True))
        lab.wait_for_traffic("billing", B)
        kube.request("DELETE", f"{SLICES}/billing-1")
        lab.wait_for_traffic("billing", A)
    last = {"host": f"{A}:{lab.port}", "backup": True, "weight": 1, "zone": "rack-1"}
    assert lab.status("billing")["endpoints"] == [last]
    assert not lab.logged_errors("billing")


def test_all_pages_are_listed_with_a_client_certificate(lab, kube, cluster):
    for number in range(1, 61):
        kube.put_slice("paged", number, lab.port, pod(f"192.0.2.{number}"))
    cert, key = cluster.authority.issue("reader")
    lab.add_reader("sync-2", "mutual", type="kubernetes", url=kube.url, cert=cert, key=key)
    lab.declare("paged", f'service = "default/paged", port = {lab.port}', "mutual")
    assert len(lab.wait_for_state("paged", "synced")["endpoints"]) == 60

    lab.declare("paged", 'service = "default/paged"', "mutual")
    status = lab.wait_for_state(
        "paged", "failing", 'port must be one of ["metrics" (TCP 9), "http"'
    )
    assert len(status["endpoints"]) == 60


def test_rotated_token_is_read(lab, kube, processes):
    processes.write("kube.token", "expired")
    publish(lab, kube, "rotated", A)
    lab.wait_for_state("rotated", "failing", "401 Unauthorized")
    processes.write("kube.token", kube.create_account("second"))
    lab.wait_for_traffic("rotated", A)


def test_restarts_remove_nothing(lab, kube, processes):
    publish(lab, kube, "restarted", A, B)
    lab.wait_for_traffic("restarted", A, B)
    with lab.without_failures("restarted"):
        processes.kill("kube-apiserver")
        lab.check_outage("restarted", A, B)
        kube.start()
        assert len(lab.wait_for_state("restarted", "synced")["endpoints"]) == 2
        kube.put_slice("restarted", 0, lab.port, pod(C))
        lab.wait_for_traffic("restarted", C)


@pytest.mark.slow
def test_expired_watch_lists_again(lab, kube, processes):
    """A restarted API server has no events from before its start."""
    publish(lab, kube, "expired", A)
    lab.wait_for_traffic("expired", A)
    os.kill(processes.pid("sync"), signal.SIGSTOP)
    kube.put_slice("unrelated", 0, lab.port, pod(A))
    processes.stop("kube-apiserver")
    kube.start()
    kube.put_slice("expired", 0, lab.port, pod(B))
    os.kill(processes.pid("sync"), signal.SIGCONT)
    lab.wait_for_traffic("expired", B)
    assert not [line for line in lab.logged_errors("expired") if "with 410" in line]
