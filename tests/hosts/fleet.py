"""The hosts of the scenes: commands on them, playbooks for them, and the calls that go on meanwhile."""

import contextlib
import fcntl
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import time

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parent.parent
TARGET = (ROOT / (os.environ.get("CARGO_TARGET_DIR") or "target")).resolve()
BINARIES = pathlib.Path(os.environ.get("MESH_TESTS_BIN") or TARGET / "debug").resolve()
ANSIBLE = TARGET / "tmp/ansible"
# The short form checks the same things, with one round and small numbers.
SHORT = os.environ.get("MESH_TESTS_FORM") == "short"
SERVERS = ["ctl-1", "ctl-2", "ctl-3"]
AGENTS = ["app-1", "app-2"]
HOSTS = SERVERS + AGENTS
FAKETIME = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1"
CLOCK = {
    "LD_PRELOAD": FAKETIME,
    "FAKETIME_NO_CACHE": "1",
    "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    "FAKETIME_DISABLE_SHM": "1",
    "NO_FAKE_STAT": "1",
}


# So many times what is promised is given, as other machines are slower or busy.
SLOWER = 3
# No deadline is shorter than this, because a shared machine can stall a host for seconds.
SHORTEST_DEADLINE = 30

# Each kind of call that the application makes all the time.
KINDS = ("fresh", "kept", "named", "fixed", "sql", "sql named", "sql fixed")


class Failed(Exception):
    """What a scene found was not what it expected."""


def expect(good: object, text: str) -> None:
    if not good:
        raise Failed(text)


def eventually(what: str, seconds: float, look):
    """Looks until there is something to see, and returns it; on a slow machine for longer than it should take."""
    seconds = max(seconds * SLOWER, SHORTEST_DEADLINE)
    until, last = time.monotonic() + seconds, None
    while True:
        is_last = time.monotonic() >= until
        try:
            found = look()
            if found:
                return found
        except (Failed, json.JSONDecodeError) as why:
            last = why
        if is_last:
            raise Failed(f"{what}: not within {seconds:g} s{f'; the last try: {last}' if last else ''}")
        time.sleep(0.2)


def failures(tally: dict) -> dict[str, int]:
    return {kind: count for kind, count in tally["done"].items() if kind.endswith(" failed")}


def run(command: list, timeout: float = 180, check: bool = True, **options) -> subprocess.CompletedProcess:
    """Runs a command of this machine; what it prints is kept."""
    command = [str(word) for word in command]
    try:
        ran = subprocess.run(command, capture_output=True, text=True, timeout=timeout, check=False, **options)
    except subprocess.TimeoutExpired as why:
        raise Failed(f"{' '.join(command)}: not done after {timeout:g} s\n{why.stdout}\n{why.stderr}") from why
    if check and ran.returncode:
        raise Failed(f"{' '.join(command)}: exit code {ran.returncode}\n{ran.stdout[-6000:]}{ran.stderr[-3000:]}")
    return ran


@contextlib.contextmanager
def locked(path: pathlib.Path):
    """Holds the lock of a directory against other runs. The lock is a file next to it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{path}.lock", "w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(f"waiting for another run that uses {path}", flush=True)
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


@contextlib.contextmanager
def installed(folder: pathlib.Path, wanted: str, install):
    """Locks a directory that all runs share, and has `install` fill it unless it already holds `wanted`."""
    mark = folder / "installed"
    with locked(folder):
        if not (mark.exists() and mark.read_text() == wanted):
            shutil.rmtree(folder, ignore_errors=True)
            install()
            mark.write_text(wanted)
        yield


def install_once(folder: pathlib.Path, wanted: str, install) -> None:
    with installed(folder, wanted, install):
        pass


class Fleet:
    """Five hosts: three for control servers, two that run services."""

    def __init__(self, home: pathlib.Path, lab: str = "mh"):
        self.home = home
        self.clock = home / "clock"
        self.clock.mkdir(parents=True, exist_ok=True)
        self.lab_env = os.environ | {"LAB_ID": lab, "LAB_BIND": f"{self.clock}:/clock"}
        # What goes on beside the scenes, if anything does.
        self.aside: subprocess.Popen | None = None
        # The labs of the scenes with hosts of their own that are running.
        self.others: list[Fleet] = []
        # How much the application does: WebSockets, and as many streams of TCP; further calls a second.
        wanted = home / "shop.json"
        self.load = json.loads(wanted.read_text()) if wanted.exists() else {}

    def lab(self, *words: str, timeout: float = 180, check: bool = True, **options) -> subprocess.CompletedProcess:
        return run([ROOT / "tests/lab/lab.sh", *words], timeout, check, env=self.lab_env, **options)

    def exclusively(self):
        """Keeps other runs, also those of other checkouts, from using this LAB_ID."""
        labs = os.environ.get("LAB_DIR") or f"{os.environ.get('TMPDIR') or '/tmp'}/mesh-lab/run"
        return locked(pathlib.Path(labs) / self.lab_env["LAB_ID"])

    @contextlib.contextmanager
    def own_hosts(self, name: str, *hosts: str, **settings: str):
        """Starts another lab for one scene, and saves its journals if the scene fails."""
        lab = Fleet(self.home / name, f"{self.lab_env['LAB_ID']}-{name}")
        lab.lab_env |= settings
        self.others.append(lab)
        try:
            lab.lab("down")
            lab.lab("up", *hosts, timeout=400)
            yield lab
        except Exception:
            for host in hosts:
                (lab.home / f"{host}.log").write_text(lab.sh(host, "journalctl -o short-iso-precise", check=False))
            print(f"    the journals are in {lab.home}", flush=True)
            raise
        finally:
            if not (lab.home / "keep").exists():
                lab.lab("down")
            self.others.remove(lab)

    def down(self) -> None:
        for lab in [*self.others, self]:
            lab.lab("down")

    def up(self) -> None:
        self.lab("down")
        (self.clock / "faked").unlink(missing_ok=True)
        self.set_clock(HOSTS, 0)
        self.load = {"streams": 4, "rate": 0, "pause": 0.15} if SHORT else {"streams": 20, "rate": 0}
        self.lab("up", *HOSTS, timeout=400)
        inventory = self.home / "inventory"
        shutil.rmtree(inventory, ignore_errors=True)
        shutil.copytree(HERE / "inventory", inventory)
        shutil.copytree(ROOT / "ansible/example/group_vars", inventory / "group_vars")
        (inventory / "lab.ini").write_text(self.lab("inventory").stdout)

    def sh(self, host: str, line: str, timeout: float = 120, check: bool = True) -> str:
        """A line of shell on a host; what it prints."""
        return self.lab("exec", host, "sh", "-ec", line, timeout=timeout, check=check).stdout

    def mesh(self, line: str, host: str = "ctl-1", check: bool = True) -> str:
        """`mesh` on a host, by the clock that the daemons there go by."""
        clock = CLOCK | {"FAKETIME_TIMESTAMP_FILE": f"/clock/{host}"} if self.is_faked() else {}
        words = " ".join(f"{key}={value}" for key, value in clock.items())
        return self.sh(host, f"{words} mesh {line}", check=check)

    def asked(self, line: str, **options):
        """What `mesh` answers in JSON."""
        return json.loads(self.mesh(f"{line} --output=json", **options))

    def well(self, seconds: float = 60) -> None:
        """Waits until `mesh status` finds nothing wrong."""
        eventually("mesh status is clean", seconds, lambda: self.mesh("status") or True)

    def address(self, host: str) -> str:
        text = (self.home / "inventory/lab.ini").read_text()
        return re.search(rf"^{host} ansible_host=(\S+)$", text, re.MULTILINE)[1]

    def leader(self) -> str:
        """Who leads; fails while nobody does."""
        leaders = [one["name"] for one in self.asked("server list") if one["leader"]]
        expect(leaders, "no server leads")
        return leaders[0]

    def term(self) -> int:
        """How many elections there were, and those that came to nothing."""
        return self.asked("status", check=False)["status"]["term"]

    def lead(self, host: str) -> None:
        """Has a server lead."""
        if self.leader() != host:
            self.mesh(f"server transfer --to {host}")
            eventually(f"{host} leads", 15, lambda: self.leader() == host)

    def play(self, books: str, *words: str, timeout: float = 1800, check: bool = True) -> dict[str, dict[str, int]]:
        """Runs a playbook as an operator would, or several; what was done on each host, by their own count."""
        venv = ANSIBLE
        env = self.lab_env | {"PATH": f"{venv}/bin:{os.environ['PATH']}", "ANSIBLE_NOCOLOR": "1"}
        env |= {"ANSIBLE_CONFIG": str(ROOT / "ansible/ansible.cfg"), "ANSIBLE_HOME": str(self.home / "ansible")}
        command = [ROOT / "tests/lab/lab.sh", "op", venv / "bin/ansible-playbook", "-i", self.home / "inventory"]
        packages = ["-e", f"mesh_packages={self.home}/packages"] if "mesh_packages" not in " ".join(words) else []
        began = time.monotonic()
        ran = run([*command, *(ROOT / "ansible" / book for book in books.split()), *packages, *words], timeout, False, env=env)
        (self.home / f"{books.split()[0]}.log").write_text(ran.stdout + ran.stderr)
        print(f"    {books} {' '.join(words)}: {time.monotonic() - began:.1f} s", flush=True)
        if check and ran.returncode:
            raise Failed(f"{books}: exit code {ran.returncode}\n{ran.stdout[-8000:]}\n{ran.stderr[-2000:]}")
        recap = re.findall(r"^(\S+) +: (ok=.*)$", ran.stdout, re.MULTILINE)
        return {host: {k: int(v) for k, v in re.findall(r"(\w+)=(\d+)", text)} for host, text in recap}

    def wants(self, **wanted: object) -> None:
        """Says how much the application does from now on (shop.py)."""
        self.load |= wanted
        (self.home / "shop.json").write_text(json.dumps(self.load))
        self.lab("push", "app-1", str(self.home / "shop.json"), "/etc/shop.json")

    def tally(self) -> dict:
        """What the application has counted so far."""
        return json.loads(self.sh("app-1", "cat /run/shop/tally.json"))

    def tally_now(self) -> dict:
        """A tally that the application wrote after this call began."""
        began = time.time()
        return eventually("the application counts", 15, lambda: (now := self.tally())["at"] > began and now)

    def more_calls(self) -> dict:
        """The tally once another call of each kind has ended, well or not, so that it includes those that are under way."""
        kinds = [kind for kind in KINDS if "fixed" not in kind or self.load.get("fixed")]
        kinds += ["websocket", "tcp", *(["many"] if self.load.get("rate") else [])]
        count = lambda tally, kind: tally["done"].get(kind, 0) + tally["done"].get(f"{kind} failed", 0)
        first = self.tally_now()

        def all_ended() -> dict:
            now = self.tally()
            waiting = [kind for kind in kinds if count(now, kind) == count(first, kind)]
            expect(not waiting, f"no call has ended of {waiting}")
            return now

        return eventually("the application goes on calling", 15, all_ended)

    @contextlib.contextmanager
    def calls_go_on(self, rate: int = 0, streams_last: float | None = None):
        """No call may fail meanwhile, with `rate` more of them in a second; and streams last, all the time or so many seconds."""
        try:
            if rate:
                self.wants(rate=rate)
            before = self.more_calls() if rate else self.tally_now()
            yield
            time.sleep(0.5)
            after = self.more_calls()
        finally:
            if rate:
                self.wants(rate=0)
        failed = sum(failures(after).values()) - sum(failures(before).values())
        expect(not failed, f"{failed} calls failed, such as {after['failures'][-min(failed, 5):]}")
        took = after["at"] - before["at"]
        again = after["again"] - before["again"]
        made = sum(after["done"].values()) - sum(before["done"].values())
        expect(not again, f"{again} calls had to be sent again on another connection")
        least = before["at"] + (took if streams_last is None else streams_last)
        ended = [one[0] - before["at"] for one in after["ended"] if one[0] >= before["at"]]
        if ended:
            print(f"    {len(ended)} streams ended, the last after {max(ended):.1f} s", flush=True)
        cut = [one for one in after["ended"] if before["at"] <= one[0] < least]
        expect(not cut, f"{len(cut)} streams ended after {cut[0][0] - before['at'] if cut else 0:.1f} s, such as {cut[:5]}")
        slowest = max([0, *(took for second, took in after["slowest"].items() if int(second) >= before["at"])])
        print(f"    {made} calls ({made / took:.0f} a second), none failed, {again} were sent again, the slowest took {slowest:.2f} s", flush=True)

    def calls_pass(self, within: float, steady: float = 1.5) -> float:
        """Waits until calls of each kind pass and none has failed for a moment; how long that took."""
        began = time.monotonic()
        first = self.tally_now()["done"]
        kinds = [kind for kind in KINDS if "fixed" not in kind or self.load.get("fixed")]

        def steadily() -> bool:
            now = self.tally()
            passed = all(now["done"].get(kind, 0) > first.get(kind, 0) for kind in kinds)
            streams = now["open"] == 2 * self.load["streams"]
            return passed and streams and not any(one[0] > now["at"] - steady for one in now["failures"])

        try:
            eventually("calls pass again", within + steady, steadily)
        except Failed as why:
            now = self.tally()
            raise Failed(f"{why}; {now['open']} streams are open, {now['done']}, {now['failures'][-5:]}") from why
        return max(0.0, time.monotonic() - began - steady)

    def logs(self, lines: int = 60) -> None:
        """What the daemons of each host said last, for whoever reads of a failure."""
        for host in re.findall(r"^(\S+) ansible_host=", self.lab("inventory").stdout, re.MULTILINE):
            folder = self.home / "logs"
            folder.mkdir(exist_ok=True)
            units = "-u meshd -u mesh-agent -u nginx -u shop -u talk -u mesh-net -u mesh-names -u 'postgresql@*'"
            told = self.sh(host, f"journalctl --no-pager -o short-iso-precise {units}", check=False)
            (folder / f"{host}.log").write_text(told)
            print(f"--- {host}, the last {lines} lines of {folder}/{host}.log")
            print("\n".join(told.splitlines()[-lines:]), flush=True)
        print(self.mesh("status", check=False), file=sys.stdout, flush=True)

    def set_clock(self, hosts: list[str], hours: float) -> None:
        """Sets the clock by which the daemons of these hosts go apart from this machine's."""
        for host in hosts:
            (self.clock / "next").write_text(f"{hours * 3600:+.0f}\n")
            (self.clock / "next").rename(self.clock / host)

    def fake_clocks(self, hosts: list[str]) -> None:
        """Has the daemons of these hosts go by a clock that can be set, from their next start on."""
        lines = "".join(f"Environment={key}={value}\n" for key, value in CLOCK.items())
        text = f"[Service]\n{lines}Environment=FAKETIME_TIMESTAMP_FILE=/clock/%H\n"
        for host in hosts:
            for unit in ("meshd", "mesh-agent"):
                folder = f"/etc/systemd/system/{unit}.service.d"
                self.sh(host, f"mkdir -p {folder}; printf '%s' '{text}' >{folder}/clock.conf")
            self.sh(host, "systemctl daemon-reload")
        (self.clock / "faked").touch()

    def is_faked(self) -> bool:
        """Whether clocks can be set."""
        return (self.clock / "faked").exists()


def install(fleet: Fleet, lab: Fleet, host: str, *packages: str) -> None:
    """Installs what `fleet` has made on a host of `lab`."""
    for name in packages:
        file = next((fleet.home / "packages").glob(f"{name}_*.deb"))
        lab.lab("push", host, str(file), f"/root/{name}.deb")
    lab.sh(host, f"cd; dpkg -i {' '.join(f'{name}.deb' for name in packages)}")
