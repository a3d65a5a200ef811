//! What a server keeps for the KV store outside the log: the clocks of sessions, the recent changes
//! for watchers, and the limits that keep applications from starving the mesh's own writes.

mod changes;
mod sessions;
mod throttle;

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

pub(crate) use changes::ChangeLog;
use mesh_core::command::TableChange;
use mesh_core::kv::{KvChange, KvCommand};
use mesh_core::trust::Principal;
use mesh_net::tasks::Stop;
use mesh_raft::Node;
use mesh_sys::sync::Unpoisoned;
use sessions::SessionClocks;
pub(crate) use throttle::WriteThrottle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// The RPC that renews a session on the leader.
pub(crate) const RENEW: &str = "renew-session";
/// The size of the writes that one server has in the log at once, in KiB. Any other entry waits
/// behind at most this much.
const WRITES_KIB_MAX: usize = 4096;

const CHECK_EVERY: Duration = Duration::from_millis(250);
const PROPOSE_MAX: Duration = Duration::from_secs(5);

/// State kind: *ephemeral*.
pub(crate) struct KvServer {
    node: Node,
    clocks: Mutex<SessionClocks>,
    changes: Mutex<ChangeLog>,
    throttle: Mutex<WriteThrottle>,
    /// One permit for each KiB of a write.
    pub(crate) writes: Semaphore,
    /// Large reads take turns, so that they use at most one core.
    pub(crate) large_reads: Arc<Semaphore>,
}

impl KvServer {
    pub(crate) fn new(node: Node) -> Self {
        Self {
            node,
            clocks: Mutex::default(),
            changes: Mutex::default(),
            throttle: Mutex::default(),
            writes: Semaphore::new(WRITES_KIB_MAX),
            large_reads: Arc::new(Semaphore::new(1)),
        }
    }

    pub(crate) fn changes(&self) -> MutexGuard<'_, ChangeLog> {
        self.changes.lock().unpoisoned()
    }

    pub(crate) fn throttle(&self) -> MutexGuard<'_, WriteThrottle> {
        self.throttle.lock().unpoisoned()
    }

    /// Restarts the TTL of a session on the leader. Returns false if it has ended, or is about to.
    pub(crate) fn renew(&self, id: &str) -> bool {
        // The clock first: an expired session keeps its mark until it has left the state.
        let mut clocks = self.clocks.lock().unpoisoned();
        self.node.cluster_state().kv().session(id).is_some() && clocks.renew(id, Instant::now())
    }

    /// Ends the sessions whose TTL has passed or whose checks have failed.
    async fn end_sessions(&self) {
        let term = self.node.is_leader().then(|| self.node.metrics().term);
        let ended = {
            let mut clocks = self.clocks.lock().unpoisoned();
            clocks.due(&self.node.cluster_state(), term, Instant::now())
        };
        if ended.is_empty() {
            return;
        }
        for (id, reason) in &ended {
            tracing::info!(session = id, "ending a session: {reason}");
        }
        let change = KvChange::EndSessions(ended.into_iter().map(|(id, _)| id).collect());
        let by = Principal::Server(self.node.name().clone());
        let entry = TableChange::Kv(KvCommand::new(None, change)).proposed_by(by, None);
        if let Err(error) = self.node.propose_entry_as_leader(entry, PROPOSE_MAX).await {
            tracing::warn!(%error, "cannot end expired sessions yet");
        }
    }
}

/// Watches over sessions until `stop`. It sleeps while the store has none and no watchers.
pub(crate) async fn run(server: Arc<KvServer>, mut stop: Stop) -> Result<(), Infallible> {
    let mut changed = server.node.kv_changed();
    let work = async {
        loop {
            sleep(CHECK_EVERY).await;
            changed.borrow_and_update();
            server.end_sessions().await;
            let is_watched = server.changes().expire(Instant::now());
            let has_sessions = server.node.cluster_state().kv().sessions().next().is_some();
            if !is_watched && !has_sessions && changed.changed().await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = work => {}
        () = stop.requested() => {}
    }
    Ok(())
}
