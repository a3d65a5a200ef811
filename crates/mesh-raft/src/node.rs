//! `Node`, the handle to this server's Raft instance.

use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use mesh_core::command::{CommandKind, LogEntry, Outcome, Rejected, ServerRecord, TableReply};
use mesh_core::name::{RequestId, ServerName};
use mesh_core::revision::Revision;
use mesh_core::state::{ClusterState, MeshState};
use mesh_core::time::UnixMillis;
use mesh_core::trust::Principal;
use mesh_net::tls::TrustStore;
use mesh_sys::sync::Unpoisoned;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::backup::{BackupError, encode_cluster_backup};
use crate::cluster::{Cluster, ProposeError, ReadError, check_size, entry_of};
use crate::identity::{IdentityError, LOG, ServerIdentity};
use crate::leader_lease::Quorum;
use crate::log_store::EntryStore;
use crate::network::NetworkFactory;
use crate::options::Options;
use crate::parts::{Member, Metrics, NodeFailed, OpenError, Parts, Role, Start};
use crate::peers::{CallError, LocalPeer, Peers, describe};
use crate::service::{AppHandler, Service};
use crate::state_machine::{AppliedState, LevelUnknown, Machine};
use crate::types::ServerNode;
use crate::wal::{Vfs, Wal, WalError, WalState};
use crate::wire::{ChangeReply, MembershipChange, ProposeReply, Removal};
use crate::{checkpoint, compaction, membership, server};

const PROPOSE_MAX: Duration = Duration::from_secs(10);
const TRANSFER_MAX: Duration = Duration::from_secs(20);
const MEMBERS_MAX: Duration = Duration::from_secs(100);
const STOP_MAX: Duration = Duration::from_secs(5);
/// The maximum number of queued membership changes.
const CHANGES_MAX: usize = 16;

/// This server's Raft instance. Clones share it. Stop it with `Node::shutdown`.
#[derive(Clone)]
pub struct Node {
    pub(crate) cluster: Arc<Cluster>,
    wal: Wal,
    app: Arc<OnceLock<Arc<dyn AppHandler>>>,
    tasks: Arc<Mutex<JoinSet<()>>>,
    stop: CancellationToken,
    options: Options,
}

impl Node {
    /// Opens the data directory and starts Raft. Returns once the state includes everything that
    /// the log on disk shows as committed.
    ///
    /// # Errors
    /// `OpenError`, in which case nothing is left running.
    pub async fn open(start: Start, parts: Parts) -> Result<Self, OpenError> {
        let (wal, machine) = {
            let (dir, identity) = (parts.dir.clone(), parts.identity.clone());
            let (options, disk) = (parts.options.clone(), parts.disk);
            let open = move || open_disk(start, dir, &identity, &options, disk);
            let opened = tokio::task::spawn_blocking(open).await;
            opened.map_err(|e| OpenError::Raft(e.to_string()))??
        };
        let ServerIdentity { id, name, trust_domain, datacenter } = parts.identity;
        let me = LocalPeer {
            id,
            name: name.clone(),
            trust_domain,
            datacenter,
            identity: parts.svid,
            trust: parts.trust,
            #[cfg(test)]
            partitioned: parts.partitioned,
            #[cfg(test)]
            port: parts.port,
        };
        let acceptor = server::acceptor(&me, parts.options.protocols())?;
        let raft_error = |e: &(dyn std::error::Error + 'static)| OpenError::Raft(describe(e));
        let config = parts.options.config(&me.trust_domain).map_err(|e| raft_error(&e))?;
        let peers = Peers::new(me);
        let append_timeout = parts.options.timing.append_deadline();
        let quorum = Arc::new(Quorum::new(parts.options.timing.lease()));
        let (published, store) = (machine.published(), EntryStore::new(wal.clone()));
        let commits = Arc::clone(&store.commits);
        let factory = NetworkFactory::new(&peers, &quorum, &commits, append_timeout);
        let raft = openraft::Raft::new(id, config, factory, store, machine).await;
        let raft = raft.map_err(|e| raft_error(&e))?;
        quorum.follow(&raft);
        let (changes, change_requests) = mpsc::channel(CHANGES_MAX);
        let (clock, level) = (parts.clock, parts.options.level);
        let (own_probe, is_clone) = Default::default();
        let cluster = Cluster {
            raft,
            published,
            peers,
            quorum,
            commits,
            clock,
            changes,
            level,
            own_probe,
            is_clone,
        };
        let node = Self {
            cluster: Arc::new(cluster),
            wal,
            app: Arc::default(),
            tasks: Arc::default(),
            stop: CancellationToken::new(),
            options: parts.options,
        };
        node.spawn_tasks(
            parts.listener,
            acceptor,
            change_requests,
            parts.dir.join(checkpoint::DIR),
        );
        if start == Start::Init {
            let (raft_address, api_address) = (parts.raft_address, parts.api_address);
            let first = ServerNode { name, raft_address, api_address };
            if let Err(error) = node.initialise(first).await {
                // If the log has an error, it is the cause of this failure, which is returned
                // below.
                let _ = node.shutdown().await;
                return Err(error);
            }
        }
        Ok(node)
    }

    fn spawn_tasks(
        &self, listener: TcpListener, acceptor: tokio_rustls::TlsAcceptor,
        change_requests: mpsc::Receiver<membership::ChangeRequest>, checkpoints: PathBuf,
    ) {
        let service = Service { cluster: Arc::clone(&self.cluster), app: Arc::clone(&self.app) };
        let service = Arc::new(service);
        #[cfg(test)]
        if let Some(port) = &self.cluster.peers.me().port {
            port.attach(self.cluster.peers.me(), &service);
        }
        let serve = server::serve(listener, acceptor, service, self.stop.clone());
        let transfer_max = self.options.timing.transfer_deadline();
        let cluster = Arc::clone(&self.cluster);
        let change = membership::run(cluster, change_requests, transfer_max, self.stop.clone());
        let (cluster, options) = (Arc::clone(&self.cluster), self.options.clone());
        let compact =
            compaction::run(cluster, self.wal.clone(), checkpoints, options, self.stop.clone());
        let mut tasks = self.tasks.lock().unpoisoned();
        tasks.spawn(serve);
        tasks.spawn(change);
        tasks.spawn(compact);
        #[cfg(test)]
        if self.cluster.peers.me().port.is_some() {
            return;
        }
        tasks.spawn(crate::clones::watch(Arc::clone(&self.cluster), self.stop.clone()));
    }

    /// Returns whether this server has ever started a cluster or been contacted by one.
    pub async fn is_initialised(&self) -> Result<bool, OpenError> {
        self.cluster.raft.is_initialized().await.map_err(|e| OpenError::Raft(describe(&e)))
    }

    /// Makes this server the only voter of a new cluster, unless it is already in one.
    async fn initialise(&self, node: ServerNode) -> Result<(), OpenError> {
        if self.is_initialised().await? {
            return Ok(());
        }
        let members = std::collections::BTreeMap::from([(self.id(), node)]);
        self.cluster.raft.initialize(members).await.map_err(|e| OpenError::Raft(describe(&e)))
    }

    /// Sets the handler for generic RPCs. Only the first call has an effect. Until then, callers
    /// are asked to retry.
    pub fn set_app(&self, app: Arc<dyn AppHandler>) {
        if self.app.set(app).is_err() {
            tracing::warn!("the RPC handler was already set");
        }
    }

    /// Returns this server's Raft ID.
    pub fn id(&self) -> u64 {
        self.cluster.peers.me().id
    }

    /// Returns this server's name.
    pub fn name(&self) -> &ServerName {
        &self.cluster.peers.me().name
    }

    /// Returns the trust store that this node was opened with.
    pub fn trust(&self) -> &Arc<TrustStore> {
        &self.cluster.peers.me().trust
    }

    /// Returns the local state. This never waits, and may lag behind the leader.
    pub fn state(&self) -> Arc<MeshState> {
        self.cluster.published.load()
    }

    /// Like `state`, but with the extensions at the same revision.
    pub fn cluster_state(&self) -> Arc<ClusterState> {
        self.cluster.published.cluster_state()
    }

    /// Returns the local state with its position in the log and its hash.
    pub fn in_force(&self) -> Arc<AppliedState> {
        self.cluster.published.applied()
    }

    /// Like [`Self::in_force`], with the hash that the API reports. From feature level 6 on, that covers
    /// only what changes with the revision.
    pub fn reported_state(&self) -> AppliedState {
        self.cluster.published.reported()
    }

    /// Returns how long ago a sync of the log last took too long for an election, if one has.
    pub fn slow_sync_age(&self) -> Option<Duration> {
        self.wal.slow_sync_age()
    }

    /// Returns the state hash after entry `index`, if that state was published recently.
    pub fn hash_at(&self, index: u64) -> Option<[u8; 32]> {
        self.cluster.published.hashes().at(index)
    }

    /// Returns when the leader committed entry `index`, on this server's clock. For very old
    /// entries the result is too late.
    pub fn committed_at(&self, index: u64) -> Option<tokio::time::Instant> {
        self.cluster.commits.at(index)
    }

    /// Returns a channel that receives each new revision of `Node::state`, or the newest of
    /// several.
    pub fn changed(&self) -> watch::Receiver<Revision> {
        self.cluster.published.changed()
    }

    /// Like `changed`, for revisions that change the trust bundle or the deny list.
    pub fn trust_changed(&self) -> watch::Receiver<Revision> {
        self.cluster.published.trust_changed()
    }

    /// Returns a channel that receives the index of the KV store, whose changes have no revision.
    pub fn kv_changed(&self) -> watch::Receiver<u64> {
        self.cluster.published.kv_index.subscribe()
    }

    /// Calls `Node::propose_within` with a deadline of 10 s.
    ///
    /// # Errors
    /// The errors of `Node::propose_within`.
    pub async fn propose(
        &self, principal: Principal, kind: CommandKind,
    ) -> Result<Outcome, ProposeError> {
        self.propose_within(principal, kind, PROPOSE_MAX).await
    }

    /// Proposes a command on behalf of `principal`, forwarding it to the leader, which timestamps it.
    /// Waits up to `limit` for a leader. On the leader, `Node::state` includes the write when this
    /// returns.
    ///
    /// # Errors
    /// `ProposeError`. Only `Unknown` leaves open whether the write was or will be applied.
    pub async fn propose_within(
        &self, principal: Principal, kind: CommandKind, limit: Duration,
    ) -> Result<Outcome, ProposeError> {
        let entry = entry_of(principal, kind);
        check_size(&entry)?;
        Ok(self.cluster.propose(entry, limit).await?.0)
    }

    /// Like `Node::propose`, for any entry.
    ///
    /// # Errors
    /// The errors of `Node::propose_within`.
    pub async fn propose_entry(&self, entry: LogEntry) -> Result<Outcome, ProposeError> {
        Ok(self.propose_for_reply(entry).await?.0)
    }

    /// Like `Node::propose_entry`, and also returns the reply of the entry's table.
    ///
    /// # Errors
    /// The errors of `Node::propose_within`.
    pub async fn propose_for_reply(
        &self, entry: LogEntry,
    ) -> Result<(Outcome, Option<TableReply>), ProposeError> {
        check_size(&entry)?;
        // An older leader does not have the route, and would not say why.
        let (now, found) = (self.state().feature_level, entry.level());
        if found > now {
            return Err(Rejected::FeatureLevel { now, found }.into());
        }
        self.cluster.propose(entry, PROPOSE_MAX).await
    }

    /// Proposes a command only if this server is the leader, and never forwards it. Use this for
    /// decisions based on what only the leader knows.
    ///
    /// # Errors
    /// The errors of `Node::propose_within`, and `NoLeader` immediately if another server is
    /// leader.
    pub async fn propose_as_leader(
        &self, principal: Principal, kind: CommandKind, limit: Duration,
    ) -> Result<Outcome, ProposeError> {
        self.propose_entry_as_leader(entry_of(principal, kind), limit).await
    }

    /// Like `Node::propose_as_leader`, for any entry.
    ///
    /// # Errors
    /// The errors of `Node::propose_as_leader`.
    pub async fn propose_entry_as_leader(
        &self, entry: LogEntry, limit: Duration,
    ) -> Result<Outcome, ProposeError> {
        check_size(&entry)?;
        match self.cluster.propose_here(entry, limit).await {
            ProposeReply::Done(Outcome::Rejected(reason)) => Err(reason.into()),
            ProposeReply::Done(outcome) | ProposeReply::Replied(outcome, _) => Ok(outcome),
            ProposeReply::NotLeader => Err(ProposeError::NoLeader(Duration::ZERO)),
            ProposeReply::Unavailable(reason) => Err(ProposeError::Unavailable(reason)),
            ProposeReply::Unknown(reason) => Err(ProposeError::Unknown(reason)),
        }
    }

    /// Waits until `Node::state` includes every write that any server acknowledged before this
    /// call.
    ///
    /// # Errors
    /// `ReadError` after `limit`.
    pub async fn linearizable(&self, limit: Duration) -> Result<(), ReadError> {
        self.cluster.linearizable(limit).await
    }

    /// Returns the known leader, as long as it has a quorum.
    pub fn leader(&self) -> Option<ServerName> {
        self.cluster.leader_node().map(|(_, node)| node.name)
    }

    /// Returns whether this server believes that it is the leader. A majority responded within the
    /// last lease, but another leader may have been elected since.
    pub fn is_leader(&self) -> bool {
        self.cluster.is_leader()
    }

    /// Returns all members, ordered by ID.
    pub fn members(&self) -> Vec<Member> {
        let leader = self.cluster.quorum.leader();
        let metrics = self.cluster.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let matched = |id| match &metrics.replication {
            _ if id == metrics.id => metrics.last_log_index,
            Some(all) => all.get(&id).copied().flatten().map(|log_id| log_id.index),
            None => None,
        };
        let last_heard = |id| match &metrics.heartbeat {
            _ if id == metrics.id => Some(Duration::ZERO),
            Some(all) => all.get(&id).copied().flatten().map(|last_heard| last_heard.elapsed()),
            None => None,
        };
        let member = |(id, node): (&u64, &ServerNode)| Member {
            id: *id,
            node: node.clone(),
            voter: membership.voter_ids().any(|voter| voter == *id),
            leader: leader == Some(*id),
            matched: matched(*id),
            heard: last_heard(*id),
        };
        membership.nodes().map(member).collect()
    }

    /// Transfers leadership to `to`, or to the most up-to-date voter.
    ///
    /// # Errors
    /// A human-readable reason.
    pub async fn transfer(&self, to: Option<ServerName>) -> Result<(), String> {
        self.cluster.change(MembershipChange::Transfer(to), TRANSFER_MAX).await
    }

    /// Adds an enrolled server as a learner. Its node must be running, opened with `Start::Join`.
    /// Idempotent.
    ///
    /// # Errors
    /// A human-readable reason.
    pub async fn admit(&self, record: ServerRecord) -> Result<(), String> {
        self.cluster.change(MembershipChange::Admit(record), MEMBERS_MAX).await
    }

    /// Promotes the learner with this Raft ID to voter.
    ///
    /// # Errors
    /// A human-readable reason.
    pub async fn promote(&self, id: u64) -> Result<(), String> {
        self.cluster.change(MembershipChange::Promote(id), MEMBERS_MAX).await
    }

    /// Removes the member with this Raft ID from the cluster, without changing the state.
    ///
    /// # Errors
    /// A human-readable reason.
    pub async fn expel(&self, id: u64) -> Result<(), String> {
        self.cluster.change(MembershipChange::Expel(id), MEMBERS_MAX).await
    }

    /// Removes a server from the cluster and from the state, on behalf of `by` and the API request
    /// `request`. A leader transfers leadership first.
    ///
    /// # Errors
    /// A human-readable reason.
    pub async fn remove_server(
        &self, server: ServerName, principal: Principal, request: Option<RequestId>,
    ) -> Result<(), String> {
        let removal = Removal { server, by: principal, request };
        self.cluster.change(MembershipChange::Remove(removal), MEMBERS_MAX).await
    }

    /// Completes a membership change that was interrupted halfway, if this server is the leader.
    ///
    /// # Errors
    /// A human-readable reason.
    pub async fn settle(&self) -> Result<(), String> {
        // Never forward this. A new leader checks for itself, and its release may not know this
        // change.
        match self.cluster.change_here(MembershipChange::Settle).await {
            ChangeReply::Done => Ok(()),
            ChangeReply::NotLeader => Err("this server is no longer the leader".to_owned()),
            ChangeReply::Failed(reason) => Err(reason),
        }
    }

    /// Returns the time on the clock that timestamps commands.
    pub fn now(&self) -> UnixMillis {
        (self.cluster.clock)()
    }

    /// Sends an RPC to the `AppHandler` of member `to`. Bodies are limited to 4 MiB.
    ///
    /// # Errors
    /// `CallError`, which says whether the other side may have acted.
    pub async fn call(
        &self, to: &ServerName, name: &str, body: Bytes, limit: Duration,
    ) -> Result<Bytes, CallError> {
        self.cluster.call(to, name, body, limit).await
    }

    /// Encodes the state as a backup. This takes a pass over the whole state, on a blocking thread.
    ///
    /// # Errors
    /// `BackupError` if the state exceeds the size limit.
    pub async fn checkpoint_bytes(&self) -> Result<Vec<u8>, BackupError> {
        let (state, now) = (self.cluster_state(), (self.cluster.clock)());
        let encoded = tokio::task::spawn_blocking(move || encode_cluster_backup(&state, now)).await;
        encoded.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }

    /// Triggers a checkpoint, which is written in the background.
    ///
    /// # Errors
    /// `NodeFailed` if Raft has stopped.
    pub async fn checkpoint(&self) -> Result<(), NodeFailed> {
        self.cluster.raft.trigger().snapshot().await.map_err(|e| NodeFailed::Raft(describe(&e)))
    }

    /// Returns the current Raft metrics.
    pub fn metrics(&self) -> Metrics {
        let is_leader = self.is_leader();
        let metrics = self.cluster.raft.metrics();
        let metrics = metrics.borrow_watched();
        Metrics {
            term: metrics.current_term,
            role: match metrics.state {
                ServerState::Leader if is_leader => Role::Leader,
                ServerState::Leader | ServerState::Candidate => Role::Candidate,
                ServerState::Follower => Role::Follower,
                ServerState::Learner => Role::Learner,
                ServerState::Shutdown => Role::Stopped,
            },
            last_log: metrics.last_log_index,
            applied: metrics.last_applied.map(|id| id.index),
            checkpoint: metrics.snapshot.map(|id| id.index),
            checkpoint_bytes: self.cluster.published.checkpoint_bytes(),
            purged: metrics.purged.map(|id| id.index),
            // A failed log is reported as empty.
            log_bytes: self.wal.state().map_or(0, |state| state.live_bytes),
            joint: membership::is_joint(&metrics),
        }
    }

    /// Waits until this node fails, after which the server must exit. Cancel safe. Otherwise it
    /// only completes after `Node::shutdown`.
    pub fn failed(&self) -> impl Future<Output = NodeFailed> + Send + use<> {
        // `metrics` changes with every write and `role` only rarely. Both close when the Raft core
        // stops.
        let (metrics, mut role) = (self.cluster.raft.metrics(), self.cluster.raft.server_metrics());
        let mut log = self.wal.failed();
        let mut halted = self.cluster.published.halted();
        let is_clone = Arc::clone(&self.cluster.is_clone);
        async move {
            let mut ended = false;
            loop {
                // Check this first: Raft may have stopped because of the halt, and its error says
                // less.
                if let Some(reason) = &*halted.borrow() {
                    return match is_clone.load(std::sync::atomic::Ordering::Relaxed) {
                        true => NodeFailed::Cloned(reason.clone()),
                        false => NodeFailed::Halted(reason.clone()),
                    };
                }
                match &metrics.borrow_watched().running_state {
                    Err(fatal) => return NodeFailed::Raft(describe(fatal)),
                    Ok(()) if ended => return NodeFailed::Raft("its core task exited".to_owned()),
                    Ok(()) => {}
                }
                tokio::select! {
                    changed = role.changed() => ended = changed.is_err(),
                    Ok(error) = log.wait_for(Option::is_some) => {
                        let error = error.clone();
                        let text = error.map_or_else(String::new, |error| describe(&error));
                        return NodeFailed::Raft(text);
                    }
                    // The sender lives as long as the state.
                    _ = halted.changed() => {}
                }
            }
        }
    }

    /// Transfers leadership if this server has it, then stops all tasks and closes the log.
    ///
    /// # Errors
    /// `WalError` if the log had failed.
    pub async fn shutdown(&self) -> Result<(), WalError> {
        if self.is_leader() && self.members().iter().filter(|member| member.voter).count() > 1 {
            let limit = self.options.timing.transfer_deadline();
            if let Err(cause) = membership::hand_over(&self.cluster, None, limit).await {
                tracing::warn!(why = cause, "leadership was not handed over");
            }
        }
        if let Err(error) = self.cluster.raft.shutdown().await {
            tracing::error!(%error, "Raft did not stop cleanly");
        }
        self.stop.cancel();
        let mut tasks = {
            let mut tasks = self.tasks.lock().unpoisoned();
            std::mem::take(&mut *tasks)
        };
        let all = async { while tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(STOP_MAX, all).await.is_err() {
            tasks.shutdown().await;
        }
        self.cluster.peers.close();
        let (wal, published) = (self.wal.clone(), Arc::clone(&self.cluster.published));
        // Finish checkpoint writes before the log is unlocked, so that its next owner has the
        // directory to itself.
        let close = move || {
            published.close();
            wal.close()
        };
        let closed = tokio::task::spawn_blocking(close).await;
        closed.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

/// Opens the log and the state. The identity is checked before the log is opened, because opening
/// creates a missing log. It is stored afterwards, so that a crash in between leaves an empty log
/// without an identity, which counts as a fresh start.
fn open_disk(
    start: Start, dir: PathBuf, identity: &ServerIdentity, options: &Options, disk: Arc<dyn Vfs>,
) -> Result<(Wal, Machine), OpenError> {
    let io = |op, path: &std::path::Path| {
        let path = path.to_owned();
        move |source| OpenError::from(IdentityError::Io { op, path, source })
    };
    std::fs::create_dir_all(&dir).map_err(io("create", &dir))?;
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        let synced = std::fs::File::open(parent).and_then(|parent| parent.sync_all());
        synced.map_err(io("sync", parent))?;
    }
    if start == Start::Resume && ServerIdentity::read(&dir)?.is_none() {
        return Err(OpenError::Empty(dir));
    }
    identity.check(&dir, &*disk)?;
    checkpoint::remove_leftovers(&dir, &*disk)?;
    let wal = Wal::open_on(disk, &dir.join(LOG), options.wal.clone())?;
    let WalState { vote, purged, last, .. } = wal.state()?;
    identity.store_if_new(&dir, vote.is_none() && purged.is_none() && last.is_none())?;
    let purged = purged.map(|position| position.index);
    let machine = Machine::open(dir.join(checkpoint::DIR), purged, options.level)?;
    let found = machine.published().load().feature_level;
    LevelUnknown::check(options.level, found, &"the newest checkpoint")?;
    Ok((wal, machine))
}
