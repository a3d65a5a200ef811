"""An HTTP server for many connections: /hang never responds, and /endless never ends.

Usage: neighbor.py PORT
"""

import asyncio
import sys
from contextlib import suppress


async def serve(reader, writer):
    with suppress(OSError, asyncio.IncompleteReadError):
        while True:
            path = (await reader.readuntil(b"\r\n\r\n")).split()[1]
            if path == b"/hang":
                await reader.read()
            elif path == b"/endless":
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 9999999999\r\n\r\n")
                while True:
                    writer.write(bytes(1 << 16))
                    await writer.drain()
            else:
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
    writer.close()


async def main():
    server = await asyncio.start_server(serve, "127.0.0.1", int(sys.argv[1]), backlog=4096)
    await server.serve_forever()


asyncio.run(main())
