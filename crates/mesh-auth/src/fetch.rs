//! The HTTP client for identity providers. It follows no redirects by itself, and uses only the
//! proxy that it is given.

mod verifier;

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use http::StatusCode;
use mesh_net::files::{FileError, read_bounded};
use mesh_net::settings::Reader;
use mesh_sys::sync::Unpoisoned;
use reqwest::{Client, NoProxy, Proxy, RequestBuilder, Response, Url};
use serde_json::Value;

pub(crate) const RESPONSE_BYTES_MAX: usize = 512 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const CA_BUNDLE_BYTES_MAX: u64 = 8 << 20;
const ERROR_CODE_BYTES_MAX: usize = 64;
const REDIRECTS_MAX: usize = 3;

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
    #[error(
        "the provider calls itself {0:?}; the issuer's url must be exactly that, or accept_issuers must list the iss claims of its tokens"
    )]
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

/// An HTTP proxy for HTTPS requests to servers outside the mesh.
#[derive(Clone, PartialEq, Eq)]
pub struct OutboundProxy {
    url: Url,
    exceptions: String,
}

impl OutboundProxy {
    /// Reads the settings `outbound_proxy` and `outbound_proxy_except` of a daemon.
    pub fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let exceptions = reader.text("outbound_proxy_except");
        match (reader.text("outbound_proxy").map(str::parse::<Self>), exceptions) {
            (None, None) => None,
            (Some(Ok(proxy)), _) => Some(proxy.except(exceptions.unwrap_or_default())),
            (Some(Err(_)), _) => {
                let message =
                    "outbound_proxy is not a URL such as \"http://proxy.example.com:3128\"";
                reader.refuse("outbound_proxy", message.to_owned())
            }
            (None, Some(_)) => {
                let message = "outbound_proxy_except has no effect without outbound_proxy";
                reader.refuse("outbound_proxy_except", message.to_owned())
            }
        }
    }

    /// Reaches `hosts` directly. They are domains, addresses and networks, separated by commas.
    #[must_use]
    pub fn except(self, hosts: &str) -> Self {
        Self { exceptions: hosts.to_owned(), ..self }
    }
}

impl FromStr for OutboundProxy {
    type Err = FetchError;

    fn from_str(text: &str) -> Result<Self, FetchError> {
        let is_proxy = |url: &Url| matches!(url.scheme(), "http" | "https") && url.path() == "/";
        let url = Url::parse(text).ok().filter(is_proxy).ok_or(FetchError::Endpoint("proxy"))?;
        Ok(Self { url, exceptions: String::new() })
    }
}

/// Omits the password.
impl fmt::Debug for OutboundProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OutboundProxy").field(&self.url.origin().ascii_serialization()).finish()
    }
}

/// The time and size that tell the versions of a file apart.
type FileVersion = Option<(SystemTime, u64)>;

/// Builds the client on first use, and again whenever the CA bundle has changed.
pub(crate) struct LazyClient {
    ca_bundle: PathBuf,
    proxy: Option<OutboundProxy>,
    client: Mutex<Option<(FileVersion, Client)>>,
}

impl LazyClient {
    pub(crate) fn new(ca_bundle: PathBuf, proxy: Option<OutboundProxy>) -> Self {
        Self { ca_bundle, proxy, client: Mutex::default() }
    }

    pub(crate) fn get(&self) -> Result<Client, FetchError> {
        let file = std::fs::metadata(&self.ca_bundle).ok();
        let version = file.and_then(|file| Some((file.modified().ok()?, file.len())));
        let mut current = self.client.lock().unpoisoned();
        // The file is briefly missing while it is replaced.
        let is_current = |built_from: &FileVersion| version.is_none() || *built_from == version;
        if let Some((_, client)) = current.as_ref().filter(|(from, _)| is_current(from)) {
            return Ok(client.clone());
        }
        let pem = read_bounded(&self.ca_bundle, CA_BUNDLE_BYTES_MAX)?;
        Ok(current.insert((version, build_client(&pem, self.proxy.as_ref())?)).1.clone())
    }

    /// Like `get`, but plain HTTP works on a host without CA certificates.
    pub(crate) fn for_url(&self, url: &Url) -> Result<Client, FetchError> {
        if url.scheme() == "http" { build_client(&[], None) } else { self.get() }
    }

    /// Fetches a public document. It follows a few redirects, but none away from HTTPS.
    pub(crate) async fn get_json(&self, mut url: Url) -> Result<Value, FetchError> {
        let mut response = send(self.for_url(&url)?.get(url.clone())).await?;
        for _ in 0..REDIRECTS_MAX {
            let Some(next) = redirect_target(&url, &response) else { break };
            url = next;
            response = send(self.for_url(&url)?.get(url.clone())).await?;
        }
        parse_object(read_success(response).await?)
    }
}

fn redirect_target(from: &Url, response: &Response) -> Option<Url> {
    let location =
        response.headers().get("location").filter(|_| response.status().is_redirection());
    let to = parse_secure_url(from.join(location?.to_str().ok()?).ok()?.as_str())?;
    (to.scheme() == "https" || from.scheme() == "http").then_some(to)
}

/// Sends `request` and returns the JSON object of a successful response.
pub(crate) async fn send_for_json(request: RequestBuilder) -> Result<Value, FetchError> {
    parse_object(read_success(send(request).await?).await?)
}

/// Sends `request`, and ignores the body of a successful response.
pub(crate) async fn send_for_success(request: RequestBuilder) -> Result<(), FetchError> {
    read_success(send(request).await?).await.map(drop)
}

/// Like `send_for_json`, but the object may also be the payload of a signed JWT (OpenID Connect Core
/// §5.3.2). TLS has authenticated the sender, as it does for plain JSON.
pub(crate) async fn send_for_claims(request: RequestBuilder) -> Result<Value, FetchError> {
    let (url, body) = read_success(send(request).await?).await?;
    match jsonwebtoken::dangerous::insecure_decode::<Value>(body.trim_ascii()) {
        Ok(token) => Ok(token.claims),
        Err(_) => parse_object((url, body)),
    }
}

async fn send(request: RequestBuilder) -> Result<Response, FetchError> {
    Ok(request.header("accept", "application/json, */*;q=0.1").send().await?)
}

/// Returns the URL and the body of a successful response.
async fn read_success(mut response: Response) -> Result<(String, Vec<u8>), FetchError> {
    let (url, status, mut body) = (response.url().to_string(), response.status(), Vec::new());
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(FetchError::Body(url));
        }
        body.extend_from_slice(&chunk);
    }
    if !status.is_success() {
        let json: Value = serde_json::from_slice(&body).unwrap_or_default();
        let code = sanitize_error_code(json["error"].as_str().unwrap_or("none"));
        return Err(FetchError::Status { url, status, code });
    }
    Ok((url, body))
}

/// The parser's error is dropped because it may quote a token.
fn parse_object((url, body): (String, Vec<u8>)) -> Result<Value, FetchError> {
    serde_json::from_slice(&body).ok().filter(Value::is_object).ok_or(FetchError::Body(url))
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

fn build_client(roots_pem: &[u8], proxy: Option<&OutboundProxy>) -> Result<Client, FetchError> {
    let mut builder = Client::builder()
        .tls_backend_preconfigured(verifier::tls_config(roots_pem)?)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(concat!("mesh/", env!("CARGO_PKG_VERSION")))
        // Calls are rare, and a code exchange cannot be retried if an idle connection has closed.
        .pool_max_idle_per_host(0)
        .timeout(REQUEST_TIMEOUT);
    if let Some(OutboundProxy { url, exceptions }) = proxy {
        let direct = NoProxy::from_string(&format!("localhost,127.0.0.0/8,::1,{exceptions}"));
        builder = builder.proxy(Proxy::https(url.clone())?.no_proxy(direct));
    }
    Ok(builder.build()?)
}
