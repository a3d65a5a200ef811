//! Finds the services and nodes that are revoked, but still in the catalog.
//!
//! A service's key or serial is left out, because its agent replaces that certificate at once.

use std::collections::BTreeSet;

use super::{ProblemKind, list};
use crate::api::TrafficProblem;
use crate::catalog::{Liveness, Node};
use crate::identity::SpiffeId;
use crate::name::{NodeName, ServiceName};
use crate::remedy;
use crate::state::MeshState;
use crate::time::UnixMillis;
use crate::trust::{Revocation, Revoked, serials_of};
use crate::why::{WhyBackend, WhyResponse};

/// A node that is lost within this time of the revocation of one of its serials has lost its own
/// certificate. The servers do not record which of a node's serials that is.
const LOST_WITHIN_MS: u64 = 30_000;

/// Adds a problem for each revoked node and service to `problems`, and removes the missing
/// endpoints that follow from a revoked node.
pub(super) fn add_problems(
    state: &MeshState, called: &BTreeSet<&ServiceName>, problems: &mut Vec<TrafficProblem>,
) {
    if state.revoked.is_empty() {
        return;
    }
    let is_in_use = |service: &ServiceName| {
        called.contains(service) || state.instances(service).any(|it| !it.spec.upstreams.is_empty())
    };
    // A gone node whose services keep their certificates can still call, but is not called.
    let is_stranded = |service: &ServiceName| {
        let is_out = |node: &NodeName| {
            of_whole_node(state, node).is_some()
                || called.contains(service) && of_gone_node(state, node).is_some()
        };
        let mut hosts = state.instances(service).map(|instance| &instance.node).peekable();
        hosts.peek().is_some() && hosts.all(is_out)
    };
    problems.retain(|problem| {
        problem.kind != ProblemKind::NoEndpoint.as_str()
            || !problem.service.as_ref().is_some_and(is_stranded)
    });
    for node in state.nodes.keys() {
        let Some(cause) = of_node(state, node) else { continue };
        let services = state.instances_on(node).map(|instance| &instance.spec.service);
        let lost = BTreeSet::from_iter(services.filter(|it| is_in_use(it) && is_stranded(it)));
        let effect = match lost.is_empty() {
            true => "so it gets no updates or new certificates".to_owned(),
            false => format!("and no other host runs {}", list(&lost, ", ")),
        };
        let fix = remedy::remove_revoked(node);
        let problem = kind(!lost.is_empty()).problem(format!("{cause}, {effect}"), fix);
        problems.push(TrafficProblem { node: Some(node.clone()), ..problem });
    }
    for service in state.services.keys() {
        problems.extend(service_problem(state, service, || is_in_use(service)));
    }
}

/// Returns the problem of `service`, if its identity is revoked and it still has instances.
pub(super) fn service_problem(
    state: &MeshState, service: &ServiceName, is_in_use: impl FnOnce() -> bool,
) -> Option<TrafficProblem> {
    let cause = of_service(state, service)?;
    let hosts = BTreeSet::from_iter(state.instances(service).map(|instance| &instance.node));
    let node = Some((*hosts.first()?).clone());
    let message = format!("{cause}, so all calls to and from it are refused");
    let fix = remedy::rename_revoked(service, list(&hosts, ", "));
    let problem = kind(is_in_use()).problem(message, fix);
    Some(TrafficProblem { service: Some(service.clone()), node, ..problem })
}

fn kind(is_outage: bool) -> ProblemKind {
    if is_outage { ProblemKind::HostOutage } else { ProblemKind::HostWarning }
}

/// Returns whether a service on `node` is revoked, which makes probes of that node fail.
pub(super) fn has_revoked_service(state: &MeshState, node: &NodeName) -> bool {
    state.instances_on(node).any(|instance| of_service(state, &instance.spec.service).is_some())
}

/// Describes the revocation that breaks the call which `response` is about.
pub(super) fn of_call(state: &MeshState, response: &WhyResponse) -> Option<String> {
    let caller = &response.caller;
    let instances = state.own_service(caller).into_iter().flat_map(|own| state.instances(own));
    let own_node = caller.as_node().filter(|node| state.node_id(node).as_ref() == Some(caller));
    let callers = BTreeSet::from_iter(instances.map(|instance| &instance.node).chain(own_node));
    let of_backend = |backend: &WhyBackend| {
        let hosts = BTreeSet::from_iter(state.instances(&backend.service).map(|it| &it.node));
        // Calls within a revoked node go on.
        let is_local = hosts.len() == 1 && hosts == callers;
        let whole = |node: &NodeName| of_whole_node(state, node);
        let of_hosts = || {
            let out = |node: &NodeName| whole(node).or_else(|| of_gone_node(state, node));
            of_all(&callers, whole).or_else(|| of_all(&hosts, out))
        };
        of_service(state, &backend.service).or_else(|| of_hosts().filter(|_| !is_local))
    };
    let of_caller = of_identity(state, caller).map(|entry| match state.own_service(caller) {
        Some(service) => describe(&format!("the identity of service {service}"), entry),
        None => describe(&caller.to_string(), entry),
    });
    of_caller.or_else(|| response.backends.iter().filter(|it| it.weight > 0).find_map(of_backend))
}

/// Describes the revocation of the first of `nodes`, if `cause` finds one for each of them.
fn of_all(
    nodes: &BTreeSet<&NodeName>, cause: impl Fn(&NodeName) -> Option<String>,
) -> Option<String> {
    let causes: Option<Vec<String>> = nodes.iter().map(|node| cause(node)).collect();
    causes?.into_iter().next()
}

/// Describes the revocation of the node `name` together with the certificates of its services.
pub(super) fn of_whole_node(state: &MeshState, name: &NodeName) -> Option<String> {
    let entry = find(state, Revoked::Serial(serials_of(&state.nodes.get(name)?.key)))?;
    Some(describe(&format!("node {name}"), entry))
}

fn of_gone_node(state: &MeshState, name: &NodeName) -> Option<String> {
    state.nodes.get(name).filter(|node| node.liveness == Liveness::Gone)?;
    of_node(state, name)
}

/// Describes any revocation that cuts the node `name` off from the servers.
pub(super) fn of_node(state: &MeshState, name: &NodeName) -> Option<String> {
    let node = state.nodes.get(name)?;
    let own = || {
        let entry = find(state, Revoked::Key(node.key))
            .or_else(|| of_identity(state, &state.node_id(name)?))
            .or_else(|| of_own_certificate(state, node))?;
        Some(describe(&format!("the certificate of node {name}"), entry))
    };
    of_whole_node(state, name).or_else(own)
}

fn of_own_certificate<'a>(state: &'a MeshState, node: &Node) -> Option<&'a Revocation> {
    if node.liveness == Liveness::Alive {
        return None;
    }
    let prefix = serials_of(&node.key).replace('*', "");
    let is_of_node = |entry: &&Revocation| match &entry.what {
        Revoked::Serial(serial) => serial.starts_with(&prefix),
        Revoked::Identity(_) | Revoked::Key(_) => false,
    };
    let mut serials = entries_from(state, Revoked::Serial(prefix.clone())).take_while(is_of_node);
    serials.find(|entry| entry.at.0.abs_diff(node.last_seen.0) <= LOST_WITHIN_MS)
}

fn of_service(state: &MeshState, service: &ServiceName) -> Option<String> {
    let entry = of_identity(state, &state.service_id(service)?)?;
    Some(describe(&format!("the identity of service {service}"), entry))
}

fn of_identity<'a>(state: &'a MeshState, id: &SpiffeId) -> Option<&'a Revocation> {
    find(state, Revoked::Identity(id.clone()))
}

fn find(state: &MeshState, what: Revoked) -> Option<&Revocation> {
    entries_from(state, what.clone()).next().filter(|entry| entry.what == what)
}

/// The deny list is sorted by what is revoked, and can be long.
fn entries_from(state: &MeshState, what: Revoked) -> impl Iterator<Item = &Revocation> {
    state.revoked.range(Revocation { what, at: UnixMillis(0), reason: String::new() }..)
}

fn describe(subject: &str, Revocation { at, reason, .. }: &Revocation) -> String {
    let reason = if reason.is_empty() { String::new() } else { format!(" ({reason:?})") };
    format!("{subject} was revoked at {at}{reason}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::InstanceSpec;
    use crate::diagnosis::{RecentTraffic, diagnose};
    use crate::testing::{self, World, key, name, revoke, set_liveness, spec, sync};

    /// Returns a mesh in which `web` on `front` calls `orders` on `back`.
    fn world() -> World {
        let mut world = World::new();
        world.node("front", &["web"], 1);
        world.node("back", &["orders"], 2);
        world.host("back", "orders-1", "orders", &[]);
        let web = InstanceSpec { upstreams: [name("orders")].into(), ..spec("web-1", "web", &[]) };
        world.apply_ok(&testing::agent("front"), sync("front", vec![web], &[]));
        world
    }

    fn problems(world: &World) -> Vec<String> {
        let found = diagnose(&world.state, &[], &RecentTraffic::default(), |_| true);
        found.iter().map(|problem| format!("{}: {}", problem.kind, problem.message)).collect()
    }

    #[test]
    fn revoked_node_is_an_outage_only_without_another_instance() {
        let mut world = world();
        world.apply_ok(&testing::admin(), revoke(Revoked::Serial(serials_of(&key(2)))));
        world.apply_ok(&testing::server(), set_liveness("back", Liveness::Gone));
        let found = problems(&world);
        assert!(
            matches!(&found[..], [one] if one.starts_with("host_outage: node back was revoked"))
        );
        world.node("spare", &["orders"], 3);
        world.host("spare", "orders-2", "orders", &[]);
        let found = problems(&world);
        assert!(matches!(&found[..], [one] if one.starts_with("host_warning: node back was")));
    }

    #[test]
    fn revoked_key_of_a_node_is_an_outage_only_once_its_lease_has_expired() {
        let mut world = world();
        world.apply_ok(&testing::admin(), revoke(Revoked::Key(key(2))));
        assert!(problems(&world)[0].starts_with("host_warning: the certificate of node back"));
        world.apply_ok(&testing::server(), set_liveness("back", Liveness::Gone));
        assert!(problems(&world)[0].starts_with("host_outage: the certificate of node back"));
    }

    #[test]
    fn certificate_that_the_agent_replaces_is_no_problem() {
        let mut world = world();
        let serial = serials_of(&key(2)).replace('*', "0a");
        for what in [Revoked::Key(key(9)), Revoked::Serial(serial)] {
            world.apply_ok(&testing::admin(), revoke(what));
        }
        assert_eq!(problems(&world), [""; 0]);
    }
}
