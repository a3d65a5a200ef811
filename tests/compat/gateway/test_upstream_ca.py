"""Service certificates verify against a company's root, which OpenSSL runs."""

import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from socket import socketpair

import pytest

from harness.cluster import Cluster, instance
from harness.company import (
    Partner,
    chain_serial,
    export,
    set_upstream,
    wait_for_identity,
    write_script,
)
from harness.processes import Processes

EXTENSIONS = """
basicConstraints = critical, CA:TRUE, pathlen:2
keyUsage = critical, keyCertSign, cRLSign
subjectKeyIdentifier = hash
"""


@pytest.fixture
def cluster(tmp_path, binaries):
    with Processes(tmp_path) as processes:
        processes.write("ca.ext", EXTENSIONS)
        yield Cluster(processes, binaries)


def add_web(cluster):
    cluster.add_host("a", instance("web", 1))
    wait_for_identity(cluster, "a", "web")


def wait_for_status(cluster, text):
    cluster.processes.wait_until(
        f"status shows {text!r}",
        lambda: text in " ".join(cluster.mesh("status", check=False).stdout.split()),
    )


def signing(cluster):
    root = cluster.authority.certificate
    return (
        f"openssl x509 -req -CA {root} -CAkey {root.with_suffix('.key')} -days 60 "
        f"-extfile {cluster.home}/ca.ext"
    )


def python_accepts(exported, root):
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(exported / "identity.pem")
    client = ssl.create_default_context(cafile=root)
    client.check_hostname = False
    near, far = socketpair()
    with near, far, ThreadPoolExecutor() as pool, suppress(ssl.SSLCertVerificationError):
        pool.submit(server.wrap_socket, far, server_side=True)
        with client.wrap_socket(near):
            return True
    return False


def assert_verifies(cluster, partner):
    exported = export(cluster, "a", "web")
    assert partner.subject_of(exported) == "CN=service:web"
    identity = exported / "identity.pem"
    for root in (cluster.authority.certificate, exported / "ca.pem"):
        cluster.processes.run(
            "openssl", "verify", "-CAfile", root, "-untrusted", identity, identity
        )
        assert python_accepts(exported, root)


def test_command_certifies_each_root_and_its_failures_change_nothing(cluster):
    partner = Partner(cluster, cluster.authority.certificate)
    add_web(cluster)
    assert not python_accepts(export(cluster, "a", "web"), cluster.authority.certificate)
    set_upstream(cluster, write_script(cluster, "echo the CA is closed >&2; exit 1"))
    wait_for_status(cluster, "the CA is closed")
    write_script(cluster, signing(cluster))
    # A renewal by hand could overlap with the server's own retry.
    serial = cluster.processes.wait_until("the server tries again", lambda: chain_serial(cluster))
    assert_verifies(cluster, partner)

    for script in ("echo garbage", f"cat {cluster.authority.certificate}", "exit 3"):
        write_script(cluster, script)
        assert cluster.mesh("ca", "renew", check=False).returncode != 0
        assert "--self-signed" in cluster.mesh("ca", "rotate", check=False).stderr
    for restriction in ("extendedKeyUsage = serverAuth", "nameConstraints = permitted;URI:.a.test"):
        cluster.processes.write("ca.ext", EXTENSIONS + restriction)
        write_script(cluster, signing(cluster))
        assert "expected" in cluster.mesh("ca", "renew", check=False).stderr
    assert chain_serial(cluster) == serial
    wait_for_status(cluster, "does not certify the mesh's root")

    cluster.processes.write("ca.ext", EXTENSIONS)
    cluster.mesh("ca", "renew")
    assert chain_serial(cluster) != serial
    cluster.mesh("ca", "rotate")
    cluster.processes.wait_until(
        "the new root signs", lambda: cluster.get("/v1/ca")["rotation"]["phase"] == "active"
    )
    assert_verifies(cluster, partner)
    cluster.processes.stop("meshd")
    assert_verifies(cluster, partner)


def test_imported_root_verifies_and_is_not_left_silently(cluster):
    partner = Partner(cluster, cluster.authority.certificate)
    cluster.mesh("ca", "csr", "--out", "mesh.csr")
    cluster.processes.run("sh", "-c", f"{signing(cluster)} -in mesh.csr -out mesh.pem")
    cluster.mesh("ca", "import", "mesh.pem")
    cluster.processes.wait_until("the imported root signs", lambda: chain_serial(cluster))
    add_web(cluster)
    assert_verifies(cluster, partner)
    refused = cluster.mesh("ca", "rotate", check=False)
    assert refused.returncode != 0 and "--self-signed" in refused.stderr


def test_chain_is_judged_as_openssl_judges_it(cluster):
    home, root = cluster.home, cluster.authority.certificate

    def issuer(name, days=900, more=""):
        """Returns the lines of a script that signs with a new issuing CA, and that print it."""
        usage = EXTENSIONS.replace(", pathlen:2", "")
        extensions = cluster.processes.write(f"{name}.ext", usage + more)
        cluster.processes.run(
            "sh",
            "-ec",
            f"openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=Corp/CN=ca "
            f"-keyout {name}.key | openssl x509 -req -CA {root} -CAkey {root.with_suffix('.key')} "
            f"-days {days} -extfile {extensions} -out {name}.pem",
        )
        sign = f"openssl x509 -req -CA {name}.pem -CAkey {name}.key -days 7 -extfile ca.ext"
        return f"cd {home}; {sign};", f"cat {name}.pem"

    def renew(*lines):
        write_script(cluster, " ".join(lines))
        return cluster.mesh("ca", "renew", check=False)

    sign, show = issuer("good")
    set_upstream(cluster, write_script(cluster, sign + show))
    serial = cluster.processes.wait_until("there is a chain", lambda: chain_serial(cluster))
    add_web(cluster)
    assert_verifies(cluster, Partner(cluster, root))
    assert "upstream" not in cluster.mesh("status", check=False).stdout
    constraint = "nameConstraints = permitted;dirName:names\n[names]\nO = Corp"
    for lines, cause in (
        (issuer("named", more=constraint), "name constraints"),
        ((sign,), "prints no issuer"),
        ((sign.replace("-days 7", "-days 7 -sha1"), show), "SHA-1"),
        ((issuer("rekeyed")[0], show), "lacks its issuer"),
    ):
        assert cause in renew(*lines).stderr
    assert chain_serial(cluster) == serial

    assert renew(*issuer("dns", more="nameConstraints = permitted;DNS:corp.test")).returncode == 0
    wait_for_status(cluster, "permits only some DNS names")
    assert renew(*issuer("ending", days=20)).returncode == 0
    wait_for_status(cluster, "has a certificate of its own that ends at")
    config = home / "meshd.toml"
    config.write_text(f'{config.read_text()}root = "{home}/roots.pem"\n')
    for more, cause in (("", "path length 2"), ("1.2.3.4 = critical, DER:0500", "unknown")):
        # The root was issued again, for longer.
        renewed = cluster.processes.run(
            *("openssl", "x509", "-in", root, "-signkey", root.with_suffix(".key"), "-days", 900),
            *("-clrext", "-extfile", cluster.processes.write("root.ext", EXTENSIONS + more)),
        )
        cluster.processes.write("roots.pem", root.read_text() + renewed.stdout)
        cluster.processes.stop("meshd")
        cluster.start_server()
        assert cause in renew(sign, show).stderr
    config.write_text(config.read_text().partition("[ca.upstream]")[0])
    cluster.processes.stop("meshd")
    cluster.start_server()
    wait_for_status(cluster, "this server has no [ca.upstream]")
