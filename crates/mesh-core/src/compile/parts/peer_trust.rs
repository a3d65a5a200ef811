//! The roots and the deny list of a peer.

use std::sync::Arc;

use super::{AgentPart, PartInput};
use crate::compile::AgentConfig;
use crate::feature::Feature;
use crate::name::Datacenter;
use crate::peer_trust::PeerTrust;
use crate::pseudo_service::peer_of;
use crate::resource::ResourceKey;
use crate::revision::Revision;
use crate::state::{ClusterState, PolicyView};

#[derive(Debug)]
pub(super) struct PeerTrustPart;

impl AgentPart for PeerTrustPart {
    fn feature(&self, state: &ClusterState, key: &ResourceKey) -> Option<Feature> {
        trust_under(state, key).map(|_| Feature::Peers)
    }

    /// `state::peers` marks the pseudo-service whenever the peer comes, goes or changes its trust.
    fn revision(&self, _: PolicyView<'_>, _: &ResourceKey) -> Option<Revision> {
        None
    }

    fn add(&self, input: &PartInput<'_>, config: &mut AgentConfig) {
        if let Some(trust) = trust_under(input.state, input.key) {
            config.options_mut(input.service).peer_trust = Some(trust);
        }
    }

    fn lower(&self, input: &PartInput<'_>, _level: u32, config: &mut AgentConfig) {
        config.options_mut(input.service).peer_trust = None;
    }
}

/// Returns the peer whose trust agents get under `key`.
fn trust_under(state: &ClusterState, key: &ResourceKey) -> Option<(Datacenter, Arc<PeerTrust>)> {
    let ResourceKey::Routes(service) = key else { return None };
    let peer = peer_of(service)?;
    let trust = Arc::clone(&state.peers().get(&peer)?.mesh.trust);
    Some((peer, trust))
}
