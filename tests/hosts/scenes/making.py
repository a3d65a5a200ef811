"""From packages and bare hosts to a mesh in which applications call each other."""

import contextlib
import hashlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor

from fleet import ANSIBLE, BINARIES, HERE, HOSTS, ROOT, SERVERS, TARGET, Fleet, eventually, expect, install, installed, run

FIRST = re.search(r'^version = "(.+)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
NEXT = f"{FIRST}.1"
# What each package has besides its program.
CONTENTS = {
    "mesh": [
        "/usr/share/bash-completion/completions/mesh",
        "/usr/share/zsh/site-functions/_mesh",
        "/usr/share/fish/vendor_completions.d/mesh.fish",
        "/usr/share/man/man1/mesh.1.gz",
    ],
    "meshd": [
        "/usr/lib/systemd/system/meshd.service",
        "/usr/share/meshd/meshd.toml",
        "/usr/share/man/man8/meshd.8.gz",
    ],
    "mesh-agent": [
        "/usr/lib/systemd/system/mesh-agent.service",
        "/usr/lib/systemd/system/mesh-ready.target",
        "/usr/lib/systemd/system/mesh-virtual-ips.service",
        "/usr/lib/mesh/remove-rules",
        "/usr/lib/udev/rules.d/84-mesh.rules",
        "/usr/share/mesh-agent/agent.toml",
        "/usr/share/man/man8/mesh-agent.8.gz",
    ],
}
# How tokens of the mesh begin.
TOKEN = r"mesh1\.[ajs]\.[a-z0-9-]+\.[0-9a-zA-Z]{8}"


def repackaged(fleet: Fleet) -> None:
    """The packages are made twice alike, and once more with the next version."""
    folder, again = fleet.home / "packages", fleet.home / "again"
    with ThreadPoolExecutor() as builds:
        later = builds.submit(build, fleet.home / "next", NEXT)
        build(again, FIRST)
        later.result()
    expect(hashes(folder) == hashes(again), f"not the same twice: {hashes(folder)} and {hashes(again)}")
    fleet.aside = check(folder)


def packages(fleet: Fleet) -> None:
    """The packages are made, and RPM reads its own."""
    folder = fleet.home / "packages"
    strip_binaries(fleet)
    build(folder, FIRST)
    for package in sorted(folder.glob("*.rpm")):
        name = package.name.rsplit("-", 2)[0]
        for query in ("--info", "--requires", "--scripts"):
            said = run(["rpm", "-qp", query, package])
            expect(not said.stderr, f"rpm -qp {query} {name}: {said.stderr}")
        files = run(["rpm", "-qpl", package]).stdout.splitlines()
        missing = [file for file in (f"/usr/bin/{name}", *CONTENTS[name]) if file not in files]
        expect(not missing, f"{package.name} lacks {missing}")
    # mesh-names.service runs `ip`.
    requires = run(["rpm", "-qpR", next(folder.glob("mesh-agent-*.rpm"))]).stdout
    depends = run(["dpkg-deb", "-f", next(folder.glob("mesh-agent_*.deb")), "Depends"]).stdout
    expect("iproute" in requires.split() and "iproute2" in depends, f"mesh-agent needs only {requires} and {depends}")
    expect("nftables" in requires.split() and "nftables" in depends, f"mesh-agent needs only {requires} and {depends}")
    # Ubuntu 22.04 has systemd 249.
    expect("systemd (>= 249)" in depends, f"mesh-agent needs {depends}")


def deb_packages(fleet: Fleet) -> None:
    """The packages for Debian are made, unless another run has made them."""
    shared_packages(fleet.home / "packages", FIRST, "deb")


def next_packages(fleet: Fleet) -> None:
    """The same with the next version."""
    shared_packages(fleet.home / "next", NEXT, "deb")


def rpm_packages(fleet: Fleet) -> None:
    """The same for RPM, with both versions."""
    shared_packages(fleet.home / "packages", FIRST, "rpm")
    shared_packages(fleet.home / "next", NEXT, "rpm")


def shared_packages(folder: pathlib.Path, version: str, kind: str) -> None:
    """Puts packages into `folder`. All runs share them until the binaries, the units, the manual or the packaging change."""
    stats = [(BINARIES / name).stat() for name in CONTENTS]
    inputs = hashlib.sha256(repr([BINARIES, version, *((stat.st_size, stat.st_mtime_ns) for stat in stats)]).encode())
    sources = [path for name in ("systemd", "packaging", "docs") for path in (ROOT / name).rglob("*") if path.is_file()]
    for path in sorted([*sources, ROOT / "CHANGELOG.md", ROOT / "LICENSE", ROOT / "Cargo.lock"]):
        inputs.update(f"{path.relative_to(ROOT)} {path.stat().st_mode}".encode() + path.read_bytes())
    shared = TARGET / f"tmp/host-packages/{'first' if version == FIRST else 'next'}-{kind}"
    folder.mkdir(parents=True, exist_ok=True)
    for file in folder.glob(f"*.{kind}"):
        file.unlink()
    with installed(shared, inputs.hexdigest(), lambda: build(shared, version, kind, binaries=BINARIES)):
        for file in shared.glob(f"*.{kind}"):
            shutil.copy(file, folder)


def current_packages(fleet: Fleet) -> list[str]:
    """The arguments that give a playbook the packages of the version that the fleet runs."""
    is_upgraded = fleet.sh("ctl-1", "dpkg-query -W -f '${Version}' meshd") == f"{NEXT}-1"
    return ["-e", f"mesh_packages={fleet.home}/{'next' if is_upgraded else 'packages'}"]


def check(folder: pathlib.Path) -> subprocess.Popen:
    """Has Lintian look at the packages for Debian, which takes long and goes on beside other scenes."""
    debs = sorted(folder.glob("*.deb"))
    expect(len(debs) == 3, f"found {debs}")
    command = ["nice", "lintian", "--fail-on=error,warning", "--tag-display-limit=0", *debs]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def strip_binaries(fleet: Fleet) -> None:
    # What is stripped once takes little time to be packed three times.
    binaries = fleet.home / "binaries"
    shutil.rmtree(binaries, ignore_errors=True)
    binaries.mkdir()
    for name in ("mesh", "meshd", "mesh-agent"):
        run(["strip", "-o", binaries / name, BINARIES / name])


def build(folder: pathlib.Path, version: str, *kinds: str, binaries: pathlib.Path | None = None) -> None:
    env = {"OUT": str(folder), "VERSION": version, "COMPRESS": "fast", "BINARIES": str(binaries or folder.parent / "binaries")}
    run([ROOT / "packaging/build", *kinds], 900, env=os.environ | env)


def hashes(folder: pathlib.Path) -> dict[str, str]:
    return {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in folder.iterdir()}


def playbooks(fleet: Fleet) -> None:
    """The playbooks pass ansible-lint's strictest profile, and the example inventory is one to start from."""
    venv = ANSIBLE
    tree = fleet.home / "lint"
    shutil.rmtree(tree, ignore_errors=True)
    shutil.copytree(ROOT / "ansible", tree)
    env = os.environ | {"PATH": f"{venv}/bin:{os.environ['PATH']}", "ANSIBLE_HOME": str(fleet.home / "ansible")}
    run([venv / "bin/ansible-lint", "--offline", "--profile", "production"], 400, cwd=tree, env=env)
    # Inventories often have full names, which the mesh has not.
    told = ["-m", "ansible.builtin.debug", "-a", "msg={{ mesh_own_name }}"]
    named = run([venv / "bin/ansible", "all", "-i", "Web-1.corp.example,", "--playbook-dir", tree, *told], cwd=tree, env=env).stdout
    expect('"msg": "web-1"' in named, named)
    listed = json.loads(run([venv / "bin/ansible-inventory", "-i", "example", "--list"], cwd=tree, env=env).stdout)
    known = listed["_meta"]["hostvars"]
    expect(set(known) == {*listed["meshd"]["hosts"], *listed["agents"]["hosts"]} and len(known) == 5, f"hosts: {list(known)}")
    written = {name: text for one in known.values() for name, text in one.get("mesh_host_files", {}).items()}
    expect(len(written) == 2, f"host files: {list(written)}")
    for name, text in written.items():
        (tree / name).write_text(text)
        run([fleet.home / "binaries/mesh", "lint", tree / name])


def bootstrap(fleet: Fleet) -> None:
    """Five bare hosts become a mesh by one playbook, of which nothing was known before."""
    fleet.up()
    applications(fleet)
    said = fleet.play("bootstrap.yml", "--check", "--limit", "ctl-1,app-1")
    expect(set(said) == {"ctl-1", "app-1"} and not any(count["failed"] for count in said.values()), f"checked on {said}")
    there = [host for host in HOSTS if fleet.sh(host, "ls -d /etc/mesh /usr/bin/mesh* 2>/dev/null || true")]
    expect(not there, f"a check has changed {there}")
    # As wordy as can be: no token may stand there, nor in what the hosts log, nor among arguments.
    with arguments(fleet) as words:
        said = fleet.play("bootstrap.yml", "-vvv")
    told = (fleet.home / "bootstrap.yml.log").read_text()
    told += "".join(fleet.sh(host, "journalctl --no-pager") for host in said)
    for program in (b"ansible-playbook", b"/usr/bin/meshd"):
        expect(any(program in line for line in words), f"{program} was not seen")
    secrets = re.findall(TOKEN, told + b"\n".join(words).decode(errors="replace"))
    expect(not secrets, f"secrets were told, such as {secrets[:3]}")
    expect(set(said) == set(HOSTS), f"done on {sorted(said)}")
    first_policy(fleet)
    left = fleet.sh("app-1", "ls /etc/mesh; cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' '")
    expect("join.token" not in left, f"a token is left: {left}")


def set_up(fleet: Fleet) -> None:
    """Five bare hosts become a mesh as in `bootstrap`, without its checks of the playbook."""
    fleet.up()
    applications(fleet)
    # The playbook would take much longer for this, one server after the other.
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda host: install(fleet, fleet, host, "mesh", "meshd" if host in SERVERS else "mesh-agent"), HOSTS))
    fleet.play("bootstrap.yml")
    first_policy(fleet)


def first_policy(fleet: Fleet) -> None:
    fleet.lab("push", "ctl-1", str(HERE / "policy.toml"), "/root/policy.toml")
    fleet.mesh("lint /root/policy.toml && mesh apply /root/policy.toml -m 'the shop calls' && mesh wait")
    # db and pages are called already, and get their instances in the next scene.
    wrong = lambda: [line.split(" is called but")[0] for line in fleet.mesh("status", check=False).splitlines() if line.startswith("×")]
    eventually("mesh status misses only db and pages", 60, lambda: wrong() == ["× outage: service db", "× outage: service pages"])
    votes = lambda: [one["voter"] for one in fleet.asked("server list")] == [True] * 3
    eventually("three servers vote", 30, votes)


@contextlib.contextmanager
def arguments(fleet: Fleet):
    """The command lines of the playbook's and the hosts' processes meanwhile. Other suites run on this machine too."""
    seen, over = set(), threading.Event()
    hosts = {fleet.sh(host, "readlink /proc/1/ns/pid").strip() for host in HOSTS}
    playbook = f"ANSIBLE_HOME={fleet.home / 'ansible'}\0".encode()

    def look() -> None:
        while not over.wait(0.02):
            for path in pathlib.Path("/proc").glob("[0-9]*/cmdline"):
                with contextlib.suppress(OSError):
                    line = path.read_bytes()
                    if line not in seen and (
                        os.readlink(path.parent / "ns/pid") in hosts or playbook in (path.parent / "environ").read_bytes()
                    ):
                        seen.add(line)

    looking = threading.Thread(target=look, daemon=True)
    looking.start()
    try:
        yield seen
    finally:
        over.set()
        looking.join()


def applications(fleet: Fleet) -> None:
    """nginx and PostgreSQL as their packages set them up, and two applications that know nothing of the mesh."""
    for host in ("app-1", "app-2"):
        fleet.sh(host, """
            echo '<h1>pages</h1>' >/var/www/html/index.html
            sed -i '/::/d; s/listen 80 /listen 127.0.0.1:8081 /' /etc/nginx/sites-enabled/default
            systemctl enable --now nginx
        """)
    fleet.sh("app-2", """
        sed -i '1i host shop shop 127.0.0.1/32 trust' /etc/postgresql/15/main/pg_hba.conf
        systemctl enable --now postgresql
        su postgres -c 'createuser shop; createdb -O shop shop'
    """, 200)
    unit(fleet, "app-2", "talk", "/usr/local/bin/talk 7001 7002")
    fleet.sh("app-2", "systemctl start talk")
    # It calls from its start on, so it waits for the mesh as docs/how-to/register-services.md says.
    waits = ["Wants=mesh-ready.target", "After=mesh-ready.target"]
    unit(fleet, "app-1", "shop", "/usr/local/bin/shop /run/shop/tally.json", waits)
    fleet.wants()


def unit(fleet: Fleet, host: str, name: str, command: str, order: list[str] | None = None) -> None:
    """A program of this folder as a unit of a host, which starts with it."""
    fleet.lab("push", host, str(HERE / f"{name}.py"), f"/usr/local/bin/{name}")
    lines = ["[Unit]", *(order or []), "[Service]", "DynamicUser=yes", f"RuntimeDirectory={name}"]
    lines += [f"ExecStart={command}", "[Install]", "WantedBy=multi-user.target"]
    words = " ".join(f"'{line}'" for line in lines)
    fleet.sh(host, f"""
        chmod 755 /usr/local/bin/{name}
        printf '%s\\n' {words} >/etc/systemd/system/{name}.service
        systemctl daemon-reload
        systemctl enable {name}
    """)


def adopted(fleet: Fleet) -> None:
    """nginx and PostgreSQL become services by a command each, which shows first what it writes."""
    before = written(fleet, "app-2")
    adopt = {"nginx": "--service pages", "postgresql@15-main": "--service db"}
    for name, words in adopt.items():
        shown = fleet.sh("app-2", f"mesh service adopt {name} {words} --dry-run")
        expect("ExecStop=" in shown, shown)
        expect(written(fleet, "app-2") == before, f"a dry run for {name} wrote something")
    for name, words in adopt.items():
        fleet.sh("app-2", f"mesh service adopt {name} {words}")
        again = fleet.sh("app-2", f"mesh service adopt {name} {words} 2>&1 || true")
        expect("is already in the mesh" in again, f"adopted twice: {again}")
        stops = fleet.sh("app-2", f"systemctl show -P ExecStop {name}")
        expect("service drain" in stops, f"systemd does not drain {name}: {stops}")
    fleet.well()


def not_adopted(fleet: Fleet) -> None:
    """A unit whose port the firewall redirects is refused."""
    redirect = "PREROUTING -t nat -p tcp --dport 8099 -j REDIRECT --to-ports 8081"
    refused = fleet.sh("app-2", f"""
        iptables-nft -A {redirect}
        systemd-run --quiet --unit=files python3 -m http.server 8099
        timeout 60 sh -c 'until ss -Hltn sport 8099 | grep -q .; do sleep 0.1; done'
        mesh service adopt files 2>&1 || true
        systemctl stop files
        iptables-nft -D {redirect}
    """)
    expect("sends connections elsewhere" in refused, refused)


def written(fleet: Fleet, host: str) -> str:
    """What there is in the folders that belong to the operator."""
    return fleet.sh(host, "find /etc/systemd /etc/mesh -type f -exec sha256sum {} + | sort; find /etc/systemd /etc/mesh -type d | sort")


def calls(fleet: Fleet) -> None:
    """Applications that know nothing of the mesh call each other through it, and nobody else does."""
    fleet.sh("app-1", "systemctl enable --now mesh-net; systemctl start shop")
    took = fleet.calls_pass(30)
    print(f"    calls passed after {took:.1f} s")
    other = "curl -s -o /dev/null -w '%{http_code}' http://127.0.0.1:9001/"
    code = fleet.sh("app-1", f"systemd-run --quiet --pipe --wait --unit=other {other}")
    expect(code == "403", f"another unit got {code}, expected 403")
    why = fleet.mesh("why shop pages GET /")
    expect("allow.pages/shop" in why, why)


# Makes the bundle of a container that shares the host's network, and its files, to make one call.
CONTAINER = """
    import json
    config = json.load(open("config.json"))
    config["process"] |= {{"terminal": False, "args": ["sh", "-c", {call!r}]}}
    config["root"] = {{"path": "root", "readonly": True}}
    config["mounts"] = [one for one in config["mounts"] if one["destination"] in ("/proc", "/dev")]
    kinds = ("pid", "mount", "uts", "ipc")
    config["linux"] = {{"namespaces": [{{"type": kind}} for kind in kinds]}}
    json.dump(config, open("config.json", "w"))
"""


def told_apart(fleet: Fleet) -> None:
    """Users, instances of one template unit, and containers that share the host's network are callers of their own."""
    units = {"batch": "batch@one.service", "boxed": "box.slice"}
    files = "".join(f'[instance.{name}]\nservice = "shop"\nport = {port}\nunit = "{unit}"\n'
                    for port, (name, unit) in enumerate(units.items(), 8091))
    files += '[instance.clerk]\nservice = "shop"\nport = 8099\nuser = "games"\n'
    (fleet.home / "callers.toml").write_text(files)
    fleet.lab("push", "app-1", str(fleet.home / "callers.toml"), "/etc/mesh/services.d/callers.toml")
    call = "curl -s -o /dev/null -w '%{http_code}' -H 'Host: pages' http://127.0.0.1:7380/"
    # As by `--network host`: a scope of its own, and every namespace but that one.
    run_in = "systemd-run --quiet --pipe --wait --unit=runtime systemd-run --quiet --scope --slice="
    box = "crun --cgroup-manager=disabled run --no-new-keyring --bundle /run/box box"
    fleet.sh("app-1", f"""
        mkdir -p /run/box/root; mount --bind / /run/box/root
        cd /run/box; crun spec; python3 - <<'END'
{textwrap.dedent(CONTAINER).format(call=call)}
END
    """)
    callers = {
        f"systemd-run --quiet --pipe --wait --unit=batch@one.service {call}": "200",
        f"systemd-run --quiet --pipe --wait --unit=batch@two.service {call}": "403",
        f"{run_in}box.slice {box}": "200",
        f"{run_in}other.slice {box}": "403",
        f"setpriv --reuid games --clear-groups {call}": "200",
        f"setpriv --reuid news --clear-groups {call}": "403",
    }
    try:
        known = lambda: "boxed" in fleet.sh("app-1", "mesh service list")
        eventually("the callers are declared", 5, known)
        # The agent lists an instance before its caller rule is in effect.
        eventually("the caller rules are in effect", 5, lambda: fleet.sh("app-1", next(iter(callers))).strip() == "200")
        for caller, wanted in callers.items():
            code = fleet.sh("app-1", caller).strip()
            expect(code == wanted, f"{caller}: got {code}, expected {wanted}")
    finally:
        fleet.sh("app-1", "rm /etc/mesh/services.d/callers.toml; umount /run/box/root")
    fleet.well()


def proposed(fleet: Fleet) -> None:
    """Applications that nobody declared get on the mesh by what `mesh adopt` proposes from afar, and Ansible takes it there."""
    till = lambda port, more: fleet.sh("app-2", f"""
        unit() {{ printf '%s\\n' [Service] DynamicUser=yes "ExecStart=$2" >/etc/systemd/system/$1.service; }}
        unit ledger '/usr/local/bin/talk 7101 7102'
        unit till "/bin/bash -c 'exec 3<>/dev/tcp/127.0.0.1/{port}; {more} exec sleep infinity'"
        systemctl daemon-reload; systemctl start ledger
        timeout 60 sh -c 'until ss -Hltn sport = :7102 | grep -q .; do sleep 0.1; done'
        systemctl restart till
    """)
    till(7102, "")
    eventually("the till is connected", 20, lambda: fleet.sh("app-2", "ss -Htn state established dport = :7102").strip())
    fleet.mesh("adopt app-2 --minutes 0 --out /root/found && mesh lint /root/found")
    host, policy = (fleet.sh("ctl-1", f"cat /root/found/{name}.toml") for name in ("host", "policy"))
    found = re.findall(r"^\[instance\.(\S+)\]$", host, re.MULTILINE)
    expect(found == ["ledger", "ledger-7102", "till"], f"expected what is not of the mesh yet: {host}")
    expect('[[allow.ledger-7102]]\nfrom = ["till"]' in policy, policy)
    vars_of = fleet.home / "inventory/host_vars/app-2.yml"
    before = vars_of.read_text()
    more = before.replace("chat, feed]", f"chat, feed, {', '.join(found)}]") + "  found.toml: |\n" + textwrap.indent(host, "    ")
    try:
        vars_of.write_text(more)
        fleet.play("add-host.yml", "--limit", "app-2")
        fleet.sh("ctl-1", "cp /root/found/policy.toml /root/found.toml")
        fleet.mesh("apply /root/found.toml -m 'the till writes into the ledger' && mesh wait")
        port = re.search(r'"ledger-7102", listen = "127.0.0.1:(\d+)"', host)[1]
        # systemd would take what begins with one dollar for its own.
        ask = r"echo paid >&3; read -t 9 said <&3; echo ledger says \$\$said;"
        carried = lambda: till(port, ask) or "ledger says paid" in fleet.sh("app-2", "sleep 1; journalctl -u till -o cat")
        eventually("the till reaches the ledger by the mesh", 20, carried)
        other = f"exec 3<>/dev/tcp/127.0.0.1/{port}; echo theft >&3; read -t 9 said <&3; echo got $said"
        said = fleet.sh("app-2", f"systemd-run --quiet --pipe --wait --unit=thief bash -c '{other}'", check=False)
        expect("theft" not in said, f"another unit writes into the ledger: {said}")
    finally:
        vars_of.write_text(before)
        fleet.sh("app-2", """
            systemctl stop till ledger; rm -f /etc/systemd/system/till.service /etc/systemd/system/ledger.service
            systemctl daemon-reload; rm -f /etc/mesh/services.d/found.toml
        """)
        fleet.mesh("delete found.toml 2>/dev/null || true")
    may = lambda: sorted(fleet.asked("node show app-2")["node"]["policy"]["services"])
    expect(found[0] in may(), f"app-2 may host {may()}")
    fleet.mesh("node policy app-2 --service chat --service db --service feed --service pages")
    fleet.well()


def again(fleet: Fleet) -> None:
    """The playbook changes nothing where nothing is to be changed."""
    with fleet.calls_go_on():
        unchanged(fleet, HOSTS, "bootstrap.yml")


def no_other_mesh(fleet: Fleet) -> None:
    """The first server has a new disk: the playbook makes no second mesh beside the one that goes on."""
    fleet.sh("ctl-1", "systemctl stop meshd; mv /var/lib/meshd /var/lib/kept; install -d -o meshd -g meshd -m 700 /var/lib/meshd")
    try:
        fleet.play("bootstrap.yml", "--limit", "ctl-1", check=False)
        told = (fleet.home / "bootstrap.yml.log").read_text()
        expect("other servers of the inventory have a mesh" in told, told[-3000:])
        left = fleet.sh("ctl-1", "ls /var/lib/meshd")
        expect(not left, f"another mesh was begun: {left}")
        # What it says to do instead works on a server that never had a token.
        fleet.sh("ctl-2", "mesh token rescue; mesh server list; rm /etc/mesh/admin.token /etc/mesh/cli.toml")
    finally:
        fleet.sh("ctl-1", "systemctl stop meshd; rmdir /var/lib/meshd; mv /var/lib/kept /var/lib/meshd; systemctl start meshd")
    fleet.well()


def unchanged(fleet: Fleet, hosts: list[str], books: str, *words: str) -> None:
    """Playbooks go over all of `hosts` and change nothing."""
    said = fleet.play(books, *words)
    changed = {host: count["changed"] for host, count in said.items() if count["changed"]}
    expect(set(said) == set(hosts) and not changed, f"{books} went over {sorted(said)} and changed {changed}")
