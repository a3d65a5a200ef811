"""Secrets in header rules, on disk, and across restarts and restores."""

import json
import secrets
import shutil

import pytest

from harness.cluster import instance
from harness.processes import LOOPBACK, free_port

UPSTREAM = free_port()
CALLER = f"""
[instance.web]
service = "web"
upstreams = [{{ service = "mail", listen = "{LOOPBACK}:{UPSTREAM}" }}]
"""
POLICY = """
[service.mail]
protocol = "http"

[[service.mail.route]]
to = [{}]
headers.request.set.authorization = { secret = "mail-key", prefix = "Bearer " }

[[allow.mail]]
from = ["web"]
"""


@pytest.fixture(scope="module", autouse=True)
def hosts(cluster, application):
    cluster.add_host("callee", instance("mail", application))
    cluster.add_host("caller", CALLER)
    cluster.apply("mail", POLICY)


@pytest.fixture
def value(cluster):
    """The value of a new secret that the caller has received."""
    value = set_secret(cluster)
    wait_for_value(cluster, value)
    return value


def set_secret(cluster, send_to="mail"):
    value = secrets.token_hex()
    file = cluster.processes.write("value", f"{value}\n")
    cluster.mesh("secret", "set", "mail-key", "--for", "web", "--send-to", send_to, "--file", file)
    file.unlink()
    return value


def call(cluster):
    """Returns the status and the body of a request from web to mail."""
    done = cluster.processes.run(
        *("curl", "--silent", "--max-time", 30, "--write-out", "%{stderr}%{http_code}"),
        f"http://{LOOPBACK}:{UPSTREAM}/",
        check=False,
    )
    return int(done.stderr), done.stdout


def wait_for_value(cluster, value):
    def arrives():
        status, body = call(cluster)
        return status == 200 and json.loads(body)["headers"]["authorization"] == f"Bearer {value}"

    cluster.processes.wait_until("the application receives the secret", arrives)


def wait_for_refusal(cluster):
    def is_refused():
        status, body = call(cluster)
        return status == 503 and "mail-key" in body

    cluster.processes.wait_until("the error names the secret", is_refused)


def files_with(cluster, value):
    found = cluster.processes.run("grep", "-rlF", value, cluster.home, check=False)
    return [cluster.home / line for line in found.stdout.splitlines()]


def test_header_rule_needs_the_consent_of_the_secret(cluster, value):
    set_secret(cluster, send_to="billing")
    wait_for_refusal(cluster)


def test_plaintext_is_only_in_the_cache_of_its_own_host(cluster, value):
    cluster.mesh("snapshot", "save", "plaintext.snap")
    for command in (("secret", "list"), ("audit", "list")):
        output = cluster.mesh(*command, "--output", "json").stdout
        assert "mail-key" in output
        assert value not in output

    cluster.processes.wait_until("the secret is cached", lambda: files_with(cluster, value))
    cluster.processes.stop("caller")
    for file in files_with(cluster, value):
        assert file.is_relative_to(cluster.home / "caller/data")
        assert file.stat().st_mode & 0o077 == 0

    cluster.processes.kill("meshd")
    cluster.start_agent("caller")
    wait_for_value(cluster, value)
    cluster.start_server()


def test_secret_leaves_and_returns_with_the_instance(cluster, value):
    cluster.processes.wait_until("the secret is cached", lambda: files_with(cluster, value))
    (cluster.home / "caller/services.d/instances.toml").unlink()
    cluster.processes.wait_until("the secret is erased", lambda: not files_with(cluster, value))
    cluster.set_instances("caller", CALLER)
    wait_for_value(cluster, value)


def test_secret_survives_a_server_crash(cluster):
    cluster.processes.stop("caller")
    value = set_secret(cluster)
    cluster.processes.kill("meshd")
    cluster.start_server()
    cluster.start_agent("caller")
    wait_for_value(cluster, value)


def test_restore_brings_back_a_deleted_secret(cluster, value):
    cluster.mesh("snapshot", "save", "restore.snap")
    cluster.mesh("secret", "delete", "mail-key", "--for", "web", "--force")
    wait_for_refusal(cluster)
    cluster.mesh("snapshot", "restore", "restore.snap", "--yes")
    wait_for_value(cluster, value)


def test_backup_and_kek_recover_secrets_without_a_server(cluster, value):
    cluster.mesh("snapshot", "save", "recover.snap")
    wait_for_value(cluster, set_secret(cluster))
    cluster.processes.kill("meshd")
    shutil.rmtree(cluster.home / "server")
    cluster.mesh("server", "recover", "--backup", "recover.snap", "--config", "meshd.toml", "--yes")
    cluster.start_server()
    wait_for_value(cluster, value)
