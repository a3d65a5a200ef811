"""A unit that is a real process: busy.py CGROUP ADDRESS PORT UPSTREAM_PORT

It joins CGROUP and calls its upstream before it listens, and exits if that fails. Each request
costs CPU_SECONDS.
"""

import sys
import time
from http import HTTPStatus
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

CPU_SECONDS = 0.02
CGROUP, ADDRESS, PORT, UPSTREAM_PORT = sys.argv[1:]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        end = time.thread_time() + CPU_SECONDS
        while time.thread_time() < end:
            pass
        self.send_response_only(HTTPStatus.OK)
        self.send_header("content-length", "0")
        self.end_headers()


Path(CGROUP, "cgroup.procs").write_text("0")
upstream = HTTPConnection(ADDRESS, int(UPSTREAM_PORT))
upstream.request("GET", "/")
response = upstream.getresponse()
if response.status != HTTPStatus.OK:
    sys.exit(response.read().decode())
ThreadingHTTPServer((ADDRESS, int(PORT)), Handler).serve_forever()
