//! The state machine: applies committed commands to `ClusterState` and publishes the result.
//!
//! State kind: *replicated*. The state is held in memory and stored as checkpoints, from which a
//! restart replays the log. Each published state comes with its hash, which shows whether servers
//! hold the same state.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fmt, io};

use arc_swap::ArcSwap;
use futures_util::{Stream, TryStreamExt};
use mesh_core::command::Outcome;
use mesh_core::revision::Revision;
use mesh_core::state::{ClusterState, MeshState};
use mesh_sys::sync::Unpoisoned;
use openraft::alias::SnapshotOf;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::watch;

use crate::background;
use crate::checkpoint::{self, Checkpoint, CheckpointError};
use crate::peers::describe;
use crate::state_hash::{HashHistory, StateHash};
use crate::types::{LogId, Membership, Payload, RaftConfig, SnapshotMeta};

/// The current state. Readers never wait and only see complete batches.
#[derive(Debug)]
pub(crate) struct PublishedState {
    current: ArcSwap<StateViews>,
    revision: watch::Sender<Revision>,
    trust_modified: watch::Sender<Revision>,
    pub(crate) kv_index: watch::Sender<u64>,
    hashes: Mutex<HashHistory>,
    halt: watch::Sender<Option<String>>,
    checkpoint_bytes: watch::Sender<u64>,
    /// Held while a checkpoint is written, so that a build and an install do not overlap. The value
    /// is true once the node has stopped.
    write_lock: Mutex<bool>,
    /// Set while checkpoints are falling behind, so that they stop running at low priority.
    pub(crate) is_log_long: AtomicBool,
}

/// Two views of the same state, which are replaced together.
#[derive(Debug)]
struct StateViews {
    cluster: Arc<ClusterState>,
    applied: Arc<AppliedState>,
    reported_hash: [u8; 32],
}

impl StateViews {
    fn new(state: &Arc<ClusterState>, index: u64, state_hash: &StateHash) -> Self {
        let hash = state_hash.hash(state);
        let applied = Arc::new(AppliedState { state: Arc::clone(&state.core), index, hash });
        Self { cluster: Arc::clone(state), applied, reported_hash: state_hash.reported_hash(state) }
    }
}

/// A state with its position in the log and its hash.
#[derive(Clone, Debug)]
pub struct AppliedState {
    /// The state.
    pub state: Arc<MeshState>,
    /// The index of the last applied entry.
    pub index: u64,
    /// The state hash, which is equal on two servers exactly if their states are.
    pub hash: [u8; 32],
}

impl PublishedState {
    pub(crate) fn load(&self) -> Arc<MeshState> {
        Arc::clone(&self.current.load().cluster.core)
    }

    pub(crate) fn cluster_state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.current.load().cluster)
    }

    /// Returns the state with its position in the log and its hash.
    pub(crate) fn applied(&self) -> Arc<AppliedState> {
        Arc::clone(&self.current.load().applied)
    }

    /// Like `applied`, with the hash that users see.
    pub(crate) fn reported(&self) -> AppliedState {
        let views = self.current.load();
        AppliedState { hash: views.reported_hash, ..AppliedState::clone(&views.applied) }
    }

    pub(crate) fn changed(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    pub(crate) fn trust_changed(&self) -> watch::Receiver<Revision> {
        self.trust_modified.subscribe()
    }

    /// Makes the server exit, because it has encountered something that it must not continue with.
    /// The first reason is kept.
    pub(crate) fn halt(&self, reason: &(dyn std::error::Error + 'static)) {
        let reason = describe(reason);
        tracing::error!(why = reason, "this server is halting");
        self.halt.send_if_modified(|halted| {
            let first = halted.is_none();
            halted.get_or_insert(reason);
            first
        });
    }

    /// Returns a channel that becomes `Some` once the server must exit.
    pub(crate) fn halted(&self) -> watch::Receiver<Option<String>> {
        self.halt.subscribe()
    }

    /// Returns the size of the newest checkpoint in bytes, or 0 before the first.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        *self.checkpoint_bytes.borrow()
    }

    /// Returns a channel that receives the size of each checkpoint that is written.
    pub(crate) fn checkpointed(&self) -> watch::Receiver<u64> {
        self.checkpoint_bytes.subscribe()
    }

    /// Waits for a checkpoint write in progress and prevents further builds. Called after Raft has
    /// stopped.
    pub(crate) fn close(&self) {
        *self.write_lock.lock().unpoisoned() = true;
    }

    /// Returns the hashes of the most recent states, by the index of their last entry.
    pub(crate) fn hashes(&self) -> MutexGuard<'_, HashHistory> {
        self.hashes.lock().unpoisoned()
    }

    fn publish(&self, views: StateViews) {
        let applied = &views.applied;
        let (now, trust) = (applied.state.revision, applied.state.trust_modified);
        self.hashes().push(applied.index, applied.hash);
        let kv_index = views.cluster.kv().index();
        self.current.store(Arc::new(views));
        self.kv_index.send_if_modified(|known| std::mem::replace(known, kv_index) != kv_index);
        self.trust_modified.send_if_modified(|known| std::mem::replace(known, trust) != trust);
        self.revision.send_if_modified(|revision| std::mem::replace(revision, now) != now);
    }
}

/// The openraft state machine.
#[derive(Debug)]
pub(crate) struct Machine {
    published: Arc<PublishedState>,
    state: Arc<ClusterState>,
    state_hash: StateHash,
    last_applied: Option<LogId>,
    membership: Membership,
    store: CheckpointStore,
    level: u32,
}

/// The log or a checkpoint has content that this release cannot read or must not act on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{what} requires feature level {found}, but this release of meshd supports {spoken}: install the release that the other servers run, or a newer one, and start this server again; it has changed nothing"
)]
pub struct LevelUnknown {
    /// A description of the content.
    pub what: String,
    /// Its feature level.
    pub found: u32,
    /// The highest level that this server supports.
    pub spoken: u32,
}

impl LevelUnknown {
    /// Rejects a level above `spoken`.
    pub fn check(supported: u32, found: u32, what: &dyn fmt::Display) -> Result<(), Self> {
        if found <= supported {
            return Ok(());
        }
        Err(Self { what: what.to_string(), found, spoken: supported })
    }
}

impl Machine {
    /// Starts from the newest checkpoint below `root`. The log was purged up to `purged`, and this
    /// server supports `level`. Blocks the thread.
    ///
    /// # Errors
    /// The errors of `checkpoint::newest`.
    pub(crate) fn open(
        root: PathBuf, purged: Option<u64>, level: u32,
    ) -> Result<Self, CheckpointError> {
        let current = checkpoint::newest(&root, purged)?;
        let (meta, state) = match &current {
            Some(found) => (found.meta.clone(), Arc::clone(&found.state)),
            None => (SnapshotMeta::default(), Arc::default()),
        };
        let state_hash = StateHash::of(&state);
        let views =
            StateViews::new(&state, meta.last_log_id.map_or(0, |last| last.index), &state_hash);
        let mut hashes = HashHistory::default();
        hashes.push(views.applied.index, views.applied.hash);
        let published = Arc::new(PublishedState {
            current: ArcSwap::from_pointee(views),
            revision: watch::Sender::new(state.revision),
            trust_modified: watch::Sender::new(state.trust_modified),
            kv_index: watch::Sender::new(state.kv().index()),
            hashes: Mutex::new(hashes),
            halt: watch::Sender::new(None),
            checkpoint_bytes: watch::Sender::new(0),
            write_lock: Mutex::new(false),
            is_log_long: AtomicBool::new(false),
        });
        let store = CheckpointStore {
            root,
            current: Arc::new(Mutex::new(current)),
            published: Arc::clone(&published),
        };
        store.update_size();
        let SnapshotMeta { last_log_id: last_applied, last_membership: membership } = meta;
        Ok(Self { published, state, state_hash, last_applied, membership, store, level })
    }

    pub(crate) fn published(&self) -> Arc<PublishedState> {
        Arc::clone(&self.published)
    }

    fn publish(&self) {
        let index = self.last_applied.map_or(0, |last| last.index);
        self.published.publish(StateViews::new(&self.state, index, &self.state_hash));
    }

    /// Halts the server if this release does not support the level `found`.
    fn check_level(&self, found: u32, what: &dyn fmt::Display) -> io::Result<()> {
        LevelUnknown::check(self.level, found, what).map_err(|error| {
            self.published.halt(&error);
            io::Error::other(error)
        })
    }
}

impl RaftStateMachine<RaftConfig> for Machine {
    type SnapshotData = Arc<ClusterState>;
    type SnapshotBuilder = CheckpointBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), io::Error> {
        Ok((self.last_applied, self.membership.clone()))
    }

    /// Responds to callers only after the batch is published, so that each can read its own write.
    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<RaftConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut next = ClusterState::clone(&self.state);
        let mut responses = Vec::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            let index = entry.log_id.index;
            let outcome = match &entry.payload {
                EntryPayload::Normal(Payload(command)) => {
                    let what = format_args!("entry {index} of the log");
                    self.check_level(command.level(), &what)?;
                    let outcome = next.apply_with_reply(index, command);
                    let what = format_args!("the state after entry {index}");
                    self.check_level(next.feature_level, &what)?;
                    outcome
                }
                EntryPayload::Blank => (Outcome::Done(next.revision), None),
                EntryPayload::Membership(membership) => {
                    self.membership = Membership::new(Some(entry.log_id), membership.clone());
                    (Outcome::Done(next.revision), None)
                }
            };
            self.last_applied = Some(entry.log_id);
            responses.extend(responder.map(|responder| (responder, outcome)));
        }
        // Update the hash once per batch, because intermediate states are never visible. Followers
        // usually end their batches where the leader did, and always do once writes pause, so there
        // are hashes to compare.
        self.state_hash.advance(&self.state, &next);
        self.state = Arc::new(next);
        self.publish();
        for (responder, outcome) in responses {
            responder.send(outcome);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        let meta = SnapshotMeta {
            last_log_id: self.last_applied,
            last_membership: self.membership.clone(),
        };
        let checkpoint = Checkpoint { meta, state: Arc::clone(&self.state) };
        CheckpointBuilder { store: self.store.clone(), checkpoint, state_hash: self.state_hash }
    }

    async fn install_snapshot(
        &mut self, meta: &SnapshotMeta, state: Self::SnapshotData,
    ) -> Result<(), io::Error> {
        self.check_level(state.feature_level, &"the state that the leader sent")?;
        let checkpoint = Checkpoint { meta: meta.clone(), state: Arc::clone(&state) };
        let state_hash = self.store.clone().save(checkpoint, None).await?;
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        (self.state, self.state_hash) = (state, state_hash);
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<RaftConfig, Self::SnapshotData>>, io::Error> {
        Ok(self.store.current().clone().map(into_snapshot))
    }
}

/// Writes one checkpoint of the state as it was when the checkpoint was requested.
#[derive(Debug)]
pub(crate) struct CheckpointBuilder {
    store: CheckpointStore,
    checkpoint: Checkpoint,
    state_hash: StateHash,
}

impl RaftSnapshotBuilder<RaftConfig> for CheckpointBuilder {
    type SnapshotData = Arc<ClusterState>;

    async fn build_snapshot(
        &mut self,
    ) -> Result<SnapshotOf<RaftConfig, Self::SnapshotData>, io::Error> {
        self.store.clone().save(self.checkpoint.clone(), Some(self.state_hash)).await?;
        Ok(into_snapshot(self.checkpoint.clone()))
    }
}

/// The checkpoints on disk, and the newest one in memory, where it shares most of its data with the
/// state.
#[derive(Clone, Debug)]
struct CheckpointStore {
    root: PathBuf,
    /// Never held for long, because the task that reads it also applies entries.
    current: Arc<Mutex<Option<Checkpoint>>>,
    published: Arc<PublishedState>,
}

impl CheckpointStore {
    /// Writes `checkpoint` unless a newer one exists, and returns the hash of its whole state. If
    /// that differs from the incremental hash `incremental`, nothing is written, because the log that the
    /// checkpoint replaces would then be purged.
    async fn save(
        self, checkpoint: Checkpoint, incremental: Option<StateHash>,
    ) -> io::Result<StateHash> {
        // Entries wait for a checkpoint that is being installed, and the log grows while one is
        // being built.
        let is_urgent = incremental.is_none() || self.published.is_log_long.load(Ordering::Relaxed);
        let write = move || {
            let full_hash = StateHash::of(&checkpoint.state);
            if incremental.is_some_and(|incremental| incremental != full_hash) {
                self.published.halt(&CheckpointError::Parted);
                return Err(CheckpointError::Parted);
            }
            let stopped = self.published.write_lock.lock().unpoisoned();
            if *stopped && incremental.is_some() {
                return Ok(full_hash);
            }
            let current = self.current().as_ref().and_then(|now| now.meta.last_log_id);
            if current <= checkpoint.meta.last_log_id {
                checkpoint::write(&self.root, &checkpoint)?;
                // Drop the previous checkpoint after releasing the lock, because it may be large.
                let _former = self.current().replace(checkpoint.clone());
                self.update_size();
            }
            Ok(full_hash)
        };
        let write = move || if is_urgent { write() } else { background::run(write) };
        let outcome = tokio::task::spawn_blocking(write).await.map_err(io::Error::other)?;
        outcome.map_err(|error: CheckpointError| {
            tracing::error!(%error, source = std::error::Error::source(&error).map(tracing::field::display),
                "checkpoint was not written");
            io::Error::other(error)
        })
    }

    /// Records the size of the newest checkpoint. An unreadable checkpoint is reported where it is
    /// needed.
    fn update_size(&self) {
        if let Ok(bytes) = checkpoint::newest_size(&self.root) {
            self.published.checkpoint_bytes.send_replace(bytes);
        }
    }

    fn current(&self) -> MutexGuard<'_, Option<Checkpoint>> {
        self.current.lock().unpoisoned()
    }
}

fn into_snapshot(
    Checkpoint { meta, state }: Checkpoint,
) -> SnapshotOf<RaftConfig, Arc<ClusterState>> {
    SnapshotOf::<RaftConfig, _> { meta, snapshot: state }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::fs::{self, File};
    use std::time::Duration;

    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;

    #[test]
    fn trust_watchers_wake_only_for_trust_changes() {
        let root = tempfile::tempdir().unwrap();
        let mut machine = Machine::open(root.path().to_owned(), None, 1).unwrap();
        let (any, trust) = (machine.published.changed(), machine.published.trust_changed());
        Arc::make_mut(&mut machine.state).core_mut().revision.index += 1;
        machine.publish();
        assert!(any.has_changed().unwrap() && !trust.has_changed().unwrap());
        let state = Arc::make_mut(&mut machine.state).core_mut();
        state.trust_modified = state.revision;
        machine.publish();
        assert!(trust.has_changed().unwrap());
    }

    /// If a bit flips in the state or its hash, the log must remain the source of truth.
    #[tokio::test]
    async fn state_that_mismatches_its_hash_is_not_checkpointed() {
        let root = tempfile::tempdir().unwrap();
        let mut machine = Machine::open(root.path().to_owned(), None, 1).unwrap();
        let halted = machine.published().halted();
        machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        assert_eq!(*halted.borrow(), None);
        let written = checkpoint::indices(root.path()).unwrap();
        let other = MeshState { clock: mesh_core::time::UnixMillis(7), ..MeshState::default() };
        let mut other = Arc::new(other);
        Arc::make_mut(&mut other).policy.files.insert("x.toml".to_owned(), Arc::new(file()));
        Arc::make_mut(&mut machine.state).core = other;
        let error = machine.get_snapshot_builder().await.build_snapshot().await.unwrap_err();
        assert!(error.to_string().contains("does not match its incremental hash"), "{error}");
        assert!(
            halted
                .borrow()
                .as_ref()
                .is_some_and(|reason| reason.contains("rebuilds the state from its log"))
        );
        assert_eq!(checkpoint::indices(root.path()).unwrap(), written);
    }

    /// Simulates a slow disk with a FIFO, whose read blocks until the test closes it.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn slow_checkpoint_write_blocks_nothing() {
        let root = tempfile::tempdir().unwrap();
        let mut machine = Machine::open(root.path().to_owned(), None, 1).unwrap();
        let there = root.path().join("0-0");
        fs::create_dir(&there).unwrap();
        let pipe = there.join("MANIFEST");
        mkfifoat(CWD, &pipe, Mode::RUSR | Mode::WUSR).unwrap();
        let mut builder = machine.get_snapshot_builder().await;
        let built = tokio::spawn(async move { builder.build_snapshot().await.map(drop) });
        // This returns once the FIFO has a reader.
        let open = move || File::options().write(true).open(pipe);
        let held = tokio::task::spawn_blocking(open).await.unwrap().unwrap();
        let asked = tokio::spawn(async move { machine.get_current_snapshot().await });
        let current = tokio::time::timeout(Duration::from_secs(30), asked).await;
        assert!(matches!(current, Ok(Ok(Ok(None)))), "{current:?}");
        drop(held);
        built.await.unwrap().unwrap();
        assert_eq!(checkpoint::indices(root.path()).unwrap(), [0]);
    }

    fn file() -> mesh_core::state::ActiveFile {
        let file = mesh_core::policy::text::parse("x.toml", "").unwrap();
        mesh_core::state::ActiveFile { file, version: 1 }
    }
}
