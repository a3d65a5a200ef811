//! The addresses at which containers call each other without a name of the mesh. Pure.
//!
//! The agent derives them, and the helper puts them into each container's table. A connection to
//! one is then redirected to the agent, like a connection to a name of the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::net::SocketAddr;
use std::sync::Arc;

use mesh_core::name::ServiceName;
use mesh_proxy::listener::container::Neighbor;
use serde::{Deserialize, Serialize};

use super::claim::Claim;
use super::protocol::{Attachment, ListedContainer, Listing, Phase};

/// The most pairs of address and port that containers have redirected.
pub(super) const ADDRESSES_MAX: usize = 65_536;
/// How many backends of a Service one connection may try.
const CANDIDATES_MAX: usize = 8;

pub(super) type NeighborTable = BTreeMap<SocketAddr, Backends>;

/// Where one address leads.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Backends {
    pub(super) all: Vec<Backend>,
    /// Whether a caller stays with one of them.
    pub(super) has_affinity: bool,
}

/// A port of a container.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Backend {
    pub(super) address: SocketAddr,
    /// `None` if it is called directly.
    pub(super) member: Option<Member>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Member {
    service: ServiceName,
    /// The name of its instance. That of a pod on another node lacks its last part.
    instance: String,
    is_further: bool,
}

impl Backend {
    /// Returns `address` of the container that has `claim` and the instance `instance`.
    pub(super) fn of(address: SocketAddr, claim: &Claim, instance: &str) -> Self {
        let file = &claim.instance.file;
        let member = claim.carries(address.port()).then(|| Member {
            service: file.service.clone(),
            instance: instance.to_owned(),
            is_further: address.port() != file.port,
        });
        Self { address, member }
    }
}

impl From<Backend> for Backends {
    fn from(backend: Backend) -> Self {
        Self { all: vec![backend], has_affinity: false }
    }
}

/// What the helper keeps for the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Neighbors {
    /// Differs when the rest does.
    pub(super) digest: u64,
    pub(super) redirected: BTreeSet<SocketAddr>,
    /// A new agent process uses this until it has listed the cluster itself.
    pub(super) cluster: NeighborTable,
}

/// Where the addresses of this host's containers lead, and those of its cluster.
#[derive(Debug, Default)]
pub(super) struct Directory {
    local: NeighborTable,
    /// The addresses in `local` that are redirected.
    served: Vec<SocketAddr>,
    cluster: Arc<NeighborTable>,
}

impl Directory {
    /// A container that is not `is_served` is left to refuse connections itself. Scripts wait for a
    /// port by connecting to it, and clients try a name's next address.
    pub(super) fn new(
        listing: &Listing, cluster: Arc<NeighborTable>,
        mut is_served: impl FnMut(&ListedContainer, &Claim) -> bool,
    ) -> Self {
        let is_attached = |listed: &&ListedContainer| {
            listed.phase != Phase::Ended
                && matches!(listed.attachment, Ok(Attachment::Listeners(_)))
        };
        // A container may still be listed as stopping when the next one has its address.
        let mut oldest_first = Vec::from_iter(listing.containers.iter().filter(is_attached));
        oldest_first.sort_by_key(|listed| std::cmp::Reverse(listed.phase));
        let mut directory = Self { cluster, ..Self::default() };
        for listed in oldest_first {
            let Ok(claim) = Claim::of(&listed.container, false) else { continue };
            let (name, is_served) = (claim.instance.file.id.as_str(), is_served(listed, &claim));
            for address in claim.carried(listed.addresses()) {
                directory.local.insert(address, Backend::of(address, &claim, name).into());
                directory.served.extend(is_served.then_some(address));
            }
        }
        directory
    }

    /// Returns the addresses to redirect, and whether those are all.
    pub(super) fn neighbors(&self) -> (Neighbors, bool) {
        let mut all = self.served.iter().chain(self.cluster.keys()).copied();
        let redirected = BTreeSet::from_iter(all.by_ref().take(ADDRESSES_MAX));
        let (digest, cluster) = (hash((&redirected, &self.cluster)), (*self.cluster).clone());
        (Neighbors { digest, redirected, cluster }, all.next().is_none())
    }

    /// Returns where the container `caller` may be sent at `address`. `random` picks the order.
    pub(super) fn resolve(
        &self, address: SocketAddr, caller: &str, random: u32,
    ) -> Option<Vec<Neighbor>> {
        let Backends { all, has_affinity } =
            self.local.get(&address).or_else(|| self.cluster.get(&address))?;
        let (mut all, random) = (Vec::from_iter(all), (!has_affinity).then_some(random));
        all.sort_by_cached_key(|backend| hash((caller, random, backend.address)));
        let neighbor = |Backend { address, member }: &Backend| match member.clone() {
            Some(it) => Neighbor::member(*address, it.service, it.instance, it.is_further),
            None => Neighbor::outside(*address),
        };
        Some(all.into_iter().take(CANDIDATES_MAX).map(neighbor).collect())
    }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::containers::claim::tests::container;

    #[test]
    fn calls_that_work_directly_are_redirected_only_on_request() {
        let (open, transparent) = (("plaintext", "permissive"), ("transparent", "true"));
        let direct = ("direct_ports", "81");
        for (labels, is_served, want) in [
            (vec![], true, vec![80, 81, 90, 91]),
            (vec![], false, vec![]),
            (vec![direct], true, vec![80, 90, 91]),
            (vec![open], true, vec![]),
            (vec![open, direct, transparent], true, vec![80, 81, 90, 91]),
        ] {
            let labels = [&labels[..], &[("port", "80"), ("ports", "81,90-91")]].concat();
            let mut listed = ListedContainer::new("key".to_owned(), container(&labels), true);
            listed.attachment = Ok(Attachment::Listeners(1));
            listed.interfaces = vec![[172, 18, 0, 2].into()];
            let listing = Listing { containers: vec![listed], ..Listing::default() };
            let (neighbors, _) =
                Directory::new(&listing, Arc::default(), |_, _| is_served).neighbors();
            assert_eq!(Vec::from_iter(neighbors.redirected.iter().map(|it| it.port())), want);
        }
    }

    #[test]
    fn only_affinity_keeps_a_caller_with_one_backend() {
        let address = SocketAddr::from(([10, 96, 0, 1], 80));
        let backend = |last| Backend { address: ([10, 0, 0, last], 80).into(), member: None };
        for (has_affinity, want) in [(true, 1), (false, 3)] {
            let backends = Backends { all: (1..=3).map(backend).collect(), has_affinity };
            let cluster = Arc::new([(address, backends)].into());
            let directory = Directory { cluster, ..Directory::default() };
            let first =
                |random| format!("{:?}", directory.resolve(address, "a", random).unwrap()[0]);
            assert_eq!(BTreeSet::from_iter((0..100).map(first)).len(), want);
        }
    }
}
