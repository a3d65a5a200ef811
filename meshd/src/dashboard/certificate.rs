//! Loads the operator's certificate for the `[ui]` listener, and reloads it when its files change.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_net::log_throttle::LogThrottle;
use mesh_net::tls::{describe, provider};
use mesh_net::{files, hash};
use rustls::ServerConfig;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use zeroize::Zeroizing;

use crate::http_limits::{H2, HTTP1};

const FILE_BYTES_MAX: u64 = 1 << 20;
const RELOAD_EVERY: Duration = Duration::from_secs(2);

/// The PEM files of a certificate chain and its key.
#[derive(Clone)]
pub(super) struct CertificateFiles {
    pub(super) chain: PathBuf,
    pub(super) key: PathBuf,
}

/// A certificate that is ready for handshakes.
pub(super) struct LoadedCertificate {
    pub(super) acceptor: TlsAcceptor,
    /// The SHA-256 of the chain's file.
    pub(super) digest: [u8; 32],
}

impl CertificateFiles {
    /// Reads both files. The error names the file and the cause.
    pub(super) async fn load(&self) -> Result<LoadedCertificate, String> {
        let files = self.clone();
        let loaded = tokio::task::spawn_blocking(move || files.load_blocking()).await;
        loaded.map_err(|error| describe(&error))?
    }

    /// Publishes the certificate whenever it differs from the one with `digest`. Files that are
    /// invalid, as they are between the two writes of a renewal, leave the current one in use.
    pub(super) async fn watch(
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
                    tracing::info!("reloaded the dashboard's certificate");
                }
                Err(error) => {
                    if failures.allow().is_some() {
                        tracing::warn!(%error, "the dashboard keeps its previous certificate");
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
        config.alpn_protocols = vec![H2.to_vec(), HTTP1.to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(config));
        Ok(LoadedCertificate { acceptor, digest: hash::sha256(&chain_pem) })
    }
}
