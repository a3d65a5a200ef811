//! The networks that have had a container's rules, and need a last change after its end.
//!
//! Such a network may have no path any more, so systemd stores it for the next helper.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use mesh_net::notify;
use tokio::time::Instant;

use crate::containers::helper::network::Network;
use crate::containers::rules;

/// How long an engine may take to remove the interfaces of a container that has ended.
const TEARDOWN_MAX: Duration = Duration::from_secs(20);
/// Begins the name of a CNI sandbox in systemd's store.
const POD: &str = "pod";

/// By the number of the namespace.
#[derive(Default)]
pub(super) struct KeptNetworks(BTreeMap<u64, KeptNetwork>);

pub(super) struct KeptNetwork {
    network: Network,
    /// Whether it is a CNI sandbox, whose other containers may still run.
    is_pod: bool,
    unused_since: Option<Instant>,
}

impl KeptNetworks {
    /// Takes over what the previous helper has `stored`, each with its name.
    pub(super) fn restore(host: &Network, stored: Vec<(String, OwnedFd)>) -> Self {
        let restore = |(name, fd): (String, OwnedFd)| {
            let (network, is_pod) = (host.with_file(fd.into()).ok()?, name.starts_with(POD));
            Some((network.inode, KeptNetwork { network, is_pod, unused_since: None }))
        };
        Self(stored.into_iter().filter_map(restore).collect())
    }

    pub(super) fn get(&self, inode: u64) -> Option<&Network> {
        self.0.get(&inode).map(|kept| &kept.network)
    }

    pub(super) fn insert(&mut self, network: &Network, is_pod: bool) {
        self.0.entry(network.inode).or_insert_with(|| {
            let kept = KeptNetwork { network: network.clone(), is_pod, unused_since: None };
            if let Err(error) = notify::store_fd(&kept.name(), network.as_fd()) {
                tracing::warn!("cannot store a container's network in systemd: {error}");
            }
            kept
        });
    }

    pub(super) fn remove(&mut self, inode: u64) {
        self.0.remove(&inode).iter().for_each(KeptNetwork::forget);
    }

    /// Returns whether a network has no container, according to `is_used`.
    pub(super) fn has_unused(&mut self, is_used: impl Fn(u64) -> bool) -> bool {
        for (inode, kept) in &mut self.0 {
            // Podman restarts a container in the same network.
            let since = kept.unused_since.unwrap_or_else(Instant::now);
            kept.unused_since = (!is_used(*inode)).then_some(since);
        }
        self.0.values().any(|kept| kept.unused_since.is_some())
    }

    /// Takes the unused networks whose interfaces are gone, or will stay.
    pub(super) fn take_due(&mut self, is_used: impl Fn(u64) -> bool) -> Vec<KeptNetwork> {
        let due = self.0.extract_if(.., |inode, kept| {
            let since = kept.unused_since.filter(|_| !is_used(*inode));
            since.is_some_and(|at| {
                at.elapsed() >= TEARDOWN_MAX || kept.network.addresses().is_empty()
            })
        });
        due.map(|(_, kept)| kept).collect()
    }
}

impl KeptNetwork {
    /// Lets the sockets of the ended container send their last bytes to the agent. Those connections
    /// are on loopback, but lose their routes when the engine removes the container's interfaces.
    /// A network that keeps its interfaces is the user's own, and loses the container's rules.
    pub(super) async fn leave(self) {
        if self.network.addresses().is_empty() {
            self.network.route_all_to_loopback().await;
        } else if !self.is_pod
            && let Err(error) = self.network.load(&rules::removal()).await
        {
            tracing::error!("cannot remove the rules of a container that has ended: {error}");
        }
        self.forget();
    }

    fn forget(&self) {
        if let Err(error) = notify::remove_fd(&self.name()) {
            tracing::warn!("cannot remove a container's network from systemd: {error}");
        }
    }

    fn name(&self) -> String {
        format!("{}-{}", if self.is_pod { POD } else { "container" }, self.network.inode)
    }
}
