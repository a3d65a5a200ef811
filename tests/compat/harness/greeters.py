"""Servers that tell which host a call has reached and from where, and their callers."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from harness.hosts import CLIENT

PORT = 7000


def greet(host, port=PORT, options=""):
    """Starts a server that tells its host and the address of its caller."""
    listen = f"TCP-LISTEN:{port},fork,reuseaddr{options}"
    # Without `nofork`, socat drops the output of a command that ends before the relay begins.
    answer = f"SYSTEM:echo {host.name} $SOCAT_PEERADDR,nofork"
    host.start(f"greeter-{port}", "socat", listen, answer, port=port)


def greeting(client, host, port=PORT, user=CLIENT):
    try:
        with client.connect(host, port, user) as connection:
            return connection.recv(100).decode().strip()
    except OSError as error:
        return type(error).__name__


def greetings(client, host, count=8):
    return {greeting(client, host) for _ in range(count)}


def calling(client, host, port, user=CLIENT):
    return repeating(client, lambda: greeting(client, host, port, user), threads=2)


@contextmanager
def repeating(client, request, threads=1):
    """Calls without a pause, and collects the distinct results."""
    seen, done = set(), threading.Event()

    def call():
        while not done.is_set():
            seen.add(request())

    with ThreadPoolExecutor(threads) as pool:
        calls = [pool.submit(call) for _ in range(threads)]
        try:
            client.processes.wait_until("calls arrive", lambda: seen)
            yield seen
        finally:
            done.set()
        for finished in calls:
            finished.result()
