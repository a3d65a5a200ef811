"""Generated scripts of socket operations for a client and a server, and what both ends observe.

One thread plays both ends, so a script has only one possible outcome on a direct connection.
"""

import random
import socket
import struct
import time
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from fcntl import ioctl

DEADLINE = 30
SIOCOUTQNSD = 0x894B
OTHER = {"client": "server", "server": "client"}
# What a proxy might take for TLS, HTTP or the PROXY protocol.
OPENINGS = [bytes([kind]) for kind in range(20, 25)] + [
    *(b"\x16\x03", b"\x16\x03\x00\x00", b"\x16\x03\x00\x01\x05", b"\x15\x03\x01\x00\x02"),
    *(b"GET", b"PRI * HTTP/2.0\r\n\r\n", b"PROXY ", b"\r\n\r\n\x00\r\nQUIT\n", b"\x00", b"\xff"),
]


def generate(seed):
    """Returns a list of steps, each with an operation, the end that does it, and an argument."""
    draw = random.Random(seed)
    kind = draw.choices(["closed", "burst", "dialogue"], [1, 1, 14])[0]
    if kind == "closed":
        return [("knock", "client", None)]
    steps = [("listen", "server", draw.choice([0, 0, 0, 0.05]))]
    if kind == "burst":
        return [*steps, ("burst", "client", draw.randint(2, 30))]
    steps.append(("connect", "client", draw.random() < 0.3))
    unread, sending = dict.fromkeys(OTHER, 0), set(OTHER)

    def send(end):
        opening = draw.choice(OPENINGS) if draw.random() < 0.5 else b""
        data = opening + draw.randbytes(draw.choice([0 if opening else 1, 3, 200, 3000]))
        steps.append(("send", end, data))
        unread[OTHER[end]] += len(data)

    def receive(end):
        steps.append(("receive", end, unread[end]))
        unread[end] = 0

    for _ in range(draw.choice([0, 0, 1, 2, 4, 8])):
        end, action = draw.choice(list(OTHER)), draw.random()
        if end not in sending:
            receive(end)
        elif action < 0.7:
            send(end)
        elif action < 0.8:
            receive(OTHER[end])
            steps.append(("flood", end, (draw.choice([70_000, 3_000_000]), draw.choice([0, 0.2]))))
        elif action < 0.95:
            sending.remove(end)
            steps.append(("shutdown", end, None))
            receive(OTHER[end])
            steps.append(("drain", OTHER[end], None))
        else:
            steps.append(("pause", end, draw.choice([0.06, 1.2])))
    if not sending:
        return steps
    end = draw.choice(sorted(sending))
    receive(end)
    ending = draw.choices(["close", "reset", "close unread"], [4, 1, OTHER[end] in sending])[0]
    if ending != "close":
        # TCP promises nothing for a connection that is reset before it has been accepted.
        steps.append(("accept", "server", None))
    if (ending, end) == ("reset", "client") and "server" in sending:
        # A member of a cluster accepts before the client's agent does.
        steps += [("send", "server", b"\0"), ("receive", "client", 1)]
    for _ in range(draw.randint(0, 2)):
        send(end)
    if ending == "close unread":
        steps += [("send", OTHER[end], b"unread"), ("peek", end, None)]
    steps += [("reset" if ending == "reset" else "close", end, None), ("drain", OTHER[end], None)]
    return steps + [("insist", OTHER[end], None)] * (OTHER[end] in sending)


@dataclass
class Path:
    """Two functions that return a new listener, and a new connection to it."""

    listen: Callable[[], socket.socket]
    connect: Callable[[], socket.socket]


def play(path, steps):
    """Returns what each step has observed. It ends at the first error."""
    with ExitStack() as stack:
        player, seen = Player(path, stack), []
        for operation, end, argument in steps:
            try:
                seen.append((operation, end, getattr(player, operation)(end, argument)))
            except OSError as error:
                return [*seen, (operation, end, type(error).__name__)]
        return seen


def read(connection, count=None):
    """Returns the size and checksum of `count` bytes or all, and how the connection has ended."""
    size, checksum = 0, 0
    while size != count:
        try:
            data = connection.recv(1 << 16 if count is None else min(count - size, 1 << 16))
        except ConnectionResetError:
            return size, checksum, "reset"
        if not data:
            return size, checksum, "end"
        size, checksum = size + len(data), zlib.crc32(data, checksum)
    return size, checksum, "open"


class Player:
    """Has one method for each operation."""

    def __init__(self, path, stack):
        self.path, self.stack, self.ends = path, stack, {}

    def own(self, connection):
        connection.settimeout(DEADLINE)
        # A reset discards what its own sender still holds back.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self.stack.enter_context(connection)

    def socket(self, end):
        # The server accepts only when it has to, which may be after the client has closed.
        if end not in self.ends:
            self.ends[end] = self.own(self.listener.accept()[0])
        return self.ends[end]

    def listen(self, _, pause):
        self.listener = self.own(self.path.listen())
        time.sleep(pause)

    def connect(self, end, has_timeouts):
        client = self.ends[end] = self.own(self.path.connect())
        if has_timeouts:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEADLINE * 1000)

    def knock(self, *_):
        try:
            client = self.own(self.path.connect())
            client.sendall(b"\0")
        except (ConnectionResetError, BrokenPipeError):
            return 0, 0, "reset"
        return read(client)

    def burst(self, _, count):
        for number in range(count):
            with self.path.connect() as client:
                client.sendall(b"message %d" % number)
        return sorted(read(self.own(self.listener.accept()[0])) for _ in range(count))

    def accept(self, end, _):
        self.socket(end)

    def send(self, end, data):
        self.socket(end).sendall(data)
        # A reset would discard what pacing holds back.
        deadline = time.monotonic() + DEADLINE
        while any(ioctl(self.socket(end), SIOCOUTQNSD, bytes(4))) and time.monotonic() < deadline:
            time.sleep(0.001)

    def receive(self, end, count):
        return read(self.socket(end), count) if count else None

    def flood(self, end, argument):
        """Sends much, to a reader that stops first."""
        size, pause = argument
        with ThreadPoolExecutor() as pool:
            sent = pool.submit(self.socket(end).sendall, random.Random(size).randbytes(size))
            time.sleep(pause)
            return read(self.socket(OTHER[end]), size), sent.result()

    def pause(self, _, seconds):
        time.sleep(seconds)

    def shutdown(self, end, _):
        self.socket(end).shutdown(socket.SHUT_WR)

    def peek(self, end, _):
        return self.socket(end).recv(1, socket.MSG_PEEK)

    def close(self, end, _):
        self.socket(end).close()

    def reset(self, end, _):
        self.socket(end).setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket(end).close()

    def drain(self, end, _):
        return read(self.socket(end))

    def insist(self, end, _):
        """Writes to a peer that has gone, and returns whether that fails in the end."""
        deadline = time.monotonic() + DEADLINE
        with suppress(ConnectionError):
            while time.monotonic() < deadline:
                self.socket(end).sendall(b"more")
                time.sleep(0.005)
            return False
        return True
