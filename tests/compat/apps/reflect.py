"""An HTTP server that describes each request in JSON. Its argument is the port.

A request for /stream gets an endless response instead.
"""

import json
import sys
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        self.send_response(200)
        if self.path == "/stream":
            self.stream()
            return
        seen = {
            "port": self.server.server_port,
            "method": self.command,
            "path": self.path,
            "headers": {key.lower(): ", ".join(self.headers.get_all(key)) for key in self.headers},
            "body": self.rfile.read(int(self.headers.get("content-length", 0))).decode(),
        }
        body = json.dumps(seen).encode()
        if location := self.headers.get("x-location"):
            self.send_header("Location", location.replace("HOST", self.headers["host"]))
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_TRACE = do_GET

    def stream(self):
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Connection", "close")
        self.end_headers()
        with suppress(OSError):
            while True:
                self.wfile.write(b"data: tick\n\n")
                time.sleep(0.1)

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 1024


if __name__ == "__main__":
    Server(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
