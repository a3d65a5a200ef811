//! Tracks whether the leader that this server knows of still has a quorum.
//!
//! State kind: *ephemeral*. openraft reports a leader until there is a new one: a leader whose
//! followers are all dead keeps leading, and a follower keeps reporting a leader that has died. A
//! leader therefore only counts while a majority has responded to it recently. The leader measures
//! that itself and sends it to its followers with every append.

use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use mesh_sys::sync::Unpoisoned;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Instant as _, RaftMetrics};
use tokio::time::Instant;

use crate::types::RaftConfig;

/// Tracks when the current leader was last acknowledged by a majority.
pub(crate) struct Quorum {
    /// How long one acknowledgement by a majority stays valid.
    lease: Duration,
    metrics: OnceLock<WatchReceiverOf<RaftConfig, RaftMetrics<RaftConfig>>>,
    report: Mutex<Option<QuorumReport>>,
}

/// The quorum status that a leader last reported to this server.
#[derive(Clone, Copy)]
struct QuorumReport {
    leader: u64,
    /// When a majority last acknowledged that leader.
    acked_at: Instant,
}

impl Quorum {
    /// Creates a tracker that knows no leader until `Quorum::follow` is called.
    pub(crate) fn new(lease: Duration) -> Self {
        Self { lease, metrics: OnceLock::new(), report: Mutex::default() }
    }

    /// Returns how long one acknowledgement by a majority stays valid.
    pub(crate) fn lease(&self) -> Duration {
        self.lease
    }

    /// Starts following the metrics of `raft`. Only the first call has an effect.
    pub(crate) fn follow(&self, raft: &openraft::Raft<RaftConfig, crate::state_machine::Machine>) {
        self.metrics.get_or_init(|| raft.metrics());
    }

    /// Returns the time since a majority last acknowledged this server, if it is the leader and one
    /// ever did.
    pub(crate) fn age(&self) -> Option<Duration> {
        let metrics = self.metrics.get()?.borrow_watched();
        own_age(&metrics)
    }

    /// Records that `leader` reported, in a message received at `at`, an acknowledgement by a
    /// majority `age` ago.
    pub(crate) fn record_report(&self, leader: u64, at: Instant, age: Duration) {
        let Some(acked_at) = at.checked_sub(age) else { return };
        let mut report = self.report.lock().unpoisoned();
        let newer =
            report.is_none_or(|report| report.leader != leader || report.acked_at < acked_at);
        if newer {
            *report = Some(QuorumReport { leader, acked_at });
        }
    }

    /// Returns the Raft ID of the known leader, as long as it has a quorum.
    pub(crate) fn leader(&self) -> Option<u64> {
        let metrics = self.metrics.get()?.borrow_watched();
        let leader = metrics.current_leader?;
        let age = if leader == metrics.id {
            own_age(&metrics)
        } else {
            let report = *self.report.lock().unpoisoned();
            report.filter(|report| report.leader == leader).map(|report| report.acked_at.elapsed())
        };
        age.is_some_and(|age| age < self.lease).then_some(leader)
    }
}

fn own_age(metrics: &RaftMetrics<RaftConfig>) -> Option<Duration> {
    if !metrics.state.is_leader() {
        return None;
    }
    // A leader that is the only voter gets no responses, because it is the majority itself.
    if metrics.membership_config.voter_ids().eq([metrics.id]) {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.map(|acked| acked.elapsed())
}
