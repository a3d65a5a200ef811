//! Gives an incident one identity, one start and its highest severity for as long as it lasts.

use std::collections::{BTreeMap, BTreeSet};

use super::ProblemKind;
use super::causes::{Observed, is_of};
use super::changes::Changes;
use crate::api::Incident;
use crate::name::{NodeName, ServiceName};
use crate::time::UnixMillis;

/// An incident that may return is listed until it has been quiet for this long.
const HELD_MS: u64 = 120_000;
/// One that callers observe again within this time is the same incident.
const SAME_INCIDENT_MS: u64 = 300_000;
/// The same for a problem that the catalog or a host states. Its victims recover within this time
/// too.
const RECURRENCE_MS: u64 = 30_000;
/// A change this shortly before the last sign of an incident may be what ended it.
const REPAIR_MS: u64 = 90_000;
const REMEMBERED_MAX: usize = 10_000;

/// What identifies an incident while its figures change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IncidentKey {
    /// The kind of a stated problem. That of an observed incident changes with its severity.
    kind: Option<String>,
    service: Option<ServiceName>,
    node: Option<NodeName>,
}

/// The recent incidents. State kind: *ephemeral*.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct IncidentMemory(BTreeMap<IncidentKey, Remembered>);

#[derive(Debug)]
struct Remembered {
    incident: Incident,
    seen_at: UnixMillis,
    /// Whether it has been quiet and come back.
    has_returned: bool,
    /// Whether it is listed although it is quiet.
    is_held: bool,
    is_quiet: bool,
    is_repaired: bool,
}

impl IncidentKey {
    /// Returns the key of `incident`.
    pub fn of(Incident { problem, is_observed, .. }: &Incident) -> Self {
        let has_subject = problem.service.is_some() || problem.node.is_some();
        let is_followed = *is_observed && has_subject;
        Self {
            kind: (!is_followed).then(|| problem.kind.clone()),
            service: problem.service.clone(),
            node: problem.node.clone().filter(|_| !is_followed || problem.service.is_none()),
        }
    }
}

impl IncidentMemory {
    /// Takes note of the `current` incidents of the whole mesh.
    pub fn update(&mut self, observed: Observed<'_>, current: &[Incident]) {
        let now = observed.now;
        let current = self.without_echoes(current.to_vec(), now);
        let keys = BTreeSet::from_iter(current.iter().map(IncidentKey::of));
        let mut changes = None;
        self.0.retain(|key, known| {
            if keys.contains(key) {
                return true;
            }
            if !std::mem::replace(&mut known.is_quiet, true) && key.kind.is_none() {
                let changes = changes.get_or_insert_with(|| Changes::new(observed));
                known.is_repaired = known.ends_with_change(changes, now);
                known.is_held =
                    (known.has_returned || known.incident.may_return) && !known.is_repaired;
            }
            // A deeper cause has been found, or the catalog now states this one.
            let is_replaced = current.iter().any(|other| {
                let problem = &known.incident.problem;
                is_victim(&known.incident, other)
                    || other.is_observed
                        && problem.service.is_none()
                        && other.problem.node == problem.node
            });
            let kept_ms = if key.kind.is_none() && !known.is_repaired {
                SAME_INCIDENT_MS
            } else {
                RECURRENCE_MS
            };
            now.0.abs_diff(known.seen_at.0) <= kept_ms && !(key.kind.is_none() && is_replaced)
        });
        for mut incident in current {
            let key = IncidentKey::of(&incident);
            if self.0.get(&key).is_some_and(|known| known.is_other_than(&incident, now)) {
                self.0.remove(&key);
            }
            self.continue_known(&mut incident, now);
            let known = self.0.get(&key);
            let has_returned = known.is_some_and(|known| {
                known.has_returned || known.is_quiet && now.since(known.seen_at) > RECURRENCE_MS / 2
            });
            if known.is_some() || self.0.len() < REMEMBERED_MAX {
                let (is_held, is_quiet) = (false, false);
                self.0.insert(
                    key,
                    Remembered {
                        incident,
                        seen_at: now,
                        has_returned,
                        is_held,
                        is_quiet,
                        is_repaired: false,
                    },
                );
            }
        }
    }

    /// Returns the `current` incidents with their history, and then those that are quiet but not
    /// over. `is_visible` selects the services whose incidents may be described.
    pub fn recall(
        &self, current: Vec<Incident>, now: UnixMillis, is_visible: impl Fn([&String; 2]) -> bool,
    ) -> Vec<Incident> {
        let mut all = self.without_echoes(current, now);
        all.iter_mut().for_each(|incident| self.continue_known(incident, now));
        let keys = BTreeSet::from_iter(all.iter().map(IncidentKey::of));
        for (key, known) in self.0.iter().filter(|(key, _)| !keys.contains(key)) {
            if !known.is_held || now.since(known.seen_at) > HELD_MS {
                continue;
            }
            let (mut incident, shows) =
                (known.incident.clone(), |name: &String| is_visible([name, name]));
            incident.affected.retain(|it| it.is_site || shows(&it.name));
            let is_whole = incident.affected.len() == known.incident.affected.len();
            if key.service.as_ref().map_or(is_whole, |service| shows(&service.to_string())) {
                incident.context.retain(|_| is_whole);
                let (quiet, left) = (now.since(known.seen_at), HELD_MS / 60_000);
                let line =
                    format!("quiet for {} s; it is over after {left} quiet minutes", quiet / 1000);
                incident.context.insert(0, line);
                all.push(incident);
            }
        }
        all.sort_by_key(|incident| {
            (!incident.is_observed, incident.is_observed.then_some(incident.severity))
        });
        all
    }

    /// Removes the incidents of services that only recover later than their cause has.
    fn without_echoes(&self, mut current: Vec<Incident>, now: UnixMillis) -> Vec<Incident> {
        let keys = BTreeSet::from_iter(current.iter().map(IncidentKey::of));
        let ended = self.0.iter().filter(|(key, known)| {
            key.kind.is_none() && !keys.contains(key) && now.since(known.seen_at) <= RECURRENCE_MS
        });
        let ended = Vec::from_iter(ended.map(|(_, known)| known));
        current.retain(|incident| {
            !incident.may_return || !ended.iter().any(|known| is_victim(incident, &known.incident))
        });
        current
    }

    /// Gives `incident` the earliest start and the highest severity that it has had.
    fn continue_known(&self, incident: &mut Incident, now: UnixMillis) {
        let known = self.0.get(&IncidentKey::of(incident));
        let known = known.filter(|it| !it.is_other_than(incident, now)).map(|it| &it.incident);
        let starts = [incident.problem.since, known.and_then(|known| known.problem.since)];
        incident.problem.since = starts.into_iter().flatten().chain([now]).min();
        // The last symptoms of a fault that the catalog has stated are not worth a wait.
        incident.may_return &= known.is_none_or(|known| known.may_return);
        let Some(known) = known.filter(|_| is_by_symptoms(incident)) else { return };
        if is_by_symptoms(known) && known.severity <= incident.severity {
            incident.problem.kind.clone_from(&known.problem.kind);
        } else if known.severity < incident.severity {
            ProblemKind::FailingRequests.as_str().clone_into(&mut incident.problem.kind);
        }
        incident.severity = incident.severity.min(known.severity);
    }
}

impl Remembered {
    /// Returns whether `incident`, which has the same subject, is another fault: errors after a
    /// lack of endpoints, for example, delays after errors, or loss on another link of a host.
    fn is_other_than(&self, incident: &Incident, now: UnixMillis) -> bool {
        let nature = |it: &Incident| (it.may_return, it.is_delay, it.other_end.clone());
        let has_ended = self.is_quiet && now.since(self.seen_at) > RECURRENCE_MS / 2;
        nature(&self.incident) != nature(incident) && (has_ended || self.is_repaired)
    }

    /// Returns whether its service has changed since it began, shortly before it ended.
    fn ends_with_change(&self, changes: &Changes, now: UnixMillis) -> bool {
        let problem = &self.incident.problem;
        let began = problem.since.unwrap_or(now).plus(RECURRENCE_MS / 2);
        let from = began.max(UnixMillis(self.seen_at.0.saturating_sub(REPAIR_MS)));
        problem.service.as_ref().is_some_and(|it| changes.has_changed(it.as_str(), from, now))
    }
}

fn is_victim(incident: &Incident, cause: &Incident) -> bool {
    let service = incident.problem.service.as_ref().map(ServiceName::as_str);
    cause.affected.iter().any(|it| !it.is_site && Some(it.name.as_str()) == service)
}

/// Returns whether the kind of `incident` depends on its figures, which change.
fn is_by_symptoms(incident: &Incident) -> bool {
    use ProblemKind::{ElevatedErrors, FailingRequests, SlowResponses};
    is_of(&incident.problem, &[FailingRequests, ElevatedErrors, SlowResponses])
}
