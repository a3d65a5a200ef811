"""A stand-in for systemd on one host: units.py MESH_AGENT HOME ADDRESS PORT

It runs the real unit starter for each connection to HOME/units.sock. HOME/bin/systemctl sends its
verb and unit to PORT, where /journal lists the starts and stops.

A unit NAME@N.service is an HTTP server on port N that needs START_SECONDS to listen, and responds
to /sleep/S after S seconds. Stopping it resets its connections. missing@.service does not exist,
and stuck@.service never listens. Any unit waits while the file HOME/NAME.wait exists, and
responds to nothing while HOME/UNIT.hang does.

If HOME/NAME.process holds a slice's directory and an upstream's port, the unit is busy.py instead,
in a cgroup of its own.
"""

import asyncio
import os
import socket
import subprocess
import sys
import threading
from contextlib import closing, suppress
from pathlib import Path

START_SECONDS = 0.5
AGENT, HOME, ADDRESS, PORT = sys.argv[1:]
SYSTEMCTL = f"""#!/bin/sh
for unit; do :; done
case $unit in mesh-slot@*) exit ;; esac
out=$(curl -s --noproxy '*' --fail-with-body "http://{ADDRESS}:{PORT}/$1/$unit") && exec echo "$out"
echo "$out" >&2
exit 1
"""

units = {}
journal = []


async def serve(port, respond):
    writers = set()

    async def handle(reader, writer):
        writers.add(writer)
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                status, body = await respond(*head.decode().split()[1].split("/")[1:])
                writer.write(
                    f"HTTP/1.1 {status} \r\ncontent-length: {len(body)}\r\n\r\n{body}".encode()
                )
        writers.discard(writer)

    server = await asyncio.start_server(handle, ADDRESS, port, backlog=1024)
    try:
        await asyncio.Future()
    finally:
        server.close()
        for writer in writers:
            writer.transport.abort()


async def run_process(unit, port, parent, upstream):
    cgroup, program = Path(parent, unit), Path(__file__).with_name("busy.py")
    cgroup.mkdir()
    child = subprocess.Popen([sys.executable, program, cgroup, ADDRESS, port, upstream])
    try:
        await asyncio.to_thread(child.wait)
    finally:
        child.kill()
        child.wait()
        cgroup.rmdir()


async def run_unit(unit):
    async def respond(_, seconds=0):
        await asyncio.sleep(float(seconds))
        while Path(HOME, f"{unit}.hang").exists():
            await asyncio.sleep(START_SECONDS)
        return 200, unit

    name, port = unit.removesuffix(".service").split("@")
    if (settings := Path(HOME, f"{name}.process")).exists():
        await run_process(unit, port, *settings.read_text().split())
        return
    await asyncio.sleep(START_SECONDS)
    while Path(HOME, f"{name}.wait").exists():
        await asyncio.sleep(START_SECONDS)
    if name != "stuck":
        await serve(int(port), respond)


async def systemctl(verb, unit=""):
    exists = not unit.startswith("missing@")
    if verb == "journal":
        return 200, "\n".join(journal)
    if verb == "show":
        return 200, "loaded" if exists else "not-found"
    if not exists:
        return 404, f"Unit {unit} not found."
    if verb == "start" and unit not in units:
        units[unit] = asyncio.create_task(run_unit(unit))
        journal.append(f"start {unit}")
    if verb == "stop" and unit in units:
        units.pop(unit).cancel()
        journal.append(f"stop {unit}")
    return 200, ""


def activate_starter(listener):
    command = [AGENT, "units", "--services-dir", f"{HOME}/services.d"]
    env = {"PATH": f"{HOME}/bin:{os.environ['PATH']}", "RUNTIME_DIRECTORY": f"{HOME}/bin"}
    while True:
        with listener.accept()[0] as connection:
            subprocess.run(command, stdin=connection, stdout=connection, env=env, check=False)


script = Path(HOME, "bin/systemctl")
script.parent.mkdir(parents=True, exist_ok=True)
script.write_text(SYSTEMCTL)
script.chmod(0o755)
Path(HOME, "units.sock").unlink(missing_ok=True)
starter = socket.create_server(f"{HOME}/units.sock", family=socket.AF_UNIX)
threading.Thread(target=activate_starter, args=[starter], daemon=True).start()
asyncio.run(serve(int(PORT), systemctl))
