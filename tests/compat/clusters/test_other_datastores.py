"""etcd, MongoDB, RabbitMQ, MariaDB and memcached, with their default addressing."""

import json
import time
from pathlib import Path

import pymongo
import pytest
from pymemcache.client.hash import HashClient

from harness.hosts import DATABASE
from harness.processes import is_listening

pytestmark = pytest.mark.slow


def test_etcd_forms_with_peer_tls_and_a_health_check(mesh):
    *members, client = mesh.add_hosts(4)
    etcd, etcdctl = (mesh.conda_program(name) for name in ("etcd", "etcdctl"))
    mesh.allow("etcd", ["etcd", "web"], "clustered = true")
    check = 'check = [{ http = "/health", interval = "1s" }]'
    for member in members:
        member.declare_member("etcd", f"port = 2379\nmember_ports = [2380]\n{check}")
    client.declare_client("etcd")
    peers = ",".join(f"{member.name}=https://{member.address}:2380" for member in members)
    key = ("-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
    ca = members[0].files / "ca"
    members[0].run("openssl", "req", *key, "-subj", "/CN=ca", "-keyout", f"{ca}.key", "-out", ca)
    for member in members:
        # etcd admits a peer only from an address that its certificate names.
        member.run(
            *(
                "openssl",
                "req",
                *key,
                "-subj",
                f"/CN={member.name}",
                "-keyout",
                "key",
                "-out",
                "cert",
            ),
            *("-CA", ca, "-CAkey", f"{ca}.key", "-addext", f"subjectAltName=IP:{member.address}"),
        )
        member.start(
            *("etcd", etcd, "--name", member.name, "--initial-cluster", peers),
            *("--listen-peer-urls", "https://0.0.0.0:2380", "--peer-client-cert-auth"),
            *("--initial-advertise-peer-urls", f"https://{member.address}:2380"),
            *("--peer-cert-file", "cert", "--peer-key-file", "key", "--peer-trusted-ca-file", ca),
            *("--listen-client-urls", "http://0.0.0.0:2379"),
            *("--advertise-client-urls", f"http://{member.address}:2379"),
        )
    mesh.wait_for_healthy("etcd", 3)
    assert client.output(etcdctl, "--endpoints", "etcd.mesh:2379", "put", "key", "value") == "OK"
    status = client.output(
        etcdctl, "--endpoints", "h1:2379", "endpoint", "status", "--cluster", "-w", "json"
    )
    assert len({one["Status"]["header"]["member_id"] for one in json.loads(status)}) == 3
    assert not any("does not match" in member.log("etcd") for member in members)


def test_mongodb_accepts_writes_on_all_members_around_a_step_down(mesh):
    *members, client = mesh.add_hosts(4)
    mongod = mesh.conda_program("mongod")
    mesh.allow("mongo", ["mongo", "web"], "clustered = true")
    for member in members:
        member.start(
            "mongod",
            mongod,
            "--dbpath",
            ".",
            "--replSet",
            "rs",
            "--bind_ip_all",
            "--nounixsocket",
            port=27017,
        )
        member.declare_member("mongo", "port = 27017")
    client.declare_client("mongo")
    mesh.wait_for_healthy("mongo", 3)
    config = {
        "_id": "rs",
        "members": [{"_id": n, "host": one.name} for n, one in enumerate(members)],
    }
    with client.as_client():
        with pymongo.MongoClient("h1", directConnection=True) as first:
            first.admin.command("replSetInitiate", config)
        uri = (
            "mongodb://h1,h2,h3/?replicaSet=rs&w=3&wtimeoutMS=60000&serverSelectionTimeoutMS=90000"
        )
        with pymongo.MongoClient(uri) as replica_set:
            replica_set.shop.orders.insert_one({})
            before = replica_set.primary
            replica_set.admin.command("replSetStepDown", 60)
            replica_set.shop.orders.insert_one({})
            assert replica_set.primary != before
            assert replica_set.shop.orders.count_documents({}) == 2


@pytest.mark.leaf_ttl("100s")
def test_rabbitmq_has_no_partition(mesh):
    members = first, second = mesh.add_hosts(2)
    programs = Path("/usr/lib/rabbitmq/bin")
    mesh.allow("mq", ["mq"], "clustered = true")
    for member in members:
        member.declare_member("mq", "port = 5672\nmember_ports = [4369, 25672]")
        member.write(".erlang.cookie", "shared").chmod(0o400)
        paths = [
            f"RABBITMQ_{key}={member.files}/{key}"
            for key in ("MNESIA_BASE", "LOG_BASE", "ENABLED_PLUGINS_FILE")
        ]
        member.start("epmd", "epmd", port=4369)
        member.start("mq", *paths, programs / "rabbitmq-server")
    # On a busy machine, a broker takes over a minute to boot.
    mesh.processes.wait_until(
        "both brokers listen", lambda: all(is_listening(5672, host.pid) for host in members), 300
    )
    control = programs / "rabbitmqctl"
    for step in (["await_startup"], ["stop_app"], ["join_cluster", "rabbit@h1"], ["start_app"]):
        second.run(control, *step)
    mesh.disturb(first, second, lifetime=100)
    for member in members:
        status = json.loads(member.run(control, "cluster_status", "--formatter", "json").stdout)
        assert sorted(status["running_nodes"]) == ["rabbit@h1", "rabbit@h2"]
        assert not status["partitions"]


def test_mariadb_grants_by_address_and_ignores_probes(mesh):
    server, client = mesh.add_hosts(2)
    paths = ("--no-defaults", f"--datadir={server.files}/data")
    server.run("mariadb-install-db", *paths, "--skip-test-db")
    users = "create user adm@localhost, adm@'127.0.0.1', app@'10.77.0.2';\n"
    options = (f"--socket={server.files}/socket", f"--init-file={server.write('users.sql', users)}")
    server.start("mariadb", "mariadbd", *paths, *options, "--max-connect-errors=20", port=3306)
    mesh.allow("sql", ["web"], "preserve_source_address = true")
    keys = (
        f'port = 3306\naddress = "{server.address}"\ncheck = [{{ tcp = true, interval = "100ms" }}]'
    )
    server.declare_member("sql", keys)
    client.declare_client("sql")
    mesh.wait_for_healthy("sql", 1)
    time.sleep(25)

    def login(host, user, target="sql.mesh"):
        return host.output(
            "mariadb", "--no-defaults", "-h", target, "-u", user, "-Ne", "select current_user()"
        )

    assert login(client, "app") == "app@10.77.0.2"
    assert "Access denied" in login(client, "adm")
    query = (
        "mariadb",
        "--no-defaults",
        "-S",
        "socket",
        "-u",
        "adm",
        "-Ne",
        "show status like 'Aborted_connects'",
    )
    assert int(server.output(*query, user=DATABASE).split()[1]) < 20


def test_memcached_shards_find_every_key(mesh):
    *members, client = mesh.add_hosts(4)
    mesh.allow("cache", ["web"], "clustered = true")
    for member in members:
        member.start("memcached", "memcached", port=11211)
        member.declare_member("cache", "port = 11211")
    client.declare_client("cache")
    mesh.wait_for_healthy("cache", 3)
    shards, values = (
        [(member.name, 11211) for member in members],
        {f"key-{n}": b"x" for n in range(300)},
    )
    with client.as_client():
        assert HashClient(shards).set_many(values, noreply=False) == []
        for _ in range(5):
            assert HashClient(shards).get_many(values) == values
