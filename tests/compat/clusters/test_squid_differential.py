"""The agent as a forward proxy, beside the real Squid with the same allowed hosts."""

import itertools
import json
import random
import sys
from contextlib import closing
from http.client import HTTPResponse

import pytest

from harness.hosts import CLIENT, Host, host_mesh
from harness.servers import APPS

ORIGIN = "10.77.0.9"
PROXIES = {"agent": ("127.0.0.1", 7380), "squid": (ORIGIN, 3128)}
NAMES = "a.example.test b.example.test blocked.example.test unknown.example.test"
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
hosts_file {hosts}
acl allowed dstdomain -n a.example.test b.example.test
http_access allow allowed
"""
NGINX = """
daemon off; pid nginx.pid; error_log stderr; user root;
events {{}}
http {{
    access_log off;
    server {{
        listen 80; listen 443 ssl; ssl_certificate {0}; ssl_certificate_key {1};
        location /repo/ {{ root .; }}
        location / {{
            proxy_pass http://127.0.0.1:8000; proxy_set_header Host $http_host;
            proxy_http_version 1.1;
        }}
        location /upgrade {{
            proxy_pass http://127.0.0.1:8001; proxy_http_version 1.1;
            proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;
        }}
    }}
}}
"""
UPGRADING = r"""
import socket
for client, _ in iter(socket.create_server(("", 8001)).accept, None):
    if client.recv(9999):
        client.sendall(b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n")
        client.sendall(client.recv(99))
    client.close()
"""
POLICY = """
external.open.hosts = [
    "a.example.test:80", "a.example.test:443", "b.example.test:80"
]
external.blocked.hosts = ["blocked.example.test:80", "blocked.example.test:443"]
allow.open = [{ from = ["web"] }]
"""
JAVA = """
import java.net.*;
import java.net.http.*;
public class Get {
    public static void main(String[] urls) throws Exception {
        for (String url : urls) {
            var old = (HttpURLConnection) new URL(url).openConnection();
            var request = HttpRequest.newBuilder(URI.create(url)).build();
            var client = HttpClient.newHttpClient();
            var now = client.send(request, HttpResponse.BodyHandlers.discarding());
            System.out.println(old.getResponseCode() + " " + now.statusCode());
        }
    }
}
"""
POM = "<project><modelVersion>4.0.0</modelVersion>{}</project>"
PARENT = "<groupId>test</groupId><artifactId>parent</artifactId><version>1</version>"


@pytest.fixture(scope="module")
def caller(binaries):
    with host_mesh(binaries) as mesh:
        (caller,), origin = mesh.add_hosts(1), Host(mesh, 9)
        files = {
            "git/info/refs": f"{'1' * 40}\trefs/heads/main\n",
            "git/HEAD": "ref: refs/heads/main\n",
            "Packages": "",
            "test/parent/1/parent-1.pom": POM.format(f"{PARENT}<packaging>pom</packaging>"),
        }
        for name, text in files.items():
            mesh.processes.write(origin.files / "repo" / name, text)
        origin.start("app", sys.executable, APPS / "reflect.py", 8000, user=0, port=8000)
        origin.start("upgrading", sys.executable, "-c", UPGRADING, user=0, port=8001)
        config = origin.write("nginx.conf", NGINX.format(*mesh.authority.issue(*NAMES.split())))
        origin.start("nginx", "nginx", "-p", origin.files, "-c", config, user=0, port=443)
        config = SQUID.format(hosts=origin.write("hosts", f"127.0.0.1 {NAMES}\n"))
        origin.run("mount", "-t", "tmpfs", "none", "/dev/shm", user=0)
        origin.start("squid", "squid", "-Nf", origin.write("squid.conf", config), user=0, port=3128)
        hosts = caller.write("hosts", f"127.0.0.1 localhost h1\n{ORIGIN} {NAMES}\n")
        caller.run("mount", "--bind", hosts, "/etc/hosts", user=0)
        caller.declare_client("open", "blocked")
        mesh.apply("egress", POLICY)
        mesh.processes.wait_until(
            "the origin responds", lambda: "port" in caller.output("curl", "http://a.example.test")
        )
        yield caller
        mesh.processes.run("ip", "link", "delete", origin.name)


def exchange(connection, request):
    """Returns what the origin got, or the status of a response that is not from it."""
    connection.sendall(request.encode())
    with closing(HTTPResponse(connection, method=request.split()[0])) as response:
        response.begin()
        if response.status != 200 or request.startswith("CONNECT"):
            return response.status
        seen = json.load(response)
    headers = seen.pop("headers")
    host = headers["host"].lower().removesuffix(":80")
    names = ("x-own", "authorization", "proxy-authorization", "proxy-connection", "x-hop")
    return seen | {"host": host} | {name: headers.get(name) for name in names}


def generate(rng):
    name = rng.choice(["a", "a", "A", "b", "blocked", "unknown"]) + ".example.test"
    other = rng.choice(NAMES.split())
    if rng.random() < 0.3:
        target = f"{name}:443" if name[:2] != "b." else f"{name}:80"
        method, body = "CONNECT", ""
    else:
        user, port = rng.choice(["", "", "ann:se%40cret@", "ann@"]), rng.choice(["", ":80"])
        path = rng.choice(["/", "/a?b=%2F", "/a%2Fb//c", "/a;b/../c", "/%7Ea+b"])
        target = f"http://{user}{name}{port}{path}"
        method, body = rng.choice([("GET", ""), ("POST", "abc")])
    host = rng.choice([name, name, f"{name}:80", f"{name}:443", other, None])
    lines = [f"{method} {target} HTTP/1.{rng.choice([0, 1, 1])}"] + [f"Host: {host}"] * bool(host)
    optional = ["X-Own: 1", "Authorization: Basic YTpi", "Proxy-Authorization: Basic YTpi"]
    optional += ["Proxy-Connection: Keep-Alive", "Connection: x-hop\r\nX-Hop: 1"]
    lines += rng.sample(optional, 2) + ["Content-Length: 3"] * bool(body)
    return "\r\n".join([*lines, "", body])


def test_generated_requests_reach_what_they_reach_through_squid(caller):
    rng, served = random.Random(1), 0
    for request in (generate(rng) for _ in range(300)):
        seen = {}
        for name, address in PROXIES.items():
            with caller.connect(*address) as connection:
                outcome = exchange(connection, request)
                # The agent responds with 404 to a host that no service has.
                seen[name] = 403 if outcome == 404 else outcome
        assert seen["agent"] == seen["squid"], request
        served += seen["agent"] != 403
    assert 100 < served < 280


def run_with(caller, proxy, *command):
    url = "http://{}:{}".format(*PROXIES[proxy])
    variables = [f"{scheme}_proxy={url}" for scheme in ("http", "https")]
    trust = f"SSL_CERT_FILE={caller.mesh.authority.certificate}"
    return caller.output("env", "-i", "PATH=/usr/bin", *variables, trust, *command)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_real_clients_get_what_they_get_through_squid(caller, scheme):
    url, ca = f"{scheme}://ann:secret@a.example.test", caller.mesh.authority.certificate
    with_port = f"{scheme}://a.example.test:{80 if scheme == 'http' else 443}"
    python = f"from urllib.request import *; print(urlopen('{with_port}/python').read())"
    node = """
        const proxy = new URL(process.env.http_proxy), path = "http://a.example.test/node";
        http.get({ host: proxy.hostname, port: proxy.port, path }, (r) => r.pipe(process.stdout))
    """
    fetch = ("/usr/lib/apt/apt-helper", f"-oAcquire::https::CaInfo={ca}", "download-file")
    git = ("git", "-c", f"http.sslCAInfo={ca}", "ls-remote", f"{url}/repo/git")
    for proxy in PROXIES:
        commands = {
            '"/curl"': ("curl", "-sS", "--cacert", ca, f"{url}/curl"),
            '"/wget"': ("wget", "-qO-", f"--ca-certificate={ca}", f"{url}/wget"),
            '"/python"': ("python3", "-c", python),
            '"/node"': ("node", "-e", node),
            "Fetched": (*fetch, f"{url}/apt", caller.files / f"{proxy}-{scheme}"),
            "refs/heads/main": git,
        }
        for expected, command in commands.items():
            assert expected in run_with(caller, proxy, *command), (proxy, command)


def test_each_intercepted_request_is_judged_by_its_own_host(caller):
    def get(connection, name, more=""):
        path = "/upgrade" if more else "/"
        return exchange(
            connection, f"GET {path} HTTP/1.1\r\nHost: {name}.example.test\r\n{more}\r\n"
        )

    with caller.connect(ORIGIN, 80) as connection:
        seen = [get(connection, name) for name in ("a", "blocked", "b", "unknown", "a")]
        hosts = [it if it == 403 else it["host"].partition(".")[0] for it in seen]
        # With intercept_others = "pass", an undeclared host is reachable.
        assert hosts == ["a", 403, "b", "unknown", "a"]
        assert get(connection, "a", "Connection: upgrade\r\nUpgrade: echo\r\n") == 101
        connection.sendall(b"hello")
        assert connection.recv(99) == b"hello"


@pytest.mark.slow
def test_java_and_maven_use_the_proxy(caller):
    store, ca = caller.files / "trust.jks", caller.mesh.authority.certificate
    secret = ("-storepass", "secret", "-storetype", "jks")
    caller.run("keytool", "-importcert", "-noprompt", "-file", ca, "-keystore", store, *secret)
    trust = f"-Djavax.net.ssl.trustStore={store}"
    urls = ("http://a.example.test:80/", "http://a.example.test/", "https://a.example.test/")
    repository = "<repository><id>central</id><url>https://a.example.test/repo</url></repository>"
    project = f"<parent>{PARENT}</parent><artifactId>child</artifactId>"
    pom = caller.write("pom.xml", POM.format(f"{project}<repositories>{repository}</repositories>"))
    for proxy, (host, port) in PROXIES.items():
        settings = itertools.product(("http", "https"), (f"Host={host}", f"Port={port}"))
        options = [f"-D{scheme}.proxy{setting}" for scheme, setting in settings]
        output = caller.output("java", trust, *options, caller.write("Get.java", JAVA), *urls)
        assert output.splitlines() == ["200 200"] * 3, proxy
        text = f"<proxy><protocol>https</protocol><host>{host}</host><port>{port}</port></proxy>"
        file = caller.write("settings.xml", f"<settings><proxies>{text}</proxies></settings>")
        local = caller.files / f"m2-{proxy}"
        maven = ("mvn", "-B", trust, f"-Dmaven.repo.local={local}", "-s", file, "-f", pom)
        caller.run(*maven, "validate", user=CLIENT)
        assert (local / "test/parent/1/parent-1.pom").exists()
