//! Turns the warnings of connected agents into problems.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::{AgentWarning, ProblemKind, list};
use crate::api::{AgentStatus, TrafficProblem};
use crate::catalog::{Liveness, Node};
use crate::name::{InstanceId, NodeName, ServiceName};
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
        problems.extend(state.nodes.get(peer).map(|node| unreachable_host(node, errors)));
    }
    problems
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
        (reason, format!("`mesh service list` on {name} shows the instance and its file"))
    } else {
        let fix = format!("allow it with `mesh node allow {name} {service}`");
        ("the node policy does not allow this service", fix)
    };
    let message =
        format!("the registration of instance {instance} of {service} was rejected: {reason}");
    let problem = about(node, ProblemKind::RejectedRegistration, &message, fix);
    TrafficProblem { service: Some(service), ..problem }
}

fn unreachable_host(node: &Node, errors: &BTreeMap<&NodeName, String>) -> TrafficProblem {
    let (name, address) = (&node.name, SocketAddr::new(node.address, node.port));
    let error = errors.values().next().map_or("", String::as_str);
    let message = format!(
        "its agent is unreachable at {address} from {}: {error}",
        list(errors.keys(), ", ")
    );
    let fix = format!(
        "check the firewall, and `address` and `inbound` in agent.toml on {name}; `mesh doctor agent` on a calling host tests the connection"
    );
    about(node, ProblemKind::UnreachableHost, &message, fix)
}

fn clock_skew(node: &Node, seconds: i64) -> TrafficProblem {
    let direction = if seconds < 0 { "behind" } else { "ahead of" };
    let message = format!(
        "its clock is {} s {direction} the servers', so it may reject valid certificates",
        seconds.unsigned_abs()
    );
    let fix = format!("check `timedatectl` on {}, and run chrony or systemd-timesyncd", node.name);
    about(node, ProblemKind::ClockSkew, &message, fix)
}

fn duplicate(node: &Node) -> TrafficProblem {
    let message = format!(
        "two agents are running with this node's identity, probably on a cloned host; callers reach only one at a time, currently the one at {}",
        SocketAddr::new(node.address, node.port)
    );
    let fix = "on the clone, stop the agent, delete its data directory and run `mesh join` with a token for a new node";
    about(node, ProblemKind::DuplicateAgent, &message, fix.to_owned())
}

fn about(node: &Node, kind: ProblemKind, message: &str, fix: String) -> TrafficProblem {
    let problem = kind.problem(format!("{}: {message}", node.name), fix);
    TrafficProblem { node: Some(node.name.clone()), ..problem }
}
