//! What the agent reads from the API server of Kubernetes. A pod is attached without any of it.

pub(super) mod cluster;
pub(super) mod pods;
pub(super) mod token;
pub(super) mod watch;
