"""A service's JWTs and the Workload API, with the `spiffe` library, Vault, MinIO and boto3."""

import json
import os
import queue
import ssl
import sys
import time
from contextlib import suppress
from urllib.request import urlopen

import boto3
import grpc
import jwt
import pytest
from cryptography import x509
from spiffe import WorkloadApiClient
from spiffe.errors import PySpiffeError

from harness.cluster import Cluster
from harness.processes import LOOPBACK, Processes, free_port

WEB = f'[instance.web]\nservice = "web"\nuser = {os.geteuid()}\n'
POLICY = """
spiffe = {{ issuer = "{issuer}", site = "id", jwt_ttl = "10m" }}
service.web.jwt = {{ vault = "vault", aws = "sts.amazonaws.com" }}
[site.id]
gateway = "edge"
hosts = ["localhost"]
tls = {{ secret = "id" }}
route = [{{ respond.status = 404 }}]
"""


class Lab:
    def __init__(self, processes, binaries):
        self.processes, self.cluster = processes, Cluster(processes, binaries)
        self.socket = processes.directory / "api.sock"
        self.issuer = f"https://localhost:{self.cluster.https}/prod"
        self.policy = POLICY.format(issuer=self.issuer)
        self.tls = ssl.create_default_context(cafile=self.cluster.authority.certificate)
        self.cluster.addresses["host"] = LOOPBACK
        self.cluster.add_gateway("host", settings=f'workload_socket = "{self.socket}"', others=WEB)
        self.cluster.set_certificate("id", "localhost")
        self.cluster.apply("id", self.policy)
        (processes.directory / "jwts").mkdir()

    def agent(self, *command, check=True):
        socket = self.cluster.home / "host/agent.sock"
        return self.cluster.mesh("agent", *command, "--socket", socket, check=check)

    def export(self, name="vault"):
        def has_written():
            return self.agent("jwt", "web", "--out", "jwts", check=False).returncode == 0

        self.processes.wait_until("the tokens are exported", has_written)
        return self.cluster.home / f"jwts/{name}.jwt"

    def export_other(self, old):
        """Waits for a token of another key than that of `old`."""

        def find():
            token = self.export().read_text()
            return key_of(token) != key_of(old) and token

        return self.processes.wait_until("another key signs", find)

    def get(self, document):
        with urlopen(f"{self.issuer}/.well-known/{document}", context=self.tls) as response:
            return json.load(response)

    def verify(self, token, audience="vault"):
        url = self.get("openid-configuration")["jwks_uri"]
        key = jwt.PyJWKClient(url, ssl_context=self.tls).get_signing_key_from_jwt(token)
        return jwt.decode(token, key, ["RS256"], audience=audience, issuer=self.issuer)

    def client(self):
        return WorkloadApiClient(f"unix://{self.socket}")

    def allow_key(self):
        instances = self.cluster.home / "host/services.d/instances.toml"
        instances.write_text(instances.read_text() + "export_key = true\n")


def key_of(token):
    return jwt.get_unverified_header(token)["kid"]


@pytest.fixture
def lab(tmp_path_factory, binaries):
    with Processes(tmp_path_factory.mktemp("id")) as processes, processes.service_manager():
        yield Lab(processes, binaries)


def test_tokens_verify_through_rotations_a_restore_and_an_outage(lab):
    cluster, file = lab.cluster, lab.export()
    first = file.read_text()
    assert file.stat().st_mode & 0o777 == 0o640
    assert lab.verify(first)["sub"].endswith("/svc/web")
    assert lab.verify(lab.export("aws").read_text(), "sts.amazonaws.com")
    uses = sorted(key["use"] for key in lab.get("spiffe-bundle.json")["keys"])
    assert uses == ["jwt-svid", "x509-svid"]
    assert "has no JWTs" in lab.agent("jwt", "edge", "--out", "jwts", check=False).stderr
    cluster.mesh("snapshot", "save", "earlier.snap")

    cluster.mesh("ca", "rotate", "--jwt")
    cluster.mesh("wait")
    assert len(lab.get("jwks.json")["keys"]) == 2
    cluster.apply("id", lab.policy.replace('"10m"', '"20m"'))
    lab.processes.wait_until("it is renewed", lambda: lab.export().read_text() != first)
    assert key_of(file.read_text()) == key_of(first)
    cluster.mesh("ca", "rotate", "--jwt", "--immediate")
    cluster.apply("id", lab.policy)
    second = lab.export_other(first)
    assert lab.verify(first)
    assert lab.verify(second)

    after_leak = cluster.mesh("ca", "rotate", "--compromised", "--dry-run").stdout
    assert "`mesh ca rotate --jwt --compromised`" in after_leak
    cluster.mesh("ca", "rotate", "--jwt", "--compromised", "--yes")
    third = lab.export_other(second)
    cluster.mesh("snapshot", "restore", "earlier.snap", "--yes")
    cluster.wait_for_agents()
    assert [key["kid"] for key in lab.get("jwks.json")["keys"]] == [key_of(third)]
    log = cluster.mesh("audit", "list").stdout
    assert all(f"{verb}_jwt_key" in log for verb in ("add", "activate", "replace")), log

    for old, new, key in (("/prod", "/next", "spiffe/issuer"), ('vault = "vault", ', "", "jwt")):
        changed = lab.processes.write("changed/id.toml", lab.policy.replace(old, new))
        planned = cluster.mesh("plan", "--force", changed, check=False)
        assert planned.returncode != 0
        assert key in planned.stdout.partition("Findings:")[2], planned

    lab.processes.stop("meshd")
    lab.processes.stop("host")
    cluster.start_agent("host")
    file.unlink()
    assert lab.verify(lab.export().read_text())

    cluster.start_server()
    cluster.wait_for_agents()
    cluster.mesh("node", "remove", "host", "--yes")

    def is_refused():
        result = lab.agent("jwt", "web", "--out", "jwts", check=False)
        return result.returncode == 1 and "this node was removed" in result.stderr

    lab.processes.wait_until("the removed node hands out no token, and says why", is_refused)


@pytest.mark.slow
def test_status_follows_keys_that_are_published_by_hand(lab):
    cluster, port = lab.cluster, free_port()
    certificate, key = cluster.authority.issue("localhost")
    (cluster.home / "www").mkdir()
    serve = f"cd www && exec openssl s_server -quiet -WWW -cert {certificate} -key {key} -accept"
    lab.processes.start("www", "sh", "-c", f"{serve} {LOOPBACK}:{port}", port=port)
    lab.processes.env["SSL_CERT_FILE"] = str(cluster.authority.certificate)
    lab.processes.stop("meshd")
    cluster.start_server()
    lab.issuer = f"https://localhost:{port}"
    cluster.apply("id", POLICY.format(issuer=lab.issuer).replace('site = "id", ', ""))

    def reports(text):
        return text in " ".join(cluster.mesh("status", check=False).stdout.split())

    for fault in ("cannot be fetched", "waits until"):
        lab.processes.wait_until(fault, lambda fault=fault: reports(fault))
        assert reports("mesh ca bundle --out DIR")
        cluster.mesh("ca", "bundle", "--out", "www")
        lab.processes.wait_until("it has ended", lambda: not reports("mesh ca bundle"))
        assert lab.verify(lab.export().read_text())
        cluster.mesh("ca", "rotate", "--jwt")

    published = cluster.home / "www/.well-known/jwks.json"
    withdrawn = json.loads(published.read_text())["keys"]
    cluster.mesh("ca", "rotate", "--jwt", "--compromised", "--yes")
    cluster.mesh("ca", "bundle", "--out", "www")
    keys = json.loads(published.read_text())["keys"] + withdrawn
    published.write_text(json.dumps({"keys": keys}))
    lab.processes.wait_until("it is reported", lambda: reports("the mesh has withdrawn"))


def test_library_gets_only_its_own_identity_and_follows_it(lab):
    lab.export()
    with lab.client() as client:
        svid = client.fetch_jwt_svid({"vault"})
        assert lab.verify(svid.token)["sub"] == str(svid.spiffe_id)
        assert client.validate_jwt_svid(svid.token, "vault").spiffe_id == svid.spiffe_id
        both = {"vault", "sts.amazonaws.com"}
        assert set(client.fetch_jwt_svid(both).audience) == both
        domain = svid.spiffe_id.trust_domain
        bundle = client.fetch_jwt_bundles().get_bundle_for_trust_domain(domain)
        assert bundle.get_jwt_authority(key_of(svid.token))
        assert client.fetch_x509_bundles().get_bundle_for_trust_domain(domain).x509_authorities
        forged = svid.token[:-8] + "AAAAAAAA"
        for call, reason in (
            (lambda: client.fetch_jwt_svid({"other"}), "does not list"),
            (lambda: client.fetch_jwt_svid({"vault", "other"}), "does not list"),
            (lambda: client.validate_jwt_svid(svid.token, "other"), "not for the audience"),
            (lambda: client.validate_jwt_svid(forged, "vault"), "signature"),
            (client.fetch_x509_svid, "export_key = true"),
        ):
            with pytest.raises(PySpiffeError, match=reason):
                call()

        with grpc.insecure_channel(f"unix://{lab.socket}") as channel:
            without_metadata = channel.unary_unary("/SpiffeWorkloadAPI/FetchJWTSVID")
            with pytest.raises(grpc.RpcError, match="INVALID_ARGUMENT"):
                without_metadata(b"\n\x05vault")
        program = f"import spiffe; spiffe.WorkloadApiClient('unix://{lab.socket}').fetch_jwt_svid"
        elsewhere = ("unshare", "--net", sys.executable, "-c", program + "({'vault'})")
        assert "belongs to no service" in lab.processes.run(*elsewhere, check=False).stderr

        lab.allow_key()
        updates = queue.Queue()

        def has_key():
            try:
                return client.fetch_x509_svid()
            except PySpiffeError:
                return None

        first = lab.processes.wait_until("the key may be read", has_key)
        assert first.spiffe_id == svid.spiffe_id
        stream = client.stream_x509_contexts(updates.put, updates.put)
        assert updates.get(timeout=60).default_svid.leaf == first.leaf
        lab.processes.expect_successor("host")
        lab.agent("reload")
        lab.cluster.mesh("ca", "rotate", "--compromised", "--yes")
        while updates.get(timeout=60).default_svid.leaf == first.leaf:
            pass
        stream.cancel()

        lab.cluster.mesh("ca", "revoke", str(svid.spiffe_id))
        lab.cluster.mesh("wait")
        for call in (client.fetch_x509_svid, lambda: client.fetch_jwt_svid({"vault"})):
            with pytest.raises(PySpiffeError, match="is revoked"):
                call()
    # The agent drops the tokens and asks again, and the server refuses.
    log = lab.cluster.home / "host.log"
    lab.processes.wait_until("it is logged", lambda: "svc/web is revoked" in log.read_text())
    assert "is revoked" in lab.agent("jwt", "web", "--out", "jwts", check=False).stderr


@pytest.mark.slow
def test_vault_and_boto3_work_through_rotations_a_restore_and_an_outage(lab, monkeypatch):
    cluster, processes, ports = lab.cluster, lab.processes, (free_port(), free_port())
    token_file, ca = lab.export(), cluster.authority.certificate
    vault, minio = (f"{LOOPBACK}:{port}" for port in ports)
    processes.env |= {
        "SSL_CERT_FILE": str(ca),
        "VAULT_ADDR": f"http://{vault}",
        "VAULT_TOKEN": "root",
        "MINIO_UPDATE": "off",
        "MINIO_IDENTITY_OPENID_CONFIG_URL": f"{lab.issuer}/.well-known/openid-configuration",
        "MINIO_IDENTITY_OPENID_CLIENT_ID": "sts.amazonaws.com",
        "MINIO_IDENTITY_OPENID_ROLE_POLICY": "readwrite",
    }
    dev = ("-dev", "-dev-root-token-id=root", "-dev-no-store-token", f"-dev-listen-address={vault}")
    processes.start("vault", "vault", "server", *dev, port=ports[0])
    processes.start("minio", "minio", "server", "--address", minio, "s3", port=ports[1])
    processes.wait_until(
        "Vault is ready",
        lambda: processes.run("vault", "auth", "enable", "jwt", check=False).returncode == 0,
    )
    discovery = (f"oidc_discovery_url={lab.issuer}", f"oidc_discovery_ca_pem=@{ca}")
    processes.run("vault", "write", "auth/jwt/config", *discovery)
    subject = lab.verify(token_file.read_text())["sub"]
    role = ("role_type=jwt", "user_claim=sub", "bound_audiences=vault", f"bound_subject={subject}")
    processes.run("vault", "write", "auth/jwt/role/web", *role)

    def minio_role():
        words = (cluster.home / "minio.log").read_text().split()
        return next((word for word in words if word.startswith("arn:minio:iam")), None)

    for name, value in {
        "AWS_WEB_IDENTITY_TOKEN_FILE": lab.export("aws"),
        "AWS_ROLE_ARN": processes.wait_until("MinIO is ready", minio_role),
        "AWS_ENDPOINT_URL": f"http://{minio}",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_DEFAULT_REGION": "us-east-1",
    }.items():
        monkeypatch.setenv(name, str(value))

    def log_in(file):
        login = ("vault", "write", "auth/jwt/login", "role=web", f"jwt=@{file}")
        return processes.run(*login, check=False).returncode == 0

    def assert_both_work():
        assert log_in(lab.export())
        boto3.Session().client("s3").create_bucket(Bucket=f"b{time.time_ns()}")

    assert_both_work()
    assert not log_in(lab.export("aws"))
    cluster.mesh("snapshot", "save", "earlier.snap")
    first = token_file.read_text()
    cluster.mesh("ca", "rotate", "--jwt", "--immediate")
    cluster.apply("id", lab.policy.replace('"10m"', '"20m"'))
    second = lab.export_other(first)
    assert_both_work()

    new = cluster.query("kek", "generate", "new.kek")["id"]
    cluster.mesh("kek", "add", "new.kek", "--config", "meshd.toml")
    processes.stop("meshd")
    cluster.start_server()
    cluster.mesh("kek", "rotate", new)
    assert [key["id"] for key in cluster.query("kek", "status")["keys"] if key["values"]] == [new]
    cluster.mesh("snapshot", "restore", "earlier.snap", "--yes")
    processes.wait_until("it is renewed", lambda: lab.export().read_text() != second)
    assert key_of(token_file.read_text()) == key_of(second)
    assert_both_work()

    processes.stop("meshd")
    assert_both_work()


def test_admin_grants_the_names_that_a_service_had_under_spire(lab):
    subject, cluster = "spiffe://example.org/web", lab.cluster
    lab.allow_key()
    own_id = lab.verify(lab.export().read_text())["sub"]
    names = f'service.web.jwt_subject = "{subject}"\nservice.web.dns_names = ["web.example.org"]\n'
    cluster.apply("id", names + lab.policy)
    lab.processes.wait_until(
        "the token has it", lambda: lab.verify(lab.export().read_text())["sub"] == subject
    )

    def dns_names():
        with suppress(PySpiffeError), lab.client() as client:
            extensions = client.fetch_x509_svid().leaf.extensions
            names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            return names.get_values_for_type(x509.DNSName)
        return None

    lab.processes.wait_until("the certificate has it", lambda: dns_names() == ["web.example.org"])
    with lab.client() as client:
        svid = client.fetch_jwt_svid({"vault"})
        assert str(client.validate_jwt_svid(svid.token, "vault").spiffe_id) == subject
        assert client.fetch_jwt_bundles().get_bundle_for_trust_domain(svid.spiffe_id.trust_domain)
    assert lab.verify(svid.token)["mesh_id"] == own_id

    token = cluster.home / "operator.token"
    cluster.mesh("token", "create", "--role", "operator", "--service", "*", "--out", token)
    file = lab.processes.write("own.toml", 'service.own.dns_names = ["web.example.org"]')
    assert "only an admin" in cluster.mesh("--token-file", token, "apply", file, check=False).stderr
    cluster.apply("id", lab.policy)
    lab.processes.wait_until("the name is withdrawn", lambda: dns_names() == [])
