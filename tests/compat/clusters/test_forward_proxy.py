"""HTTP_PROXY, an egress gateway behind Squid, networks as hosts, and client certificates."""

import zipfile
from functools import partial
from pathlib import Path
from urllib.parse import unquote

import pip
import pytest
from cryptography import x509

from harness.hosts import CLIENT, DATABASE, Host, host_mesh

AGENT = "http://127.0.0.1:7380"
PASSWORD = "only-the-gateway-knows"
NAMES = "deb.example.test pypi.example.test a.cdn.example.test b_1.example.test api.example.test"
NGINX = """
daemon off; pid nginx.pid; error_log stderr; user root;
events {{}}
http {{
    access_log off; default_type text/html; client_max_body_size 0;
    server {{
        listen 80; listen 8080; listen 443 ssl; ssl_certificate {0}; ssl_certificate_key {1};
        location /repo/ {{ root .; autoindex on; }}
        location / {{ return 200 "$host from $remote_addr [$http_proxy_authorization]\\n"; }}
    }}
    server {{
        listen 8443 ssl; ssl_certificate {0}; ssl_certificate_key {1};
        ssl_verify_client on; ssl_verify_depth 3; ssl_client_certificate {2};
        return 200 $ssl_client_escaped_cert;
    }}
}}
"""
# Like the packaged configuration, it allows CONNECT only to port 443.
SQUID = """
http_port 3128
pid_filename none
cache_log /dev/null
access_log none
cache deny all
pinger_enable off
visible_hostname squid
shutdown_lifetime 0 seconds
dns_nameservers 127.0.0.1
dns_timeout 1 second
hosts_file {hosts}
auth_param basic program /usr/lib/squid/basic_ncsa_auth {users}
acl known proxy_auth REQUIRED
acl tls port 443
http_access deny CONNECT !tls
http_access allow known
"""
POLICY = """
[external.mirrors]
hosts = [
    "deb.example.test:80", "pypi.example.test:443", "b_1.example.test:8080",
    "*.cdn.example.test:80", "deb.example.test:81", {many}
]
via = "egress"
proxy = {{ url = "http://10.77.0.9:3128", secret = "squid" }}
[external.api]
hosts = ["api.example.test:80"]
via = "egress"
proxy = {{ url = "http://10.77.0.9:3128", secret = "squid" }}
[external.closed]
hosts = ["closed.cdn.example.test:80", "10.77.0.10/31:8080"]
[external.subnet]
hosts = ["10.77.0.8/29:8080"]
via = "egress"
[external.vault]
hosts = ["10.77.0.9:8443"]
tls = {{ name = "api.example.test", ca = "{ca}", certificate = "caller" }}
[external.bank]
hosts = ["10.77.0.9:8443"]
tls = {{ name = "api.example.test", ca = "{ca}", certificate = {{ secret = "bank" }} }}

[service]
api.protocol = "http"
vault.protocol = "http"
bank.protocol = "http"
[allow]
mirrors = [{{ from = ["web"] }}]
subnet = [{{ from = ["web"] }}]
api = [{{ from = ["web"], http = [{{ methods = ["GET"] }}] }}]
vault = [{{ from = ["*"] }}]
bank = [{{ from = ["*"] }}]
"""


@pytest.fixture(scope="module")
def mesh(binaries):
    with host_mesh(binaries) as mesh:
        caller, gateway = mesh.add_hosts(2)
        outside = Host(mesh, 9)
        start_outside(mesh, outside)
        gateway.declare("egress", "gateway = { egress = true }")
        caller.declare_client("mirrors", "subnet", "closed")
        caller.declare("batch", f"user = {DATABASE}")
        mesh.wait_for_healthy("egress", 1)
        password = mesh.processes.write("password", f"mesh:{PASSWORD}\n")
        recipients = ("--send-to", "mirrors", "--send-to", "api")
        mesh.mesh("secret", "set", "squid", "--for", "egress", *recipients, "--file", password)
        files = [f"--file={file}" for file in mesh.authority.issue("customer.test")]
        mesh.mesh("secret", "set", "bank", "--for", "web", "--send-to", "bank", *files)
        many = ", ".join(f'"m{number}.example.test:444"' for number in range(200))
        mesh.apply("egress", POLICY.format(ca=mesh.authority.certificate, many=many))
        mesh.processes.wait_until(
            "the mirror responds", lambda: " from 127." in curl(mesh, "http://deb.example.test/")
        )
        yield mesh
        mesh.processes.run("ip", "link", "delete", outside.name)


def start_outside(mesh, host):
    host.run("ip", "address", "add", "10.77.0.10/32", "dev", "eth0", user=0)
    roots = mesh.get("/v1/bundle")["roots_pem"] + mesh.authority.certificate.read_text()
    text = NGINX.format(*mesh.authority.issue(*NAMES.split()), host.write("clients.pem", roots))
    config = host.write("nginx.conf", text)
    host.start("nginx", "nginx", "-p", host.files, "-c", config, user=0, port=8443)
    users = host.write("users", mesh.processes.run("htpasswd", "-nb", "mesh", PASSWORD).stdout)
    text = SQUID.format(users=users, hosts=host.write("hosts", f"127.0.0.1 {NAMES}\n"))
    host.run("mount", "-t", "tmpfs", "none", "/dev/shm", user=0)
    host.start("squid", "squid", "-N", "-f", host.write("squid.conf", text), user=0, port=3128)
    publish_packages(mesh.processes, host.files / "repo")


def publish_packages(processes, repo):
    repo.mkdir()
    control = "Package: hello\nVersion: 1\nArchitecture: all\nMaintainer: -\nDescription: -\n"
    processes.write("hello/DEBIAN/control", control)
    processes.write("hello/greeting", "hello " * 500_000)
    deb = repo / "hello.deb"
    processes.run("dpkg-deb", "-Znone", "--build", "hello", deb)
    digest, size = processes.run("sha256sum", deb).stdout.split()[0], deb.stat().st_size
    (repo / "Packages").write_text(
        f"{control}Filename: hello.deb\nSize: {size}\nSHA256: {digest}\n"
    )
    with zipfile.ZipFile(repo / "hello-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("hello.py", "")
        wheel.writestr(
            "hello-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: hello\nVersion: 1"
        )
        wheel.writestr("hello-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true")
        wheel.writestr("hello-1.dist-info/RECORD", "")


def curl(mesh, *arguments, proxy=AGENT, user=CLIENT):
    return mesh.hosts[0].output("curl", "-sS", "-m30", "-x", proxy, *arguments, user=user)


@pytest.mark.slow
def test_apt_and_pip_install_through_squid(mesh):
    caller = mesh.hosts[0]
    root = caller.files / "root"
    for directory in (
        "etc/apt/apt.conf.d",
        "var/cache/apt/archives",
        "var/lib/dpkg",
        "var/log/apt",
    ):
        (root / directory).mkdir(parents=True)
    (root / "var/lib/dpkg/status").touch()
    (root / "etc/apt/sources.list").write_text("deb [trusted=yes] http://deb.example.test/repo ./")
    config = caller.write(
        "apt.conf",
        f'''
        Dir "{root}";
        DPkg::Options {{ "--root={root}"; "--force-not-root"; "--log=/dev/null"; }};
    ''',
    )
    mesh.processes.run("cp", "-r", Path(pip.__file__).parent, root)
    mesh.processes.run("chown", "-R", CLIENT, root)
    env = ("env", "-i", f"http_proxy={AGENT}", f"https_proxy={AGENT}", f"APT_CONFIG={config}")
    caller.run(*env, "apt-get", "update", user=CLIENT)
    caller.run(*env, "apt-get", "install", "--yes", "hello", user=CLIENT)
    assert (root / "greeting").stat().st_size == 3_000_000
    source = ("--no-index", "--find-links=https://pypi.example.test/repo/")
    options = (*source, "--cert", mesh.authority.certificate, "--target", root / "site")
    caller.run(*env, "/usr/bin/python3", root / "pip", "install", *options, "hello", user=CLIENT)
    assert (root / "site/hello.py").exists()


def test_each_request_of_a_connection_follows_the_rules_of_its_host(mesh):
    hosts = ("deb", "deb", "a.cdn", "closed.cdn", "unknown", "api")
    urls = [f"http://{host}.example.test/" for host in hosts] + ["http://b_1.example.test:8080/"]
    seen = curl(mesh, "-w", "=%{http_code}\n", *urls).splitlines()
    statuses = [int(line.rpartition("=")[2]) for line in seen if line[-4:-3] == "="]
    assert statuses == [200, 200, 200, 403, 404, 200, 200], seen
    served = [line.partition(".example")[0] for line in seen if line.endswith("127.0.0.1 []")]
    assert served == ["deb", "deb", "a.cdn", "api", "b_1"]
    assert " 403 " in curl(mesh, "-i", "-d", "a", "http://api.example.test/")
    assert " 403 " in curl(mesh, "-i", "http://deb.example.test/", user=DATABASE)


def test_client_can_choose_neither_another_host_nor_plaintext_for_https(mesh):
    inner = curl(mesh, "-p", "-HHost: api.example.test", "http://deb.example.test/")
    assert inner.startswith("deb.example.test from")
    as_url = ("--request-target", "https://deb.example.test/", "http://deb.example.test/")
    assert "use CONNECT" in curl(mesh, *as_url)


def test_intercepted_http_on_another_port_reaches_squid_as_requests(mesh):
    address = ("--resolve", "b_1.example.test:8080:10.77.0.77")
    page = mesh.hosts[0].output("curl", "-sS", *address, "http://b_1.example.test:8080/")
    assert " from 127." in page, page


def test_remedy_for_a_shared_secret_keeps_its_other_destinations(mesh):
    proxy = 'proxy = { url = "http://10.77.0.9:3128", secret = "squid" }'
    mesh.apply("third", f'[external.third]\nhosts = ["third.test:80"]\nvia = "egress"\n{proxy}\n')
    mesh.wait_for_status("--send-to mirrors --send-to api --send-to third --file FILE")
    mesh.mesh("policy", "delete", "third.toml")


@pytest.mark.parametrize("port", [80, 443])
def test_status_names_the_secret_whose_password_the_proxy_refuses(mesh, port):
    name, wrong = f"stale{port}", mesh.processes.write("wrong", "mesh:wrong")
    mesh.mesh("secret", "set", name, "--for", "egress", "--send-to", name, "--file", wrong)
    proxy = f'proxy = {{ url = "http://10.77.0.9:3128", secret = "{name}" }}'
    external = f'[external.{name}]\nhosts = ["stale.test:{port}"]\nvia = "egress"\n{proxy}'
    mesh.apply(name, f'{external}\n[[allow.{name}]]\nfrom = ["web"]')

    def is_named():
        curl(mesh, f"{'https' if port == 443 else 'http'}://stale.test/")
        status = " ".join(mesh.mesh("status", check=False).stdout.split())
        return f"secret set {name} --service egress --send-to {name} --file FILE" in status

    mesh.processes.wait_until("status names the secret", is_named)
    mesh.mesh("policy", "delete", f"{name}.toml")


def test_busy_pool_takes_a_new_password_of_the_proxy(mesh):
    def set_password(password):
        file = mesh.processes.write("password", f"mesh:{password}\n")
        mesh.mesh("secret", "set", "squid", "--for", "egress", "--file", file)

    def works():
        return " from 127." in curl(mesh, "http://api.mesh/")

    assert works()
    set_password("wrong")
    mesh.processes.wait_until("the proxy refuses it", lambda: not works())
    set_password(PASSWORD)
    mesh.processes.wait_until("the proxy accepts it", works)
    assert all(works() for _ in range(10))


def test_error_page_of_squid_does_not_show_the_password(mesh):
    assert curl(mesh, "http://deb.example.test:81/").strip().endswith("503 Service Unavailable")


def test_network_leaves_through_the_gateway_and_a_smaller_one_is_blocked(mesh):
    for proxy in ("", AGENT):
        assert "from 10.77.0.2 " in curl(mesh, "http://10.77.0.9:8080/", proxy=proxy)
        assert " from 10." not in curl(mesh, "http://10.77.0.10:8080/", proxy=proxy)
    assert "external.subnet" in mesh.mesh("why", "web", "http://10.77.0.9:8080").stdout


def test_blocked_name_is_not_reached_by_its_address_in_an_allowed_network(mesh):
    caller, url = mesh.hosts[0], "http://10.77.0.9:8080/"
    names = caller.write("hosts", "10.77.0.9 private.test\n")
    caller.run("mount", "--bind", names, "/etc/hosts", user=0)
    try:
        mesh.apply("private", '[external.private]\nhosts = ["private.test:8080"]')
        mesh.processes.wait_until(
            "the name's rules apply", lambda: "address of private.test" in curl(mesh, url)
        )
        assert " from 10." not in curl(mesh, url, proxy="")
    finally:
        mesh.apply("private", "service.private = {}")
        caller.run("umount", "/etc/hosts", user=0)


def test_nginx_sees_the_certificate_of_each_caller(mesh):
    def name(service, user):
        pem = unquote(curl(mesh, f"http://{service}.mesh/", user=user))
        assert pem.startswith("-----BEGIN"), pem
        extensions = x509.load_pem_x509_certificate(pem.encode()).extensions
        return extensions.get_extension_for_class(x509.SubjectAlternativeName).value[0].value

    callers = [name("vault", user).rpartition("/")[2] for user in (CLIENT, DATABASE, CLIENT)]
    assert callers == ["web", "batch", "web"]
    assert name("bank", CLIENT) == "customer.test"
    assert "secret bank of batch" in curl(mesh, "http://bank.mesh/", user=DATABASE)


def test_busy_pool_takes_a_new_client_certificate_even_of_x509_version_1(mesh):
    def is_sent(certificate):
        return unquote(curl(mesh, "http://bank.mesh/", user=DATABASE)) == certificate.read_text()

    for certificate, key in map(mesh.authority.issue_version_1, ("first.test", "second.test")):
        files = ("--file", certificate, "--file", key)
        mesh.mesh("secret", "set", "bank", "--for", "batch", "--send-to", "bank", *files)

        mesh.processes.wait_until("nginx sees it", partial(is_sent, certificate))
        assert all(is_sent(certificate) for _ in range(10))


def test_operator_cannot_send_callers_certificates_or_the_proxy_to_a_new_host(mesh):
    token = mesh.home / "operator.token"
    mesh.mesh("token", "create", "--role", "operator", "--service", "*", "--out", token)
    for keys in ('tls.certificate = "caller"', 'via = "egress"\nproxy = "http://10.77.0.9:3128"'):
        file = mesh.processes.write("own.toml", f'[external.own]\nhosts = ["a.test:443"]\n{keys}')
        assert (
            "only an admin" in mesh.mesh("--token-file", token, "apply", file, check=False).stderr
        )
