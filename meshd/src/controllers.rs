//! Background loops that keep the cluster in its desired state. Most act only on the leader.

pub(crate) mod auto_rollback;
pub(crate) mod autopilot;
pub(crate) mod backups;
pub(crate) mod ca_rotation;
pub(crate) mod feature_level;
pub(crate) mod jwt_keys;
pub(crate) mod quota;
pub(crate) mod rollouts;
pub(crate) mod scale;
pub(crate) mod upstream_ca;
