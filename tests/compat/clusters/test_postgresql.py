"""PostgreSQL with initdb's own rules for loopback, a standby, and libpq's list of hosts."""

import pytest

from harness.hosts import CLIENT
from harness.postgresql import LOGIN, PROGRAMS, create_database, sql, start_postgresql


def test_remote_caller_is_not_trusted_as_local(mesh):
    server, client = mesh.add_hosts(2)
    create_database(server)
    mesh.allow("db", ["web"])
    server.declare("db", 'port = 5432\nplaintext = "strict"')
    client.declare_client("db")
    mesh.wait_for_healthy("db", 1)
    doctor = (mesh.cli, "doctor", "agent", "--agent-config", server.home / "agent.toml")
    assert sql(client, "host=db.mesh", "select inet_client_addr()") == "127.0.0.1"
    assert "preserve_source_address" in server.output(*doctor, user=0)

    mesh.allow("db", ["web"], "preserve_source_address = true")
    assert "no password supplied" in sql(client, "host=db.mesh", "select 1")
    assert (
        sql(client, "host=db.mesh password=secret", "select inet_client_addr()") == client.address
    )
    assert "preserve_source_address" not in server.output(*doctor, user=0)


@pytest.mark.slow
def test_libpq_reaches_a_promoted_standby(mesh):
    primary, standby, client = mesh.add_hosts(3)
    create_database(primary)
    mesh.allow("db", ["db", "web"], "clustered = true")
    for member in (primary, standby):
        member.declare_member("db", 'port = 5432\ncheck = [{ tcp = true, interval = "500ms" }]')
    client.declare_client("db")
    mesh.wait_for_healthy("db", 1)
    standby.run(
        PROGRAMS / "pg_basebackup",
        "-NRc",
        "fast",
        "-D",
        "pg",
        "-d",
        "host=h1 user=admin password=secret",
    )
    start_postgresql(standby)
    writer = "host=h1,h2 password=secret target_session_attrs=read-write"
    assert sql(client, writer, "create table kept as select 7") == "SELECT 1"
    wait_until = mesh.processes.wait_until
    wait_until(
        "it is replicated", lambda: sql(client, "host=h2 password=secret", "table kept") == "7"
    )
    assert sql(client, writer, "select client_addr from pg_stat_replication") == standby.address

    primary.run(PROGRAMS / "pg_ctl", "-D", "pg", "stop", "-m", "immediate", "-W")
    primary.kill("postgres")
    standby.run(PROGRAMS / "pg_ctl", "-D", "pg", "promote")
    wait_until("h1 is refused", lambda: "Connection refused" in sql(client, "host=h1", "select"))
    assert {sql(client, writer, "select inet_server_addr()") for _ in range(9)} == {standby.address}


@pytest.mark.slow
def test_cancel_requests_reach_the_instance_of_the_query(mesh):
    *replicas, client = mesh.add_hosts(3)
    mesh.allow("db", ["web"], 'balance = { by = "ring_hash" }')
    for host in replicas:
        create_database(host)
        host.declare("db", "port = 5432")
    client.declare_client("db")
    mesh.wait_for_healthy("db", 2)
    query = (PROGRAMS / "psql", f"{LOGIN} host=db.mesh", "-c", "select pg_sleep(20)")
    for _ in range(8):
        assert "due to user request" in client.output(
            "timeout", "--foreground", "-s", "INT", 2, *query
        )


@pytest.mark.slow
@pytest.mark.leaf_ttl("100s")
def test_wal_stream_outlives_certificates_reloads_and_loss(mesh):
    server, client = mesh.add_hosts(2)
    create_database(server)
    mesh.allow("db", ["web"], "clustered = true")
    server.declare_member("db", "port = 5432")
    client.declare_client("db")
    mesh.wait_for_healthy("db", 1)
    receive = (PROGRAMS / "pg_receivewal", "-nD", ".", "-d", "host=h1 user=admin password=secret")
    client.start("wal", *receive, user=CLIENT)

    def sender():
        return sql(server, "host=localhost", "select pid from pg_stat_replication")

    before = mesh.processes.wait_until("it streams", sender)
    mesh.disturb(server, client, lifetime=100)
    assert sender() == before, client.log("wal")
