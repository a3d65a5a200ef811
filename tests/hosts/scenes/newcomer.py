"""The tutorial, typed on bare hosts as a new user would: two, then three servers."""

import re

from fleet import ROOT, Failed, Fleet, eventually, expect, install

PAGES = ROOT / "docs/tutorial"
# What the page takes for granted: two applications that are units.
ORDERS = """
    mkdir -p /srv/orders/v2; echo fine >/srv/orders/health; echo 'an order' >/srv/orders/v2/x
    systemd-run --quiet --unit=orders python3 -m http.server 8081 --bind 127.0.0.1 --directory /srv/orders
"""
SERVERS = ("ctl-1", "ctl-2", "ctl-3")
WEB = "systemd-run --quiet --pipe --wait --unit=web curl -s -m 5"


def newcomer(fleet: Fleet) -> None:
    """Each step of the tutorial works as written: web reads orders on another host, nobody else does, and a server may be lost."""
    # What the agent keeps is on a disk of its own, which can lose what was not flushed.
    with fleet.own_hosts("newcomer", *SERVERS, "web-1", LAB_DISK="96M", LAB_DISK_AT="/var/lib/mesh-agent") as lab:
        for host in ("ctl-1", "web-1"):
            install(fleet, lab, host, "mesh", "meshd", "mesh-agent")
        for host in SERVERS[1:]:
            install(fleet, lab, host, "mesh", "meshd")
        lab.sh("ctl-1", ORDERS)
        two, policy, three = ((PAGES / f"{name}.md").read_text() for name in ("two-hosts", "first-policy", "three-servers"))
        for words, block in steps(two + policy):
            if block.startswith("# "):
                host, file = re.search(r"On\s+`([^`]+)`", words)[1], block.split()[1]
                lab.sh(host, f"cd; mkdir -p $(dirname {file}); cat >{file} <<'END'\n{block}\nEND")
            else:
                at = "web-1" if re.search(r"On\s+`web-1`:|as `web`", words) else "ctl-1"
                for line in block.splitlines():
                    typed(lab, at, *re.match(r"(.*?)(?: +# (.*))?$", line).groups(default=""))
        ask = lambda *how, unit=WEB: lab.sh("web-1", " ".join([unit, *how, "http://127.0.0.1:9001/v2/x"]), check=False)
        eventually("web reads orders", 15, lambda: ask() == "an order\n")
        code = "-o /dev/null -w '%{http_code}'"
        expect(ask(code, "-X POST") == "403", "web may POST")
        expect(ask(code, unit=WEB.replace("=web", "=other")) == "403", "another unit gets through")
        more_servers(lab, three)
        expect(ask() == "an order\n", "web reads orders no more")
        power_cut(lab)
        eventually("web reads orders by what is on its disk", 20, lambda: ask() == "an order\n")


def power_cut(lab: Fleet) -> None:
    """The caller's host loses its power right after it was told something new, with all that was not flushed; no server is left when it is back."""
    lab.sh("ctl-1", "cd; mesh apply policy/ -m 'once more'; mesh wait")
    lab.lab("powercut", "web-1")
    for name in SERVERS[1:]:
        lab.sh(name, "systemctl stop meshd")
    lab.lab("start", "web-1")


def more_servers(lab: Fleet, page: str) -> None:
    """Types what makes three servers of one, then takes the first."""
    for name in SERVERS[1:]:
        for words, block in steps(page.replace("ctl-2", name)):
            host = re.search(r"On `([^`]+)`", words)[1]
            if host == name:
                bring(lab, f"/root/{name}.token", name)
            for command in block.splitlines():
                lab.sh(host, f"cd; {command}")
    everyone = lambda: all(one["voter"] for one in lab.asked("server list")) and len(lab.asked("server list")) == 3
    eventually("all three vote", 40, everyone)
    places = ", ".join(f'"{name}:7300"' for name in SERVERS)
    lab.sh("ctl-1", f"sed -i 's/^addr = .*/addr = [{places}]/' /etc/mesh/cli.toml; systemctl stop meshd")
    eventually("the others go on", 15, lambda: lab.sh("ctl-1", "cd; mesh apply policy/ -m again") or True)


def bring(lab: Fleet, file: str, host: str) -> None:
    """Takes a token's file from the first server to `host`."""
    (lab.home / "token").write_text(lab.sh("ctl-1", f"cat {file}"))
    lab.lab("push", host, str(lab.home / "token"), file)
    lab.sh(host, f"chmod 600 {file}")


def steps(page: str) -> list[tuple[str, str]]:
    """Each sh or toml block of the page, with what is said before it."""
    parts, found = page.split("```"), []
    for before, fenced in zip(parts[::2], parts[1::2]):
        language, _, block = fenced.partition("\n")
        if language in ("sh", "toml"):
            found.append((before.strip().split("\n\n")[-1], block.strip()))
    return found


def typed(lab: Fleet, at: str, command: str, comment: str) -> None:
    wanted = (re.search(r"exit code:? (\d)", comment) or "00")[1]
    status = re.search(r"status (\d{3})", comment)
    both = command.startswith("mesh join") or "mesh-agent" in command
    for host in ("ctl-1", "web-1") if both else (at,):
        other = re.search(r"on web-1: (\S+)", comment)
        if host == "web-1" and other:
            command = re.sub(r"\S+\.token", other[1], command)
            bring(lab, other[1], host)
        said = ""

        def works() -> bool:
            nonlocal said
            said = lab.sh(host, f"cd; set +e; {command} 2>&1; echo $?")
            return said.split("\n")[-2] == wanted and (not status or f" {status[1]} " in said)

        try:
            # "within a second", and a status is good once both agents have told
            eventually(command, 15 if command == "mesh status" or at == "web-1" else 1, works)
        except Failed as why:
            raise Failed(f"{host}# {command}: expected exit code {wanted}\n{said}") from why
