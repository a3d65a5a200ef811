//! What is usual, in the form in which it outlasts a restart of the servers.

use serde::{Deserialize, Serialize};

use super::pace::Pace;
use super::track::Past;
use crate::name::{InstanceId, NodeName, ServiceName};
use crate::time::UnixMillis;

/// What a [`Monitor`](super::Monitor) has learned. A later release may add fields.
#[derive(Debug, Serialize, Deserialize)]
pub struct Baselines {
    pub(super) at: UnixMillis,
    pub(super) edges: Vec<EdgeBaseline>,
    pub(super) instances: Vec<InstanceBaseline>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct EdgeBaseline {
    pub(super) src: String,
    pub(super) dst: ServiceName,
    pub(super) is_tcp: bool,
    pub(super) pace: Pace,
    pub(super) total: Past,
    pub(super) routes: Vec<(String, Past)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct InstanceBaseline {
    pub(super) service: ServiceName,
    pub(super) node: NodeName,
    pub(super) instance: InstanceId,
    pub(super) past: Past,
}
