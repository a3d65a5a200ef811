"""A certificate authority outside the mesh, run with OpenSSL."""

from itertools import count
from pathlib import Path

from harness.processes import Processes


class Authority:
    def __init__(self, processes: Processes) -> None:
        self._processes = processes
        self._numbers = count()
        self.certificate, self._key = self._create(
            *("-subj", "/CN=Test CA", "-addext", "keyUsage=keyCertSign")
        )

    def issue(self, *hosts: str) -> tuple[Path, Path]:
        """Returns the files of a new certificate and its key, for host names or IPv4 addresses."""
        names = ",".join(f"{'IP' if host[0].isdigit() else 'DNS'}:{host}" for host in hosts)
        return self._create(
            *("-CA", self.certificate, "-CAkey", self._key, "-subj", f"/CN={hosts[0]}"),
            *("-addext", f"subjectAltName={names}", "-addext", "basicConstraints=CA:FALSE"),
        )

    def issue_version_1(self, name: str) -> tuple[Path, Path]:
        """Like `issue`, without extensions."""
        certificate, key = self.issue(name)
        request = certificate.with_suffix(".csr")
        run = self._processes.run
        run("openssl", "req", "-new", "-key", key, "-subj", f"/CN={name}", "-out", request)
        signer = ("-CA", self.certificate, "-CAkey", self._key)
        run("openssl", "x509", "-req", "-in", request, *signer, "-out", certificate)
        return certificate, key

    def _create(self, *options: object) -> tuple[Path, Path]:
        certificate = self._processes.directory / f"certificate-{next(self._numbers)}.pem"
        key = certificate.with_suffix(".key")
        self._processes.run(
            *("openssl", "req", "-x509", "-days", 90, "-nodes", "-newkey", "ec"),
            *("-pkeyopt", "ec_paramgen_curve:P-256", "-out", certificate, "-keyout", key),
            *options,
        )
        return certificate, key
