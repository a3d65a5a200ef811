//! TLS to external hosts. They are verified against CA certificates from a file, never against the
//! mesh's CA.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use mesh_core::resource::{ExternalHost, ExternalTls, Protocol};
use mesh_net::tls::SvidSource;
use mesh_sys::sync::Unpoisoned;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::{ResolvesClientCert, Resumption};
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Maximum size of a CA bundle file, in bytes.
const CA_BUNDLE_BYTES_MAX: u64 = 4 << 20;

/// How often a CA bundle file is reloaded.
const CA_BUNDLE_RELOAD_INTERVAL: Duration = Duration::from_secs(300);

/// The TLS client configs for external hosts, cached by CA file and reloaded periodically.
#[derive(Debug)]
pub(crate) struct ExternalTrust {
    /// The system CA bundle, used unless policy names another file.
    bundle: PathBuf,
    cache: Mutex<HashMap<TlsConfigKey, (Instant, Arc<ClientConfig>)>>,
}

/// A CA file and an ALPN protocol.
type TlsConfigKey = (PathBuf, Option<&'static [u8]>);

/// What an external host gets if it asks for a certificate.
pub(crate) enum ClientCertificate<'a> {
    Caller(Arc<SvidSource>),
    /// A chain and its key.
    Pem(&'a [u8]),
}

impl ClientCertificate<'_> {
    fn resolver(&self) -> io::Result<Arc<dyn ResolvesClientCert>> {
        let pem = match self {
            Self::Caller(source) => return Ok(Arc::clone(source) as _),
            Self::Pem(pem) => pem,
        };
        let chain = CertificateDer::pem_slice_iter(pem).flatten().collect();
        let key = (PrivateKeyDer::from_pem_slice(pem).ok())
            .and_then(|key| mesh_net::tls::client_certified_key(chain, key).ok());
        let problem = "the secret of tls.certificate must hold a chain and its key, in PEM";
        Ok(Arc::new(SingleCertAndKey::from(key.ok_or_else(|| io::Error::other(problem))?)))
    }
}

impl ExternalTrust {
    pub(crate) fn new(bundle: PathBuf) -> Arc<Self> {
        Arc::new(Self { bundle, cache: Mutex::default() })
    }

    /// Performs a TLS handshake with `host` on `stream`, for `protocol`.
    ///
    /// # Errors
    /// Fails if the certificate is not trusted or does not match the name, or if the host does not
    /// support the protocol.
    pub(crate) async fn handshake(
        &self, tls: &ExternalTls, host: &ExternalHost, protocol: Protocol,
        certificate: Option<&ClientCertificate<'_>>, stream: TcpStream,
    ) -> io::Result<Box<TlsStream<TcpStream>>> {
        let ca = tls.ca.as_deref().map_or(self.bundle.as_path(), Path::new);
        let alpn = alpn(protocol);
        let mut config = self.config(ca, alpn).await?;
        if let Some(certificate) = certificate {
            let config = Arc::make_mut(&mut config);
            config.client_auth_cert_resolver = certificate.resolver()?;
            // A resumed session would have the identity of whoever began it.
            config.resumption = Resumption::disabled();
        }
        let name = tls.name.as_deref().unwrap_or(host.name()).to_owned();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let stream = Box::new(TlsConnector::from(config).connect(name, stream).await?);
        // RFC 9113 §3.2. A server without ALPN would treat the preface as a malformed request.
        if alpn == Some(H2) && stream.get_ref().1.alpn_protocol() != Some(H2) {
            return Err(io::Error::other("it does not speak HTTP/2"));
        }
        Ok(stream)
    }

    async fn config(
        &self, ca: &Path, alpn: Option<&'static [u8]>,
    ) -> io::Result<Arc<ClientConfig>> {
        let key = (ca.to_owned(), alpn);
        let cached = {
            let cache = self.cache.lock().unpoisoned();
            cache.get(&key).cloned()
        };
        if let Some((_, config)) = cached.filter(|(at, _)| at.elapsed() < CA_BUNDLE_RELOAD_INTERVAL)
        {
            return Ok(config);
        }
        let ca_error = |error: &dyn std::fmt::Display| {
            io::Error::other(format!("CA certificates in {ca:?}: {error}"))
        };
        // Opening a FIFO would block a thread indefinitely.
        if !tokio::fs::metadata(ca).await.map_err(|error| ca_error(&error))?.is_file() {
            return Err(ca_error(&"it is not a regular file"));
        }
        let mut pem = Vec::new();
        let file = tokio::fs::File::open(ca).await.map_err(|error| ca_error(&error))?;
        file.take(CA_BUNDLE_BYTES_MAX)
            .read_to_end(&mut pem)
            .await
            .map_err(|error| ca_error(&error))?;
        let mut roots = RootCertStore::empty();
        // A system bundle may contain a few certificates that cannot be parsed.
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
        if roots.is_empty() {
            return Err(ca_error(&"no usable certificate found"));
        }
        let builder = ClientConfig::builder_with_provider(mesh_net::tls::provider());
        let builder =
            builder.with_safe_default_protocol_versions().map_err(|error| ca_error(&error))?;
        let mut config = builder.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = alpn.map(<[u8]>::to_vec).into_iter().collect();
        let config = Arc::new(config);
        let mut cache = self.cache.lock().unpoisoned();
        cache.insert(key, (Instant::now(), Arc::clone(&config)));
        Ok(config)
    }
}

const H2: &[u8] = b"h2";

/// Returns the ALPN protocol to offer (RFC 7301), so that both sides agree on it.
fn alpn(protocol: Protocol) -> Option<&'static [u8]> {
    match protocol {
        Protocol::Tcp => None,
        Protocol::Http => Some(b"http/1.1"),
        Protocol::Http2 | Protocol::Grpc => Some(H2),
    }
}
