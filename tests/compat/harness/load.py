"""Paced HTTP load in the background."""

import threading
import time
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Self

from harness.processes import LOOPBACK


class Load:
    """Sends up to `rate` requests per second to a loopback port while its `with` block runs.

    `rate` can be changed at any time. A request without a response counts under its error's name.
    """

    def __init__(
        self,
        port: int,
        rate: float,
        path: str = "/",
        headers: dict[str, str] | None = None,
        connections: int = 4,
    ) -> None:
        self.rate = rate
        self._port, self._path, self._headers = port, path, headers or {}
        self._statuses: Counter[int | str] = Counter()
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._run) for _ in range(connections)]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    @property
    def statuses(self) -> Counter[int | str]:
        with self._lock:
            return self._statuses.copy()

    def _run(self) -> None:
        due = time.monotonic()
        with closing(HTTPConnection(LOOPBACK, self._port, timeout=60)) as connection:
            while not self._stop.wait(max(0, due - time.monotonic())):
                status = self._send(connection)
                with self._lock:
                    self._statuses[status] += 1
                # After a stall, at most one second of requests is made up for.
                due = max(due, time.monotonic() - 1) + len(self._threads) / self.rate

    def _send(self, connection: HTTPConnection) -> int | str:
        try:
            connection.request("GET", self._path, headers=self._headers)
            response = connection.getresponse()
            response.read()
        except (OSError, HTTPException) as error:
            connection.close()
            return type(error).__name__
        return response.status
