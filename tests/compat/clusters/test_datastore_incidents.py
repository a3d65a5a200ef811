"""Faults of a datastore that only its TCP connections show. Status names the store."""

import os
import re
import signal
import time

import pytest

from harness.hosts import CLIENT, DATABASE
from harness.postgresql import LOGIN, PROGRAMS, create_database, sql

pytestmark = pytest.mark.slow

USUAL_SECONDS = 35
# Like a worker, it has no callers of its own, and connects again after an error.
WORKER = f"""while sleep 0.5; do
    PGPASSWORD=secret {PROGRAMS}/pgbench -n -R 20 -T 999 -f query -h 127.0.0.1 -U app postgres
done"""
# It replies to each line after the seconds in the file `delay`, and reads on meanwhile.
STORE = """
import asyncio, pathlib

async def serve(reader, writer):
    while await reader.readline():
        delay = float(pathlib.Path("delay").read_text() or 0)
        asyncio.get_running_loop().call_later(delay, writer.write, b"+OK\\n")

async def main():
    await (await asyncio.start_server(serve, "127.0.0.1", 7000)).serve_forever()

asyncio.run(main())
"""
# It sends a request every 20 ms, whether or not the earlier ones have had their replies.
PIPELINING_CLIENT = """
import socket, threading, time

store = socket.create_connection(("127.0.0.1", 7001))
store.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
threading.Thread(target=lambda: list(iter(lambda: store.recv(999), b""))).start()
while True:
    store.sendall(b"SET key value\\n")
    time.sleep(0.02)
"""


def lock_table(host):
    holding = "begin; lock jobs; select pg_sleep(999)"
    host.start("lock", PROGRAMS / "psql", f"{LOGIN} host=127.0.0.1", "-c", holding)


def reject_logins(host):
    ending = "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'app'"
    sql(host, "host=127.0.0.1", f"alter role app nologin; commit; {ending}")


@pytest.mark.parametrize(("fault", "text"), [(lock_table, "hangs"), (reject_logins, "is failing")])
def test_database_of_a_worker(mesh, fault, text):
    host, worker = mesh.add_hosts(2)
    create_database(host)
    sql(host, "host=127.0.0.1", "create role app superuser login password 'secret'")
    sql(host, "host=127.0.0.1", "create table jobs (id int)")
    mesh.allow("db", ["web"])
    host.declare("db", f'port = 5432\nuser = {DATABASE}\nplaintext = "strict"')
    worker.declare(
        "web", f'user = {CLIENT}\nupstreams = [{{ service = "db", listen = "127.0.0.1:5432" }}]'
    )
    mesh.wait_for_healthy("db", 1)
    worker.write("query", "select count(*) from jobs")
    worker.start("worker", "sh", "-c", WORKER, user=CLIENT)
    time.sleep(USUAL_SECONDS)
    assert "service db" not in mesh.mesh("status", check=False).stdout
    fault(host)
    mesh.wait_for_status(f"service db on h1 {text}", 120)


def backlogged(host):
    return sum(map(int, re.findall(r'outcome="backlogged"} (\d+)', host.metrics())))


def test_replies_that_stay_late_to_pipelined_requests_are_counted(mesh):
    host, caller = mesh.add_hosts(2)
    delay = host.write("delay", "0")
    host.start_python("store", STORE)
    mesh.allow("store", ["web"])
    host.declare("store", "port = 7000")
    caller.declare(
        "web", f'user = {CLIENT}\nupstreams = [{{ service = "store", listen = "127.0.0.1:7001" }}]'
    )
    mesh.wait_for_healthy("store", 1)
    caller.start_python("client", PIPELINING_CLIENT)
    mesh.processes.wait_until("it is called", lambda: "mesh_exchanges_total" in caller.metrics())
    store = mesh.processes.pid("h1-store")
    os.kill(store, signal.SIGSTOP)
    time.sleep(1)
    os.kill(store, signal.SIGCONT)
    time.sleep(12)
    # A backlog would count all 600 replies since. On a starved machine, a few really are late.
    assert backlogged(caller) < 60, "a pause is made up"
    delay.write_text("0.3")
    mesh.processes.wait_until("they are late", lambda: backlogged(caller) > 200)
