"""Runs apps/faulty.py."""

import json
from contextlib import closing
from http.client import HTTPConnection

from harness.processes import LOOPBACK
from harness.servers import start_python


class FaultyApp:
    def __init__(self, processes, **settings):
        self.port = start_python(processes, "faulty")
        self.set(**settings)

    def set(self, **settings):
        """Returns the number of POST requests so far."""
        with closing(HTTPConnection(LOOPBACK, self.port, timeout=60)) as connection:
            connection.request("PUT", "/", json.dumps(settings))
            return int(connection.getresponse().read())

    def instance(self, service, version):
        keys = f'service = "{service}"\nport = {self.port}\nmeta.version = "{version}"\n'
        return f"[instance.{service}-{self.port}]\n{keys}"
