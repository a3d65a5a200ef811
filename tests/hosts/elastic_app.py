"""The application and the clients of the scaling scenes. It runs on a lab host.

serve PORT    respond with the host and port, and the seconds that the process took to start
burst N       send N simultaneous requests, and print the results
load          send as many requests per second as /run/rate says, and print each result
"""

import asyncio
import json
import os
import socket
import sys
import time
from contextlib import closing, suppress
from pathlib import Path

UPSTREAM = ("127.0.0.1", 9001)


async def serve(port: str) -> None:
    ticks = int(Path("/proc/self/stat").read_text().split()[21])
    startup = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    body = f"{socket.gethostname()}:{port} {startup:.3f}"

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError, OSError):
            while request := await reader.readuntil(b"\r\n\r\n"):
                if request.startswith(b"POST /slow"):
                    await asyncio.sleep(0.3)
                head = f"HTTP/1.1 200 OK\r\ncontent-length: {len(body)}\r\n\r\n"
                writer.write((head + body).encode())

    server = await asyncio.start_server(respond, "127.0.0.1", port, backlog=1024)
    await server.serve_forever()


async def call(path: str, connection: tuple | None = None) -> str:
    """Returns the status and the body. A POST that has reached the application is not retried."""
    try:
        reader, writer = connection or await asyncio.open_connection(*UPSTREAM)
        with closing(writer):
            headers = "host: orders\r\nconnection: close\r\ncontent-length: 0"
            writer.write(f"POST {path} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
            head, _, body = (await reader.read()).decode().partition("\r\n\r\n")
    except OSError as error:
        return f"error {error}"
    return f"{head[9:12]} {body.strip()}"


async def burst(count: str) -> None:
    connections = [await asyncio.open_connection(*UPSTREAM) for _ in range(int(count))]
    began = time.monotonic()
    calls = asyncio.as_completed([call("/", connection) for connection in connections])
    print(json.dumps([(await done, time.monotonic() - began) for done in calls]))


async def load() -> None:
    async def record() -> None:
        print(await call("/slow"), flush=True)

    due = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        while rate := int(Path("/run/rate").read_text()):
            tasks.create_task(record())
            due += 1 / rate
            await asyncio.sleep(due - time.monotonic())


if __name__ == "__main__":
    asyncio.run({"serve": serve, "burst": burst, "load": load}[sys.argv[1]](*sys.argv[2:]))
