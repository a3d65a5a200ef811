//! [`Events`]: what happened in the mesh, as this server knows it, for who asks what went on.
//!
//! State kind: *ephemeral*. Who changed what is in the audit log, and told from there after a start; how
//! nodes and instances fared, who led, and whose certificates were refused is known since then.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mesh_core::api::{Event, EventsAnswer};
use mesh_core::name::ServerName;
use mesh_core::state::{Happened, MeshState};
use mesh_core::time::UnixMillis;
use mesh_core::trust::Principal;
use mesh_net::clock;
use mesh_net::tasks::Stop;
use mesh_raft::Node;

use crate::state_changes::next_change;

/// Events that are kept.
const EVENTS_MAX: usize = 10_000;
/// Bytes of one text of them.
const TEXT_BYTES_MAX: usize = 1024;
/// Certificates that were refused of which is told, within this time: ten minutes.
const REFUSED_MAX: usize = 20;
const REFUSED_EVERY_MS: u64 = 600_000;
/// Of how many people the audit log says within `TAP_DENIAL_EVERY_MS`, by each server, that they may not
/// look at calls: once of each.
const TAP_DENIALS_MAX: usize = 32;
const TAP_DENIAL_EVERY_MS: u64 = 3_600_000;
/// How often it is looked who leads.
const LEADER_LOOK: Duration = Duration::from_millis(500);

/// The last events.
#[derive(Debug)]
pub(crate) struct Events {
    me: ServerName,
    since: UnixMillis,
    kept: Mutex<Kept>,
}

#[derive(Debug, Default)]
struct Kept {
    /// The number of the newest, counted from 1.
    last: u64,
    events: VecDeque<Happened>,
    /// When certificates were refused that were told of lately.
    refused: VecDeque<UnixMillis>,
    /// The same of people who may not do what they asked for.
    denied: VecDeque<UnixMillis>,
    /// Who wanted to look at calls, and when the audit log was told.
    tap_denials: VecDeque<(UnixMillis, String)>,
    /// Who led last, and in which term.
    led: Option<(ServerName, u64)>,
}

impl Events {
    pub(crate) fn new(me: ServerName) -> Self {
        Self { me, since: clock::now(), kept: Mutex::default() }
    }

    /// At most `max` events after the one numbered `after`: the newest, where nothing was read before.
    pub(crate) fn after(&self, after: u64, max: usize) -> EventsAnswer {
        let kept = self.lock();
        let oldest = kept.last - kept.events.len() as u64;
        let skipped = usize::try_from(after.saturating_sub(oldest)).unwrap_or(usize::MAX);
        let skipped = match after {
            0 => kept.events.len().saturating_sub(max),
            _ => skipped,
        };
        let events = kept.events.iter().skip(skipped).take(max);
        let events: Vec<Event> = events.map(|happened| bounded(happened.event())).collect();
        let read = skipped.min(kept.events.len()) + events.len();
        let last = oldest + read as u64;
        EventsAnswer { server: self.me.clone(), since: self.since, last, events }
    }

    /// Somebody's certificate was refused at the API. Of many only some are told: strangers must not
    /// push out the rest.
    pub(crate) fn refused(&self, address: SocketAddr, why: &str) {
        let (now, mut kept) = (clock::now(), self.lock());
        if is_told(&mut kept.refused, now) {
            let subject = address.ip().to_string();
            kept.push(self.seen(now, "certificate_refused", subject, why.to_owned()));
        }
    }

    /// Somebody known asked for what he may not do. Of many only some are told, too.
    pub(crate) fn denied(&self, by: &Principal, why: &str) {
        let (now, mut kept) = (clock::now(), self.lock());
        if *by != Principal::Anonymous && is_told(&mut kept.denied, now) {
            kept.push(self.seen(now, "access_denied", by.to_string(), why.to_owned()));
        }
    }

    /// Whether the audit log is to say that `by` may not look at calls: once in a while of each, so that
    /// nobody pushes out what others did.
    pub(crate) fn is_tap_denial_told(&self, by: &Principal) -> bool {
        let (now, mut kept) = (clock::now(), self.lock());
        let (tap_denials, by) = (&mut kept.tap_denials, by.to_string());
        while tap_denials.front().is_some_and(|(at, _)| now.since(*at) > TAP_DENIAL_EVERY_MS) {
            tap_denials.pop_front();
        }
        let is_new = tap_denials.len() < TAP_DENIALS_MAX
            && tap_denials.iter().all(|(_, known)| *known != by);
        tap_denials.extend(is_new.then_some((now, by)));
        is_new
    }

    /// Another server leads than was told last, or none does any more.
    fn led(&self, leader: Option<&ServerName>, term: u64) {
        let now = clock::now();
        let mut kept = self.lock();
        let event = match leader {
            Some(leader) => {
                let next = Some((leader.clone(), term));
                let what = if kept.led == next { "leader_back" } else { "leader" };
                kept.led = next;
                self.seen(now, what, leader.to_string(), format!("term {term}"))
            }
            // a server that starts has to hear of one first
            None if kept.led.is_none() => return,
            None => {
                let text = "nothing can be written here; calls go on".to_owned();
                self.seen(now, "no_leader", "mesh".to_owned(), text)
            }
        };
        kept.push(event);
    }

    /// What only this server saw.
    fn seen(&self, at: UnixMillis, what: &str, subject: String, text: String) -> Event {
        let by = format!("server:{}", self.me);
        Event { at, revision: None, what: what.to_owned(), subject, by, text }
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether one more at `now` is told, after those `told` lately.
fn is_told(told: &mut VecDeque<UnixMillis>, now: UnixMillis) -> bool {
    while told.front().is_some_and(|at| now.since(*at) > REFUSED_EVERY_MS) {
        told.pop_front();
    }
    let some = told.len() < REFUSED_MAX;
    told.extend(some.then_some(now));
    some
}

/// `event` with texts of [`TEXT_BYTES_MAX`] at most.
fn bounded(mut event: Event) -> Event {
    for text in [&mut event.subject, &mut event.text] {
        let mut end = TEXT_BYTES_MAX.min(text.len());
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
    }
    event
}

impl Kept {
    fn push(&mut self, happened: impl Into<Happened>) {
        let event = match happened.into() {
            Happened::Seen(event) => bounded(*event).into(),
            audited @ Happened::Audited(_) => audited,
        };
        if self.events.len() >= EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(event);
        self.last += 1;
    }
}

/// Notes what happens, until `stop`.
pub(crate) async fn run(log: Arc<Events>, node: Node, mut stop: Stop) -> Result<(), Infallible> {
    let mut changed = node.changed();
    let (mut known, mut led) = (Arc::new(MeshState::default()), None);
    loop {
        changed.borrow_and_update();
        let state = node.state();
        let events = state.events_since(&known);
        known = state;
        let leader = node.leader();
        {
            let mut kept = log.lock();
            events.into_iter().for_each(|event| kept.push(event));
        }
        if led.as_ref() != Some(&leader) {
            log.led(leader.as_ref(), node.metrics().term);
            led = Some(leader);
        }
        // All branches are cancel safe.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            changed = next_change(&mut changed) => if changed.is_err() {
                return Ok(());
            },
            () = tokio::time::sleep(LEADER_LOOK) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn whoever_reads_on_misses_nothing_that_is_kept() {
        let events = Events::new("ctl-1".parse().unwrap());
        assert_eq!((events.after(0, 9).last, events.after(7, 9).events.len()), (0, 0));
        for term in 1..=5 {
            events.led(Some(&"ctl-2".parse().unwrap()), term);
            events.led(None, term);
        }
        let first = events.after(0, 4);
        let texts: Vec<_> = first.events.iter().map(|event| event.text.as_str()).collect();
        assert_eq!((first.last, texts[0], texts[2]), (10, "term 4", "term 5"), "the newest");
        assert_eq!(events.after(first.last, 4).events, []);
        let page = events.after(3, 4);
        assert_eq!((page.last, page.events.len()), (7, 4));
        assert_eq!(events.after(page.last, 4).last, 10);
        for _ in 0..EVENTS_MAX {
            events.led(None, 6);
        }
        let page = events.after(3, 2);
        assert_eq!(page.last, 12, "what is gone is passed over");
    }

    #[test]
    fn a_leader_that_is_lost_and_found_is_told_apart_from_a_new_one() {
        let (events, ctl) = (Events::new("ctl-1".parse().unwrap()), "ctl-2".parse().unwrap());
        for (leader, term) in
            [(None, 0), (Some(&ctl), 1), (None, 1), (Some(&ctl), 1), (Some(&ctl), 2)]
        {
            events.led(leader, term);
        }
        let told = events.after(0, 9).events;
        let told: Vec<_> = told.iter().map(|event| event.what.as_str()).collect();
        assert_eq!(told, ["leader", "no_leader", "leader_back", "leader"]);
    }

    #[test]
    fn strangers_push_nothing_out() {
        let events = Events::new("ctl-1".parse().unwrap());
        events.led(None, 1);
        events.led(Some(&"ctl-2".parse().unwrap()), 1);
        for port in 0..9_999 {
            events.refused(([10, 0, 0, 9], port).into(), &"x".repeat(TEXT_BYTES_MAX + 9));
        }
        events.denied(&Principal::Anonymous, "x");
        let all = events.after(0, EVENTS_MAX).events;
        assert_eq!((all.len(), all[0].what.as_str()), (REFUSED_MAX + 1, "leader"));
        assert_eq!((all[1].subject.as_str(), all[1].text.len()), ("10.0.0.9", TEXT_BYTES_MAX));
    }
}
