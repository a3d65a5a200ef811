//! The contract of a part of an agent's configuration, and the list of all parts.
//!
//! A configuration begins as the bare resource of its key. Each part adds to it, in the order of
//! [`PARTS`]. For an older agent, the parts are lowered in the reverse order. No other code knows
//! which parts exist.

mod agentless;
mod attributes;
mod companions;
mod denied_peer_ids;
mod edge;
mod egress;
mod failover_bars;
mod host_index;
mod imports;
mod jwt_issuer;
mod metering;
mod peer_trust;
mod rollouts;
mod sameness;
#[cfg(test)]
mod sample;
mod service_options;
#[cfg(test)]
mod tests;
mod transparency;

use std::collections::BTreeSet;

pub(super) use metering::{add_metering, metering};

use super::{AgentConfig, OpenSecret};
use crate::feature::Feature;
use crate::name::ServiceName;
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::{ClusterState, MeshState, PolicyView};

/// Every part. Released agents must keep getting the same bytes, so a new part goes last,
/// unless it adds nothing for a released policy and later parts build on it.
pub(super) const PARTS: &[&dyn AgentPart] = &[
    &service_options::ServiceOptionsPart,
    &sameness::SamenessPart,
    &rollouts::RolloutsPart,
    &metering::MeteringPart,
    &attributes::AttributesPart,
    &egress::EgressPart,
    &host_index::HostIndexPart,
    &peer_trust::PeerTrustPart,
    &imports::ImportsPart,
    &denied_peer_ids::DeniedPeerIdsPart,
    &edge::EdgePart,
    &companions::CompanionsPart,
    &failover_bars::FailoverBarsPart,
    &agentless::AgentlessPart,
    &jwt_issuer::JwtIssuerPart,
    &transparency::TransparencyPart,
    #[cfg(test)]
    &sample::SamplePart,
];

/// Something that agents receive. Every function must depend only on its arguments.
pub(super) trait AgentPart: std::fmt::Debug {
    /// Returns the newest feature that the part uses for `key`, or `None` if it does not apply to
    /// `key`. It must be much cheaper than `add`.
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature>;

    /// Returns when the inputs of `add` last changed. The result must never fall.
    ///
    /// `None` means that each such change raises the revision of the key's own service. Say where.
    fn revision(&self, view: PolicyView<'_>, key: &ResourceKey) -> Option<Revision>;

    /// Adds the services for which `revision` may differ between the two states, unless their own
    /// revision or a mesh-wide one differs too.
    fn touched(&self, _before: &MeshState, _after: &MeshState, _into: &mut BTreeSet<ServiceName>) {}

    /// Adds the part to `config`.
    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig);

    /// Removes from `config` what an agent at `level` cannot decode, and denies what that could have
    /// denied. It is called only if the agent lacks the part's `feature`. Agents below level 4 get
    /// no options and no edge in any case.
    fn lower(&self, input: &PartInput<'_>, level: u32, config: &mut AgentConfig);
}

/// What a configuration is compiled from.
#[derive(Clone, Copy)]
pub(super) struct PartInput<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) key: &'a ResourceKey,
    /// The service of `key`.
    pub(super) service: &'a ServiceName,
    /// Without it, the edge lacks the service's own secrets and API keys.
    pub(super) open: Option<OpenSecret<'a>>,
}

impl<'a> PartInput<'a> {
    /// Returns `None` for the trust bundle, which has no parts.
    pub(super) fn new(
        state: &'a ClusterState, key: &'a ResourceKey, open: Option<OpenSecret<'a>>,
    ) -> Option<Self> {
        let service = match key {
            ResourceKey::Bundle => return None,
            ResourceKey::Routes(name)
            | ResourceKey::Endpoints(name)
            | ResourceKey::Access(name) => name,
        };
        Some(Self { state, key, service, open })
    }

    fn is_routes(&self) -> bool {
        matches!(self.key, ResourceKey::Routes(_))
    }
}

/// Returns the parts whose feature for `key` an agent at `level` lacks, in the order of lowering.
pub(super) fn newer_than(
    state: &ClusterState, key: &ResourceKey, level: u32,
) -> impl Iterator<Item = &'static dyn AgentPart> {
    let is_newer = move |part: &&dyn AgentPart| {
        part.feature(state, key).is_some_and(|feature| !feature.is_supported_at(level))
    };
    PARTS.iter().rev().copied().filter(is_newer)
}

/// Returns the service of `key`, if that is the key of its routes or of its access rules.
fn routes_or_access(key: &ResourceKey) -> Option<&ServiceName> {
    match key {
        ResourceKey::Routes(service) | ResourceKey::Access(service) => Some(service),
        ResourceKey::Bundle | ResourceKey::Endpoints(_) => None,
    }
}
