"""Defaults, patterns, stored tests, diff and export, on a running mesh."""

import shutil

import pytest

from harness.cluster import instance
from harness.upstreams import Caller

ALLOW = "allow.shop-api = [{ name = 'web', from = ['web'] }]\n"
TEST = "test.shop-api = [{ name = 'web calls', from = 'web', expect = 'allow' }]\n"
DENY = "deny.'shop-*' = [{ name = 'stop', from = ['*'] }]\n"


class Team:
    """Applies its own directory as a source. Every team but "admin" is an operator of NAME-*."""

    def __init__(self, cluster, name):
        self.cluster, self.name = cluster, name
        self.token = cluster.home / f"{name}.token"
        if not self.token.exists():
            grant = ("--role", "operator", "--service", f"{name}-*")
            cluster.mesh("token", "create", *grant, "--out", self.token)

    def apply(self, *flags, check=True, **files):
        shutil.rmtree(self.cluster.processes.directory / self.name, ignore_errors=True)
        for name, text in files.items():
            self.cluster.processes.write(f"{self.name}/{name}.toml", text)
        flags += ("--source", self.name, "--token-file", self.token)
        return self.cluster.mesh("apply", self.name, *flags, check=check)

    def rejection(self, *flags, **files):
        done = self.apply(*flags, check=False, **files)
        assert done.returncode == 1, done.stdout
        return done.stderr


@pytest.fixture
def admin(cluster):
    yield Team(cluster, "admin")
    cluster.mesh("rollback", "v0", "--yes")


@pytest.fixture
def shop(cluster, admin):
    return Team(cluster, "shop")


def test_shared_policy_reaches_services_without_policy(cluster, processes, application, admin):
    rules = "allow.'shop-*' = [{ name = 'team', from = ['shop-*'] }]"
    admin.apply(defaults="defaults.protocol = 'http'", rules=rules)
    inside, outside = Caller("shop-web", "shop-new", "other"), Caller("shopper", "shop-new")
    cluster.add_host("callee", instance("shop-new", application) + instance("other", application))
    cluster.add_host("inside", inside.instance)
    cluster.add_host("outside", outside.instance)
    inside.wait_for(processes, 200, "shop-new")
    inside.wait_for(processes, 403, "other")
    outside.wait_for(processes, 403, "shop-new")

    processes.stop("meshd")
    cluster.start_server()
    deny = "deny.'*' = [{ from = ['shop-w*'], http = [{ path = '/' }] }]"
    warning = "denies every caller on agents of the previous release"
    assert warning in admin.apply("--confirm", "10m", deny=deny).stdout
    inside.wait_for(processes, 403, "shop-new")
    assert inside.call("shop-new", "/items").status == 200
    cluster.mesh("confirm", "--undo")
    inside.wait_for(processes, 200, "shop-new")
    assert "previous release" not in admin.apply(rules=rules).stdout


def test_released_agent_fails_closed(first_release, cluster, processes, application, admin):
    admin.apply(defaults="defaults.protocol = 'http'", rules="allow.'old*' = [{ from = ['job'] }]")
    caller = Caller("job", "old")
    cluster.add_host("job", caller.instance)
    cluster.add_host("old", instance("old", application), binaries=first_release)
    caller.wait_for(processes, 200, "old")
    admin.apply(deny="deny.'old*' = [{ from = ['j*'] }]")
    caller.wait_for(processes, 403, "old")


def test_why_names_the_origin_of_each_value(cluster, admin):
    admin.apply(
        a="defaults = { protocol = 'http', timeout = '9s', retry.attempts = 1 }\n" + DENY,
        b="[service.shop-api]\nidle_timeout = '1m'\nroute = [{ to = [{}], timeout = '2s' }]",
    )
    output = cluster.mesh("why", "web", "shop-api", "GET", "/", check=False).stdout
    lines = [line for line in output.splitlines() if line.startswith("origin")]
    assert [line.split("@")[0] for line in lines] == [
        "origin    timeout from the route at admin//b.toml:3",
        "origin    idle_timeout from service.shop-api at admin//b.toml:1",
        "origin    protocol, retry from defaults at admin//a.toml:1",
        "origin    connect_timeout from the built-in defaults",
        "origin    deny.shop-api/stop from deny.shop-*/stop at admin//a.toml:2",
    ]


def test_pattern_may_replace_the_rules_that_it_covers(cluster, processes, admin):
    for name in ("shop-api", "'shop-*'"):
        done = cluster.mesh("apply", processes.write("rules.toml", ALLOW.replace("shop-api", name)))
    assert "+ allow.shop-*/web" in done.stdout


def test_operator_stays_within_its_services(shop):
    assert "only admins" in shop.rejection(a="defaults.timeout = '1s'")
    assert "whole pattern" in shop.rejection(a=DENY.replace("shop-*", "s*"))
    assert "service pay-api" in shop.rejection(a=TEST.replace("shop", "pay"))
    assert "+ deny.shop-*/stop" in shop.apply(a=DENY).stdout


@pytest.mark.parametrize("name", ["admin", "shop"])
def test_change_that_breaks_an_own_test_is_rejected(cluster, admin, name):
    team = Team(cluster, name)
    assert "no rule of shop-api allows it" in team.rejection(tests=TEST)
    team.apply(rules=ALLOW, tests=TEST)
    assert "test.shop-api/web calls fails" in team.rejection(deny=DENY)
    assert "test.shop-api/web calls fails" in team.rejection("--dry-run", deny=DENY)
    deleted = cluster.mesh("delete", "allow.shop-api/web", "--token-file", team.token, check=False)
    assert "policy_test_failed" in deleted.stderr
    assert (team.apply("--force", check=False, deny=DENY).returncode == 0) == (name == "admin")
    team.apply(deny=DENY, tests=TEST.replace("allow", "deny"))


def test_test_of_a_team_does_not_block_an_admin(admin, shop):
    shop.apply(rules=ALLOW, tests=TEST)
    assert "web calls fails" in admin.apply(deny=DENY).stdout
    assert "already failed" in shop.apply(more="service.shop-api.idle_timeout = '1m'").stdout


def test_test_of_a_team_does_not_block_another_team(cluster, shop):
    pay, consent = Team(cluster, "pay"), "service.pay-api.accept_routes_from = ['shop-api']\n"
    pay.apply(a=consent + ALLOW.replace("shop", "pay"))
    shop.apply(a=TEST + "service.shop-api.route = [{ to = [{ service = 'pay-api' }] }]")
    assert "web calls fails" in pay.apply(a=consent).stdout


def test_export_then_apply_changes_nothing(cluster, processes, admin, shop):
    files = {"a": "# café\r\nservice.shop-api.idle_timeout='60s'", "sub/b": ALLOW + TEST}
    shop.apply(**files, c="external.shop-mail.hosts = ['mail.example:25']")
    cluster.apply("defaults", "defaults.connect_timeout = '1s'")
    version = cluster.query("get")["version"]
    for directory, flags in (("plain", ()), ("team", ("--source", "shop"))):
        cluster.mesh("export", directory, *flags)
        cluster.mesh("diff", directory, "--prune", "--exit-code", *flags)
        assert cluster.query("apply", directory, "--prune", *flags)["version"] == version
    for name, text in files.items():
        assert (processes.directory / f"team/{name}.toml").read_bytes() == text.encode()
    assert "not empty" in cluster.mesh("export", "team", check=False).stderr

    processes.write("team/a.toml", "[service.shop-api]\nidle_timeout = '2m'")
    changed = cluster.mesh("diff", "team", "--source", "shop", "--exit-code", check=False)
    expected = '~ service.shop-api\n    ~ idle_timeout = "1m" -> "2m"\n'
    assert (changed.returncode, changed.stdout) == (1, expected)


def test_export_writes_no_hidden_file(cluster, processes, admin):
    cluster.mesh("apply", processes.write("hidden/.envrc", ALLOW))
    exported = cluster.mesh("export", "safe", check=False)
    assert exported.returncode == 1
    assert ".envrc was not exported" in exported.stderr
    assert not list((processes.directory / "safe").iterdir())
