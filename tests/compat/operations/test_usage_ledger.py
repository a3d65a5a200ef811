"""The ledger equals the applications' own counts through failures, or declares a gap."""

import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from harness.cluster import Cluster
from harness.forms import by_form
from harness.load import Load
from harness.processes import Processes
from harness.usage import BulkLoad, MeteredShop, avoid_midnight, metered, total

MANY_REQUESTS = int(os.environ.get("MESH_USAGE_REQUESTS", by_form(10_000, 1_000_000)))


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.fixture
def processes(tmp_path_factory):
    with Processes(tmp_path_factory.mktemp("ledger")) as processes:
        yield processes


@pytest.fixture
def cluster(processes, binaries):
    return Cluster(processes, binaries)


def serve(processes, load, count):
    """Waits for `count` more successful requests."""
    goal = load.statuses[200] + count
    while (done := load.statuses[200]) < goal:
        processes.wait_until("requests succeed", lambda done=done: load.statuses[200] > done)


@contextmanager
def partitioned(cluster):
    """Drops all packets between the agents and the servers, which keep their quorum."""
    routes = cluster.processes.run("ip", "route").stdout
    assert not routes, "needs the network namespace of tests/compat/run"
    ports = ", ".join(map(str, cluster.servers.values()))
    cluster.processes.run(
        "nft",
        "table ip partition { chain input { type filter hook input priority 0; "
        f"tcp sport {{ {ports} }} drop; tcp dport {{ {ports} }} drop; }}; }}",
    )
    try:
        yield
    finally:
        cluster.processes.run("nft", "delete table ip partition")


@pytest.mark.parametrize(
    ("requests", "rate"), [(1_000, 200), slow(MANY_REQUESTS, by_form(1_000, 5_000))]
)
def test_totals_are_exact_through_failures(processes, binaries, service_manager, requests, rate):
    cluster = Cluster(processes, binaries, servers=3)
    shop, backup, phase = MeteredShop(cluster, 3), cluster.home / "backup", requests // 5
    with BulkLoad(shop.port, rate) as load:
        serve(processes, load, phase)
        processes.wait_until("the ledger has usage", lambda: total(cluster) > 0)
        cluster.mesh("snapshot", "save", backup)
        processes.expect_successor("app-0")
        cluster.mesh("agent", "reload", "--socket", cluster.home / "app-0/agent.sock")
        processes.stop("app-1")
        cluster.start_agent("app-1")
        serve(processes, load, phase)
        leader = cluster.leader()
        processes.kill(leader)
        serve(processes, load, phase)
        cluster.start_server(leader)
        with partitioned(cluster):
            assert total(cluster, "--timeout", "1s") == -1
            serve(processes, load, phase)
            processes.stop("app-2")
            cluster.start_agent("app-2")
        processes.wait_until("the servers are back", lambda: total(cluster) > 0)
        cluster.mesh("snapshot", "restore", "--yes", backup)
        serve(processes, load, phase)
    shop.assert_exact()

    for name in cluster.servers:
        processes.kill(name)
    (cluster.home / "server").rename(cluster.home / "lost")
    cluster.mesh(
        *("server", "recover", "--yes", "--backup", backup, "--epoch", 5),
        *("--config", cluster.home / "meshd.toml"),
    )
    cluster.start_server()
    shop.assert_exact("recovery")
    processes.wait_until(
        "all records verify", lambda: cluster.mesh("usage", "verify", check=False).returncode == 0
    )


@pytest.mark.parametrize("kills", [2, slow(by_form(4, 20))])
def test_kills_never_overcount_and_lose_only_within_gaps(cluster, processes, kills):
    shop, connections, killed_at = MeteredShop(cluster, 1), 2, []
    with Load(shop.port, 200, connections=connections) as load:
        for number in range(kills):
            serve(processes, load, 250 + 13 * number)
            processes.kill("app-0")
            killed_at.append(time.time() * 1000)
            cluster.start_agent("app-0")
        serve(processes, load, 50)
    processes.stop("app-0")
    cluster.start_agent("app-0")

    def are_declared():
        gaps = [gap for gap in shop.gaps() if gap["cause"] == "unclean_stop"]
        return all(any(gap["from"] <= at <= gap["to"] for gap in gaps) for at in killed_at)

    # A kill during a seal extends its gap by one record, which can join it to the previous gap.
    processes.wait_until("each kill is declared", are_declared)
    arrivals = shop.arrivals()
    in_gaps = [[at for at in arrivals if gap["from"] <= at <= gap["to"]] for gap in shop.gaps()]
    # A request that was in flight when a gap began reached the application before it.
    least = len(arrivals) - sum(map(len, in_gaps)) - connections * kills
    processes.wait_until("all other requests are counted", lambda: total(cluster) >= least)
    print(f"lost {len(arrivals) - total(cluster)} of {len(arrivals)}", list(map(len, in_gaps)))
    assert total(cluster) <= len(arrivals)


def test_hedges_count_as_retries(cluster, processes):
    shop, calls = MeteredShop(cluster, 2), 1
    hedged = 'protocol = "http"\nhedge = { after = "50ms" }'
    cluster.apply("orders", metered("orders", settings=hedged))

    def is_hedged():
        nonlocal calls
        assert shop.web.call("orders", "/slow").status == 200
        calls += 1
        return len(shop.arrivals()) > calls

    processes.wait_until("a request is hedged", is_hedged)
    shop.assert_exact()
    assert total(cluster, "--key", "status=2xx", columns="requests") == calls


def test_verify_finds_changed_missing_and_reordered_records(cluster, processes):
    shop = MeteredShop(cluster, 1)
    shop.assert_exact()
    shop.web.call("orders")
    shop.assert_exact()
    processes.stop("app-0")
    [file] = (cluster.home / "app-0/data/usage").glob("*.records")
    cluster.start_agent("app-0")
    processes.wait_until("it verifies", lambda: not cluster.query("usage", "verify")["problems"])
    first, second, third, *rest = file.read_text().splitlines(keepends=True)
    for lines, message in [
        ([first, second.replace("web", "wob"), third, *rest], "record 2 was changed"),
        ([first, third, *rest], "record 2 is missing"),
        ([first, third, second, *rest], "record 2 is out of order"),
        ([first], "record 2 is missing"),
    ]:
        file.write_text("".join(lines))
        done = cluster.mesh("usage", "verify", check=False)
        assert (done.returncode, message in done.stdout) == (1, True), done.stdout
    file.unlink()
    assert "the file is missing" in cluster.mesh("usage", "verify", check=False).stdout
    shop.assert_exact()


@pytest.mark.skipif(os.geteuid() != 0, reason="mesh leave needs root")
def test_host_that_leaves_hands_in_its_usage(cluster):
    shop = MeteredShop(cluster, 1)
    shop.web.call("orders")
    cluster.mesh("leave", "--yes", "--keep-agent", "--socket", cluster.home / "app-0/agent.sock")
    shop.assert_exact()


def test_full_disk_stops_no_traffic_and_is_reported(cluster, processes, request):
    disk = cluster.home / "app-0/data/usage"
    disk.mkdir(parents=True)
    disk.parent.chmod(0o700)
    if processes.run(
        "mount", "-t", "tmpfs", "-o", "size=64k", "none", disk, check=False
    ).returncode:
        pytest.skip("needs the right to mount a file system")
    request.addfinalizer(lambda: processes.run("umount", "--lazy", disk))
    shop = MeteredShop(cluster, 1, 'key = ["header:x-tenant"]')
    with pytest.raises(OSError, match="No space"):
        (disk / "filler").write_bytes(bytes(1 << 20))
    for tenant in range(100):
        assert shop.web.call("orders", headers={"x-tenant": f"{tenant:0100}"}).status == 200
    processes.wait_until("it is an event", lambda: "No space" in cluster.mesh("events").stdout)
    assert "cannot write its journal" in cluster.mesh("usage").stderr
    assert "app-0 keeps usage only in memory" in cluster.mesh("status", check=False).stdout
    token = (cluster.home / "admin.token").read_text().strip()
    url = f"https://{processes.env['MESH_ADDR']}/v1/metrics"
    metrics = processes.run("curl", "--insecure", "--oauth2-bearer", token, url).stdout
    assert 'meshd_traffic_problems{kind="metering_failing"} 1' in metrics
    assert shop.web.call("orders").status == 200
    (disk / "filler").unlink()
    shop.assert_exact()
    assert "only in memory" not in cluster.mesh("status", check=False).stdout
    cluster.mesh("usage", "verify")


@pytest.mark.parametrize(
    ("limit", "rate", "most"),
    [(900, 150, 1_790), slow(*by_form((6_000, 300, 7_800), (100_000, 1_000, 102_000)))],
)
def test_hosts_share_one_quota(cluster, processes, limit, rate, most):
    avoid_midnight(limit // 100 + 60)
    shop = MeteredShop(cluster, 3, f'[[quota.orders]]\nname = "q"\nrequests = "{limit}/day"')
    with Load(shop.port, rate, connections=24) as load:
        started = time.monotonic()
        serve(processes, load, limit * 9 // 10)
        achieved = load.statuses[200] / (time.monotonic() - started)
        processes.wait_until(
            "the quota is exhausted, or clearly not enforced",
            lambda: load.statuses[429] >= 3 * rate or load.statuses.total() >= 4 * limit,
            seconds=600,
        )
    print(f"admitted {len(shop.arrivals())} of {limit} at {achieved:.0f} requests/s")
    assert limit <= len(shop.arrivals()) <= most


@pytest.mark.slow
def test_invented_tenants_keep_memory_and_disk_bounded(cluster, processes):
    """Goes past the limit of 50,000 rows. Unit tests take the same tables to a million."""
    avoid_midnight(by_form(480, 900))
    key = 'key = ["header:x-tenant"]\n'
    quota = f'[[quota.orders]]\nname = "q"\nrequests = "2000000/day"\n{key}'
    shop = MeteredShop(cluster, 1, key + quota)

    def flood(first):
        with closing(shop.web.connect("orders")) as connection:
            for tenant in range(first, by_form(51_000, 60_000), 32):
                connection.request("GET", "/", headers={"x-tenant": f"tenant-{tenant}"})
                assert connection.getresponse().read() == b"hello"

    with ThreadPoolExecutor(32) as pool:
        list(pool.map(flood, range(32)))
    shop.assert_exact()
    for name in ("app-0", "meshd"):
        status = Path(f"/proc/{processes.pid(name)}/status").read_text()
        [kib] = re.findall(r"RssAnon:\s*(\d+)", status)
        print(f"{name} uses {kib} KiB")
        assert int(kib) < 256 << 10
    files = (cluster.home / "app-0/data/usage").glob("*.records")
    assert sum(file.stat().st_size for file in files) < 256 << 20
    assert len(cluster.query("usage", "--timeout", "60s")["rows"]) == 50_001
    cluster.mesh("usage", "verify", "--timeout", "60s")
