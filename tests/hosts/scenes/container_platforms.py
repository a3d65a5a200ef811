"""Containers keep what Docker gives them: names, order and health, whatever happens to them."""

import ipaddress
import json
import os
import random

from fleet import SHORT, Fleet, eventually, expect

from scenes.container_host import ContainerHost, container_hosts, traefik_files, url
from scenes.orchestrators import link

GRANT = "/etc/mesh/containers.d/docker.toml"
DAEMON = "/etc/docker/daemon.json"
COMPOSE = """
services:
  db:
    image: box
    command: [sh, -c, "httpd -p 5433 -h /www; exec /serve 5432"]
    healthcheck: { test: [CMD, "true"], interval: 10m }
  app:
    image: box
    deploy: { replicas: 2 }
    depends_on: [db]
  front:
    image: box
    ports: ["8088:8080"]
"""
SICK_POLICY = """
[service.sick-http]
protocol = "http"
[[allow.sick-http]]
from = ["app"]
[[allow.sick-tcp]]
from = ["app"]
"""
TRAEFIK_POLICY = """
[service.site]
protocol = "http"
[[allow.site]]
from = ["traefik"]
"""
# A new helper then takes as long to load its rules as it would on a host with many containers.
SLOW_NFT = """#!/bin/sh
! grep -q mesh-containers /proc/self/cgroup || sleep 1
exec /usr/sbin/nft "$@"
"""
# Sends until every buffer on the way is full, closes, and records the number of bytes.
FLOOD = """
import socket
peer, sent = socket.create_server(("", 8080)).accept()[0], 0
peer.settimeout(1)
try:
    while True:
        sent += peer.send(bytes(65536))
except TimeoutError:
    peer.close()
open("/srv/flooded", "w").write(str(sent))
"""
# The server replies from a new port, after it has run a command, and first sends to a port that has
# not asked. Conntrack knows such a reply no better than a late one. `echo` keeps its port.
UDP = """
import os, select, socket, sys
role, word, port = sys.argv[1:]
first, second = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
if role != "client":
    first.bind(("", 69))
    first.settimeout(60)
    open("/run/udp-ready", "w")
    ip = first.recvfrom(9)[1][0]
    os.system(word)
    second.sendto(b"unasked", (ip, int(port) + 1))
    (first if role == "echo" else second).sendto(b"reply", (ip, int(port)))
else:
    first.bind(("", int(port)))
    second.bind(("", int(port) + 1))
    first.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    first.sendto(b"request", (word, 69))
    first.settimeout(60)
    reply = first.recv(9).decode()
    print(reply, "and more" if select.select([second], [], [], 0)[0] else "only")
"""
# Two servers send a packet, as a peer would, and then count what arrives.
UDP_SERVERS = """
import select, socket, sys
published, declared = (socket.socket(type=socket.SOCK_DGRAM) for _ in range(2))
for server, port in ((published, 51820), (declared, 51821)):
    server.bind(("", port))
    server.sendto(b"hello", (sys.argv[1], 9))
group = socket.inet_aton("239.1.2.3") + bytes(4)
declared.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group)
open("/run/udp-ready", "w")
sys.stdin.read()
print(len(select.select([published, declared], [], [], 1)[0]))
"""
JOINING = "docker-compose -f compose.yaml -f proposal/compose.shop.yaml"
LAST_CALL = "trap 'sleep 2; wget -qO /out/NAME URL; exit' TERM; sleep 9999 & wait"


def compose(fleet: Fleet) -> None:
    """An ordinary Compose file joins one service at a time, and keeps its names and its order."""
    with container_hosts(fleet, "dock", "other") as (host, other):
        host.start_engine("docker")
        link(host, "docker-compose", "5.5.1", "docker-compose")
        host.write("/root/shop/compose.yaml", COMPOSE)
        host.sh("cd shop; docker-compose up -d")
        joining(host)
        closing(host)
        traefik(host)
        networks(host)
        health(host)
        unhealthy(host)
        senders(host)
        restart_of_both(host)
        udp_replies(host)
        udp_servers(host)
        last_bytes(host)
        guests(host)
        kept_alive(host)
        addresses(host)
        managed_file(host)
        shutdown(other)


def get(host: ContainerHost, container: str, target: str) -> str:
    return host.attempt(f"docker exec {container} timeout 10 wget -qO- {target}")


def gets(host: ContainerHost, container: str, target: str, want: str) -> None:
    def look() -> bool:
        got = get(host, container, target)
        expect(got == want, f"got {got!r}")
        return True

    eventually(f"{container} gets {want!r} from {target}", 20, look)


def stack_works(host: ContainerHost) -> None:
    gets(host, "shop-front-1", "app:8080/health", "ok")
    for port in (5432, 5433):
        gets(host, "shop-app-1", f"db:{port}/health", "ok")
    eventually("the published port", 20, lambda: host.sh("curl -s 127.0.0.1:8088/health") == "ok")


def joining(host: ContainerHost) -> None:
    stack_works(host)
    host.sh("cd shop; mesh agent containers discover docker --for 1s --out proposal")
    rules = host.sh("cat shop/proposal/policy.toml")
    want = '[[allow.app]]\nfrom = ["front"]\n\n[[allow.db]]\nfrom = ["app"]'
    expect(rules == want, f"it proposes {rules}")
    passing_ports(host)
    host.sh("mesh agent containers install docker")
    more = "\n[service.app]\nprotocol = 'http'\n[[allow.app]]\nfrom = ['job']\n"
    host.write("/root/policy.toml", f"{host.sh('cat policy.toml')}\n{rules}{more}")
    host.sh("mesh apply policy.toml")
    for service in ("app", "db", "front"):
        host.sh(f"cd shop; {JOINING} up -d --no-deps {service}")
        stack_works(host)
    gets(host, "shop-front-1", "app:8080/cgi-bin/hop", "front")
    host.reports("app has the label mesh.plaintext without a grant")
    host.reports("add app, db, front to the list allow_plaintext")
    host.sh("docker run -d --name outsider --network shop_default box")
    gets(host, "outsider", "db:5432/health", "ok")
    client = f"{host.address_of('outsider')} "
    adoption = "mesh status --adoption"
    eventually("the plaintext client is listed", 40, lambda: client in host.attempt(adoption))
    report = host.attempt(adoption)
    expect("closed" not in report, f"an open service is shown as closed: {report}")


def passing_ports(host: ContainerHost) -> None:
    """Discovery notes a port that was open for one connection, as in passive FTP."""
    host.sh("docker exec -d shop-db-1 nc -l -p 40123 -e echo once")
    fetch = "docker exec shop-app-1 nc db 40123"
    eventually("the transfer", 20, lambda: host.attempt(fetch) == "once")
    said = host.sh("mesh agent containers discover docker --for 1s")
    expect("db opens ports for single connections" in said, f"it proposes {said}")


def closing(host: ContainerHost) -> None:
    db, outsider = (
        f"nsenter -n -t {host.sh(f'docker inspect -f {{{{.State.Pid}}}} {name}')}"
        for name in ("shop-db-1", "outsider")
    )
    host.sh(f"systemd-run -q --unit=udp-echo {db} socat UDP-LISTEN:7,fork PIPE")
    ask = f"echo x | {outsider} socat - UDP:{host.address_of('shop-db-1')}:7,sourceport=7007"
    eventually("db answers over UDP", 20, lambda: host.attempt(ask) == "x")
    host.write(GRANT, 'services = ["*"]\nallow_plaintext = ["front"]\n')
    eventually("a known UDP client is cut off", 20, lambda: "refused" in host.attempt(ask))
    host.sh("systemctl stop udp-echo")
    host.reports("mesh.plaintext needs db in the list allow_plaintext")
    eventually("db is closed", 10, lambda: "refused" in get(host, "outsider", "db:5432/health"))
    host.sh(f"cd shop; sed -i /mesh.plaintext/d proposal/compose.shop.yaml; {JOINING} up -d")
    stack_works(host)
    host.is_well()
    expect(get(host, "shop-front-1", "db:5432/health") != "ok", "front reaches db without a rule")
    expect("403" in get(host, "shop-db-1", "app:8080/health"), "db reaches app without a rule")
    with host.under_load("docker", "app:8080", "--network shop_default"):
        host.write("/usr/local/sbin/nft", SLOW_NFT)
        host.sh("chmod +x /usr/local/sbin/nft")
        host.sh("systemctl restart mesh-containers; systemctl reload mesh-agent")
        host.sh("rm /usr/local/sbin/nft")
    for _ in range(3):
        expect("refused" in get(host, "outsider", "db:5432/health"), "db is open")
    host.reports(f"of db refuses {host.address_of('outsider')}, which connects to its port 5432")
    client, denied = host.address_of("outsider"), "mesh traffic denied"
    eventually("the refusals are listed", 30, lambda: client in host.attempt(denied))

    pid = host.sh("docker inspect -f '{{.State.Pid}}' shop-db-1")
    host.sh(f"nsenter -t {pid} -n nft delete table inet mesh_container")
    eventually("db is closed again", 20, lambda: "refused" in get(host, "outsider", "db:5432"))


def traefik(host: ContainerHost) -> None:
    """Traefik finds its backends' addresses in Docker, and calls them through the mesh."""
    host.write("/root/policy.toml", host.sh("cat policy.toml") + TRAEFIK_POLICY)
    host.write(GRANT, 'services = ["*"]\nallow_plaintext = ["front", "traefik"]\n')
    host.sh("mesh apply policy.toml")
    rule = "'traefik.http.routers.site.rule=PathPrefix(`/`)'"
    port = "traefik.http.services.site.loadbalancer.server.port=8080"
    for name in ("site-1", "site-2"):
        host.serve("docker", name, "site", f"-l traefik.enable=true -l {rule} -l {port}")
    files = traefik_files() | {"/var/run/docker.sock": "/run/docker.sock"}
    mounts = " ".join(f"-v {path}:{to}" for to, path in files.items())
    host.sh(
        "docker run -d --name traefik -l mesh.service=traefik -l mesh.direct_ports=80 -p 8089:80 "
        f"{mounts} box /traefik --providers.docker --providers.docker.exposedbydefault=false "
        "--entrypoints.web.address=:80 --global.checknewversion=false"
    )
    ask = "curl -s -m 10 127.0.0.1:8089/cgi-bin/hop"
    host.healthy("site", 2)
    eventually("Traefik calls as traefik", 30, lambda: host.sh(ask) == "traefik")
    expect({host.sh(ask) for _ in range(10)} == {"traefik"}, "a backend is unreachable")
    host.sh("docker rm -f traefik site-1 site-2")


def networks(host: ContainerHost) -> None:
    """Docker's networks stay apart, and one that is connected later carries calls."""
    labels = "-l mesh.service=app --network jail"
    host.sh(f"docker network create --internal jail; docker run -d --name jailed {labels} box")
    target = f"{host.address_of('shop-db-1')}:5432/health"
    across = host.attempt(f"docker exec jailed timeout 2 wget -qO- {target}")
    expect(across != "ok", "a call leaves an internal network")
    host.sh("docker network create --ipv6 --subnet fd00:5::/64 late")
    host.sh("docker network connect --ip6 fd00:5::9 late shop-db-1")
    host.sh("docker network connect late jailed")
    gets(host, "jailed", "[fd00:5::9]:5432/health", "ok")
    host.sh("docker rm -f jailed; docker network disconnect late shop-db-1")


def health(host: ContainerHost) -> None:
    """db's health check never runs. A port that is down refuses, as scripts that wait expect."""
    host.sh("docker restart shop-db-1")
    gets(host, "shop-app-1", "db:5432/health", "ok")
    host.sh(f"cd shop; {JOINING} run -d --no-deps --name once app")
    gets(host, "once", "db:5432/health", "ok")
    host.healthy("app", 2)
    labels = "-l mesh.service=db -l mesh.port=5432 --network shop_default"
    host.sh(f"docker run -d --name late {labels} box sleep 9999")
    expect("refused" in get(host, "shop-app-1", "late:5432"), "a port that is down accepts")
    host.sh("docker network create back; docker network connect back late")
    host.sh("docker network connect back shop-app-1")
    second = host.sh("docker inspect -f '{{.NetworkSettings.Networks.back.IPAddress}}' late")
    host.sh(f"docker exec late httpd -p {second}:5432 -h /www")
    gets(host, "shop-app-1", f"{second}:5432/health", "ok")
    host.sh("docker rm -f late once")
    slow = f"{labels} --health-cmd true --health-interval 1h"
    host.sh(f"docker run -d --name replica {slow} box httpd -f -p 5432 -h /www")
    gets(host, "shop-app-1", "replica:5432/health", "ok")
    host.sh("docker rm -f replica")


def unhealthy(host: ContainerHost) -> None:
    """A failing HEALTHCHECK does not close a container's own name, for TCP or HTTP."""
    host.write("/root/policy.toml", host.sh("cat policy.toml") + SICK_POLICY)
    host.sh("mesh apply policy.toml")
    check = "--health-cmd false --health-interval 1s --health-retries 1"
    for name in ("sick-tcp", "sick-http"):
        labels = f"-l mesh.service={name} -l mesh.port=8080 --network shop_default"
        host.sh(f"docker run -d --name {name} {labels} {check} box httpd -f -p 8080 -h /www")
    for name in ("sick-tcp", "sick-http"):
        shown = f"mesh service show {name}"
        eventually(name, 30, lambda shown=shown: "is unhealthy" in host.attempt(shown))
        gets(host, "shop-app-1", f"{name}:8080/health", "ok")
    host.sh("docker rm -f sick-tcp sick-http")


def senders(host: ContainerHost) -> None:
    """Connect fails from the moment when the receiver has ended, so that no sender loses a line."""
    labels = "-l mesh.service=sick-tcp -l mesh.port=8080 --network shop_default"
    host.sh(f"docker run -d --name sink {labels} -v /srv:/out box sleep 9999")
    host.write("/srv/receive", "exec nc -ll -p 8080 -e dd of=/out/got oflag=append conv=notrunc\n")
    host.sh("docker exec -d sink sh /out/receive")
    pid = host.sh("docker inspect -f '{{.State.Pid}}' shop-app-1")
    address = host.address_of("sink")

    def send(line: str) -> bool:
        command = f"echo {line} | nsenter -t {pid} -n socat -u - TCP:{address}:8080 && echo sent"
        return host.attempt(command) == "sent"

    def received() -> set[str]:
        return set(host.attempt("cat /srv/got").split())

    eventually("the receiver is up", 30, lambda: send("up") and "up" in received())
    for turn in ("first", "reloaded"):
        host.sh("docker exec sink sh -c 'killall nc; while pidof nc; do sleep 0.01; done'")
        sent = [line for line in ("one", "two", "three") if send(line)]
        expect(not sent, f"connect succeeded for {sent} at a closed port")
        host.sh("systemctl reload mesh-agent; docker exec -d sink sh /out/receive")
        eventually("the receiver is back", 30, lambda line=turn: send(line) and line in received())
    host.sh("systemd-run -q docker stop -t 300 sink")
    eventually("it is drained", 30, lambda: "draining" in host.sh("mesh service show sick-tcp"))
    expect(send("last"), "a container that still listens refuses a connection")
    eventually("a stopping container gets the line", 30, lambda: "last" in received())
    host.sh("docker rm -f sink")


def last_bytes(host: ContainerHost) -> None:
    """A receiver that reads late gets all that a service's last container has sent."""
    labels = "-l mesh.service=sick-tcp -l mesh.port=8080 --network shop_default"
    # The agent needs a port there, although the container has declared all ephemeral ones.
    labels += " -l mesh.ports=40000-40099 --sysctl 'net.ipv4.ip_local_port_range=40000 40099'"
    send = "nc -l -p 8080 -e head -c 400000 /dev/zero"
    host.sh(f"docker run -d --rm --name source {labels} box {send}")
    host.healthy("sick-tcp", 1)
    pid = host.sh("docker inspect -f '{{.State.Pid}}' shop-app-1")
    receive = f"nsenter -t {pid} -n socat -u TCP:{host.address_of('source')}:8080,rcvbuf=4096 -"
    size = host.sh(f"{receive} | (sleep 8; wc -c)")
    expect(size == "400000", f"{size} of 400000 bytes have arrived")
    host.healthy("sick-tcp", 0)
    # This much is still in the sender's own socket when Docker removes its interface.
    host.write("/srv/flood", FLOOD)
    labels = "-l mesh.service=sick-tcp -l mesh.port=8080 --network shop_default"
    host.sh(f"docker run -d --rm --name flood {labels} box sleep 9999")
    inside = f"nsenter -n -t {host.sh('docker inspect -f {{.State.Pid}} flood')}"
    host.sh(f"systemd-run -q {inside} python3 /srv/flood")
    host.healthy("sick-tcp", 1)
    receive = f"nsenter -t {pid} -n socat -T 40 -u TCP:{host.address_of('flood')}:8080 -"
    # The helper that routes those bytes is not the one that has attached the container.
    ended = "while [ ! -s /srv/flooded ]; do sleep 0.1; done; docker kill flood >/dev/null"
    ended += "; systemctl kill -s KILL mesh-containers; sleep 4"
    size = host.sh(f"{receive} | ({ended}; wc -c)")
    expect(size == host.sh("cat /srv/flooded"), f"only {size} bytes have arrived")
    host.healthy("sick-tcp", 0)


def restart_of_both(host: ContainerHost) -> None:
    """A call waits while neither the agent nor the helper runs."""
    call = "docker exec shop-app-1 timeout 60 wget -qO- " + host.address_of("shop-db-1")
    host.sh("systemctl stop mesh-agent")
    restart = "sleep 3; systemctl restart mesh-containers; systemctl start mesh-agent"
    said = host.attempt(f"({restart}) & {call}:5432/health; wait")
    expect(said == "ok", f"the call says {said!r}")
    # The network, and two sockets for each IP version.
    stored = "systemctl show --value -p NFileDescriptorStore mesh-containers"
    count = "docker ps -q -f label=mesh.service | wc -l"
    eventually("no more is stored", 60, lambda: int(host.sh(stored)) == 5 * int(host.sh(count)))


def udp_replies(host: ContainerHost) -> None:
    """A closed container gets the replies to its requests, and nothing unasked."""
    host.write("/srv/udp", UDP)
    client, server = (
        f"nsenter -n -t {host.sh(f'docker inspect -f {{{{.State.Pid}}}} {name}')} python3 /srv/udp"
        for name in ("shop-app-1", "outsider")
    )
    subnet = "docker network inspect -f '{{(index .IPAM.Config 0).Subnet}}' shop_default"
    for port, address, meanwhile in (
        (61000, ipaddress.ip_network(host.sh(subnet)).broadcast_address, "true"),
        (61002, host.address_of("outsider"), "systemctl restart mesh-containers"),
    ):
        serving = f"rm -f /run/udp-ready; {server} server '{meanwhile}' {port} &"
        ready = "until [ -e /run/udp-ready ]; do sleep 0.1; done"
        said = host.sh(f"{serving} {ready}; {client} client {address} {port}; wait")
        expect(said == "reply only", f"a request to {address} got {said!r}")
    # The host replies from the address of the container's bridge, not from the dialed one.
    address = host.sh("ip -4 -o address show docker0").split()[3].split("/")[0]
    inside = client.removesuffix(" python3 /srv/udp")
    host.sh(f"{inside} sysctl -w 'net.ipv4.ip_local_port_range=9000 60999'")
    host.sh(f"{inside} nft delete table inet mesh_container_udp")
    eventually("it is loaded again", 40, lambda: ">= 9000" in host.sh(f"{inside} nft list ruleset"))
    for role, port in (("server", 9004), ("echo", 8468)):
        serving = f"rm -f /run/udp-ready; python3 /srv/udp {role} true {port} &"
        said = host.sh(f"{serving} {ready}; {client} client {address} {port}; wait")
        expect(said == "reply only", f"a request from {port} to the host got {said!r}")


def udp_servers(host: ContainerHost) -> None:
    """A server's port stays closed although it sends, and refused multicast is reported."""
    labels = "-l mesh.service=job -l mesh.port=8080 -l mesh.ports=51821 -p 51820:51820/udp"
    host.sh(f"docker run -d --name tunnel --network shop_default {labels} box")
    host.reports("mesh.direct_ports=51820 (51820/udp for UDP alone)")
    host.write("/srv/servers", UDP_SERVERS)
    inside, outside = (
        f"nsenter -n -t {host.sh(f'docker inspect -f {{{{.State.Pid}}}} {name}')}"
        for name in ("tunnel", "outsider")
    )
    address, client = host.address_of("tunnel"), host.address_of("outsider")
    targets = f"{address}:51820 {address}:51821" + " 239.1.2.3:51821" * 4
    send = f"for to in {targets}; do echo x | {outside} socat -u - UDP-DATAGRAM:$to; done"
    ready = "until [ -e /run/udp-ready ]; do sleep 0.1; done"
    host.sh("rm -f /run/udp-ready")
    count = host.sh(f"({ready}; {send}) | {inside} python3 /srv/servers {client}")
    expect(count == "0", f"{count} closed ports have received a packet")
    host.reports(f"refuses {client}, which connects to its UDP port 51821")
    host.sh("docker rm -f tunnel")


def guests(host: ContainerHost) -> None:
    """A labeled container cannot take over the network of one that has not joined."""
    run = "docker run --rm --network container:outsider"
    refusal = host.attempt(f"{run} -l mesh.service=job box true")
    expect("move its mesh labels to that container" in refusal, f"the guest says {refusal!r}")
    host.sh(f"{run} box true")
    gets(host, "shop-app-1", "outsider:8080/health", "ok")


def kept_alive(host: ContainerHost) -> None:
    """A replica takes the requests on an open connection to a container that is being stopped."""
    for name in ("first", "second"):
        host.serve("docker", name, "sick-http", "--network shop_default")
    host.healthy("sick-http", 2)
    pid = host.sh("docker inspect -f '{{.State.Pid}}' shop-app-1")
    target = f"'{host.address_of('first')}:8080/health?[1-12]'"
    stop = "(sleep 0.3; docker stop first >/dev/null) &"
    got = host.sh(f"{stop} nsenter -t {pid} -n curl -sS --rate 20/s {target}; wait")
    expect(got.count("ok") == 12, f"requests failed: {got}")
    host.sh("docker rm -f first second")


def addresses(host: ContainerHost) -> None:
    """The application sees the caller's address, and is reached only at the dialed one."""

    def networks_of(name: str) -> dict:
        return json.loads(host.sh(f"docker inspect {name}"))[0]["NetworkSettings"]["Networks"]

    host.sh("docker network connect late shop-app-1")
    caller = networks_of("shop-app-1")
    page = "#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n%s' \"$REMOTE_ADDR\"\n"
    host.write("/srv/peer/cgi-bin/peer", page)
    host.sh("chmod +x /srv/peer/cgi-bin/peer")
    serve = "httpd -p 127.0.0.1:8081 -h /srv; exec httpd -f -p 8080 -h /srv"
    for service in ("sick-tcp", "sick-http"):
        labels = f"-l mesh.service={service} -l mesh.port=8080 -l mesh.ports=8081 -v /srv/peer:/srv"
        host.sh(f"docker run -d --name peer {labels} --network shop_default box sh -c '{serve}'")
        host.sh("docker network connect --ip6 fd00:5::8 late peer")
        own = f"[::ffff:{caller['shop_default']['IPAddress']}]"
        address = networks_of("peer")["shop_default"]["IPAddress"]
        gets(host, "shop-app-1", f"{address}:8080/cgi-bin/peer", own)
        own = f"[{caller['late']['GlobalIPv6Address']}]"
        gets(host, "shop-app-1", "http://[fd00:5::8]:8080/cgi-bin/peer", own)
        hidden = get(host, "shop-app-1", f"{address}:8081/cgi-bin/peer")
        expect("refused" in hidden, f"a listener on loopback is reached: {hidden}")
        host.sh("docker rm -f peer")
    host.sh("docker network disconnect late shop-app-1")


def managed_file(host: ContainerHost) -> None:
    host.sh("docker run -d --name plain --restart always box")
    host.write(DAEMON, '{ "storage-driver": "vfs" }\n')
    host.reports("daemon.json has lost the mesh's runtime")
    host.sh("systemctl restart docker; docker start plain; cd shop; docker-compose start")
    stack_works(host)
    host.reports("which was put back")
    host.sh("mesh agent containers install docker")
    eventually("the warning ends", 20, lambda: "daemon.json" not in host.attempt("mesh status"))


def shutdown(host: ContainerHost) -> None:
    for engine in ("docker", "podman"):
        host.start_engine(engine)
        host.sh(f"mesh agent containers install {engine}")
        script = LAST_CALL.replace("NAME", engine).replace("URL", url("ledger"))
        run = f'{engine} run --name last -l mesh.service=job -v /srv:/out box sh -c "{script}"'
        if engine == "docker":
            host.sh(run.replace("run", "run -d", 1))
        else:
            # Like a unit of Quadlet, it is ordered against nothing of the mesh.
            unit = f"[Service]\nExecStart={run}\nExecStop=podman stop last\nDelegate=yes\n"
            host.write(
                "/etc/systemd/system/last.service", unit.replace(" run", " run --cgroups=split")
            )
            host.sh("systemctl start last")
        call = f"{engine} exec last wget -qO- {url('ledger')}"
        eventually(f"{engine} calls", 20, lambda call=call: host.sh(call) == "job")
    host.lab.lab("stop", host.name)
    host.lab.lab("start", host.name)
    last = [host.attempt(f"cat /srv/{engine}") for engine in ("docker", "podman")]
    expect(last == ["job", "job"], f"the calls during the shutdown gave {last}")


def container_churn(fleet: Fleet) -> None:
    """After random changes and restarts, each labeled container is attached, and no other is."""
    seed = int(os.environ.get("MESH_TESTS_SEED", "1"))
    print(f"    MESH_TESTS_SEED={seed}", flush=True)
    choices = random.Random(seed)
    with container_hosts(fleet, "dock") as (host,):
        host.start_engine("docker")
        host.sh("mesh agent containers install docker")
        names = [f"{kind}-{number}" for kind in ("orders", "plain") for number in range(3)]
        host.serve("docker", "web", "web", "--restart always")
        host.sh("docker run -d --name outsider --restart always box")
        for name in names:
            host.sh(rebuild(name))
        for _ in range(2 if SHORT else 10):
            for _ in range(15):
                host.sh(choices.choice(changes(choices.choice(names))))
            all_are_where_they_belong(host, names)
        host.is_well()


def rebuild(name: str) -> str:
    labels = "-l mesh.service=orders -l mesh.port=8080" if name.startswith("orders") else ""
    image = f"docker import -m $$ -c 'CMD [\"/serve\"]' /srv/box.tar {name}"
    run = f"docker run -d --name {name} --restart unless-stopped {labels} {name}"
    return f"docker rm -f {name} || true; {image}; {run}"


def changes(name: str) -> list[str]:
    """Each leaves a container of that name, and must succeed as it would without the mesh."""
    resume = f"docker unpause {name} 2>/dev/null || true"
    return [
        f"{resume}; docker stop -t 1 {name}",
        f"{resume}; docker start {name}",
        f"{resume}; docker restart -t 1 {name}",
        f"docker pause {name} 2>/dev/null || true",
        f"docker rename {name} moved; docker rename moved {name}",
        f"{resume}; docker stop -t 1 {name}; docker rmi -f {name} || true; docker start {name}",
        rebuild(name),
        "systemctl reset-failed docker; systemctl restart docker",
        "systemctl restart mesh-containers",
        "systemctl kill -s KILL mesh-containers || true",
        "systemctl restart mesh-agent",
        "systemctl reload mesh-agent",
    ]


def all_are_where_they_belong(host: ContainerHost, names: list[str]) -> None:
    def having(status: str) -> list[str]:
        found = host.sh(f"docker ps -f status={status} --format '{{{{.Names}}}}'").split()
        return [name for name in names if name in found]

    running, paused = having("running"), having("paused")
    labeled = [name for name in running if name.startswith("orders")]
    frozen = [name for name in paused if name.startswith("orders")]
    host.healthy("orders", len(labeled), critical=len(frozen))
    listed = json.loads(host.sh("mesh agent containers list -o json"))
    attached = {one["name"] for one in listed if one["state"] == "attached"}
    expect(attached == {"web", *labeled, *frozen}, f"of {running}, attached are {attached}")
    for name in running:
        target = f"{host.address_of(name)}:8080"
        gets(host, "web", f"{target}/cgi-bin/hop", "web" if name in labeled else "")
        pid = host.sh(f"docker inspect -f '{{{{.State.Pid}}}}' {name}")
        tables = host.sh(f"nsenter -t {pid} -n nft list tables")
        expect(("mesh" in tables) == (name in labeled), f"{name} has the tables {tables!r}")
        if name not in labeled:
            gets(host, "outsider", f"{target}/health", "ok")
