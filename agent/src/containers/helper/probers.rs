//! Finds out where the health checks of the kubelet and of Nomad come from.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::network::source_towards;

/// A host with more has one for each Service, as with IPVS, and they change all the time.
const ADDRESSES_MAX: usize = 64;
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
const WORKLOAD_CGROUPS: [&str; 5] =
    ["kubepods.slice", "kubepods", "kubelet.slice/kubelet-kubepods.slice", "k8s.io", "nomad.slice"];
pub(super) const NO_CGROUP: &str =
    "pods and tasks are in no known cgroup, so use cgroup v2 and the default cgroup root";

/// Returns the host's addresses, without those of loopback and of links.
pub(super) fn host_addresses() -> BTreeSet<IpAddr> {
    let mut all = crate::host_addresses::host_addresses();
    all.retain(|address| !address.is_loopback());
    if all.len() > ADDRESSES_MAX { BTreeSet::new() } else { all }
}

/// Returns the addresses from which a host that has `own` may probe `addresses`.
pub(super) fn sources(own: &BTreeSet<IpAddr>, addresses: &[IpAddr]) -> Vec<IpAddr> {
    let routed = addresses.iter().filter_map(|address| source_towards(*address));
    let own = own.iter().copied().filter(|_| !addresses.is_empty());
    BTreeSet::from_iter(routed.chain(own)).into_iter().collect()
}

/// Returns the cgroups of pods and tasks that exist, with their numbers.
pub(super) fn workload_cgroups() -> Vec<(&'static str, u64)> {
    let number = |path| Some((path, Path::new(CGROUP_ROOT).join(path).metadata().ok()?.ino()));
    WORKLOAD_CGROUPS.into_iter().filter_map(number).collect()
}
