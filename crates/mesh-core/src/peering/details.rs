//! What a mesh at feature level 6 tells a peer about a service, besides its default endpoints.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::catalog::InstanceAttributes;
use crate::name::{InstanceId, NodeName};
use crate::policy::{CanarySplit, RolloutOptions};
use crate::resource::Endpoint;

/// The further facts of an [`ExportedService`](super::ExportedService).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ExportDetails {
    /// Whether the exporter's `[sameness_group]` shares the service with this peer.
    pub(crate) is_shared: bool,
    /// For a shared service that has subsets, every endpoint with its subsets and its own weight.
    pub(crate) all_endpoints: Option<Vec<Endpoint>>,
    /// The current step of its rollout.
    pub(crate) rollout: Option<CanarySplit>,
    pub(crate) rollout_keys: Option<RolloutOptions>,
    /// Whether its catch-all route reaches the subsets of that rollout.
    pub(crate) splits_default_endpoints: bool,
    pub(crate) is_clustered: bool,
    /// For a shared or clustered service, the attributes of its instances.
    pub(crate) instances: BTreeMap<NodeName, BTreeMap<InstanceId, InstanceAttributes>>,
}

impl ExportDetails {
    /// Returns a measure of its size, in endpoints.
    pub(super) fn items(&self) -> usize {
        let attributes = self.instances.values().flat_map(BTreeMap::values);
        let size = |one: &InstanceAttributes| {
            let tags = one.consul.as_ref().map_or(0, |consul| consul.dns_tags.len());
            1 + (one.further_ports().count() + one.ranges().count() + tags) / 16
        };
        self.all_endpoints.as_ref().map_or(0, Vec::len) + attributes.map(size).sum::<usize>()
    }
}
