//! The networks that have had a container's rules, and need a last change after its end.
//!
//! Such a network may have no path any more, so systemd stores it for the next helper.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use std::time::Duration;

use tokio::time::Instant;

use crate::containers::helper::fd_store::{self, Stored};
use crate::containers::helper::network::Network;
use crate::containers::protocol::Container;
use crate::containers::rules;

/// How long an engine may take to remove the interfaces of a container that has ended.
const TEARDOWN_MAX: Duration = Duration::from_secs(20);

/// By the number of the namespace.
#[derive(Default)]
pub(super) struct KeptNetworks(BTreeMap<u64, KeptNetwork>);

/// Who has made a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    Engine,
    /// The other containers of a CNI sandbox may still run.
    Pod,
    User,
}

pub(super) struct KeptNetwork {
    network: Network,
    owner: Owner,
    /// When its container has ended.
    unused_since: Option<Instant>,
}

/// What must be done to the networks whose containers have ended.
#[derive(Default)]
pub(super) struct Due {
    to_open: Vec<Network>,
    to_leave: Vec<KeptNetwork>,
}

impl KeptNetworks {
    /// Takes over the networks that the previous helper has `stored`.
    pub(super) fn restore(host: &Network, stored: &mut Stored) -> Self {
        let mut all = BTreeMap::new();
        for owner in [Owner::Engine, Owner::Pod, Owner::User] {
            let own = stored.extract_if(.., |name, _| name.starts_with(&format!("{owner:?}-")));
            for network in own.flat_map(|it| it.1).flat_map(|fd| host.with_file(fd.into())) {
                all.insert(network.inode, KeptNetwork { network, owner, unused_since: None });
            }
        }
        Self(all)
    }

    pub(super) fn get(&self, inode: u64) -> Option<&Network> {
        self.0.get(&inode).map(|kept| &kept.network)
    }

    pub(super) fn insert(&mut self, network: &Network, container: &Container) {
        let owner = match container.platform.uses_cni() {
            true => Owner::Pod,
            false if container.user_network.is_some() => Owner::User,
            false => Owner::Engine,
        };
        let kept = self.0.entry(network.inode).or_insert_with(|| {
            let kept = KeptNetwork { network: network.clone(), owner, unused_since: None };
            fd_store::add(&kept.name(), network.as_fd());
            kept
        });
        // Podman restarts a container in the same network.
        kept.unused_since = None;
    }

    pub(super) fn remove(&mut self, inode: u64) {
        self.0.remove(&inode).iter().for_each(|kept| fd_store::remove(&kept.name()));
    }

    /// Returns whether a network is not among the `used` ones.
    pub(super) fn has_unused(&self, used: &BTreeSet<u64>) -> bool {
        self.0.keys().any(|inode| !used.contains(inode))
    }

    /// Returns the work for the networks that are not among the `used` ones.
    pub(super) fn take_due(&mut self, used: &BTreeSet<u64>) -> Due {
        let mut to_open = Vec::new();
        let to_leave = self.0.extract_if(.., |inode, kept| {
            if used.contains(inode) {
                return false;
            }
            let since = kept.unused_since.get_or_insert_with(|| {
                to_open.extend((kept.owner == Owner::User).then(|| kept.network.clone()));
                Instant::now()
            });
            since.elapsed() >= TEARDOWN_MAX || kept.is_torn_down()
        });
        let to_leave = to_leave.map(|(_, kept)| kept).collect();
        Due { to_open, to_leave }
    }
}

impl Due {
    /// A user's network may get another program at once. The connections of the ended container
    /// still need its table for their last bytes, so that is removed later.
    pub(super) async fn apply(self) {
        for network in self.to_open {
            if let Err(error) = network.load(&rules::opening()).await {
                tracing::error!("cannot open the network of a container that has ended: {error}");
            }
        }
        for kept in self.to_leave {
            if kept.is_torn_down() {
                // The last bytes are on loopback, but need a route to the dialed address.
                kept.network.route_all_to_loopback().await;
            } else if kept.owner != Owner::Pod
                && let Err(error) = kept.network.remove_rules().await
            {
                tracing::error!("cannot remove the rules of a container that has ended: {error}");
            }
            fd_store::remove(&kept.name());
        }
    }
}

impl KeptNetwork {
    fn is_torn_down(&self) -> bool {
        self.owner != Owner::User && self.network.addresses().is_empty()
    }

    fn name(&self) -> String {
        format!("{:?}-{}", self.owner, self.network.inode)
    }
}
