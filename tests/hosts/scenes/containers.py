"""The containers of Docker and Podman as workloads."""

import json

from fleet import Fleet, eventually, expect

from scenes.container_host import ContainerHost, container_hosts, url


def docker(fleet: Fleet) -> None:
    """A label makes a Docker container a workload, through restarts of everything."""
    with container_hosts(fleet, "dock") as (host,):
        labeled_containers(host, "docker")


def podman(fleet: Fleet) -> None:
    """The same with Podman."""
    with container_hosts(fleet, "pod") as (host,):
        labeled_containers(host, "podman")
        pod_is_drained(host)
        network_is_reused(host)
        without_socket(host)


def without_socket(host: ContainerHost) -> None:
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "played", "annotations": {"mesh.service": "web"}},
        "spec": {"containers": [{"name": "box", "image": "localhost/box"}]},
    }
    host.write("/root/pod.yaml", json.dumps(pod))
    host.sh("""podman import -c 'ENTRYPOINT ["/bin/sleep", "9999"]' /srv/box.tar pause""")
    infra = '[engine]\ninfra_image = "localhost/pause"\n'
    host.write("/etc/containers/containers.conf.d/infra.conf", infra)
    said = host.attempt("podman kube play pod.yaml")
    expect("`podman kube play` is not supported" in said, said)
    host.sh("systemctl stop podman.socket podman.service")
    expect(host.sh("podman run --rm box /bin/echo has run") == "has run", "it does not start")
    said = host.attempt("podman run --rm -l mesh.service=job box /bin/echo has run")
    expect("podman.socket" in said and "has run" not in said, f"it starts unprotected: {said}")


def network_is_reused(host: ContainerHost) -> None:
    """A restart policy starts a container in its former network, where a guest may still run."""
    host.healthy("orders", 1)
    once = "sh -c 'rm -f /end; until [ -e /end ]; do sleep 1; done'"
    host.sh(f"podman run -d --name owner --restart always -l mesh.service=job box {once}")
    host.sh("podman run -d --name guest --network container:owner box sleep 9999")
    with host.under_load("podman", "orders"):
        host.attempt("podman exec owner touch /end")
        restarts = "podman inspect -f '{{.RestartCount}} {{.State.Status}}' owner"
        eventually("it restarts", 30, lambda: host.sh(restarts) == "1 running")
        call = f"podman exec owner timeout 10 wget -qO- {url('ledger')}"
        eventually("it calls", 20, lambda: host.sh(call) == "job")
    host.sh("podman rm -f -t 0 --depend owner; podman run -d --name other box sleep 9999")
    path = host.sh("podman inspect -f '{{.NetworkSettings.SandboxKey}}' other")
    for network in (f"ns:{path}", "container:other"):
        said = host.attempt(f"podman run --rm --network {network} -l mesh.service=job box true")
        expect("move its mesh labels to that container" in said, f"{network}: {said}")
    host.sh("podman rm -f -t 0 other")
    host.sh("ip netns add own; ip link add out type veth peer in netns own")
    host.sh("ip -n own link set lo up; ip -n own address add 10.92.0.2/24 dev in")
    host.sh("ip -n own link set in up; ip address add 10.92.0.1/24 dev out; ip link set out up")
    host.sh("podman run --rm --network ns:/run/netns/own -l mesh.service=job box true")
    tables = "ip netns exec own nft list tables"
    expect("mesh_container" in host.sh(tables), "the container was not attached")
    host.sh("systemctl restart mesh-containers")
    host.sh("podman run -d --name next --network ns:/run/netns/own box")
    eventually("the next one is open", 60, lambda: host.sh("curl -s 10.92.0.2:8080/health") == "ok")
    expect("mesh_container" in host.sh(tables), "it was closed until the table was removed")
    eventually("its rules are removed", 60, lambda: "mesh_container" not in host.sh(tables))
    expect("queue" not in host.sh("ip netns exec own nft list ruleset").lower(), "a rule is left")
    host.sh("podman rm -f -t 0 next")
    host.sh("ip netns delete own")


def pod_is_drained(host: ContainerHost) -> None:
    host.sh("mesh agent containers install podman --service web,orders,job")
    labels = "-l mesh.service=orders -l mesh.port=8080"
    create = "podman pod create --infra-image localhost/box --infra-command '/bin/sleep 9999'"
    host.sh(f"{create} --name plain; {create} --name shop {labels}")
    said = host.attempt(f"podman run --rm --pod plain {labels} box /bin/echo has run")
    expect("give its mesh labels to the pod" in said, said)
    first = host.attempt(f"podman run --rm --pod shop box wget -qO- {url('ledger')}")
    expect(first == "orders", f"the first container of a pod got {first!r}")
    apart = host.attempt("podman run --rm --pod shop --network podman box /bin/echo has run")
    expect("must share the pod's network" in apart, apart)
    host.sh("podman run -d --pod shop box")
    host.sh("podman pod create --name loose --infra=false")
    host.serve("podman", "orders-1", "orders", "--pod loose")
    host.healthy("orders", 2)
    with host.under_load("podman", "orders"):
        host.sh("podman pod stop -t 2 shop")


def labeled_containers(host: ContainerHost, engine: str) -> None:
    host.start_engine(engine)
    host.sh(f"{engine} network create shop")
    host.sh(f"{engine} run -d --name outsider --network shop box /serve 80")
    pid = f"{engine} inspect -f '{{{{.State.Pid}}}}' outsider"
    before, files = host.sh(pid), host.files()
    offer = f"mesh agent containers install {engine}"
    expect(offer in host.attempt("mesh setup"), "setup does not offer the engine")
    expect(offer in host.attempt("mesh doctor agent"), "doctor does not offer the engine")
    command = f"{offer} --service web,orders,cart,job -o json"
    changes = [json.loads(host.sh(command))["changed"] for _ in range(2)]
    expect(changes == [True, False], f"changes: {changes}")
    expect(host.sh(pid) == before, "installing has restarted a container")

    calls_have_identities(host, engine)
    claims_are_checked(host, engine)
    restarts_lose_nothing(host, engine)

    refused = host.attempt(f"mesh agent containers uninstall {engine}")
    expect("would lose the mesh" in refused, refused)
    host.sh(f"{engine} rm -f web cart orders-1 orders-2")
    eventually("uninstalling", 10, lambda: host.sh(f"mesh agent containers uninstall {engine}"))
    left = set(host.files().splitlines()) ^ set(files.splitlines())
    expect(not left, f"uninstalling has left {left}")
    host.sh(f"{engine} run --rm box true")
    host.is_well()


def calls_have_identities(host: ContainerHost, engine: str) -> None:
    job = host.attempt(f"{engine} run --rm -l mesh.service=job box wget -qO- {url('ledger')}")
    expect(job == "job", f"the first instruction of a job got {job!r}")
    for name in ("web", "cart", "orders-1", "orders-2"):
        host.serve(engine, name, name.split("-")[0], "--network shop --restart always")
    host.reaches("web/orders/ledger", "ledger web orders")
    host.reaches("orders", "web", caller="web")
    host.healthy("cart", 1)
    expect("403" in host.call("cart/orders"), "cart may call orders")

    host.healthy("orders", 2)
    for name in ("orders-1", host.address_of("orders-1", engine)):
        for neighbor, want in {"web": "web", "cart": "403", "outsider": "refused"}.items():
            if neighbor != "outsider" or name == "orders-1":
                call = f"{engine} exec {neighbor} wget -qO- {name}:8080/cgi-bin/hop"
                eventually(f"`{call}` says {want}", 10, lambda c=call, w=want: w in host.attempt(c))
    outside = host.attempt(f"{engine} exec outsider wget -qO- {url('orders')}")
    expect("refused" in outside, f"a container outside the mesh reaches {outside!r}")
    other = host.attempt(f"{engine} exec web wget -qO- outsider/health")
    expect(other == "ok", f"the engine's own names are lost: {other}")
    host.is_well()


def claims_are_checked(host: ContainerHost, engine: str) -> None:
    host.sh(f"{engine} import -c 'LABEL mesh.service=web' /srv/box.tar claiming")
    for options, reason in {
        "-l mesh.service=ledger box": "does not let it claim the service ledger",
        "-l mesh.service=web -l mesh.prot=80 box": "mesh.prot is unknown",
        "-l mesh.service=cart --network container:web box": "shares the network",
        "claiming": "its image has the label mesh.service",
    }.items():
        said = host.attempt(f"{engine} run --rm {options} /bin/echo has run")
        expect(reason in said and "has run" not in said, f"{options}: {said}")


def restarts_lose_nothing(host: ContainerHost, engine: str) -> None:
    host.healthy("orders", 2)
    with host.under_load(engine, "orders"):
        for name in ("orders-1", "orders-2"):
            host.sh(f"{engine} restart {name}")
            host.healthy("orders", 2)
        host.sh("systemctl restart mesh-containers; systemctl reload mesh-agent")
    host.sh(f"{engine} pause orders-1")
    host.healthy("orders", 1, critical=1)
    host.sh(f"{engine} unpause orders-1")
    # In another order, the containers get each other's addresses.
    host.sh(f"{engine} stop web cart; {engine} start cart; {engine} start web")
    if engine == "docker":
        host.sh("systemctl restart docker")
    host.reaches("web/orders/ledger", "ledger web orders")
    host.healthy("cart", 1)
    expect("403" in host.call("cart/orders"), "cart may call orders after a restart")
    host.is_well()
