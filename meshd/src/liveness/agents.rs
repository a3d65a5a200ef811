//! Tracks the status of each agent, from this server's streams and from the reports of other
//! servers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use mesh_core::api::AgentStatus;
use mesh_core::diagnosis::AgentWarning;
use mesh_core::name::{NodeName, ServerName};
use mesh_core::revision::Revision;
use mesh_core::stream::{AgentHello1, Heartbeat1};
use mesh_core::time::UnixMillis;
use mesh_net::clock;
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};

use super::Tick;
use super::duplicates::{HeartbeatSenders, HeartbeatSource};

/// The number of leaf certificates kept per report: one for the node and one per hosted service.
const LEAVES_MAX: usize = 1025;
/// The maximum length of a leaf identity in a report, which exceeds any valid one.
const LEAF_BYTES_MAX: usize = 512;
const EXPOSED_MAX: usize = 256;
const WARNINGS_MAX: usize = 32;
const TEXT_CHARS_MAX: usize = 512;
/// The maximum open streams per node and server: the main process and the old ones, plus some
/// half-closed streams.
pub(super) const STREAMS_PER_NODE_MAX: usize = mesh_core::limits::OLD_PROCESSES_MAX + 8;
/// The initial tick. It is above zero so that heartbeats that other servers received before this
/// process started have a tick too.
const BEGIN_MS: u64 = 3_600_000;

/// The status of all known agents. After pruning, it has at most one entry per node in the state.
#[derive(Debug)]
pub(crate) struct Agents {
    started_at: Instant,
    server_name: ServerName,
    table: Mutex<AgentTable>,
}

#[derive(Debug, Default)]
struct AgentTable {
    entries: BTreeMap<NodeName, AgentEntry>,
    last_stream_id: u64,
}

#[derive(Debug)]
struct AgentEntry {
    status: AgentStatus,
    last_heartbeat: Tick,
    /// The node's open streams on this server, by stream number.
    streams: BTreeMap<u64, Process>,
    senders: HeartbeatSenders,
    /// Whether the entry has changes that were not yet reported to the leader.
    changed: bool,
}

/// An agent process. An old and a new process may overlap, on one server or on two.
#[derive(Clone, Debug)]
struct Process {
    generation: u64,
    version: String,
}

impl AgentEntry {
    /// Returns the status for updating if stream `number` is authoritative for the node, meaning
    /// that it is open and belongs to the newest known process. The status then names this server,
    /// `server_name`.
    fn authoritative_status(
        &mut self, number: u64, server_name: &ServerName,
    ) -> Option<&mut AgentStatus> {
        let rank = |(number, process): (&u64, &Process)| (process.generation, *number);
        let newest = self.streams.iter().map(rank).max();
        let process = self.streams.get(&number)?;
        let elsewhere = self.status.connected && self.status.server.as_ref() != Some(server_name);
        let newer_elsewhere = elsewhere && self.status.generation > process.generation;
        if newest != Some((process.generation, number)) || newer_elsewhere {
            return None;
        }
        let status = &mut self.status;
        (status.connected, status.server) = (true, Some(server_name.clone()));
        (status.generation, status.version) = (process.generation, process.version.clone());
        Some(status)
    }

    /// Returns the status as it is reported at `now`, when the wall clock reads `wall`.
    fn status_at(&self, now: Tick, wall: UnixMillis) -> AgentStatus {
        let seen = UnixMillis(wall.0.saturating_sub(now.since(self.last_heartbeat)));
        let mut status = AgentStatus { seen, ..self.status.clone() };
        if self.senders.has_duplicate() {
            let (warnings, text) =
                (&mut status.report.warnings, AgentWarning::Duplicate.to_string());
            // The agent's server may have added it already. It goes first, to survive truncation.
            warnings.retain(|warning| *warning != text);
            warnings.insert(0, text);
        }
        status
    }

    /// Records the heartbeat in the report of another server.
    fn record_remote_sender(&mut self, status: &AgentStatus, at: Tick) {
        let Some(server) = status.server.clone() else { return };
        let source = HeartbeatSource::Server(server, status.generation);
        match status.connected {
            true => self.senders.record(source, &status.version, &status.report, at),
            false => self.senders.forget(&source),
        }
    }
}

/// The status of one agent, as a server reports it to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct AgentReport {
    /// The agent's status.
    pub(crate) status: AgentStatus,
    /// Milliseconds since its last heartbeat.
    pub(crate) age_ms: u64,
}

/// A handle to a stream that is registered on this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AgentStreamId(u64);

impl Agents {
    pub(crate) fn new(server_name: ServerName) -> Self {
        Self { started_at: Instant::now(), server_name, table: Mutex::default() }
    }

    /// Returns the current time on this table's clock.
    pub(crate) fn now(&self) -> Tick {
        Tick(BEGIN_MS + u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(0))
    }

    /// Registers a new agent stream. The newest stream of the newest process is authoritative for
    /// the node, but heartbeats on any stream renew the lease.
    ///
    /// # Errors
    /// A human-readable message if the node already has `STREAMS_PER_NODE_MAX` streams on this
    /// server.
    pub(crate) fn register_stream(&self, hello: &AgentHello1) -> Result<AgentStreamId, String> {
        let now = self.now();
        let mut table = self.lock();
        table.last_stream_id += 1;
        let number = table.last_stream_id;
        let new = || AgentEntry {
            status: self.first_status(hello),
            last_heartbeat: now,
            streams: BTreeMap::new(),
            senders: HeartbeatSenders::default(),
            changed: true,
        };
        let entry = table.entries.entry(hello.node.clone()).or_insert_with(new);
        if entry.streams.len() >= STREAMS_PER_NODE_MAX {
            let (node, found) = (&hello.node, entry.streams.len());
            return Err(format!("node {node} has {found} streams on this server already"));
        }
        let process = Process { generation: hello.generation, version: clip(&hello.version) };
        entry.streams.insert(number, process);
        (entry.last_heartbeat, entry.changed) = (now, true);
        if let Some(status) = entry.authoritative_status(number, &self.server_name) {
            *status = self.first_status(hello);
        }
        Ok(AgentStreamId(number))
    }

    fn first_status(&self, hello: &AgentHello1) -> AgentStatus {
        AgentStatus {
            node: hello.node.clone(),
            connected: true,
            server: Some(self.server_name.clone()),
            generation: hello.generation,
            version: clip(&hello.version),
            seen: UnixMillis::default(),
            report: Heartbeat1 { applied: hello.applied, ..Heartbeat1::default() },
            error: None,
            wanted: Revision::ZERO,
        }
    }

    /// Records that an agent was asked to reconnect later, which shows that it is alive.
    pub(crate) fn record_redirect(&self, hello: &AgentHello1) {
        let now = self.now();
        let mut table = self.lock();
        let new = || AgentEntry {
            status: AgentStatus { connected: false, ..self.first_status(hello) },
            last_heartbeat: now,
            streams: BTreeMap::new(),
            senders: HeartbeatSenders::default(),
            changed: true,
        };
        let entry = table.entries.entry(hello.node.clone()).or_insert_with(new);
        if entry.streams.is_empty() {
            (entry.status.connected, entry.status.server) = (false, Some(self.server_name.clone()));
        }
        (entry.last_heartbeat, entry.changed) = (now, true);
    }

    /// Unregisters a stream. The node stays connected if it has another one.
    pub(crate) fn unregister_stream(&self, node: &NodeName, stream: AgentStreamId) {
        let mut table = self.lock();
        let Some(entry) = table.entries.get_mut(node) else { return };
        entry.senders.forget(&HeartbeatSource::Stream(stream.0));
        let was_open = entry.streams.remove(&stream.0).is_some();
        if was_open
            && entry.streams.is_empty()
            && entry.status.server.as_ref() == Some(&self.server_name)
        {
            entry.status.connected = false;
            entry.changed = true;
        }
    }

    /// Records a heartbeat.
    pub(crate) fn record_heartbeat(
        &self, node: &NodeName, stream: AgentStreamId, report: Heartbeat1,
    ) {
        let now = self.now();
        let mut table = self.lock();
        let Some(entry) = table.entries.get_mut(node) else { return };
        let Some(process) = entry.streams.get(&stream.0) else { return };
        entry.senders.record(HeartbeatSource::Stream(stream.0), &process.version, &report, now);
        if let Some(status) = entry.authoritative_status(stream.0, &self.server_name) {
            status.report = truncate_report(report);
        }
        (entry.last_heartbeat, entry.changed) = (now, true);
    }

    /// Records that the agent has applied `revision`.
    pub(crate) fn record_ack(&self, node: &NodeName, stream: AgentStreamId, revision: Revision) {
        self.change(node, stream, |status| {
            status.report.applied = revision;
            status.error = None;
        });
    }

    /// Returns those of `nodes` whose agents are known to have applied `revision`.
    pub(crate) fn filter_applied(
        &self, nodes: &BTreeSet<NodeName>, revision: Revision,
    ) -> Vec<NodeName> {
        let table = self.lock();
        let has_applied = |node: &&NodeName| {
            table.entries.get(*node).is_some_and(|entry| entry.status.report.applied >= revision)
        };
        nodes.iter().filter(has_applied).cloned().collect()
    }

    /// Records that the agent rejected `revision`.
    pub(crate) fn record_nack(
        &self, node: &NodeName, stream: AgentStreamId, revision: Revision, reason: &str,
    ) {
        self.change(node, stream, |status| {
            status.error = Some(format!("{revision}: {}", clip(reason)));
        });
    }

    /// Records the newest revision that affects the agent's resources.
    pub(crate) fn set_wanted(&self, node: &NodeName, stream: AgentStreamId, revision: Revision) {
        let mut table = self.lock();
        let Some(entry) = table.entries.get_mut(node) else { return };
        if let Some(status) = entry.authoritative_status(stream.0, &self.server_name)
            && status.wanted != revision
        {
            (status.wanted, entry.changed) = (revision, true);
        }
    }

    /// Returns whether two agents of `node` have sent a heartbeat in the last `window_ms`.
    pub(crate) fn has_two_agents(&self, node: &NodeName, window_ms: u64) -> bool {
        let since = Tick(self.now().0.saturating_sub(window_ms));
        self.lock().entries.get(node).is_some_and(|entry| entry.senders.has_two_since(since))
    }

    /// Returns the number of connected agents per server, as far as this server knows.
    pub(crate) fn by_server(&self) -> BTreeMap<ServerName, usize> {
        let mut counts = BTreeMap::new();
        let table = self.lock();
        let connected = table.entries.values().filter(|entry| entry.status.connected);
        for server in connected.filter_map(|entry| entry.status.server.clone()) {
            *counts.entry(server).or_default() += 1;
        }
        counts
    }

    /// Returns up to `max` of this server's agents that changed since the last call.
    pub(crate) fn take_changes(&self, max: usize) -> Vec<AgentReport> {
        let (now, wall) = (self.now(), clock::now());
        let mut table = self.lock();
        let ours = |entry: &AgentEntry| entry.status.server.as_ref() == Some(&self.server_name);
        let changed = table.entries.values_mut().filter(|e| e.changed && ours(e));
        changed
            .take(max)
            .map(|entry| {
                entry.changed = false;
                let status = entry.status_at(now, wall);
                AgentReport { status, age_ms: now.since(entry.last_heartbeat) }
            })
            .collect()
    }

    /// Marks all agents as changed so that they are reported again, because the leader is new or
    /// missed a report.
    pub(crate) fn mark_all_changed(&self) {
        self.lock().entries.values_mut().for_each(|entry| entry.changed = true);
    }

    /// Merges the reports of another server. A node's streams on this server still count, because
    /// its agent may have just left that server, or an old process may still be connected there.
    pub(crate) fn merge(&self, reports: Vec<AgentReport>) {
        let now = self.now();
        let mut table = self.lock();
        for AgentReport { mut status, age_ms } in reports {
            status.report = truncate_report(status.report);
            let last_heartbeat = Tick(now.0.saturating_sub(age_ms));
            let Some(existing) = table.entries.get_mut(&status.node) else {
                let entry = AgentEntry {
                    last_heartbeat,
                    streams: BTreeMap::new(),
                    senders: HeartbeatSenders::default(),
                    changed: false,
                    status,
                };
                table.entries.insert(entry.status.node.clone(), entry);
                continue;
            };
            existing.record_remote_sender(&status, last_heartbeat);
            let is_elsewhere = existing.status.server != status.server;
            let (is_older, is_newer) = match existing.status.connected && is_elsewhere {
                true => (
                    status.generation < existing.status.generation,
                    status.generation > existing.status.generation,
                ),
                false => (false, false),
            };
            // An old process has a stream for as long as it has connections, and does not speak
            // for the node.
            if is_older
                || !(is_newer && status.connected)
                    && is_elsewhere
                    && last_heartbeat < existing.last_heartbeat
            {
                existing.last_heartbeat = existing.last_heartbeat.max(last_heartbeat);
                continue;
            }
            let is_local = !existing.streams.is_empty()
                && existing.status.server.as_ref() == Some(&self.server_name);
            existing.last_heartbeat =
                if is_local { existing.last_heartbeat.max(last_heartbeat) } else { last_heartbeat };
            let newest = existing.status.generation;
            if !is_local || (status.connected && status.generation > newest) {
                (existing.status, existing.changed) = (status, false);
            }
        }
    }

    /// Marks agents of other servers as disconnected if they have had no heartbeat for `ttl`
    /// milliseconds. A server that has died cannot report that itself.
    pub(crate) fn expire_remote(&self, now: Tick, ttl: u64) {
        for entry in self.lock().entries.values_mut() {
            if entry.streams.is_empty() && now.since(entry.last_heartbeat) >= ttl {
                entry.status.connected = false;
            }
        }
    }

    /// Returns the time of each node's last heartbeat.
    pub(crate) fn last_heartbeats(&self) -> BTreeMap<NodeName, Tick> {
        self.lock()
            .entries
            .iter()
            .map(|(name, entry)| (name.clone(), entry.last_heartbeat))
            .collect()
    }

    /// Returns all agents that this server knows.
    pub(crate) fn all(&self) -> Vec<AgentStatus> {
        self.page(None, usize::MAX)
    }

    /// Returns up to `max` agents after `after`, in name order.
    pub(crate) fn page(&self, after: Option<&NodeName>, max: usize) -> Vec<AgentStatus> {
        let (now, wall) = (self.now(), clock::now());
        let table = self.lock();
        let from = after.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        table
            .entries
            .range::<NodeName, _>((from, std::ops::Bound::Unbounded))
            .take(max)
            .map(|(_, entry)| entry.status_at(now, wall))
            .collect()
    }

    /// Removes the nodes that are not in `keep`.
    pub(crate) fn prune(&self, keep: &BTreeSet<NodeName>) {
        self.lock().entries.retain(|name, _| keep.contains(name));
    }

    fn change(
        &self, node: &NodeName, stream: AgentStreamId, change: impl FnOnce(&mut AgentStatus),
    ) {
        let mut table = self.lock();
        let Some(entry) = table.entries.get_mut(node) else { return };
        if let Some(status) = entry.authoritative_status(stream.0, &self.server_name) {
            change(status);
            entry.changed = true;
        }
    }

    fn lock(&self) -> MutexGuard<'_, AgentTable> {
        self.table.lock().unpoisoned()
    }
}

/// Truncates an agent's report to the stored size limits.
fn truncate_report(mut report: Heartbeat1) -> Heartbeat1 {
    // One long string would make the message to the leader too large, which would affect every
    // agent in it.
    report.leaves.retain(|id, _| id.len() <= LEAF_BYTES_MAX);
    while report.leaves.len() > LEAVES_MAX {
        report.leaves.pop_last();
    }
    report.exposed.truncate(EXPOSED_MAX);
    report.warnings.truncate(WARNINGS_MAX);
    report.warnings = report.warnings.iter().map(|warning| clip(warning)).collect();
    report
}

fn clip(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}
