"""The operator's guides in docs/how-to, typed on bare hosts: every command of the sections in SECTIONS."""

import re
import shlex

from fleet import ROOT, Fleet, eventually, expect, install

GUIDES = ROOT / "docs/how-to"
# Pages and headings, in an order in which each section leaves the mesh as the next one needs it.
SECTIONS = (
    ("manage-servers", "Create the first server"),
    ("manage-servers", "Add a server"),
    ("manage-hosts", "Add a host"),
    ("check-health", "Check the whole mesh"),
    ("check-health", "Check one host"),
    ("audit-to-enforce", "Enforce the whole mesh"),
    ("manage-hosts", "Accept the loss of many hosts"),
    ("drain-and-maintenance", "Drain a host"),
    ("upgrade", "Reload or restart an agent"),
    ("manage-hosts", "Prune dead hosts"),
    ("manage-hosts", "Rejoin a host"),
    ("manage-servers", "Replace a server that lost its disk"),
    ("recover-quorum", "Continue with one server"),
    ("audit-log", "List and verify entries"),
    ("backup-and-restore", "Save and verify a backup"),
    ("backup-and-restore", "Restore into a running cluster"),
    ("backup-and-restore", "Restore when no server is left"),
    ("tokens", "Create and renew tokens"),
    ("tokens", "Recover admin access"),
    ("revoke-certificates", "Revoke"),
    ("rotate-ca", "Start a rotation"),
    ("rotate-ca", "Replace a compromised CA"),
    ("company-ca", "Import a root"),
)
PROGRAMS = ("mesh", "systemctl", "journalctl", "curl", "install", "openssl")
# What the page says in words, or needs from elsewhere, before a command is typed: on which host, and what.
BEFORE = {
    "mesh server join ctl-1:7300 --token-file ctl-2.token --api-address": [("ctl-2", "token ctl-2")],
    "mesh join": [("web-7", "token web-7")],
    "mesh status # exit code": [("ctl-1", "well")],
    "mesh server add ctl-2 --out": [
        # one of two that vote could not be lost
        ("ctl-1", "mesh server remove ctl-2 || true; rm -f ctl-2.token"), ("ctl-2", "systemctl stop meshd; rm -rf /var/lib/meshd/*"),
    ],
    "mesh server join ctl-1:7300 --token-file ctl-2.token": [("ctl-2", "token ctl-2")],
    "systemctl stop meshd": [("ctl-1", "votes"), ("ctl-2", "systemctl stop meshd")],
    "mesh auth audit list --since": [("ctl-1", "systemctl start meshd"), ("ctl-1", "leads")],
    "mesh auth audit verify --file": [("ctl-1", "mesh auth audit list -o json >audit.json")],
    "mesh server snapshot inspect": [("ctl-1", "cp mesh-*.snap mesh-2026-01-31.snap")],
    "install -m 0600 kek.saved": [
        ("ctl-1", "cp /etc/mesh/kek kek.saved; systemctl disable --now meshd; rm -rf /var/lib/meshd/* /etc/mesh/*"),
    ],
    # One rotation at a time.
    "mesh ca rotate --intermediates": [("ctl-1", "mesh ca rotate --abort 1")],
    "openssl x509 -in identity.pem": [("ctl-1", "openssl req -x509 -newkey ed25519 -nodes -keyout /dev/null -out identity.pem -subj /CN=web 2>&1")],
    "openssl x509": [
        ("ctl-1", "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ca.key -out ca.pem "
                  "-subj /CN=Corp -days 3650 -addext basicConstraints=critical,CA:TRUE 2>&1"),
        ("ctl-1", "extensions"),
    ],
}
# Commands that ask before they do it.
ASKING = ("mesh policy access audit", "mesh policy access enforce", "mesh server recover", "mesh server snapshot restore", "mesh ca rotate --compromised")


def sections() -> str:
    """The text of all SECTIONS. A missing page or heading raises an error."""
    pages = (((GUIDES / f"{name}.md").read_text(), heading) for name, heading in SECTIONS)
    return "\n".join(page.split(f"\n## {heading}\n")[1].split("\n## ")[0] for page, heading in pages)


def blocks(page: str) -> list[list[tuple[str, str]]]:
    """The commands of each block of the page, with their comments. What is shown of a session, or of a file, is none."""
    found = []
    for block in re.findall(r"^```sh\n(.*?)^```", page, re.MULTILINE | re.DOTALL):
        found.append([])
        for line in re.sub(r"(?: +\\|(?<=&&))\n +", " ", block).splitlines():
            command, _, comment = line.strip().partition(" # ")
            command = re.sub(r"\s+", " ", command).strip()
            if command.split(" ")[0] in PROGRAMS:
                found[-1].append((command, comment.strip()))
    return found


def typed(fleet: Fleet) -> None:
    """Each command of the operator's page works as written, from bare hosts to the loss of all servers."""
    with fleet.own_hosts("typed", "ctl-1", "ctl-2", "web-7") as lab:
        for host, package in (("ctl-1", "meshd"), ("ctl-2", "meshd"), ("web-7", "mesh-agent")):
            install(fleet, lab, host, "mesh", package)
        for block in blocks(sections()):
            host = "ctl-1"
            for command, comment in block:
                host = where(command, comment, host)
                ready(lab, command, comment)
                if command.startswith(ASKING):
                    # at a terminal, where who is asked says yes
                    command = f"(sleep 2; echo yes; sleep 1) | script -qec {shlex.quote(command)} /dev/null"
                said = lab.sh(host, f"cd; set +e; {command} 2>&1; echo $?")
                expect(said.split("\n")[-2] == "0", f"{host}# {command}\n{said}")
        found = lab.sh("ctl-1", "journalctl -u meshd -o cat MESH_SERVER=ctl-1")
        expect("serving server=ctl-1" in found, f"no line of meshd is found by a fact in it: {found}")


def where(command: str, comment: str, last: str) -> str:
    """The host on which a command is typed, by its comment, by whose daemon it is, or the one before."""
    named = re.match(r"on (ctl-\d|web-7)|on a (host)", comment)
    if named:
        return named[1] or "web-7"
    if "mesh-agent" in command or ":7302" in command:
        return "web-7"
    return last if command.startswith("systemctl") and "meshd" in command else "ctl-1"


def ready(lab: Fleet, command: str, comment: str) -> None:
    for start, steps in BEFORE.items():
        if not f"{command} # {comment}".startswith(start):
            continue
        for host, step in steps:
            if step.startswith("token "):
                token = lab.sh("ctl-1", f"cd; cat {host}.token")
                (lab.home / "token").write_text(token)
                lab.lab("push", host, str(lab.home / "token"), f"/root/{host}.token")
                lab.sh(host, f"chmod 600 /root/{host}.token")
            elif step == "leads":
                eventually("the server leads", 20, lambda: lab.mesh("server list"))
            elif step == "extensions":
                lines = re.search(r"^basicConstraints[^`]+", sections(), re.MULTILINE)[0]
                lab.sh(host, f"cd; echo {shlex.quote(lines)} >mesh.ext")
            elif step == "well":
                lab.well()
            elif step == "votes":
                eventually("both servers vote", 40, lambda: all(one["voter"] for one in lab.asked("server list")))
            else:
                lab.sh(host, f"cd; {step}")
        return
