//! What this mesh tells a peer, as the difference from what that has.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mesh_core::api::{PeerFetchRequest, PeerFetchResponse};
use mesh_core::compile::OpenSecret;
use mesh_core::feature::Feature;
use mesh_core::name::{Datacenter, NodeName};
use mesh_core::peer_trust::PeerTrust;
use mesh_core::peering::PeerMesh;
use mesh_core::state::{ClusterState, MeshState};
use mesh_core::trust::Revoked;
use mesh_net::hash;
use mesh_sys::sync::Unpoisoned;
use serde::Serialize;

use crate::credentials::roots_pem;
use crate::liveness::{self, LivenessTracker};

/// A response ends once it has this many endpoints and callers. The next one has the rest.
pub(super) const ITEMS_MAX: usize = 4096;

const VERSIONS_FRESH_FOR: Duration = Duration::from_secs(5);

/// The nodes whose agents would reject a peer's certificate. State kind: *ephemeral*.
#[derive(Debug, Default)]
pub(crate) struct OlderAgents(Mutex<Option<(Instant, BTreeSet<NodeName>)>>);

impl OlderAgents {
    pub(crate) async fn list(&self, tracker: &LivenessTracker) -> BTreeSet<NodeName> {
        let lock = || self.0.lock().unpoisoned();
        let known = lock().clone();
        if known.as_ref().is_none_or(|(at, _)| at.elapsed() >= VERSIONS_FRESH_FOR)
            && let Ok(agents) = liveness::all_agents(tracker).await
        {
            let older =
                agents.into_iter().filter(|one| !Feature::Peers.is_in_release(&one.version));
            *lock() = Some((Instant::now(), older.map(|one| one.node).collect()));
        }
        lock().clone().map(|(_, nodes)| nodes).unwrap_or_default()
    }
}

/// Returns where a peer reaches this mesh: at `advertise`, or else at the servers' API addresses.
pub(crate) fn addresses(state: &MeshState, advertise: &[String]) -> Vec<String> {
    match advertise {
        [] => state.servers.values().map(|server| server.api_address.clone()).collect(),
        listed => listed.to_vec(),
    }
}

/// Describes this mesh without its exports, or returns `None` before `mesh server init`.
pub(crate) fn identity(state: &MeshState, advertise: &[String]) -> Option<PeerMesh> {
    let mesh = state.mesh.as_ref()?;
    let mut trust =
        PeerTrust::new(mesh.trust_domain.clone(), mesh.datacenter.clone(), roots_pem(state));
    for revocation in &state.revoked {
        match &revocation.what {
            Revoked::Identity(id) if trust.owns(id) => trust.identities.push(id.clone()),
            // Operators, and the services of peers.
            Revoked::Identity(_) => {}
            Revoked::Key(key) => trust.keys.push(*key),
            Revoked::Serial(serial) => trust.serials.push(serial.clone()),
        }
    }
    let servers = state.servers.values().map(|server| server.key).collect();
    Some(PeerMesh::new(trust, addresses(state, advertise), servers))
}

/// Returns what differs from the digests in `request`, or `None` if `peer` is no peer.
pub(crate) fn changes(
    state: &ClusterState, peer: &Datacenter, request: &PeerFetchRequest,
    older: &BTreeSet<NodeName>, open: OpenSecret<'_>,
) -> Option<PeerFetchResponse> {
    let (record, exports) = (state.peers().get(peer)?, state.exports(peer));
    let mut mesh = identity(state, &record.advertise)?;
    mesh.exports = exports.iter().take(PeerMesh::SERVICES_MAX).cloned().collect();
    mesh.is_stale = record.health.fault.is_some();
    let has_details =
        Feature::ExportDetails.is_supported_at(request.level.min(state.feature_level));
    mesh.level = has_details.then_some(state.feature_level);
    mesh.digest = digest(&mesh);
    let (mut response, mut items) = (PeerFetchResponse::default(), 0);
    response.mesh = Some(mesh).filter(|mesh| mesh.digest != request.mesh);
    for (name, known) in request.services.iter().take(PeerMesh::SERVICES_MAX) {
        let mut service = match exports.contains(name) {
            true if has_details => state.export_with_details(peer, name, older),
            true => state.export(peer, name, older),
            false => None,
        };
        if let Some(service) = &mut service {
            service.access.take_if(|_| !Feature::StandbyRules.is_supported_at(request.level));
            service.digest = digest(service);
        }
        if service.as_ref().map_or(0, |service| service.digest) != *known {
            items += service.as_ref().map_or(0, |service| service.items());
            response.services.insert(name.clone(), service);
        }
        if items >= ITEMS_MAX {
            break;
        }
    }
    if let Some(digests) = &request.users {
        response.users = state.user_updates(peer, digests, open);
    }
    Some(response)
}

/// Returns a number that identifies `value`, and is never 0.
fn digest(value: &impl Serialize) -> u64 {
    let hash = hash::sha256(&serde_json::to_vec(value).unwrap_or_default());
    hash.first_chunk().map_or(0, |start| u64::from_be_bytes(*start)) | 1
}

/// Checks what a peer says of itself, so that agents can use whatever is stored.
///
/// # Errors
/// Returns the reason for an operator to read.
pub(crate) fn checked(mesh: PeerMesh) -> Result<Arc<PeerMesh>, String> {
    super::remote::client(&mesh)
        .map_err(|error| format!("its description is unusable: {error}"))?;
    Ok(Arc::new(mesh))
}
