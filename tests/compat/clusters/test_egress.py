"""Unmodified clients reach nginx by its host names, which only two egress gateways can."""

import re
import threading

import pytest

from harness.hosts import CLIENT, Host, host_mesh

INTERNET = "203.0.113.7"
NAMES = ("api.example.test", "git.example.test", "mail.example.test", "*.s3.example.test")
PROXY = "HTTPS_PROXY=http://127.0.0.1:7380"
NGINX = """
daemon off; pid nginx.pid; error_log stderr; user root;
events {{}}
http {{
    access_log off;
    server {{
        listen 443 ssl; ssl_certificate {0}; ssl_certificate_key {1};
        location /repo.git/ {{ root .; }}
        location / {{ return 200 "$host from $remote_addr [$http_authorization]"; }}
    }}
}}
"""
POLICY = """
[external.storage]
hosts = ["*.s3.example.test:443", "git.example.test:443"]
via = "egress"
{networks}
[[allow.storage]]
from = ["web"]

[external.closed]
hosts = ["closed.s3.example.test:443"]
via = "egress"

[external.mail]
hosts = ["mail.example.test:443"]
tls = {{ ca = "{ca}" }}
via = "egress"
headers = {{ authorization = {{ secret = "mail-key", prefix = "Bearer " }} }}
[service.mail]
protocol = "http"
[[allow.mail]]
from = ["web"]
"""
SECRET = "only-the-gateways-know"


@pytest.fixture(scope="module")
def mesh(binaries):
    with host_mesh(binaries) as mesh:
        caller, *gateways = mesh.add_hosts(3)
        outside = Host(mesh, 9)
        start_internet(mesh, outside)
        for host in gateways:
            host.run("ip", "route", "add", INTERNET, "via", outside.address, user=0)
            replace_file(host, "/etc/resolv.conf", f"nameserver {INTERNET}\n")
            host.declare("egress", "gateway = { egress = true }")
        # Nothing is at that address, so only the server name can lead anywhere.
        replace_file(caller, "/etc/hosts", "10.77.0.200 b.s3.example.test api.example.test\n")
        caller.configure('intercept_others = "refuse"')
        caller.stop("agent")
        caller.start_agent()
        caller.declare_client()
        mesh.wait_for_healthy("egress", 2)
        apply_policy(mesh)
        yield mesh
        mesh.processes.run("ip", "link", "delete", outside.name)


def start_internet(mesh, host):
    host.run("ip", "address", "add", f"{INTERNET}/32", "dev", "eth0", user=0)
    host.run(
        "nft",
        "table ip f { chain i { type filter hook input priority 0; ip saddr 10.77.0.1 drop; }; }",
        user=0,
    )
    config = host.write("nginx.conf", NGINX.format(*mesh.authority.issue(*NAMES)))
    host.start("nginx", "nginx", "-p", host.files, "-c", config, user=0, port=443)
    (host.files / "repo.git/info").mkdir(parents=True)
    host.write("repo.git/info/refs", f"{'1' * 40}\trefs/heads/main\n")
    host.write("repo.git/HEAD", "ref: refs/heads/main\n")
    records = {
        "example.test": INTERNET,
        "private.s3.example.test": host.address,
        "loopback.s3.example.test": "127.0.0.1",
        "gateway.s3.example.test": "10.77.0.2",
    }
    addresses = [f"--address=/{name}/{address}" for name, address in records.items()]
    options = ("-d", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/test/")
    host.start("dns", "dnsmasq", *options, *addresses, user=0, port=53)


def replace_file(host, path, text):
    host.run("mount", "--bind", host.write(path.rpartition("/")[2], text), path, user=0)


def apply_policy(mesh, networks=""):
    mesh.apply("egress", POLICY.format(ca=mesh.authority.certificate, networks=networks))


def curl(mesh, url, *options):
    flags = ("-sS", "-m", 30, "--cacert", mesh.authority.certificate)
    return mesh.hosts[0].output("env", PROXY, "curl", *flags, *options, url)


def fetch_with_node(mesh, url):
    program = f"fetch('{url}').then((r) => r.text()).then(console.log, () => console.log('failed'))"
    trust = f"NODE_EXTRA_CA_CERTS={mesh.authority.certificate}"
    return mesh.hosts[0].output("env", trust, "node", "-e", program)


def is_from_gateway(text, host):
    return re.match(rf"{host} from 10\.77\.0\.[23] ", text)


def test_unmodified_clients_leave_through_a_gateway(mesh):
    caller, ca = mesh.hosts[0], mesh.authority.certificate
    assert is_from_gateway(curl(mesh, "https://a.b.s3.example.test/", "-k"), "a.b.s3.example.test")
    assert is_from_gateway(curl(mesh, "https://A.s3.example.test/"), "a.s3.example.test")
    git = ("git", "-c", f"http.sslCAInfo={ca}", "ls-remote", "https://git.example.test/repo.git")
    assert "refs/heads/main" in caller.output("env", PROXY, *git)
    assert is_from_gateway(fetch_with_node(mesh, "https://b.s3.example.test/"), "b.s3.example.test")
    why = mesh.mesh("why", "web", "https://a.s3.example.test").stdout
    assert "ALLOWED" in why and "external.storage" in why and "2 of 2 usable" in why


def test_other_names_callers_and_addresses_are_refused(mesh):
    assert "403" in curl(mesh, "https://closed.s3.example.test/"), "an exact host wins"
    assert "DENIED" in mesh.mesh("why", "web", "https://closed.s3.example.test", check=False).stdout
    for url in ("https://s3.example.test/", "https://a.s3.example.test:444/"):
        assert "404" in curl(mesh, url)
    for name in ("private", "loopback", "gateway"):
        assert "403" in curl(mesh, f"https://{name}.s3.example.test/")
    other_site = curl(mesh, "https://api.example.test/", "--connect-to", "::a.s3.example.test:443")
    assert other_site.startswith("curl: (35)"), other_site

    apply_policy(mesh, 'allow_networks = ["10.77.0.9"]')
    assert is_from_gateway(
        curl(mesh, "https://private.s3.example.test/"), "private.s3.example.test"
    )
    assert "403" in curl(mesh, "https://gateway.s3.example.test/")
    apply_policy(mesh)


def test_gateway_adds_a_credential_that_the_caller_never_holds(mesh):
    url, route = "http://127.0.0.1:7380/", ("-H", "host: mail")
    mesh.wait_for_status("needs the secret mail-key")
    assert "mesh service secret set mail-key --service egress --send-to mail" in curl(
        mesh, url, *route
    )
    key = mesh.processes.write("mail-key", SECRET)
    mesh.mesh("secret", "set", "mail-key", "--for", "egress", "--send-to", "mail", "--file", key)
    mesh.mesh("wait")

    reply = curl(mesh, url, *route, "-H", "authorization: mine")
    assert is_from_gateway(reply, "mail.example.test") and reply.endswith(f"[Bearer {SECRET}]")
    assert "2 of 2 usable" in mesh.mesh("why", "web", "mail", "GET", "/").stdout
    assert "not allowed" in curl(mesh, url, *route, "-X", "TRACE")
    assert (
        mesh.processes.run(
            "grep", "-r", SECRET, mesh.hosts[0].home / "data", check=False
        ).returncode
        == 1
    )

    path = mesh.home / "policy/egress.toml"
    path.write_text(path.read_text().replace('[[allow.mail]]\nfrom = ["web"]', ""))
    plan = mesh.mesh("plan", path, check=False)
    assert plan.returncode == 1 and re.search(r"web\W+mail", plan.stdout), plan.stdout
    apply_policy(mesh)


def test_suggested_policy_allows_what_was_observed(mesh):
    assert "404" in curl(mesh, "https://api.example.test/")
    assert "404" in curl(mesh, "https://mail.example.test/")
    assert "403" in curl(mesh, "https://closed.s3.example.test/")
    suggested = mesh.mesh("suggest", "web", "--egress").stdout
    assert "allow.closed" not in suggested and "external.mail" not in suggested
    assert 'hosts = ["api.example.test:443"]' in suggested and "git.example" not in suggested
    start = suggested.index("[external.api-example-test]")
    rules = suggested[start:].split("\n#")[0].replace("\n\n[service", '\nvia = "egress"\n[service')
    mesh.apply("suggested", rules)
    assert is_from_gateway(curl(mesh, "https://api.example.test/"), "api.example.test")
    assert is_from_gateway(fetch_with_node(mesh, "https://api.example.test/"), "api.example.test")

    moved = mesh.processes.write(
        "policy/suggested.toml", rules.replace("api.example.test", "x.test")
    )
    plan = mesh.mesh("plan", moved, check=False)
    assert plan.returncode == 1 and "egress/web/api.example.test:443" in plan.stdout
    mesh.mesh("delete", "suggested.toml")
    mesh.mesh("wait")
    assert "404" in curl(mesh, "https://api.example.test/")


@pytest.mark.slow
def test_draining_a_gateway_and_losing_the_servers_loses_no_request(mesh):
    replies, stop = [], threading.Event()

    def load():
        while not stop.is_set():
            replies.append(curl(mesh, "https://a.s3.example.test/"))

    def wait_for_more():
        count = len(replies)
        mesh.processes.wait_until("more requests are done", lambda: len(replies) > count + 20)

    thread = threading.Thread(target=load)
    thread.start()
    try:
        wait_for_more()
        mesh.mesh("node", "drain", "h2")
        mesh.hosts[1].stop("agent")
        wait_for_more()
        assert "from 10.77.0.3" in replies[-1]
        mesh.processes.stop("meshd")
        wait_for_more()
    finally:
        stop.set()
        thread.join()
    assert [one for one in replies if not is_from_gateway(one, "a.s3.example.test")] == []

    for host in (mesh.hosts[0], mesh.hosts[2]):
        host.stop("agent")
        host.start_agent()
    mesh.processes.wait_until(
        "both agents serve from their caches",
        lambda: "from 10.77.0.3" in curl(mesh, "https://a.s3.example.test/"),
    )

    mesh.start_server()
    mesh.hosts[2].stop("agent")
    mesh.wait_for_status("storage leaves through egress, which has no usable egress gateway")
    assert "CONNECT" in mesh.hosts[0].output(
        "env", PROXY, "curl", "-sS", "https://a.s3.example.test/", user=CLIENT
    )
