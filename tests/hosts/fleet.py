"""The hosts of the scenes: commands on them, playbooks for them, and the calls that go on meanwhile."""

import contextlib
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
# The part of the calls that even such a machine makes.
LEAST = 4

# Each kind of call that the application makes all the time.
KINDS = ("fresh", "kept", "named", "fixed", "sql", "sql named", "sql fixed")


class Failed(Exception):
    """What a scene found was not what it expected."""


def expect(good: object, text: str) -> None:
    if not good:
        raise Failed(text)


def eventually(what: str, seconds: float, look):
    """Looks until there is something to see, and returns it; on a slow machine for longer than it should take."""
    until, last = time.monotonic() + seconds * SLOWER, None
    while time.monotonic() < until:
        try:
            found = look()
            if found:
                return found
        except (Failed, json.JSONDecodeError) as why:
            last = why
        time.sleep(0.2)
    raise Failed(f"{what}: not within {seconds:g} s{f'; the last try: {last}' if last else ''}")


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


def typically(limit: float, measure) -> float:
    """What `measure` gives, if that is within `limit`; else the median of three, as busy machines are late now and then."""
    took = [measure()]
    while took[0] >= limit and len(took) < 3:
        took.append(measure())
    return sorted(took)[len(took) // 2]


class Fleet:
    """Five hosts: three for control servers, two that run services."""

    def __init__(self, home: pathlib.Path, lab: str = "mh"):
        self.home = home
        self.clock = home / "clock"
        self.clock.mkdir(parents=True, exist_ok=True)
        self.lab_env = os.environ | {"LAB_ID": lab, "LAB_BIND": f"{self.clock}:/clock"}
        # What goes on beside the scenes, if anything does.
        self.aside: subprocess.Popen | None = None
        # How much the application does: WebSockets, and as many streams of TCP; further calls a second.
        wanted = home / "shop.json"
        self.load = json.loads(wanted.read_text()) if wanted.exists() else {}

    def lab(self, *words: str, timeout: float = 180, check: bool = True, **options) -> subprocess.CompletedProcess:
        return run([ROOT / "tests/lab/lab.sh", *words], timeout, check, env=self.lab_env, **options)

    def up(self) -> None:
        self.lab("down")
        (self.clock / "faked").unlink(missing_ok=True)
        self.set_clock(HOSTS, 0)
        self.load = {"streams": 20, "rate": 0}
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

    def play(self, books: str, *words: str, timeout: float = 900, check: bool = True) -> dict[str, dict[str, int]]:
        """Runs a playbook as an operator would, or several; what was done on each host, by their own count."""
        venv = self.home.parent / "ansible"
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

    @contextlib.contextmanager
    def calls_go_on(self, rate: int = 0, streams_last: float | None = None):
        """No call may fail meanwhile, with `rate` more of them in a second; and streams last, all the time or so many seconds."""
        try:
            if rate:
                self.wants(rate=rate)
                time.sleep(1)
            before = self.tally()
            yield
            time.sleep(0.5)
            after = self.caught_up(rate, before)
        finally:
            if rate:
                self.wants(rate=0)
        failed = sum(failures(after).values()) - sum(failures(before).values())
        expect(not failed, f"{failed} calls failed, such as {after['failures'][-min(failed, 5):]}")
        took = after["at"] - before["at"]
        again = after["again"] - before["again"]
        made = sum(after["done"].values()) - sum(before["done"].values())
        expect(made >= min(20, took), f"only {made} calls were made in {took:.0f} s")
        expect(not again, f"{again} calls had to be sent again on another connection")
        least = before["at"] + (took if streams_last is None else streams_last)
        ended = [one[0] - before["at"] for one in after["ended"] if one[0] >= before["at"]]
        if ended:
            print(f"    {len(ended)} streams ended, the last after {max(ended):.1f} s", flush=True)
        cut = [one for one in after["ended"] if before["at"] <= one[0] < least]
        expect(not cut, f"{len(cut)} streams ended after {cut[0][0] - before['at'] if cut else 0:.1f} s, such as {cut[:5]}")
        slowest = max([0, *(took for second, took in after["slowest"].items() if int(second) >= before["at"])])
        print(f"    {made} calls ({made / took:.0f} a second), none failed, {again} were sent again, the slowest took {slowest:.2f} s", flush=True)

    def caught_up(self, rate: int, before: dict) -> dict:
        """What the application has counted once it made up for calls that waited; a slow machine does not get there."""
        for _ in range(25):
            now = self.tally()
            many = (now["done"].get("many", 0) - before["done"].get("many", 0)) / (now["at"] - before["at"])
            if many >= rate * 0.99:
                return now
            time.sleep(0.2)
        expect(many > rate / LEAST, f"{many:.0f} calls a second were made, of {rate}")
        print(f"    this machine made {many:.0f} of the {rate} calls a second that were wanted", flush=True)
        return now

    def calls_pass(self, within: float, steady: float = 1.5) -> float:
        """Waits until calls of each kind pass and none has failed for a moment; how long that took."""
        began = time.monotonic()
        first = eventually("the application counts", 15, self.tally)["done"]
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
        for host in HOSTS:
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
