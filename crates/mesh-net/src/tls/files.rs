//! Loads an operator's certificate for clients outside the mesh, and reloads it when its files change.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use zeroize::Zeroizing;

use super::{describe, provider};
use crate::log_throttle::LogThrottle;
use crate::{files, hash};

const FILE_BYTES_MAX: u64 = 1 << 20;
const RELOAD_EVERY: Duration = Duration::from_secs(2);

/// The PEM files of a certificate chain and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    chain: PathBuf,
    key: PathBuf,
    alpn: &'static [&'static [u8]],
}

/// A certificate that is ready for handshakes.
#[non_exhaustive]
pub struct LoadedCertificate {
    /// Performs them.
    pub acceptor: TlsAcceptor,
    /// The SHA-256 of the chain's file.
    pub digest: [u8; 32],
}

impl CertificateFiles {
    /// Describes the certificate of a server that offers the protocols `alpn`.
    pub fn new(chain: PathBuf, key: PathBuf, alpn: &'static [&'static [u8]]) -> Self {
        Self { chain, key, alpn }
    }

    /// Reads both files.
    ///
    /// # Errors
    /// Names the file and the cause.
    pub async fn load(&self) -> Result<LoadedCertificate, String> {
        let files = self.clone();
        let loaded = tokio::task::spawn_blocking(move || files.load_blocking()).await;
        loaded.map_err(|error| describe(&error))?
    }

    /// Publishes the certificate whenever it differs from the one with `digest`. Files that are
    /// invalid, as they are between the two writes of a renewal, leave the current one in use.
    pub async fn watch(
        &self, mut digest: [u8; 32], current: watch::Sender<TlsAcceptor>,
    ) -> Infallible {
        let failures = LogThrottle::per_minute(1);
        loop {
            tokio::time::sleep(RELOAD_EVERY).await;
            match self.load().await {
                Ok(loaded) if loaded.digest == digest => {}
                Ok(loaded) => {
                    digest = loaded.digest;
                    current.send_replace(loaded.acceptor);
                    tracing::info!(file = %self.chain.display(), "reloaded a certificate");
                }
                Err(error) => {
                    if failures.allow().is_some() {
                        tracing::warn!(%error, "keeping the previous certificate");
                    }
                }
            }
        }
    }

    fn load_blocking(&self) -> Result<LoadedCertificate, String> {
        let read = |path: &Path| {
            files::read_bounded(path, FILE_BYTES_MAX).map_err(|error| describe(&error))
        };
        let (chain_pem, key_pem) = (read(&self.chain)?, Zeroizing::new(read(&self.key)?));
        let (chain_path, key_path) = (self.chain.display(), self.key.display());
        let chain = CertificateDer::pem_slice_iter(&chain_pem).collect::<Result<Vec<_>, _>>();
        let chain = chain.ok().filter(|chain| !chain.is_empty());
        let chain = chain.ok_or_else(|| format!("{chain_path} is not a PEM certificate chain"))?;
        let key = PrivateKeyDer::from_pem_slice(&key_pem)
            .map_err(|_| format!("{key_path} is not an unencrypted PEM private key"))?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
            .map_err(|error| format!("{key_path} is not a usable key for {chain_path}: {error}"))?;
        config.alpn_protocols = self.alpn.iter().map(|name| name.to_vec()).collect();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        Ok(LoadedCertificate { acceptor, digest: hash::sha256(&chain_pem) })
    }
}
