//! One process of the agent takes over from another while both run, so that a reload or an upgrade
//! costs no call.
//!
//! The old one starts the new one from the binary on disk and hands it the listening sockets. The
//! new one gets as far as it can without writing anything; then the old one stops writing and hands
//! over the data directory. Once the new one serves, it is the service's main process, and the old
//! one ends what it has begun. Until then whatever fails leaves the old one as it was.
//!
//! [`Successor`] is the old one's side, [`Predecessor`] the new one's, [`wire`] what they say.

mod launch;
mod predecessor;
mod successor;
mod wire;

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
pub use launch::{Role, launch, pass_on, role};
use mesh_core::name::ServiceName;
use mesh_net::listeners::Listeners;
pub use predecessor::Predecessor;
pub(crate) use successor::{Over, Successor};
use tokio::sync::Notify;

/// Starts another process of the agent with this end of the wire.
pub type Launch = Arc<dyn Fn(OwnedFd) -> BoxFuture<'static, io::Result<()>> + Send + Sync>;

/// How an agent comes to be replaced while it runs. By default it cannot be.
#[derive(Clone, Default)]
pub struct Handover {
    /// Its listening sockets.
    pub listeners: Listeners,
    /// How its successor is started; `None` if that is not possible.
    pub launch: Option<Launch>,
    /// Told when it is to be replaced.
    pub asked: Arc<Notify>,
}

impl Handover {
    /// Tells the service manager which sockets to keep. It may not read for a while.
    pub(crate) async fn settle(&self) {
        if self.listeners.is_settled() {
            return;
        }
        let listeners = self.listeners.clone();
        // it can only have panicked, which was said
        let _ended = tokio::task::spawn_blocking(move || listeners.settle()).await;
    }
}

/// Counts calls to the instance of a service on a port of this host.
type Count = Arc<dyn Fn(&ServiceName, u16) -> u64 + Send + Sync>;

/// The calls to services of this host that are under way: here, and in the process before this one.
#[derive(Clone)]
pub(crate) struct Carried {
    pub(crate) here: Count,
    pub(crate) before: Option<Arc<Predecessor>>,
}

impl Carried {
    /// How many go to the instance of `service` on `port`. Waits for a second at most; of a process that
    /// does not say it there is one at least.
    pub(crate) async fn calls(&self, service: &ServiceName, port: u16) -> u64 {
        let before = match &self.before {
            Some(before) => before.calls(service, port).await,
            None => 0,
        };
        before.saturating_add((self.here)(service, port))
    }
}

/// Why one process did not take over from another.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HandoverError {
    /// No service manager would know the new process.
    #[error(
        "this agent cannot be replaced while it runs: it takes a service manager that speaks sd_notify, such as systemd; restart the agent"
    )]
    Alone,
    /// The old process has nothing to hand over.
    #[error("this agent is not ready itself ({0}): restart it")]
    NotReady(String),
    /// The old process was told to stop meanwhile.
    #[error("this agent stops")]
    Stopping,
    /// The binary on disk cannot be started.
    #[error("cannot start the new process")]
    Launch(#[source] io::Error),
    /// It said why it cannot take over.
    #[error("the new process cannot take over: {0}")]
    Refused(String),
    /// It ended, or is no agent that knows how to take over.
    #[error("the new process ended early; the log says why")]
    Ended,
    /// It took too long.
    #[error("the new process was not ready within {0:?}")]
    Late(Duration),
    /// The two do not understand each other.
    #[error("the two processes do not understand each other")]
    Wire(#[source] io::Error),
}
