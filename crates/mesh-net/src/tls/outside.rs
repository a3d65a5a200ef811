//! Certificates that other CAs have issued, for clients and servers outside the mesh.

use std::path::PathBuf;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, InconsistentKeys};
use x509_parser::certificate::X509Certificate;
use x509_parser::parse_x509_certificate;
use x509_parser::x509::X509Version;

use super::provider;

const SYSTEM_CA_BUNDLES: [&str; 2] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// Returns the file that `SSL_CERT_FILE` names, or else that of the system's CAs.
pub fn system_ca_bundle() -> PathBuf {
    let [debian, red_hat] = SYSTEM_CA_BUNDLES.map(PathBuf::from);
    let named = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    named.unwrap_or(if red_hat.exists() { red_hat } else { debian })
}

/// The roots that this machine trusts, which stand in for those of unknown clients.
#[derive(Debug, Default)]
pub struct PublicRoots(Vec<CertificateDer<'static>>);

impl PublicRoots {
    /// Reads [`system_ca_bundle`], and blocks the thread. Without that file there are no roots.
    pub fn load() -> Self {
        let all = CertificateDer::pem_file_iter(system_ca_bundle()).into_iter().flatten();
        all.map_while(Result::ok).collect()
    }

    /// Returns the roots that have the name of the issuer of `certificate`.
    pub fn issuers_of(&self, certificate: &X509Certificate<'_>) -> Vec<X509Certificate<'_>> {
        let all = self.0.iter().filter_map(|der| Some(parse_x509_certificate(der).ok()?.1));
        all.filter(|root| root.subject().as_raw() == certificate.issuer().as_raw()).collect()
    }

    /// Returns the issuer of the only certificate in `pem`, unless that is itself or one of these roots.
    pub fn missing_issuer(&self, pem: &[u8]) -> Option<String> {
        let chain = Vec::from_iter(CertificateDer::pem_slice_iter(pem).map_while(Result::ok));
        let [leaf] = &chain[..] else { return None };
        let (_, leaf) = parse_x509_certificate(leaf).ok()?;
        let is_missing = leaf.issuer() != leaf.subject() && self.issuers_of(&leaf).is_empty();
        is_missing.then(|| leaf.issuer().to_string())
    }
}

impl FromIterator<CertificateDer<'static>> for PublicRoots {
    fn from_iter<I: IntoIterator<Item = CertificateDer<'static>>>(roots: I) -> Self {
        Self(roots.into_iter().collect())
    }
}

/// Pairs `chain` with its `key`. Unlike `CertifiedKey::from_der`, it accepts critical extensions that
/// webpki does not know and other verifiers do, such as `certificatePolicies`.
///
/// # Errors
/// Fails if the key is not supported, or the first certificate is not X.509 v3 or has another key.
pub fn certified_key(
    chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, rustls::Error> {
    pair(chain, key, X509Version::V3)
}

/// Like [`certified_key`], for a client. It also accepts X.509 v1, which `openssl x509 -req` writes
/// before OpenSSL 3.2.
///
/// # Errors
/// Fails if the key is not supported, or the first certificate has another key.
pub fn client_certified_key(
    chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, rustls::Error> {
    pair(chain, key, X509Version::V1)
}

fn pair(
    chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>, oldest: X509Version,
) -> Result<CertifiedKey, rustls::Error> {
    let pair = CertifiedKey::new(chain, provider().key_provider.load_private_key(key)?);
    let is_match = {
        let leaf = parse_x509_certificate(pair.end_entity_cert()?).ok().map(|(_, leaf)| leaf);
        let leaf = leaf.filter(|leaf| leaf.version().0 >= oldest.0);
        let leaf = leaf.ok_or(CertificateError::BadEncoding)?;
        pair.key.public_key().is_none_or(|own| own.as_ref() == leaf.public_key().raw)
    };
    if is_match { Ok(pair) } else { Err(InconsistentKeys::KeyMismatch.into()) }
}
