//! Derives where the addresses of pods and of ClusterIP Services lead, as kube-proxy does. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use mesh_core::catalog::ContainerPlatform;
use serde_json::Value;

use super::pods::{claimed, is_ready, strings};
use super::watch::{Resource, text};
use crate::containers::claim::{Claim, instance_stem};
use crate::containers::neighbors::{ADDRESSES_MAX, Backend, Backends, NeighborTable};
use crate::containers::protocol::Container;

/// A pod on any node that has an address.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::containers) struct ClusterPod {
    namespace: String,
    node: String,
    labels: BTreeMap<String, String>,
    addresses: Vec<IpAddr>,
    named_ports: BTreeMap<String, u16>,
    is_ready: bool,
    is_deleted: bool,
    /// What it asks for, and how the name of its instance begins.
    claim: Option<Box<(Claim, String)>>,
}

/// A Service that has a ClusterIP and selects pods.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::containers) struct ClusterService {
    namespace: String,
    selector: BTreeMap<String, String>,
    addresses: Vec<IpAddr>,
    /// Each TCP port, with the number or name of its target.
    ports: Vec<(u16, Value)>,
    has_affinity: bool,
    is_node_local: bool,
    ignores_readiness: bool,
}

impl Resource for ClusterPod {
    const PLURAL: &'static str = "pods";

    fn describe(pod: &Value) -> Option<Self> {
        let (metadata, spec, status) = (&pod["metadata"], &pod["spec"], &pod["status"]);
        let addresses = Vec::from_iter(items(&status["podIPs"]).filter_map(|it| ip(&it["ip"])));
        if addresses.is_empty() || status["phase"] == "Succeeded" || status["phase"] == "Failed" {
            return None;
        }
        let containers = items(&spec["containers"]).chain(items(&spec["initContainers"]));
        let ports = containers.flat_map(|container| tcp_ports(&container["ports"]));
        let named =
            |it: &Value| Some((it["name"].as_str()?.to_owned(), port(&it["containerPort"])?));
        Some(Self {
            namespace: text(&metadata["namespace"]),
            node: text(&spec["nodeName"]),
            labels: strings(&metadata["labels"]).collect(),
            addresses,
            named_ports: ports.filter_map(named).collect(),
            is_ready: is_ready(pod),
            is_deleted: !metadata["deletionTimestamp"].is_null(),
            claim: claim_of(pod).map(Box::new),
        })
    }
}

fn claim_of(pod: &Value) -> Option<(Claim, String)> {
    let (name, labels) = (text(&pod["metadata"]["name"]), claimed(pod));
    if labels.is_empty() || pod["spec"]["hostNetwork"] == true {
        return None;
    }
    let container = Container::new(ContainerPlatform::Kubernetes, "0".to_owned(), name, labels);
    Some((Claim::of(&container, false).ok()?, instance_stem(&container)))
}

impl Resource for ClusterService {
    const PLURAL: &'static str = "services";

    fn describe(service: &Value) -> Option<Self> {
        let spec = &service["spec"];
        let target = |it: &Value| Some((port(&it["port"])?, it["targetPort"].clone()));
        let described = Self {
            namespace: text(&service["metadata"]["namespace"]),
            selector: strings(&spec["selector"]).collect(),
            addresses: items(&spec["clusterIPs"]).filter_map(ip).collect(),
            ports: tcp_ports(&spec["ports"]).filter_map(target).collect(),
            has_affinity: spec["sessionAffinity"] == "ClientIP",
            is_node_local: spec["internalTrafficPolicy"] == "Local",
            ignores_readiness: spec["publishNotReadyAddresses"] == true,
        };
        (!described.selector.is_empty() && !described.addresses.is_empty()).then_some(described)
    }
}

impl ClusterPod {
    fn backend(&self, address: SocketAddr) -> Backend {
        match self.claim.as_deref() {
            Some((claim, stem)) => Backend::of(address, claim, stem),
            None => Backend { address, member: None },
        }
    }
}

impl ClusterService {
    /// Returns where `address` leads, if the mesh carries calls to one of the `selected` pods. That
    /// pod need not be ready, so that callers are redirected before kube-proxy sends them there.
    fn backends(
        &self, address: IpAddr, target: &Value, selected: &[&ClusterPod],
    ) -> Option<Backends> {
        let all = Vec::from_iter(selected.iter().filter_map(|pod| {
            let port = port(target).or_else(|| pod.named_ports.get(target.as_str()?).copied())?;
            let own = pod.addresses.iter().find(|own| own.is_ipv4() == address.is_ipv4())?;
            Some((pod, pod.backend((*own, port).into())))
        }));
        all.iter().find(|(_, backend)| backend.member.is_some())?;
        let serving = |is_deleted: bool| {
            let ready = all.iter().filter(|(pod, _)| pod.is_ready || self.ignores_readiness);
            let found = ready.filter(|(pod, _)| pod.is_deleted == is_deleted);
            Some(Vec::from_iter(found.map(|(_, it)| it.clone()))).filter(|all| !all.is_empty())
        };
        Some(Backends {
            all: serving(false).or_else(|| serving(true))?,
            has_affinity: self.has_affinity,
        })
    }
}

/// Returns the addresses that lead into the mesh for callers on `node`. Stops just above the limit.
pub(in crate::containers) fn table<'a>(
    services: impl Iterator<Item = &'a ClusterService>, pods: impl Iterator<Item = &'a ClusterPod>,
    node: &str,
) -> NeighborTable {
    // A new pod may have the address of one that is being deleted, and then comes last.
    let mut pods = Vec::from_iter(pods);
    pods.sort_by_key(|pod| !pod.is_deleted);
    let mut by_label = BTreeMap::<_, Vec<&ClusterPod>>::new();
    for pod in &pods {
        for label in &pod.labels {
            by_label.entry((&pod.namespace, label)).or_default().push(pod);
        }
    }
    let mut table = NeighborTable::new();
    for service in services {
        let having = |label| by_label.get(&(&service.namespace, label)).map_or(&[][..], |it| it);
        let fewest = service.selector.iter().map(having).min_by_key(|pods| pods.len());
        let selected = Vec::from_iter(fewest.into_iter().flatten().copied().filter(|pod| {
            service.selector.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
                && (!service.is_node_local || pod.node == node)
        }));
        for address in &service.addresses {
            table.extend(service.ports.iter().filter_map(|(port, target)| {
                Some(((*address, *port).into(), service.backends(*address, target, &selected)?))
            }));
        }
    }
    for pod in pods {
        let Some((claim, _)) = pod.claim.as_deref().filter(|_| table.len() <= ADDRESSES_MAX) else {
            continue;
        };
        table.extend(claim.carried(&pod.addresses).map(|at| (at, pod.backend(at).into())));
    }
    table
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn tcp_ports(list: &Value) -> impl Iterator<Item = &Value> {
    items(list).filter(|port| port["protocol"].is_null() || port["protocol"] == "TCP")
}

fn ip(value: &Value) -> Option<IpAddr> {
    value.as_str()?.parse().ok()
}

fn port(value: &Value) -> Option<u16> {
    u16::try_from(value.as_u64()?).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use serde_json::json;

    use super::*;

    /// Describes the pod at 10.0.0.`number` by `words`.
    fn pod(number: usize, words: &str) -> ClusterPod {
        let has = |word: &str| words.split(' ').any(|it| it == word);
        let mut annotations = json!({ "mesh.service": "web", "mesh.port": "8080" });
        if has("open") {
            annotations["mesh.plaintext"] = "permissive".into();
        }
        let pod = json!({
            "metadata": {
                "name": format!("web-{number}"),
                "namespace": if has("elsewhere") { "hr" } else { "shop" },
                "labels": { "app": "web", "tier": if has("other") { "b" } else { "a" } },
                "annotations": if has("plain") { json!({}) } else { annotations },
                "deletionTimestamp": has("deleted").then_some("now"),
            },
            "spec": {
                "nodeName": if has("far") { "n2" } else { "n1" },
                "containers": [{ "ports": [{ "name": "http", "containerPort": 8080 }] }],
            },
            "status": {
                "podIPs": [{ "ip": format!("10.0.0.{number}") }],
                "conditions": (!has("unready"))
                    .then(|| json!([{ "type": "Ready", "status": "True" }])),
            },
        });
        ClusterPod::describe(&pod).unwrap()
    }

    #[test]
    fn cluster_ip_leads_where_kube_proxy_would_send_it() {
        let none = || json!({});
        for (settings, pods, want) in [
            (none(), vec!["", "far", "unready", "deleted", "other", "elsewhere"], "mesh 0, mesh 1"),
            (none(), vec!["unready", "deleted"], "mesh 1"),
            (none(), vec!["unready", "plain"], "plain 1"),
            (none(), vec!["", "open"], "mesh 0, plain 1"),
            (none(), vec!["plain", "open"], ""),
            (none(), vec!["unready"], ""),
            (json!({ "publishNotReadyAddresses": true }), vec!["unready"], "mesh 0"),
            (json!({ "internalTrafficPolicy": "Local" }), vec!["far", ""], "mesh 1"),
            (json!({ "ports": [{ "port": 80, "targetPort": 8080 }] }), vec![""], "mesh 0"),
            (json!({ "ports": [{ "port": 80, "targetPort": 9090 }] }), vec![""], ""),
            (
                json!({ "ports": [{ "port": 80, "targetPort": 8080, "protocol": "UDP" }] }),
                vec![""],
                "",
            ),
        ] {
            let mut spec = json!({
                "selector": { "app": "web", "tier": "a" },
                "clusterIPs": ["10.96.0.7"],
                "ports": [{ "port": 80, "targetPort": "http" }],
            });
            spec.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
            let service = json!({ "metadata": { "namespace": "shop" }, "spec": spec });
            let service = ClusterService::describe(&service).unwrap();
            let all = Vec::from_iter(pods.iter().enumerate().map(|(at, words)| pod(at, words)));
            let table = table([&service].into_iter(), all.iter(), "n1");
            let found = table.get(&"10.96.0.7:80".parse().unwrap()).into_iter();
            let found = Vec::from_iter(found.flat_map(|it| &it.all).map(|backend| {
                let way = if backend.member.is_some() { "mesh" } else { "plain" };
                format!("{way} {}", backend.address.ip().to_string().replace("10.0.0.", ""))
            }));
            assert_eq!(found.join(", "), want, "{settings} {pods:?}");
            let is_closed = |words: &&&str| !["plain", "open"].contains(*words);
            let own = table.keys().filter(|address| address.port() == 8080);
            assert_eq!(own.count(), pods.iter().filter(is_closed).count());
        }
    }
}
