//! Reads the hosts' reports for anything that speaks against the next step. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_core::adoption::{
    AdoptingHost, AdoptionProgress, CallEvent, CallEventKind, FleetAdoption,
};
use mesh_core::name::{NodeName, ServiceName};

/// Returns why a host has no report.
pub(super) fn silence(node: &NodeName, host: &AdoptingHost) -> String {
    let no_consent = "root has not opted in; run `touch /etc/mesh/adopt` there";
    format!("{node}: {}", host.error.as_deref().unwrap_or(no_consent))
}

/// Returns what keeps hosts from having carried out their plans. A host without instances may be
/// silent, and so may any if the hosts are not `all_needed`.
pub(super) fn unsettled(fleet: &FleetAdoption, all_needed: bool) -> Vec<String> {
    let mut found = Vec::new();
    for (node, host) in &fleet.hosts {
        let has_instances = !host.adoption.plan.instances.is_empty();
        match &host.progress {
            None => found.extend((has_instances && all_needed).then(|| silence(node, host))),
            Some(progress) if progress.revision != host.adoption.revision => {
                found.push(format!("{node}: it has not fetched its plan"));
            }
            Some(progress) => {
                let all = progress.pending.iter().chain(&progress.refusals);
                found.extend(all.filter(|_| has_instances).map(|cause| format!("{node}: {cause}")));
            }
        }
    }
    found
}

/// Returns the hosts that respond, and have not fetched their plans.
pub(super) fn behind(fleet: &FleetAdoption) -> Vec<String> {
    let late =
        reports(fleet).filter(|(node, has)| fleet.hosts[*node].adoption.revision != has.revision);
    late.map(|(node, _)| format!("{node}: it has not fetched its plan")).collect()
}

/// Returns the parts of their present plans that hosts refuse.
pub(super) fn refusals(fleet: &FleetAdoption) -> Vec<String> {
    let is_current = |(node, progress): &(&NodeName, &AdoptionProgress)| {
        progress.revision.is_some() && fleet.hosts[*node].adoption.revision == progress.revision
    };
    let current = reports(fleet).filter(is_current);
    let describe = |(node, progress): (&NodeName, &AdoptionProgress)| {
        Vec::from_iter(progress.refusals.iter().map(|cause| format!("{node}: {cause}")))
    };
    current.flat_map(describe).collect()
}

/// Returns the calls that could not use the mesh yet.
pub(super) fn broken_paths(fleet: &FleetAdoption) -> Vec<String> {
    let (mut found, mut planned) = (BTreeSet::new(), BTreeMap::<_, u64>::new());
    for (service, instance) in fleet.hosts.values().flat_map(|host| &host.adoption.plan.instances) {
        *planned.entry(service).or_default() += u64::from(instance.port.is_some());
    }
    for (node, progress) in reports(fleet) {
        for (service, known) in &progress.callees {
            let Some(planned) = planned.get(service) else { continue };
            if known < planned {
                found.insert(format!("{node} does not know all instances of {service}"));
            }
            let agents = progress.unreachable.get(service).into_iter().flatten();
            found.extend(agents.map(|agent| format!("{node} cannot reach the agent of {agent}")));
        }
    }
    Vec::from_iter(found)
}

/// Returns the calls of these `kinds` to `services` within the last `period`.
pub(super) fn calls(
    fleet: &FleetAdoption, kinds: &[CallEventKind], services: &BTreeSet<ServiceName>,
    period: Duration,
) -> Vec<String> {
    // The age of a direct call is rounded up to seconds, which must not hide one that was refused.
    let period = period + Duration::from_secs((kinds == [CallEventKind::Plaintext]).into());
    let mut found = Vec::new();
    for (node, progress) in reports(fleet) {
        for CallEvent { kind, service, peer, age_ms, .. } in &progress.events {
            let is_recent = Duration::from_millis(*age_ms) < period;
            let is_checked = kinds.contains(kind) && services.contains(service);
            if !is_recent || !is_checked || is_past(&fleet.hosts[node], service, kinds) {
                continue;
            }
            let callee = fleet.hosts.get(peer.as_str()).and_then(|host| host.progress.as_ref());
            found.push(match kind {
                // It would have failed without the mesh too.
                CallEventKind::Failed
                    if callee.is_some_and(|far| far.stopped.contains(service)) =>
                {
                    continue;
                }
                CallEventKind::Failed => {
                    format!("a call from {node} to {service} on {peer} failed")
                }
                CallEventKind::Plaintext => format!("{peer} calls {service} on {node} directly"),
                _ => format!("no rule allows {peer} to call {service} on {node}"),
            });
        }
    }
    found
}

/// Returns whether the instance on `host` has passed the step that checks these `kinds`. The calls
/// that it refuses must not hold up a new replica.
fn is_past(host: &AdoptingHost, service: &ServiceName, kinds: &[CallEventKind]) -> bool {
    let (confirmed, tried) = (host.adoption.confirmed_plan(), &host.adoption.plan);
    match kinds {
        [CallEventKind::Audited, ..] | [CallEventKind::Denied] => {
            confirmed.enforced.contains(service)
        }
        [CallEventKind::Plaintext] => {
            confirmed.closed.contains(service)
                && confirmed.instances.get(service) == tried.instances.get(service)
        }
        _ => false,
    }
}

/// Returns the connections of leaving services that are still open through the mesh.
pub(super) fn open_connections(fleet: &FleetAdoption) -> Vec<String> {
    let describe = |(node, progress): (&NodeName, &AdoptionProgress)| {
        Vec::from_iter(progress.open.iter().map(|(ends, count)| format!("{node}: {count} {ends}")))
    };
    reports(fleet).flat_map(describe).collect()
}

pub(super) fn reports(
    fleet: &FleetAdoption,
) -> impl Iterator<Item = (&NodeName, &AdoptionProgress)> {
    fleet.hosts.iter().filter_map(|(node, host)| Some((node, host.progress.as_ref()?)))
}
