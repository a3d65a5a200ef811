//! Builds Consul's JSON objects for nodes, services and checks. Pure.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use mesh_core::api::CatalogNode;
use mesh_core::catalog::{InstanceSpec, KeyHash};
use mesh_core::consul::labels;
use mesh_core::hash::sha256;
use mesh_core::name::NodeName;
use serde_json::{Value, json};

use super::checks::{CheckView, service_id};

/// Returns a stable ID in the form of a UUID.
pub(super) fn node_id(name: &NodeName) -> String {
    let hex = KeyHash(sha256(name.as_str().as_bytes())).to_string();
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|range| &hex[range]).join("-")
}

pub(super) fn node_meta(node: &CatalogNode) -> BTreeMap<&'static str, &str> {
    node.zone.iter().map(|zone| ("zone", zone.as_str())).collect()
}

pub(super) fn node(node: &CatalogNode, datacenter: &str, index: u64) -> Value {
    let ip = node.address.ip();
    let (lan, wan) = if ip.is_ipv4() { ("lan_ipv4", "wan_ipv4") } else { ("lan_ipv6", "wan_ipv6") };
    json!({
        "ID": node_id(&node.name),
        "Node": node.name,
        "Address": ip,
        "Datacenter": datacenter,
        "TaggedAddresses": { "lan": ip, "wan": ip, lan: ip, wan: ip },
        "Meta": node_meta(node),
        "CreateIndex": index,
        "ModifyIndex": index,
    })
}

/// Returns a service as `/v1/agent/services` shows it.
pub(super) fn agent_service(spec: &InstanceSpec, address: SocketAddr) -> Value {
    let meta = spec.meta.iter().filter(|(key, _)| !key.starts_with(labels::PREFIX));
    json!({
        "ID": service_id(spec),
        "Service": spec.service,
        "Tags": spec.tags(),
        "Address": address.ip(),
        "Port": address.port(),
        "Meta": meta.collect::<BTreeMap<_, _>>(),
        "Weights": { "Passing": spec.weight, "Warning": spec.weight },
        "EnableTagOverride": false,
    })
}

/// Returns a service as `/v1/health/service` shows it.
pub(super) fn service(
    spec: &InstanceSpec, address: SocketAddr, is_connect: bool, index: u64,
) -> Value {
    let mut service = agent_service(spec, address);
    service["Proxy"] = json!({ "MeshGateway": {}, "Expose": {} });
    service["Connect"] = if is_connect { json!({ "Native": true }) } else { json!({}) };
    service["CreateIndex"] = index.into();
    service["ModifyIndex"] = index.into();
    service
}

/// Flattens the results of `node` and `service` into an entry of `/v1/catalog/service`.
pub(super) fn catalog_entry(mut node: Value, mut service: Value) -> Value {
    node["NodeMeta"] = node.as_object_mut().and_then(|node| node.remove("Meta")).into();
    node["ServiceKind"] = "".into();
    node["ServiceName"] = service["Service"].take();
    for key in [
        "ID",
        "Tags",
        "Address",
        "Port",
        "Meta",
        "Weights",
        "EnableTagOverride",
        "Proxy",
        "Connect",
    ] {
        node[format!("Service{key}")] = service[key].take();
    }
    node
}

/// Returns a check of the instance `spec`, or else of the node.
pub(super) fn check(
    check: &CheckView<'_>, node: &NodeName, spec: Option<&InstanceSpec>, index: u64,
) -> Value {
    json!({
        "Node": node,
        "CheckID": check.label.id,
        "Name": check.label.name,
        "Status": check.status,
        "Notes": check.label.notes,
        "Output": check.output,
        "ServiceID": spec.map(service_id).unwrap_or_default(),
        "ServiceName": spec.map_or("", |spec| spec.service.as_str()),
        "ServiceTags": spec.map(InstanceSpec::tags).unwrap_or_default(),
        "Type": check.kind,
        "Definition": {},
        "CreateIndex": index,
        "ModifyIndex": index,
    })
}
