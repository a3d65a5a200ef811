//! What else is known about a cause: where it runs, what its hosts report, and its load.

use std::collections::{BTreeMap, BTreeSet};

use super::causes::Observed;
use super::chains::SymptomGraph;
use super::changes::Changes;
use super::{AgentWarning, DISK_FULL, SERVER_OVERLOADED, STILL_SERVING, headline, revocations};
use crate::api::{Severity, TrafficProblem};
use crate::catalog::{Health, Liveness};
use crate::evidence::{AttemptOutcome, Change, Fact, FactKind, Symptom};
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::state::MeshState;
use crate::time::UnixMillis;

/// A change this long before a silence counts as its reason.
const PLANNED_MS: u64 = 120_000;
/// How much later than its last report something can still be heard from an agent that has gone.
const HEARD_MS: u64 = 6_000;
const CONDITIONS_MAX: usize = 4;

/// Returns the hosts that serve `service`.
pub(super) fn hosts_of<'a>(state: &'a MeshState, service: &ServiceName) -> BTreeSet<&'a NodeName> {
    let of_service = state.services.get(service).into_iter().flat_map(|it| &it.instances);
    let serving = of_service.filter(|(_, all)| all.values().any(|it| !it.spec.is_client_only()));
    serving.map(|(node, _)| node).collect()
}

/// Returns the host of the instance that has `symptom`, or all hosts of its service.
pub(super) fn hosts_with<'a>(state: &'a MeshState, symptom: &'a Symptom) -> BTreeSet<&'a NodeName> {
    let of_instance = symptom.instance.as_ref().map(|(node, _)| [node].into());
    of_instance.unwrap_or_else(|| hosts_of(state, &symptom.dst))
}

/// Returns whether callers still choose an instance.
pub(super) fn is_in_service(
    state: &MeshState, service: &ServiceName, node: &NodeName, id: &InstanceId,
) -> bool {
    let instance = state.services.get(service).and_then(|it| it.instances.get(node)?.get(id));
    let host = state.nodes.get(node).filter(|host| host.drained.is_none());
    instance.is_some_and(|instance| instance.spec.health == Health::Passing)
        && host.is_some_and(|host| host.liveness == Liveness::Alive)
}

/// Returns the hosts to which the agents on all of `hosts` cannot open a link.
pub(super) fn unreachable_from(
    observed: Observed<'_>, hosts: &BTreeSet<&NodeName>,
) -> BTreeSet<NodeName> {
    let of_host = |host: &&NodeName| {
        let own = observed.agents.iter().filter(|it| it.connected && it.node == **host);
        let warnings = own.flat_map(|agent| &agent.report.warnings);
        BTreeSet::from_iter(warnings.filter_map(|text| match AgentWarning::parse(text)? {
            AgentWarning::Unreachable { node, .. } => Some(node),
            _ => None,
        }))
    };
    hosts.iter().map(of_host).reduce(|a, b| &a & &b).unwrap_or_default()
}

/// Returns the context of `problem`, whose clearest symptom is `root`.
pub(super) fn of(
    observed: Observed<'_>, graph: &SymptomGraph<'_>, root: &Symptom, problem: &TrafficProblem,
) -> Vec<String> {
    use AttemptOutcome::{Abandoned, Backlogged, ConnectFailed, NoEndpoint, NoResponse, Reset};
    let service = problem.service.as_ref().unwrap_or(&root.dst);
    let hosts = match &problem.node {
        Some(node) => BTreeSet::from([node]),
        None => observed.state.instances(service).map(|instance| &instance.node).collect(),
    };
    let conditions = observed.conditions.iter().filter(|reported| {
        let condition = &reported.condition;
        hosts.contains(&reported.node)
            && condition.service.as_ref().is_none_or(|own| own == service)
            && (condition.severity != Severity::Notice
                || condition.kind == DISK_FULL
                || condition.service.is_some())
            && !problem.message.ends_with(&condition.message)
    });
    let conditions = conditions.take(CONDITIONS_MAX);
    let mut lines =
        Vec::from_iter(conditions.map(|it| format!("{}: {}", it.node, it.condition.message)));
    let all = observed.symptoms.facts.iter();
    let strains =
        all.filter(|it| it.is_strain() && it.kind.peer().is_none() && hosts.contains(&it.node));
    // A unit that is killed at its own limit says nothing about the host, and all wait on a busy
    // host.
    let is_implied = |fact: &Fact| {
        let mut same = strains.clone().filter(|it| it.node == fact.node && it.kind == fact.kind);
        let is_of_unit = fact.service.is_some();
        is_of_unit != (fact.kind == FactKind::Killed)
            && same.any(|it| it.service.is_some() != is_of_unit)
    };
    let own = strains.clone().filter(|it| it.service.as_ref().is_none_or(|own| own == service));
    let own = own.filter(|fact| match fact.kind {
        // The process may have been any, so this is worth a line only if the service has vanished.
        FactKind::Killed if fact.service.is_none() => {
            matches!(root.outcome(), Some(ConnectFailed | NoEndpoint | NoResponse | Reset))
                && fact.since.0.abs_diff(root.since.0) < PLANNED_MS
        }
        FactKind::Killed | FactKind::Restarted => !root.is_error_response(),
        FactKind::Memory => true,
        _ => matches!(root.outcome(), None | Some(Abandoned | Backlogged | NoResponse)),
    });
    // The gravest fact of each host and unit says enough.
    let mut told = BTreeSet::new();
    let facts = own.filter(|it| !is_implied(it) && told.insert((&it.node, it.service.is_some())));
    let facts = facts.map(|fact| fact.describe(observed.now));
    lines.extend(facts.filter(|text| !problem.message.contains(text)).take(CONDITIONS_MAX));
    let is_surge = |it: &&Symptom| matches!(it.change, Change::Surge { .. }) && root.is_harm();
    let surge =
        graph.of(root.dst.as_str()).filter(is_surge).max_by(|a, b| a.rate.total_cmp(&b.rate));
    lines.extend(surge.map(headline::load));
    // A service that gets no calls makes none either.
    let is_reached = matches!(
        root.outcome(),
        None | Some(AttemptOutcome::ServerError | AttemptOutcome::GrpcStatus)
    );
    let silent =
        graph.from(root.dst.as_str()).filter(|it| is_reached && it.change == Change::Silent);
    let silent = super::list(
        silent.filter(|it| it.since.0.abs_diff(root.since.0) < PLANNED_MS).map(|it| &it.dst),
        ", ",
    );
    lines
        .extend((!silent.is_empty()).then(|| format!("{} has stopped calling {silent}", root.dst)));
    lines
}

/// Returns the hosts whose agents are gone, each with the time at which it was last heard from.
pub(super) fn lost_hosts(observed: Observed<'_>) -> BTreeMap<&NodeName, UnixMillis> {
    let Observed { agents, conditions, symptoms, .. } = observed;
    let silent = symptoms.facts.iter().filter(|fact| fact.kind == FactKind::Silent);
    let disconnected = agents.iter().filter(|agent| !agent.connected);
    let mut lost = BTreeMap::from_iter(disconnected.map(|agent| (&agent.node, agent.seen)));
    // The stream of a host without power stays open for a while.
    let is_unheard = |fact: &&Fact| {
        agents
            .iter()
            .all(|agent| agent.node != fact.node || agent.seen.since(fact.since) < HEARD_MS)
    };
    lost.extend(silent.filter(is_unheard).map(|fact| (&fact.node, fact.since)));
    for serving in conditions.iter().filter(|it| it.condition.kind == STILL_SERVING) {
        lost.remove(&serving.node);
    }
    // If no agent is connected, the servers are more likely to be cut off than the hosts.
    if agents.iter().all(|agent| !agent.connected || lost.contains_key(&agent.node)) {
        lost.clear();
    }
    // The revocation is the reason that such an agent is gone.
    lost.retain(|node, _| revocations::of_node(observed.state, node).is_none());
    lost
}

/// Returns whether `caller` could still make the calls that have fallen `silent`, and no change
/// explains it.
pub(super) fn is_unplanned(
    observed: Observed<'_>, changes: &Changes, caller: &ServiceName, silent: &Symptom,
) -> bool {
    let state = observed.state;
    let hosts = BTreeSet::from_iter(state.instances(caller).map(|instance| &instance.node));
    // The agents of older releases, and those that have no connection, report nothing.
    let can_tell = observed.agents.iter().any(|it| it.connected && hosts.contains(&it.node))
        && observed.conditions.iter().all(|it| it.condition.kind != SERVER_OVERLOADED);
    let is_drained =
        hosts.iter().all(|node| state.nodes.get(*node).is_some_and(|it| it.drained.is_some()));
    let (from, to) = (silent.since.0.saturating_sub(PLANNED_MS), silent.since.plus(HEARD_MS));
    let is_changed =
        |service: &ServiceName| changes.has_changed(service.as_str(), UnixMillis(from), to);
    // The visitors of a site may sleep.
    let may_be_night = silent.is_first_day && state.sites().any(|site| site.gateway == *caller);
    can_tell
        && !is_drained
        && !may_be_night
        && state.has_service(&silent.dst)
        && !is_changed(caller)
        && !is_changed(&silent.dst)
}
