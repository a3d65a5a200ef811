"""Responds with its port. `PUT /MODE` sets how it misbehaves: good, flaky, slow, truncated,
missing, hanging, reset, closed, once or fatal. The last exits on `/fatal`.
`QUIT` gets no response.
"""

import socket
import struct
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1
    mode = "good"
    numbers = count()
    has_responded = False

    def do_PUT(self) -> None:
        Handler.mode = self.path[1:]
        self.respond(200)

    def do_QUIT(self) -> None:
        self.close_connection = True

    def do_GET(self) -> None:
        if self.mode == "slow":
            time.sleep(1.1)
        if self.mode == "hanging":
            time.sleep(60)
        if self.mode == "reset":
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.close_connection = True
            socket.socket(fileno=self.connection.detach()).close()
            return
        is_fatal = (self.mode, self.path) == ("fatal", "/fatal")
        if self.mode == "closed" or is_fatal or (self.mode == "once" and self.has_responded):
            self.close_connection = True
            return
        if self.mode == "missing" or self.path == "/missing":
            self.respond(404)
            return
        if self.path == "/throttled":
            self.respond(429)
            return
        fails = self.mode == "flaky" and next(self.numbers) % 2 == 0
        self.respond(503 if fails else 200, truncated=self.mode == "truncated")

    def respond(self, status: int, truncated: bool = False) -> None:
        body = sys.argv[1].encode()
        self.send_response_only(status)
        self.send_header("content-length", str(len(body) + truncated))
        self.end_headers()
        self.wfile.write(body)
        self.close_connection |= truncated
        self.has_responded = True


if __name__ == "__main__":
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
