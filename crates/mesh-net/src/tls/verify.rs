//! The certificate verification that implements both of rustls' verifier traits.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::catalog::KeyHash;
use mesh_core::identity::{CaRole, SpiffeId, Subject};
use mesh_core::time::UnixMillis;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use super::profile::{self, Leaf, PeerIdentity};
use super::trust::anchor;
use super::{CERT_BYTES_MAX, CHAIN_CERTS_MAX, Expected, OFFLINE_GRACE_MS, TlsError, TrustStore};
use crate::hash;

/// A peer's certificate chain, with the usage and time to verify it for.
struct PresentedChain<'a> {
    leaf: &'a CertificateDer<'a>,
    intermediates: &'a [CertificateDer<'a>],
    usage: KeyUsage,
    now: UnixTime,
    allow_expired: bool,
}

/// Verifies the peer against `store`: size limits, SPIFFE profile, trust domain, validity period,
/// chain to a root, the issuer's role, and the deny list.
fn verify(store: &TrustStore, presented: &PresentedChain<'_>) -> Result<PeerIdentity, TlsError> {
    let leaf = bounded_leaf(presented)?;
    let trusted = store.bundle_for(&leaf.id);
    if leaf.id.trust_domain != trusted.bundle.trust_domain {
        let expected = trusted.bundle.trust_domain.clone();
        return Err(TlsError::TrustDomain { id: leaf.id, expected });
    }
    let (at, expired) = verification_time(&leaf, presented, store.grace_ms())?;
    if let Some(by) = trusted.revoked_by(&leaf.id, &leaf.key, &leaf.serial) {
        return Err(TlsError::Revoked { id: leaf.id, by });
    }
    let deny = |issuer: &Issuer| trusted.key_or_serial(&issuer.key, &issuer.serial);
    let Err(error) = verify_chain(&leaf, presented, &trusted.anchors, at, &deny) else {
        return Ok(leaf.into_peer(expired, presented.intermediates));
    };
    // A host that was offline during a root rotation is recognized by its key, so its issuers may
    // be on the deny list by now. A node may only renew, and renewal compares its key with the one
    // it enrolled with. A server whose key is known is accepted as a server.
    let is_renewing_node = presented.allow_expired && leaf.role == CaRole::Node;
    let is_known_server = leaf.role == CaRole::Server && trusted.servers.contains(&leaf.key);
    let verify_retired = || verify_chain(&leaf, presented, &trusted.retired_anchors, at, &|_| None);
    if (is_renewing_node || is_known_server) && verify_retired().is_ok() {
        return Ok(leaf.into_peer(expired || is_renewing_node, presented.intermediates));
    }
    Err(error)
}

/// Verifies a chain outside of a handshake.
pub(super) fn chain(
    store: &TrustStore, certs: &[CertificateDer<'_>], now: UnixMillis,
) -> Result<PeerIdentity, TlsError> {
    let empty = || TlsError::Pem("no certificate found".to_owned());
    let (leaf, intermediates) = certs.split_first().ok_or_else(empty)?;
    let now = UnixTime::since_unix_epoch(Duration::from_millis(now.0));
    let usage = KeyUsage::server_auth();
    verify(store, &PresentedChain { leaf, intermediates, usage, now, allow_expired: false })
}

/// The signature schemes of `Svid::sign`.
pub(super) const PROOF_SCHEMES: [SignatureScheme; 4] = [
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ED25519,
    SignatureScheme::RSA_PSS_SHA256,
];

/// Returns whether `signature` is what [`Svid::sign`](super::Svid::sign) returns for `content`, with
/// the key of `leaf`. The certificate itself is not verified.
pub fn is_signed_by(
    leaf: &CertificateDer<'_>, content: &[u8], (scheme, signature): (u16, &[u8]),
) -> bool {
    let scheme = SignatureScheme::from(scheme);
    let mut mapping = super::provider().signature_verification_algorithms.mapping.iter();
    // As in TLS 1.3, a scheme stands for its first algorithm only.
    let algorithm = mapping.find(|(known, _)| *known == scheme).and_then(|(_, all)| all.first());
    let (Some(algorithm), Ok(leaf)) = (algorithm, EndEntityCert::try_from(leaf)) else {
        return false;
    };
    PROOF_SCHEMES.contains(&scheme) && leaf.verify_signature(*algorithm, content, signature).is_ok()
}

/// Verifies a server under the root whose SHA-256 is `pin`. The server must present that root,
/// because a joining host knows nothing else about the mesh yet.
fn verify_pinned(pin: [u8; 32], presented: &PresentedChain<'_>) -> Result<PeerIdentity, TlsError> {
    let root = presented.intermediates.iter().find(|cert| hash::equal(&hash::sha256(cert), &pin));
    let root = root.ok_or(TlsError::Pin { expected: KeyHash(pin) })?;
    let root = anchor(root).map_err(|error| TlsError::Root { index: 0, why: error.to_string() })?;
    verify_under_roots(&[root], presented)
}

/// Verifies a peer under `roots`, in any trust domain.
fn verify_under_roots(
    roots: &[TrustAnchor<'_>], presented: &PresentedChain<'_>,
) -> Result<PeerIdentity, TlsError> {
    let leaf = bounded_leaf(presented)?;
    let (at, expired) = verification_time(&leaf, presented, OFFLINE_GRACE_MS)?;
    verify_chain(&leaf, presented, roots, at, &|_| None)?;
    Ok(leaf.into_peer(expired, presented.intermediates))
}

fn bounded_leaf(presented: &PresentedChain<'_>) -> Result<Leaf, TlsError> {
    let found = presented.intermediates.len() + 1;
    if found > CHAIN_CERTS_MAX {
        return Err(TlsError::ChainLength { found });
    }
    if let Some(large) = presented.intermediates.iter().find(|cert| cert.len() > CERT_BYTES_MAX) {
        return Err(TlsError::CertLength { found: large.len() });
    }
    Leaf::parse(presented.leaf)
}

/// Returns the time at which to verify the chain, and whether the leaf is out of date.
///
/// So that a node can renew, its certificate is verified as of its last valid second if it expired
/// within `grace_ms`, and as of its first if a clock that was ahead has issued it.
fn verification_time(
    leaf: &Leaf, presented: &PresentedChain<'_>, grace_ms: u64,
) -> Result<(UnixTime, bool), TlsError> {
    let now = UnixMillis(presented.now.as_secs().saturating_mul(1000));
    let may_renew = presented.allow_expired && leaf.role == CaRole::Node;
    if now < leaf.not_before && may_renew {
        return Ok((UnixTime::since_unix_epoch(Duration::from_millis(leaf.not_before.0)), true));
    }
    if now < leaf.not_before {
        return Err(TlsError::NotYetValid {
            id: leaf.id.clone(),
            not_before: leaf.not_before,
            now,
        });
    }
    if now <= leaf.not_after {
        return Ok((presented.now, false));
    }
    if !may_renew || now.since(leaf.not_after) > grace_ms {
        return Err(TlsError::Expired { id: leaf.id.clone(), not_after: leaf.not_after, now });
    }
    let seconds = (leaf.not_after.0 / 1000).saturating_sub(1);
    Ok((UnixTime::since_unix_epoch(Duration::from_secs(seconds)), true))
}

/// A certificate above the leaf in the verified path.
struct Issuer {
    key: KeyHash,
    serial: String,
}

/// Builds a path to a trust anchor and checks it against the role rules and the deny list.
///
/// The issuer is taken from the path that was built, not from the second certificate presented,
/// because a peer may present several.
fn verify_chain(
    leaf: &Leaf, presented: &PresentedChain<'_>, anchors: &[TrustAnchor<'_>], at: UnixTime,
    deny: &dyn Fn(&Issuer) -> Option<String>,
) -> Result<(), TlsError> {
    let chain = |source| TlsError::Chain { id: leaf.id.clone(), source: Box::new(source) };
    let end_entity = EndEntityCert::try_from(presented.leaf).map_err(chain)?;
    let algorithms = super::provider().signature_verification_algorithms.all;
    let path = end_entity
        .verify_for_usage(
            algorithms,
            anchors,
            presented.intermediates,
            at,
            presented.usage,
            None,
            None,
        )
        .map_err(chain)?;
    verify_path(leaf, &path, deny)
}

fn verify_path(
    leaf: &Leaf, path: &VerifiedPath<'_>, deny: &dyn Fn(&Issuer) -> Option<String>,
) -> Result<(), TlsError> {
    let wrong_issuer =
        |found: String| TlsError::IssuerRole { id: leaf.id.clone(), found, expected: leaf.role };
    let expected = SpiffeId::ca(&leaf.id.trust_domain, leaf.role);
    let mut depth = 0;
    for cert in path.intermediate_certificates() {
        let der = cert.der();
        let cert = profile::parse(&der)?;
        let names = profile::uri_names(&cert)?;
        let issuer =
            Issuer { key: profile::key_of(&cert), serial: profile::serial_of(cert.raw_serial()) };
        if let Some(by) = deny(&issuer) {
            return Err(TlsError::Revoked { id: leaf.id.clone(), by: format!("issuer's {by}") });
        }
        if depth == 0 {
            let [name] = names[..] else {
                return Err(wrong_issuer(format!("a certificate with {} URI names", names.len())));
            };
            if name.parse().as_ref() != Ok(&expected) {
                return Err(wrong_issuer(name.to_owned()));
            }
        } else if let Some(name) = names.iter().find(|name| is_role(name)) {
            // A role intermediate must never issue sub-CAs, which could claim other roles.
            return Err(wrong_issuer(format!("itself issued under {name}")));
        }
        depth += 1;
    }
    if depth == 0 {
        return Err(wrong_issuer("the root itself".to_owned()));
    }
    Ok(())
}

fn is_role(name: &str) -> bool {
    name.parse().is_ok_and(|id: SpiffeId| matches!(id.subject, Subject::Ca(_)))
}

/// Verifies the servers and agents that this process connects to.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    pub(crate) trust: Arc<TrustStore>,
    pub(crate) expected: Expected,
    /// The parsed roots of `Expected::Roots`.
    pub(crate) anchors: Vec<TrustAnchor<'static>>,
    pub(crate) provider: Arc<CryptoProvider>,
}

impl ServerVerifier {
    fn check(&self, presented: &PresentedChain<'_>) -> Result<PeerIdentity, TlsError> {
        let peer = match &self.expected {
            Expected::Pin(pin) => verify_pinned(*pin, presented)?,
            Expected::Roots(_) => verify_under_roots(&self.anchors, presented)?,
            Expected::Id(_) | Expected::AnyServer => verify(&self.trust, presented)?,
        };
        let (is_expected, expected) = match &self.expected {
            Expected::Id(id) => (peer.id == *id, id.to_string()),
            Expected::AnyServer | Expected::Pin(_) | Expected::Roots(_) => {
                (peer.id.as_server().is_some(), "a control server".to_owned())
            }
        };
        if !is_expected {
            return Err(TlsError::Unexpected { found: peer.id, expected });
        }
        Ok(peer)
    }
}

impl ServerCertVerifier for ServerVerifier {
    /// Ignores the TLS server name, because peers are identified by their SPIFFE IDs.
    fn verify_server_cert(
        &self, end_entity: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>, _ocsp_response: &[u8], now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let presented = PresentedChain {
            leaf: end_entity,
            intermediates,
            usage: KeyUsage::server_auth(),
            now,
            allow_expired: false,
        };
        self.check(&presented).map_err(TlsError::into_rustls)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self, _message: &[u8], _cert: &CertificateDer<'_>, _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        signature(&self.provider, message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Verifies the clients that connect to this process.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) trust: Arc<TrustStore>,
    pub(crate) roles: &'static [CaRole],
    pub(crate) mandatory: bool,
    pub(crate) allow_expired: bool,
    pub(crate) provider: Arc<CryptoProvider>,
}

impl ClientVerifier {
    fn check(&self, presented: &PresentedChain<'_>) -> Result<PeerIdentity, TlsError> {
        let peer = verify(&self.trust, presented)?;
        if !peer.id.issuer_role().is_some_and(|role| self.roles.contains(&role)) {
            let expected: Vec<_> = self.roles.iter().map(|role| role.as_str()).collect();
            return Err(TlsError::Role { found: peer.id, expected: expected.join(", ") });
        }
        Ok(peer)
    }
}

impl ClientCertVerifier for ClientVerifier {
    /// Sends no hints, because they would have to be a fixed list and the roots change at runtime.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        self.mandatory
    }

    fn verify_client_cert(
        &self, end_entity: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>], now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let presented = PresentedChain {
            leaf: end_entity,
            intermediates,
            usage: KeyUsage::client_auth(),
            now,
            allow_expired: self.allow_expired,
        };
        self.check(&presented).map_err(TlsError::into_rustls)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self, _message: &[u8], _cert: &CertificateDer<'_>, _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(no_tls12())
    }

    fn verify_tls13_signature(
        &self, message: &[u8], cert: &CertificateDer<'_>, dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        signature(&self.provider, message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

fn signature(
    provider: &CryptoProvider, message: &[u8], cert: &CertificateDer<'_>,
    dss: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, rustls::Error> {
    let algorithms = &provider.signature_verification_algorithms;
    rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
}

fn no_tls12() -> rustls::Error {
    rustls::PeerIncompatible::Tls12NotOffered.into()
}
