"""Counts the function calls of an agent's worker thread, with Valgrind's callgrind.

The counts need no optimized build and no instrumented agent. The agent's clock is stopped, so that
its periodic work adds nothing, however slowly it runs.
"""

import re
import struct
import time
from collections import Counter
from pathlib import Path

from harness.processes import Processes
from harness.servers import APPS

CALL = re.compile(r"^fn=(.*)|^cfn=(.*)\ncalls=(\d+)", re.MULTILINE)


def wrap_agent(processes: Processes, binaries: Path) -> Path:
    """Returns a directory of binaries whose agent runs under callgrind."""
    options = (
        "--quiet --tool=callgrind --instr-atstart=no --separate-threads=yes --fair-sched=yes"
        " --compress-strings=no --dump-line=no --callgrind-out-file=calls.%p"
    )
    processes.write("clock-limits", "\0" * 16)
    processes.run("cc", "-shared", "-fPIC", "-o", "stop_clock.so", APPS / "stop_clock.c")
    command = f'LD_PRELOAD=./stop_clock.so exec valgrind {options} "{binaries}/mesh-agent" "$@"'
    wrapper = processes.write("callgrind/mesh-agent", f"#!/bin/sh\n{command}\n")
    wrapper.chmod(0o755)
    return wrapper.parent


def stop_clocks(processes: Processes) -> None:
    """Stops the clocks of all agents that were started from `wrap_agent`."""
    with open(processes.directory / "clock-limits", "r+b") as file:
        file.write(struct.pack("2q", int(time.time()) + 2, int(time.monotonic()) + 2))
    time.sleep(2)


class Callgrind:
    """Controls the agent `name`, which was started from `wrap_agent`."""

    def __init__(self, processes: Processes, name: str) -> None:
        self._processes, self._pid = processes, processes.pid(name)
        self._command("instrumentation on")

    def take_calls(self) -> Counter[tuple[str, str]]:
        """Returns how often each function has called each other one since the last time."""
        self._command("dump")
        calls, caller = Counter(), ""
        for file in self._processes.directory.glob(f"calls.{self._pid}.*"):
            text = file.read_text()
            file.unlink()
            # Callgrind does not record the names of threads.
            for function, callee, count in CALL.findall(text) if "mesh_http::" in text else ():
                caller = function or caller
                calls[caller, callee] += int(count or 0)
        return +calls

    def _command(self, text: str) -> None:
        self._processes.run("vgdb", f"--pid={self._pid}", "--max-invoke-ms=0", *text.split())
