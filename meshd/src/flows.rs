//! Flows: traffic statistics from agents, which every server retains for some hours.
//!
//! An agent reports to the server that it is connected to, and that server replicates the report to
//! the others. The agent may discard the report once it is on disk here and every reachable server
//! has it. Each server counts a report once, however it arrives, so all servers have the same totals
//! and any of them can serve a query. Flows are not in the Raft log, and losing them is harmless.
//!
//! [`ring`] holds the totals by time, [`dedup`] tracks counted reports, [`aggregate`] combines both,
//! and [`store`] persists them. [`bootstrap`] copies them from a peer, and [`query`] serves queries.
//! [`endpoints`] is separate from them, and holds the traffic by subset and instance.

mod aggregate;
mod bootstrap;
mod dedup;
pub(crate) mod endpoints;
mod query;
mod records;
mod ring;
mod sightings;
mod store;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use aggregate::FlowTable;
pub(crate) use bootstrap::{CALL as ALL, SOON};
use bytes::Bytes;
use endpoints::EndpointStore;
use mesh_core::flow::{FlowKey, FlowReport1, FlowsTaken1, OTHER, Verdict, Wire};
use mesh_core::name::{NodeName, ServerName, ServiceName};
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_net::msgpack::PackError;
use mesh_net::tasks::Stop;
use mesh_net::telemetry::Chain;
use mesh_net::{clock, msgpack};
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;
pub(crate) use query::FlowQuery;
use records::StoreWrite;
use sightings::Sightings;
use store::{Store, StoreError};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::metrics::Metrics;

const SAVE_EVERY: Duration = Duration::from_secs(1);
/// The size limit of one replication message, which always holds at least one report.
const REPLICATE_BYTES_MAX: usize = 3 << 20;
const REPLICATE_TIMEOUT: Duration = Duration::from_secs(5);
const REPLICATE_RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long the receiving server waits for its disk, which is less than the replication timeout.
const SAVED_MAX: Duration = Duration::from_secs(4);
/// How long a new server waits to learn of the other servers.
const JOINED_MAX: Duration = Duration::from_secs(10);

/// The RPC that replicates agents' reports from the server that received them.
pub(crate) const CALL: &str = "flows";

/// The flows that a server knows. State kind: *ephemeral*, although they are persisted.
#[derive(Debug)]
pub(crate) struct Flows {
    pub(crate) endpoints: EndpointStore,
    pub(crate) sightings: Sightings,
    table: Mutex<FlowTable>,
    snapshot: bootstrap::BootstrapSnapshot,
    /// The start time of this process.
    started_at: UnixMillis,
    /// Whether the data on disk has been loaded, so that no report can be counted twice.
    ready: watch::Sender<bool>,
    /// The last ticket issued.
    issued: watch::Sender<u64>,
    /// The last ticket whose report is on disk.
    saved: watch::Sender<u64>,
    /// The last ticket whose report every reachable server has.
    durable: watch::Sender<u64>,
}

impl Flows {
    /// Creates an empty instance.
    pub(crate) fn new() -> Self {
        Self {
            endpoints: EndpointStore::new(clock::now()),
            sightings: Sightings::default(),
            table: Mutex::default(),
            snapshot: bootstrap::BootstrapSnapshot::default(),
            started_at: clock::now(),
            ready: watch::Sender::new(false),
            issued: watch::Sender::new(0),
            saved: watch::Sender::new(0),
            durable: watch::Sender::new(0),
        }
    }

    /// Counts reports from the agent of `node`, which is connected to this server. Returns once the
    /// reports would survive the loss of one server. Cancel safe, because a repeated report is not
    /// counted again.
    ///
    /// # Errors
    /// A log message that says what is wrong with a report.
    pub(crate) async fn ingest_from_agent(
        &self, state: &MeshState, node: &NodeName, reports: Vec<FlowReport1>,
    ) -> Result<Vec<FlowsTaken1>, String> {
        wait_for_value(&self.ready, |ready| *ready).await;
        let now = clock::now();
        let mut acks = Vec::with_capacity(reports.len());
        for mut report in reports {
            if !report.is_sound() {
                return Err("a flow report exceeds its limits".to_owned());
            }
            report.flows.retain(|(key, _)| may_report(state, node, key));
            self.sightings.note_callers(state, &report, now);
            self.lock().ring.merge_unplaced(&mut report.flows, now);
            let packed = msgpack::to_vec(&(node, &report)).map_err(|error| error.to_string())?;
            if packed.len() > REPLICATE_BYTES_MAX {
                return Err("a flow report is too large to replicate".to_owned());
            }
            let mut table = self.lock();
            table.count_report(node, &report, now);
            // Replicate duplicates too, because the server that first replicated the report may
            // have lost it since.
            table.enqueue_for_peers(packed);
            acks.push(FlowsTaken1 { process: report.process, number: report.number });
        }
        let ticket = self.lock().ticket;
        self.issued.send_replace(ticket);
        self.update_settled();
        wait_for_value(&self.durable, |settled| *settled >= ticket).await;
        Ok(acks)
    }

    /// Counts reports that another server replicated, and returns once they are on disk.
    ///
    /// # Errors
    /// A message for the other server's log.
    pub(crate) async fn ingest_from_peer(&self, body: &[u8]) -> Result<Bytes, String> {
        let ingest = async {
            wait_for_value(&self.ready, |ready| *ready).await;
            let now = clock::now();
            for report in aggregate::split_parts(body).ok_or("the message is truncated")? {
                let report =
                    msgpack::from_slice(report).map_err(|error| Chain(&error).to_string())?;
                let (node, report): (NodeName, FlowReport1) = report;
                if report.is_sound() {
                    self.lock().count_report(&node, &report, now);
                }
            }
            let ticket = self.lock().ticket;
            wait_for_value(&self.saved, |saved| *saved >= ticket).await;
            Ok(Bytes::new())
        };
        timeout(SAVED_MAX, ingest).await.map_err(|_| format!("not on disk within {SAVED_MAX:?}"))?
    }

    /// Notes that `other` is about to bootstrap its flows from a peer.
    pub(crate) fn expect_bootstrap(&self, other: &ServerName) {
        self.lock().expect_bootstrap(other);
    }

    /// Publishes the highest ticket that is both on disk and replicated.
    fn update_settled(&self) {
        let settled = self.lock().replicated_ticket().min(*self.saved.borrow());
        self.durable.send_if_modified(|before| {
            let advanced = settled > *before;
            *before = settled.max(*before);
            advanced
        });
    }

    fn lock(&self) -> MutexGuard<'_, FlowTable> {
        self.table.lock().unpoisoned()
    }
}

/// Waits for a value that satisfies `predicate`. Cancel safe.
async fn wait_for_value<T>(cell: &watch::Sender<T>, predicate: impl FnMut(&T) -> bool) {
    // The channel cannot close, because its sender is borrowed.
    let _ = cell.subscribe().wait_for(predicate).await;
}

/// Returns whether the agent of `node` may report this flow. An agent only sees traffic to and from
/// what it hosts.
fn may_report(state: &MeshState, node: &NodeName, key: &FlowKey) -> bool {
    let hosts = |name: &str| match name.strip_prefix("node:") {
        Some(name) => name == node.as_str(),
        None => {
            let service = name.parse::<ServiceName>().ok();
            let policy = state.nodes.get(node).map(|node| &node.policy);
            service.zip(policy).is_some_and(|(service, policy)| policy.allows(&service))
        }
    };
    // An agent rejects local callers that it cannot identify, whichever service they call.
    let is_rejected_locally = key.src == "unknown"
        && key.wire == Wire::Nowhere
        && matches!(key.verdict, Verdict::Denied | Verdict::Undecided)
        && !key.flags.is_empty();
    let is_catch_all = key.src == OTHER && key.dst == OTHER;
    let is_relayed = || key.dst.parse().is_ok_and(|service| state.may_relay(node, &service));
    hosts(&key.dst) || hosts(&key.src) || is_relayed() || is_rejected_locally || is_catch_all
}

/// Persists flows and replicates them to the other servers, until `stop`.
pub(crate) async fn run(
    flows: Arc<Flows>, node: Node, metrics: Metrics, dir: PathBuf, mut stop: Stop,
) -> Result<(), Infallible> {
    // Shutdown waits for this, up to its time limit. Otherwise the store's thread would go on
    // writing, and an interrupted opening counts as a crash.
    let (mut store, mut table) = load(&dir).await;
    if table.is_new() {
        let copied = tokio::select! {
            copied = copy_from_peers(&node) => copied,
            () = stop.requested() => {
                close(store).await;
                return Ok(());
            }
        };
        if let Some(copied) = copied {
            table = copied;
            write_all(table.all(), &mut store).await;
        }
    }
    table.begin(clock::now());
    *flows.lock() = table;
    let mut replication = ReplicationTasks::default();
    // Do this first, or reports that arrive now would not be queued for the other servers.
    replication.sync_peers(&flows, &node);
    flows.ready.send_replace(true);
    let mut ticks = interval(SAVE_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        // Both branches are cancel safe.
        let stopping = tokio::select! {
            _ = ticks.tick() => false,
            () = stop.requested() => true,
        };
        save(&flows, &mut store, &dir).await;
        let count = flows.lock().ring.len();
        metrics.flows.set(i64::try_from(count).unwrap_or(i64::MAX));
        if stopping {
            break;
        }
        replication.sync_peers(&flows, &node);
    }
    drop(replication);
    close(store).await;
    Ok(())
}

async fn close(store: Option<Store>) {
    if let Some(store) = store {
        store.close().await;
    }
}

/// Copies the flows of another server, for a server that has none on disk.
async fn copy_from_peers(node: &Node) -> Option<FlowTable> {
    // A server that has just joined does not know the other servers yet.
    let mut changed = node.changed();
    let joined = changed.wait_for(|_| node.state().mesh.is_some());
    let _: Result<_, _> = timeout(JOINED_MAX, joined).await;
    bootstrap::bootstrap_from_peers(node, &other_servers(node)).await
}

/// Loads the flows from disk. The store is `None` if the disk is not writable.
async fn load(dir: &Path) -> (Option<Store>, FlowTable) {
    let error = match Store::open(dir).await {
        Ok((store, pairs)) => match FlowTable::load(&pairs) {
            Some(table) => return (Some(store), table),
            None => {
                store.close().await;
                StoreError::Damaged
            }
        },
        Err(error) => error,
    };
    (recreate_store(dir, &error).await, FlowTable::default())
}

/// Replaces an unusable store with an empty one.
async fn recreate_store(dir: &Path, cause: &StoreError) -> Option<Store> {
    let found = Chain(cause).to_string();
    tracing::warn!(why = found, dir = %dir.display(), "the flow store on disk is unusable and is being recreated");
    let aside = dir.to_owned();
    let aside = tokio::task::spawn_blocking(move || store::set_aside(&aside)).await;
    let opened = match aside {
        Ok(Ok(())) => Store::open(dir).await.map(|(store, _)| store),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(StoreError::ThreadExited),
    };
    let failed = |error: StoreError| {
        let error = Chain(&error);
        tracing::error!(fix = "free space in its data directory, and run `systemctl restart meshd` there", %error, "flows are kept in memory only until this server is restarted");
    };
    opened.map_err(failed).ok()
}

/// Writes the changes. If the store fails, it is recreated from memory, at most once per call.
async fn save(flows: &Flows, store: &mut Option<Store>, dir: &Path) {
    let (changes, ticket) = {
        let mut table = flows.lock();
        (table.changes(clock::now()), table.ticket)
    };
    let writes = match changes {
        Ok(writes) => writes,
        Err(error) => {
            tracing::error!(error = %Chain(&error), "flows cannot be written");
            Vec::new()
        }
    };
    if let Some(open) = store.take_if(|_| !writes.is_empty()) {
        match open.save(writes).await {
            Ok(()) => *store = Some(open),
            Err(cause) => {
                open.close().await;
                *store = recreate_store(dir, &cause).await;
                let all = flows.lock().all();
                write_all(all, store).await;
            }
        }
    }
    flows.saved.send_replace(ticket);
    flows.update_settled();
}

/// Writes `all` to a new store. If that fails too, the store is abandoned.
async fn write_all(all: Result<Vec<StoreWrite>, PackError>, store: &mut Option<Store>) {
    let (Ok(all), Some(open)) = (all, store.take()) else { return };
    match open.save(all).await {
        Ok(()) => *store = Some(open),
        Err(error) => {
            tracing::error!(fix = "free space in its data directory, and run `systemctl restart meshd` there", error = %Chain(&error), "flows are in memory only");
            open.close().await;
        }
    }
}

/// Returns the names of the other servers.
fn other_servers(node: &Node) -> BTreeSet<ServerName> {
    let state = node.state();
    state.servers.keys().filter(|name| **name != *node.name()).cloned().collect()
}

/// One task per peer server, which replicates the reports that agents sent to this one.
#[derive(Default)]
struct ReplicationTasks {
    tasks: JoinSet<()>,
    peers: Vec<(ServerName, AbortHandle)>,
}

impl ReplicationTasks {
    /// Starts and stops tasks to match the current set of peers.
    fn sync_peers(&mut self, flows: &Arc<Flows>, node: &Node) {
        let names = other_servers(node);
        if self.peers.len() == names.len() && self.peers.iter().all(|(n, _)| names.contains(n)) {
            return;
        }
        flows.lock().set_peers(&names);
        self.peers.retain(|(name, task)| {
            let stays = names.contains(name);
            if !stays {
                task.abort();
            }
            stays
        });
        for name in names {
            if !self.peers.iter().any(|(known, _)| *known == name) {
                let task =
                    self.tasks.spawn(replicate_to(Arc::clone(flows), node.clone(), name.clone()));
                self.peers.push((name, task));
            }
        }
        while self.tasks.try_join_next().is_some() {}
    }
}

/// Sends `other` the reports that it does not have yet. Runs until aborted.
async fn replicate_to(flows: Arc<Flows>, node: Node, other: ServerName) {
    let mut issued = flows.issued.subscribe();
    loop {
        issued.borrow_and_update();
        let batch = flows.lock().next_batch_for(&other);
        let Some((ticket, body)) = batch else {
            if issued.changed().await.is_err() {
                return;
            }
            continue;
        };
        let result = node.call(&other, CALL, body, REPLICATE_TIMEOUT).await;
        flows.lock().record_replication(&other, result.is_ok().then_some(ticket));
        flows.update_settled();
        if let Err(error) = result {
            tracing::debug!(%other, why = %error, "cannot replicate flows to a server");
            sleep(REPLICATE_RETRY_AFTER).await;
        }
    }
}
