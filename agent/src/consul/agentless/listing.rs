//! Builds Consul's JSON objects for a node without an agent. Pure.

use mesh_core::consul::agentless::{AgentlessCheck, AgentlessNode};
use serde_json::{Value, json};

/// Any change would otherwise alter every object, and wake every query.
const INDEX: u64 = 1;

pub(in crate::consul) fn node(node: &AgentlessNode, datacenter: &str) -> Value {
    json!({
        "ID": "",
        "Node": node.name,
        "Address": node.address,
        "Datacenter": datacenter,
        "TaggedAddresses": null,
        "Meta": node.meta,
        "CreateIndex": INDEX,
        "ModifyIndex": INDEX,
    })
}

/// Returns each service with its ID.
pub(in crate::consul) fn services(node: &AgentlessNode) -> impl Iterator<Item = (String, Value)> {
    node.services.iter().map(|(id, service)| {
        let (passing, warning) = service.weights;
        let object = json!({
            "ID": id,
            "Service": service.name,
            "Tags": service.tags,
            "Address": service.address,
            "Port": service.port,
            "Meta": service.meta,
            "Weights": { "Passing": passing, "Warning": warning },
            "EnableTagOverride": false,
            "Proxy": { "MeshGateway": {}, "Expose": {} },
            "Connect": {},
            "CreateIndex": INDEX,
            "ModifyIndex": INDEX,
        });
        (id.clone(), object)
    })
}

pub(in crate::consul) fn check(node: &AgentlessNode, id: &str, check: &AgentlessCheck) -> Value {
    let service = node.services.get(&check.service_id);
    json!({
        "Node": node.name,
        "CheckID": id,
        "Name": check.name,
        "Status": check.status,
        "Notes": check.notes,
        "Output": check.output,
        "ServiceID": check.service_id,
        "ServiceName": service.map_or("", |service| &service.name),
        "ServiceTags": service.map_or(&[][..], |service| &service.tags),
        "Type": "",
        "Definition": {},
        "CreateIndex": INDEX,
        "ModifyIndex": INDEX,
    })
}
