//! Turns the beginnings and ends of incidents into events, and keeps those in a file across restarts.

use std::collections::BTreeMap;
use std::path::Path;

use mesh_core::api::{Event, Incident, Severity};
use mesh_core::name::{NodeName, ServerName, ServiceName};
use mesh_core::time::UnixMillis;
use mesh_net::files;

/// The RPC with which the leader gives these events to the other servers.
pub(crate) const CALL: &str = "incident_events";
pub(crate) const BEGAN: &str = "incident_began";
pub(crate) const ENDED: &str = "incident_ended";

/// The events in the file.
pub(super) const STORED_MAX: usize = 1_000;
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The incidents that are followed at once. In a larger outage, the first ones name its cause.
const OPEN_MAX: usize = 50;
/// An incident that returns within this time has not ended.
const RECURRENCE_MS: u64 = 30_000;

/// The incidents that have begun, by service and node. Every server follows them, so that a new
/// leader does not announce them again.
#[derive(Debug, Default)]
pub(crate) struct OpenIncidents(BTreeMap<(Option<ServiceName>, Option<NodeName>), Open>);

#[derive(Debug)]
struct Open {
    subject: String,
    severity: Severity,
    message: String,
    since: UnixMillis,
    seen_at: UnixMillis,
}

impl OpenIncidents {
    /// Returns the events that `server` sees when the `incidents` are the current ones.
    pub(crate) fn update(
        &mut self, incidents: &[Incident], server: &ServerName, now: UnixMillis,
    ) -> Vec<Event> {
        let event = |what: &str, subject: &str, text| {
            let (what, subject, by) =
                (what.to_owned(), subject.to_owned(), format!("server:{server}"));
            Event { at: now, revision: None, what, subject, by, text }
        };
        let mut events = Vec::new();
        for incident in
            incidents.iter().filter(|it| it.is_observed || it.severity == Severity::Outage)
        {
            let problem = &incident.problem;
            let subject = problem.service.as_ref().map(ServiceName::to_string);
            let of_node = || problem.node.as_ref().map(|node| format!("node:{node}"));
            let Some(subject) = subject.or_else(of_node) else { continue };
            let key = (
                problem.service.clone(),
                problem.node.clone().filter(|_| problem.service.is_none()),
            );
            // A warning that becomes an outage is announced again.
            if let Some(open) =
                self.0.get_mut(&key).filter(|open| open.severity <= incident.severity)
            {
                open.seen_at = now;
            } else if self.0.len() < OPEN_MAX {
                let (message, since) = (problem.message.clone(), problem.since.unwrap_or(now));
                let severity =
                    if incident.severity == Severity::Outage { "outage" } else { "warning" };
                let first = format!("{severity} since {since}: {message}");
                events.push(event(
                    BEGAN,
                    &subject,
                    [vec![first], incident.details()].concat().join("; "),
                ));
                self.0.insert(
                    key,
                    Open { subject, severity: incident.severity, message, since, seen_at: now },
                );
            }
        }
        self.0.retain(|_, Open { subject, message, since, seen_at, .. }| {
            let (is_over, minutes) =
                (now.since(*seen_at) > RECURRENCE_MS, seen_at.since(*since) / 60_000 + 1);
            events.extend(
                is_over.then(|| {
                    event(ENDED, subject, format!("over within {minutes} min: {message}"))
                }),
            );
            !is_over
        });
        events
    }
}

/// Reads the stored events. A damaged file is replaced by the next event. Blocks the thread.
pub(super) fn load(path: &Path) -> Vec<Event> {
    let bytes = match files::read_checked(path, FILE_BYTES_MAX) {
        Err(error) if error.is_not_found() => return Vec::new(),
        read => read.map_err(|error| error.to_string()),
    };
    let events =
        bytes.and_then(|bytes| serde_json::from_slice(&bytes).map_err(|error| error.to_string()));
    events.unwrap_or_else(|error| {
        tracing::warn!(error, path = %path.display(), "cannot read the past incidents");
        Vec::new()
    })
}

/// Replaces the stored events. Blocks the thread.
pub(super) fn save(path: &Path, events: &[Event]) {
    let bytes = serde_json::to_vec(events).unwrap_or_default();
    if let Err(error) = files::write_checked(path, &bytes) {
        tracing::warn!(%error, "cannot store the past incidents");
    }
}
