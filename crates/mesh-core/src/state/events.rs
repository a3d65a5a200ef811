//! Derives human-readable events from the difference between two states.

use std::sync::Arc;

use imbl::ordmap::DiffItem;

use super::{MeshState, ServiceInstances};
use crate::api::Event;
use crate::audit::{AuditEntry, AuditLog, AuditScope};
use crate::catalog::{Instance, Liveness, Node};
use crate::revision::Revision;

/// An event. Audit entries are formatted only on demand.
#[derive(Clone, Debug)]
pub enum StateEvent {
    /// A change from the audit log.
    Audited(Arc<AuditEntry>),
    /// An observed change of liveness or health.
    Seen(Box<Event>),
}

impl StateEvent {
    /// Converts this to an API event.
    pub fn event(&self) -> Event {
        match self {
            Self::Audited(entry) => audited_event(entry),
            Self::Seen(event) => Event::clone(event),
        }
    }

    fn revision(&self) -> Option<Revision> {
        match self {
            Self::Audited(entry) => Some(entry.revision),
            Self::Seen(event) => event.revision,
        }
    }
}

impl From<Event> for StateEvent {
    fn from(event: Event) -> Self {
        Self::Seen(Box::new(event))
    }
}

impl MeshState {
    /// Returns the events since `before` in revision order: audit entries, and changes of node
    /// liveness and instance health. Intermediate changes are visible only if they were audited.
    pub fn events_since(&self, before: &Self) -> Vec<StateEvent> {
        let audited = AuditScope::ALL
            .into_iter()
            .flat_map(|scope| new_entries(before.audit_log(scope), self.audit_log(scope)));
        let mut events: Vec<StateEvent> = audited.cloned().map(StateEvent::Audited).collect();
        for item in before.nodes.diff(&self.nodes) {
            if let DiffItem::Update { old: (_, old), new: (_, new) } = item
                && old.liveness != new.liveness
            {
                events.push(self.node_event(new).into());
            }
        }
        for item in before.services.diff(&self.services) {
            if let DiffItem::Update { old: (_, old), new: (_, new) } = item {
                events.extend(self.health_events(old, new).into_iter().map(StateEvent::from));
            }
        }
        events.sort_by_key(StateEvent::revision);
        events
    }

    fn node_event(&self, node: &Node) -> Event {
        let (what, text) = match node.liveness {
            Liveness::Alive => ("node_alive", "its agent is sending heartbeats again".to_owned()),
            Liveness::Suspect => {
                ("node_suspect", "unreachable, together with many other nodes".to_owned())
            }
            Liveness::Gone => ("node_gone", format!("last seen at {}", node.last_seen)),
        };
        Event {
            at: self.clock,
            revision: Some(node.modified),
            what: what.to_owned(),
            subject: node.name.to_string(),
            by: "mesh".to_owned(),
            text,
        }
    }

    fn health_events(&self, old: &ServiceInstances, new: &ServiceInstances) -> Vec<Event> {
        let mut events = Vec::new();
        for item in old.instances.diff(&new.instances) {
            let DiffItem::Update { old: (_, old), new: (_, new) } = item else { continue };
            for item in old.diff(new) {
                if let DiffItem::Update { old: (_, old), new: (_, new) } = item
                    && old.spec.health != new.spec.health
                    && !new.spec.is_leaving()
                {
                    events.push(self.health_event(new));
                }
            }
        }
        events
    }

    fn health_event(&self, instance: &Instance) -> Event {
        let Instance { node, spec, modified } = instance;
        let health = spec.health.as_str();
        let failing = spec.checks.iter().filter(|(_, check)| !check.passing);
        let failing: String =
            failing.map(|(name, check)| format!("; {name}: {}", check.output)).collect();
        Event {
            at: self.clock,
            revision: Some(*modified),
            what: format!("instance_{health}"),
            subject: format!("{} on {node}", spec.id),
            by: format!("node:{node}"),
            text: format!("this instance of service {} is {health}{failing}", spec.service),
        }
    }
}

/// Returns the entries of `new` that are not in `old`.
fn new_entries<'a>(
    old: Option<&Arc<AuditLog>>, new: Option<&'a Arc<AuditLog>>,
) -> impl Iterator<Item = &'a Arc<AuditEntry>> {
    let from = old.map_or(0, |old| old.head.number).saturating_add(1);
    new.into_iter().flat_map(move |new| new.entries.range(from..)).map(|(_, entry)| entry)
}

fn audited_event(entry: &AuditEntry) -> Event {
    Event {
        at: entry.at,
        revision: Some(entry.revision),
        what: entry.what.clone(),
        subject: entry.target.clone(),
        by: entry.by.clone(),
        text: super::sentences::of(entry),
    }
}
