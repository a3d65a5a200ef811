"""A service in a chain of calls, or a client of one. A JSON file says how it behaves at the moment.

Usage: chain.py FILE. The keys are those of DEFAULTS.
"""

import json
import random
import socket
import struct
import sys
import threading
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from pathlib import Path
from queue import Empty, Queue

DEFAULTS = {
    "port": 0,
    # By path prefix, the address that it calls. The longest applies, and null calls nothing.
    "calls": {},
    "host": "service",
    "timeout": 5,
    "tries": 1,
    "database": 0,
    # A client sends these requests in turn, at this rate.
    "requests": [],
    "rate": 0,
    # The faults, which concern the paths with this prefix.
    "route": "/",
    "errors": 0,
    "status": 500,
    "delay": 0,
    "body_delay": 0,
    "resets": False,
}
POOL = Queue()


def settings():
    return DEFAULTS | json.loads(Path(sys.argv[1]).read_text())


def call(now, method, path):
    prefixes = [prefix for prefix in now["calls"] if path.startswith(prefix)]
    address = now["calls"].get(max(prefixes, key=len, default=""))
    for _ in range(now["tries"] if address else 0):
        try:
            with closing(HTTPConnection(address, timeout=now["timeout"])) as upstream:
                upstream.request(method, path, headers={"Host": now["host"]})
                response = upstream.getresponse()
                response.read()
                if response.status == 200:
                    return True
        except (OSError, HTTPException):
            pass
    return not address


def query(port):
    import psycopg2

    try:
        connection = POOL.get(timeout=1)
    except Empty:
        return False
    try:
        if not connection or connection.closed:
            login = "host=127.0.0.1 user=app dbname=postgres sslmode=disable connect_timeout=5"
            connection = psycopg2.connect(login, port=port)
            connection.autocommit = True
        connection.cursor().execute("select pg_sleep(seconds) from pace")
    except psycopg2.Error:
        return False
    finally:
        POOL.put(connection)
    return True


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        if self.path.startswith("/health"):
            return self.respond(200 if self.path == "/health" else 404, DEFAULTS)
        now = settings()
        fault = now if self.path.startswith(now["route"]) else DEFAULTS
        time.sleep(fault["delay"])
        works = random.random() >= fault["errors"] and call(now, self.command, self.path)
        works = works and (not now["database"] or query(now["database"]))
        return self.respond(200 if works else fault["status"], fault)

    do_POST = do_GET

    def respond(self, status, fault):
        self.send_response(status)
        self.send_header("content-length", 2000)
        self.end_headers()
        self.wfile.write(b"x" * 1000)
        time.sleep(fault["body_delay"])
        if fault["resets"]:
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.close_connection = True
        else:
            self.wfile.write(b"x" * 1000)

    def log_message(self, *_):
        pass


def send_requests():
    for number in count(1000):
        now = settings()
        method, path = now["requests"][number % len(now["requests"])].format(number).split()
        threading.Thread(target=call, args=(now, method, path)).start()
        time.sleep(random.uniform(0.5, 1.5) / now["rate"])


for _ in range(3):
    POOL.put(None)
if settings()["port"]:
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("127.0.0.1", settings()["port"]), Handler).serve_forever()
else:
    send_requests()
