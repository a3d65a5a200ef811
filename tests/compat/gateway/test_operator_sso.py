"""People sign in through oidc-provider, and CI jobs with the tokens of their platforms."""

import json
import re
import shutil
import subprocess

import pytest

from harness.cluster import Cluster
from harness.processes import LOOPBACK, free_port
from harness.providers import Provider
from harness.servers import APPS

CORP = """
issuer = "https://127.0.0.1:{port}"
client = "mesh"
[[grant]]
claims = {{ groups = "staff" }}
role = "admin"
[[grant]]
claims = {{ groups = "support" }}
role = "viewer"
"""
CI = """
issuer = "{issuer}"
audience = "mesh-prod"
ttl = "15m"
[[grant]]
claims = {{ {project} = "4711", ref = "{main}" }}
role = "operator"
services = ["shop-*"]
[[grant]]
claims = {{ {project} = "4711" }}
role = "viewer"
"""
POLICY = '[service.{}]\nprotocol = "http"\n'


@pytest.fixture(scope="module")
def dashboards():
    return [free_port(), free_port()]


@pytest.fixture(scope="module")
def cluster(processes, binaries, dashboards):
    cluster, port = Cluster(processes, binaries, servers=2), free_port()
    certificate, key = cluster.authority.issue(LOOPBACK)
    client = {
        "client_id": "mesh",
        "application_type": "native",
        "token_endpoint_auth_method": "none",
        "grant_types": ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
        "redirect_uris": ["http://127.0.0.1/callback", "https://dashboard.test/"],
    }
    command = ("node", APPS / "oidc_provider.js", port, certificate, key, json.dumps([client]))
    processes.start("provider", *command, port=port)
    for name, ui in zip(cluster.servers, dashboards, strict=True):
        config = cluster.home / f"{name}.toml"
        config.write_text(
            f'ca_bundle = "{cluster.authority.certificate}"\n{config.read_text()}\n[ui]\n'
            f'listen = "{LOOPBACK}:{ui}"\ncertificate = "{certificate}"\nkey = "{key}"\n'
            'hosts = ["dashboard.test"]\n'
        )
        processes.stop(name)
        cluster.start_server(name)
    cluster.mesh(
        "auth", "set", "corp", "--file", processes.write("corp.toml", CORP.format(port=port))
    )
    return cluster


class Person:
    """Runs the CLI in a home of its own, without a token."""

    def __init__(self, cluster, name):
        self.cluster, self.name = cluster, name
        self.home = cluster.processes.write(f"homes/{name}/file", "").parent
        self.env = {"HOME": str(self.home), "MESH_ADDR": cluster.processes.env["MESH_ADDR"]}
        self.pin = ("--ca-sha256", cluster.get("/v1/bundle")["fingerprints"][0])

    def mesh(self, *arguments):
        command = [str(word) for word in (self.cluster.cli, *arguments)]
        return subprocess.run(command, env=self.env, capture_output=True, text=True, timeout=120)

    def sign_in(self, *flags):
        command = [self.cluster.cli, "login", "--sso", "corp", *self.pin, *flags]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        with subprocess.Popen(command, env=self.env, **pipes) as login:
            try:
                lines = [login.stdout.readline(), login.stdout.readline()]
                assert lines[1].startswith("https://"), lines
                browse(self.cluster, self.name, lines[1].strip())
                return login.communicate(timeout=120)[0]
            finally:
                login.kill()

    def apply(self, service):
        return self.mesh("apply", self.write_policy(service))

    def write_policy(self, service):
        return self.cluster.processes.write(f"policy/{service}.toml", POLICY.format(service))


def browse(cluster, user, *target):
    command = ("node", APPS / "browser_sso.js", shutil.which("chromium"), user, *target)
    return cluster.processes.run(*command).stdout


def test_log_names_the_person_after_the_session_has_ended(cluster):
    alice = Person(cluster, "alice")
    assert "logged in as alice@example.com (admin)" in alice.sign_in()
    assert alice.apply("orders").returncode == 0
    for purpose in (["--role", "admin"], ["--any-server"]):
        assert "cannot outlive" in alice.mesh("token", "create", *purpose, "--ttl", "30d").stderr
    cluster.mesh("auth", "revoke", "corp:alice@example.com")
    assert alice.apply("other").returncode != 0
    for command in (["log"], ["audit", "list"]):
        assert "corp:alice@example.com" in cluster.mesh(*command).stdout


@pytest.mark.slow
def test_device_flow_gives_the_role_of_the_claims(cluster):
    carol, bob = Person(cluster, "carol"), Person(cluster, "bob")
    assert "logged in as carol@example.com (viewer)" in carol.sign_in("--device")
    assert carol.mesh("get").returncode == 0 and carol.apply("orders").returncode != 0
    assert carol.mesh("logout").returncode == 0
    assert "carol" not in cluster.mesh("auth", "sessions").stdout
    assert re.search(r'no grant matches.*"bob@example.com"', bob.sign_in("--device"), re.DOTALL)


def test_dashboard_signs_in_across_two_servers(cluster, dashboards):
    assert "member@example.com" in browse(cluster, "member", "https://dashboard.test/", *dashboards)


@pytest.mark.parametrize(
    ("project", "main", "change"),
    [("repository_id", "refs/heads/main", "refs/pull/7/merge"), ("project_id", "main", "feature")],
    ids=["github", "gitlab"],
)
def test_only_the_main_branch_of_the_right_project_applies(cluster, project, main, change):
    with Provider(cluster.authority.issue(LOOPBACK)) as platform:
        text = CI.format(issuer=platform.issuer, project=project, main=main)
        cluster.mesh("auth", "set", "ci", "--file", cluster.processes.write("ci.toml", text))

        def run_job(name, **changes):
            job = Person(cluster, f"{project}-{name}")
            claims = {"sub": f"shop:{name}", "aud": "mesh-prod", project: "4711", "ref": main}
            (job.home / "jwt").write_text(platform.sign(claims | changes))
            done = job.mesh("login", "--sso", "ci", "--jwt-file", job.home / "jwt", *job.pin)
            return done.returncode == 0 and job

        deploy, review = run_job("main"), run_job("change", ref=change)
        assert deploy.apply(f"shop-{project[0]}").returncode == 0
        assert deploy.apply("billing").returncode != 0
        assert review.mesh("plan", review.write_policy("shop-new")).returncode == 0
        assert review.apply("shop-new").returncode != 0
        assert not run_job("stranger", **{project: "1"}) and not run_job("cloud", aud="sts")
    assert deploy.mesh("get").returncode == 0, "a session outlasts its provider"
    cluster.mesh("auth", "delete", "ci")
    assert deploy.mesh("get").returncode != 0


def test_second_login_ends_the_session_that_it_replaces(cluster):
    with Provider(cluster.authority.issue(LOOPBACK)) as provider:
        grant = 'claims = { groups = "sre" }\nrole = "admin"'
        text = f'issuer = "{provider.issuer}"\naudience = "mesh"\n[[grant]]\n{grant}\n'
        cluster.mesh("auth", "set", "it", "--file", cluster.processes.write("it.toml", text))
        bea = Person(cluster, "bea")

        def log_in(number):
            claims = {"sub": "u-8", "aud": "mesh", "groups": ["sre"], "jti": str(number)}
            (bea.home / "jwt").write_text(provider.sign(claims))
            return bea.mesh("login", "--sso", "it", "--jwt-file", bea.home / "jwt", *bea.pin)

        log_in(1)
        child = bea.home / "child"
        assert bea.mesh("token", "create", "--role", "admin", "--out", child).returncode == 0
        assert "previous session has ended" in log_in(2).stderr
    cluster.processes.wait_until(
        "the token ends", lambda: bea.mesh("services", "--token-file", child).returncode != 0
    )
    assert bea.mesh("services").returncode == 0
    cluster.mesh("auth", "delete", "it")


def test_leaver_keeps_only_what_was_handed_to_automation(cluster):
    with Provider(cluster.authority.issue(LOOPBACK)) as provider:
        grant = 'claims = { groups = "sre" }\nrole = "admin"'
        text = f'issuer = "{provider.issuer}"\naudience = "mesh"\n[[grant]]\n{grant}\n'
        cluster.mesh("auth", "set", "hr", "--file", cluster.processes.write("hr.toml", text))
        ann = Person(cluster, "ann")
        claims = {"sub": "u-7", "aud": "mesh", "groups": ["sre"], "email": "Ann@example.com"}
        (ann.home / "jwt").write_text(provider.sign(claims))
        assert ann.mesh("login", "--sso", "hr", "--jwt-file", ann.home / "jwt", *ann.pin).stdout

    def create(name, *flags):
        return ann.mesh("token", "create", "--out", ann.home / name, *flags)

    def using(name):
        return ("--token-file", ann.home / name)

    def works(name):
        return ann.mesh("services", *using(name)).returncode == 0

    assert create("child", "--role", "admin").returncode == 0
    assert create("grandchild", "--role", "admin", *using("child")).returncode == 0
    assert "--lasting" in ann.mesh("token", "renew", *using("grandchild")).stderr
    joining = create("join", "--any-node", "--service", "*", "--ttl", "300d", *using("child"))
    assert "ends with your session" in joining.stderr
    assert create("robot", "--role", "viewer", "--ttl", "90d", "--lasting").returncode == 0
    # As the creator and as the owner of four tokens.
    rows = cluster.mesh("token", "list").stdout.splitlines()
    assert [row.count("hr:u-7 <Ann@example.com>") for row in rows if "Ann@" in row] == [2] * 4
    assert "make_lasting" in cluster.mesh("audit", "list").stdout

    outcome = cluster.mesh("auth", "revoke", "ann@EXAMPLE.com").stdout
    assert (outcome.count("ended token"), outcome.count("kept token")) == (3, 1)
    cluster.processes.wait_until(
        "the tokens end", lambda: not any(map(works, ["child", "grandchild"]))
    )
    assert works("robot")
    cluster.mesh("auth", "delete", "hr")


def test_provider_that_is_down_is_named_and_locks_no_admin_out(cluster):
    cluster.processes.stop("provider")
    assert (
        Person(cluster, "late")
        .mesh("login", "--sso", "corp", "--device", *Person(cluster, "late").pin)
        .returncode
        != 0
    )
    cluster.processes.wait_until(
        "status names the method", lambda: "corp" in cluster.mesh("status", check=False).stdout
    )
    cluster.mesh("auth", "delete", "corp")
