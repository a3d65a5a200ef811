"""A transparent, strict service, and a caller whose unit knows nothing of the mesh."""

from fleet import Fleet, eventually, expect, install

CALLEE, CALLER = "db-1", "web-1"
LEDGER = """
cat >/usr/local/bin/ledger <<'END'
#!/bin/sh
read -r word; echo "$word $SOCAT_PEERADDR" >>/root/ledger; echo kept
END
chmod +x /usr/local/bin/ledger; touch /root/ledger
systemd-run --quiet --unit=ledger socat TCP-LISTEN:7000,fork,reuseaddr EXEC:ledger,nofork
mesh service adopt ledger.service --port 7000
echo 'plaintext = "strict"' >/tmp/key
sed -i '/^port *=/r /tmp/key' /etc/mesh/services.d/ledger.toml
systemctl mask mesh-net; mesh agent intercept apply; systemctl unmask mesh-net
test "$(systemctl is-enabled mesh-net)" = disabled
mesh agent intercept apply; systemctl is-enabled mesh-net
cd; cat >ledger.toml <<'END'
[service.ledger]
protocol = "tcp"

[[allow.ledger]]
from = ["shop"]
END
mesh apply ledger.toml
"""
# It ends after one call, and systemd starts it for the next.
ON_DEMAND = """
cd /etc/systemd/system
printf '[Socket]\\nListenStream=7001\\n' >idle.socket
accept='import socket; socket.socket(fileno=3).accept()[0].sendall(b"started")'
printf '[Service]\\nExecStart=/usr/bin/python3 -c %s\\n' "'$accept'" >idle.service
systemctl start idle.socket idle.service
mesh service adopt idle.service
sed -i '/^port *=/a public = true' /etc/mesh/services.d/idle.toml
cd; printf '[[allow.idle]]\\nfrom = ["shop"]\\n' >idle.toml; mesh apply idle.toml
"""
# The last call comes late, when an agent that did not wait would be gone.
SHOP = f"""
cat >/usr/local/bin/record <<'END'
#!/bin/sh
echo "$1" | socat -t 60 - TCP:{CALLEE}:7000 | grep -q kept
END
chmod +x /usr/local/bin/record
cat >/etc/systemd/system/shop.service <<'END'
[Unit]
Wants=network-online.target
After=network-online.target
[Service]
ExecStartPre=/usr/local/bin/record first
ExecStart=/bin/sleep infinity
ExecStopPost=/bin/sleep 4
ExecStopPost=/usr/local/bin/record last
[Install]
WantedBy=multi-user.target
END
cat >/etc/mesh/services.d/shop.toml <<'END'
[instance.shop]
service = "shop"
unit = "shop.service"

[instance.probe]
service = "shop"
unit = "probe.service"
upstreams = [{{ service = "idle", listen = "127.0.0.1:7002" }}]
END
"""
# Each is ordered so that an ordinary unit in the agent's place would not run at its call.
EARLY_AND_LATE = """
unit() {
    printf "[Unit]\\n$3\\n[Service]\\nType=oneshot\\nRemainAfterExit=yes\\n$4\\n" \\
        >/etc/systemd/system/$1.service
    printf '[instance.%s]\\nservice = "shop"\\nunit = "%s.service"\\n' $1 $1 \\
        >/etc/mesh/services.d/$1.toml
    systemctl add-wants $2.target $1
}
unit early network-online 'Before=network-online.target' 'ExecStart=record early'
unit late multi-user 'Before=network.target' 'ExecStop=record late'
bare='DefaultDependencies=no\\nBefore=shutdown.target'
unit hook shutdown $bare 'ExecStart=sleep 8\\nExecStart=record hook'
unit base basic "$bare basic.target\\nAfter=sysinit.target\\nConflicts=shutdown.target" \\
    'ExecStop=record base\\nStandardError=file:/root/base'
check='ExecStop=sh -c "pgrep -fx /usr/bin/mesh-agent >/root/ifup"'
printf "[Service]\\nRemainAfterExit=yes\\n$check" >/etc/systemd/system/ifup@.service
systemctl start late base ifup@eth0
"""
WITHOUT_AGENT = """
systemd-run --quiet -p 'ExecStop=record alone' -p StandardError=file:/root/alone sleep infinity
systemctl stop mesh-agent
"""
CALL_ON_DEMAND = "systemd-run -qPG --unit=probe socat -u TCP:127.0.0.1:7002 - | grep started"
IS_UP = "systemctl is-active shop; systemctl is-active mesh-agent"
# A host of the lab keeps its network namespace, and would so keep its rules over a reboot.
LATE_AGENT = """
systemctl enable nftables
mkdir -p /etc/systemd/system/mesh-agent.service.d; cd /etc/systemd/system/mesh-agent.service.d
printf '[Service]\\nExecStartPre=/bin/sleep 4\\n' >late.conf
"""


def first_and_last(fleet: Fleet) -> None:
    """A unit's first and last call reach a strict service at every start, reboot and shutdown."""

    def expect_ledger(*words: str) -> None:
        wanted.extend(f"{word} {address}" for word in words)
        eventually("the calls arrive", 30, lambda: len(ledger()) >= len(wanted))
        expect(ledger() == wanted, f"the ledger has {ledger()}, not {wanted}")

    def ledger() -> list[str]:
        # Health checks send nothing.
        lines = lab.sh(CALLEE, "cat /root/ledger").splitlines()
        return [line for line in lines if not line.startswith(" ")]

    def is_redirected() -> bool:
        table = lab.sh(CALLER, "nft list table inet mesh_redirects")
        return "7000" in table and "redirect to" in table

    with fleet.own_hosts("clear", CALLEE, CALLER) as lab:
        join(fleet, lab)
        wanted, address = [], lab.sh(CALLER, "hostname -I").split()[0]
        lab.sh(CALLEE, LEDGER)
        lab.sh(CALLER, SHOP + LATE_AGENT)
        eventually("the caller's host redirects the service", 30, is_redirected)
        lab.sh(CALLER, "systemctl enable --now shop; systemctl restart shop")
        expect_ledger("first", "last", "first")

        lab.sh(CALLEE, ON_DEMAND)
        for _ in range(3):
            eventually("a call starts the unit", 60, lambda: lab.sh(CALLER, CALL_ON_DEMAND))
            lab.sh(CALLEE, "systemctl stop idle.service")

        lab.sh(CALLER, "systemctl --no-block reboot", check=False)
        expect_ledger("last", "first")
        eventually("the host is up", 30, lambda: lab.sh(CALLER, IS_UP))
        lab.lab("stop", CALLER)
        lab.lab("start", CALLER)
        expect_ledger("last", "first")

        lab.sh(CALLER, "nft flush ruleset")
        eventually("the redirects are restored", 15, is_redirected)
        lab.sh(CALLER, "systemctl restart shop")
        expect_ledger("last", "first")
        restarts = lab.sh(CALLER, "systemctl show --value -p NRestarts mesh-net-watch").strip()
        expect(restarts == "0", f"mesh-net-watch was restarted {restarts} times")
        eventually("mesh status is clean", 30, lambda: lab.mesh("status", CALLEE))

        lab.sh(CALLER, EARLY_AND_LATE)
        eventually("the units are known", 30, lambda: "late" in lab.mesh("service list", CALLER))
        lab.lab("stop", CALLER)
        lab.lab("start", CALLER)
        calls = sorted(f"{word} {address}" for word in ("last", "late", "hook", "early", "first"))
        eventually("all calls arrive", 120, lambda: len(ledger()) >= len(wanted) + len(calls))
        expect(sorted(ledger()[len(wanted) :]) == calls, f"the ledger has {ledger()}")
        error = lab.sh(CALLER, "cat /root/base")
        expect("refused" in error, f"the call after the agent's end: {error}")
        expect(not lab.sh(CALLER, "cat /root/ifup"), "an interface went down before the agent")
        eventually("the host is up", 30, lambda: lab.sh(CALLER, IS_UP))

        lab.sh(CALLER, WITHOUT_AGENT)
        lab.lab("stop", CALLER)
        lab.lab("start", CALLER)
        error = lab.sh(CALLER, "cat /root/alone")
        expect("refused" in error, f"the call of a shutdown without an agent: {error}")
        eventually("the host is up", 30, lambda: lab.sh(CALLER, IS_UP))

        sandboxed_units(lab)

        lab.mesh("node leave --yes --max-wait 5s --force", CALLER)
        expect(not is_redirected(), "the host has left, and still redirects")


def sandboxed_units(lab: Fleet) -> None:
    """Status names a unit at either end that may not use loopback, and its remedy works."""
    sandbox = "IPAddressDeny=any IPAddressAllow=10.77.0.0/24"
    call = f"sh -c 'echo x | socat -t 60 - TCP:{CALLEE}:7000 | grep kept'"

    def expect_remedy(unit: str) -> None:
        remedy = f"add IPAddressAllow=localhost to {unit}"
        eventually(remedy, 60, lambda: remedy in lab.sh(CALLEE, "mesh status 2>&1 || true"))

    probe = "systemd-run -qG --unit=probe -p " + sandbox.replace(" ", " -p ")
    lab.sh(CALLER, f"{probe} sleep infinity")
    expect_remedy("probe.service")
    lab.sh(CALLER, f"systemctl stop probe; {probe} -p IPAddressAllow=localhost -P {call}")

    lab.sh(CALLEE, f"systemctl set-property idle.socket {sandbox}; systemctl restart idle")
    expect_remedy("idle.socket")
    lab.sh(CALLEE, f"systemctl set-property ledger {sandbox}")
    refusal = lab.sh(CALLEE, "mesh service adopt ledger 2>&1 || true")
    expect("add IPAddressAllow=localhost" in refusal, f"adoption says: {refusal}")
    lab.sh(CALLEE, "systemctl set-property ledger IPAddressAllow=localhost")
    lab.sh(CALLER, f"systemd-run -qGP --unit=probe {call}")


def join(fleet: Fleet, lab: Fleet, adopt: bool = False) -> None:
    install(fleet, lab, CALLEE, "mesh", "meshd", "mesh-agent")
    install(fleet, lab, CALLER, "mesh", "mesh-agent")
    lab.mesh(f"server init --api-address {CALLEE}:7300 --raft-address {CALLEE}:7301", CALLEE)
    lab.sh(CALLEE, "systemctl enable --now meshd")
    for host, service in ((CALLEE, "ledger,idle"), (CALLER, "shop")):
        token = f"/root/{host}.token"
        services, flag = ("", "--adopt") if adopt else (f"--service {service}", "")
        lab.mesh(f"token create --node {host} {services} --out {token}", CALLEE)
        (lab.home / "token").write_text(lab.sh(CALLEE, f"cat {token}"))
        lab.lab("push", host, str(lab.home / "token"), token)
        lab.sh(host, f"chmod 600 {token}; mesh join {CALLEE}:7300 --token-file {token} {flag}")
        lab.sh(host, "systemctl enable --now mesh-agent")
