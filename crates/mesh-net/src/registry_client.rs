//! An HTTP client for other service registries, such as Consul and Kubernetes.
//!
//! It uses no proxy and follows no redirects, so a token reaches only the configured server. The
//! token file is read for every request, and certificates again after a failure, so both can rotate.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mesh_sys::sync::Unpoisoned;
pub use reqwest::Url;
use reqwest::{Client, RequestBuilder, StatusCode};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use serde::de::DeserializeOwned;

use crate::files::{FileError, read_bounded};

/// The maximum size of a response, or of one line of a streamed response.
pub const DOCUMENT_BYTES_MAX: usize = 64 << 20;
/// How long a server may be asked to hold a request open.
pub const WATCH_SECONDS: u64 = 30;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS + 15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const FILE_BYTES_MAX: u64 = 8 << 20;
const ERROR_CHARS_MAX: usize = 300;

/// Where a registry is, and how to authenticate to it.
#[derive(Clone, PartialEq, Eq)]
pub struct RegistryAccess {
    /// The base URL.
    pub url: Url,
    /// A file with a bearer token.
    pub token_file: Option<PathBuf>,
    /// A bearer token, used if there is no file.
    pub token: Option<String>,
    /// The CA certificates that verify an HTTPS server.
    pub ca: PathBuf,
    /// The files of a client certificate and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl RegistryAccess {
    /// Parses an HTTP or HTTPS URL without a user name or password.
    pub fn parse_url(text: &str) -> Option<Url> {
        let url = Url::parse(text).ok()?;
        let is_anonymous = url.username().is_empty() && url.password().is_none();
        (matches!(url.scheme(), "http" | "https") && is_anonymous).then_some(url)
    }

    /// Returns the scheme, host and port. The rest of the URL may hold a secret.
    fn server(&self) -> String {
        self.url.origin().ascii_serialization()
    }
}

impl std::fmt::Debug for RegistryAccess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RegistryAccess").field("server", &self.server()).finish_non_exhaustive()
    }
}

/// Why a request to a registry failed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// A credential cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// A file does not hold the expected credential.
    #[error("{} does not contain {}", .0.display(), .1)]
    Credential(PathBuf, &'static str),
    /// TLS cannot be configured.
    #[error("cannot configure TLS")]
    Tls(#[from] rustls::Error),
    /// No complete response arrived.
    #[error("no complete response from {0}")]
    Request(String, #[source] reqwest::Error),
    /// The response is not 200.
    #[error("the registry responded with {0}: {1}")]
    Status(StatusCode, String),
    /// The response is too large.
    #[error("the response is larger than {} MiB", DOCUMENT_BYTES_MAX >> 20)]
    TooLarge,
    /// The response is not the expected JSON.
    #[error("the response is not in the expected format")]
    Format(#[from] serde_json::Error),
    /// Consul has left out entries.
    #[error("Consul's ACLs hide some of the results: give the token read access to all of them")]
    Filtered,
}

/// A client for one registry.
#[derive(Debug)]
pub struct RegistryClient {
    access: RegistryAccess,
    socket: Option<PathBuf>,
    client: Mutex<Option<Client>>,
}

impl RegistryClient {
    /// Creates a client without reading any file.
    pub fn new(access: RegistryAccess) -> Self {
        Self { access, socket: None, client: Mutex::default() }
    }

    /// Creates a client of a server on a Unix socket, such as a container engine. Its requests have no
    /// time limit, because a stream of events lasts.
    pub fn on_socket(path: &Path) -> Option<Self> {
        let url = Url::parse("http://localhost").ok()?;
        let (token_file, token, identity) = (None, None, None);
        let access = RegistryAccess { url, token_file, token, ca: PathBuf::new(), identity };
        Some(Self { socket: Some(path.to_owned()), ..Self::new(access) })
    }

    /// Requests the base URL with further path `segments` and `query` parameters.
    ///
    /// # Errors
    /// Fails unless the server responds with 200 and complete results.
    pub async fn get(
        &self, segments: &[&str], query: &[(&str, &str)],
    ) -> Result<RegistryResponse, RegistryError> {
        self.send(segments, |client, url| client.get(url).query(query)).await
    }

    /// Posts `body` to the base URL with further path `segments`.
    ///
    /// # Errors
    /// Fails unless the server responds with 200 or 201.
    pub async fn post(
        &self, segments: &[&str], body: &serde_json::Value,
    ) -> Result<RegistryResponse, RegistryError> {
        let json =
            |client: Client, url| client.post(url).header("content-type", "application/json");
        self.send(segments, |client, url| json(client, url).body(body.to_string())).await
    }

    async fn send(
        &self, segments: &[&str], build: impl FnOnce(Client, Url) -> RequestBuilder,
    ) -> Result<RegistryResponse, RegistryError> {
        let mut url = self.access.url.clone();
        if !segments.is_empty()
            && let Ok(mut path) = url.path_segments_mut()
        {
            path.pop_if_empty().extend(segments);
        }
        let mut request = build(self.client()?, url).header("accept", "application/json");
        let token = self.token()?;
        if let Some(token) = &token {
            request = request.bearer_auth(token);
        }
        let sent = request.send().await;
        if !sent.as_ref().is_ok_and(|response| response.status() != StatusCode::UNAUTHORIZED) {
            *self.lock() = None;
        }
        let server =
            self.socket.as_ref().map_or(self.access.server(), |it| it.display().to_string());
        let inner = sent.map_err(|error| request_error(&server, error))?;
        RegistryResponse { server, inner, buffer: Vec::new() }.check(token.as_deref()).await
    }

    fn token(&self) -> Result<Option<String>, RegistryError> {
        let Some(path) = &self.access.token_file else { return Ok(self.access.token.clone()) };
        let bytes = read_bounded(path, FILE_BYTES_MAX)?;
        let token = bytes.trim_ascii();
        if token.is_empty() || !token.iter().all(u8::is_ascii_graphic) {
            return Err(RegistryError::Credential(path.clone(), "a token on one line"));
        }
        Ok(Some(String::from_utf8_lossy(token).into_owned()))
    }

    fn client(&self) -> Result<Client, RegistryError> {
        let mut cached = self.lock();
        if let Some(client) = &*cached {
            return Ok(client.clone());
        }
        let builder = Client::builder()
            .tls_backend_preconfigured(tls_config(&self.access)?)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("mesh/", env!("CARGO_PKG_VERSION")))
            .connect_timeout(CONNECT_TIMEOUT);
        let client = match &self.socket {
            Some(path) => builder.unix_socket(path.as_path()),
            None => builder.timeout(REQUEST_TIMEOUT),
        };
        let client = client.build().map_err(|error| request_error(&self.access.server(), error))?;
        Ok(cached.insert(client).clone())
    }

    fn lock(&self) -> MutexGuard<'_, Option<Client>> {
        self.client.lock().unpoisoned()
    }
}

/// A successful response whose body has not been read.
#[derive(Debug)]
pub struct RegistryResponse {
    server: String,
    inner: reqwest::Response,
    buffer: Vec<u8>,
}

impl RegistryResponse {
    /// Returns the value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.inner.headers().get(name)?.to_str().ok()
    }

    /// Decodes the whole body.
    ///
    /// # Errors
    /// Fails if the body is incomplete, too large or not a `T`.
    pub async fn json<T: DeserializeOwned>(mut self) -> Result<T, RegistryError> {
        while self.fill().await? {}
        Ok(serde_json::from_slice(&self.buffer)?)
    }

    /// Decodes the next complete line, or returns `None` at the end of the body.
    ///
    /// # Errors
    /// Fails if the connection breaks, or the line is too large or not a `T`.
    pub async fn json_line<T: DeserializeOwned>(&mut self) -> Result<Option<T>, RegistryError> {
        let mut searched = 0;
        loop {
            if let Some(end) = self.buffer.iter().skip(searched).position(|byte| *byte == b'\n') {
                let line = self.buffer.drain(..=searched + end);
                return Ok(Some(serde_json::from_slice(line.as_slice())?));
            }
            searched = self.buffer.len();
            if !self.fill().await? {
                return Ok(None);
            }
        }
    }

    /// Fails unless the status is 200 or 201. Viewers see errors, so none repeats `token`.
    async fn check(mut self, token: Option<&str>) -> Result<Self, RegistryError> {
        let status = self.inner.status();
        if !matches!(status, StatusCode::OK | StatusCode::CREATED) {
            self.fill().await?;
            // Kubernetes wraps its message in JSON.
            let json: serde_json::Value = serde_json::from_slice(&self.buffer).unwrap_or_default();
            let text = String::from_utf8_lossy(&self.buffer);
            let message = json["message"].as_str().unwrap_or(text.trim());
            let message =
                token.map_or_else(|| message.to_owned(), |token| message.replace(token, "(token)"));
            let message = message.chars().take(ERROR_CHARS_MAX).collect();
            return Err(RegistryError::Status(status, message));
        }
        if self.header("x-consul-results-filtered-by-acls") == Some("true") {
            return Err(RegistryError::Filtered);
        }
        Ok(self)
    }

    /// Appends the next chunk to the buffer, and returns whether there was one.
    async fn fill(&mut self) -> Result<bool, RegistryError> {
        let chunk = self.inner.chunk().await.map_err(|error| request_error(&self.server, error))?;
        let Some(chunk) = chunk else { return Ok(false) };
        if self.buffer.len() + chunk.len() > DOCUMENT_BYTES_MAX {
            return Err(RegistryError::TooLarge);
        }
        self.buffer.extend_from_slice(&chunk);
        Ok(true)
    }
}

fn request_error(server: &str, error: reqwest::Error) -> RegistryError {
    RegistryError::Request(server.to_owned(), error.without_url())
}

fn tls_config(access: &RegistryAccess) -> Result<ClientConfig, RegistryError> {
    let mut roots = RootCertStore::empty();
    if access.url.scheme() == "https" {
        roots.add_parsable_certificates(certificates(&access.ca)?);
    }
    let builder = ClientConfig::builder_with_provider(crate::tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let Some((certificate, key)) = &access.identity else {
        return Ok(builder.with_no_client_auth());
    };
    let key = PrivateKeyDer::from_pem_slice(&read_bounded(key, FILE_BYTES_MAX)?)
        .map_err(|_| RegistryError::Credential(key.clone(), "a private key in PEM format"))?;
    Ok(builder.with_client_auth_cert(certificates(certificate)?, key)?)
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, RegistryError> {
    let pem = read_bounded(path, FILE_BYTES_MAX)?;
    let all: Vec<_> = CertificateDer::pem_slice_iter(&pem).flatten().collect();
    if all.is_empty() {
        return Err(RegistryError::Credential(path.to_owned(), "a certificate in PEM format"));
    }
    Ok(all)
}
