//! The read-only endpoints of `/v1/agent`. They show a client the instances of its own service on
//! this host, at their real addresses.

use std::net::SocketAddr;

use mesh_core::catalog::InstanceSpec;
use mesh_core::name::ServiceName;
use serde_json::{Value, json};

use super::checks::{service_checks, service_id};
use super::read::no_catalog;
use super::request::ConsulError;
use super::{ConsulDeps, json};
use crate::control::register::desired;

/// The release of Consul whose responses the API matches. Clients select features by it.
const CONSUL_VERSION: &str = "1.7.3";

/// Returns the instances on this host that have a port.
pub(super) fn instances(deps: &ConsulDeps) -> Vec<(InstanceSpec, SocketAddr)> {
    let host = deps.host.borrow().clone();
    let specs = desired(&host, &deps.health.borrow()).into_iter();
    specs
        .filter(|(_, spec)| !spec.is_client_only())
        .filter_map(|(id, spec)| Some((spec, host.instances.get(&id)?.address())))
        .collect()
}

pub(super) fn services(deps: &ConsulDeps, caller: &ServiceName) -> Value {
    let own = instances(deps).into_iter().filter(|(spec, _)| spec.service == *caller);
    own.map(|(spec, address)| (service_id(&spec), json::agent_service(&spec, address))).collect()
}

pub(super) fn checks(deps: &ConsulDeps, caller: &ServiceName) -> Value {
    let mut all = json!({});
    for (spec, _) in instances(deps).iter().filter(|(spec, _)| spec.service == *caller) {
        for check in service_checks(spec) {
            all[&check.label.id] = json::check(&check, &deps.identity.node, Some(spec), 0);
        }
    }
    all
}

/// Every value must be an object, because Go clients decode the response as a map of maps.
pub(super) fn describe_agent(deps: &ConsulDeps) -> Result<Value, ConsulError> {
    let node = deps.catalog.borrow().as_ref().ok_or_else(no_catalog)?.summary.node.clone();
    Ok(json!({
        "Config": {
            "Datacenter": deps.identity.datacenter,
            "NodeName": node.name,
            "NodeID": json::node_id(&node.name),
            "Revision": concat!("mesh-agent ", env!("CARGO_PKG_VERSION")),
            "Server": false,
            "Version": CONSUL_VERSION,
        },
        "DebugConfig": {},
        "Member": {
            "Name": node.name,
            "Addr": node.address.ip(),
            "Port": node.address.port(),
            "Tags": { "dc": deps.identity.datacenter, "role": "node" },
            "Status": 1,
        },
        "Meta": json::node_meta(&node),
        "Stats": {},
    }))
}
