"""An HTTP server that counts its POST requests. Its argument is the port.

PUT takes JSON with any keys of SETTINGS, and responds with that count.
"""

import json
import socket
import struct
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

SETTINGS = {
    # Other path prefixes get 404.
    "serves": ["/"],
    # A status, "slow headers", "slow body", "slow stream", "empty", "hang" or "reset".
    "fault": None,
    # The fault applies to so many requests with this path prefix, from callers with this suffix.
    "times": 10**9,
    "path": "/",
    "caller": "",
    "seconds": 0,
}
POSTS = []


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_PUT(self):
        SETTINGS.update(json.loads(self.rfile.read(int(self.headers["content-length"]))))
        self.respond(200, str(len(POSTS)))

    def do_POST(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        POSTS.append(self.path)
        self.do_GET()

    def do_GET(self):
        is_hit = self.headers.get("x-mesh-caller", "").endswith(SETTINGS["caller"])
        is_hit = is_hit and self.path.startswith(SETTINGS["path"]) and SETTINGS["times"] > 0
        SETTINGS["times"] -= is_hit
        fault = SETTINGS["fault"] if is_hit else None
        if "upgrade" in self.headers:
            self.wfile.write(b"HTTP/1.1 101 \r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
            self.wfile.writelines(line for line in self.rfile if fault != "hang")
            return
        time.sleep({"slow headers": 1.5, "hang": 60}.get(fault, SETTINGS["seconds"]))
        if fault == "reset":
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.close_connection = True
            socket.socket(fileno=self.connection.detach()).close()
            return
        status = 200 if self.path.startswith(tuple(SETTINGS["serves"])) else 404
        self.respond(fault if isinstance(fault, int) else status, sys.argv[1], fault)

    def respond(self, status, body, fault=None):
        body = "" if fault == "empty" else body
        self.send_response_only(status)
        self.send_header("content-length", len(body))
        if self.path == "/items":
            self.send_header("content-type", "text/event-stream")
        self.end_headers()
        time.sleep(1.5 * (fault == "slow body"))
        self.wfile.write(body[:1].encode())
        time.sleep(1.5 * (fault == "slow stream"))
        self.wfile.write(body[1:].encode())


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
