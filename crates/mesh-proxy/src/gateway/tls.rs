//! The TLS configuration of public listeners: TLS 1.2 and 1.3 with resumption, and no early data.

use std::sync::Arc;

use mesh_core::secret::CertificateSummary;
use mesh_core::time::UnixMillis;
use mesh_net::tls::provider;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::crypto::aws_lc_rs::Ticketer;
use tokio_rustls::rustls::server::{
    NoServerSessionStorage, ResolvesServerCertUsingSni, ServerSessionMemoryCache,
};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{self, ServerConfig, version};

use super::client_certificate::Verifier;

/// The ALPN protocol of the TLS-ALPN-01 challenge (RFC 8737).
pub(super) const ACME_ALPN: &[u8] = b"acme-tls/1";

/// Maximum sessions stored for TLS 1.2 clients that resume without a ticket.
const SESSIONS_MAX: usize = 4_096;

/// The settings and resumption keys that all sites of a gateway share. rustls resumes a session
/// only under its original server name.
pub(super) struct TlsSettings(ServerConfig);

/// A certificate and the configuration that presents it.
pub(super) struct SiteCertificate {
    key: Arc<CertifiedKey>,
    pub(super) config: Arc<ServerConfig>,
    pub(super) summary: Option<CertificateSummary>,
}

/// Why a secret cannot serve as a certificate.
#[derive(Debug, thiserror::Error)]
pub(super) enum CertificateError {
    /// The parser's error is omitted, because it may quote the secret.
    #[error(
        "expected a PEM certificate chain and its private key; set both with `mesh service secret set`"
    )]
    Pem,
    #[error("{0}; check that the key belongs to the first certificate")]
    Key(#[from] rustls::Error),
}

impl TlsSettings {
    pub(super) fn new() -> Result<Self, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&version::TLS13, &version::TLS12])?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
        config.ignore_client_order = true;
        config.ticketer = Ticketer::new()?;
        config.session_storage = ServerSessionMemoryCache::new(SESSIONS_MAX);
        config.send_tls13_tickets = 1;
        Ok(Self(config))
    }

    /// Loads a certificate chain and its key.
    pub(super) fn load(&self, pem: &[u8]) -> Result<SiteCertificate, CertificateError> {
        let chain = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let chain = chain.ok().filter(|chain| !chain.is_empty()).ok_or(CertificateError::Pem)?;
        let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| CertificateError::Pem)?;
        let key = Arc::new(mesh_net::tls::certified_key(chain, key)?);
        let config = self.config(Arc::clone(&key), &[b"h2", b"http/1.1", b"http/1.0"]);
        Ok(SiteCertificate { key, config, summary: None })
    }

    /// Returns a configuration that presents `key` and offers the ALPN `protocols`.
    pub(super) fn config(&self, key: Arc<CertifiedKey>, protocols: &[&[u8]]) -> Arc<ServerConfig> {
        let mut config = self.0.clone();
        config.cert_resolver = Arc::new(SingleCertAndKey::from(key));
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Arc::new(config)
    }
}

impl SiteCertificate {
    pub(super) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.key.cert
    }

    pub(super) fn is_valid_for(&self, host: &str, now: UnixMillis) -> bool {
        self.summary.as_ref().is_some_and(|leaf| leaf.covers(host) && leaf.is_valid_at(now))
    }

    /// Returns a configuration that also asks for a client certificate. It resumes no sessions,
    /// which would skip the verification.
    pub(super) fn config_with_clients(
        &self, verifier: Verifier,
    ) -> Result<Arc<ServerConfig>, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&version::TLS13, &version::TLS12])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::clone(&self.config.cert_resolver));
        config.ignore_client_order = true;
        config.alpn_protocols.clone_from(&self.config.alpn_protocols);
        (config.session_storage, config.send_tls13_tickets) =
            (Arc::new(NoServerSessionStorage {}), 0);
        Ok(Arc::new(config))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    #[test]
    fn certificate_needs_its_own_key_in_either_order() {
        let [(chain, key), (_, other_key)] = [(); 2].map(|()| {
            let issued = rcgen::generate_simple_self_signed(["shop.test".to_owned()]).unwrap();
            (issued.cert.pem(), issued.signing_key.serialize_pem())
        });
        let tls = TlsSettings::new().unwrap();
        let loads = |parts: &[&str]| tls.load(parts.concat().as_bytes()).is_ok();
        assert!(loads(&[&chain, &key]) && loads(&[&key, &chain]));
        assert!(!loads(&[&chain]) && !loads(&[&key]) && !loads(&[&chain, &other_key]));
    }
}
