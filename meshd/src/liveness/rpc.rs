//! Dispatches the server-to-server RPCs on the Raft port, and implements those about agents.

use std::time::Duration;

use bytes::Bytes;
use mesh_core::api::AgentStatus;
use mesh_core::name::{NodeName, ServerName};
use mesh_net::msgpack;
use mesh_raft::CallError;
use serde::{Deserialize, Serialize};

use super::LivenessTracker;
use super::agents::AgentReport;
use crate::rpc_codec::{decode_rpc, write};

/// The maximum number of agents per response. Large reports reduce it.
const CALL_AGENTS: usize = 500;
/// Stays below the 4 MiB RPC limit. A single report is always smaller, because its content is
/// limited.
pub(super) const CALL_BYTES_MAX: usize = 3 << 20;
const CALL_MAX: Duration = Duration::from_secs(5);

/// The RPC that reports a server's agents to the leader.
pub(crate) const HEARTBEATS: &str = "heartbeats";
/// The RPC with which a server tells the leader that it is overloaded.
pub(crate) const BUSY: &str = "busy";
/// The RPC that fetches all agents from the leader.
pub(crate) const AGENTS: &str = "agents";
/// The RPC that asks the leader whether a node has two live agents.
pub(crate) const CONTESTED: &str = "contested";
/// The timeout of `CONTESTED`. It is short because the stream's other checks wait for it.
const CONTESTED_CALL_MAX: Duration = Duration::from_secs(1);
/// How late a heartbeat may reach the leader before its agent stops counting as live, in
/// milliseconds.
const HEARTBEAT_LATE_MS_MAX: u64 = 3_000;

/// The body of the `HEARTBEATS` RPC.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Heartbeats {
    pub(super) agents: Vec<AgentReport>,
}

/// The body of the `AGENTS` RPC.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct AgentsAfter {
    after: Option<NodeName>,
}

/// Handles [`HEARTBEATS`] on the leader, and returns the number of agents on each server.
///
/// # Errors
/// The body cannot be decoded.
pub(crate) fn serve_heartbeats(
    tracker: &LivenessTracker, from: ServerName, body: &[u8],
) -> Result<Bytes, String> {
    let Heartbeats { agents } = decode_rpc(body)?;
    tracker.agents.merge(agents);
    let now = tracker.agents.now();
    tracker.rebalancer.record_report(from, now);
    write(&tracker.rebalancer.agent_counts(tracker, now))
}

/// Handles [`AGENTS`] on the leader.
///
/// # Errors
/// The body cannot be decoded.
pub(crate) fn serve_agents(tracker: &LivenessTracker, body: &[u8]) -> Result<Bytes, String> {
    let AgentsAfter { after } = decode_rpc(body)?;
    page(tracker, after.as_ref())
}

/// Handles [`CONTESTED`] on the leader.
///
/// # Errors
/// The body cannot be decoded.
pub(crate) fn serve_contested(tracker: &LivenessTracker, body: &[u8]) -> Result<Bytes, String> {
    let node: NodeName = decode_rpc(body)?;
    write(&is_contested_here(tracker, &node))
}

/// Returns whether two live agents act for `node`, as on a cloned host. Only the leader knows of
/// agents on different servers. If it does not respond, the result is false.
pub(crate) async fn is_contested(tracker: &LivenessTracker, node: &NodeName) -> bool {
    let is_contested = is_contested_here(tracker, node);
    if is_contested || tracker.node.is_leader() {
        return is_contested;
    }
    let (Some(leader), Ok(body)) = (tracker.node.leader(), write(node)) else { return false };
    let response = tracker.node.call(&leader, CONTESTED, body, CONTESTED_CALL_MAX).await;
    response.is_ok_and(|body| matches!(decode_rpc(&body), Ok(true)))
}

fn is_contested_here(tracker: &LivenessTracker, node: &NodeName) -> bool {
    let window_ms = tracker.rules.heartbeat.saturating_add(HEARTBEAT_LATE_MS_MAX);
    tracker.agents.has_two_agents(node, window_ms)
}

/// Returns all agents as the leader knows them, fetching them from the leader if that is another
/// server.
///
/// # Errors
/// A human-readable message if the leader does not respond.
pub(crate) async fn all_agents(tracker: &LivenessTracker) -> Result<Vec<AgentStatus>, String> {
    if tracker.node.is_leader() {
        return Ok(tracker.agents.all());
    }
    let leader = tracker.node.leader().ok_or("no leader is known")?;
    let mut all: Vec<AgentStatus> = Vec::new();
    loop {
        let after = AgentsAfter { after: all.last().map(|status| status.node.clone()) };
        let body = msgpack::to_vec(&after).map_err(|error| error.to_string())?;
        let response = tracker.node.call(&leader, AGENTS, body.into(), CALL_MAX).await;
        let response = response.map_err(|error: CallError| error.to_string())?;
        let page: Vec<AgentStatus> = decode_rpc(&response)?;
        if page.is_empty() || all.len() > mesh_core::limits::NODES_MAX {
            return Ok(all);
        }
        all.extend(page);
    }
}

/// Encodes as many agents after `after` as fit into one response. The last page is empty.
fn page(tracker: &LivenessTracker, after: Option<&NodeName>) -> Result<Bytes, String> {
    let mut max = CALL_AGENTS;
    loop {
        let page = tracker.agents.page(after, max);
        let body = msgpack::to_vec(&page).map_err(|error| error.to_string())?;
        if body.len() <= CALL_BYTES_MAX || page.len() <= 1 {
            return Ok(body.into());
        }
        max = page.len() / 2;
    }
}

/// Splits `agents`, in order, into RPC bodies that each fit the size limit. Returns at least one.
pub(super) fn heartbeat_bodies(mut agents: Vec<AgentReport>) -> Result<Vec<Bytes>, String> {
    let mut bodies = Vec::new();
    loop {
        let heartbeats = Heartbeats { agents };
        let body = msgpack::to_vec(&heartbeats).map_err(|error| error.to_string())?;
        let Heartbeats { agents: mut first } = heartbeats;
        if body.len() <= CALL_BYTES_MAX || first.len() <= 1 {
            bodies.push(body.into());
            return Ok(bodies);
        }
        let rest = first.split_off(first.len() / 2);
        bodies.extend(heartbeat_bodies(first)?);
        agents = rest;
    }
}
