//! TLS with hosts outside of the mesh: verified against CA certificates of a file, never the mesh's.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use mesh_core::resource::{OutsideHost, OutsideTls, Protocol};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Bytes of a file of CA certificates.
const AUTHORITIES_BYTES_MAX: u64 = 4 << 20;

/// How often such a file is read anew.
const AUTHORITIES_EVERY: Duration = Duration::from_secs(300);

/// Whom outside to believe, by the files that say so; read anew now and then.
#[derive(Debug)]
pub(crate) struct Authorities {
    /// The system's, for hosts of which policy names no other.
    bundle: PathBuf,
    read: Mutex<HashMap<Key, (Instant, Arc<ClientConfig>)>>,
}

/// A file, and what is spoken with those whom it vouches for.
type Key = (PathBuf, Option<&'static [u8]>);

impl Authorities {
    pub(crate) fn new(bundle: PathBuf) -> Arc<Self> {
        Arc::new(Self { bundle, read: Mutex::default() })
    }

    /// Makes `stream` a connection by TLS with `host`, on which `protocol` is spoken.
    ///
    /// # Errors
    /// Its certificate is not of that name, or of nobody who is believed; or it speaks no such
    /// protocol.
    pub(super) async fn shake(
        &self, tls: &OutsideTls, host: &OutsideHost, protocol: Protocol, stream: TcpStream,
    ) -> io::Result<Box<TlsStream<TcpStream>>> {
        let ca = tls.ca.as_deref().map_or(self.bundle.as_path(), Path::new);
        let alpn = alpn(protocol);
        let config = self.config(ca, alpn).await?;
        let name = tls.name.as_deref().unwrap_or(host.name()).to_owned();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let stream = Box::new(TlsConnector::from(config).connect(name, stream).await?);
        // RFC 9113 §3.2; one without ALPN would take the preface for a malformed request
        if alpn == Some(H2) && stream.get_ref().1.alpn_protocol() != Some(H2) {
            return Err(io::Error::other("it does not speak HTTP/2"));
        }
        Ok(stream)
    }

    async fn config(
        &self, ca: &Path, alpn: Option<&'static [u8]>,
    ) -> io::Result<Arc<ClientConfig>> {
        let key = (ca.to_owned(), alpn);
        let known = {
            let read = self.read.lock().unwrap_or_else(PoisonError::into_inner);
            read.get(&key).cloned()
        };
        if let Some((_, config)) = known.filter(|(at, _)| at.elapsed() < AUTHORITIES_EVERY) {
            return Ok(config);
        }
        let wrong = |why: &dyn std::fmt::Display| {
            io::Error::other(format!("CA certificates in {}: {why}", ca.display()))
        };
        let mut pem = Vec::new();
        let file = tokio::fs::File::open(ca).await.map_err(|why| wrong(&why))?;
        file.take(AUTHORITIES_BYTES_MAX).read_to_end(&mut pem).await.map_err(|why| wrong(&why))?;
        let mut roots = RootCertStore::empty();
        // a bundle of the system may hold one or two that are not understood
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
        if roots.is_empty() {
            return Err(wrong(&"none is there"));
        }
        let builder = ClientConfig::builder_with_provider(mesh_net::tls::provider());
        let builder = builder.with_safe_default_protocol_versions().map_err(|why| wrong(&why))?;
        let mut config = builder.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = alpn.map(<[u8]>::to_vec).into_iter().collect();
        let config = Arc::new(config);
        let mut read = self.read.lock().unwrap_or_else(PoisonError::into_inner);
        read.insert(key, (Instant::now(), Arc::clone(&config)));
        Ok(config)
    }
}

const H2: &[u8] = b"h2";

/// What is asked for (RFC 7301), so that both sides mean the same.
fn alpn(protocol: Protocol) -> Option<&'static [u8]> {
    match protocol {
        Protocol::Tcp => None,
        Protocol::Http => Some(b"http/1.1"),
        Protocol::Http2 | Protocol::Grpc => Some(H2),
    }
}
