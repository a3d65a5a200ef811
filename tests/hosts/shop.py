#!/usr/bin/env python3
"""An application that knows nothing of the mesh: it calls a web server and a database all the time, keeps
WebSockets and connections of TCP open, and keeps count in the file named.

Each call is tried once, but on a connection that the other side had closed when it was sent: those are made again, as
clients do, and counted. What fails is kept with its time, so that whoever reads the file sees when and why.
/etc/shop.json says how much it does, and may change meanwhile: {"rate": 1000, "streams": 20, "fixed": "10.0.0.5:8081"}
"pause" there is the least number of seconds between two calls of one kind.
"""

import base64
import collections
import glob
import http.client
import json
import os
import socket
import subprocess
import sys
import threading
import time

PAGES, CHAT, FEED = ("127.0.0.1", 9001), ("127.0.0.1", 9002), ("127.0.0.1", 9003)
# Debian's `psql` is a Perl script that takes longer than the query.
SQL = [*(glob.glob("/usr/lib/postgresql/*/bin/psql")[:1] or ["psql"]), "-X", "-At", "-U", "shop", "-d", "shop", "-c", "select 6*7", "-h"]
# How long a call may take: a host that was cut off is noticed within this.
PATIENCE = 10
# How many connections share what is asked for by `rate`.
ASKERS = 8
SETTINGS = "/etc/shop.json"
KEPT = 200
# Seconds without an answer that are worth a note.
GAP = 0.25
# How a connection ends that the other side closed between two calls: as clients do, it is made anew.
CLOSED = (http.client.RemoteDisconnected, ConnectionResetError, BrokenPipeError)


class Tally:
    """What was done and what failed."""

    def __init__(self):
        self.lock = threading.Lock()
        self.done = collections.Counter()
        self.failures = collections.deque(maxlen=KEPT)
        # Streams that ended: when, which kind, and how old they were.
        self.ended = collections.deque(maxlen=KEPT)
        # The longest a call took that was over in a second, of the last minutes.
        self.slowest = collections.OrderedDict()
        self.open = 0
        # Calls that were made again on another connection.
        self.again = 0
        # When the last call on a connection of its own was answered, and when that had none before for a while.
        self.answered = time.time()
        self.gaps = collections.deque(maxlen=KEPT)

    def good(self, kind: str, began: float) -> None:
        now = time.time()
        with self.lock:
            self.done[kind] += 1
            if kind == "fresh":
                if now - self.answered > GAP:
                    self.gaps.append([self.answered, now])
                self.answered = now
            self.slowest[int(now)] = max(self.slowest.get(int(now), 0), round(now - began, 3))
            while len(self.slowest) > 300:
                self.slowest.popitem(last=False)

    def bad(self, kind: str, began: float, why: object) -> None:
        text = f"{type(why).__name__}: {why}" if isinstance(why, Exception) else str(why)
        with self.lock:
            self.done[f"{kind} failed"] += 1
            self.failures.append([round(began, 3), kind, text])

    def sent_again(self) -> None:
        with self.lock:
            self.again += 1

    def stream(self, change: int, *ended: object) -> None:
        with self.lock:
            self.open += change
            if ended:
                self.ended.append(ended)

    def write(self, path: str) -> None:
        with self.lock:
            text = json.dumps({"at": time.time(), "done": self.done, "failures": list(self.failures),
                               "ended": list(self.ended), "open": self.open, "slowest": self.slowest,
                               "again": self.again, "gaps": list(self.gaps)})
        with open(f"{path}.new", "w", encoding="utf-8") as file:
            file.write(text)
        os.replace(f"{path}.new", path)


tally = Tally()
settings = {}


def page(connection: http.client.HTTPConnection) -> str | None:
    connection.request("GET", "/")
    answer = connection.getresponse()
    text = answer.read()
    if answer.status == 200 and b"pages" in text:
        return None
    return f"{answer.status} {answer.getheader('mesh-error') or text[:80]}"


def fresh(*address: object) -> str | None:
    """A call on a connection of its own."""
    connection = http.client.HTTPConnection(*address, timeout=PATIENCE)
    try:
        return page(connection)
    finally:
        connection.close()


def keeper():
    """Calls on a connection that is kept."""
    connection = http.client.HTTPConnection(*PAGES, timeout=PATIENCE)

    def kept() -> str | None:
        for again in (connection.sock is not None, False):
            try:
                return page(connection)
            except (OSError, http.client.HTTPException) as why:
                connection.close()
                if not (again and isinstance(why, CLOSED)):
                    raise
                tally.sent_again()
        return None

    return kept


def fixed() -> str | None:
    """A call to an address of another host that never changes."""
    return fresh(*settings["fixed"].split(":"))


def sql(host: str) -> str | None:
    """A query on a connection of its own."""
    ran = subprocess.run([*SQL, host], capture_output=True, text=True, timeout=PATIENCE, check=False)
    return None if ran.stdout == "42\n" else (ran.stderr.strip() or f"exit code {ran.returncode}")


def call(kind: str, every: float, how) -> None:
    while True:
        if "fixed" in kind and not settings.get("fixed"):
            time.sleep(0.2)
            continue
        began = time.time()
        try:
            why = how()
        except (OSError, http.client.HTTPException, subprocess.TimeoutExpired) as error:
            why = error
        if why is None:
            tally.good(kind, began)
        else:
            tally.bad(kind, began, why)
        time.sleep(max(every, settings.get("pause", 0)))


def ask() -> None:
    """This thread's share of the calls that `rate` wants, on a connection that is kept."""
    link, due = None, time.time()
    while True:
        rate = settings.get("rate", 0) / ASKERS
        if not rate:
            time.sleep(0.2)
            due = time.time()
            continue
        # Who had to wait catches up; who cannot keep up at all need not for ever.
        due = max(due + 1 / rate, time.time() - 5)
        time.sleep(max(0, due - time.time()))
        began = time.time()
        for again in (link is not None, False):
            try:
                link = link or socket.create_connection(PAGES, PATIENCE)
                link.sendall(b"GET / HTTP/1.1\r\nhost: pages\r\n\r\n")
                head, closes = answered(link)
                if closes:
                    link.close()
                    link = None
                if head.startswith(b"HTTP/1.1 200 "):
                    tally.good("many", began)
                else:
                    tally.bad("many", began, head[:200])
                break
            except OSError as why:
                if link:
                    link.close()
                link = None
                if not (again and isinstance(why, CLOSED)):
                    tally.bad("many", began, why)
                    break
                tally.sent_again()


def answered(link: socket.socket) -> tuple[bytes, bool]:
    """The head of an answer that was read whole, and whether the connection ends with it."""
    text = b""
    while True:
        head, end, body = text.partition(b"\r\n\r\n")
        if end:
            fields = dict(line.lower().split(b": ", 1) for line in head.split(b"\r\n")[1:])
            if len(body) >= int(fields[b"content-length"]):
                return head, fields.get(b"connection") == b"close"
        more = link.recv(65536)
        if not more:
            # Half an answer is a fault; none at all is how a connection ends that is not used.
            raise OSError(f"broke off after {text[:100]}") if text else ConnectionResetError("closed")
        text += more


def exactly(link: socket.socket, size: int) -> bytes:
    text = b""
    while len(text) < size:
        more = link.recv(size - len(text))
        if not more:
            raise EOFError("closed")
        text += more
    return text


def websocket() -> socket.socket:
    link = socket.create_connection(CHAT, PATIENCE)
    key = base64.b64encode(os.urandom(16)).decode()
    link.sendall(f"GET / HTTP/1.1\r\nhost: chat\r\nconnection: upgrade\r\nupgrade: websocket\r\n"
                 f"sec-websocket-version: 13\r\nsec-websocket-key: {key}\r\n\r\n".encode())
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        head += exactly(link, 1)
    if not head.startswith(b"HTTP/1.1 101 "):
        raise OSError(f"no WebSocket: {head[:200]}")
    return link


def streams(number: int, kind: str, connect, there: bytes, back: bytes) -> None:
    """One stream that goes on for as long as it may, and then another."""
    while True:
        if number >= settings.get("streams", 0):
            time.sleep(0.2)
            continue
        began = time.time()
        try:
            link = connect()
            link.sendall(there)
            exactly(link, len(back))
        except (OSError, EOFError) as why:
            tally.bad(kind, began, why)
            time.sleep(0.2)
            continue
        tally.stream(1)
        try:
            while number < settings.get("streams", 0):
                time.sleep(0.5)
                asked = time.time()
                link.sendall(there)
                if exactly(link, len(back)) != back:
                    tally.bad(kind, asked, "other bytes came back")
                tally.good(kind, asked)
            tally.stream(-1)
        except (OSError, EOFError) as why:
            now = time.time()
            tally.stream(-1, now, kind, round(now - began, 3), f"{type(why).__name__}: {why}")
        link.close()


def main() -> None:
    feed = lambda: socket.create_connection(FEED, PATIENCE)
    # Frames of text: to a server they are masked, here by nothing.
    frames = (b"\x81\x84\0\0\0\0ping", b"\x81\x04ping")
    work = [
        (call, "fresh", 0.05, lambda: fresh(*PAGES)),
        (call, "kept", 0.05, keeper()),
        (call, "named", 0.2, lambda: fresh("pages.mesh", 80)),
        (call, "fixed", 0.2, fixed),
        (call, "sql", 0.5, lambda: sql("127.0.0.1")),
        (call, "sql named", 1, lambda: sql("db.mesh")),
        (call, "sql fixed", 1, lambda: sql(settings["fixed"].split(":")[0])),
        *[(ask,)] * ASKERS,
        *[(streams, number, "websocket", websocket, *frames) for number in range(20)],
        *[(streams, number, "tcp", feed, b"ping", b"ping") for number in range(20)],
    ]
    read()
    for how, *words in work:
        threading.Thread(target=how, args=words, daemon=True).start()
    while True:
        tally.write(sys.argv[1])
        time.sleep(0.2)
        read()


def read() -> None:
    try:
        with open(SETTINGS, encoding="utf-8") as file:
            settings.update(json.load(file))
    except (FileNotFoundError, json.JSONDecodeError):
        pass


main()
