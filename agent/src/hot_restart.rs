//! Hot restart: a new agent process takes over from the running one, so that a reload or an upgrade
//! drops no requests.
//!
//! The old process starts the new one from the binary on disk and passes it the listening sockets.
//! The new process initializes as far as it can without writing anything. Then the old one stops
//! writing and hands over the data directory. Once the new process is serving, it becomes the
//! service's main process, and the old one keeps its connections until they end. Any failure before
//! that point leaves the old process running unchanged.
//!
//! The old process uses `Successor` and then `Retired`, the new one uses `Predecessor` and then
//! `OldProcesses`, and `wire` defines their messages.

mod launch;
mod old_processes;
mod predecessor;
mod retired;
mod successor;
mod wire;

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
pub(crate) use launch::is_binary_replaced;
pub use launch::{Role, launch, role, spawn_successor};
use mesh_core::name::ServiceName;
use mesh_net::listeners::Listeners;
pub(crate) use old_processes::OldProcesses;
pub use predecessor::Predecessor;
pub(crate) use retired::{DrainCutoff, Draining, Retired};
pub(crate) use successor::Successor;
use tokio::sync::Notify;

/// Starts another agent process and passes it this end of the hot restart socket.
pub type Launch = Arc<dyn Fn(OwnedFd) -> BoxFuture<'static, io::Result<()>> + Send + Sync>;

/// The hot restart setup of an agent. The default disables hot restarts.
#[derive(Clone, Default)]
pub struct Handover {
    /// The agent's listening sockets.
    pub listeners: Listeners,
    /// Starts the new process. `None` if hot restart is unavailable.
    pub launch: Option<Launch>,
    /// Notified to request a hot restart.
    pub asked: Arc<Notify>,
}

impl Handover {
    /// Tells systemd which sockets to store. This runs on the blocking pool, because systemd may be
    /// slow to read.
    pub(crate) async fn settle(&self) {
        if self.listeners.is_settled() {
            return;
        }
        let listeners = self.listeners.clone();
        // An error can only be a panic, which is already logged.
        let _ended = tokio::task::spawn_blocking(move || listeners.settle()).await;
    }
}

/// Counts the in-flight requests to a service's instance on a local port.
type InFlightCounter = Arc<dyn Fn(&ServiceName, u16) -> u64 + Send + Sync>;

/// Counts in-flight requests to this host's services, in this process and the old ones.
#[derive(Clone)]
pub(crate) struct InFlightCounts {
    pub(crate) local: InFlightCounter,
    pub(crate) old: Arc<OldProcesses>,
}

impl InFlightCounts {
    /// Returns the number of in-flight requests to the instance of `service` on `port`. Waits at
    /// most one second. A process that does not respond counts as having one.
    pub(crate) async fn calls(&self, service: &ServiceName, port: u16) -> u64 {
        self.old.calls(service, port).await.saturating_add((self.local)(service, port))
    }
}

/// Why a hot restart failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandoverError {
    /// There is no service manager that could be told about the new process.
    #[error(
        "hot restart requires a service manager that supports sd_notify, such as systemd; restart the agent instead"
    )]
    Alone,
    /// The old process is not ready, so it has nothing to hand over.
    #[error("the running agent is not ready ({0}): restart it")]
    NotReady(String),
    /// The old process was asked to stop meanwhile.
    #[error("this agent is shutting down")]
    Stopping,
    /// Another old process would exceed `limits.old_processes`.
    #[error(
        "limits.old_processes is reached, because {0} still hold connections; raise it in agent.toml, or end one with `kill PID`, which resets its connections (`mesh status` lists them)"
    )]
    TooManyOldProcesses(usize),
    /// The binary on disk cannot be started.
    #[error("cannot start the new process")]
    Launch(#[source] io::Error),
    /// The new process reported why it cannot take over.
    #[error("the new process cannot take over: {0}")]
    Refused(String),
    /// The new process exited, or does not support hot restart.
    #[error("the new process exited early; see the log for the reason")]
    Ended,
    /// The new process timed out.
    #[error("the new process was not ready within {0:?}")]
    Late(Duration),
    /// Communication between the two processes failed.
    #[error("hot restart protocol error between the old and new process")]
    Wire(#[source] io::Error),
}
