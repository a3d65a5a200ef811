"""A web server on port 80 of all addresses, next to mesh names."""

from fleet import Failed, Fleet, eventually, expect

NGINX_CONF = """
pid /run/front.pid;
error_log /run/front.log;
events {}
http {
    access_log off;
    server {
        listen 80;
        location / { proxy_pass http://pages.mesh; }
    }
}
"""
SERVICE_FILE = """
[instance.front]
service = "shop"
port = 8098
unit = "front.service"
"""
START = "systemd-run --quiet --unit=front nginx -c /run/front.conf -g 'daemon off;'"


def port_80(fleet: Fleet) -> None:
    """On a new install, nginx on *:80 proxies to a mesh name, in either start order."""

    def run(line: str, check: bool = True) -> str:
        return fleet.sh("app-1", line, check=check)

    def is_proxied() -> bool:
        return "pages" in run("curl -s -m 2 http://127.0.0.1/", check=False)

    def doctor_reports_conflict() -> bool:
        report = run("mesh doctor dns || echo doctor failed")
        is_reported = "port 80 is taken" in report and "doctor failed" in report
        if not is_reported:
            raise Failed(f"{report}\n{run('nft list tables; mesh agent proxy names', check=False)}")
        return True

    run(f"cat >/run/front.conf <<'END'{NGINX_CONF}END")
    run(f"cat >/etc/mesh/services.d/front.toml <<'END'{SERVICE_FILE}END")
    try:
        eventually("the name resolves", 10, lambda: run("getent hosts pages.mesh"))
        run(START)
        eventually("nginx starts after the agent and reaches the service", 10, is_proxied)

        run("systemctl stop mesh-agent")
        code = run("curl -s -m 5 -o /dev/null -w '%{http_code}' http://127.0.0.1/")
        expect(code == "502", f"expected 502 while the agent is stopped, got {code}")
        log = run("cat /run/front.log")
        expect(
            "Connection refused" in log and "worker_connections" not in log,
            f"the request looped: {log}",
        )
        run("systemctl start mesh-agent")
        eventually("the agent starts after nginx and serves its requests", 10, is_proxied)
        run("mesh doctor dns")

        run("systemctl stop mesh-virtual-ips")
        eventually("the doctor reports the conflict", 15, doctor_reports_conflict)
    finally:
        run("systemctl stop front || true; rm -f /run/front.* /etc/mesh/services.d/front.toml")
        run("systemctl start mesh-virtual-ips mesh-agent")
    fleet.well()
    fleet.calls_pass(30)
