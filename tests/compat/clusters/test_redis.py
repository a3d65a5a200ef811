"""Redis Cluster, Sentinel and a primary behind one name, without announce settings."""

import time
from itertools import pairwise

import pytest
import redis


def start_redis(host, *options):
    host.start("redis", "redis-server", "--protected-mode", "no", "--save", "", *options, port=6379)


@pytest.mark.slow
def test_cluster_forms_and_redirects(mesh):
    *members, client = mesh.add_hosts(4)
    mesh.allow("redis", ["redis", "web"], "clustered = true")
    for member in members:
        start_redis(member, "--cluster-enabled", "yes")
        member.declare_member("redis", "port = 6379\nmember_ports = [16379]")
    client.declare_client("redis")
    mesh.wait_for_healthy("redis", 3)
    addresses = [f"{member.address}:6379" for member in members]
    members[0].run("redis-cli", "--cluster", "create", *addresses, "--cluster-yes")
    for member in members:
        info = ("redis-cli", "-h", member.name, "cluster", "info")
        mesh.processes.wait_until("it is ready", lambda: "state:ok" in client.output(*info))  # noqa: B023
    with client.as_client():
        cluster = redis.RedisCluster("redis.mesh", 6379)
        for number in range(100):
            cluster.set(f"key-{number}", number)
        assert [int(cluster.get(f"key-{number}")) for number in range(100)] == list(range(100))
        assert sorted(node.name for node in cluster.get_nodes()) == addresses


@pytest.mark.slow
def test_sentinel_replaces_only_a_stopped_primary(mesh):
    *members, client = mesh.add_hosts(4)
    primary = members[0]
    mesh.allow("redis", ["redis", "web"], "clustered = true")
    for member in members:
        start_redis(member, *(() if member is primary else ("--replicaof", primary.address, 6379)))
        member.declare_member("redis", "port = 6379\nports = [26379]")
    client.declare_client("redis")
    mesh.wait_for_healthy("redis", 3)
    settings = f"""
        sentinel monitor main {primary.address} 6379 2
        sentinel down-after-milliseconds main 4000
        sentinel failover-timeout main 10000
        """
    for member in members:
        config = member.write("sentinel.conf", settings)
        member.start("sentinel", "redis-server", config, "--sentinel", port=26379)

    def known(kind):
        listed = client.output(
            "redis-cli", "-h", "h2", "-p", 26379, "sentinel", kind, "main"
        ).split()
        return {value for key, value in pairwise(listed) if key == "ip"}

    wait_until = mesh.processes.wait_until
    wait_until("it knows the replicas", lambda: known("replicas") == {"10.77.0.2", "10.77.0.3"})
    wait_until("it knows the others", lambda: known("sentinels") == {"10.77.0.1", "10.77.0.3"})
    # Sentinel reconfigures an instance that it takes for a misconfigured replica after 8 seconds.
    time.sleep(12)
    assert known("master") == {primary.address}
    assert client.output("redis-cli", "-h", "h1", "set", "key", "before") == "OK"
    wait_until(
        "it is replicated",
        lambda: all(
            client.output("redis-cli", "-h", name, "get", "key") == "before"
            for name in ("h2", "h3")
        ),
    )

    primary.kill("redis")
    wait_until("another is the primary", lambda: known("master") != {primary.address}, 120)
    with client.as_client():
        sentinel = redis.Sentinel([(member.name, 26379) for member in members[1:2]])
        assert sentinel.master_for("main").getset("key", "after") == b"before"


def test_client_leaves_a_demoted_primary(mesh):
    first, second, client = mesh.add_hosts(3)
    mesh.allow("redis", ["web"], 'on_unhealthy = "close"')
    is_primary = '["/bin/sh", "-c", "redis-cli role | grep -qx master"]'
    for host in (first, second):
        start_redis(host)
    second.run("redis-cli", "replicaof", "127.0.0.1", 1)
    for host in (first, second):
        host.declare(
            "redis", f'port = 6379\ncheck = [{{ exec = {is_primary}, interval = "500ms" }}]'
        )
    client.declare_client("redis")
    mesh.wait_for_healthy("redis", 1)
    with client.as_client():
        connection = redis.Redis("redis.mesh", single_connection_client=True)
        connection.set("key", "first")
    first.run("redis-cli", "replicaof", "127.0.0.1", 1)
    second.run("redis-cli", "replicaof", "no", "one")

    def writes():
        try:
            with client.as_client():
                return connection.set("key", "second")
        except (redis.ReadOnlyError, redis.ConnectionError):
            return False

    mesh.processes.wait_until("the client can write again", writes)
    assert second.output("redis-cli", "get", "key") == "second"
    mesh.wait_for_status("(unhealthy)")
