//! `[site.NAME]` and `[acme.NAME]`: what a gateway serves to clients outside the mesh.

use serde::{Deserialize, Serialize};

use super::{Origin, Rate, Route};
use crate::intercept::Net;
use crate::name::{SecretName, ServiceName, SiteName};

/// `[site.NAME]`. It belongs to the policy of its gateway service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Site {
    /// The site's name, which is unique in the mesh.
    pub name: SiteName,
    /// The service whose gateway instances serve the site.
    pub gateway: ServiceName,
    /// Lowercase host names. `*.example.com` matches one label. Empty for a TCP site.
    pub hosts: Vec<String>,
    /// How clients connect.
    pub mode: SiteMode,
    /// The destination of whatever no route matches. Without it, that gets 404.
    pub to: Option<ServiceName>,
    /// The routes in order. A target without a service refers to `to`.
    pub routes: Vec<Route>,
    /// Whether responses are compressed for clients that accept it.
    pub compress: bool,
    /// The only client networks that are served. Empty means all.
    pub allow_clients: Vec<Net>,
    /// Client networks that are rejected, even if `allow_clients` has them.
    pub deny_clients: Vec<Net>,
    /// The limit on requests, or on TCP connections, per client address and gateway host.
    pub client_rate: Option<Rate>,
    /// OpenID Connect login.
    pub login: Option<SiteLogin>,
    /// Where it is defined.
    pub origin: Origin,
}

impl Site {
    /// Returns the services that `to`, its routes and its mirrors name, possibly with duplicates.
    pub fn destinations(&self) -> impl Iterator<Item = &ServiceName> {
        self.to.iter().chain(self.routes.iter().flat_map(Route::destinations))
    }
}

/// How clients connect to a site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum SiteMode {
    /// `tls = { acme = "NAME" }`: HTTPS with a certificate from `[acme.NAME]`.
    Acme(ServiceName),
    /// `tls = { secret = "NAME" }`: HTTPS with the PEM chain and key in that secret.
    Secret(SecretName),
    /// `tls = "passthrough"`: TLS that the application terminates, routed by SNI.
    Passthrough,
    /// `tls = false`: HTTP on the gateway's `http` listener.
    Plaintext,
    /// `port = N`: opaque TCP on the gateway's `tcp` listener with that port.
    Tcp(u16),
}

impl SiteMode {
    /// Returns whether the gateway parses the site's traffic as HTTP.
    pub fn is_http(&self) -> bool {
        match self {
            Self::Acme(_) | Self::Secret(_) | Self::Plaintext => true,
            Self::Passthrough | Self::Tcp(_) => false,
        }
    }
}

/// `[site.NAME.login]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SiteLogin {
    /// The name of an `[issuer.NAME]` table.
    pub issuer: ServiceName,
    /// The OAuth client ID.
    pub client: String,
    /// The client secret. `None` for a public client.
    pub secret: Option<SecretName>,
    /// The scopes to request, including `openid`.
    pub scopes: Vec<String>,
    /// The claims that the session keeps, besides `sub`.
    pub claims: Vec<String>,
    /// The lifetime of a session, in milliseconds.
    pub session_ms: u64,
    /// Path prefixes that need no login, matched by whole segments.
    pub public_paths: Vec<String>,
}

impl SiteLogin {
    /// The longest `session`: 30 days.
    pub const SESSION_MS_MAX: u64 = 30 * 24 * 3_600_000;
}

/// `[acme.NAME]`: an ACME server (RFC 8555).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AcmeProvider {
    /// Its name. It is not a service, but an operator's token must cover the name.
    pub name: ServiceName,
    /// The directory URL.
    pub directory: String,
    /// The account's contact address.
    pub email: Option<String>,
    /// The challenge to use. `None` chooses by the gateway's listeners.
    pub challenge: Option<AcmeChallenge>,
    /// Where it is defined.
    pub origin: Origin,
}

/// A way to prove control of a host name.
#[derive(Clone, Debug, PartialEq, Eq, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum AcmeChallenge {
    /// `http-01`.
    Http01,
    /// `tls-alpn-01` (RFC 8737).
    TlsAlpn01,
}
