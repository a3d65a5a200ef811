"""What the mesh sets up on a host comes back by itself, and its privileged helper works."""

from fleet import Fleet, eventually, expect

DAMAGE = (
    "nft -f /etc/nftables.conf",
    "nft flush table inet mesh",
    "nft delete table ip mesh_virtual_ips",
    "ip link delete mesh0",
)
# Keeps one connection to a name in use while the firewall is reloaded.
SESSION = """
import http.client, subprocess, time
pages = http.client.HTTPConnection("pages.mesh", timeout=30)
pages.connect()
for step in range(30):
    if step % 10 == 1:
        subprocess.run(["nft", "-f", "/etc/nftables.conf"], check=True)
    pages.request("GET", "/")
    pages.getresponse().read()
    assert pages.sock, "the connection was closed"
    time.sleep(0.02)
"""
GREETER = """
import socket
server = socket.create_server(("", 7070))
while True:
    connection, (address, _) = server.accept()
    connection.sendall(address.encode())
    connection.close()
"""
CALLER = 'import socket; print(socket.create_connection(("greeter.mesh", 7070), 9).recv(99))'
BOOT_ORDERS = {
    # With cloud-init, the network is configured before sysinit.target.
    "a network manager": "DefaultDependencies=no\nAfter=network-pre.target\nBefore=sysinit.target",
    "a socket": "DefaultDependencies=no\nAfter=sysinit.target",
}
# The witness fails if it starts before the rules, and the delay keeps it from passing by luck.
INSTALL_WITNESS = """
cd /etc/systemd/system
cat >witness.service <<END
[Unit]
{order}
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=nft list table inet mesh
END
systemctl add-wants multi-user.target witness.service
mkdir -p mesh-net.service.d
printf '%s\\n' [Service] 'ExecStartPre=sleep 2' ReadWritePaths= TemporaryFileSystem=/var/lib \\
    >mesh-net.service.d/delay.conf
"""
REMOVE_WITNESS = """
cd /etc/systemd/system
rm -f witness.service multi-user.target.wants/witness.service mesh-net.service.d/delay.conf
systemctl daemon-reload
"""


def healed(fleet: Fleet) -> None:
    """Rules and names return within seconds, and a flush cuts no connection."""
    checks = """
        mesh intercept verify
        nft list table ip mesh_virtual_ips
        resolvectl query --cache=no pages.mesh
    """
    for damage in DAMAGE:
        fleet.sh("app-1", damage)
        eventually(f"all is back after `{damage}`", 30, lambda: fleet.sh("app-1", checks))
    fleet.sh("app-1", f"cat >/run/session.py <<'END'{SESSION}END")
    fleet.sh("app-1", "mesh exec shop -- python3 /run/session.py")
    fleet.calls_pass(30)


def rules_at_boot(fleet: Fleet) -> None:
    """At boot, the rules are active before the network and before sockets, without /var."""
    show_state = "systemctl is-system-running --wait >&2 || true; systemctl is-active witness"
    try:
        for witness, order in BOOT_ORDERS.items():
            fleet.sh("app-1", INSTALL_WITNESS.format(order=order))
            fleet.lab("stop", "app-1")
            fleet.lab("start", "app-1")
            state = fleet.sh("app-1", show_state, check=False).strip()
            expect(state == "active", f"{witness} did not find the rules: its unit is {state}")
            report = fleet.sh("app-1", "systemd-analyze verify --man=no multi-user.target 2>&1")
            expect("ordering cycle" not in report, report)
    finally:
        fleet.sh("app-1", REMOVE_WITNESS)
    fleet.well(120)
    fleet.calls_pass(60)


def real_addresses(fleet: Fleet) -> None:
    """The unprivileged agent shows an application its caller's address."""
    policy = "[service.greeter]\nclustered = true\n[[allow.greeter]]\nfrom = ['shop']\n"
    instance = "[instance.greeter]\nservice = 'greeter'\nport = 7070\npublic = true\n"
    fleet.sh("ctl-1", f"cat >/run/greeter.toml <<'END'\n{policy}END")
    fleet.mesh("node allow app-2 greeter")
    fleet.mesh("apply /run/greeter.toml")
    fleet.sh("app-2", f"cat >/run/greeter.py <<'END'{GREETER}END")
    fleet.sh("app-2", "systemd-run --quiet --unit=greeter python3 /run/greeter.py")
    fleet.sh("app-2", f"cat >/etc/mesh/services.d/greeter.toml <<'END'\n{instance}END")
    call = f"mesh exec shop -- python3 -c '{CALLER}'"
    try:
        seen = eventually("the application responds", 30, lambda: fleet.sh("app-1", call))
        expect(fleet.address("app-1") in seen, f"the application saw {seen}")
    finally:
        fleet.sh("app-2", "rm /etc/mesh/services.d/greeter.toml; systemctl stop greeter")
        fleet.sh("app-2", "nft delete table inet mesh_members", check=False)
        fleet.mesh("delete greeter.toml")
        fleet.mesh("node policy app-2 --service chat --service db --service feed --service pages")
    fleet.well()
