"""Pods and allocations as workloads, on a real kubelet and a real Nomad client."""

import json
import re

from fleet import ROOT, Fleet, eventually, expect

from scenes.container_host import ContainerHost, conda, container_hosts, url

# The kubelet would otherwise set these for the whole machine.
SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1000000,
    "kernel/keys/root_maxbytes": 25000000,
}
CONTAINERD = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:latest"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
containerd.snapshotter = "native"
cni = { bin_dir = "/usr/lib/cni", conf_dir = "/etc/cni/net.d" }
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "authentication": {"webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "oomScoreAdj": 0,
    "failSwapOn": False,
    "localStorageCapacityIsolation": False,
    "makeIPTablesUtilChains": False,
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {},
    "featureGates": {"KubeletInUserNamespace": True},
}
IPAM = {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
NETWORK = {
    "cniVersion": "1.0.0",
    "name": "pods",
    "plugins": [{"type": "bridge", "bridge": "cni0", "isGateway": True, "ipam": IPAM}],
}
CONFLIST = "/etc/cni/net.d/10-pods.conflist"
CONTROL_PLANE = """
mkdir -p /etc/kube; cd /etc/kube
openssl req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.pem -subj /CN=ca 2>/dev/null
openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out pem -subj /CN=api -CA ca.pem \
    -CAkey ca.key -addext subjectAltName=DNS:kube -addext basicConstraints=CA:false 2>/dev/null
echo admin,admin,1,system:masters >tokens
systemd-run -q --unit=etcd etcd --data-dir /var/lib/etcd
systemd-run -q --unit=kube-apiserver --working-directory=/etc/kube kube-apiserver \
    --etcd-servers=http://127.0.0.1:2379 --bind-address=0.0.0.0 --advertise-address=10.77.0.2 \
    --tls-cert-file=pem --tls-private-key-file=key --token-auth-file=tokens \
    --authorization-mode=RBAC --service-account-issuer=https://127.0.0.1 \
    --service-account-key-file=pem --service-account-signing-key-file=key \
    --service-cluster-ip-range=198.51.100.0/24 --endpoint-reconciler-type=none \
    --disable-admission-plugins=ServiceAccount
"""
CLIENT = """
kubectl config set-cluster c --server=https://kube:6443 --certificate-authority=/etc/kube/ca.pem
kubectl config set-credentials admin --token=admin
kubectl config set-context c --cluster=c --user=admin; kubectl config use-context c
"""
# The lab has no cgroup controllers, so pods get their cgroups next to that of containerd.
USE_PODS_SLICE = """
systemctl stop containerd
systemd-run -q --unit=runtime --slice=kubepods.slice -p Type=notify -p Delegate=yes containerd
"""
SOURCE = """
kubectl create token mesh >/etc/mesh/kube.token
cat >>/etc/mesh/agent.toml <<'END'
[source.cluster]
type = "kubernetes"
url = "https://kube:6443"
token_file = "/etc/mesh/kube.token"
ca = "/etc/kube/ca.pem"
END
systemctl reload mesh-agent
"""
NOMAD = """
data_dir = "/var/lib/nomad"
bind_addr = "127.0.0.1"
disable_update_check = true
advertise { http = "127.0.0.1", rpc = "127.0.0.1", serf = "127.0.0.1" }
server { enabled = true, bootstrap_expect = 1 }
consul { auto_advertise = false, server_auto_join = false, client_auto_join = false }
client {
  enabled = true
  cni_path = "/usr/lib/cni"
  cpu_total_compute = 4000
  options {
    "fingerprint.allowlist" = "arch,cpu,host,memory,network,nomad,signal,storage,cni,plugins_cni"
    "driver.allowlist" = "raw_exec"
  }
}
plugin "raw_exec" { config { enabled = true } }
"""
JOB = """
job "NAME" {
  group "g" {
    NETWORK
    reschedule {
      attempts = 0
      unlimited = false
    }
    task "t" {
      driver = "raw_exec"
      config {
        command = "/bin/sh"
        args = ["local/run"]
      }
      template {
        destination = "local/run"
        data = <<END
curl -sS URL >/tmp/first 2>&1
{{ range service "ledger" }}
curl -sS {{ .Address }}:{{ .Port }}/cgi-bin/hop >/tmp/listed 2>&1
{{ end }}
exec busybox httpd -f -p 8080 -h /srv/box/www
END
      }
    }
  }
}
"""


def from_manual(page: str, language: str) -> str:
    text = (ROOT / "docs/how-to" / page).read_text()
    return re.search(rf"```{language}\n(.*?)```", text, re.DOTALL)[1]


def link(host: ContainerHost, package: str, version: str, *programs: str) -> None:
    for program in programs:
        host.sh(f"ln -s {conda(package, version)}/bin/{program} /usr/local/bin")


def kubernetes(fleet: Fleet) -> None:
    """A request passes from a pod to a Compose container to a unit, each with its own identity."""
    with container_hosts(fleet, "dock", "kube") as (dock, kube):
        start_compose_example(dock)
        start_node(kube, NETWORK, kube)
        kube.sh(from_manual("kubernetes.md", "sh") + SOURCE)
        files = kube.files()
        kube.sh("mesh agent containers install kubernetes --source cluster --service pod")
        claim = {"mesh.service": "pod", "mesh.port": "8080"}
        start_pod(kube, "one", claim)
        start_pod(kube, "plain", {})
        kube.sh("kubectl wait --for=condition=Ready --timeout=120s pod/one pod/plain")
        first = kube.sh("cat /var/log/pods/default_one_*/first/0.log")
        expect(first.endswith(" pod orders"), f"the init container's call gave {first!r}")
        dock.reaches("pod/orders/ledger", "ledger pod orders")

        address = kube.sh("kubectl get pod one -o jsonpath='{.status.podIP}'")
        direct = in_pod(kube, "plain", f"wget -qO- {address}:8080/health")
        expect("refused" in direct, f"another pod reaches it directly: {direct}")
        dock.reports("in no known cgroup")
        kube.sh(USE_PODS_SLICE)
        dock.is_well()
        start_pod(kube, "on-host", {"mesh.example.com/role": "ingress"}, hostNetwork=True)
        kube.sh("kubectl wait --for=jsonpath='{.status.phase}'=Running --timeout=60s pod/on-host")
        direct = in_pod(kube, "on-host", f"wget -qO- {address}:8080/health")
        expect("refused" in direct, f"a pod on the host's network reaches it directly: {direct}")
        kube.sh("kubectl delete pod on-host --force")
        start_pod(kube, "greedy", {"mesh.service": "ledger"})
        reason = "does not let it claim the service ledger"
        eventually("the reason", 30, lambda: reason in kube.sh("kubectl describe pod greedy"))
        kube.sh("kubectl delete pod greedy --force")

        in_pod(kube, "one", "rm /www/health")
        eventually("an unready pod gets no calls", 30, lambda: "503" in dock.call("pod"))
        kube.sh("systemctl kill -s STOP mesh-containers")
        kube.write(CONFLIST, json.dumps(NETWORK))
        start_pod(kube, "two", claim)
        eventually("its address", 60, lambda: kube.sh("grep -l '\"two\"' /var/lib/cni/results/*"))
        kube.sh("systemctl kill -s CONT mesh-containers")
        eventually("the plugin is back", 10, lambda: "mesh-cni" in kube.sh(f"cat {CONFLIST}"))
        dock.reports("pod default/two was attached only after it had started")
        plugin_follows_the_specification(kube)
        kube.sh("kubectl delete pod one")
        dock.reaches("pod/orders", "ledger pod")
        dock.is_well()
        start_pod(kube, "outside", claim, hostNetwork=True)
        dock.reports("pod default/outside runs outside the mesh")

        kube.sh("kubectl delete pod two outside")
        eventually("uninstall", 10, lambda: kube.sh("mesh agent containers uninstall kubernetes"))
        expect(kube.files() == files, "uninstalling has left files or tables")
        expect(json.loads(kube.sh(f"cat {CONFLIST}")) == NETWORK, "the network has changed")


def plugin_follows_the_specification(host: ContainerHost) -> None:
    listed = host.sh("cat $(grep -l '\"two\"' /run/mesh-containers/*)")
    pod = json.loads(listed)["listed"]["container"]
    annotations = {"io.kubernetes.cri.pod-annotations": {"mesh.service": "pod"}}
    good = json.dumps({"cniVersion": "1.0.0", "runtimeConfig": annotations})
    arguments = "K8S_POD_NAMESPACE=default;K8S_POD_NAME=two;K8S_POD_UID=1"
    for command, container, config, want in (
        ("CHECK", pod["id"], good, None),
        ("CHECK", "other_pod.1", good, 100),
        ("DEL", "other_pod.1", good, None),
        ("DEL", "../a", good, 4),
        ("MOVE", "a", good, 4),
        ("ADD", "a", "{", 6),
        ("ADD", "a", good.replace("1.0.0", "9.9.9"), 1),
    ):
        variables = f"CNI_COMMAND={command} CNI_CONTAINERID={container} CNI_ARGS='{arguments}'"
        plugin = f"{variables} CNI_NETNS={pod['network']} /usr/lib/cni/mesh-cni"
        said = host.attempt(f"echo '{config}' | {plugin}")
        expect(json.loads(said or "{}").get("code") == want, f"{command} {container}: {said}")


def start_compose_example(host: ContainerHost) -> None:
    host.start_engine("docker")
    link(host, "docker-compose", "5.5.1", "docker-compose")
    host.write("/root/shop/compose.yaml", from_manual("containers.md", "yaml"))
    host.sh("docker tag box shop-web; docker tag box shop-orders")
    host.sh(from_manual("containers.md", "sh") + "cd shop; docker-compose up -d")
    host.healthy("orders", 2)
    host.reaches("web/orders/ledger", "ledger web orders")


def start_node(host: ContainerHost, network: dict, control: ContainerHost) -> None:
    """The `control` host, which is called kube, comes first."""
    link(host, "etcd", "3.4.16", "etcd")
    link(host, "kubernetes-server", "1.34.3", "kube-apiserver", "kubelet")
    link(host, "kubernetes-client", "1.34.3", "kubectl")
    host.write("/etc/containerd/config.toml", CONTAINERD)
    host.write("/etc/kube/kubelet.json", json.dumps(KUBELET))
    host.write(CONFLIST, json.dumps(network))
    host.start_engine("docker")
    host.sh("""docker import -c 'CMD ["/bin/sleep", "999999"]' /srv/box.tar pause""")
    host.sh("docker save box pause >box.oci; systemctl disable --now docker docker.socket")
    host.sh("ctr -n k8s.io images import --snapshotter native box.oci; iptables -P FORWARD ACCEPT")
    if host is control:
        host.sh(CONTROL_PLANE)
    else:
        host.write("/etc/kube/ca.pem", control.sh("cat /etc/kube/ca.pem"))
    host.sh(CLIENT)
    eventually("the API server", 40, lambda: host.sh("kubectl get --raw /readyz") == "ok")
    for index, (name, value) in enumerate(SYSCTLS.items()):
        host.sh(f"echo {value} >/run/s{index}; mount --bind /run/s{index} /proc/sys/{name}")
    options = "--config=/etc/kube/kubelet.json --kubeconfig=/root/.kube/config"
    host.sh(f"ln -s null /dev/kmsg; systemd-run -q --unit=kubelet kubelet {options}")
    eventually("the node", 60, lambda: " Ready" in host.sh(f"kubectl get node {host.name}"))


def start_pod(host: ContainerHost, name: str, annotations: dict, **settings: object) -> None:
    box = {"image": "box", "imagePullPolicy": "Never"}
    probe = {"httpGet": {"path": "/health", "port": 8080}, "periodSeconds": 1}
    first = {"name": "first", "command": ["sh", "-c", f"wget -qO- {url('orders/ledger')}; echo"]}
    spec = {
        "nodeName": host.name,
        "dnsPolicy": "None",
        "dnsConfig": {"nameservers": ["10.244.0.1"], "searches": ["svc.cluster.local"]},
        "initContainers": [box | first] if annotations and not settings else [],
        "containers": [box | {"name": name, "readinessProbe": probe}],
    }
    metadata = {"name": name, "annotations": annotations}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec | settings}
    host.write("/root/pod.json", json.dumps(pod))
    host.sh("kubectl create -f pod.json")


def in_pod(host: ContainerHost, name: str, command: str) -> str:
    label = f'labels.\\"io.kubernetes.container.name\\"=={name}'
    tasks = host.sh("ctr -n k8s.io task list | grep RUNNING")
    found = host.sh(f"ctr -n k8s.io containers list -q {label}").split()
    container = next(one for one in found if one in tasks)
    return host.attempt(f"ctr -n k8s.io task exec --exec-id test {container} {command}")


def nomad(fleet: Fleet) -> None:
    """An allocation calls by name and by the address in a template, and is called by name."""
    with container_hosts(fleet, "nomad") as (host,):
        link(host, "nomad", "1.11.3", "nomad")
        host.enable_consul_api()
        host.write("/etc/nomad.hcl", NOMAD)
        host.write("/root/read.toml", "[consul]\ncatalog = ['nomad']\n")
        host.sh("mesh apply read.toml; mesh service add nomad --unit nomad.service")
        unit = "[Service]\nExecStart=nomad agent -config /etc/nomad.hcl\nKillMode=process\n"
        host.write("/etc/systemd/system/nomad.service", unit)
        host.sh("systemctl start nomad")
        eventually("the client", 60, lambda: " ready" in host.sh("nomad node status"))
        files = host.files()
        host.sh(from_manual("nomad.md", "sh").replace("shop-*", "alloc"))
        eventually("the client is back", 60, lambda: " ready" in host.sh("nomad node status"))
        for name in ("alloc", "ledger"):
            network = from_manual("nomad.md", "hcl").replace("shop-web", name)
            job = JOB.replace("NAME", name).replace("NETWORK", network)
            host.write(f"/root/{name}.hcl", job.replace("URL", url("ledger")))
            host.sh(f"nomad job run -detach {name}.hcl")
        host.reaches("alloc/ledger", "ledger alloc")
        calls = [host.sh(f"cat /tmp/{name}") for name in ("first", "listed")]
        expect(calls == ["alloc", "alloc"], f"its first calls gave {calls}")
        status = "nomad alloc status $(nomad job allocs -t '{{(index . 0).ID}}' ledger)"
        eventually("the reason", 60, lambda: "does not let it claim" in host.sh(status))
        host.is_well()
        host.sh("nomad job stop -purge alloc ledger")
        eventually("uninstall", 20, lambda: host.sh("mesh agent containers uninstall nomad"))
        left = set(host.files().splitlines()) ^ set(files.splitlines())
        expect(not left, f"uninstalling has left {left}")
