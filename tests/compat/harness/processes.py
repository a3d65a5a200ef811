"""Child processes, loopback ports and waiting."""

import os
import random
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

LOOPBACK = "127.0.0.1"
START_SECONDS = 60
COMMAND_SECONDS = 120

# Below the ephemeral range, so that no outgoing connection takes a port before its server starts.
_ports = iter(random.SystemRandom().sample(range(20_000, 32_000), 12_000))


def free_port():
    for port in _ports:
        with socket.socket() as probe, suppress(OSError):
            probe.bind((LOOPBACK, port))
            return port
    raise RuntimeError("no free port between 20000 and 32000")


def is_listening(port, pid="self"):
    """Asks the kernel, because a test connection would reach the application under test.

    It looks in the network namespace of the process `pid`.
    """
    tables = [table.read_text() for table in Path(f"/proc/{pid}/net").glob("tcp*")]
    rows = [line.split() for table in tables for line in table.splitlines()]
    return any(row[1].endswith(f":{port:04X}") and row[3] == "0A" for row in rows)


class Processes:
    """Runs programs in one directory, which also holds their logs and serves as their home.

    Programs inherit only the search paths. Proxy settings, credentials and MESH_* variables of the
    user therefore cannot send them anywhere else.
    """

    def __init__(self, directory):
        self.directory = directory
        inherited = ("PATH", "NODE_PATH", "PYTHONPYCACHEPREFIX")
        self.env = {name: os.environ[name] for name in inherited if name in os.environ}
        self.env["HOME"] = str(directory)
        self._children = {}
        self._replaced: list[subprocess.Popen[bytes]] = []

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for child in [*self._children.values(), *self._replaced]:
            if child in self._replaced or child.poll() is None:
                os.killpg(child.pid, signal.SIGKILL)
            child.wait()

    def write(self, name, text):
        """Replaces a file atomically, because agents watch their directories."""
        path, draft = self.directory / name, self.directory / "draft"
        path.parent.mkdir(parents=True, exist_ok=True)
        draft.write_text(text)
        return draft.replace(path)

    def start(self, name, *command, port=None, beside="self"):
        """Starts a program, and waits until `port` listens in the network of process `beside`."""
        with open(self.directory / f"{name}.log", "wb") as log:
            self._children[name] = subprocess.Popen(
                [str(word) for word in command],
                cwd=self.directory,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        if port is not None:
            self.wait_until(f"{name} listens on port {port}", lambda: is_listening(port, beside))

    def stop(self, name: str) -> None:
        """Stops a server gracefully, and waits until it exits."""
        self._children[name].terminate()
        self._children[name].wait(COMMAND_SECONDS)
        del self._children[name]

    def kill(self, name: str) -> None:
        """Ends a server as a crash would."""
        child = self._children.pop(name)
        os.killpg(child.pid, signal.SIGKILL)
        child.wait()

    def expect_successor(self, name: str) -> None:
        """Lets a server exit in a hot restart.

        It is not reaped until the end, so its ID keeps naming the successor's process group.
        """
        self._replaced.append(self._children.pop(name))

    @contextmanager
    def service_manager(self) -> Iterator[None]:
        """Receives the sd_notify messages of new processes, which a hot restart needs."""
        path = self.directory / "notify"
        path.unlink(missing_ok=True)
        with (
            socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager,
            ThreadPoolExecutor() as pool,
        ):
            manager.bind(str(path))
            self.env["NOTIFY_SOCKET"] = str(path)
            self.notifications: list[bytes] = []
            pool.submit(self.notifications.extend, iter(lambda: manager.recv(4096), b""))
            try:
                yield
            finally:
                del self.env["NOTIFY_SOCKET"]
                manager.shutdown(socket.SHUT_RD)

    def is_started(self, name: str) -> bool:
        return name in self._children

    def pid(self, name: str) -> int:
        return self._children[name].pid

    def run(self, *command, cwd=".", check=True):
        done = subprocess.run(
            [str(word) for word in command],
            cwd=self.directory / cwd,
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS,
        )
        if check and done.returncode != 0:
            output = done.stdout + done.stderr
            raise RuntimeError(f"{' '.join(done.args)} exited with {done.returncode}:\n{output}")
        return done

    def wait_until(self, description, condition, seconds=START_SECONDS):
        """Polls `condition` until it returns something true, and returns that."""
        began = time.monotonic()
        deadline = began + seconds
        while not (result := condition()):
            for name, child in self._children.items():
                if child.poll() is not None:
                    log = (self.directory / f"{name}.log").read_text(errors="replace")
                    raise RuntimeError(f"{name} exited with {child.returncode}:\n{log[-2000:]}")
            if time.monotonic() > deadline:
                raise TimeoutError(f"waited in vain until {description}; see {self.directory}")
            # A poll through the CLI takes 50 ms of CPU time, so a long wait polls less often.
            time.sleep(min(max(0.05, (time.monotonic() - began) / 8), 0.5))
        return result
