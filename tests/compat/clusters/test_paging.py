"""Real Prometheus and Alertmanager, with the shipped files, deliver one page for one outage."""

import json
import re
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.request import urlopen

import pytest

from harness.processes import free_port
from harness.shops import Shop, open_front

ROOT = Path(__file__).parents[3]
SPEED = 3
"""How many times shorter the delays are than in the shipped files."""


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.received[body["receiver"]].append(body["alerts"])
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def receiver():
    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.received = {"page": [], "ticket": []}
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def read_faster(name):
    def shorten(match):
        seconds = int(match[2]) * {"s": 1, "m": 60, "h": 3600}[match[3]]
        return f"{match[1]}: {seconds // SPEED}s"

    text = (ROOT / "packaging/prometheus" / name).read_text()
    return re.sub(r"\b(for|group_wait): (\d+)([smh])$", shorten, text, flags=re.MULTILINE)


def start_alertmanager(mesh, receiver):
    """Returns its port."""
    settings, port = read_faster("alertmanager.yml"), free_port()
    hook = f"webhook_configs: [{{url: 'http://127.0.0.1:{receiver.server_port}'}}]"
    for name in receiver.received:
        settings = settings.replace(f"- name: {name}\n", f"- name: {name}\n    {hook}\n")
    flags = (
        f"--config.file={mesh.processes.write('alertmanager.yml', settings)}",
        f"--storage.path={mesh.home}/alertmanager",
        f"--web.listen-address=127.0.0.1:{port}",
        "--cluster.listen-address=",
    )
    mesh.processes.start("alertmanager", "prometheus-alertmanager", *flags, port=port)
    return port


def start_prometheus(mesh, host, alertmanager):
    """Follows the guide."""
    host.declare("prometheus", "user = 9", intercept=False)
    (mesh.home / "certificate").mkdir()
    flags = ("--socket", host.home / "run/agent.sock", "--out", mesh.home / "certificate")
    host.run(mesh.cli, "agent", "certificate", "prometheus", *flags, user=0)
    guide = (ROOT / "docs/how-to/prometheus.md").read_text()
    settings = "".join(re.findall(r"# /etc/prometheus/prometheus.yml\n(.*?)```", guide, re.DOTALL))
    for old, new in {
        "/var/lib/mesh-certificates/prometheus": mesh.home / "certificate",
        "/etc/prometheus/rules.yml": mesh.processes.write("rules.yml", read_faster("rules.yml")),
        "ctl-1:7300": mesh.processes.env["MESH_ADDR"],
        ":9093": f":{alertmanager}",
        "15s": "2s",
    }.items():
        assert old in settings
        settings = settings.replace(old, str(new))
    port = free_port()
    flags = (
        f"--config.file={mesh.processes.write('prometheus.yml', settings)}",
        f"--storage.tsdb.path={mesh.home}/prometheus",
        f"--web.listen-address=127.0.0.1:{port}",
    )
    mesh.processes.start("prometheus", "prometheus", *flags, port=port)


def inhibited(alertmanager):
    """Returns the name and the subject of each alert that is inhibited."""
    with urlopen(f"http://127.0.0.1:{alertmanager}/api/v2/alerts") as response:
        return {identify(it) for it in json.load(response) if it["status"]["inhibitedBy"]}


def identify(alert):
    labels = alert["labels"]
    subjects = (labels[name] for name in ("cause", "dst", "service", "node") if name in labels)
    return labels["alertname"], next(subjects, "")


def crash(shop):
    """Returns the cause, a pattern for the headline, and the alerts that must be inhibited."""
    shop.kill("ledger", "ledger-b")
    alerts = {("MeshErrorBudgetBurnsFast", f"{name}-1") for name in ("ledger", "orders", "web")}
    alerts |= {("MeshServiceDown", "ledger-1"), ("MeshIncident", "ledger-1")}
    return "ledger-1", "service ledger-1 .*no usable endpoint", alerts | {("MeshTrafficBroken", "")}


def lose_host(shop):
    host = shop.hosts["ledger"]
    shop.mesh.processes.run("ip", "link", "set", host.name, "down")
    alerts = {("MeshAgentDown", host.name), ("MeshErrorBudgetBurnsFast", "ledger-1")}
    return host.name, rf"\b{host.name}\b", alerts


@pytest.mark.slow
@pytest.mark.parametrize("fault", [crash, lose_host])
def test_one_outage_is_one_page(mesh, receiver, fault):
    front, alertmanager = open_front(mesh), start_alertmanager(mesh, receiver)
    start_prometheus(mesh, front, alertmanager)
    shop = Shop(mesh, front, 1)
    mesh.wait_for_status("no problems found")
    shop.open()
    time.sleep(15)
    assert receiver.received["page"] == []

    cause, headline, victims = fault(shop)
    # Nobody calls this service, so it is no part of the outage.
    front.declare("batch", 'port = 9\ncheck = [{ tcp = true, interval = "1s" }]', intercept=False)
    try:
        mesh.processes.wait_until("all fire", lambda: victims <= inhibited(alertmanager), 150)
        # Any alert that is not inhibited is delivered within `group_wait`.
        time.sleep(30 / SPEED + 3)
    finally:
        print(mesh.mesh("status", check=False).stdout, inhibited(alertmanager), receiver.received)

    pages = receiver.received["page"]
    expected = [[("MeshOutage", cause)], [("MeshServiceDown", "batch")]]
    assert sorted([identify(alert) for alert in page] for page in pages) == expected
    (text,) = (page[0]["annotations"] for page in pages if identify(page[0])[0] == "MeshOutage")
    assert re.search(headline, text["summary"])
    assert text["description"].startswith("Next: ")
    tickets = [identify(alert) for ticket in receiver.received["ticket"] for alert in ticket]
    assert set(tickets) <= {("MeshInstanceCritical", "batch")}
