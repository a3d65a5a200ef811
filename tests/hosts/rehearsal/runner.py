"""Draws operations from a seed, runs the checks after each, and reports what failed.

Needs root. Takes the binaries from target/debug, or from the directory in MESH_TESTS_BIN.
MESH_TESTS_FORM=short makes the defaults a fixed seed and 3 minutes.
"""

import argparse
import inspect
import os
import pickle
import random
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

from fleet import SHORT, TARGET, Failed

from . import checks, company, setup  # noqa: F401 (company registers operations)
from .operations import OPERATIONS
from .traffic import Traffic, clock
from .world import HOSTS, World

SHORT_SEED = 1


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    seed, minutes = (SHORT_SEED, 3) if SHORT else (random.randrange(1_000_000), 15)
    add("--seed", type=int, default=seed, help="default: a random one")
    add("--minutes", type=float, default=minutes, help="start no step after this (default: 15)")
    add("--only", nargs="+", choices=OPERATIONS, metavar="OPERATION", help="run these, in order")
    add("--keep-going", action="store_true", help="record a failed check and continue")
    add("--keep", action="store_true", help="leave the lab running")
    add("--resume", action="store_true", help="use the lab that --keep left, and keep it")
    add("--down", action="store_true", help="stop the lab that --keep left")
    add("--list", action="store_true", help="list the operations")
    add("--lab", default="mr", help="the LAB_ID, to run several side by side (default: mr)")
    add("--home", type=Path, help="for packages and logs (default: target/tmp/rehearsal/LAB)")
    return parser.parse_args()


def draw(world: World, seed: int) -> Iterator[str]:
    """Shuffles the table again after each pass, so that a short run covers most of it."""
    shuffler = random.Random(seed)
    while True:
        deck = [name for name, one in OPERATIONS.items() for _ in range(one.weight)]
        shuffler.shuffle(deck)
        while name := next((n for n in deck if OPERATIONS[n].applies(world.state)), None):
            deck.remove(name)
            yield name


class Rehearsal:
    def __init__(self, world: World, seed: int):
        self.world, self.seed = world, seed
        self.traffic = Traffic(world)
        self.steps: list[str] = []
        self.failures: list[str] = []
        self.logs = world.home / f"logs/seed-{seed}"
        shutil.rmtree(self.logs, ignore_errors=True)

    def run(self, names: Iterator[str], minutes: float, keep_going: bool) -> None:
        checks.status_agrees(self.world, self.traffic)
        deadline = time.monotonic() + minutes * 60
        for name in names:
            can_continue = self.step(name)
            if not can_continue or (self.failures and not keep_going):
                return
            if time.monotonic() > deadline:
                break
        self.record("check 4", checks.bill_is_right, self.world)

    def step(self, name: str) -> bool:
        """Runs an operation and the checks. Returns whether the world is fit for another."""
        world, traffic = self.world, self.traffic
        self.steps.append(name)
        began, failed_before = time.time(), len(self.failures)
        print(f"{clock(began)} step {len(self.steps)}: {name}", flush=True)
        world.random.seed(f"{self.seed}/{len(self.steps)}")
        world.interrupted.clear()
        traffic.results.clear()

        completed = self.record("operation", self.operate, name)
        recovered = self.record("check 2, afterwards", checks.status_agrees, world, traffic)
        self.record("check 1", checks.nothing_failed, world, traffic)
        self.record("check 3", checks.still_denied, world, traffic)

        failed = len(self.failures) > failed_before
        if failed:
            self.save_logs(began)
        load = f"{len(traffic.results)} probes, load average {os.getloadavg()[0]:.1f}"
        world.note(f"{'FAILED' if failed else 'ok'} after {time.time() - began:.0f} s, {load}")
        return completed and recovered

    def operate(self, name: str) -> None:
        function = OPERATIONS[name].run
        if not inspect.isgeneratorfunction(function):
            function(self.world)
            return
        script = function(self.world)
        fault = next(script)
        self.record(
            "check 2, during the fault", checks.status_agrees, self.world, self.traffic, fault
        )
        status = self.world.last_status
        for line in status.splitlines():
            if line.startswith("×"):
                self.world.note(line)
        try:
            script.send(status)
        except StopIteration:
            return
        raise Failed(f"{name} yields more than one fault")

    def record(self, label: str, function, *arguments) -> bool:
        """Calls `function`, and records its failure. Returns whether it succeeded."""
        try:
            function(*arguments)
        except Exception as error:
            text = str(error) if isinstance(error, Failed) else traceback.format_exc()
            self.failures.append(f"step {len(self.steps)} ({self.steps[-1]}), {label}: {text}")
            print(f"FAILED {self.failures[-1]}", flush=True)
            return False
        return True

    def save_logs(self, since: float) -> None:
        directory = self.logs / f"step-{len(self.steps)}"
        directory.mkdir(parents=True)
        journal = f"journalctl --no-pager -o short-iso-precise --since @{since - 30:.0f}"
        for host in HOSTS:
            (directory / f"{host}.log").write_text(self.world.sh(host, journal, check=False))
        report = self.world.mesh("status 2>&1 || true; mesh events --since 5m", check=False)
        (directory / "status.txt").write_text(report)
        failed = [result for result in self.traffic.results if result.error]
        lines = [f"{clock(r.began)} {clock(r.ended)} {r.probe}: {r.error}\n" for r in failed]
        (directory / "probes.txt").write_text("".join(lines))

    def report(self, seconds: float) -> None:
        if self.failures:
            print(f"\nThe logs are in {self.logs}. To repeat these steps:")
            print(f"tests/hosts/rehearse --seed {self.seed} --only {' '.join(self.steps)}\n")
        for failure in self.failures:
            print("FAILED", " ".join(failure.splitlines()[:2])[:300])
        summary = f"{len(self.steps)} steps in {seconds:.0f} s, {len(self.failures)} failed checks"
        print(f"seed {self.seed}: {summary}", flush=True)


def main() -> int:
    arguments = parse_arguments()
    if arguments.list:
        print("\n".join(OPERATIONS))
        return 0
    if os.geteuid():
        sys.exit("tests/hosts/rehearse needs root")
    home = arguments.home or TARGET / "tmp/rehearsal" / arguments.lab
    world = World(home.resolve(), arguments.lab)
    if arguments.down:
        world.lab("down")
        return 0
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with world.exclusively():
        return rehearse(world, arguments)


def rehearse(world: World, arguments: argparse.Namespace) -> int:
    saved = world.home / "state.pickle"
    print(f"seed {arguments.seed}", flush=True)
    rehearsal, began = Rehearsal(world, arguments.seed), time.monotonic()
    try:
        if arguments.resume:
            world.state = pickle.loads(saved.read_bytes())
        else:
            setup.build_packages(world)
            setup.create(world)
            print(f"set up in {time.monotonic() - began:.0f} s", flush=True)
        began = time.monotonic()
        names = arguments.only or draw(world, arguments.seed)
        minutes = float("inf") if arguments.only else arguments.minutes
        rehearsal.run(names, minutes, arguments.keep_going)
    finally:
        rehearsal.report(time.monotonic() - began)
        if arguments.keep or arguments.resume:
            saved.write_bytes(pickle.dumps(world.state))
        else:
            world.lab("down")
    return 1 if rehearsal.failures else 0
