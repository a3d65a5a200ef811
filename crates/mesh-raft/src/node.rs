//! [`Node`]: the handle of this server's part in the cluster.

use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use mesh_core::command::{CommandKind, Outcome, ServerRecord};
use mesh_core::name::{RequestId, ServerName};
use mesh_core::revision::Revision;
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_core::trust::Principal;
use mesh_net::tls::TrustStore;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::backup::{BackupError, encode_backup};
use crate::cluster::{Cluster, ProposeError, ReadError, check_size};
use crate::identity::{IdentityError, LOG, ServerIdentity};
use crate::leader_lease::Quorum;
use crate::log_store::LogStore;
use crate::network::Factory;
use crate::options::Options;
use crate::parts::{Member, Metrics, NodeFailed, OpenError, Parts, Role, Start};
use crate::peers::{CallError, Me, Peers, describe};
use crate::service::{AppHandler, Service};
use crate::state_machine::{InForce, LevelUnknown, Machine};
use crate::types::ServerNode;
use crate::wal::{Vfs, Wal, WalError, WalState};
use crate::wire::{Change, ChangeReply, ProposeReply, Removal};
use crate::{checkpoint, compaction, membership, server};

const PROPOSE_MAX: Duration = Duration::from_secs(10);
const TRANSFER_MAX: Duration = Duration::from_secs(20);
const MEMBERS_MAX: Duration = Duration::from_secs(100);
const STOP_MAX: Duration = Duration::from_secs(5);
/// Changes of membership that may wait.
const CHANGES_MAX: usize = 16;

/// This server's part in the cluster. Clones share it; end it with [`Node::shutdown`].
#[derive(Clone)]
pub struct Node {
    cluster: Arc<Cluster>,
    wal: Wal,
    app: Arc<OnceLock<Arc<dyn AppHandler>>>,
    tasks: Arc<Mutex<JoinSet<()>>>,
    stop: CancellationToken,
    options: Options,
}

impl Node {
    /// Opens the data directory and takes part. Returns once the state is as far as the log on
    /// disk is known to be committed.
    ///
    /// # Errors
    /// [`OpenError`]; nothing runs then.
    pub async fn open(start: Start, parts: Parts) -> Result<Self, OpenError> {
        let (wal, machine) = {
            let (dir, identity) = (parts.dir.clone(), parts.identity.clone());
            let (options, disk) = (parts.options.clone(), parts.disk);
            let open = move || open_disk(start, dir, &identity, &options, disk);
            let opened = tokio::task::spawn_blocking(open).await;
            opened.map_err(|e| OpenError::Raft(e.to_string()))??
        };
        let ServerIdentity { id, name, trust_domain, datacenter } = parts.identity;
        let me = Me {
            id,
            name: name.clone(),
            trust_domain,
            datacenter,
            identity: parts.svid,
            trust: parts.trust,
            #[cfg(test)]
            cut: parts.cut,
            #[cfg(test)]
            port: parts.port,
        };
        let acceptor = server::acceptor(&me, parts.options.protocols())?;
        let raft_error = |e: &(dyn std::error::Error + 'static)| OpenError::Raft(describe(e));
        let config = parts.options.config(&me.trust_domain).map_err(|e| raft_error(&e))?;
        let peers = Peers::new(me);
        let append_max = parts.options.timing.append_deadline();
        let quorum = Arc::new(Quorum::new(parts.options.timing.lease()));
        let (published, store) = (machine.published(), LogStore::new(wal.clone()));
        let commits = Arc::clone(&store.commits);
        let factory = Factory::new(&peers, &quorum, &commits, append_max);
        let raft = openraft::Raft::new(id, config, factory, store, machine).await;
        let raft = raft.map_err(|e| raft_error(&e))?;
        quorum.follow(&raft);
        let (changes, asked) = mpsc::channel(CHANGES_MAX);
        let (clock, level) = (parts.clock, parts.options.level);
        let cluster = Cluster { raft, published, peers, quorum, commits, clock, changes, level };
        let node = Self {
            cluster: Arc::new(cluster),
            wal,
            app: Arc::default(),
            tasks: Arc::default(),
            stop: CancellationToken::new(),
            options: parts.options,
        };
        node.run(parts.listener, acceptor, asked, parts.dir.join(checkpoint::DIR));
        if start == Start::Init {
            let (raft_address, api_address) = (parts.raft_address, parts.api_address);
            let first = ServerNode { name, raft_address, api_address };
            if let Err(error) = node.initialise(first).await {
                // What is wrong with the log, if anything, is what made this fail.
                let _ = node.shutdown().await;
                return Err(error);
            }
        }
        Ok(node)
    }

    fn run(
        &self, listener: TcpListener, acceptor: tokio_rustls::TlsAcceptor,
        asked: mpsc::Receiver<membership::Asked>, checkpoints: PathBuf,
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
        let change = membership::run(cluster, asked, transfer_max, self.stop.clone());
        let (cluster, options) = (Arc::clone(&self.cluster), self.options.clone());
        let compact =
            compaction::run(cluster, self.wal.clone(), checkpoints, options, self.stop.clone());
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        tasks.spawn(serve);
        tasks.spawn(change);
        tasks.spawn(compact);
    }

    /// Whether this server ever began a cluster, or heard from one.
    pub async fn is_initialised(&self) -> Result<bool, OpenError> {
        self.cluster.raft.is_initialized().await.map_err(|e| OpenError::Raft(describe(&e)))
    }

    /// Makes this server the only voter of a cluster of one, unless it is in one.
    async fn initialise(&self, node: ServerNode) -> Result<(), OpenError> {
        if self.is_initialised().await? {
            return Ok(());
        }
        let members = std::collections::BTreeMap::from([(self.id(), node)]);
        self.cluster.raft.initialize(members).await.map_err(|e| OpenError::Raft(describe(&e)))
    }

    /// Says who answers generic calls; only the first counts. Until then callers are told to wait.
    pub fn set_app(&self, app: Arc<dyn AppHandler>) {
        if self.app.set(app).is_err() {
            tracing::warn!("the handler of calls was set before");
        }
    }

    /// This server's Raft id.
    pub fn id(&self) -> u64 {
        self.cluster.peers.me().id
    }

    /// This server's name.
    pub fn name(&self) -> &ServerName {
        &self.cluster.peers.me().name
    }

    /// Whom this server trusts: the cell it was opened with.
    pub fn trust(&self) -> &Arc<TrustStore> {
        &self.cluster.peers.me().trust
    }

    /// The state in force here: never waits, may be behind the leader's.
    pub fn state(&self) -> Arc<MeshState> {
        self.cluster.published.load()
    }

    /// The state in force here with its place in the log, and its hash.
    pub fn in_force(&self) -> Arc<InForce> {
        self.cluster.published.in_force()
    }

    /// The hash of the state after the entry `index`, if that was in force not long ago.
    pub fn hash_at(&self, index: u64) -> Option<[u8; 32]> {
        self.cluster.published.hashes().at(index)
    }

    /// When the leader committed the entry `index`, by this server's clock; later for one of long ago.
    pub fn committed_at(&self, index: u64) -> Option<tokio::time::Instant> {
        self.cluster.commits.at(index)
    }

    /// Tells of each new revision of [`Node::state`], or of the newest of several.
    pub fn changed(&self) -> watch::Receiver<Revision> {
        self.cluster.published.changed()
    }

    /// The same of those that change the bundle or the deny list.
    pub fn trust_changed(&self) -> watch::Receiver<Revision> {
        self.cluster.published.trust_changed()
    }

    /// Writes with a deadline of 10 s; see [`Node::propose_within`].
    ///
    /// # Errors
    /// As [`Node::propose_within`].
    pub async fn propose(&self, by: Principal, kind: CommandKind) -> Result<Outcome, ProposeError> {
        self.propose_within(by, kind, PROPOSE_MAX).await
    }

    /// Writes through the leader, wherever it is, on behalf of `by`; the leader stamps the time.
    /// Waits for a leader within `limit`. On the leader, [`Node::state`] has the write when this
    /// returns.
    ///
    /// # Errors
    /// [`ProposeError`]: only `Unknown` leaves open whether the write was or will be applied.
    pub async fn propose_within(
        &self, by: Principal, kind: CommandKind, limit: Duration,
    ) -> Result<Outcome, ProposeError> {
        check_size(&kind)?;
        self.cluster.propose(by, kind, limit).await
    }

    /// Writes if this server leads, and never forwards: for what only a leader can know.
    ///
    /// # Errors
    /// As [`Node::propose_within`]; `NoLeader` at once if another server leads.
    pub async fn propose_as_leader(
        &self, by: Principal, kind: CommandKind, limit: Duration,
    ) -> Result<Outcome, ProposeError> {
        check_size(&kind)?;
        match self.cluster.propose_here(by, kind, limit).await {
            ProposeReply::Done(Outcome::Rejected(why)) => Err(why.into()),
            ProposeReply::Done(outcome) => Ok(outcome),
            ProposeReply::NotLeader => Err(ProposeError::NoLeader(Duration::ZERO)),
            ProposeReply::Unavailable(why) => Err(ProposeError::Unavailable(why)),
            ProposeReply::Unknown(why) => Err(ProposeError::Unknown(why)),
        }
    }

    /// Returns once [`Node::state`] has every write that was acknowledged before the call,
    /// anywhere.
    ///
    /// # Errors
    /// [`ReadError`] after `limit`.
    pub async fn linearizable(&self, limit: Duration) -> Result<(), ReadError> {
        self.cluster.linearizable(limit).await
    }

    /// The leader this server knows of, while it has a majority behind it.
    pub fn leader(&self) -> Option<ServerName> {
        self.cluster.leader_node().map(|(_, node)| node.name)
    }

    /// Whether this server leads, as far as it knows: a majority answered it within a lease, but
    /// another may have been elected since.
    pub fn is_leader(&self) -> bool {
        self.cluster.is_leader()
    }

    /// All members, by id.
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
        let heard = |id| match &metrics.heartbeat {
            _ if id == metrics.id => Some(Duration::ZERO),
            Some(all) => all.get(&id).copied().flatten().map(|heard| heard.elapsed()),
            None => None,
        };
        let member = |(id, node): (&u64, &ServerNode)| Member {
            id: *id,
            node: node.clone(),
            voter: membership.voter_ids().any(|voter| voter == *id),
            leader: leader == Some(*id),
            matched: matched(*id),
            heard: heard(*id),
        };
        membership.nodes().map(member).collect()
    }

    /// Moves leadership to `to`, or to the voter that is furthest along.
    ///
    /// # Errors
    /// Why not, for people.
    pub async fn transfer(&self, to: Option<ServerName>) -> Result<(), String> {
        self.cluster.change(Change::Transfer(to), TRANSFER_MAX).await
    }

    /// Has an enrolled server follow. Its node must run, opened with [`Start::Join`]. May be
    /// repeated.
    ///
    /// # Errors
    /// Why not, for people.
    pub async fn admit(&self, record: ServerRecord) -> Result<(), String> {
        self.cluster.change(Change::Admit(record), MEMBERS_MAX).await
    }

    /// Has a follower vote, by Raft id.
    ///
    /// # Errors
    /// Why not, for people.
    pub async fn promote(&self, id: u64) -> Result<(), String> {
        self.cluster.change(Change::Promote(id), MEMBERS_MAX).await
    }

    /// Takes a member out of the cluster by its Raft id, and leaves the state as it is.
    ///
    /// # Errors
    /// Why not, for people.
    pub async fn expel(&self, id: u64) -> Result<(), String> {
        self.cluster.change(Change::Expel(id), MEMBERS_MAX).await
    }

    /// Takes a server out of the cluster and out of the state, on behalf of `by`, as the API
    /// request `request` asked for it. A leader hands over first.
    ///
    /// # Errors
    /// Why not, for people.
    pub async fn remove_server(
        &self, server: ServerName, by: Principal, request: Option<RequestId>,
    ) -> Result<(), String> {
        let removal = Removal { server, by, request };
        self.cluster.change(Change::Remove(removal), MEMBERS_MAX).await
    }

    /// Ends a change of who votes that was cut off half-way, if this server leads.
    ///
    /// # Errors
    /// Why not, for people.
    pub async fn settle(&self) -> Result<(), String> {
        // never forwarded: who leads by now looks for itself, and may not know this change
        match self.cluster.change_here(Change::Settle).await {
            ChangeReply::Done => Ok(()),
            ChangeReply::NotLeader => Err("this server leads no more".to_owned()),
            ChangeReply::Failed(why) => Err(why),
        }
    }

    /// The time by which this server stamps commands.
    pub fn now(&self) -> UnixMillis {
        (self.cluster.clock)()
    }

    /// Asks the member `to` by [`AppHandler`]; bodies are bounded at 4 MiB.
    ///
    /// # Errors
    /// [`CallError`], which says whether the other side may have acted.
    pub async fn call(
        &self, to: &ServerName, name: &str, body: Bytes, limit: Duration,
    ) -> Result<Bytes, CallError> {
        self.cluster.call(to, name, body, limit).await
    }

    /// The state as a backup. Costs a pass over the whole state, on a thread for blocking work.
    ///
    /// # Errors
    /// [`BackupError`] if the state is over the bound.
    pub async fn checkpoint_bytes(&self) -> Result<Vec<u8>, BackupError> {
        let (state, now) = (self.state(), (self.cluster.clock)());
        let encoded = tokio::task::spawn_blocking(move || encode_backup(&state, now)).await;
        encoded.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }

    /// Has a checkpoint written soon.
    ///
    /// # Errors
    /// [`NodeFailed`].
    pub async fn checkpoint(&self) -> Result<(), NodeFailed> {
        self.cluster.raft.trigger().snapshot().await.map_err(|e| NodeFailed::Raft(describe(&e)))
    }

    /// Raft at this moment.
    pub fn metrics(&self) -> Metrics {
        let leads = self.is_leader();
        let metrics = self.cluster.raft.metrics();
        let metrics = metrics.borrow_watched();
        Metrics {
            term: metrics.current_term,
            role: match metrics.state {
                ServerState::Leader if leads => Role::Leader,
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
            // a log that failed holds nothing that counts
            log_bytes: self.wal.state().map_or(0, |state| state.live_bytes),
            joint: membership::is_joint(&metrics),
        }
    }

    /// Waits until this node fails; the server must end then. Cancel safe; never ends otherwise,
    /// but by
    /// [`Node::shutdown`].
    pub fn failed(&self) -> impl Future<Output = NodeFailed> + Send + use<> {
        // the first change with each write, the second seldom; both end with the core
        let (metrics, mut role) = (self.cluster.raft.metrics(), self.cluster.raft.server_metrics());
        let mut log = self.wal.failed();
        let mut halted = self.cluster.published.halted();
        async move {
            let mut ended = false;
            loop {
                // Raft may have stopped because of it, and says less.
                if let Some(why) = &*halted.borrow() {
                    return NodeFailed::Halted(why.clone());
                }
                match &metrics.borrow_watched().running_state {
                    Err(fatal) => return NodeFailed::Raft(describe(fatal)),
                    Ok(()) if ended => return NodeFailed::Raft("its core ended".to_owned()),
                    Ok(()) => {}
                }
                tokio::select! {
                    changed = role.changed() => ended = changed.is_err(),
                    Ok(error) = log.wait_for(Option::is_some) => {
                        let error = error.clone();
                        let text = error.map_or_else(String::new, |error| describe(&error));
                        return NodeFailed::Raft(text);
                    }
                    // the sender lives as long as the state
                    _ = halted.changed() => {}
                }
            }
        }
    }

    /// Hands leadership over if this server has it, then stops everything and closes the log.
    ///
    /// # Errors
    /// [`WalError`] if the log had failed.
    pub async fn shutdown(&self) -> Result<(), WalError> {
        if self.is_leader() && self.members().iter().filter(|member| member.voter).count() > 1 {
            let limit = self.options.timing.transfer_deadline();
            if let Err(why) = membership::hand_over(&self.cluster, None, limit).await {
                tracing::warn!(why, "leadership was not handed over");
            }
        }
        if let Err(error) = self.cluster.raft.shutdown().await {
            tracing::error!(%error, "Raft did not stop well");
        }
        self.stop.cancel();
        let mut tasks = {
            let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
            std::mem::take(&mut *tasks)
        };
        let all = async { while tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(STOP_MAX, all).await.is_err() {
            tasks.shutdown().await;
        }
        self.cluster.peers.close();
        let (wal, published) = (self.wal.clone(), Arc::clone(&self.cluster.published));
        // whoever takes the log next finds nobody at the checkpoints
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

/// Opens log and state. The identity is checked before the log is opened, which would make a new
/// one, and kept after, so that a crash in between leaves an empty log without a name: a fresh
/// start.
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
    checkpoint::sweep(&dir, &*disk)?;
    let wal = Wal::open_on(disk, &dir.join(LOG), options.wal.clone())?;
    let WalState { vote, purged, last, .. } = wal.state()?;
    identity.keep(&dir, vote.is_none() && purged.is_none() && last.is_none())?;
    let purged = purged.map(|mark| mark.index);
    let machine = Machine::open(dir.join(checkpoint::DIR), purged, options.level)?;
    let found = machine.published().load().feature_level;
    LevelUnknown::check(options.level, found, &"the newest checkpoint")?;
    Ok((wal, machine))
}
