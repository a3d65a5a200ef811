//! Decides which liveness changes the leader writes, as a pure function of the heartbeats that it
//! has seen.

use std::collections::{BTreeMap, BTreeSet};

use mesh_core::catalog::{Liveness, Node};
use mesh_core::command::SetLiveness1;
use mesh_core::group::GroupStore;
use mesh_core::limits::{CLOCK_OFF_MS_MAX, RECONNECT_MS_MAX};
use mesh_core::name::NodeName;
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;

use super::Tick;
use super::vanished::VanishedHosts;

/// The mass-failure guard does not apply with fewer nodes than this.
pub(super) const GUARD_NODES_MIN: usize = 10;
/// The percentage of nodes whose simultaneous failure is assumed to have a common cause.
pub(super) const GUARD_PERCENT: usize = 30;
/// How long a node may stay suspect: ten minutes.
pub(super) const SUSPECT_MS: u64 = 600_000;
/// The resolution of last-seen times.
const SEEN_MS: u64 = 10_000;
/// How long lease expiries are remembered, which is longer than any lease.
const GONE_KEPT_MS: u64 = 300_000;

/// The lease timing, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rules {
    /// The interval between agent heartbeats.
    pub(crate) heartbeat: u64,
    /// How long a lease lasts without a heartbeat.
    pub(crate) ttl: u64,
}

/// One moment on both clocks. The monotonic clock measures intervals, and the wall clock provides
/// timestamps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) tick: Tick,
    pub(crate) wall: UnixMillis,
}

/// The lease state that a leader has built up since it took office.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leases {
    /// When this server became leader. Every node gets one full lease from this point.
    pub(crate) since: Tick,
    /// The latest last-seen time that earlier leaders recorded for any node.
    newest_last_seen: UnixMillis,
    /// The time of each node's last heartbeat.
    pub(crate) last_heartbeats: BTreeMap<NodeName, Tick>,
    /// The times of recent lease expiries.
    recent_expiries: Vec<Tick>,
    /// When each suspect node became suspect.
    suspect_since: BTreeMap<NodeName, Tick>,
    /// When last-seen times were last written.
    last_seen_written_at: Option<Tick>,
    /// When the leader last checked for nodes to remove.
    pub(super) reap_checked_at: Option<Tick>,
    /// The host groups, whose hosts are expected to vanish.
    pub(super) groups: GroupStore,
    pub(super) vanished: VanishedHosts,
}

impl Leases {
    /// Creates the state of a leader that has seen no heartbeats yet.
    pub(crate) fn new(since: Tick) -> Self {
        Self { since, ..Self::default() }
    }

    /// Like `new`, but takes into account what earlier leaders wrote to `state`.
    pub(crate) fn from_state(now: Moment, state: &MeshState) -> Self {
        // A node's enrollment does not show that the leader was receiving heartbeats at that time.
        let with_heartbeat = state.nodes.values().filter(|node| node.last_seen > node.enrolled_at);
        // Any later time was written by a wrong clock.
        let latest = now.wall.plus(CLOCK_OFF_MS_MAX);
        let newest = with_heartbeat.map(|node| node.last_seen).filter(|seen| *seen <= latest).max();
        Self { newest_last_seen: newest.unwrap_or_default(), ..Self::new(now.tick) }
    }

    /// Records the changes that were committed at `now`.
    pub(crate) fn committed(&mut self, set: &SetLiveness1, now: Tick) {
        for (node, liveness) in &set.nodes {
            match liveness {
                Liveness::Alive => {
                    self.suspect_since.remove(node);
                }
                Liveness::Suspect => {
                    self.suspect_since.entry(node.clone()).or_insert(now);
                }
                Liveness::Gone => {
                    self.suspect_since.remove(node);
                    if self.groups.group_of(node).is_none() {
                        self.recent_expiries.push(now);
                    }
                }
            }
        }
        if !set.seen.is_empty() {
            self.last_seen_written_at = Some(now);
        }
        self.recent_expiries.retain(|at| now.since(*at) < GONE_KEPT_MS);
    }

    fn last(&self, node: &Node) -> Option<Tick> {
        self.last_heartbeats.get(&node.name).copied()
    }

    /// Returns how long, according to the state, earlier leaders saw heartbeats from other nodes
    /// but not from this one.
    fn missed(&self, node: &Node) -> u64 {
        self.newest_last_seen.since(node.last_seen)
    }

    /// Returns how long the node has been suspect under this leader. Earlier time does not count,
    /// because the state cannot distinguish a silent node from a period when no server was
    /// listening.
    fn suspect_for(&self, now: Tick, node: &Node) -> u64 {
        now.since(self.suspect_since.get(&node.name).copied().unwrap_or(self.since))
    }

    /// Returns the time by which all agents that were reconnecting from a dead server have reached
    /// this leader.
    fn reconnect_deadline(&self, rules: Rules) -> Tick {
        Tick(self.since.0 + reconnect_window_ms(rules))
    }
}

/// Returns how long an agent whose server has died takes to heartbeat again.
fn reconnect_window_ms(rules: Rules) -> u64 {
    RECONNECT_MS_MAX + rules.heartbeat
}

/// Returns the liveness changes to write at `now`, if any.
///
/// A node with a heartbeat within the last lease is alive. Otherwise its lease expires, counted
/// from its last heartbeat or, with an extra `RECONNECT_MS_MAX`, from when this server became
/// leader. If at least `GUARD_NODES_MIN` nodes are known and at least `GUARD_PERCENT` of them stop
/// heartbeating within one lease, they become suspect instead of gone, for at most `SUSPECT_MS`.
///
/// Short-lived leaders never see a full lease pass, so the recorded times count too: a node that
/// earlier leaders missed for a minute plus a lease only gets `reconnect_window_ms` to heartbeat.
/// Two limitations remain. Leaders that each last less than that window, normally eight seconds,
/// detect no dead node. The time limit for suspect nodes restarts with each leader.
pub(crate) fn liveness_changes(
    rules: Rules, now: Moment, leases: &Leases, state: &MeshState,
) -> Option<SetLiveness1> {
    let mass_failure = is_mass_failure(rules, now, leases, state);
    let nodes: BTreeMap<NodeName, Liveness> = state
        .nodes
        .values()
        .filter_map(|node| {
            Some((node.name.clone(), next_liveness(rules, now, leases, node, mass_failure)?))
        })
        .collect();
    // Write the other nodes' times with any change, so that the newest recorded time does not run
    // ahead of them.
    let seen_due = !nodes.is_empty() || is_seen_due(rules, now, leases);
    let seen: BTreeMap<NodeName, UnixMillis> = state
        .nodes
        .values()
        .filter_map(|node| {
            let seen = last_seen_time(rules, now, leases, leases.last(node)?);
            let stale = seen_due && seen.since(node.last_seen) >= SEEN_MS;
            (stale || nodes.contains_key(&node.name)).then(|| (node.name.clone(), seen))
        })
        .collect();
    (!nodes.is_empty() || !seen.is_empty()).then_some(SetLiveness1 { nodes, seen })
}

/// Last-seen times are written periodically, and once as soon as the reconnect window has passed.
fn is_seen_due(rules: Rules, now: Moment, leases: &Leases) -> bool {
    let deadline = leases.reconnect_deadline(rules);
    leases.last_seen_written_at.is_none_or(|at| at < deadline || now.tick.since(at) >= SEEN_MS)
}

/// Returns the last-seen time to write for a heartbeat at `heartbeat_at`.
///
/// During the reconnect window it is capped at the newest recorded time. Otherwise nodes that are
/// still reconnecting would appear to have been missing since then.
fn last_seen_time(rules: Rules, now: Moment, leases: &Leases, heartbeat_at: Tick) -> UnixMillis {
    let seen = UnixMillis(now.wall.0.saturating_sub(now.tick.since(heartbeat_at)));
    if now.tick < leases.reconnect_deadline(rules) {
        seen.min(leases.newest_last_seen)
    } else {
        seen
    }
}

/// Returns the new liveness of `node`, if it changes.
fn next_liveness(
    rules: Rules, now: Moment, leases: &Leases, node: &Node, mass_failure: bool,
) -> Option<Liveness> {
    if is_fresh(rules, now, leases, node) {
        return (node.liveness != Liveness::Alive).then_some(Liveness::Alive);
    }
    if silence(rules, now, leases, node) < allowed_silence_ms(rules, leases, node) {
        return None;
    }
    match node.liveness {
        Liveness::Gone => None,
        Liveness::Suspect => {
            (leases.suspect_for(now.tick, node) >= SUSPECT_MS).then_some(Liveness::Gone)
        }
        Liveness::Alive => Some(if mass_failure { Liveness::Suspect } else { Liveness::Gone }),
    }
}

fn is_mass_failure(rules: Rules, now: Moment, leases: &Leases, state: &MeshState) -> bool {
    let recently_gone =
        leases.recent_expiries.iter().filter(|at| now.tick.since(**at) < rules.ttl).count();
    let (mut total, mut silent) = (recently_gone, recently_gone);
    // A group that loses some hosts is scaling in. One that loses all may be cut off.
    let is_heard =
        |node: &Node| leases.last(node).is_some_and(|at| now.tick.since(at) < rules.heartbeat * 2);
    let members =
        state.nodes.values().filter_map(|node| Some((node, leases.groups.group_of(&node.name)?)));
    let heard_groups: BTreeSet<_> =
        members.filter(|(node, _)| is_heard(node)).map(|(_, group)| group).collect();
    for node in state.nodes.values() {
        let is_silent = match node.liveness {
            Liveness::Gone => continue,
            Liveness::Suspect => !is_fresh(rules, now, leases, node),
            // The node has missed two heartbeats, so it expires within this lease unless it sends
            // one.
            Liveness::Alive => silence(rules, now, leases, node) >= rules.heartbeat * 2,
        };
        total += 1;
        let is_expected =
            leases.groups.group_of(&node.name).is_some_and(|group| heard_groups.contains(group));
        silent += usize::from(is_silent && !is_expected);
    }
    total >= GUARD_NODES_MIN && silent * 100 >= total * GUARD_PERCENT
}

fn is_fresh(rules: Rules, now: Moment, leases: &Leases, node: &Node) -> bool {
    leases.last(node).is_some_and(|heartbeat_at| now.tick.since(heartbeat_at) < rules.ttl)
}

/// Returns how long the node may go without a heartbeat. A node that this leader has not heard from
/// may be reconnecting from a dead server, with a pause before it tries the next one.
///
/// That is ruled out if an earlier leader, after its own reconnect window, had missed the node for
/// longer than a lease plus the largest possible difference between two tolerated clocks.
fn allowed_silence_ms(rules: Rules, leases: &Leases, node: &Node) -> u64 {
    let is_heard = leases.last(node).is_some_and(|heartbeat_at| heartbeat_at >= leases.since);
    let was_missed = leases.missed(node) >= rules.ttl + 2 * CLOCK_OFF_MS_MAX;
    match (is_heard, was_missed) {
        (true, _) => rules.ttl,
        (false, true) => reconnect_window_ms(rules),
        (false, false) => rules.ttl + RECONNECT_MS_MAX,
    }
}

/// Returns the milliseconds since the latest of the node's last heartbeat, this server becoming
/// leader, and the node's enrollment.
fn silence(rules: Rules, now: Moment, leases: &Leases, node: &Node) -> u64 {
    match leases.last(node) {
        Some(heartbeat_at) => now.tick.since(heartbeat_at.max(leases.since)),
        None => {
            let leader_for_ms = now.tick.since(leases.since);
            // An enrollment time in the future came from a wrong clock and must not keep the node
            // alive until then.
            let is_in_future = node.enrolled_at.since(now.wall) > rules.ttl;
            if is_in_future {
                leader_for_ms
            } else {
                leader_for_ms.min(now.wall.since(node.enrolled_at))
            }
        }
    }
}
