//! Proves that a request comes from a server of a peer.
//!
//! The API accepts no foreign certificate in a handshake, so the request carries the chain and a
//! signature. A server's chain leads to each root that its mesh has had in the last 90 days.

use mesh_core::api::PeerFetchRequest;
use mesh_core::catalog::KeyHash;
use mesh_core::identity::TrustDomain;
use mesh_core::name::Datacenter;
use mesh_core::peer_trust::PeerTrust;
use mesh_core::peering::PeerHealth;
use mesh_core::state::ClusterState;
use mesh_core::time::UnixMillis;
use mesh_core::trust::CertDer;
use mesh_net::pem;
use mesh_net::tls::{self, Svid, TrustStore};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// How far the time of a signature may be from the recipient's, in milliseconds.
const SIGNED_WITHIN_MS: u64 = 600_000;

fn content(recipient: (&TrustDomain, &Datacenter), request: &PeerFetchRequest) -> Vec<u8> {
    let ((domain, datacenter), addresses) = (recipient, request.addresses.join(" "));
    format!("mesh peer fetch 1\0{domain}\0{datacenter}\0{}\0{addresses}", request.at.0).into_bytes()
}

/// Signs `request`, whose time and addresses are set, for `peer`.
pub(super) fn sign(request: &mut PeerFetchRequest, svid: &Svid, peer: &PeerTrust) -> Option<()> {
    let (scheme, signature) =
        svid.sign(&content((&peer.trust_domain, &peer.datacenter), request))?;
    let chain: Vec<_> = svid.chain.iter().map(|cert| CertDer(cert.to_vec())).collect();
    (request.scheme, request.signature) = (scheme, hex::encode(signature));
    request.chain_pem = pem::certificates(&chain);
    Some(())
}

/// Returns the peer whose server has signed `request`, and the key of that server.
///
/// # Errors
/// Returns the reason, worded for the status of the calling mesh.
pub(crate) fn verify(
    state: &ClusterState, request: &PeerFetchRequest, now: UnixMillis,
) -> Result<(Datacenter, KeyHash), String> {
    const UNKNOWN: &str = PeerHealth::REMOVED;
    let certs = CertificateDer::pem_slice_iter(request.chain_pem.as_bytes());
    let chain: Vec<_> = certs.take(tls::CHAIN_CERTS_MAX + 1).flatten().collect();
    let claimed = tls::peer_identity(Some(&chain)).ok().flatten().ok_or(UNKNOWN)?;
    let (name, peer) =
        state.peers().iter().find(|(_, peer)| peer.mesh.trust.owns(&claimed.id)).ok_or(UNKNOWN)?;
    let server = TrustStore::of_peer(&peer.mesh.trust).and_then(|trust| trust.verify(&chain, now));
    let server = server.map_err(|error| {
        format!("it rejects this server's certificate: {}", tls::describe(&error))
    })?;
    let mesh = state.mesh.as_ref().ok_or(UNKNOWN)?;
    let (content, signature) = (
        content((&mesh.trust_domain, &mesh.datacenter), request),
        hex::decode(&request.signature).unwrap_or_default(),
    );
    let is_signed = chain
        .first()
        .is_some_and(|leaf| tls::is_signed_by(leaf, &content, (request.scheme, &signature)));
    if !is_signed || server.id.as_server().is_none() {
        return Err("the request is not signed by a server".to_owned());
    }
    if request.at.0.abs_diff(now.0) > SIGNED_WITHIN_MS {
        return Err(PeerHealth::CLOCKS_DIFFER.to_owned());
    }
    Ok((name.clone(), server.key))
}
