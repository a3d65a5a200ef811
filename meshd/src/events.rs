//! The in-memory event log: what happened in the mesh, as far as this server knows.
//!
//! State kind: *ephemeral*. Changes by operators are in the audit log and are replayed from there
//! after a restart, and incidents from a file. Node and instance health, leader changes and rejected certificates are only
//! known since the process started.

pub(crate) mod incidents;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::api::{Event, EventsResponse};
use mesh_core::name::{NodeName, ServerName};
use mesh_core::state::{MeshState, StateEvent};
use mesh_core::time::UnixMillis;
use mesh_core::trust::Principal;
use mesh_net::clock;
use mesh_net::tasks::Stop;
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;
use tokio::task::spawn_blocking;

use crate::state_changes::next_change;

/// The number of events retained.
const EVENTS_MAX: usize = 10_000;
/// The maximum size of one string in an event.
const TEXT_BYTES_MAX: usize = 1024;
/// The maximum number of certificate rejections recorded per ten minutes.
const REFUSED_MAX: usize = 20;
const REFUSED_EVERY_MS: u64 = 600_000;
/// The maximum number of principals whose denied taps each server audits within
/// `TAP_DENIAL_EVERY_MS`, once per principal.
const TAP_DENIALS_MAX: usize = 32;
const TAP_DENIAL_EVERY_MS: u64 = 3_600_000;
/// The maximum number of distinct rejected registrations recorded per `REFUSED_EVERY_MS`.
const REGISTRATION_REJECTIONS_MAX: usize = 100;
/// How often the current leader is checked.
const LEADER_POLL_EVERY: Duration = Duration::from_millis(500);

/// The most recent events.
#[derive(Debug)]
pub(crate) struct Events {
    server_name: ServerName,
    since: UnixMillis,
    buffer: Mutex<EventBuffer>,
}

#[derive(Debug, Default)]
struct EventBuffer {
    /// The number of the newest event, counted from 1.
    last: u64,
    events: VecDeque<StateEvent>,
    /// The times of recently recorded certificate rejections.
    certificate_rejections: VecDeque<UnixMillis>,
    /// The times of recently recorded permission denials.
    access_denials: VecDeque<UnixMillis>,
    /// The principals that were denied a tap, and when that was written to the audit log.
    tap_denials: VecDeque<(UnixMillis, String)>,
    /// The recently recorded rejections of registrations, each with its node and reason.
    registration_rejections: VecDeque<(UnixMillis, NodeName, String)>,
    /// The events of incidents that are not in the file yet.
    unsaved: Vec<Event>,
    /// The last known leader and its term.
    leader: Option<(ServerName, u64)>,
}

impl Events {
    pub(crate) fn new(server_name: ServerName) -> Self {
        Self { server_name, since: clock::now(), buffer: Mutex::default() }
    }

    /// Returns at most `max` events after the one numbered `after`. If `after` is 0, returns the
    /// newest ones.
    pub(crate) fn after(&self, after: u64, max: usize) -> EventsResponse {
        let buffer = self.lock();
        let oldest = buffer.last - buffer.events.len() as u64;
        let skipped = usize::try_from(after.saturating_sub(oldest)).unwrap_or(usize::MAX);
        let skipped = match after {
            0 => buffer.events.len().saturating_sub(max),
            _ => skipped,
        };
        let events = buffer.events.iter().skip(skipped).take(max);
        let events: Vec<Event> = events.map(|entry| truncate_event(entry.event())).collect();
        let read = skipped.min(buffer.events.len()) + events.len();
        let last = oldest + read as u64;
        EventsResponse { server: self.server_name.clone(), since: self.since, last, events }
    }

    /// Records the beginnings and ends of incidents. They are listed once they are in the file.
    pub(crate) fn record_incidents(&self, events: Vec<Event>) {
        self.lock().unsaved.extend(events.into_iter().map(truncate_event));
    }

    /// Records that the API rejected a certificate. This is rate-limited, so that unauthenticated
    /// peers cannot push out other events.
    pub(crate) fn record_certificate_rejection(&self, address: SocketAddr, reason: &str) {
        let (now, mut buffer) = (clock::now(), self.lock());
        if allow_event(&mut buffer.certificate_rejections, now) {
            let subject = address.ip().to_string();
            buffer.push(self.local_event(now, "certificate_refused", subject, reason.to_owned()));
        }
    }

    /// Records that an authenticated caller was denied. This is rate-limited too.
    pub(crate) fn record_denial(&self, principal: &Principal, reason: &str) {
        let (now, mut buffer) = (clock::now(), self.lock());
        if *principal != Principal::Anonymous && allow_event(&mut buffer.access_denials, now) {
            buffer.push(self.local_event(
                now,
                "access_denied",
                principal.to_string(),
                reason.to_owned(),
            ));
        }
    }

    /// Records that a registration by `node` was rejected. Agents retry, so repeats are dropped.
    pub(crate) fn record_registration_rejection(&self, node: &NodeName, reason: &str) {
        let (now, mut buffer) = (clock::now(), self.lock());
        let (recent, reason) = (&mut buffer.registration_rejections, reason.chars());
        let reason: String = reason.take(TEXT_BYTES_MAX).collect();
        recent.retain(|(at, ..)| now.0.abs_diff(at.0) <= REFUSED_EVERY_MS);
        let is_repeat = recent.iter().any(|(_, known, text)| known == node && *text == reason);
        if !is_repeat && recent.len() < REGISTRATION_REJECTIONS_MAX {
            recent.push_back((now, node.clone(), reason.clone()));
            buffer.push(self.local_event(now, "registration_rejected", node.to_string(), reason));
        }
    }

    /// Returns whether a denied tap by `principal` should be written to the audit log. This is
    /// rate-limited per principal, so that no caller can push out the entries of others.
    pub(crate) fn should_audit_tap_denial(&self, principal: &Principal) -> bool {
        let (now, mut buffer) = (clock::now(), self.lock());
        let (tap_denials, principal) = (&mut buffer.tap_denials, principal.to_string());
        while tap_denials.front().is_some_and(|(at, _)| now.0.abs_diff(at.0) > TAP_DENIAL_EVERY_MS)
        {
            tap_denials.pop_front();
        }
        let is_new = tap_denials.len() < TAP_DENIALS_MAX
            && tap_denials.iter().all(|(_, known)| *known != principal);
        tap_denials.extend(is_new.then_some((now, principal)));
        is_new
    }

    /// Records that the leader has changed, or that there is none.
    fn record_leader(&self, leader: Option<&ServerName>, term: u64) {
        let now = clock::now();
        let mut buffer = self.lock();
        let event = match leader {
            Some(leader) => {
                let next = Some((leader.clone(), term));
                let kind = if buffer.leader == next { "leader_back" } else { "leader" };
                buffer.leader = next;
                self.local_event(now, kind, leader.to_string(), format!("term {term}"))
            }
            // A starting server has to learn of a leader before it can lose one.
            None if buffer.leader.is_none() => return,
            None => {
                let text =
                    "writes are unavailable on this server; traffic is not affected".to_owned();
                self.local_event(now, "no_leader", "mesh".to_owned(), text)
            }
        };
        buffer.push(event);
    }

    /// Creates an event that only this server observed.
    fn local_event(&self, at: UnixMillis, kind: &str, subject: String, text: String) -> Event {
        let by = format!("server:{}", self.server_name);
        Event { at, revision: None, what: kind.to_owned(), subject, by, text }
    }

    fn lock(&self) -> MutexGuard<'_, EventBuffer> {
        self.buffer.lock().unpoisoned()
    }
}

/// Returns whether another event may be recorded at `now`, given the recent ones in `recent`, and
/// counts it if so.
fn allow_event(recent: &mut VecDeque<UnixMillis>, now: UnixMillis) -> bool {
    while recent.front().is_some_and(|at| now.0.abs_diff(at.0) > REFUSED_EVERY_MS) {
        recent.pop_front();
    }
    let allowed = recent.len() < REFUSED_MAX;
    recent.extend(allowed.then_some(now));
    allowed
}

/// Truncates the strings of `event` to `TEXT_BYTES_MAX`.
fn truncate_event(mut event: Event) -> Event {
    for text in [&mut event.subject, &mut event.text] {
        let mut end = TEXT_BYTES_MAX.min(text.len());
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
    }
    event
}

impl EventBuffer {
    fn push(&mut self, entry: impl Into<StateEvent>) {
        let event = match entry.into() {
            StateEvent::Seen(event) => truncate_event(*event).into(),
            audited @ StateEvent::Audited(_) => audited,
        };
        if self.events.len() >= EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(event);
        self.last += 1;
    }
}

/// Records events until `stop`, and keeps those of incidents in `file`.
pub(crate) async fn run(
    log: Arc<Events>, node: Node, file: PathBuf, mut stop: Stop,
) -> Result<(), Infallible> {
    let path = file.clone();
    let mut stored = spawn_blocking(move || incidents::load(&path)).await.unwrap_or_default();
    let mut unlisted = stored.clone();
    let mut changed = node.changed();
    let mut ledger = node.cluster_state().ledger().clone();
    let (mut previous, mut last_leader) = (Arc::new(MeshState::default()), None);
    loop {
        changed.borrow_and_update();
        let state = node.state();
        let mut events = state.events_since(&previous);
        if !unlisted.is_empty() {
            events.extend(std::mem::take(&mut unlisted).into_iter().map(StateEvent::from));
            events.sort_by_cached_key(|entry| entry.event().at);
        }
        previous = state;
        let current = node.cluster_state();
        let of_usage = crate::usage::quotas::events(&ledger, &current, clock::now());
        ledger.clone_from(current.ledger());
        drop(current);
        let leader = node.leader();
        {
            let mut buffer = log.lock();
            events.into_iter().for_each(|event| buffer.push(event));
            of_usage.into_iter().for_each(|event| buffer.push(event));
        }
        if last_leader.as_ref() != Some(&leader) {
            log.record_leader(leader.as_ref(), node.metrics().term);
            last_leader = Some(leader);
        }
        let unsaved = std::mem::take(&mut log.lock().unsaved);
        if !unsaved.is_empty() {
            stored.extend_from_slice(&unsaved);
            stored.drain(..stored.len().saturating_sub(incidents::STORED_MAX));
            let (path, all) = (file.clone(), stored.clone());
            // A panic in that task has already been logged.
            let _ = spawn_blocking(move || incidents::save(&path, &all)).await;
            let mut buffer = log.lock();
            unsaved.into_iter().for_each(|event| buffer.push(event));
        }
        // All branches are cancel safe.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            changed = next_change(&mut changed) => if changed.is_err() {
                return Ok(());
            },
            () = tokio::time::sleep(LEADER_POLL_EVERY) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn paging_returns_every_retained_event() {
        let events = Events::new("ctl-1".parse().unwrap());
        assert_eq!((events.after(0, 9).last, events.after(7, 9).events.len()), (0, 0));
        for term in 1..=5 {
            events.record_leader(Some(&"ctl-2".parse().unwrap()), term);
            events.record_leader(None, term);
        }
        let first = events.after(0, 4);
        let texts: Vec<_> = first.events.iter().map(|event| event.text.as_str()).collect();
        assert_eq!((first.last, texts[0], texts[2]), (10, "term 4", "term 5"), "the newest");
        assert_eq!(events.after(first.last, 4).events, []);
        let page = events.after(3, 4);
        assert_eq!((page.last, page.events.len()), (7, 4));
        assert_eq!(events.after(page.last, 4).last, 10);
        for _ in 0..EVENTS_MAX {
            events.record_leader(None, 6);
        }
        let page = events.after(3, 2);
        assert_eq!(page.last, 12, "evicted events are skipped");
    }

    #[test]
    fn returning_leader_is_distinguished_from_a_new_one() {
        let (events, ctl) = (Events::new("ctl-1".parse().unwrap()), "ctl-2".parse().unwrap());
        for (leader, term) in
            [(None, 0), (Some(&ctl), 1), (None, 1), (Some(&ctl), 1), (Some(&ctl), 2)]
        {
            events.record_leader(leader, term);
        }
        let recent = events.after(0, 9).events;
        let recent: Vec<_> = recent.iter().map(|event| event.what.as_str()).collect();
        assert_eq!(recent, ["leader", "no_leader", "leader_back", "leader"]);
    }

    #[test]
    fn repeated_registration_rejection_is_recorded_once() {
        let events = Events::new("ctl-1".parse().unwrap());
        for (node, reason) in [("a", "no"), ("a", "no"), ("b", "no"), ("a", "never")] {
            events.record_registration_rejection(&node.parse().unwrap(), reason);
        }
        let all = events.after(0, 9).events;
        let all: Vec<_> = all.iter().map(|one| (&*one.subject, &*one.text)).collect();
        assert_eq!(all, [("a", "no"), ("b", "no"), ("a", "never")]);
    }

    #[test]
    fn rejected_certificates_do_not_evict_other_events() {
        let events = Events::new("ctl-1".parse().unwrap());
        events.record_leader(None, 1);
        events.record_leader(Some(&"ctl-2".parse().unwrap()), 1);
        for port in 0..9_999 {
            events.record_certificate_rejection(
                ([10, 0, 0, 9], port).into(),
                &"x".repeat(TEXT_BYTES_MAX + 9),
            );
        }
        events.record_denial(&Principal::Anonymous, "x");
        let all = events.after(0, EVENTS_MAX).events;
        assert_eq!((all.len(), all[0].what.as_str()), (REFUSED_MAX + 1, "leader"));
        assert_eq!((all[1].subject.as_str(), all[1].text.len()), ("10.0.0.9", TEXT_BYTES_MAX));
    }
}
