//! The recent changes to services, hosts and policy, and how likely each is to have caused a
//! symptom.

use std::collections::BTreeMap;

use super::causes::Observed;
use crate::api::Event;
use crate::audit::{AuditEntry, AuditScope};
use crate::catalog::WAKE_KEY;
use crate::evidence::FactKind;
use crate::state::MeshState;
use crate::time::UnixMillis;

/// How much earlier than its start the time of a symptom can be.
const IMPRECISION_MS: u64 = 10_000;
/// A change within this time before a symptom has its full weight.
const AT_ONCE_MS: u64 = 15_000;
/// A change is looked for this far back, so that a long incident keeps its explanation.
const SEARCHED_MS: u64 = 86_400_000;
const ENTRIES_MAX: usize = 2_000;
const TEXT_CHARS_MAX: usize = 160;

/// What was changed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Service(String),
    Host(String),
    /// The policy of a service.
    Policy(String),
    /// What concerns all services, such as the access mode.
    Mesh,
}

/// How often a change of this kind does harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Risk {
    /// An instance or a host comes or goes.
    Routine,
    /// Code or configuration is new.
    Release,
}

#[derive(Clone, Debug)]
pub(super) struct RecentChange {
    pub(super) at: UnixMillis,
    pub(super) risk: Risk,
    /// Completes "began just after".
    pub(super) text: String,
}

/// The recent changes, by their targets.
#[derive(Debug, Default)]
pub(super) struct Changes(BTreeMap<Target, Vec<RecentChange>>);

/// One instance in an audit entry: `ID of SERVICE port PORT meta PAIRS calls UPSTREAMS`.
struct Registration<'a> {
    id: &'a str,
    service: &'a str,
    meta: &'a str,
}

impl RecentChange {
    /// Returns the evidence that it has caused what began at `since`. See decision 0029.
    pub(super) fn weight(&self, risk: Risk, since: UnixMillis) -> f64 {
        let (full, reach_ms) = match risk {
            Risk::Routine => (3.25, 30_000.0),
            Risk::Release => (7.0, 300_000.0),
        };
        let age = |ms: f64| (ms / AT_ONCE_MS as f64).max(1.0).ln();
        let left = 1.0 - age(since.since(self.at) as f64) / age(reach_ms);
        if self.at > since.plus(IMPRECISION_MS) { 0.0 } else { full * left.max(0.0).powi(2) }
    }

    /// Returns the line that relates it to what began at `since`.
    pub(super) fn describe(&self, since: UnixMillis) -> String {
        let gap = match since.since(self.at) / 1000 {
            ..5 => "just".to_owned(),
            seconds @ 5..120 => format!("about {seconds} s"),
            seconds => format!("{} min", seconds / 60),
        };
        let more = if self.text.chars().count() > TEXT_CHARS_MAX { "..." } else { "" };
        format!("began {gap} after {:.TEXT_CHARS_MAX$}{more}", self.text)
    }
}

impl Changes {
    pub(super) fn new(Observed { state, events, symptoms, now, .. }: Observed<'_>) -> Self {
        let mut changes = Self::default();
        for scope in AuditScope::ALL {
            let entries = state.audit_log(scope).into_iter().flat_map(|log| log.entries.values());
            let recent = entries.rev().take(ENTRIES_MAX);
            let recent = recent.take_while(|entry| now.since(entry.at) <= SEARCHED_MS);
            for entry in recent.filter(|entry| entry.what == "sync_instances") {
                changes.add_registrations(state, entry);
            }
        }
        events.iter().for_each(|event| changes.add_event(state, event));
        for fact in symptoms.facts.iter().filter(|it| matches!(it.kind, FactKind::NewProgram(_))) {
            let Some(service) = &fact.service else { continue };
            let change =
                RecentChange { at: fact.since, risk: Risk::Release, text: fact.describe(now) };
            changes.add(Target::Service(service.to_string()), change);
        }
        changes
    }

    pub(super) fn of(&self, target: &Target) -> impl Iterator<Item = &RecentChange> + use<'_> {
        self.0.get(target).into_iter().flatten()
    }

    /// Returns whether `service` or its policy has changed between two times.
    pub(super) fn has_changed(&self, service: &str, from: UnixMillis, to: UnixMillis) -> bool {
        let targets = [Target::Service(service.to_owned()), Target::Policy(service.to_owned())];
        let mut all = targets.iter().chain([&Target::Mesh]).flat_map(|target| self.of(target));
        all.any(|change| (from..=to).contains(&change.at))
    }

    fn add(&mut self, target: Target, change: RecentChange) {
        self.0.entry(target).or_default().push(change);
    }

    fn add_registrations(&mut self, state: &MeshState, entry: &AuditEntry) {
        let (old, new, node) = (parse(&entry.before), parse(&entry.after), &entry.target);
        let mut add = |service: &str, risk, what: String| {
            let change =
                RecentChange { at: entry.at, risk, text: format!("{service} {what} on {node}") };
            self.add(Target::Service(service.to_owned()), change);
        };
        for Registration { id, service, meta } in &new {
            let replaced = old.iter().filter(|it| it.service == *service);
            let before = replaced.max_by_key(|it| it.id == *id);
            let version = version_in(meta);
            // A canary or a blue-green deployment adds an instance beside the others.
            let of_sibling = || {
                let siblings = state.services.get(*service)?.instances.values();
                let older =
                    siblings.flat_map(|it| it.values()).filter(|it| it.modified < entry.revision);
                let mut versions = older.filter_map(|it| it.spec.meta.get("version"));
                versions.find(|other| Some(other.as_str()) != version).map(String::as_str)
            };
            let previous = before.map_or_else(of_sibling, |before| version_in(before.meta));
            match (previous, version, before) {
                (Some(from), Some(to), _) if from != to => {
                    add(service, Risk::Release, format!("went from version {from} to {to}"));
                }
                // A pool that has scaled to zero replaces its last instance, which is no release.
                (.., Some(before))
                    if before.meta != *meta && *meta != "nothing" && !meta.contains(WAKE_KEY) =>
                {
                    add(service, Risk::Release, format!("was registered with {meta}"));
                }
                (.., Some(before)) if before.id == *id => {
                    add(service, Risk::Routine, "changed its registration".to_owned());
                }
                _ => add(service, Risk::Routine, format!("got the instance {id}")),
            }
        }
        for gone in old.iter().filter(|old| new.iter().all(|new| new.service != old.service)) {
            add(gone.service, Risk::Routine, format!("lost the instance {}", gone.id));
        }
    }

    fn add_event(&mut self, state: &MeshState, event: &Event) {
        let Event { at, subject, text, .. } = event;
        let mut add = |target, risk| {
            let text = format!("this change to {subject}: {text}");
            self.add(target, RecentChange { at: *at, risk, text });
        };
        let service = || Target::Service(subject.split('/').next().unwrap_or_default().to_owned());
        match event.what.as_str() {
            "apply_policy" | "take_back_policy" => {
                let all = state.policy.services.iter();
                let changed = all.filter(|(_, policy)| Some(policy.modified) == event.revision);
                changed.for_each(|(name, _)| add(Target::Policy(name.to_string()), Risk::Routine));
                // A file that has been removed may have been about anything.
                if subject.split(',').any(|file| !state.policy.files.contains_key(file)) {
                    add(Target::Mesh, Risk::Routine);
                }
            }
            "promote_rollout" | "retry_rollout" | "set_secret" | "delete_secret" => {
                add(service(), Risk::Release);
            }
            "start_rollout" | "abort_rollout" | "scale_override" => add(service(), Risk::Routine),
            "node_alive" | "drain_node" | "set_node_address" | "set_node_policy" => {
                add(Target::Host(subject.clone()), Risk::Routine);
            }
            "set_access" | "restore" | "step_ca" => add(Target::Mesh, Risk::Routine),
            _ => {}
        }
    }
}

fn parse(text: &str) -> Vec<Registration<'_>> {
    let one = |text| {
        let (id, rest) = str::split_once(text, " of ")?;
        let (service, rest) = rest.split_once(" port ")?;
        let (meta, _) = rest.split_once(" meta ")?.1.rsplit_once(" calls ")?;
        Some(Registration { id, service, meta })
    };
    text.split("; ").filter_map(one).collect()
}

fn version_in(meta: &str) -> Option<&str> {
    meta.split(',').find_map(|pair| pair.strip_prefix("version="))
}
