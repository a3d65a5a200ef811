//! The HTTP client for identity providers. It follows no redirects and uses no proxy.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

use http::StatusCode;
use mesh_net::files::{FileError, read_bounded};
use reqwest::{Client, RequestBuilder, Url};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde_json::Value;

pub(crate) const RESPONSE_BYTES_MAX: usize = 512 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const CA_BUNDLE_BYTES_MAX: u64 = 8 << 20;
const ERROR_CODE_BYTES_MAX: usize = 64;

/// Why a call to an identity provider failed.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The trusted CA certificates cannot be read.
    #[error("cannot read the CA certificates; check ca_bundle in agent.toml")]
    CaBundle(#[from] FileError),
    /// TLS cannot be configured.
    #[error("cannot configure TLS")]
    Tls(#[from] rustls::Error),
    /// No complete response arrived.
    #[error(transparent)]
    Request(#[from] reqwest::Error),
    /// The response is not a success.
    #[error("{url} responded with {status} (error code: {code})")]
    Status {
        /// The requested URL.
        url: String,
        /// The response status.
        status: StatusCode,
        /// The OAuth error code, such as `invalid_client`.
        code: String,
    },
    /// The response is too large or is not JSON.
    #[error("the response of {0} is not a JSON object of at most {RESPONSE_BYTES_MAX} bytes")]
    Body(String),
    /// An endpoint is absent or insecure.
    #[error("{0} is missing or is not an https URL")]
    Endpoint(&'static str),
    /// The discovery document belongs to another issuer.
    #[error("the provider calls itself {0:?}; the issuer's url must be exactly that")]
    IssuerMismatch(String),
    /// The JWK set is unusable.
    #[error("the JWK set has no RSA, P-256, P-384 or Ed25519 signature key")]
    NoKeys,
}

impl FetchError {
    /// Returns the message followed by its causes.
    pub(crate) fn with_causes(&self) -> String {
        let first: &dyn std::error::Error = self;
        let errors = std::iter::successors(Some(first), |error| (*error).source());
        errors.map(ToString::to_string).collect::<Vec<_>>().join(": ")
    }
}

/// Builds the client on first use.
pub(crate) struct LazyClient {
    ca_bundle: PathBuf,
    client: OnceLock<Client>,
}

impl LazyClient {
    pub(crate) fn new(ca_bundle: PathBuf) -> Self {
        Self { ca_bundle, client: OnceLock::new() }
    }

    pub(crate) fn get(&self) -> Result<Client, FetchError> {
        if let Some(client) = self.client.get() {
            return Ok(client.clone());
        }
        let pem = read_bounded(&self.ca_bundle, CA_BUNDLE_BYTES_MAX)?;
        let client = build_client(&pem)?;
        Ok(self.client.get_or_init(|| client).clone())
    }

    /// Like `get`, but plain HTTP works on a host without CA certificates.
    pub(crate) fn for_url(&self, url: &Url) -> Result<Client, FetchError> {
        if url.scheme() == "http" { build_client(&[]) } else { self.get() }
    }

    pub(crate) async fn get_json(&self, url: Url) -> Result<Value, FetchError> {
        send_for_json(self.for_url(&url)?.get(url)).await
    }
}

/// Sends `request` and returns the JSON object of a successful response.
pub(crate) async fn send_for_json(request: RequestBuilder) -> Result<Value, FetchError> {
    let mut response = request.header("accept", "application/json, */*;q=0.1").send().await?;
    let (url, status, mut body) = (response.url().to_string(), response.status(), Vec::new());
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(FetchError::Body(url));
        }
        body.extend_from_slice(&chunk);
    }
    // The parser's error is dropped because it may quote a token.
    let json: Value = serde_json::from_slice(&body).unwrap_or_default();
    if !status.is_success() {
        let code = sanitize_error_code(json["error"].as_str().unwrap_or("none"));
        return Err(FetchError::Status { url, status, code });
    }
    if json.is_object() { Ok(json) } else { Err(FetchError::Body(url)) }
}

/// Returns `code` if it looks like an OAuth error code, so that no other text is shown or logged.
pub(crate) fn sanitize_error_code(code: &str) -> String {
    let is_word = code.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_');
    if is_word && code.len() <= ERROR_CODE_BYTES_MAX { code } else { "unknown" }.to_owned()
}

/// Parses a URL whose traffic cannot be modified on the network: HTTPS, or HTTP on loopback.
pub(crate) fn parse_secure_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    let host = url.host_str()?.trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    (url.scheme() == "https" || (url.scheme() == "http" && is_loopback)).then_some(url)
}

fn build_client(roots_pem: &[u8]) -> Result<Client, FetchError> {
    let mut roots = RootCertStore::empty();
    // A system bundle may contain a few certificates that cannot be parsed.
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(roots_pem).flatten());
    let tls = ClientConfig::builder_with_provider(mesh_net::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let builder = Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(concat!("mesh/", env!("CARGO_PKG_VERSION")))
        // Calls are rare, and a code exchange cannot be retried if an idle connection has closed.
        .pool_max_idle_per_host(0)
        .timeout(REQUEST_TIMEOUT);
    Ok(builder.build()?)
}
