//! The certificate that answers a TLS-ALPN-01 challenge (RFC 8737 §3).

use aws_lc_rs::digest::{SHA256, digest};
use mesh_core::secret::PendingChallenge;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls_pki_types::PrivateKeyDer;
use tokio_rustls::rustls::crypto::aws_lc_rs::sign::any_ecdsa_type;
use tokio_rustls::rustls::sign::CertifiedKey;

/// Creates a self-signed certificate for `challenge`. This costs about as much as a handshake, and
/// a challenge is short-lived, so the result is not cached.
pub(super) fn certificate(
    challenge: &PendingChallenge,
) -> Result<CertifiedKey, Box<dyn std::error::Error>> {
    let hash = digest(&SHA256, challenge.key_authorization.as_bytes());
    let mut params = CertificateParams::new([challenge.host.clone()])?;
    params.custom_extensions.push(CustomExtension::new_acme_identifier(hash.as_ref()));
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let signer = any_ecdsa_type(&PrivateKeyDer::Pkcs8(key.serialized_der().into()))?;
    // `CertifiedKey::from_der` would reject the critical extension.
    Ok(CertifiedKey::new(vec![params.self_signed(&key)?.into()], signer))
}
