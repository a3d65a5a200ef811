"""Two Deployments behind ClusterIP Services, on two nodes whose network plugin routes."""

import json

from fleet import Fleet, eventually, expect

from scenes.container_host import ContainerHost, container_hosts, traefik_files
from scenes.orchestrators import (
    SOURCE,
    USE_PODS_SLICE,
    from_manual,
    in_pod,
    link,
    start_node,
    start_pod,
)

FRONT, API = "198.51.100.10", "198.51.100.11"
POLICY = """
[service.front]
protocol = "http"
[service.api]
protocol = "http"
[[allow.api]]
from = ["front", "ingress"]
"""
KUBECONFIG = "--kubeconfig=/root/.kube/config"
CONTROLLERS = f"""
systemd-run -q --unit=controllers kube-controller-manager {KUBECONFIG} --secure-port=0 \
    --leader-elect=false --controllers=deployment,replicaset,endpointslice
"""
# The conntrack settings are the whole machine's. A router lowers the TTL, as Cilium does.
ROUTING = f"""
sysctl -qw net.ipv4.ip_forward=1
systemd-run -q --unit=kube-proxy kube-proxy {KUBECONFIG} --proxy-mode=nftables --oom-score-adj=0 \
    --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 \
    --conntrack-tcp-timeout-close-wait=0 --cluster-cidr=10.244.0.0/16
nft add table ip hop
nft add chain ip hop out '{{ type filter hook postrouting priority 1000; }}'
nft add rule ip hop out ip daddr 10.244.0.0/16 ip ttl set 60
"""


def cluster_ips(fleet: Fleet) -> None:
    """Annotations alone put calls to ClusterIPs and pod addresses on the mesh, under load."""
    with container_hosts(fleet, "kube", "node") as (kube, node):
        start_cluster(kube, node)
        kube.write("/root/policy.toml", kube.sh("cat policy.toml") + POLICY)
        kube.sh("mesh apply policy.toml")
        deploy(kube, "api", node, API, is_annotated=False)
        deploy(kube, "front", kube, FRONT, is_annotated=True)

        def passed() -> int:
            return load(kube).count("ok")

        eventually("front calls api without the mesh", 60, passed)
        first = len(load(kube))
        deploy(kube, "api", node, API, is_annotated=True)
        ask = f"wget -qO- {API}/cgi-bin/hop"
        eventually("front calls api as front", 30, lambda: in_pod(kube, "front", ask) == "front")
        kube.sh("systemctl restart mesh-containers; systemctl reload mesh-agent")
        kube.sh("kubectl rollout restart deploy/api; kubectl rollout status deploy/api", 200)
        ending = "kubectl get pods -o jsonpath='{..deletionTimestamp}'"
        eventually("the old pods have ended", 120, lambda: not kube.sh(ending))
        before = passed()
        eventually("the load goes on", 20, lambda: passed() > before + 20)
        failed = [line for line in load(kube)[first:] if line != "ok"]
        expect(not failed, f"{len(failed)} calls failed: {failed[:5]}")

        pods = "kubectl get endpointslice -l kubernetes.io/service-name=api -o json"
        for endpoint in json.loads(kube.sh(pods))["items"][0]["endpoints"]:
            if endpoint["conditions"]["ready"]:
                direct = f"wget -qO- {endpoint['addresses'][0]}:8080/cgi-bin/hop"
                expect(in_pod(kube, "front", direct) == "front", "a pod's address fails")
        denied = in_pod(node, "api", f"wget -qO- {FRONT}/health")
        expect("403" in denied, f"api may call front without a rule: {denied}")
        ingress_controller(kube)
        kube.is_well()
        start_pod(kube, "plain", {})
        kube.sh("kubectl wait --for=condition=Ready --timeout=120s pod/plain")
        for _ in range(3):
            said = in_pod(kube, "plain", f"wget -qO- {FRONT}/health")
            expect("refused" in said, f"a pod outside the mesh reaches front: {said}")
        kube.reports("of front refuses 10.244.0.")

        given, used = (
            node.sh(f"cat {path}")
            for path in ("/etc/mesh/kube.token", "/var/lib/mesh-agent/kubernetes-token")
        )
        expect(given != used, "the node has not renewed its token")


def ingress_controller(kube: ContainerHost) -> None:
    """Traefik serves an Ingress, and calls the pods on the other node through the mesh."""
    grant = "/etc/mesh/containers.d/kubernetes.toml"
    kube.write(grant, f'allow_plaintext = ["ingress"]\n{kube.sh(f"cat {grant}")}\n')
    kube.sh("kubectl create ingress api --rule='/*=api:80'")
    mounts = list(enumerate((traefik_files() | {"/ca": "/etc/kube/ca.pem"}).items()))
    provider = "--providers.kubernetesingress"
    command = ["/traefik", "--entrypoints.web.address=:80", "--global.checknewversion=false"]
    command += [f"{provider}.endpoint=https://kube:6443", f"{provider}.token=admin"]
    container = {
        "name": "ingress",
        "image": "box",
        "imagePullPolicy": "Never",
        "command": [*command, f"{provider}.certauthfilepath=/ca"],
        # The lab's pods have no service accounts.
        "env": [{"name": "KUBERNETES_SERVICE_HOST", "value": ""}],
        "volumeMounts": [{"name": f"v{at}", "mountPath": to} for at, (to, _) in mounts],
    }
    start_pod(
        kube,
        "ingress",
        {"mesh.service": "ingress", "mesh.direct_ports": "80"},
        containers=[container],
        volumes=[{"name": f"v{at}", "hostPath": {"path": path}} for at, (_, path) in mounts],
        hostAliases=[{"ip": kube.sh("hostname -I").split()[0], "hostnames": ["kube"]}],
    )
    kube.sh("kubectl wait --for=condition=Ready --timeout=120s pod/ingress")
    address = kube.sh("kubectl get pod ingress -o jsonpath='{.status.podIP}'")
    ask = f"curl -s -m 10 {address}/cgi-bin/hop"
    eventually("the controller calls as ingress", 30, lambda: kube.sh(ask) == "ingress")
    expect({kube.sh(ask) for _ in range(10)} == {"ingress"}, "a pod is unreachable")


def start_cluster(kube: ContainerHost, node: ContainerHost) -> None:
    hosts = [kube, node]
    for number, host in enumerate(hosts):
        ipam = {"type": "host-local", "subnet": f"10.244.{number}.0/24"}
        plugin = {"type": "ptp", "ipam": ipam | {"routes": [{"dst": "0.0.0.0/0"}]}}
        start_node(host, {"cniVersion": "1.0.0", "name": "pods", "plugins": [plugin]}, kube)
        link(host, "kubernetes-server", "1.34.3", "kube-proxy", "kube-controller-manager")
        peer = host.sh(f"getent ahostsv4 {hosts[1 - number].name}").split()[0]
        host.sh(f"ip route add 10.244.{1 - number}.0/24 via {peer}{ROUTING}{USE_PODS_SLICE}")
    kube.sh(CONTROLLERS + from_manual("kubernetes.md", "sh"))
    for host in hosts:
        host.sh(SOURCE + "mesh agent containers install kubernetes --source cluster")


def deploy(
    kube: ContainerHost, name: str, node: ContainerHost, address: str, is_annotated: bool
) -> None:
    box = {"image": "box", "imagePullPolicy": "Never"}
    server = box | {
        "name": name,
        "ports": [{"name": "http", "containerPort": 8080}],
        "readinessProbe": {"httpGet": {"path": "/health", "port": 8080}, "periodSeconds": 1},
        "lifecycle": {"preStop": {"sleep": {"seconds": 5}}},
    }
    client = box | {"name": "load", "command": ["/load", f"{API}:80"]}
    labels, claim = {"app": name}, {"mesh.service": name, "mesh.port": "8080"}
    template = {
        "metadata": {"labels": labels, "annotations": claim if is_annotated else {}},
        "spec": {
            "nodeName": node.name,
            "dnsPolicy": "Default",
            "containers": [server, client] if name == "front" else [server],
        },
    }
    replicas = 1 if name == "front" else 2
    deployment = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
    ports = [{"port": 80, "targetPort": "http"}]
    service = {"clusterIP": address, "selector": labels, "ports": ports}
    items = [
        {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
        for version, kind, spec in (
            ("apps/v1", "Deployment", deployment),
            ("v1", "Service", service),
        )
    ]
    kube.write("/root/app.json", json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
    kube.sh(f"kubectl apply -f app.json; kubectl rollout status deploy/{name}", 200)


def load(kube: ContainerHost) -> list[str]:
    lines = kube.sh("cat /var/log/pods/default_front-*/load/0.log").splitlines()
    return [line.split(" ", 3)[3] for line in lines]
