//! Turns the conditions that agents report into problems.

use std::sync::Arc;

use super::ProblemKind;
use super::old_agents::{lacks_redirects, lost_standbys, too_old};
use crate::api::{AgentStatus, Condition, NodeCondition, Severity, TrafficProblem};
use crate::catalog::Liveness;
use crate::feature::{Feature, level_of_release};
use crate::name::NodeName;
use crate::state::ClusterState;

/// The kind of condition with which a gateway reports a site that none of its listeners can serve.
pub const SITE_NOT_LISTENING: &str = "site_not_listening";

/// The kind of condition with which an agent reports that it cannot fetch an issuer's keys. Its
/// subject is the issuer's URL.
pub const ISSUER_KEYS: &str = "issuer_keys";

/// The kind of condition for a file system that has no space left.
pub const DISK_FULL: &str = "disk_full";

/// The kind of condition for a service's listeners and connections that bypass the mesh.
pub const PLAINTEXT_BYPASS: &str = "plaintext_bypass";
/// The kind of condition for a host that cannot look for those.
pub const PLAINTEXT_UNVERIFIED: &str = "plaintext_unverified";
/// The kind of condition for a connection that goes past an egress gateway.
pub const EGRESS_BYPASS: &str = "egress_bypass";

/// The kind of condition with which a gateway reports failed logins. Its subject is the site.
pub const SITE_LOGIN: &str = "site_login";

/// The kind of condition with which servers report a host that has traffic, but no lease.
pub const STILL_SERVING: &str = "still_serving";

/// The kind of condition with which a server reports that it has dropped reports of traffic.
pub const SERVER_OVERLOADED: &str = "server_overloaded";

/// The kind of condition with which an agent reports that it cannot register its instances.
pub const REGISTRATION_FAILED: &str = "registration_failed";

/// The kind of condition with which the leader reports a problem of all servers: too many elections.
pub const FREQUENT_ELECTIONS: &str = "frequent_elections";

/// The kind of condition with which an agent reports that its probes reach no endpoint of an import.
pub const IMPORT_UNREACHABLE: &str = "import_unreachable";
/// The same for all the imports that it uses of one peer, which is the subject.
pub const PEER_UNREACHABLE: &str = "peer_unreachable";

/// Returns the outages and warnings that agents report, and the keys that `agents` are too old for.
pub fn diagnose_hosts(
    state: &ClusterState, agents: &[AgentStatus], conditions: &[NodeCondition],
) -> Vec<TrafficProblem> {
    let faults = conditions.iter().filter(|one| one.condition.severity != Severity::Notice);
    // See `standbys`.
    let faults = faults.filter(|one| one.condition.kind != PEER_UNREACHABLE);
    let faults = faults.filter(|one| !is_served_elsewhere(state, &one.condition, conditions));
    let faults = faults.map(|NodeCondition { node, condition }| {
        let node = (condition.kind != FREQUENT_ELECTIONS).then_some(node);
        let prefix = node.map(|node| format!("{node}: ")).unwrap_or_default();
        TrafficProblem {
            kind: kind_of(condition).as_str().to_owned(),
            service: condition.service.clone(),
            // A server need not be a node.
            node: node.filter(|node| state.nodes.contains_key(*node)).cloned(),
            message: format!("{prefix}{}", condition.message),
            fix: condition.fix.clone(),
            since: None,
        }
    });
    let is_old = |agent: &&AgentStatus| {
        agent.connected
            && !Feature::SourceAddresses.is_supported_at(level_of_release(&agent.version))
    };
    let lacks_bars = |agent: &&AgentStatus| {
        agent.connected && !is_old(agent) && !Feature::StandbyRules.is_in_release(&agent.version)
    };
    let lost = agents.iter().filter(lacks_bars).flat_map(|agent| lost_standbys(state, agent));
    let old = agents
        .iter()
        .filter(|agent| is_old(agent) || lacks_bars(agent))
        .flat_map(|agent| too_old(state, agent));
    let unaware = agents.iter().filter(|agent| {
        agent.connected && !is_old(agent) && !Feature::Transparency.is_in_release(&agent.version)
    });
    let unaware = unaware.filter_map(|agent| lacks_redirects(state, agent));
    let refused = super::uncarried::refused_hosts(state, conditions);
    faults.chain(old).chain(lost).chain(unaware).chain(refused).collect()
}

/// Returns the problems that gateways report with the login of the site `name`.
pub fn diagnose_login(
    state: &ClusterState, name: &crate::name::SiteName, conditions: &[NodeCondition],
) -> Vec<TrafficProblem> {
    let site = state.view().site(name);
    let issuer = site.and_then(|site| state.view().issuer(&site.login.as_ref()?.issuer));
    let Some((site, issuer)) = site.zip(issuer) else { return Vec::new() };
    let is_about_it = |condition: &Condition| {
        condition.service.as_ref() == Some(&site.gateway)
            && (condition.kind == SITE_LOGIN && condition.may_be_about(name.as_str())
                || condition.kind == ISSUER_KEYS && condition.may_be_about(&issuer.url))
    };
    let own = conditions.iter().filter(|one| is_about_it(&one.condition));
    diagnose_hosts(state, &[], &Vec::from_iter(own.cloned()))
}

/// Returns the state to diagnose, in which the hosts that have only lost the servers are usable.
pub fn with_serving_hosts(state: &ClusterState, conditions: &[NodeCondition]) -> ClusterState {
    let mut state = state.clone();
    for serving in conditions.iter().filter(|one| one.condition.kind == STILL_SERVING) {
        let node = state.core_mut().nodes.get_mut(&serving.node);
        if let Some(node) = node.filter(|node| node.liveness == Liveness::Gone) {
            Arc::make_mut(node).liveness = Liveness::Suspect;
        }
    }
    state
}

/// Returns whether `condition` is about a listener that another host of the same gateway has.
fn is_served_elsewhere(state: &ClusterState, condition: &Condition, all: &[NodeCondition]) -> bool {
    let Some(gateway) = condition.service.as_ref().filter(|_| condition.kind == SITE_NOT_LISTENING)
    else {
        return false;
    };
    let reports_it =
        |node: &NodeName| all.iter().any(|one| one.node == *node && one.condition == *condition);
    !super::sites::gateway_nodes(state, gateway).into_iter().all(reports_it)
}

/// Agents may be newer than the servers, so their kinds do not become labels of a metric.
fn kind_of(condition: &Condition) -> ProblemKind {
    match condition.severity {
        _ if condition.kind == ProblemKind::ClusterUnsupported.as_str() => {
            ProblemKind::ClusterUnsupported
        }
        Severity::Outage => ProblemKind::HostOutage,
        Severity::Warning | Severity::Notice => ProblemKind::HostWarning,
    }
}
