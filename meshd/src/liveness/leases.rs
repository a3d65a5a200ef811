//! Which changes of liveness the leader writes: a pure step over what it heard.

use std::collections::BTreeMap;

use mesh_core::catalog::{Liveness, Node};
use mesh_core::command::SetLiveness1;
use mesh_core::limits::{CLOCK_OFF_MS_MAX, RECONNECT_MS_MAX};
use mesh_core::name::NodeName;
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;

use super::Tick;

/// Fewer nodes than these are judged one by one.
pub(super) const GUARD_NODES_MIN: usize = 10;
/// Percent of nodes that do not fail at once by themselves.
pub(super) const GUARD_PERCENT: usize = 30;
/// How long a node may be suspect: ten minutes.
pub(super) const SUSPECT_MS: u64 = 600_000;
/// How coarse last-seen times are.
const SEEN_MS: u64 = 10_000;
/// Longer than any lease.
const GONE_KEPT_MS: u64 = 300_000;

/// The times that leases go by, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Rules {
    /// How often agents heartbeat.
    pub(crate) heartbeat: u64,
    /// After how long without one a lease expires.
    pub(crate) ttl: u64,
}

/// One moment on both clocks: the steady one measures, the wall clock dates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Time {
    pub(crate) tick: Tick,
    pub(crate) wall: UnixMillis,
}

/// What a leader learned since it leads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leases {
    /// Since when it leads: everyone is granted one whole lease from here.
    pub(crate) since: Tick,
    /// The last time on record before that at which a leader had heard of anybody.
    newest: UnixMillis,
    /// When each node was last heard of.
    pub(crate) heard: BTreeMap<NodeName, Tick>,
    /// When leases expired lately.
    gone: Vec<Tick>,
    /// Since when nodes are suspect.
    suspect: BTreeMap<NodeName, Tick>,
    /// When last-seen times were last written.
    seen_at: Option<Tick>,
    /// When nodes to forget were last looked for.
    pub(super) looked_at: Option<Tick>,
}

impl Leases {
    /// A leader that has heard nothing yet.
    pub(crate) fn new(since: Tick) -> Self {
        Self { since, ..Self::default() }
    }

    /// The same, with what earlier leaders wrote into `state`.
    pub(crate) fn after(now: Time, state: &MeshState) -> Self {
        // that a node enrolled does not say that the others were heard of then
        let heard = state.nodes.values().filter(|node| node.last_seen > node.enrolled_at);
        // what is later yet was written by a clock that was wrong
        let latest = now.wall.plus(CLOCK_OFF_MS_MAX);
        let newest = heard.map(|node| node.last_seen).filter(|seen| *seen <= latest).max();
        Self { newest: newest.unwrap_or_default(), ..Self::new(now.tick) }
    }

    /// Remembers what was written at `now`.
    pub(crate) fn committed(&mut self, set: &SetLiveness1, now: Tick) {
        for (node, liveness) in &set.nodes {
            match liveness {
                Liveness::Alive => {
                    self.suspect.remove(node);
                }
                Liveness::Suspect => {
                    self.suspect.entry(node.clone()).or_insert(now);
                }
                Liveness::Gone => {
                    self.suspect.remove(node);
                    self.gone.push(now);
                }
            }
        }
        if !set.seen.is_empty() {
            self.seen_at = Some(now);
        }
        self.gone.retain(|at| now.since(*at) < GONE_KEPT_MS);
    }

    fn last(&self, node: &Node) -> Option<Tick> {
        self.heard.get(&node.name).copied()
    }

    /// For how long, by the record, earlier leaders heard of others and not of this node.
    fn missed(&self, node: &Node) -> u64 {
        self.newest.since(node.last_seen)
    }

    /// For how long a suspect node has been that under this leader: the record does not tell a silent node from
    /// a time when no server listened.
    fn suspect_for(&self, now: Tick, node: &Node) -> u64 {
        now.since(self.suspect.get(&node.name).copied().unwrap_or(self.since))
    }

    /// From when on this leader has heard of all who were on their way from a server that died.
    fn all_heard(&self, rules: Rules) -> Tick {
        Tick(self.since.0 + way_back(rules))
    }
}

/// How long an agent takes to be heard of again that finds its server dead.
fn way_back(rules: Rules) -> u64 {
    RECONNECT_MS_MAX + rules.heartbeat
}

/// What to write at `now`, or `None`.
///
/// A node heard of within the last lease is alive. One that is not expires, counted from when it
/// was heard last, or from when this server began to lead, and then [`RECONNECT_MS_MAX`] later.
/// Where [`GUARD_NODES_MIN`] nodes or more are known and [`GUARD_PERCENT`] of them or more fall
/// silent within one lease, they become suspect instead of gone, for at most [`SUSPECT_MS`].
///
/// Leaders that soon lose their place give nobody a whole lease. So the record counts too: a node
/// that earlier leaders missed for a minute and a lease has only [`way_back`] to be heard of. The
/// limit of that: leaders that each last less than [`way_back`], eight seconds as a rule, find out
/// no dead node; and the time of suspects begins anew with each leader.
pub(crate) fn step(
    rules: Rules, now: Time, leases: &Leases, state: &MeshState,
) -> Option<SetLiveness1> {
    let guarded = is_mass_failure(rules, now, leases, state);
    let nodes: BTreeMap<NodeName, Liveness> = state
        .nodes
        .values()
        .filter_map(|node| Some((node.name.clone(), change(rules, now, leases, node, guarded)?)))
        .collect();
    // With any change the others' times are written too: the record must not run ahead of them.
    let seen_due = !nodes.is_empty() || is_seen_due(rules, now, leases);
    let seen: BTreeMap<NodeName, UnixMillis> = state
        .nodes
        .values()
        .filter_map(|node| {
            let seen = dated(rules, now, leases, leases.last(node)?);
            let stale = seen_due && seen.since(node.last_seen) >= SEEN_MS;
            (stale || nodes.contains_key(&node.name)).then(|| (node.name.clone(), seen))
        })
        .collect();
    (!nodes.is_empty() || !seen.is_empty()).then_some(SetLiveness1 { nodes, seen })
}

/// Now and then, and once as soon as all were heard of.
fn is_seen_due(rules: Rules, now: Time, leases: &Leases) -> bool {
    let all_heard = leases.all_heard(rules);
    leases.seen_at.is_none_or(|at| at < all_heard || now.tick.since(at) >= SEEN_MS)
}

/// What is written of a node that was heard of at `heard`.
///
/// Before all were heard of, that is nothing later than what is on record: else those who are on
/// their way would look as if they had been silent since.
fn dated(rules: Rules, now: Time, leases: &Leases, heard: Tick) -> UnixMillis {
    let seen = UnixMillis(now.wall.0.saturating_sub(now.tick.since(heard)));
    if now.tick < leases.all_heard(rules) { seen.min(leases.newest) } else { seen }
}

/// The new liveness of `node`, if it changes.
fn change(
    rules: Rules, now: Time, leases: &Leases, node: &Node, guarded: bool,
) -> Option<Liveness> {
    if is_fresh(rules, now, leases, node) {
        return (node.liveness != Liveness::Alive).then_some(Liveness::Alive);
    }
    if silence(rules, now, leases, node) < granted(rules, leases, node) {
        return None;
    }
    match node.liveness {
        Liveness::Gone => None,
        Liveness::Suspect => {
            (leases.suspect_for(now.tick, node) >= SUSPECT_MS).then_some(Liveness::Gone)
        }
        Liveness::Alive => Some(if guarded { Liveness::Suspect } else { Liveness::Gone }),
    }
}

fn is_mass_failure(rules: Rules, now: Time, leases: &Leases, state: &MeshState) -> bool {
    let lately = leases.gone.iter().filter(|at| now.tick.since(**at) < rules.ttl).count();
    let (mut known, mut silent) = (lately, lately);
    for node in state.nodes.values() {
        let is_silent = match node.liveness {
            Liveness::Gone => continue,
            Liveness::Suspect => !is_fresh(rules, now, leases, node),
            // missed two: will expire within this lease unless heard of
            Liveness::Alive => silence(rules, now, leases, node) >= rules.heartbeat * 2,
        };
        known += 1;
        silent += usize::from(is_silent);
    }
    known >= GUARD_NODES_MIN && silent * 100 >= known * GUARD_PERCENT
}

fn is_fresh(rules: Rules, now: Time, leases: &Leases, node: &Node) -> bool {
    leases.last(node).is_some_and(|heard| now.tick.since(heard) < rules.ttl)
}

/// How long the node may be silent. One that this leader has not heard of may be on its way back
/// from a server that is gone, and pause before it tries the next.
///
/// It was not if an earlier leader, who had heard of all that come back, had missed it for long: for
/// longer than a lease, and than two clocks may differ that are each as wrong as a mesh bears.
fn granted(rules: Rules, leases: &Leases, node: &Node) -> u64 {
    let is_heard = leases.last(node).is_some_and(|heard| heard >= leases.since);
    let was_missed = leases.missed(node) >= rules.ttl + 2 * CLOCK_OFF_MS_MAX;
    match (is_heard, was_missed) {
        (true, _) => rules.ttl,
        (false, true) => way_back(rules),
        (false, false) => rules.ttl + RECONNECT_MS_MAX,
    }
}

/// Milliseconds since the node was heard of, since this server leads, or since the node enrolled,
/// whichever is last.
fn silence(rules: Rules, now: Time, leases: &Leases, node: &Node) -> u64 {
    match leases.last(node) {
        Some(heard) => now.tick.since(heard.max(leases.since)),
        None => {
            let lead = now.tick.since(leases.since);
            // Enrolled in the future: by a clock that was wrong. It must not live until then.
            let is_odd = node.enrolled_at.since(now.wall) > rules.ttl;
            if is_odd { lead } else { lead.min(now.wall.since(node.enrolled_at)) }
        }
    }
}
