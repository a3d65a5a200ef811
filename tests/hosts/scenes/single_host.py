"""A single host with a real systemd, from `mesh setup` to `mesh leave`."""

from fleet import Fleet, eventually, expect, install

HOST = "solo"
FILES = """
mkdir -p /srv/orders; echo 'an order' >/srv/orders/x
systemd-run --quiet --unit=orders \\
    python3 -m http.server 8081 --bind 127.0.0.1 --directory /srv/orders
systemd-run --quiet --unit=web sleep infinity
cat >/etc/mesh/services.d/shop.toml <<'END'
[instance.orders]
service = "orders"
port = 8081
unit = "orders.service"

[instance.web]
service = "web"
unit = "web.service"
upstreams = [{ service = "orders", listen = "127.0.0.1:9001" }]
END
cd; cat >orders.toml <<'END'
[service.orders]
protocol = "http"

[[allow.orders]]
from = ["web"]
http = [{ methods = ["GET"] }]
END
mesh apply orders.toml
"""
EMPTY_CANARY = """
cd; cat >>orders.toml <<'END'
[service.orders.subset.v2]
meta = { version = "2" }

[[service.orders.route]]
to = [{ subset = "v2" }]
END
mesh apply orders.toml 2>&1
"""


def single_host(fleet: Fleet) -> None:
    """One command sets up a host, which makes test calls, reports a bad canary and leaves."""

    def call(method: str) -> str:
        curl = f"curl -s -m 5 -o /dev/null -w '%{{http_code}}' -X {method} 127.0.0.1:9001/x"
        return lab.sh(HOST, f"mesh exec web -- {curl}", check=False)

    with fleet.own_hosts("single", HOST) as lab:
        install(fleet, lab, HOST, "mesh", "meshd", "mesh-agent")
        lab.sh(HOST, "mesh setup")
        lab.sh(HOST, FILES)
        eventually("web reads orders", 30, lambda: call("GET") == "200")
        expect(call("POST") == "403", "web may POST")
        expect(
            "mesh service exec" in lab.sh(HOST, "journalctl -u mesh-agent"),
            "the call is not logged",
        )
        eventually("mesh status is green", 30, lambda: lab.mesh("status", HOST))

        warning = lab.sh(HOST, EMPTY_CANARY)
        expect("subset v2" in warning, f"apply does not warn about the empty subset: {warning}")
        status = lab.mesh("status", HOST, check=False)
        expect("subset v2" in status, f"status does not name the empty subset: {status}")
        lab.mesh("rollback", HOST)
        eventually("web reads orders again", 30, lambda: call("GET") == "200")

        lab.mesh("leave --yes --for 5s", HOST)
        expect(HOST not in lab.mesh("nodes", HOST), "the host is still a node")
        state = lab.sh(HOST, "systemctl is-active mesh-agent", check=False).strip()
        expect(state == "inactive", f"the agent is {state}")
