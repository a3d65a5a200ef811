//! The host's service registrations: the files in `services.d`, and those added over the agent's
//! socket.
//!
//! The files are the source of truth. `Host` is derived from them and republished in full on
//! every change.

mod conflicts;
mod files;
mod last_good;
mod maintenance;
mod model;
mod moved_listeners;
mod node_policy;
mod ports;
mod renames;
mod slots;
mod watcher;

pub(crate) mod bridges;
pub(crate) mod bypass;
pub(crate) mod check_names;
pub mod exposed;
pub(crate) mod registered;
pub mod validate;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use files::Loader;
pub use maintenance::OutOfServiceChange;
use mesh_core::catalog::OutOfServiceReason;
use mesh_core::hostfile::InstanceFile;
use mesh_core::name::{InstanceId, ServiceName};
use mesh_core::resource::ResourceKey;
use mesh_core::snapshot::ProxySnapshot;
pub(crate) use model::{Check, Host, Instance};
pub(crate) use node_policy::AllowedServices;
use serde::{Deserialize, Serialize};
pub(crate) use slots::{SlotOrigin, SlotView};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use watcher::DirWatcher;

const RESCAN: Duration = Duration::from_secs(30);
/// The same while an edit waits for a port.
const PORT_RESCAN: Duration = Duration::from_millis(500);
const DEBOUNCE: Duration = Duration::from_millis(100);

/// The part of what this host declares that the first release knew.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostState {
    /// The instances, by name.
    pub instances: BTreeMap<InstanceId, Arc<DeclaredInstance>>,
    /// Errors in the files. The last valid contents of a broken file stay active.
    pub problems: Vec<HostProblem>,
}

/// A declared instance, with the privileges of its file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeclaredInstance {
    /// The declaration.
    pub file: InstanceFile,
    /// The file that declares the instance.
    pub source: PathBuf,
    /// Whether its checks may run commands.
    pub exec: Exec,
    /// Why the instance is out of service, if it is.
    pub out: OutOfServiceReason,
}

impl DeclaredInstance {
    /// Returns the address that the application listens on.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.file.address, self.file.port)
    }
}

/// A human-readable error in the host's declarations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostProblem {
    /// The file's path.
    pub file: String,
    /// The error, with line, column and excerpt where available.
    pub message: String,
}

impl std::fmt::Display for HostProblem {
    /// Names the file once. The message of a parse error already begins with it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { file, message } = self;
        if message.starts_with(&format!("{file}:")) {
            f.write_str(message)
        } else {
            write!(f, "{file}: {message}")
        }
    }
}

impl HostState {
    /// Returns the services that have an instance on this host, sorted and deduplicated.
    pub fn services(&self) -> Vec<ServiceName> {
        let mut all: Vec<ServiceName> =
            self.instances.values().map(|declared| declared.file.service.clone()).collect();
        all.sort();
        all.dedup();
        all
    }

    /// Returns the resources that this host's agent must subscribe to.
    pub fn wanted(&self) -> Vec<ResourceKey> {
        let hosted: Vec<(ServiceName, Vec<ServiceName>)> = self
            .instances
            .values()
            .map(|declared| {
                let upstreams = declared.file.upstreams.iter().map(|u| u.service.clone());
                (declared.file.service.clone(), upstreams.collect())
            })
            .collect();
        ProxySnapshot::wanted(hosted.iter().map(|(service, ups)| (service, ups.as_slice())))
    }
}

/// A change to the host's declarations, requested over the socket.
#[derive(Debug)]
pub enum HostCommand {
    /// Declares the instances in a host file's text, and replies with their names.
    Add {
        /// The text of the host file.
        text: String,
        /// Receives the result.
        reply: oneshot::Sender<Result<Vec<InstanceId>, String>>,
    },
    /// Removes an instance that `Add` declared.
    Remove {
        /// The instance.
        instance: InstanceId,
        /// Receives the result.
        reply: oneshot::Sender<Result<(), String>>,
    },
    /// Takes instances out of service or returns them to it, and replies with their names.
    Change {
        /// An instance, or a service, meaning all of its local instances.
        name: InstanceId,
        /// The change to apply.
        change: OutOfServiceChange,
        /// Receives the result.
        reply: oneshot::Sender<Result<Vec<InstanceId>, String>>,
    },
}

/// Keeps `state` in sync with the files by rescanning on file changes, on `commands` and every 30
/// s.
///
/// The caller must have scanned once. After `shutdown`, this finishes any scan in progress and
/// returns the loader for reuse. If the future is dropped, the loader is lost but `commands` stays
/// usable.
pub async fn run(
    loader: Loader, state: watch::Sender<Arc<HostState>>,
    commands: Arc<tokio::sync::Mutex<mpsc::Receiver<HostCommand>>>, shutdown: CancellationToken,
) -> Option<Loader> {
    let host = watch::Sender::new(Arc::new(Host::from(HostState::clone(&state.borrow()))));
    let publish_state = |scanned: Host| {
        let next = Arc::new(scanned.to_state());
        publish(&host, scanned);
        state.send_if_modified(|current| *std::mem::replace(current, Arc::clone(&next)) != *next);
    };
    watch_files(loader, publish_state, commands, shutdown).await
}

/// Like `run`, and calls `publish` with the whole result of each scan.
pub(crate) async fn watch_files(
    mut loader: Loader, publish: impl Fn(Host),
    commands: Arc<tokio::sync::Mutex<mpsc::Receiver<HostCommand>>>, shutdown: CancellationToken,
) -> Option<Loader> {
    let mut commands = commands.lock_owned().await;
    let mut watcher = DirWatcher::new(loader.dirs());
    let mut rescan = tokio::time::interval(RESCAN);
    rescan.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        // Cancel safe: each branch takes one item or none.
        let command = tokio::select! {
            () = shutdown.cancelled() => return Some(loader),
            command = commands.recv() => match command {
                Some(command) => Some(command),
                None => return None,
            },
            Ok(()) = loader.slots.changed() => None,
            Ok(()) = loader.allowed.changed() => None,
            Ok(()) = loader.containers.changed() => None,
            () = watcher.changed() => {
                // A file is often written in several steps, so wait for them to finish.
                tokio::time::sleep(DEBOUNCE).await;
                watcher.clear_pending();
                None
            }
            () = tokio::time::sleep(PORT_RESCAN), if loader.is_waiting_for_port => None,
            _ = rescan.tick() => {
                watcher.rewatch();
                None
            }
        };
        let task = tokio::task::spawn_blocking(move || {
            let pending_reply = command.map(|command| loader.execute(command));
            let scanned = loader.scan_host();
            (loader, scanned, pending_reply)
        });
        let Ok((returned_loader, scanned, pending_reply)) = task.await else {
            tracing::error!(
                fix = "run `systemctl reload mesh-agent` there, and report this as a bug",
                "reading services.d panicked; changes to the host's services are no longer applied"
            );
            shutdown.cancelled().await;
            return None;
        };
        loader = returned_loader;
        publish(scanned);
        if let Some(reply) = pending_reply {
            // Reply only after publishing, so that the requester sees its change.
            reply.send();
        }
    }
}

/// Sends `scanned` if it differs, and logs its new problems.
pub(crate) fn publish(host: &watch::Sender<Arc<Host>>, scanned: Host) {
    host.send_if_modified(|current| {
        if **current == scanned {
            return false;
        }
        for problem in scanned.problems.iter().filter(|problem| !current.problems.contains(problem))
        {
            tracing::error!(reported = true, file = %problem.file, "host file: {}", problem.message);
        }
        *current = Arc::new(scanned);
        true
    });
}

/// Whether an instance's checks may run commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exec {
    /// Commands may run, because root declared them.
    Allowed,
    /// Commands may not run.
    Refused,
}

/// The output of a check whose command is not allowed to run.
pub const EXEC_REFUSED: &str =
    "exec checks run only from files that are owned and writable by root alone";

#[cfg(test)]
pub(crate) mod tests;
