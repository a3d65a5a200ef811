//! The autopilot loop: observes the servers, makes membership changes, and shares the observations
//! with the other servers.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mesh_core::api::ServerHealth;
use mesh_core::command::ServerRecord;
use mesh_core::name::ServerName;
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_core::trust::Principal;
use mesh_core::wording::words;
use mesh_net::msgpack;
use mesh_net::tasks::Stop;
use mesh_raft::{Member, Node, is_listening};
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};
use tokio::time::{MissedTickBehavior, timeout};

use super::comparison::StateComparison;
use super::rule::{
    AutopilotChange, HealthHistory, HealthRecord, MemberRole, ObservedServer, Rules, next_change,
};
use crate::clock_skew::{self, ClockSkew};
use crate::controllers::feature_level;
use crate::metrics::Metrics;

const EVERY: Duration = Duration::from_secs(1);
const DIAL_MAX: Duration = Duration::from_secs(1);
/// How long to wait for a membership change. A slower one either completes on its own or is made
/// again.
const CHANGE_MAX: Duration = Duration::from_secs(10);
/// The timeout of the RPCs in each round.
const CALL_MAX: Duration = Duration::from_secs(1);

/// Manages Raft membership while this server is the leader, and monitors the servers' health.
pub(crate) struct Autopilot {
    pub(crate) node: Node,
    /// The autopilot settings, used while this server is the leader.
    pub(crate) rules: Rules,
    /// The highest feature level that the server announces: the one it supports, or a lower
    /// configured one.
    pub(crate) level: u32,
    /// Autopilot's latest observations, while this server is the leader. Ephemeral.
    pub(crate) view: HealthView,
    pub(crate) clock_skew: Arc<ClockSkew>,
    pub(crate) metrics: Metrics,
}

/// The server health from the leader's last observation.
#[derive(Default)]
pub(crate) struct HealthView(Mutex<BTreeMap<u64, ServerHealth>>);

/// The RPC that fetches the leader's view of server health.
pub(crate) const HEALTH: &str = "health";
/// The RPC that fetches a server's latest state hash.
pub(crate) const MARK: &str = "mark";

/// The response to `HEALTH`, by Raft ID.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct HealthResponse(BTreeMap<u64, ServerHealth>);

/// The response to `MARK`: a digest of a server's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StateDigest {
    /// The index of the last applied entry.
    pub(crate) index: u64,
    /// The state hash after that entry.
    pub(crate) hash: [u8; 32],
    /// The server's wall-clock time.
    pub(crate) at: UnixMillis,
}

/// The result of probing one server.
#[derive(Clone, Copy, Debug, Default)]
struct ProbeResult {
    /// Whether the server has the same state as the leader, or `None` if they cannot be compared.
    same_state: Option<bool>,
    /// How far the server's clock is ahead of the leader's, in milliseconds.
    ahead_ms: Option<i64>,
}

/// What this server has observed since it became the leader.
#[derive(Default)]
struct Observations {
    health: HealthHistory,
    /// By Raft ID.
    states: BTreeMap<u64, StateComparison>,
}

/// Runs autopilot while this server is leader, and reports this server's feature level. Returns on
/// `stop`.
pub(crate) async fn run(autopilot: Arc<Autopilot>, mut stop: Stop) -> Result<(), Infallible> {
    let mut ticks = tokio::time::interval(EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut observations, started_at) = (Observations::default(), Instant::now());
    loop {
        // Cancel safe. An interrupted change either completes on its own or is made again.
        tokio::select! {
            () = stop.requested() => return Ok(()),
            _ = ticks.tick() => {}
        }
        tokio::select! {
            () = stop.requested() => return Ok(()),
            () = run_once(&autopilot, &mut observations, started_at) => {}
        }
        tokio::select! {
            () = stop.requested() => return Ok(()),
            () = feature_level::announce_level(&autopilot.node, autopilot.level) => {}
        }
    }
}

async fn run_once(autopilot: &Autopilot, observations: &mut Observations, started_at: Instant) {
    if !autopilot.node.is_leader() {
        // The next leader builds its own health history.
        *observations = Observations::default();
        autopilot.view.lock_healths().clear();
        autopilot.metrics.diverged_servers.set(0);
        let own_health = view(autopilot).await.remove(&autopilot.node.id());
        record_clock_skew(autopilot, own_health.and_then(|health| health.clock_off_ms));
        return;
    }
    let servers = observe_servers(autopilot).await;
    let now = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
    let change = next_change(&mut observations.health, now, &servers, &autopilot.rules);
    publish_health(autopilot, observations, now, &servers).await;
    if autopilot.node.metrics().joint {
        return settle(autopilot).await;
    }
    let Some(change) = change else { return };
    let text = words(&change);
    tracing::info!(change = text, "autopilot is changing the membership");
    match timeout(CHANGE_MAX, apply_change(autopilot, &change)).await {
        Ok(Ok(())) => tracing::info!(change = text, "the membership change is complete"),
        Ok(Err(reason)) => {
            tracing::warn!(change = text, why = reason, "the membership change failed")
        }
        Err(_) => tracing::warn!(change = text, "the membership change has not completed yet"),
    }
}

/// Completes a membership change that was interrupted halfway, for example by the loss of the
/// leader. The next change would also complete it, but may not happen for months.
async fn settle(autopilot: &Autopilot) {
    match timeout(CHANGE_MAX, autopilot.node.settle()).await {
        Ok(Ok(())) => tracing::info!("autopilot completed an interrupted membership change"),
        Ok(Err(reason)) => {
            tracing::warn!(why = reason, "cannot complete an interrupted membership change")
        }
        Err(_) => tracing::warn!("an interrupted membership change has not completed yet"),
    }
}

/// Observes the members, and the servers that are enrolled but not members.
async fn observe_servers(autopilot: &Autopilot) -> Vec<ObservedServer> {
    let (state, members) = (autopilot.node.state(), autopilot.node.members());
    let leader_index =
        members.iter().find(|server| server.id == autopilot.node.id()).and_then(|me| me.matched);
    let mut servers: Vec<ObservedServer> = members
        .iter()
        .map(|member| observe_member(&state, member, leader_index.unwrap_or(0)))
        .collect();
    let non_members =
        state.servers.values().filter(|server| members.iter().all(|m| m.id != server.id));
    let dials = non_members.map(async |record| {
        let is_reachable = is_listening(&record.raft_address, DIAL_MAX).await;
        ObservedServer {
            id: record.id,
            name: record.name.clone(),
            role: MemberRole::NonMember,
            has_record: true,
            last_contact_ms: is_reachable.then_some(0),
            lag: 0,
            stored: 0,
            supports_level: record.feature_level >= state.feature_level,
        }
    });
    // Dial concurrently, so that a server that is down does not delay the others.
    servers.extend(futures_util::future::join_all(dials).await);
    servers
}

fn observe_member(state: &MeshState, member: &Member, leader_index: u64) -> ObservedServer {
    let record = state.servers.get(&member.node.name).filter(|record| record.id == member.id);
    let last_contact_ms =
        member.heard.map(|heard| u64::try_from(heard.as_millis()).unwrap_or(u64::MAX));
    ObservedServer {
        id: member.id,
        name: member.node.name.clone(),
        role: if member.voter { MemberRole::Voter } else { MemberRole::Learner },
        has_record: record.is_some(),
        last_contact_ms,
        lag: leader_index.saturating_sub(member.matched.unwrap_or(0)),
        stored: member.matched.unwrap_or(0),
        supports_level: record.is_none_or(|record| record.feature_level >= state.feature_level),
    }
}

async fn apply_change(autopilot: &Autopilot, change: &AutopilotChange) -> Result<(), String> {
    let record = |name: &ServerName| -> Option<ServerRecord> {
        autopilot.node.state().servers.get(name).map(|record| ServerRecord::clone(record))
    };
    match change {
        AutopilotChange::Expel(id) => autopilot.node.expel(*id).await,
        AutopilotChange::Remove(name) => {
            let by = Principal::Server(autopilot.node.name().clone());
            autopilot.node.remove_server(name.clone(), by, None).await
        }
        AutopilotChange::Promote(id) => autopilot.node.promote(*id).await,
        AutopilotChange::Admit(name) => match record(name) {
            Some(record) => autopilot.node.admit(record).await,
            None => Err("the server is no longer enrolled".to_owned()),
        },
    }
}

/// Stores the observations for the API and other servers, including whether each server has the
/// leader's state.
async fn publish_health(
    autopilot: &Autopilot, observations: &mut Observations, now: u64, servers: &[ObservedServer],
) {
    let Observations { health: history, states } = observations;
    let healths = servers.iter().filter_map(|server| Some((server, history.of(server.id)?)));
    let probes = healths.map(async |(server, health)| {
        let HealthRecord { healthy, since_ms, last_contact_at_ms, .. } = health;
        let should_probe = healthy && server.role != MemberRole::NonMember;
        let probe = if should_probe {
            probe_server(autopilot, server).await
        } else {
            ProbeResult::default()
        };
        let mut comparison = states.get(&server.id).copied().unwrap_or_default();
        comparison.record(probe.same_state);
        let health = ServerHealth {
            well: healthy,
            for_ms: now.saturating_sub(since_ms),
            silent_ms: now.saturating_sub(last_contact_at_ms),
            behind: server.lag,
            same_state: comparison.is_same().filter(|_| should_probe),
            clock_off_ms: probe.ahead_ms,
        };
        ((server.id, health), (server.id, comparison))
    });
    let mut healths: BTreeMap<_, _>;
    (healths, *states) = futures_util::future::join_all(probes).await.into_iter().unzip();
    let offsets = healths.iter().filter_map(|(id, health)| Some((*id, health.clock_off_ms?)));
    let offsets: BTreeMap<_, _> = offsets.collect();
    for (id, skew_ms) in clock_skew::skews_from_offsets(&offsets) {
        healths.entry(id).and_modify(|health| health.clock_off_ms = Some(skew_ms));
    }
    // A clock that was only compared with itself proves nothing, unless this is the only member.
    let alone = servers
        .iter()
        .all(|server| server.id == autopilot.node.id() || server.role == MemberRole::NonMember);
    if alone || offsets.len() > 1 {
        record_clock_skew(
            autopilot,
            healths.get(&autopilot.node.id()).and_then(|health| health.clock_off_ms),
        );
    }
    let diverged = healths.values().filter(|health| health.same_state == Some(false)).count();
    autopilot.metrics.diverged_servers.set(i64::try_from(diverged).unwrap_or(i64::MAX));
    *autopilot.view.lock_healths() = healths;
}

/// Fetches a server's state hash at some log index, and its time.
async fn probe_server(autopilot: &Autopilot, server: &ObservedServer) -> ProbeResult {
    if server.id == autopilot.node.id() {
        return ProbeResult { same_state: Some(true), ahead_ms: Some(0) };
    }
    let sent_at = autopilot.node.now();
    let response = autopilot.node.call(&server.name, MARK, Bytes::new(), CALL_MAX).await;
    let received_at = autopilot.node.now();
    let digest =
        response.ok().and_then(|response| msgpack::from_slice::<StateDigest>(&response).ok());
    let Some(StateDigest { index, hash, at }) = digest else { return ProbeResult::default() };
    let same_state = autopilot.node.hash_at(index).map(|ours| ours == hash);
    if same_state == Some(false) {
        tracing::error!(reported = true, server = %server.name, index, "the server's state differs from the leader's at this log index");
    }
    ProbeResult {
        same_state,
        ahead_ms: Some(clock_skew::certain_offset_ms(at, sent_at, received_at)),
    }
}

/// Records this server's clock skew, if it is known.
fn record_clock_skew(autopilot: &Autopilot, off_ms: Option<i64>) {
    let Some(off_ms) = off_ms else { return };
    let before = autopilot.clock_skew.excessive_ms();
    autopilot.clock_skew.record(off_ms);
    autopilot.metrics.set_clock_skew(off_ms);
    match (before, autopilot.clock_skew.excessive_ms()) {
        (None, Some(off_ms)) => {
            tracing::error!(
                reported = true,
                off_ms,
                "this host's clock is skewed: this server issues no certificates"
            );
        }
        (Some(_), None) => tracing::info!(off_ms, "this host's clock is correct again"),
        (None, None) | (Some(_), Some(_)) => {}
    }
}

/// Returns server health by Raft ID, from the leader's last observation. Empty if the leader does
/// not respond.
pub(crate) async fn view(autopilot: &Autopilot) -> BTreeMap<u64, ServerHealth> {
    if autopilot.node.is_leader() {
        return autopilot.view.lock_healths().clone();
    }
    let Some(leader) = autopilot.node.leader() else { return BTreeMap::new() };
    let response = autopilot.node.call(&leader, HEALTH, Bytes::new(), CALL_MAX).await;
    let healths =
        response.ok().and_then(|response| msgpack::from_slice::<HealthResponse>(&response).ok());
    healths.map_or_else(BTreeMap::new, |HealthResponse(all)| all)
}

impl HealthView {
    fn lock_healths(&self) -> MutexGuard<'_, BTreeMap<u64, ServerHealth>> {
        self.0.lock().unpoisoned()
    }

    /// Encodes the leader's response to `HEALTH`.
    ///
    /// # Errors
    /// A human-readable message if encoding fails.
    pub(crate) fn encode_response(&self) -> Result<Bytes, String> {
        let healths = HealthResponse(self.lock_healths().clone());
        msgpack::to_vec(&healths).map(Bytes::from).map_err(|error| error.to_string())
    }
}

/// Encodes this server's response to `MARK`.
///
/// # Errors
/// A human-readable message if encoding fails.
pub(crate) fn mark(node: &Node) -> Result<Bytes, String> {
    let applied = node.in_force();
    let (index, hash, at) = (applied.index, applied.hash, node.now());
    let digest = StateDigest { index, hash, at };
    msgpack::to_vec(&digest).map(Bytes::from).map_err(|error| error.to_string())
}
