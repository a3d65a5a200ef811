"""What nginx configurations use: passwords, client headers, captures, negation and sub-paths."""

import json
import shutil

import pytest

from harness.cluster import instance
from harness.curl import curl, wait_for_status
from harness.processes import LOOPBACK, free_port
from harness.servers import APPS, start_nginx, start_python

PASSWORD = "s3cret: päss word, longer than sixteen bytes"
SCHEMES = "Bm25s"
POLICY = """
[site.shop]
gateway = "edge"
hosts = ["shop.test"]
tls = { secret = "cert" }
to = "shop"
basic_auth = { secret = "users", realm = "Staff", paths = ["/admin"], public_paths = ["/admin/up"] }
client_headers = { x-forwarded-ssl = "ssl", x-forwarded-port = "port", x-webauth-user = "user" }

[[site.shop.route]]
match.path_regex = "/u/([^/]+)/(.*)"
rewrite = { path = "/users/$2", query = "name=$1&$args" }

[[site.shop.route]]
match.path_regex = "/old(.*)"
redirect = { path = "/$1", query = "" }

[[site.shop.route]]
match.path_prefix = "/api"
unless = [{ methods = ["GET"] }, { header.x-writer.present = true }]
respond.status = 405

[[site.shop.route]]
match.path_prefix = "/files"
to = "files"
rewrite = { path_prefix = "/", responses = true }

[service.shop]
protocol = "http"
trusted_proxies = ["edge"]
[service.files]
protocol = "http"
[[allow."*"]]
from = ["edge"]
"""
ADMINER = """<?php
function adminer_object() {
    return new class extends Adminer {
        function credentials() { return array("", "", ""); }
        function login($user, $password) { return $password == "secret"; }
    };
}
include "/usr/share/adminer/adminer.php";
"""


def set_users(cluster, text, check=True):
    file = cluster.processes.write("htpasswd", text)
    return cluster.mesh("secret", "set", "users", "--for", "edge", "--file", file, check=check)


@pytest.fixture(scope="module", autouse=True)
def users(cluster, processes):
    lines = [processes.run("htpasswd", f"-nb{flag}", flag, PASSWORD).stdout for flag in SCHEMES]
    root = processes.write("www/docs/index.html", "the docs").parent.parent
    files = start_nginx(processes, f'root {root}; add_header Set-Cookie "a=1; Path=/docs";')
    cluster.set_certificate("cert", "shop.test", "tools.test")
    set_users(cluster, "".join(lines))
    cluster.apply("shop", POLICY)
    apps = instance("shop", start_python(processes, "journal")) + instance("files", files)
    cluster.add_gateway("gw", others=apps)
    for path in ("/", "/files/docs/"):
        wait_for_status(cluster, "gw", f"https://shop.test{path}", 200)
    return lines


def get(cluster, path, *options):
    return curl(cluster, "gw", f"https://shop.test{path}", "--path-as-is", *options)


@pytest.mark.parametrize("user", SCHEMES)
def test_each_hash_of_htpasswd_accepts_only_its_password(cluster, user):
    for _ in ("computed", "remembered"):
        for wrong in (f"{user}:{PASSWORD}x", f"{user}:", f"nobody:{PASSWORD}"):
            assert get(cluster, "/admin", "-u", wrong).status == 401
        seen = get(cluster, "/admin", "-u", f"{user}:{PASSWORD}").json()["headers"]
        assert seen["x-webauth-user"] == user
        assert "authorization" not in seen


def test_password_does_not_reach_a_public_path_before_the_first_login(cluster, users):
    set_users(cluster, "".join(users) + "new" + users[0] + "newer" + users[0])
    wait_for_status(cluster, "gw", "https://shop.test/admin", 200, "-u", f"newB:{PASSWORD}")
    for password, is_passed_on in ((PASSWORD, False), ("the application's own", True)):
        seen = get(cluster, "/", "-u", f"newerB:{password}").json()["headers"]
        assert ("authorization" in seen) == is_passed_on


def test_only_the_listed_paths_ask_for_a_password(cluster):
    challenge = get(cluster, "/Admin/x").headers["www-authenticate"]
    assert challenge == 'Basic realm="Staff", charset="UTF-8"'
    statuses = [get(cluster, path).status for path in ("/", "/admin/up", "/admin/up/../x")]
    assert statuses == [200, 200, 401]
    assert "password" in cluster.mesh("why", "https://shop.test/admin", check=False).stdout


def test_removed_user_is_refused_and_a_bad_file_is_not_stored(cluster, users):
    login = ("-u", f"B:{PASSWORD}")
    assert get(cluster, "/admin", *login).status == 200
    refused = set_users(cluster, "# staff\nann:hunter2\n", check=False).stderr
    assert "line 2" in refused and "hunter2" not in refused
    set_users(cluster, "".join(users[1:]))
    wait_for_status(cluster, "gw", "https://shop.test/admin", 401, *login)
    set_users(cluster, "\ufeff" + "".join(users).replace("\n", "\r\n"))
    wait_for_status(cluster, "gw", "https://shop.test/admin", 200, *login)


def test_client_cannot_forge_the_headers_that_describe_it(cluster):
    names = ("x-real-ip", "x-forwarded-ssl", "x-forwarded-port", "x-webauth-user", "x_webauth_user")
    forged = [f"-H{name}: forged" for name in names]
    seen = get(cluster, "/", "--interface", "127.0.2.7", *forged).json()["headers"]
    assert [seen.get(name) for name in names] == ["127.0.2.7", "on", "443", None, None]


def test_captures_fill_in_paths_and_queries(cluster):
    assert get(cluster, "/u/a&b/x%20y?z=1").json()["path"] == "/users/x%20y?name=a%26b&z=1"
    assert get(cluster, "/old/evil.test?a").headers["location"] == "/evil.test"
    assert get(cluster, "/old../x").status == 400
    assert "/users/x" in cluster.mesh("why", "https://shop.test/u/ann/x").stdout


def test_unless_exempts_requests_from_a_route(cluster):
    requests = [(), ("-XPOST",), ("-XPOST", "-Hx-writer: 1")]
    assert [get(cluster, "/api", *options).status for options in requests] == [200, 405, 200]
    assert "with 405" not in cluster.mesh("why", "https://shop.test/api").stdout


def test_redirects_and_cookies_of_nginx_stay_under_its_prefix(cluster):
    assert get(cluster, "/files?a").headers["location"] == "/files/?a"
    headers = get(cluster, "/files/docs").headers
    assert (headers["location"], headers["set-cookie"]) == ("/files/docs/", "a=1; Path=/files/docs")
    assert get(cluster, "/files/docs", "--location").text == "the docs"


@pytest.mark.slow
def test_adminer_logs_in_under_a_prefix_that_it_does_not_know(cluster, processes):
    port, root = free_port(), processes.write("php/adminer/index.php", ADMINER).parent.parent
    processes.start("php", "php", "-S", f"{LOOPBACK}:{port}", "-t", root, port=port)
    cluster.add_host("tools", instance("tools", port))
    url, address = "https://tools.test/db/adminer/", f"{cluster.addresses['gw']}:{cluster.https}"
    for responses in ("false", "true"):
        site = f"""
            service.tools.protocol = "http"
            [site.tools]
            gateway = "edge"
            hosts = ["tools.test"]
            tls = {{ secret = "cert" }}
            [[site.tools.route]]
            match.path_prefix = "/db"
            to = "tools"
            rewrite = {{ path_prefix = "/", responses = {responses} }}
        """
        cluster.apply("tools", site)
        wait_for_status(cluster, "gw", url, 200)
        command = ("node", APPS / "browser_adminer.js", shutil.which("chromium"), url, address)
        seen = json.loads(processes.run(*command).stdout)
        assert (seen["loggedIn"] and seen["url"].startswith(url)) == (responses == "true"), seen
