//! API types for the sites that gateways serve.

use serde::{Deserialize, Serialize};

use super::TrafficProblem;
use crate::name::{NodeName, ServiceName, SiteName};
use crate::policy::Origin;
use crate::secret::CertificateSummary;
use crate::time::UnixMillis;

/// An item of `GET /v1/sites`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteStatus {
    /// The site.
    pub name: SiteName,
    /// Its host names. Empty for a TCP site.
    pub hosts: Vec<String>,
    /// The port of a TCP site.
    pub port: Option<u16>,
    /// `acme`, `secret`, `passthrough`, `plaintext` or `tcp`.
    pub mode: String,
    /// The name of the ACME server or of the secret that provides the certificate.
    pub certificate_source: Option<String>,
    /// The gateway service.
    pub gateway: ServiceName,
    /// The nodes that run the gateway, except those that are gone.
    pub gateway_nodes: Vec<NodeName>,
    /// The services to which the site sends traffic, sorted.
    pub destinations: Vec<ServiceName>,
    /// The issuer at which users log in, if the site has a login.
    pub login_issuer: Option<ServiceName>,
    /// The current certificate.
    pub certificate: Option<CertificateSummary>,
    /// Why the last ACME order failed, until one succeeds.
    pub last_error: Option<String>,
    /// When a failed order is tried again.
    pub retry_at: Option<UnixMillis>,
    /// The site's entries in `GET /v1/problems`.
    pub problems: Vec<TrafficProblem>,
    /// What may break the site for some clients.
    pub warnings: Vec<String>,
    /// Where it is defined.
    pub origin: Origin,
}

/// `POST /v1/sites/{site}/revocations`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RevokeUserRequest {
    /// The user's `sub` claim.
    pub subject: String,
}
