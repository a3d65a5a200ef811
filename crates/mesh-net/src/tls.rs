//! TLS 1.3 with SPIFFE identities. One function verifies both clients and servers.
//!
//! `profile` checks a leaf against the X.509-SVID rules. `verify` builds the chain, checks the
//! issuer's role and the deny list, and implements both of rustls' verifier traits. `TrustStore`
//! and `SvidSource` can be swapped while connections are open, and the next handshake uses the new
//! contents. Session resumption, tickets and early data are disabled, because a resumed session
//! skips the certificate checks.

mod config;
mod error;
mod files;
mod outside;
mod profile;
mod svid;
mod trust;
mod verify;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

pub use config::{
    ClientAuth, Expected, Resolver, SvidBySni, client_config, pinned_client_config, server_config,
};
pub(crate) use error::find_rustls_error;
pub use error::{TlsError, WrongPeer, describe};
pub use files::{CertificateFiles, LoadedCertificate};
pub use outside::{PublicRoots, certified_key, client_certified_key, system_ca_bundle};
pub use profile::{PeerIdentity, peer_identity};
use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, SupportedCipherSuite};
pub use svid::{Svid, SvidSource};
pub use trust::{TrustStore, roots_from_pem};
pub use verify::is_signed_by;

pub use crate::limits::tls::{CERT_BYTES_MAX, CHAIN_CERTS_MAX, ROOTS_MAX};

/// How long after expiry a node's certificate can still be used for renewal, in milliseconds: 90
/// days.
pub const OFFLINE_GRACE_MS: u64 = 90 * 24 * 3600 * 1000;

static GENERATION: AtomicU64 = AtomicU64::new(0);

/// Returns a number that has grown after every change of an `SvidSource` or a `TrustStore`. Read it
/// before the check whose result is to be kept.
pub fn generation() -> u64 {
    GENERATION.load(Ordering::Acquire)
}

fn advance_generation() {
    GENERATION.fetch_add(1, Ordering::Release);
}

/// Returns the mesh's crypto provider: aws-lc-rs, preferring hybrid post-quantum key exchange and
/// AES-128-GCM.
///
/// It is passed to every configuration, so no process-wide default is installed or needed.
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(ordered()));
    PROVIDER.clone()
}

/// Prefers AES-128-GCM, which is as strong as the signatures in use and cheaper than AES-256.
fn ordered() -> CryptoProvider {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    let is_not_preferred =
        |suite: &SupportedCipherSuite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider.cipher_suites.sort_by_key(is_not_preferred);
    provider
}

#[cfg(test)]
mod tests;
