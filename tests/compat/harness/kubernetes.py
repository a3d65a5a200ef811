"""A real Kubernetes API server with etcd, and no nodes."""

import json
import secrets
import ssl
from contextlib import closing, suppress
from http.client import HTTPSConnection
from typing import Any

from harness.certificates import Authority
from harness.processes import LOOPBACK, Processes, free_port

SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
ACCOUNTS = "/api/v1/namespaces/default/serviceaccounts"
RBAC = "/apis/rbac.authorization.k8s.io/v1"


class Kubernetes:
    """Runs as the process "kube-apiserver". Everyone who is authenticated may watch slices."""

    def __init__(self, processes: Processes, authority: Authority) -> None:
        self.processes, self.port = processes, free_port()
        self.url = f"https://{LOOPBACK}:{self.port}"
        self._token = secrets.token_hex()
        self._tls = ssl.create_default_context(cafile=authority.certificate)
        certificate, key = authority.issue(LOOPBACK)
        tokens = processes.write("kube-tokens.csv", f"{self._token},admin,1,system:masters\n")
        self._flags = {
            "etcd-servers": self._start_etcd(),
            "bind-address": LOOPBACK,
            "advertise-address": LOOPBACK,
            "secure-port": self.port,
            "tls-cert-file": certificate,
            "tls-private-key-file": key,
            "client-ca-file": authority.certificate,
            "token-auth-file": tokens,
            "authorization-mode": "RBAC",
            "service-account-issuer": self.url,
            "service-account-key-file": certificate,
            "service-account-signing-key-file": key,
            "service-cluster-ip-range": "198.51.100.0/24",
            "endpoint-reconciler-type": "none",
            "shutdown-watch-termination-grace-period": "1s",
        }
        self.start()
        self._allow_readers()

    def start(self) -> None:
        flags = [f"--{name}={value}" for name, value in self._flags.items()]
        self.processes.start("kube-apiserver", "kube-apiserver", *flags, port=self.port)
        self.processes.wait_until("the API server is ready", self._is_ready)

    def request(self, method: str, path: str, body: Any = None) -> str:
        kind = "application/apply-patch+yaml" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        with closing(HTTPSConnection(LOOPBACK, self.port, timeout=60, context=self._tls)) as client:
            client.request(method, path, None if body is None else json.dumps(body), headers)
            response = client.getresponse()
            text = response.read().decode()
        if response.status >= 300:
            raise RuntimeError(f"{method} {path}: {response.status} {text}")
        return text

    def create_account(self, name: str) -> str:
        """Returns a token of a new service account."""
        self.request("POST", ACCOUNTS, {"metadata": {"name": name}})
        return json.loads(self.request("POST", f"{ACCOUNTS}/{name}/token", {}))["status"]["token"]

    def put_slice(self, service: str, number: int, port: int, *endpoints: Any) -> None:
        name = f"{service}-{number}"
        body = {
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": service}},
            "addressType": "IPv4",
            "ports": [{"name": "metrics", "port": 9}, {"name": "http", "port": port}],
            "endpoints": endpoints,
        }
        self.request("PATCH", f"{SLICES}/{name}?fieldManager=test", body)

    def _start_etcd(self) -> str:
        port = free_port()
        client, peer = f"http://{LOOPBACK}:{port}", f"http://{LOOPBACK}:{free_port()}"
        self.processes.start(
            *("etcd", "etcd", "--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            *("--initial-cluster", f"default={peer}"),
            port=port,
        )
        return client

    def _allow_readers(self) -> None:
        named = {"metadata": {"name": "mesh"}}
        rule = {
            "apiGroups": ["discovery.k8s.io"],
            "resources": ["endpointslices"],
            "verbs": ["list", "watch"],
        }
        self.request("POST", f"{RBAC}/clusterroles", named | {"rules": [rule]})
        binding = {
            "roleRef": {"kind": "ClusterRole", "name": "mesh"},
            "subjects": [{"kind": "Group", "name": "system:authenticated"}],
        }
        self.request("POST", f"{RBAC}/clusterrolebindings", named | binding)

    def _is_ready(self) -> bool:
        with suppress(RuntimeError, OSError):
            return all(self.request("GET", it) for it in ("/readyz", "/api/v1/namespaces/default"))
        return False
