"""Independent shops in one mesh, so that many incidents can take place at once.

In each, customers -> site -> web -> orders -> payments -> ledger (twice) -> db, and web -> search.
The gateway, web, search and orders of all shops share a host. The other services have their own.
"""

import json
import os
import re
import shutil
import sys

from harness.hosts import DATABASE, as_user
from harness.postgresql import PROGRAMS, sql
from harness.servers import APPS

CALLS = {"web": ["orders", "search"], "orders": ["payments"], "payments": ["ledger"]}
CALLS |= {"ledger": ["db"], "ledger-b": ["db"], "search": [], "worker": ["orders"]}
CALLERS = {"web": ["edge"], "orders": ["web", "worker"], "search": ["web"]}
CALLERS |= {"payments": ["orders"], "ledger": ["payments"], "db": ["ledger"]}
REQUESTS = ["GET /items/{}", "GET /search", "GET /items/{}", "POST /checkout", "GET /items/{}"]


def open_front(mesh):
    """Returns the host that all shops share. Its directory `pg` is a template database."""
    (front,) = mesh.add_hosts(1)
    front.run(PROGRAMS / "initdb", "-N", "-U", "admin", "pg")
    gateway = '[instance.edge]\nservice = "edge"\ngateway = { http = "127.0.0.1:8080" }\n'
    mesh.processes.write(f"{front.name}/services.d/edge.toml", gateway)
    return front


class Shop:
    """Its services are called web-N and so on."""

    def __init__(self, mesh, front, number):
        self.mesh, self.number, self._settings = mesh, number, {}
        payments, ledger, db = mesh.add_hosts(3)
        self.hosts = dict.fromkeys(("customers", "web", "search", "orders"), front)
        self.hosts |= {"payments": payments, "ledger": ledger, "ledger-b": ledger, "db": db}
        self.start_database(front.files / "pg")
        for role in ("ledger", "ledger-b", "payments", "orders", "search", "web"):
            self.declare(role)
            self.start(role, port=self.port(role))
        self.apply()

    def name(self, role):
        return role if role == "edge" else f"{role.removesuffix('-b')}-{self.number}"

    def port(self, role, upstream=None):
        """Returns the port of an application, which is also its user ID, or of an upstream."""
        further = 1 + CALLS[role].index(upstream) if upstream else 0
        return 10_000 + 100 * self.number + 10 * list(CALLS).index(role) + further

    def mentions(self, text):
        hosts = {host.name for host in self.hosts.values() if host is not self.hosts["web"]}
        return re.search(rf"[a-z]-{self.number}\b|\b({'|'.join(hosts)})\b", text)

    def start_database(self, template):
        db = self.hosts["db"]
        shutil.copytree(template, db.files / "pg")
        db.run("chown", "-R", DATABASE, "pg", user=0)
        db.start("postgres", PROGRAMS / "postgres", "-D", "pg", "-k", "", "-F", port=5432)
        self.mesh.processes.wait_until("it is ready", lambda: self.sql("select 1") == "1")
        self.sql("create table pace as select 0.0 as seconds; create role app login")
        self.sql("grant all on pace to app")
        self._write_instance("db", 'port = 5432\ncheck = [{ tcp = true, interval = "2s" }]')

    def sql(self, statement):
        return sql(self.hosts["db"], "host=127.0.0.1", statement)

    def declare(self, role, check="/health", port=None, version=None):
        listen = '{{ service = "{}", listen = "127.0.0.1:{}" }}'.format
        upstreams = ", ".join(listen(self.name(to), self.port(role, to)) for to in CALLS[role])
        keys = f"user = {self.port(role)}\nupstreams = [{upstreams}]\n"
        keys += f'meta = {{ version = "{version}" }}\n' if version else ""
        if role != "worker":
            keys += f"port = {port or self.port(role)}\n"
            keys += f'check = [{{ http = "{check}", interval = "2s" }}]' if check else ""
        self._write_instance(role, keys)

    def _write_instance(self, role, keys):
        text = f'[instance.{role}-{self.number}]\nservice = "{self.name(role)}"\n{keys}\n'
        file = f"{self.hosts[role].name}/services.d/{role}-{self.number}.toml"
        self.mesh.processes.write(file, text)

    def apply(self, callers=None, **more):
        """Applies its policy, with other `callers`, and with `more` keys for some services."""
        site = f'hosts = ["shop-{self.number}.test"]\ntls = false\nto = "{self.name("web")}"'
        policy = f'[site.shop-{self.number}]\ngateway = "edge"\n{site}\n'
        for role, allowed in (CALLERS | (callers or {})).items():
            protocol, name = "tcp" if role == "db" else "http", self.name(role)
            policy += f'[service.{name}]\nprotocol = "{protocol}"\n{more.get(role, "")}\n'
            policy += f"[[allow.{name}]]\nfrom = {json.dumps(list(map(self.name, allowed)))}\n"
        file = self.mesh.processes.write(f"policy/shop-{self.number}.toml", policy)
        self.mesh.mesh("apply", "--force", file)

    def set(self, *roles, **settings):
        """Changes how applications behave. See apps/chain.py."""
        for role in roles:
            self._settings.setdefault(role, {}).update(settings)
            path = self.hosts[role].files / f"{role}-{self.number}.json"
            path.with_suffix(".new").write_text(json.dumps(self._settings[role]))
            os.replace(path.with_suffix(".new"), path)

    def start(self, role, **settings):
        calls = {f"/{to}": f"127.0.0.1:{self.port(role, to)}" for to in CALLS.get(role, [])}
        if database := calls.pop("/db", None):
            settings["database"] = int(database.split(":")[1])
        if calls:
            calls["/"] = next(iter(calls.values()))
        self.set(role, **{"calls": calls, **settings})
        user = as_user(self.port(role) if role in CALLS else DATABASE)
        reading = [f"--{kind}-caps=+dac_read_search" for kind in ("inh", "ambient")]
        program = (sys.executable, APPS / "chain.py", f"{role}-{self.number}.json")
        self.hosts[role].start(f"{role}-{self.number}", *user, *reading, *program, user=0)

    def kill(self, *roles):
        for role in roles:
            self.hosts[role].kill(f"{role}-{self.number}")

    def move(self, role, beside):
        """Moves a service to the host of another."""
        self.kill(role)
        (self.mesh.home / f"{self.hosts[role].name}/services.d/{role}-{self.number}.toml").unlink()
        self.hosts[role] = self.hosts[beside]
        self.declare(role)
        self.start(role)
        # Calls that fail at first would keep the servers from learning what is usual.
        is_up = re.compile(rf"\b{self.hosts[role].name}\b.*\bhealthy").search
        show = ("service", "show", self.name(role))
        self.mesh.processes.wait_until("it is up", lambda: is_up(self.mesh.mesh(*show).stdout))

    def open(self):
        site = {"calls": {"/": "127.0.0.1:8080"}, "host": f"shop-{self.number}.test"}
        usual = {"requests": REQUESTS, "rate": 5, "timeout": 8, **site}
        self.start("customers", **usual | self._settings.get("customers", {}))

    def add_worker(self):
        """Adds a host whose only service has no port, and calls orders."""
        (self.hosts["worker"],) = self.mesh.add_hosts(1)
        self.declare("worker")
        worker = self.hosts["worker"]
        self.mesh.processes.wait_until("it is known", lambda: len(worker.status()["leaves"]) > 1)
        self.set("orders", calls=self._settings["orders"]["calls"] | {"/jobs": None})
        self.start("worker", requests=["GET /jobs"], rate=2)
