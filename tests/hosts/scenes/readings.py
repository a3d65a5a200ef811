"""What the packaged agent, inside its sandbox, reads of real systemd units."""

import os
import re
from collections.abc import Callable

from fleet import Fleet, eventually, expect, install

HOST = "solo"
UNITS = """
mkdir -p /opt/shop/1 /opt/shop/2 /srv/recs
echo 'import time; time.sleep(3600)' | tee /opt/shop/1/app.py >/opt/shop/2/app.py
ln -s 1 /opt/shop/current
touch /var/log/shop.log

# Once `leak` exists, three runs in a row use more memory than the unit or the host has.
cat >/srv/recs/run <<'END'
#!/bin/sh
until [ -e leak ]; do sleep 0.2; done
echo >>leak
[ "$(wc -l <leak)" -gt 3 ] || exec dd if=/dev/zero of=/dev/null bs=1G count=1
exec sleep infinity
END
chmod +x /srv/recs/run

start() { name=$1; shift; systemd-run --quiet --unit="$name" "$@"; }
start recs -p WorkingDirectory=/srv/recs -p MemoryMax=32M -p MemorySwapMax=0 \\
    -p OOMScoreAdjust=1000 -p Restart=always /srv/recs/run
start shop python3 /opt/shop/current/app.py --log /var/log/shop.log
start cart python3 /opt/shop/current/app.py --log /var/log/shop.log
start busy -p CPUQuota=5% -p Nice=19 sh -c 'while :; do :; done'
for name in recs shop cart busy; do
    printf '[instance.%s]\\nservice = "%s"\\nunit = "%s.service"\\n' $name $name $name
done >/etc/mesh/services.d/shop.toml
"""


def host_readings(fleet: Fleet) -> None:
    """The agent counts OOM kills, throttling and restarts, and tells a deploy from a restart."""
    # MemoryMax= has no effect where the machine has cgroup v1, but the host's limit has.
    with fleet.own_hosts("readings", HOST, LAB_MEM="768M") as lab:
        install(fleet, lab, HOST, "mesh", "meshd", "mesh-agent")
        lab.sh(HOST, "mesh setup")
        check_readings(lambda line: lab.sh(HOST, line))


def check_readings(sh: Callable[[str], str]) -> None:
    """`sh` runs a line of shell on a host that has an agent."""

    def metric(name: str) -> dict[str, float]:
        text = sh("curl -sf 127.0.0.1:7302/metrics")
        found = re.findall(rf'^mesh_agent_instance_{name}{{service="(\w+)"}} (\S+)$', text, re.M)
        return {service: float(value) for service, value in found}

    def counts(name: str, **wanted: int) -> bool:
        found = {service: count for service, count in metric(f"{name}_total").items() if count}
        expect(found == wanted, f"{name} are {found}, expected {wanted}")
        return True

    sh(UNITS)
    eventually("the agent reads the units", 15, lambda: len(metric("restarts_total")) == 4)
    controllers = sh("cat /sys/fs/cgroup/cgroup.controllers").split()
    if "cpu" in controllers:
        eventually("busy is throttled", 15, lambda: metric("cpu_throttled_ratio")["busy"] > 0.5)
    else:
        print("    the host has no cgroup v2 CPU controller, so the quota is not checked")
    sh("systemctl stop busy")

    sh("echo a line >>/var/log/shop.log; systemctl restart cart")
    eventually("the restart is counted", 15, lambda: counts("restarts", cart=1))
    counts("new_programs")

    sh("ln -sfn 2 /opt/shop/current; systemctl restart shop; touch /srv/recs/leak")
    eventually("the deploy is noticed", 15, lambda: counts("new_programs", shop=1))
    eventually("all restarts are counted", 30, lambda: counts("restarts", cart=1, shop=1, recs=3))
    if "memory" in controllers or os.path.isdir("/sys/fs/cgroup/memory"):
        counts("oom_kills", recs=3)
        told = "recs was killed for memory 3 times"
        eventually("status names the kills", 30, lambda: told in sh("mesh status || true"))
    else:
        print("    nothing limits the host's memory, so OOM kills are not checked")

    sh("systemctl reload mesh-agent")
    eventually("the new agent reads them", 15, lambda: metric("restarts_total").get("recs") == 0)
    for name in ("restarts", "new_programs", "oom_kills"):
        counts(name)
