"""Programs on hosts that know nothing of the mesh, in cgroups as systemd would make them."""

import os
import subprocess
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from harness.hosts import Host, as_user, host_mesh

REFUSED = "refused"
CALL = f'for to; do echo "$to $(socat -u TCP:$to - 2>/dev/null || echo {REFUSED})"; done'


def slice_directory():
    mounts = subprocess.check_output(["findmnt", "-rnt", "cgroup2", "-o", "TARGET"], text=True)
    return Path(mounts.split()[0]) / f"adoption{os.getpid()}.slice"


@dataclass(eq=False)
class Program:
    """The processes of one user in one unit. A listener replies with its host and its caller."""

    host: Host
    unit: str
    user: int
    callees: list[str] = field(default_factory=list)

    @property
    def name(self):
        return f"{self.unit}-{self.user}"

    def command(self, *command):
        cgroup = slice_directory() / self.unit
        cgroup.mkdir(parents=True, exist_ok=True)
        enter = f'echo $$ >{cgroup}/cgroup.procs && exec "$@"'
        return ("sh", "-c", enter, "sh", *as_user(self.user), *command)

    def listen(self, port, bind=None, answer=None):
        listen = (
            f"TCP6-LISTEN:{port},ipv6only=0" if bind is None else f"TCP-LISTEN:{port},bind={bind}"
        )
        answer = answer or f"SYSTEM:echo {self.host.name} $SOCAT_PEERADDR,nofork"
        command = self.command("socat", f"{listen},fork,reuseaddr,backlog=64", answer)
        self.host.start(f"listener-{port}-{bind}", *command, user=0)
        filter = f"sport = {port}" + (f" and src {bind}" if bind else "")
        self.host.processes.wait_until(
            "it listens", lambda: self.host.output("ss", "-Hlnt", filter)
        )

    def call(self, *servers):
        """Returns the reply of each server."""
        done = self.host.run(*self.command("sh", "-c", CALL, "sh", *servers), user=0)
        return dict(line.split(" ", 1) for line in done.stdout.splitlines())

    def keep_calling(self):
        loop = f"while :; do {CALL}; sleep 0.3; done"
        self.host.start(self.name, *self.command("sh", "-c", loop, "sh", *self.callees), user=0)
        self.host.processes.wait_until(
            "it has called", lambda: len(self.replies()) >= len(self.callees)
        )

    def replies(self):
        """Returns the distinct pairs of server and reply of `keep_calling`."""
        return {tuple(line.split(" ", 1)) for line in self.host.log(self.name).split("\n")[:-1]}


@contextmanager
def adopting_mesh(binaries):
    try:
        with host_mesh(binaries) as mesh:
            yield mesh
    finally:
        for cgroup in [*slice_directory().glob("*.s*"), slice_directory()]:
            with suppress(OSError):
                cgroup.rmdir()
