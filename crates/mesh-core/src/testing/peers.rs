//! A mesh `dc1` with a peer that is also called `dc1`.

use std::sync::Arc;

use super::{START, admin, key, name, server};
use crate::command::{LogEntry, TableChange};
use crate::peer_trust::PeerTrust;
use crate::peering::{ExportedService, PeerChange, PeerMesh};
use crate::policy::Protocol;
use crate::resource::{Endpoint, EndpointState};

pub(crate) fn peer_mesh(domain: &str) -> Arc<PeerMesh> {
    let trust = PeerTrust::new(name(domain), name("dc1"), "roots".to_owned());
    Arc::new(PeerMesh::new(trust, vec!["10.9.0.1:7300".to_owned()], vec![key(70)]))
}

/// Returns an HTTP service that allows `web`, on nodes `host-1` and so on.
pub(crate) fn exported(states: &[EndpointState]) -> ExportedService {
    let endpoint = |(state, number): (&EndpointState, u8)| Endpoint {
        instance: name("orders"),
        node: name(&format!("host-{number}")),
        address: ([10, 9, 0, number], 7443).into(),
        weight: 100,
        zone: None,
        subsets: Vec::new(),
        state: *state,
        port: 8080,
    };
    ExportedService {
        digest: 1,
        protocol: Some(Protocol::Http),
        endpoints: states.iter().zip(1..).map(endpoint).collect(),
        allowed: vec![name("web")],
        denied: Vec::new(),
        has_local_users: false,
        access: None,
        details: None,
    }
}

pub(crate) fn peer_entry(peer: &str, change: PeerChange) -> LogEntry {
    let by = if change.is_by_admin() { admin() } else { server() };
    let mut entry = TableChange::Peer(name(peer), change).proposed_by(by, None);
    entry.set_time(START);
    entry
}

#[cfg(test)]
pub(crate) mod world;
