//! The liveness loop. Every second, a follower reports its heartbeats to the leader, and the leader
//! writes the changes.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::catalog::Liveness;
use mesh_core::command::CommandKind;
use mesh_core::name::ServerName;
use mesh_core::trust::Principal;
use mesh_core::wording::words;
use mesh_net::clock;
use mesh_net::tasks::Stop;
use tokio::time::MissedTickBehavior;

use super::agents::AgentReport;
use super::leases::{Leases, Moment, liveness_changes};
use super::rebalance::AgentCounts;
use super::rpc::{BUSY, HEARTBEATS, heartbeat_bodies};
use super::{LivenessTracker, leader_reachability, reaper};
use crate::rpc_codec::decode_rpc;

const TURN_EVERY: Duration = Duration::from_secs(1);
/// The number of agents per heartbeat RPC, which is well below the size limit.
const SEEN_BATCH: usize = 500;
const SEEN_CALL_MAX: Duration = Duration::from_secs(2);
pub(super) const PROPOSE_MAX: Duration = Duration::from_secs(3);
/// A gap between rounds above this means that the process was paused. It exceeds the longest normal
/// round.
pub(super) const PAUSE_MAX_MS: u64 = 6_000;

/// Runs until `stop`, and calls `on_lead` in each round in which this server is the leader.
pub(crate) async fn run(
    tracker: Arc<LivenessTracker>, on_lead: impl Fn() + Sync, mut stop: Stop,
) -> Result<(), Infallible> {
    let mut ticks = tokio::time::interval(TURN_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut known_leader: Option<ServerName> = None;
    let mut leases: Option<Leases> = None;
    let mut last = tracker.agents.now();
    loop {
        // Both branches are cancel safe.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            _ = ticks.tick() => {}
        }
        let (now, before) = (tracker.agents.now(), last);
        last = now;
        if now.since(before) > PAUSE_MAX_MS && leases.take().is_some() {
            // This process was suspended or starved, so the missing heartbeats are its own fault.
            // All nodes get a full lease again.
            tracing::warn!(ms = now.since(before), "this server was paused; restarting all leases");
        }
        prune(&tracker);
        let leader = tracker.node.leader();
        if leader != known_leader {
            tracker.agents.mark_all_changed();
            (known_leader, leases) = (leader.clone(), None);
        }
        let round = async {
            match leader {
                Some(leader) if leader == *tracker.node.name() => {
                    tracker.rebalancer.reachability.record_contact(now);
                    on_lead();
                    let leases = leases.get_or_insert_with(|| initial_leases(&tracker));
                    leader_round(&tracker, leases).await;
                }
                Some(leader) => report_to_leader(&tracker, &leader).await,
                None => leader_reachability::probe_for_leader(&tracker, None).await,
            }
        };
        // An interrupted round writes either nothing or what the next round would write anyway.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            () = round => {}
        }
    }
}

/// Creates the lease state for a server that has just become leader.
fn initial_leases(tracker: &LivenessTracker) -> Leases {
    let now = Moment { tick: tracker.agents.now(), wall: clock::now() };
    // With a wrong clock, the recorded times could make nodes look long gone.
    if tracker.clock_skew.is_verified() {
        Leases::from_state(now, &tracker.node.state())
    } else {
        Leases::new(now.tick)
    }
}

async fn leader_round(tracker: &LivenessTracker, leases: &mut Leases) {
    let (state, rules) = (tracker.node.state(), tracker.rules);
    if state.mesh.is_none() {
        return;
    }
    if tracker.load.was_high_lately() || tracker.rebalancer.has_lost_a_server(tracker.agents.now())
    {
        tracker.hold_expiries();
    }
    leases.last_heartbeats = tracker.agents.last_heartbeats();
    let now = Moment { tick: tracker.agents.now(), wall: clock::now() };
    tracker.agents.expire_remote(now.tick, rules.ttl);
    tracker.rebalancer.rebalance(tracker, &tracker.rebalancer.agent_counts(tracker, now.tick));
    reaper::reap_nodes(tracker, leases, now).await;
    reaper::forget_vanished(tracker, leases, now).await;
    leases.groups = tracker.node.cluster_state().groups().clone();
    let Some(mut set) = liveness_changes(rules, now, leases, &state) else { return };
    if tracker.holds_expiries(now.tick) {
        set.nodes.retain(|_, liveness| *liveness == Liveness::Alive);
    }
    if set.nodes.is_empty() && set.seen.is_empty() {
        return;
    }
    for (node, liveness) in &set.nodes {
        tracing::info!(%node, liveness = %words(liveness), "the lease of a node changed");
    }
    let by = Principal::Server(tracker.node.name().clone());
    let kind = CommandKind::SetLiveness1(set.clone());
    // Never forward this, because a deposed leader's lease data is stale.
    match tracker.node.propose_as_leader(by, kind, PROPOSE_MAX).await {
        Ok(_) => leases.committed(&set, now.tick),
        Err(error) => tracing::warn!(%error, "cannot write liveness changes; will retry"),
    }
}

/// Removes the agents of deleted nodes, on both leaders and followers.
fn prune(tracker: &LivenessTracker) {
    let state = tracker.node.state();
    // No nodes are known before the state has arrived.
    if state.mesh.is_some() {
        let keep: BTreeSet<_> = state.nodes.keys().cloned().collect();
        tracker.agents.prune(&keep);
    }
}

/// Reports changed agents to the leader. An empty report is sent too, because it shows that this
/// server can take over agents.
async fn report_to_leader(tracker: &LivenessTracker, leader: &ServerName) {
    if tracker.load.was_high_lately() {
        // A leader of an earlier release does not know this call.
        let _ = tracker.node.call(leader, BUSY, Default::default(), SEEN_CALL_MAX).await;
    }
    loop {
        let agents = tracker.agents.take_changes(SEEN_BATCH);
        let last = agents.len() < SEEN_BATCH;
        if let Err(error) = send(tracker, leader, agents).await {
            tracing::debug!(why = error, %leader, "cannot report heartbeats to the leader");
            tracker.agents.mark_all_changed();
            return leader_reachability::probe_for_leader(tracker, Some(leader)).await;
        }
        if last {
            // Otherwise faults that have ended would come back if this server became the leader.
            tracker.conditions.clear();
            return tracker.rebalancer.reachability.record_contact(tracker.agents.now());
        }
    }
}

async fn send(
    tracker: &LivenessTracker, leader: &ServerName, agents: Vec<AgentReport>,
) -> Result<(), String> {
    for body in heartbeat_bodies(agents)? {
        let response = tracker.node.call(leader, HEARTBEATS, body, SEEN_CALL_MAX).await;
        let counts: AgentCounts = decode_rpc(&response.map_err(|error| error.to_string())?)?;
        tracker.rebalancer.rebalance(tracker, &counts);
    }
    Ok(())
}
