//! Handlers through which agents update their nodes and operators manage them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use mesh_core::api::{
    AddressRequest, AttributeSyncRequest, NodeAttributes, RevokeRequest, SyncRequest, WriteResponse,
};
use mesh_core::catalog::{Instance, InstanceAttributes};
use mesh_core::catalog::{InstanceSpec, NodePolicy};
use mesh_core::command::{
    AddressChange, CommandKind, InstanceSync, SetNodeAddress1, SyncInstances1, TableChange,
};
use mesh_core::feature::Feature;
use mesh_core::limits::INSTANCES_PER_NODE_MAX;
use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::state::ClusterState;
use mesh_core::state::MeshState;
use mesh_core::trust::{Principal, Revocation, Revoked, serial_prefix};
use mesh_net::{clock, msgpack};

use super::HandlerResponse;
use super::error::{Failure, FailureKind};
use super::request::ApiRequest;
use crate::ca::authority::is_issuer;

pub(super) const REASON_BYTES_MAX: usize = 256;
/// The total size of one node's instances: 4 KiB each at the maximum instance count.
const NODE_BYTES_MAX: usize = 4 << 20;
/// The length of 21 colon-separated hex bytes. The extra byte allows for a leading zero, which is
/// common.
const SERIAL_CHARS_MAX: usize = 62;

/// Proposes `kind` on behalf of the caller.
pub(super) async fn write(
    request: &ApiRequest, kind: CommandKind,
) -> Result<HandlerResponse, Failure> {
    let outcome = request.propose(kind).await?;
    let revision = outcome.revision()?;
    HandlerResponse::json(&WriteResponse { revision }, revision)
}

/// Returns the name of the calling node.
pub(super) fn calling_node(request: &ApiRequest) -> Result<NodeName, Failure> {
    match &request.principal {
        Principal::Node(node) => Ok(node.clone()),
        Principal::Anonymous
        | Principal::Server(_)
        | Principal::ExpiredNode(_)
        | Principal::Service(_)
        | Principal::Token { .. }
        | Principal::Operator { .. } => Err(Failure::new(
            FailureKind::Forbidden,
            "forbidden",
            format!("{} is not a node", request.principal),
        )),
    }
}

pub(super) async fn sync(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let body =
        request.json().map(|instances| AttributeSyncRequest::new(instances, BTreeMap::new()));
    register(request, body).await
}

pub(super) async fn sync_with_attributes(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    register(request, request.json()).await
}

pub(super) fn attributes_on(state: &ClusterState, node: &NodeName) -> NodeAttributes {
    let mut all = NodeAttributes::default();
    all.drained = state.nodes.get(node).is_some_and(|node| node.drained.is_some());
    all.services = state.nodes.get(node).map(|node| node.policy.services.clone());
    let addresses = || state.host_addresses(node).cloned().unwrap_or_default();
    all.addresses = state.supports(Feature::Transparency).then(addresses);
    all.adoption = state.supports(Feature::Adoption).then(|| state.adoption_of(node));
    all.callees = state.callees_of_node(node);
    let entry = |instance: &Instance| {
        Some((instance.spec.id.clone(), state.attributes(instance)?.clone().into()))
    };
    all.attributes.extend(state.instances_on(node).filter_map(|instance| entry(instance)));
    all
}

async fn register(
    request: &ApiRequest, body: Result<AttributeSyncRequest, Failure>,
) -> Result<HandlerResponse, Failure> {
    let node = calling_node(request)?;
    let result = async { sync_instances(request, node.clone(), body?).await }.await;
    if let Err(failure) = &result
        && failure.kind.status().is_client_error()
    {
        request.server.events.record_registration_rejection(&node, &failure.message);
    }
    result
}

async fn sync_instances(
    request: &ApiRequest, node: NodeName, body: AttributeSyncRequest,
) -> Result<HandlerResponse, Failure> {
    let AttributeSyncRequest { instances: SyncRequest { upsert, remove }, attributes, .. } = body;
    for (id, one) in &attributes {
        let max = InstanceAttributes::PORTS_MAX;
        let in_ranges: usize = one.ranges().map(|range| range.len()).sum();
        if one.further_ports().count() + one.ranges().count() > max
            || in_ranges > InstanceAttributes::RANGE_PORTS_MAX
            || one.has_port(0)
        {
            let text = format!(
                "instance {id} has invalid further ports, expected at most {max} from 1 to 65535"
            );
            return Err(Failure::field("attributes", text));
        }
    }
    for (field, found) in [("upsert", upsert.len()), ("remove", remove.len())] {
        if found > INSTANCES_PER_NODE_MAX {
            let text = format!("{field} has {found}, expected at most {INSTANCES_PER_NODE_MAX}");
            return Err(Failure::field(field, text));
        }
    }
    let sync = SyncInstances1 { node: node.clone(), upsert, remove };
    let new_services = {
        let state = request.server.node.cluster_state();
        for spec in &sync.upsert {
            state.check_service_name(&spec.service).map_err(|why| Failure::field("upsert", why))?;
        }
        check_node_size(&state, &sync)?;
        check_consul_size(&state, &sync, &attributes)?;
        count_new_services(&state, &sync.upsert)
    };
    let rate_limits = &request.server.rate_limits;
    rate_limits.take_names(&node, new_services)?;
    let result = match attributes.is_empty() {
        true => write(request, CommandKind::SyncInstances1(sync)).await,
        false => {
            write_table(request, TableChange::SyncInstances(InstanceSync::new(sync, attributes)))
                .await
        }
    };
    if result.is_err() {
        rate_limits.refund_names(&node, new_services);
    }
    result
}

/// Proposes `change` for the caller, and responds with its revision.
pub(super) async fn write_table(
    request: &ApiRequest, change: TableChange,
) -> Result<HandlerResponse, Failure> {
    change.feature().require(request.server.node.state().feature_level)?;
    let entry = change.proposed_by(request.principal.clone(), request.id());
    let revision = request.server.node.propose_entry(entry).await?.revision()?;
    HandlerResponse::json(&WriteResponse { revision }, revision)
}

/// Counts the services in `upsert` that the state has never seen. The state keeps an address for
/// each of them permanently.
fn count_new_services(state: &MeshState, upsert: &[InstanceSpec]) -> u32 {
    let names: BTreeSet<&ServiceName> = upsert.iter().map(|spec| &spec.service).collect();
    let is_known = |name: &ServiceName| {
        state.addresses.by_service.contains_key(name) || state.services.contains_key(name)
    };
    let new = names.into_iter().filter(|name| !is_known(name)).count();
    u32::try_from(new).unwrap_or(u32::MAX)
}

/// Rejects a sync that would take the node over its share of the state, which every server and
/// every backup has to store.
fn check_node_size(state: &MeshState, sync: &SyncInstances1) -> Result<(), Failure> {
    let SyncInstances1 { node, upsert, remove } = sync;
    if upsert.is_empty() {
        return Ok(());
    }
    let changed: BTreeSet<&InstanceId> = upsert.iter().map(|spec| &spec.id).chain(remove).collect();
    let replaced = state.instances_named(node, &changed);
    let (replaced_bytes, upsert_bytes) =
        (encoded_size(replaced.iter().map(|instance| &instance.spec))?, encoded_size(upsert)?);
    // Removals do not count here, because several in-flight requests may each remove the same
    // instance.
    if let ([before], [after]) = (&replaced[..], &upsert[..])
        && before.spec.id == after.id
        && upsert_bytes <= replaced_bytes
    {
        return Ok(());
    }
    let total_bytes = encoded_size(state.instances_on(node).map(|instance| &instance.spec))?
        - replaced_bytes
        + upsert_bytes;
    if total_bytes <= NODE_BYTES_MAX {
        return Ok(());
    }
    let text = format!(
        "the instances of node {node} have {total_bytes} bytes, expected at most {NODE_BYTES_MAX}: give \
         them less `meta`, or host fewer there"
    );
    Err(Failure::new(FailureKind::TooLarge, "too_large", text))
}

/// Returns the encoded size of `specs` in the state.
/// Like `check_node_size`, for the parts of registrations that only Consul's API shows.
fn check_consul_size(
    state: &ClusterState, sync: &SyncInstances1,
    attributes: &BTreeMap<InstanceId, InstanceAttributes>,
) -> Result<(), Failure> {
    let mut added = attributes.values().filter_map(|one| one.consul.as_deref()).peekable();
    if added.peek().is_none() {
        return Ok(());
    }
    let kept = state.instances_on(&sync.node).filter(|one| !attributes.contains_key(&one.spec.id));
    let all = kept.filter_map(|one| state.consul_service(one)).chain(added);
    let bytes: usize = all.map(|one| msgpack::len(one).unwrap_or(NODE_BYTES_MAX)).sum();
    if bytes <= NODE_BYTES_MAX {
        return Ok(());
    }
    let text = format!(
        "the consul tables of the node have {bytes} bytes, expected at most {NODE_BYTES_MAX}"
    );
    Err(Failure::field("attributes", text))
}

fn encoded_size<'a>(specs: impl IntoIterator<Item = &'a InstanceSpec>) -> Result<usize, Failure> {
    let sizes = specs.into_iter().map(msgpack::len);
    sizes.sum::<Result<_, _>>().map_err(|error| Failure::internal(&error))
}

pub(super) async fn set_address(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let node = calling_node(request)?;
    let AddressRequest { address, port, zone } = request.json()?;
    check_address(address, port)?;
    write(request, CommandKind::SetNodeAddress1(SetNodeAddress1 { node, address, port, zone }))
        .await
}

pub(super) async fn set_policy(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let (node, policy): (NodeName, NodePolicy) = (request.name()?, request.json()?);
    let adopted = request.server.node.cluster_state().adoption_of(&node).plan.instances;
    if let Some(service) = adopted.keys().find(|service| !policy.allows(service)) {
        let text = format!(
            "{node} has adopted {service}, whose calls would fail: keep it in the list, or take it \
             out of hosts.toml and adopt the fleet again"
        );
        return Err(Failure::field("services", text));
    }
    write(request, CommandKind::SetNodePolicy1 { node, policy }).await
}

pub(super) async fn remove(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    write(request, CommandKind::RemoveNode1(request.name()?)).await
}

pub(super) async fn report_addresses(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let change = AddressChange::Report(calling_node(request)?, request.json()?);
    write_table(request, TableChange::Addresses(change)).await
}

pub(super) async fn release(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    write_table(request, TableChange::Addresses(AddressChange::Release(request.name()?))).await
}

pub(super) async fn revoke(request: &ApiRequest) -> Result<HandlerResponse, Failure> {
    let RevokeRequest { what, reason } = request.json()?;
    check_text("reason", &reason, REASON_BYTES_MAX)?;
    let what = normalize_serial(what)?;
    if let (Revoked::Key(key), Some(mesh)) = (&what, &request.server.node.state().mesh)
        && is_issuer(&mesh.ca, key)
    {
        let text = "that is a key of the active CA, so all calls between hosts would fail: if it \
                    has leaked, run `mesh ca rotate --compromised`";
        return Err(Failure::field("what", text));
    }
    let revocation = Revocation { what, at: clock::now(), reason };
    write(request, CommandKind::Revoke1(revocation)).await
}

/// Normalizes a serial number to the form that verifiers use. They compare strings, so any other
/// spelling would revoke nothing.
fn normalize_serial(what: Revoked) -> Result<Revoked, Failure> {
    let Revoked::Serial(text) = what else { return Ok(what) };
    let text = text.to_ascii_lowercase();
    if serial_prefix(&text).is_some_and(|digits| hex::decode(digits).is_ok()) {
        return Ok(Revoked::Serial(text));
    }
    let invalid = || {
        let text = "serial is not 1 to 20 bytes in hex, such as \"0a1b2c\" or \"0A:1B:2C\"";
        Failure::field("what", text)
    };
    if text.len() > SERIAL_CHARS_MAX {
        return Err(invalid());
    }
    let digits: String = text.chars().filter(|c| *c != ':').collect();
    let digits = if digits.len() % 2 == 1 { format!("0{digits}") } else { digits };
    let bytes = hex::decode(digits).map_err(|_| invalid())?;
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    match bytes.len() - zeros {
        1..=20 => Ok(Revoked::Serial(hex::encode(&bytes[zeros..]))),
        _ => Err(invalid()),
    }
}

/// Rejects an address and port at which no agent can be reached.
pub(super) fn check_address(address: IpAddr, port: u16) -> Result<(), Failure> {
    if port == 0 {
        return Err(Failure::field("port", "port is 0, expected 1 to 65535"));
    }
    if address.is_unspecified() || address.is_multicast() {
        let text = format!("address is {address}, expected one where other hosts reach the agent");
        return Err(Failure::field("address", text));
    }
    Ok(())
}

/// Rejects a free-text field that is too long.
pub(super) fn check_text(field: &str, text: &str, max: usize) -> Result<(), Failure> {
    match text.len() {
        found if found > max => {
            let text = format!("{field} has {found} bytes, expected at most {max}");
            Err(Failure::field(field, text))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::limits::{META_BYTES_MAX, META_KEYS_MAX};

    use super::*;
    use crate::testing::{World, name, spec};

    #[test]
    fn node_size_in_state_is_limited() {
        let (keys, value) = (0..META_KEYS_MAX, "x".repeat(META_BYTES_MAX));
        let keys: Vec<String> = keys.map(|key| key.to_string()).collect();
        let meta: Vec<_> = keys.iter().map(|key| (key.as_str(), value.as_str())).collect();
        let mut world = World::new();
        world.node("n-1", &["*"], 1);
        world.host("n-1", "old", "web", &meta);
        // This instance fits on its own, but not next to the old one.
        let rest = "x".repeat(NODE_BYTES_MAX - META_KEYS_MAX * META_BYTES_MAX / 2);
        let put = |id: &str, remove: &[&str]| {
            let upsert = vec![spec(id, "web", &[("k", rest.as_str())])];
            let remove = remove.iter().map(|id| name(id)).collect();
            check_node_size(&world.state, &SyncInstances1 { node: name("n-1"), upsert, remove })
        };
        assert_eq!(put("old", &[]), Ok(()), "replaces the old instance");
        assert_eq!(put("new", &["old"]), Ok(()));
        let refused = put("new", &[]).unwrap_err();
        assert_eq!(refused.kind, FailureKind::TooLarge);
        assert!(refused.message.contains("bytes, expected at most 4194304"), "{refused:?}");
    }

    #[test]
    fn only_never_seen_services_count_as_new() {
        for level in [1, 2] {
            let mut world = World::new();
            if level > 1 {
                world.level(level);
            }
            world.node("n-1", &["*"], 1);
            world.host("n-1", "a", "web", &[]);
            world.host("n-1", "a", "orders", &[]);
            let new = |services: &[&str]| {
                let specs: Vec<_> =
                    services.iter().map(|service| spec("i", service, &[])).collect();
                count_new_services(&world.state, &specs)
            };
            assert_eq!(new(&["web", "orders"]), 0, "level {level}: one of them is gone");
            assert_eq!(new(&["web", "mail", "mail", "cache"]), 2, "level {level}");
        }
    }

    #[test]
    fn serials_are_normalized_for_verifiers() {
        let serial = |text: &str| match normalize_serial(Revoked::Serial(text.to_owned())) {
            Ok(Revoked::Serial(text)) => Some(text),
            _ => None,
        };
        for good in ["0a1b", "0A:1B", "000a1b", "a1b", "00:0a:1b"] {
            assert_eq!(serial(good).as_deref(), Some("0a1b"), "{good}");
        }
        let node = mesh_core::trust::serials_of(&mesh_core::catalog::KeyHash([7; 32]));
        assert_eq!(
            serial(&node.to_uppercase()),
            Some(node),
            "the wildcard for all serials of a node"
        );
        for bad in ["*", "0a1b*", "0707070707070g07*", "070707070707070707*"] {
            assert_eq!(serial(bad), None, "{bad}");
        }
        let long = "1".repeat(42);
        for bad in ["", "00", "0x1b", "é", "1 b", &long, &"0".repeat(4 << 20)] {
            assert_eq!(serial(bad), None, "{bad:.50}");
        }
    }
}
