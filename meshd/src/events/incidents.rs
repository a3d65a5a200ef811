//! Turns the beginnings and ends of incidents into events, and keeps those in a file across restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mesh_core::api::{Event, Incident, Severity};
use mesh_core::name::ServerName;
use mesh_core::time::UnixMillis;
use mesh_net::files;

/// The RPC with which the leader gives these events to the other servers.
pub(crate) const CALL: &str = "incident_events";
pub(crate) const BEGAN: &str = "incident_began";
pub(crate) const ENDED: &str = "incident_ended";
const OUTAGE: &str = "outage";

/// The events in the file.
pub(super) const STORED_MAX: usize = 1_000;
const FILE_BYTES_MAX: u64 = 16 << 20;
/// The incidents that are followed at once. In a larger outage, the first ones name its cause.
const OPEN_MAX: usize = 50;
/// An incident that returns within this time has not ended.
const RECURRENCE_MS: u64 = 30_000;
/// After a restart, the time that agents have to report again, and an incident to show again.
const RESUME_MS: u64 = 90_000;

/// The incidents that have begun, by subject. Every server follows them, so that a new leader does
/// not announce them again.
#[derive(Debug, Default)]
pub(crate) struct OpenIncidents(BTreeMap<String, Open>);

#[derive(Debug)]
struct Open {
    severity: Severity,
    message: String,
    since: UnixMillis,
    seen_at: UnixMillis,
    /// Whether it began before the server started.
    is_resumed: bool,
    /// When the server first saw it, or may first see it.
    found_at: UnixMillis,
}

impl OpenIncidents {
    /// Continues the incidents that the stored `events` leave open.
    pub(crate) fn resume(events: &[Event], now: UnixMillis) -> Self {
        let mut all = BTreeMap::new();
        for Event { what, subject, text, .. } in events {
            match Open::parse(text, now.plus(RESUME_MS)).filter(|_| what == BEGAN) {
                Some(open) => all.insert(subject.clone(), open),
                None => all.remove(subject),
            };
        }
        Self(all)
    }

    /// Gives the `incidents` that began before the server started their first start.
    pub(crate) fn restore_starts(&self, incidents: &mut [Incident]) {
        for incident in incidents.iter_mut().filter(|it| it.is_observed) {
            let open = subject(incident).and_then(|subject| self.0.get(&subject));
            let open = open.filter(|it| it.is_resumed && !it.is_replaced_by(incident));
            incident.problem.since = open.map(|it| it.since).or(incident.problem.since);
        }
    }

    /// Returns the events that `server` sees when the `incidents` are the current ones.
    pub(crate) fn update(
        &mut self, incidents: &[Incident], server: &ServerName, now: UnixMillis,
    ) -> Vec<Event> {
        let event = |what: &str, subject: &str, text| {
            let (what, subject, by) =
                (what.to_owned(), subject.to_owned(), format!("server:{server}"));
            Event { at: now, revision: None, what, subject, by, text }
        };
        let end = |subject: &str, open: &Open| {
            let minutes = open.seen_at.min(now).since(open.since) / 60_000 + 1;
            event(ENDED, subject, format!("over within {minutes} min: {}", open.message))
        };
        let (mut events, mut seen) = (Vec::new(), BTreeSet::new());
        for incident in
            incidents.iter().filter(|it| it.is_observed || it.severity == Severity::Outage)
        {
            let Some(subject) = subject(incident).filter(|it| seen.insert(it.clone())) else {
                continue;
            };
            let (problem, severity) = (&incident.problem, incident.severity);
            match self.0.get_mut(&subject) {
                Some(open) if open.is_replaced_by(incident) => events.push(end(&subject, open)),
                // A warning that becomes an outage is announced again.
                Some(open) if open.severity <= severity => {
                    (open.seen_at, open.found_at) = (now, open.found_at.min(now));
                    continue;
                }
                _ => {}
            }
            if self.0.len() < OPEN_MAX || self.0.contains_key(&subject) {
                let (message, since) = (problem.message.clone(), problem.since.unwrap_or(now));
                let word = if severity == Severity::Outage { OUTAGE } else { "warning" };
                let first = format!("{word} since {since}: {message}");
                let text = [vec![first], incident.details()].concat().join("; ");
                events.push(event(BEGAN, &subject, text));
                let is_resumed =
                    self.0.get(&subject).is_some_and(|it| it.is_resumed && it.since == since);
                let (seen_at, found_at) = (now, now);
                let open = Open { severity, message, since, seen_at, is_resumed, found_at };
                self.0.insert(subject, open);
            }
        }
        self.0.retain(|subject, open| {
            let is_from_future = open.seen_at.since(now) > RESUME_MS;
            let is_over = is_from_future || now.since(open.seen_at) > RECURRENCE_MS;
            events.extend(is_over.then(|| end(subject, open)));
            !is_over
        });
        events
    }
}

impl Open {
    /// Reads the text of the event with which it began.
    fn parse(text: &str, seen_at: UnixMillis) -> Option<Self> {
        let (word, rest) = text.split_once(" since ")?;
        let (since, rest) = rest.split_once(": ")?;
        let severity = if word == OUTAGE { Severity::Outage } else { Severity::Warning };
        let (since, message) = (parse_time(since)?, rest.split("; ").next()?.to_owned());
        Some(Self { severity, message, since, seen_at, is_resumed: true, found_at: seen_at })
    }

    /// Returns whether `incident`, which has the same subject, is a later fault.
    fn is_replaced_by(&self, incident: &Incident) -> bool {
        incident.is_observed && incident.problem.since > Some(self.found_at.plus(RECURRENCE_MS / 2))
    }
}

fn subject(Incident { problem, .. }: &Incident) -> Option<String> {
    let of_node = || problem.node.as_ref().map(|node| format!("node:{node}"));
    problem.service.as_ref().map(ToString::to_string).or_else(of_node)
}

/// Reads a time as [`UnixMillis`] displays it.
fn parse_time(text: &str) -> Option<UnixMillis> {
    let (year, rest) = text.strip_suffix('Z')?.split_once('-')?;
    let parts = rest.split(['-', 'T', ':']).map(|part| part.parse().ok());
    let [month, day, hour, minute, second] = *Option::<Vec<u8>>::from_iter(parts)? else {
        return None;
    };
    let date = time::Date::from_calendar_date(year.parse().ok()?, month.try_into().ok()?, day);
    let seconds = date.ok()?.with_hms(hour, minute, second).ok()?.assume_utc().unix_timestamp();
    Some(UnixMillis(u64::try_from(seconds).ok()? * 1000))
}

/// Reads the stored events. A damaged file is replaced by the next event. Blocks the thread.
pub(crate) fn load(path: &Path) -> Vec<Event> {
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::testing::{START, name};
    use serde_json::json;

    use super::*;

    fn outage(since: UnixMillis) -> Incident {
        let problem = json!({
            "kind": "failing_requests", "service": "db", "node": null, "since": since,
            "message": "db is failing", "fix": "",
        });
        let incident = json!({
            "problem": problem, "severity": "outage", "is_observed": true, "instance": null,
            "context": ["a detail"], "affected": [],
        });
        serde_json::from_value(incident).unwrap()
    }

    fn update(open: &mut OpenIncidents, incidents: &mut [Incident], seconds: u64) -> Vec<Event> {
        open.restore_starts(incidents);
        open.update(incidents, &name("s1"), START.plus(seconds * 1000))
    }

    fn kinds(events: &[Event]) -> Vec<&str> {
        events.iter().map(|event| event.what.as_str()).collect()
    }

    #[test]
    fn incident_outlasts_a_restart_and_a_later_fault_is_another() {
        let stored = update(&mut OpenIncidents::default(), &mut [outage(START)], 20);
        let mut open = OpenIncidents::resume(&stored, START.plus(600_000));
        assert_eq!(update(&mut open, &mut [], 645), []);
        for seconds in [660, 680, 700] {
            let mut found = [outage(START.plus(630_000))];
            assert_eq!(update(&mut open, &mut found, seconds), []);
            assert_eq!(found[0].problem.since, Some(START));
        }
        let mut later = [outage(START.plus(710_000))];
        assert_eq!(kinds(&update(&mut open, &mut later, 725)), [ENDED, BEGAN]);
        assert_eq!(later[0].problem.since, Some(START.plus(710_000)));
    }

    #[test]
    fn incident_that_ended_during_a_restart_ends_once() {
        let mut stored = update(&mut OpenIncidents::default(), &mut [outage(START)], 20);
        stored.extend(update(&mut OpenIncidents::resume(&stored, START), &mut [], 130));
        assert_eq!(stored[1].text, "over within 2 min: db is failing");
        assert_eq!(update(&mut OpenIncidents::resume(&stored, START), &mut [], 300), []);
    }
}
