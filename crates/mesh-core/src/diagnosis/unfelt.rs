//! The incidents that need no symptom of a callee: callers that have fallen silent, links that lose
//! packets, and units that keep dying.

use std::cmp::{Reverse, min_by_key};
use std::collections::{BTreeMap, BTreeSet};

use super::causes::{Observed, is_of, is_of_host};
use super::changes::Changes;
use super::{ProblemKind, context, headline, list, verdicts};
use crate::api::{Affected, Incident, TrafficProblem};
use crate::evidence::{Change, Fact, FactKind, Symptom};
use crate::name::{NodeName, ServiceName};
use crate::remedy;
use crate::time::UnixMillis;

/// Silence within this time of the loss of an agent, or of another outage, is related to it.
const RELATED_MS: u64 = 45_000;
/// A link that retransmits this share for this long delays calls, even if too few for a symptom.
const LOSS_PERCENT: u64 = 8;
const LOSS_MS: u64 = 30_000;

/// Reports the callers that have fallen silent, unless one of `incidents` is the reason.
pub(super) fn silences(
    observed: Observed<'_>, changes: &Changes, symptoms: &[Symptom], problems: &[TrafficProblem],
    incidents: &[Incident], is_visible: &impl Fn([&String; 2]) -> bool,
) -> Vec<Incident> {
    let is_silent = |symptom: &&Symptom| symptom.change == Change::Silent;
    let uncalled = BTreeSet::from_iter(symptoms.iter().filter(is_silent).map(|it| it.dst.as_str()));
    let first = symptoms.iter().filter(is_silent).filter(|symptom| {
        !uncalled.contains(symptom.src.as_str())
            && is_visible([&symptom.src, &symptom.dst.to_string()])
    });
    let mut by_subject = BTreeMap::new();
    for symptom in first {
        let Ok(caller) = symptom.src.parse::<ServiceName>() else { continue };
        let is_near = |since: UnixMillis| since.0.abs_diff(symptom.since.0) <= RELATED_MS;
        let is_own = |problem: &TrafficProblem| problem.service.as_ref() == Some(&caller);
        let involves = |it: &Incident| {
            is_own(&it.problem) || it.affected.iter().any(|one| one.name == symptom.src)
        };
        let is_explained = problems.iter().any(is_own)
            || incidents.iter().any(|it| involves(it) && it.problem.since.is_some_and(is_near));
        let problem = match lost_host(observed, &caller, is_near) {
            _ if is_explained => continue,
            Some(node) if incidents.iter().any(|it| is_of_host(&it.problem, node)) => continue,
            Some(node) => headline::of_lost_caller(symptom, &caller, node),
            None if symptom.is_firm
                && context::is_unplanned(observed, changes, &caller, symptom) =>
            {
                headline::of(observed.state, symptom, symptom, false)
            }
            None => continue,
        };
        let mut incident = Incident::new(TrafficProblem { since: Some(symptom.since), ..problem });
        incident.is_observed = true;
        let subject = (incident.problem.service.clone(), incident.problem.node.clone());
        let Incident { problem, affected, .. } = by_subject.entry(subject).or_insert(incident);
        if problem.service.is_none() && affected.iter().all(|it| it.name != symptom.src) {
            affected.push(Affected {
                name: symptom.src.clone(),
                is_site: false,
                effect: String::new(),
            });
        }
    }
    by_subject.into_values().collect()
}

/// Returns a host of `caller`, if the agents of all are gone and the last went at a time that
/// `is_near`.
fn lost_host<'a>(
    observed: Observed<'a>, caller: &ServiceName, is_near: impl Fn(UnixMillis) -> bool,
) -> Option<&'a NodeName> {
    let (state, lost) = (observed.state, context::lost_hosts(observed));
    let hosts = state.instances(caller).map(|instance| lost.get_key_value(&instance.node));
    let (node, at) = Option::<Vec<_>>::from_iter(hosts)?.into_iter().max_by_key(|it| it.1)?;
    let is_planned =
        state.nodes.get(*node)?.drained.is_some() || state.groups().group_of(node).is_some();
    (!is_planned && is_near(*at)).then_some(*node)
}

/// Returns a warning for each link that loses many packets, unless one of its ends is known to be
/// down or is the cause of one of `incidents`.
pub(super) fn lossy_paths(
    observed: Observed<'_>, problems: &[TrafficProblem], incidents: &[Incident],
) -> Vec<Incident> {
    let Observed { state, symptoms, now, .. } = observed;
    let lost = context::lost_hosts(observed);
    let is_explained = |node: &NodeName| {
        let unreachable = problems.iter().filter(|it| is_of(it, &[ProblemKind::UnreachableHost]));
        let mut known = incidents.iter().map(|it| &it.problem).chain(unreachable);
        lost.contains_key(node)
            || state.nodes.get(node).is_none_or(|it| it.drained.is_some())
            || known.any(|problem| is_of_host(problem, node))
    };
    let lossy = Vec::from_iter(symptoms.facts.iter().filter_map(|fact| {
        let FactKind::Retransmissions(peer) = &fact.kind else { return None };
        let is_lasting = fact.value >= LOSS_PERCENT && now.since(fact.since) >= LOSS_MS;
        (is_lasting && !is_explained(&fact.node) && !is_explained(peer)).then_some((fact, peer))
    }));
    let mut others = BTreeMap::<&NodeName, BTreeSet<&NodeName>>::new();
    for (Fact { node, .. }, peer) in &lossy {
        others.entry(node).or_default().insert(peer);
        others.entry(peer).or_default().insert(node);
    }
    let warning = |(fact, peer): (&Fact, &NodeName)| {
        // All bad links of one host are one incident.
        let node = min_by_key(&fact.node, peer, |it| (Reverse(others[it].len()), *it));
        let (ends, reason) = (list(&others[node], ", "), fact.describe(now));
        let message = format!("packets are lost between {node} and {ends}: {reason}");
        let problem = ProblemKind::SlowResponses
            .problem(message, verdicts::check_path(observed, &fact.node, peer));
        let problem =
            TrafficProblem { node: Some(node.clone()), since: Some(fact.since), ..problem };
        let other_end = others[node].first().map(|it| (*it).clone());
        let incident = Incident { is_observed: true, other_end, ..Incident::new(problem) };
        Incident { may_return: true, is_delay: true, ..incident }
    };
    lossy.iter().copied().map(warning).collect()
}

/// Returns a warning for each service that is killed for memory again and again, unless it has an
/// incident.
pub(super) fn crash_loops(
    observed: Observed<'_>, incidents: &[Incident], is_visible: &impl Fn([&String; 2]) -> bool,
) -> Vec<Incident> {
    let kills =
        observed.symptoms.facts.iter().filter(|it| it.kind == FactKind::Killed && it.value > 1);
    let warning = |fact: &Fact| {
        let service = fact.service.as_ref()?;
        let is_told = incidents.iter().any(|it| it.problem.service.as_ref() == Some(service));
        let fix = remedy::raise_memory(service, &fact.node);
        let problem = TrafficProblem {
            service: Some(service.clone()),
            node: Some(fact.node.clone()),
            since: Some(fact.since),
            ..ProblemKind::HostWarning.problem(fact.describe(observed.now), fix)
        };
        let name = service.to_string();
        (!is_told && is_visible([&name, &name])).then(|| Incident::new(problem))
    };
    kills.filter_map(warning).collect()
}
