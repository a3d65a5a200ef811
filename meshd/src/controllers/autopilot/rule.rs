//! Decides the next membership change. The logic is pure and takes the time as an argument.
//!
//! Autopilot never endangers the quorum: it makes a change only while a majority responds, and only
//! if a majority of the remaining voters would respond too.

use std::collections::BTreeMap;

use mesh_core::name::ServerName;
use mesh_raft::majority::{QuorumCount, VoterStatus};

/// A server that has not responded for this long, or has stored none of the entries that it lacks,
/// is unhealthy. This spans many heartbeats, even with `wan`.
pub(crate) const SILENT_MS_MAX: u64 = 5_000;
/// A server only counts towards the quorum for a change if it responded within this time. This
/// spans a few heartbeats, even with `wan`.
const FRESH_MS_MAX: u64 = 900;
/// The number of log entries that a healthy server may lack.
pub(super) const BEHIND_MAX: u64 = 250;

/// The autopilot settings. The leader uses its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rules {
    /// A server that has been unreachable for this long is removed. `None` disables removal.
    pub(crate) dead_after_ms: Option<u64>,
    /// A new server becomes a voter after it has been healthy for this long.
    pub(crate) stable_after_ms: u64,
    /// A dead server is not removed if that would leave fewer voters than this.
    pub(crate) voters_min: usize,
}

/// A server's role in the Raft membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberRole {
    /// A voting member.
    Voter,
    /// A non-voting member that replicates the log.
    Learner,
    /// Enrolled, but not a member.
    NonMember,
}

/// The leader's current observation of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObservedServer {
    /// The server's Raft ID.
    pub(crate) id: u64,
    /// The server's name.
    pub(crate) name: ServerName,
    /// The server's role in the membership.
    pub(crate) role: MemberRole,
    /// Whether the state records this name with this ID. A server that was replaced or removed is a
    /// member without a record.
    pub(crate) has_record: bool,
    /// Milliseconds since the server last responded, or `None` if it has not responded since this
    /// server became leader.
    pub(crate) last_contact_ms: Option<u64>,
    /// The number of log entries that the server lacks.
    pub(crate) lag: u64,
    /// The index of the last entry that it has stored.
    pub(crate) stored: u64,
    /// Whether the server supports the active feature level.
    pub(crate) supports_level: bool,
}

/// A server's health and when it last changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HealthRecord {
    /// Whether the server responds and keeps up with the log.
    pub(crate) healthy: bool,
    /// When `well` last changed.
    pub(crate) since_ms: u64,
    /// When the server last responded, or when it was first observed.
    pub(crate) last_contact_at_ms: u64,
    /// The last entry that it has stored, and when it last stored one or lacked none.
    progress: (u64, u64),
}

/// The leader's health records of the servers, by Raft ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthHistory(BTreeMap<u64, HealthRecord>);

/// A membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AutopilotChange {
    /// Remove a member that has no record in the state.
    Expel(u64),
    /// Remove a dead server.
    Remove(ServerName),
    /// Add an enrolled server as a learner.
    Admit(ServerName),
    /// Promote a stable learner to voter.
    Promote(u64),
}

impl HealthHistory {
    /// Returns the health of the server with this ID.
    pub(crate) fn of(&self, id: u64) -> Option<HealthRecord> {
        self.0.get(&id).copied()
    }

    fn update(&mut self, now: u64, servers: &[ObservedServer]) {
        let before = std::mem::take(&mut self.0);
        for server in servers {
            let previous = before.get(&server.id);
            let last_contact_at = server.last_contact_ms.map(|ago| now.saturating_sub(ago));
            let last_contact_at_ms = last_contact_at
                .max(previous.map(|previous| previous.last_contact_at_ms))
                .unwrap_or(now);
            let silent = now.saturating_sub(last_contact_at_ms) > SILENT_MS_MAX;
            // A server that has never responded is not healthy merely because it was only just
            // discovered.
            let has_responded = server.last_contact_ms.is_some();
            let stalled = previous.map(|it| it.progress).filter(|it| it.0 == server.stored);
            let progress = stalled.filter(|_| server.lag > 0).unwrap_or((server.stored, now));
            let keeps_up =
                server.lag <= BEHIND_MAX && now.saturating_sub(progress.1) <= SILENT_MS_MAX;
            let healthy = has_responded && !silent && keeps_up && server.supports_level;
            let same = previous.filter(|previous| previous.healthy == healthy);
            let since_ms = same.map_or(now, |previous| previous.since_ms);
            self.0.insert(
                server.id,
                HealthRecord { healthy, since_ms, last_contact_at_ms, progress },
            );
        }
    }
}

/// Records the observations made at `now` and returns the change to make, if any.
pub(crate) fn next_change(
    history: &mut HealthHistory, now: u64, servers: &[ObservedServer], rules: &Rules,
) -> Option<AutopilotChange> {
    history.update(now, servers);
    let planner = ChangePlanner { history, now, servers, rules };
    if !QuorumCount::of(&planner.votes(), None).has_quorum() {
        // Without a quorum, no change could be committed.
        return None;
    }
    planner
        .expel()
        .or_else(|| planner.remove())
        .or_else(|| planner.admit())
        .or_else(|| planner.promote())
}

struct ChangePlanner<'a> {
    history: &'a HealthHistory,
    now: u64,
    servers: &'a [ObservedServer],
    rules: &'a Rules,
}

impl ChangePlanner<'_> {
    /// Returns whether the server is healthy and responded very recently. A server that has just
    /// stopped responding must not be counted.
    fn is_responsive(&self, id: u64) -> bool {
        self.history.of(id).is_some_and(|health| {
            health.healthy && self.now.saturating_sub(health.last_contact_at_ms) <= FRESH_MS_MAX
        })
    }

    fn votes(&self) -> Vec<VoterStatus> {
        let voters = self.servers.iter().filter(|server| server.role == MemberRole::Voter);
        voters
            .map(|server| VoterStatus {
                id: server.id,
                is_responsive: self.is_responsive(server.id),
            })
            .collect()
    }

    /// A member without a record can never return under its ID.
    fn expel(&self) -> Option<AutopilotChange> {
        let unrecorded = self
            .servers
            .iter()
            .filter(|server| !server.has_record && server.role != MemberRole::NonMember);
        unrecorded
            .map(|server| server.id)
            .find(|id| self.can_do_without(*id))
            .map(AutopilotChange::Expel)
    }

    fn remove(&self) -> Option<AutopilotChange> {
        let dead_after = self.rules.dead_after_ms?;
        let silent = |server: &&ObservedServer| {
            let health = self.history.of(server.id);
            health.is_some_and(|health| {
                self.now.saturating_sub(health.last_contact_at_ms) >= dead_after
            })
        };
        let dead = self.servers.iter().filter(|server| server.has_record).filter(silent);
        let is_removable = |server: &&ObservedServer| match server.role {
            MemberRole::Voter => {
                let remaining = QuorumCount::of(&self.votes(), Some(server.id)).voters;
                remaining >= self.rules.voters_min && self.can_do_without(server.id)
            }
            MemberRole::Learner | MemberRole::NonMember => true,
        };
        dead.filter(is_removable)
            .min_by_key(|server| server.id)
            .map(|server| AutopilotChange::Remove(server.name.clone()))
    }

    fn can_do_without(&self, id: u64) -> bool {
        QuorumCount::of(&self.votes(), Some(id)).has_quorum()
    }

    /// Admits a server only on its second observation. A server that is being removed leaves the
    /// membership first and the state a moment later, and must not be re-admitted in between.
    fn admit(&self) -> Option<AutopilotChange> {
        let is_admissible = |server: &&ObservedServer| {
            let health = self.history.of(server.id);
            let seen_before = health.is_some_and(|health| health.since_ms < self.now);
            let has_same_name = |other: &ObservedServer| {
                other.name == server.name
                    && other.id != server.id
                    && other.role != MemberRole::NonMember
            };
            let is_name_free = !self.servers.iter().any(has_same_name);
            server.role == MemberRole::NonMember
                && self.is_responsive(server.id)
                && seen_before
                && is_name_free
        };
        let waiting = self.servers.iter().filter(is_admissible);
        waiting
            .min_by_key(|server| server.id)
            .map(|server| AutopilotChange::Admit(server.name.clone()))
    }

    fn promote(&self) -> Option<AutopilotChange> {
        let ready = |server: &&ObservedServer| {
            let stable = self.history.of(server.id).is_some_and(|health| {
                let since = self.now.saturating_sub(health.since_ms);
                since >= self.rules.stable_after_ms
            });
            server.role == MemberRole::Learner
                && server.has_record
                && stable
                && self.is_responsive(server.id)
        };
        self.servers
            .iter()
            .filter(ready)
            .map(|server| server.id)
            .min()
            .map(AutopilotChange::Promote)
    }
}
