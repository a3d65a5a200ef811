//! Turns the warnings of connected agents into problems.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::{AgentWarning, ProblemKind, list, revocations};
use crate::api::{AgentStatus, TrafficProblem};
use crate::catalog::{Liveness, Node};
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::remedy::{self, Remedy};
use crate::state::MeshState;

pub(super) fn problems(state: &MeshState, agents: &[AgentStatus]) -> Vec<TrafficProblem> {
    let mut problems = Vec::new();
    // For each unreachable node, the nodes that report it and their errors.
    let mut reports: BTreeMap<NodeName, BTreeMap<&NodeName, String>> = BTreeMap::new();
    for agent in agents.iter().filter(|agent| agent.connected) {
        let Some(node) = state.nodes.get(&agent.node) else { continue };
        for warning in agent.report.warnings.iter().filter_map(|text| AgentWarning::parse(text)) {
            match warning {
                AgentWarning::Rejected { instance, service, reason } => {
                    problems.push(rejected(node, &instance, service, &reason));
                }
                AgentWarning::Unreachable { node: peer, address, reason } => {
                    if is_live_at(state, &peer, address) {
                        reports.entry(peer).or_default().insert(&agent.node, reason);
                    }
                }
                AgentWarning::ClockSkew { seconds } => problems.push(clock_skew(node, seconds)),
                AgentWarning::Duplicate => problems.push(duplicate(node)),
            }
        }
    }
    for (peer, errors) in &reports {
        let is_lost = agents.iter().any(|agent| agent.node == *peer && !agent.connected);
        let node = state.nodes.get(peer).filter(|node| !is_expected(state, node, is_lost));
        problems.extend(node.map(|node| unreachable_host(node, errors, is_lost)));
    }
    problems
}

/// Returns whether a revocation or a planned stop explains why probes of `node` fail.
fn is_expected(state: &MeshState, node: &Node, is_lost: bool) -> bool {
    revocations::of_whole_node(state, &node.name).is_some()
        || match is_lost {
            true => node.drained.is_some(),
            false => revocations::has_revoked_service(state, &node.name),
        }
}

/// Returns whether a report about `address` is still relevant. A node that is down is reported as
/// such, and one that has moved may be reachable now.
fn is_live_at(state: &MeshState, node: &NodeName, address: SocketAddr) -> bool {
    state.nodes.get(node).is_some_and(|node| {
        node.liveness == Liveness::Alive && SocketAddr::new(node.address, node.port) == address
    })
}

fn rejected(
    node: &Node, instance: &InstanceId, service: ServiceName, reason: &str,
) -> TrafficProblem {
    let name = &node.name;
    let (reason, fix) = if node.policy.allows(&service) {
        (reason, remedy::list_instances(name))
    } else {
        let fix = remedy::allow_on_node(name, &service);
        ("the node policy does not allow this service", fix)
    };
    let message =
        format!("the registration of instance {instance} of {service} was rejected: {reason}");
    let problem = about(node, ProblemKind::RejectedRegistration, &message, fix);
    TrafficProblem { service: Some(service), ..problem }
}

/// `is_lost` says that the agent has no connection to the servers either.
fn unreachable_host(
    node: &Node, errors: &BTreeMap<&NodeName, String>, is_lost: bool,
) -> TrafficProblem {
    let (name, address) = (&node.name, SocketAddr::new(node.address, node.port));
    let error = errors.values().next().map_or("", String::as_str);
    let message = format!(
        "its agent is unreachable at {address} from {}: {error}",
        list(errors.keys(), ", ")
    );
    let fix = match errors.keys().next().map_or("a calling host", |from| from.as_str()) {
        _ if is_lost => remedy::start_agent(name),
        from if AgentWarning::is_handshake_timeout(error) => remedy::check_mtu(node.address, from),
        from => remedy::open_path(name, from),
    };
    about(node, ProblemKind::UnreachableHost, &message, fix)
}

fn clock_skew(node: &Node, seconds: i64) -> TrafficProblem {
    let direction = if seconds < 0 { "behind" } else { "ahead of" };
    let message = format!(
        "its clock is {} s {direction} the servers', so it may reject valid certificates",
        seconds.unsigned_abs()
    );
    let fix = remedy::synchronize_clock(&node.name);
    about(node, ProblemKind::ClockSkew, &message, fix)
}

fn duplicate(node: &Node) -> TrafficProblem {
    let message = format!(
        "two agents are running with this node's identity, probably on a cloned host; callers reach only one at a time, currently the one at {}",
        SocketAddr::new(node.address, node.port)
    );
    let fix = remedy::rejoin_clone();
    about(node, ProblemKind::DuplicateAgent, &message, fix)
}

fn about(node: &Node, kind: ProblemKind, message: &str, fix: Remedy) -> TrafficProblem {
    let problem = kind.problem(format!("{}: {message}", node.name), fix);
    TrafficProblem { node: Some(node.name.clone()), ..problem }
}
