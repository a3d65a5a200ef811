//! What else is known about a cause: its hosts' conditions, its load, and the last change before it.

use std::collections::BTreeSet;

use super::causes::Observed;
use super::chains::SymptomGraph;
use super::{DISK_FULL, headline};
use crate::api::{Event, Severity, TrafficProblem};
use crate::catalog::{Health, Liveness};
use crate::evidence::{AttemptOutcome, Change, Symptom};
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::state::MeshState;
use crate::time::UnixMillis;

/// How long before an incident a change is mentioned, and before silence counts as its reason.
const CHANGE_MS: u64 = 3_600_000;
const PLANNED_MS: u64 = 120_000;
/// How much earlier than its start the time of a symptom can be.
const IMPRECISION_MS: u64 = 5_000;
const CHANGE_CHARS_MAX: usize = 160;
const CONDITIONS_MAX: usize = 4;

/// Returns the hosts that serve `service`.
pub(super) fn hosts_of<'a>(state: &'a MeshState, service: &ServiceName) -> BTreeSet<&'a NodeName> {
    let of_service = state.services.get(service).into_iter().flat_map(|it| &it.instances);
    let serving = of_service.filter(|(_, all)| all.values().any(|it| !it.spec.is_client_only()));
    serving.map(|(node, _)| node).collect()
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

/// Returns the context of `problem`, whose clearest symptom is `root`.
pub(super) fn of(
    observed: Observed<'_>, graph: &SymptomGraph<'_>, root: &Symptom, problem: &TrafficProblem,
) -> Vec<String> {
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
    let since = problem.since.unwrap_or(root.since);
    let change = last_change(observed, service, &hosts, since, CHANGE_MS);
    lines.extend(change.map(|Event { at, subject, text, .. }| {
        let gap = match since.since(*at) / 1000 {
            ..5 => "just".to_owned(),
            seconds @ 5..120 => format!("about {seconds} s"),
            seconds => format!("{} min", seconds / 60),
        };
        let more = if text.chars().count() > CHANGE_CHARS_MAX { "..." } else { "" };
        format!("began {gap} after this change to {subject}: {text:.CHANGE_CHARS_MAX$}{more}")
    }));
    lines
}

/// Returns whether `caller` could still make the calls that have fallen `silent`, and no change explains it.
pub(super) fn is_unplanned(observed: Observed<'_>, caller: &ServiceName, silent: &Symptom) -> bool {
    let state = observed.state;
    let hosts = BTreeSet::from_iter(state.instances(caller).map(|instance| &instance.node));
    // The agents of older releases, and those that have no connection, report nothing.
    let can_tell = observed.agents.iter().any(|it| it.connected && hosts.contains(&it.node));
    let is_drained =
        hosts.iter().all(|node| state.nodes.get(*node).is_some_and(|it| it.drained.is_some()));
    let is_changed =
        |service| last_change(observed, service, &hosts, silent.since, PLANNED_MS).is_some();
    can_tell
        && !is_drained
        && state.has_service(&silent.dst)
        && !is_changed(caller)
        && !is_changed(&silent.dst)
}

/// Returns the last event up to `within_ms` before `since` that changed `service` or one of its `hosts`.
fn last_change<'a>(
    Observed { state, events, .. }: Observed<'a>, service: &ServiceName,
    hosts: &BTreeSet<&NodeName>, since: UnixMillis, within_ms: u64,
) -> Option<&'a Event> {
    let mentions = |text: &str| {
        let mut words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
        words.any(|word| word == service.as_str())
    };
    let is_of_host = |event: &Event| hosts.iter().any(|host| host.as_str() == event.subject);
    let is_related = |event: &&Event| match event.what.as_str() {
        // A file that has been removed may have been about anything.
        "apply_policy" | "take_back_policy" => event.subject.split(',').any(|name| {
            state.policy.files.get(name).is_none_or(|active| mentions(&active.file.text))
        }),
        "sync_instances" => is_of_host(event) && mentions(&event.text),
        "instance_passing" => mentions(&event.text),
        "node_alive" | "drain_node" | "set_node_address" | "set_node_policy" => is_of_host(event),
        "promote_rollout" | "abort_rollout" | "retry_rollout" | "scale_override" => {
            mentions(&event.subject)
        }
        "set_secret" | "delete_secret" => event.subject.split('/').next() == Some(service.as_str()),
        "set_access" | "restore" | "step_ca" => true,
        _ => false,
    };
    let before = events.iter().rev().filter(|event| event.at <= since.plus(IMPRECISION_MS));
    before.filter(|event| since.since(event.at) <= within_ms).find(is_related)
}
