"""An HTTP server that counts its requests. Its argument is the port.

/count returns the arrival time of every other request. /flaky fails every second time, /missing is
a 404, /slow takes a second, and all other paths return five bytes.
"""

import asyncio
import json
import re
import sys
import time
from contextlib import closing, suppress
from itertools import cycle

arrivals: list[int] = []
flaky = cycle([503, 200])


def respond(path: bytes) -> tuple[int, bytes]:
    if path == b"/count":
        return 200, json.dumps(arrivals).encode()
    arrivals.append(time.time_ns() // 1_000_000)
    return next(flaky) if path == b"/flaky" else 404 if path == b"/missing" else 200, b"hello"


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError, EOFError):
        while True:
            head = await reader.readuntil(b"\r\n\r\n")
            if length := re.search(rb"(?i)content-length: (\d+)", head):
                await reader.readexactly(int(length[1]))
            status, body = respond(head.split()[1])
            if head.startswith(b"GET /slow "):
                await asyncio.sleep(1)
            writer.write(
                b"HTTP/1.1 %d -\r\ncontent-length: %d\r\n\r\n" % (status, len(body)) + body
            )


async def main() -> None:
    server = await asyncio.start_server(serve, "127.0.0.1", int(sys.argv[1]))
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
