//! Detects two agents that run with one node's identity, as on a cloned host. Pure.
//!
//! Two processes also overlap during a hot restart, but the old one lists no certificates in its
//! heartbeats once it has handed over. Only heartbeats that list certificates count here.

use mesh_core::name::ServerName;
use mesh_core::stream::Heartbeat1;

use super::Tick;

/// How long two processes must both send heartbeats, in milliseconds. A handover is shorter.
const OVERLAP_MS_MIN: u64 = 8_000;
/// A process that is silent for this long no longer counts, in milliseconds.
const SILENT_MS_MAX: u64 = 15_000;
/// The maximum number of senders tracked per node.
const SENDERS_MAX: usize = 4;

/// The path by which a node's heartbeats arrive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HeartbeatSource {
    /// A stream on this server.
    Stream(u64),
    /// The reports of another server about the process with this generation.
    Server(ServerName, u64),
}

/// The processes that currently send one node's heartbeats.
#[derive(Debug, Default)]
pub(super) struct HeartbeatSenders(Vec<Sender>);

#[derive(Debug)]
struct Sender {
    source: HeartbeatSource,
    version: String,
    first: Tick,
    last: Tick,
}

impl HeartbeatSenders {
    /// Records a heartbeat that an agent of `version` sent at `at`.
    pub(super) fn record(
        &mut self, source: HeartbeatSource, version: &str, heartbeat: &Heartbeat1, at: Tick,
    ) {
        if heartbeat.leaves.is_empty() {
            return self.forget(&source);
        }
        self.0.retain(|sender| at.since(sender.last) <= SILENT_MS_MAX);
        if let Some(sender) = self.0.iter_mut().find(|sender| sender.source == source) {
            sender.last = sender.last.max(at);
        } else if self.0.len() < SENDERS_MAX {
            self.0.reserve_exact(1);
            self.0.push(Sender { source, version: version.to_owned(), first: at, last: at });
        }
    }

    /// Forgets a sender that has disconnected.
    pub(super) fn forget(&mut self, source: &HeartbeatSource) {
        self.0.retain(|sender| sender.source != *source);
    }

    /// Returns whether two processes act for the node. Different versions are an upgrade, in which
    /// the old process may not signal its handover.
    pub(super) fn has_duplicate(&self) -> bool {
        let overlap = |a: &Sender, b: &Sender| {
            a.source != b.source
                && a.version == b.version
                && a.last.min(b.last).since(a.first.max(b.first)) >= OVERLAP_MS_MIN
        };
        self.0.iter().any(|a| self.0.iter().any(|b| overlap(a, b)))
    }

    /// Returns whether two processes of one version have both sent a heartbeat at or after `since`.
    /// Unlike `has_duplicate`, this reacts at once, but may be true during a handover.
    pub(super) fn has_two_since(&self, since: Tick) -> bool {
        let live = || self.0.iter().filter(|sender| sender.last >= since);
        live().any(|a| live().any(|b| a.source != b.source && a.version == b.version))
    }
}

#[cfg(test)]
mod tests {
    use mesh_core::time::UnixMillis;

    use super::*;

    fn active() -> Heartbeat1 {
        Heartbeat1 { leaves: [("id".to_owned(), UnixMillis(1))].into(), ..Heartbeat1::default() }
    }

    /// Returns the senders after 12 s in which a second process sends `heartbeat` until `until_ms`.
    fn after(version: &str, heartbeat: &Heartbeat1, until_ms: u64) -> HeartbeatSenders {
        let mut senders = HeartbeatSenders::default();
        for ms in (0..=12_000).step_by(3_000) {
            senders.record(HeartbeatSource::Stream(1), "1", &active(), Tick(ms));
            if ms <= until_ms {
                senders.record(HeartbeatSource::Stream(2), version, heartbeat, Tick(ms));
            }
        }
        senders
    }

    #[test]
    fn clone_is_a_duplicate_but_a_restart_is_not() {
        assert!(after("1", &active(), 9_000).has_duplicate());
        assert!(!after("1", &active(), 6_000).has_duplicate(), "a short overlap");
        assert!(!after("1", &Heartbeat1::default(), 12_000).has_duplicate(), "handed over");
        assert!(!after("0", &active(), 12_000).has_duplicate(), "an upgrade");
    }

    #[test]
    fn duplicate_ends_when_one_disconnects_or_falls_silent() {
        let mut senders = after("1", &active(), 12_000);
        senders.forget(&HeartbeatSource::Stream(2));
        assert!(!senders.has_duplicate());
        let mut senders = after("1", &active(), 9_000);
        senders.record(HeartbeatSource::Stream(1), "1", &active(), Tick(24_000));
        assert!(senders.has_duplicate());
        senders.record(HeartbeatSource::Stream(1), "1", &active(), Tick(27_000));
        assert!(!senders.has_duplicate());
    }

    #[test]
    fn second_process_is_live_from_its_first_heartbeat_until_it_misses_one() {
        let senders = after("1", &active(), 0);
        assert!(senders.has_two_since(Tick(0)) && !senders.has_two_since(Tick(1)));
        assert!(!after("1", &Heartbeat1::default(), 12_000).has_two_since(Tick(0)), "handed over");
        assert!(!after("0", &active(), 12_000).has_two_since(Tick(0)), "an upgrade");
    }
}
