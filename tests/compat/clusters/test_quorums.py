"""Galera and ZooKeeper lose and regain each member, with the mesh and without it.

MESH_TESTS_ROUNDS is how often each member is lost.
"""

import os
import shutil
import statistics
import time
from contextlib import suppress

import pytest

from harness.forms import by_form
from harness.hosts import DATABASE, Host

pytestmark = pytest.mark.slow

ROUNDS = int(os.environ.get("MESH_TESTS_ROUNDS", by_form(1, 20)))


class Galera:
    keys = "port = 3306\nmember_ports = [4444, 4567, 4568]\ncheck = [{ tcp = true }]"

    def __init__(self, members):
        self.members = members
        paths = ("--no-defaults", f"--datadir={members[0].files}/data")
        members[0].run("mariadb-install-db", *paths, "--skip-test-db")
        self.start(members[0], "--wsrep-new-cluster")
        self.wait(members[:1])
        self.sql(members[0], "create database d; create table d.t (n int primary key)")
        for count, member in enumerate(members[1:], 2):
            self.start(member)
            self.wait(members[:count])
        self.rows = 0

    def start(self, member, *flags):
        peers = ",".join(one.address for one in self.members)
        (member.files / "data").mkdir(exist_ok=True)
        os.chown(member.files / "data", DATABASE, DATABASE)
        member.start(
            *("db", "mariadbd", "--no-defaults", f"--datadir={member.files}/data"),
            *(f"--socket={member.files}/socket", "--skip-grant-tables", "--binlog-format=row"),
            *("--wsrep-on", "--wsrep-provider=/usr/lib/galera/libgalera_smm.so"),
            *(f"--wsrep-cluster-address=gcomm://{peers}", f"--wsrep-node-address={member.address}"),
            *("--wsrep-provider-options=gcache.size=4M", "--innodb-log-file-size=4M", *flags),
        )

    def sql(self, member, query):
        return member.output(
            "mariadb", "--no-defaults", "-S", "socket", "-Ne", query, user=DATABASE
        )

    def wait(self, members):
        query = "show status where variable_name in ('wsrep_cluster_size', 'wsrep_local_state')"
        synced = ["wsrep_local_state", "4", "wsrep_cluster_size", str(len(members))]
        for member in members:
            member.processes.wait_until(
                f"{member.name} is synced",
                lambda one=member: self.sql(one, query).split() == synced,
            )

    def lose(self, member):
        member.stop("db")
        # Without its data, it needs a full state transfer.
        shutil.rmtree(member.files / "data")
        others = [one for one in self.members if one is not member]
        self.wait(others)
        self.rows += 1
        assert self.sql(others[0], f"insert into d.t values ({self.rows})") == ""

    def regain(self, member):
        self.start(member)
        self.wait(self.members)
        assert self.sql(member, "select count(*) from d.t") == str(self.rows)


class ZooKeeper:
    keys = "port = 2181\nmember_ports = [2888, 3888]\ncheck = [{ tcp = true }]"

    def __init__(self, members):
        self.members = members
        servers = [f"server.{n}={one.address}:2888:3888" for n, one in enumerate(members, 1)]
        settings = ["tickTime=2000", "initLimit=10", "syncLimit=5", "clientPort=2181"]
        for number, member in enumerate(members, 1):
            member.write("myid", str(number))
            lines = [*settings, *servers, f"dataDir={member.files}", "admin.enableServer=false"]
            member.write("zoo.cfg", "\n".join(lines))
            self.start(member)
        self.wait(members)

    def start(self, member):
        java = ("java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData")
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        jars = "/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar"
        member.start("db", *java, "-cp", jars, main, "zoo.cfg")

    def mode(self, member):
        with suppress(OSError), member.connect("127.0.0.1", 2181, 0) as connection:
            connection.sendall(b"srvr")
            return connection.makefile().read().partition("Mode: ")[2].partition("\n")[0]
        return ""

    def wait(self, members):
        modes = ["follower"] * (len(members) - 1) + ["leader"]
        members[0].processes.wait_until(
            "there is a quorum", lambda: sorted(map(self.mode, members)) == modes
        )

    def lose(self, member):
        member.kill("db")
        self.wait([one for one in self.members if one is not member])

    def regain(self, member):
        self.start(member)
        self.wait(self.members)


def recovery_times(software, members, rounds):
    cluster, times = software(members), []
    for member in members * rounds:
        started = time.monotonic()
        cluster.lose(member)
        cluster.regain(member)
        times.append(time.monotonic() - started)
    for member in members:
        member.kill("db")
    return times


@pytest.mark.parametrize("software", [Galera, ZooKeeper])
def test_cluster_regains_each_member_about_as_fast_as_without_the_mesh(mesh, software):
    plain = [Host(mesh, number) for number in (7, 8, 9)]
    direct = recovery_times(software, plain, 1)
    for host in plain:
        mesh.processes.run("ip", "link", "delete", host.name)

    members = mesh.add_hosts(3)
    mesh.allow("db", ["db"], "clustered = true")
    for member in members:
        member.declare_member("db", software.keys)
    mesh.mesh("wait")
    meshed = recovery_times(software, members, ROUNDS)
    for name, times in (("direct", direct), ("mesh", meshed)):
        print(f"{name}: median {statistics.median(times):.1f} s, longest {max(times):.1f} s")
    # An election that fails costs ZooKeeper 20 s.
    assert max(meshed) < 2 * max(direct) + 12
