"""Pools and host groups on hosts of their own: a server that also calls, and two members.

These scenes need no earlier one, so `--only` runs each of them alone.
"""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager

from fleet import HERE, SHORT, SLOWER, Fleet, eventually, expect, install

from scenes.making import deb_packages

SERVER, MEMBERS = "ctl-1", ["app-1", "app-2"]
BURST, ROUNDS = (50, 1) if SHORT else (500, 3)
APP = "/usr/bin/python3 /opt/elastic_app.py"
UNIT = f"""
[Service]
ExecStart={APP} serve %i
"""
POOL = """
[pool.orders]
service = "orders"
unit = "orders@.service"
ports = "8101-8103"
[[pool.orders.check]]
http = "/health"
"""
CALLER = """
[instance.web]
service = "web"
user = "root"
upstreams = [{ service = "orders", listen = "127.0.0.1:9001" }]
"""
POLICY = """
[service.orders]
protocol = "http"
[[allow.orders]]
from = ["web"]
[scale.orders]
min = {min}
max = 12
target = {{ rate = "20/s" }}
shrink_after = "10s"
"""
HOOK = '#!/bin/sh\necho "$@" >>"$HOME/calls"\n'
HOOK_SETTINGS = """
MESH_SCALE_HOSTS_EXEC=/opt/resize
MESH_SCALE_HOSTS_GROW_AFTER=2s
MESH_SCALE_HOSTS_SHRINK_AFTER=2s
MESH_SCALE_HOSTS_DRAIN=2s
"""


def pools(fleet: Fleet) -> None:
    """Pools wake from zero and follow the load, through a starter that starts nothing else."""
    with deployment(fleet) as lab:
        starter_is_narrow(lab)
        wakes_from_zero(lab)
        follows_load(lab)
        drains_at_shutdown(lab)
        wakes_without_servers(lab)


def host_group(fleet: Fleet) -> None:
    """Hosts of a group leave at shutdown, are forgotten, rejoin, and follow the demand."""
    with deployment(fleet) as lab:
        changes = lab.play("add-host.yml", "--limit", "app-1")
        expect(not changes["app-1"]["changed"], f"the role is not idempotent: {changes}")
        leaves_at_shutdown(lab)
        hook_adds_and_removes(lab)
        is_forgotten_and_rejoins(lab)
        lab.mesh("leave --yes", "app-2")
        timer = lab.sh("app-2", "systemctl is-active mesh-group-join.timer", check=False)
        expect(timer.strip() == "inactive", "the host would join again after `mesh leave`")


def starter_is_narrow(lab: Fleet) -> None:
    def ask(line: str, user: str = "mesh-agent") -> str:
        client = f"runuser -u {user} -- socat -t 60 - UNIX-CONNECT:/run/mesh-units.sock"
        return lab.sh("app-1", f"echo '{line}' | {client} 2>&1", check=False)

    for line, reason in [
        ("start nginx 80", "not declared"),
        ("start orders 8104", "not in the range"),
        ("start nginx.service", "malformed"),
        ("restart orders 8101", "malformed"),
    ]:
        expect(reason in ask(line), f"{line}: {ask(line)}")
    expect("Permission denied" in ask("start orders 8101", "nobody"), "anybody can connect")
    for change in ["chmod g+w orders.toml", "chown mesh-agent orders.toml", "chmod o+w ."]:
        lab.sh("app-1", f"cd /etc/mesh/services.d; {change}")
        response = ask("start orders 8101")
        lab.sh("app-1", "cd /etc/mesh/services.d; chown root orders.toml; chmod -R go-w .")
        expect("other than root can write" in response, f"after {change}: {response}")
    expect(ask("stop orders 8103") == "ok\n", "the starter rejects a declared slot")


def drains_at_shutdown(lab: Fleet) -> None:
    def serves() -> str:
        return lab.sh(SERVER, "tail -n 20 /run/load | grep -m1 app-2")

    # The host must not leave its group, which would drain it too.
    drop_in = "/etc/systemd/system/mesh-group.service.d"
    lab.sh("app-2", f"mkdir {drop_in}")
    write(lab, "app-2", f"{drop_in}/stay.conf", "[Service]\nExecStop=\n")
    scale_to(lab, 6)
    with load(lab, 16):
        for order in (
            "",
            "After=mesh-ready.target mesh-agent.service",
            "Before=mesh-agent.service",
        ):
            write(lab, "app-2", "/etc/systemd/system/orders@.service", f"[Unit]\n{order}{UNIT}")
            lab.sh("app-2", "systemctl daemon-reload")
            eventually("app-2 serves", 60, serves)
            lab.lab("stop", "app-2")
            lab.lab("start", "app-2")
            scale_to(lab, 6)
    warning = "orders@8101.service would stop without a drain"
    expect(warning not in lab.sh("app-1", "mesh doctor", check=False), "doctor warns in vain")
    lab.sh("app-1", "systemctl stop mesh-slot@orders@8101")
    expect(warning in lab.sh("app-1", "mesh doctor", check=False), "doctor does not warn")


def wakes_from_zero(lab: Fleet) -> None:
    # With a maximum of one, a second instance can only come from a second wake-up.
    scale_to(lab, 0, POLICY.replace("max = 12", "max = 1"))
    burst(lab)


def wakes_without_servers(lab: Fleet) -> None:
    scale_to(lab, 0)
    lab.sh(SERVER, "systemctl stop meshd")
    burst(lab)


def burst(lab: Fleet) -> None:
    results = json.loads(lab.sh(SERVER, f"{APP} burst {BURST}"))
    responses = {response for response, _ in results}
    first, seconds = results[0]
    expect(len(responses) == 1 and first.startswith("200 "), f"responses: {responses}")
    expect(sum(running(lab)) == 1, f"running instances: {running(lab)}")
    startup = float(first.split()[2])
    print(f"    first of {BURST} responses: {startup:.3f} s of startup + {seconds - startup:.3f} s")


def follows_load(lab: Fleet) -> None:
    def serving() -> int:
        return len(set(lab.sh(SERVER, "tail -n 30 /run/load").splitlines()))

    scale_to(lab, 1)
    with load(lab, 16):
        for _ in range(ROUNDS):
            time.sleep(12)
            eventually("one instance is left", 90, lambda: sum(running(lab)) == serving() == 1)
            began = time.monotonic()
            write(lab, SERVER, "/run/rate", "32")
            eventually("another instance serves", 45, lambda: serving() > 1)
            print(f"    twice the load: 2 instances serve after {time.monotonic() - began:.1f} s")
            write(lab, SERVER, "/run/rate", "16")
        eventually("one instance is left", 90, lambda: sum(running(lab)) == 1)


def leaves_at_shutdown(lab: Fleet) -> None:
    scale_to(lab, 2)
    expect(running(lab) == [1, 1], f"the instances are not spread: {running(lab)}")
    with load(lab, 16):
        eventually("app-2 serves", 15, lambda: lab.sh(SERVER, "grep -m1 app-2 /run/load"))
        lab.lab("stop", "app-2")
        expect(states(lab) == ["alive"], f"the host has not left: {states(lab)}")
        lab.well()


def hook_adds_and_removes(lab: Fleet) -> None:
    def calls() -> list[str]:
        return lab.sh(SERVER, "cat /var/lib/mesh-scale-shop/calls").splitlines()

    write(lab, SERVER, "/opt/resize", HOOK)
    write(lab, SERVER, "/etc/mesh/scale-shop.env", HOOK_SETTINGS)
    lab.mesh("group token shop --scaler --out /etc/mesh/scale-shop.token")
    lab.sh(SERVER, "chmod +x /opt/resize; systemctl start mesh-scale-hosts@shop")
    with load(lab, 10):
        apply(lab, POLICY.format(min=4))
        eventually("the hook asks for a host", 20, lambda: calls() == ["shop 2"])
        lab.lab("start", "app-2")
        eventually("the new host is used", 30, lambda: sum(running(lab)) == 4)
        apply(lab, POLICY.format(min=2))
        removal = eventually("the hook removes a host", 90, lambda: calls()[1:])[0].split()
        expect(removal[:2] == ["shop", "1"], f"the calls are {calls()}")
        host = next(host for host in MEMBERS if lab.address(host) == removal[3])
        expect(running(lab)[1 - MEMBERS.index(host)] >= 2, f"{host} has not been replaced")
        lab.lab("stop", host)
    lab.sh(SERVER, "systemctl stop mesh-scale-hosts@shop")
    lab.lab("start", host)
    errors = lab.sh("app-2", "journalctl -u 'mesh-slot@*' | grep error", check=False)
    expect(not errors, f"slots were drained after their host had left: {errors}")
    eventually("the host joins at boot", 20, lambda: states(lab) == ["alive"] * 2)


def is_forgotten_and_rejoins(lab: Fleet) -> None:
    lab.lab("link", "app-2", "down")
    eventually("the host has vanished", 20, lambda: "vanished" in states(lab))
    lab.well(10)
    lab.mesh("group set shop --forget-after 1s")
    eventually("the host is forgotten", 10, lambda: states(lab) == ["alive"])
    lab.mesh("group set shop --forget-after 5m")
    lab.lab("heal")
    eventually("the host joins again", 90, lambda: states(lab) == ["alive"] * 2)
    eventually("its agent connects", 20, lambda: "disconnected" not in lab.mesh("status"))


@contextmanager
def deployment(fleet: Fleet) -> Iterator[Fleet]:
    """Ansible joins app-1 to the group, and makes app-2 an image that joins when it boots."""
    with fleet.own_hosts("elastic", SERVER, *MEMBERS) as lab:
        deb_packages(lab)
        for host in [SERVER, *MEMBERS]:
            lab.lab("push", host, str(HERE / "elastic_app.py"), "/opt/elastic_app.py")
        install(lab, lab, SERVER, "mesh", "meshd", "mesh-agent")
        lab.mesh("setup")
        write(lab, SERVER, "/etc/mesh/services.d/web.toml", CALLER)
        lab.mesh("group set shop --service orders")
        write_inventory(lab, lab.mesh("group token shop"))
        lab.play("bootstrap.yml", "--limit", "agents")
        expect(states(lab) == ["alive"], f"before the image boots: {states(lab)}")
        lab.lab("stop", "app-2")
        lab.lab("start", "app-2")
        eventually("the image joins", 20, lambda: states(lab) == ["alive"] * 2)
        yield lab


def write_inventory(lab: Fleet, token: str) -> None:
    variables = {
        "mesh_group": "shop",
        "mesh_group_token": token,
        "mesh_pool_units": {"orders@.service": UNIT},
        "mesh_host_files": {"orders.toml": POOL},
        "mesh_agent_settings": {"workers": 1},
    }
    agents = {"hosts": {"app-1": None, "app-2": {"mesh_group_image": True}}, "vars": variables}
    groups = {"meshd": {"hosts": {SERVER: None}}, "agents": agents}
    (lab.home / "inventory").mkdir(exist_ok=True)
    (lab.home / "inventory/hosts.json").write_text(json.dumps(groups))
    (lab.home / "inventory/lab.ini").write_text(lab.lab("inventory").stdout)


@contextmanager
def load(lab: Fleet, rate: int) -> Iterator[None]:
    """No request may fail while the block runs."""
    write(lab, SERVER, "/run/rate", str(rate))
    lab.sh(SERVER, f"systemd-run --unit=load -p StandardOutput=truncate:/run/load {APP} load")
    yield
    write(lab, SERVER, "/run/rate", "0")
    lab.sh(SERVER, "while systemctl -q is-active load; do sleep 0.2; done", 30 * SLOWER)
    results = lab.sh(SERVER, "cat /run/load").splitlines()
    failed = [result for result in results if not result.startswith("200 ")]
    expect(results and not failed, f"{len(failed)} of {len(results)} failed: {failed[:5]}")
    print(f"    {len(results)} requests, none failed", flush=True)


def scale_to(lab: Fleet, minimum: int, policy: str = POLICY) -> None:
    def is_reached() -> bool:
        ready = sum(service["ready"] for service in lab.asked("scale status")["services"])
        return ready == sum(running(lab)) == minimum

    apply(lab, policy.format(min=minimum))
    eventually(f"{minimum} instances run", 90, is_reached)
    lab.well()
    lab.mesh("wait")


def apply(lab: Fleet, policy: str) -> None:
    write(lab, SERVER, "/root/orders.toml", policy)
    lab.mesh("apply /root/orders.toml")


def running(lab: Fleet) -> list[int]:
    """Asks systemd how many slots run on each member."""
    command = "systemctl list-units --no-legend --state=active 'orders@*'"
    return [len(lab.sh(host, command).splitlines()) for host in MEMBERS]


def states(lab: Fleet) -> list[str]:
    return [host["state"] for host in lab.asked("group show shop")["hosts"]]


def write(lab: Fleet, host: str, path: str, text: str) -> None:
    lab.lab("exec", host, "sh", "-c", f"cat >{path}.new && mv {path}.new {path}", input=text)
