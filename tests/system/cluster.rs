//! The control plane: bootstrap, membership, quorum, storage faults, and short soak and chaos runs.

pub(crate) mod bootstrap;
pub(crate) mod disk_full;
pub(crate) mod durability;
pub(crate) mod history;
pub(crate) mod link_outage;
pub(crate) mod machines;
pub(crate) mod membership;
pub(crate) mod mistakes;
pub(crate) mod partitions;
pub(crate) mod policy_and_restore;
pub(crate) mod policy_versions;
pub(crate) mod quorum;
pub(crate) mod reconfiguration;
pub(crate) mod scale;
pub(crate) mod server_failure;
pub(crate) mod soak;
