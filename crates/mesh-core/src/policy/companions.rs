//! The further keys of routes, rules, sites, issuers, ACME servers and rollouts, whose own types are
//! released and cannot gain a field.
//!
//! In stored policy they are in the [`ServiceOptions`](super::ServiceOptions) that follow the
//! table's own object. A companion exists only while one of its keys is set, and each field is
//! omitted while it is unset, so that earlier releases never see either.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::keys::{Key, KeyTable, key};
use super::text::options::{flag, print_duration, show};
use super::text::{matches, provider, rollout, route_action, site, user};
use super::{BasicAuth, ClientAttribute, HeaderChanges, Mirror, RouteMatch, ValueMatch};
use crate::feature::Feature;
use crate::intercept::{Net, client_networks};
use crate::name::SecretName;
use crate::tomltext::{string, strings};

/// The companions of the routes that have one, by zero-based position.
pub type OptionsByRoute = BTreeMap<u32, RouteOptions>;

/// The further keys of a route of a service or a site.
///
/// If an older agent must deny one of them, the route responds with 503 there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RouteOptions {
    /// `rewrite.path`: a canonical path that replaces the whole path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rewrite_path: Option<String>,
    /// `redirect.path_prefix`: a canonical path that replaces the matched part of the path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redirect_prefix: Option<String>,
    /// `redirect.port`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redirect_port: Option<u16>,
    /// Whether `cors.methods` is `["*"]`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cors_any_method: bool,
    /// The mirrors after the route's first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<Mirror>,
    /// The largest request body, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_body_bytes: Option<u64>,
    /// The value of `X-Forwarded-Prefix`, on the route of a site.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forwarded_prefix: Option<String>,
    /// Whether `$1` to `$9` in the path of the rewrite or redirect are the groups of `path_regex`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uses_captures: bool,
    /// `rewrite.query`: the template of the new query.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rewrite_query: Option<String>,
    /// `redirect.query`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redirect_query: Option<String>,
    /// `rewrite.responses`: whether the rewrite is undone in redirects and cookies.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rewrites_responses: bool,
    /// `rewrite.redirects`: whether it is undone only in redirects to the rewritten host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub rewrites_redirects: bool,
    /// The route of a site skips the requests that match any of these.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unless: Vec<RouteMatch>,
    /// Replaces the site's key of this name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub buffer_requests: Option<bool>,
    /// Replaces the site's key of this name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub buffer_responses: Option<bool>,
    /// The only client networks that the route of a site serves. Empty means all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) allow_clients: Vec<Net>,
    /// Client networks that it rejects.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) deny_clients: Vec<Net>,
    #[cfg(test)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sample_restriction: Option<bool>,
    #[cfg(test)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sample_setting: Option<bool>,
}

impl KeyTable for RouteOptions {
    #[rustfmt::skip]
    const KEYS: &'static [Key<Self>] = &[
        key!("rewrite.path", rewrite_path, RouteExtensions, route_action::path, quoted, optional),
        key!("redirect.path_prefix", redirect_prefix, RouteExtensions, route_action::path, quoted, optional),
        key!("redirect.port", redirect_port, RouteExtensions, route_action::port, show, optional),
        key!("cors.methods", cors_any_method, RouteExtras, route_action::any_method, |_| strings(&["*"])),
        key!("mirror", mirrors, RouteExtras, route_action::further_mirrors, route_action::print_mirrors),
        key!("max_body_size", max_body_bytes, RouteExtensions, route_action::body_size, route_action::print_size, optional),
        key!("forwarded_prefix", forwarded_prefix, RouteExtensions, route_action::path, quoted, optional),
        // It depends on the route's match, so `route_action::keys_for_match` sets it.
        key!("rewrite.path", uses_captures, RouteTemplates, |_, _, _| None, |_| String::new()),
        key!("rewrite.query", rewrite_query, RouteTemplates, route_action::query, quoted, optional),
        key!("redirect.query", redirect_query, RouteTemplates, route_action::query, quoted, optional),
        key!("rewrite.responses", rewrites_responses, RouteTemplates, flag, show),
        key!("rewrite.redirects", rewrites_redirects, NginxDefaults, flag, show),
        key!("unless", unless, RouteTemplates, matches::unless, matches::print_unless),
        key!("buffer_requests", buffer_requests, Buffering, flag, show, optional),
        key!("buffer_responses", buffer_responses, Buffering, flag, show, optional),
        key!("allow_clients", allow_clients, RouteClients, client_networks, strings),
        key!("deny_clients", deny_clients, RouteClients, client_networks, strings),
        #[cfg(test)]
        key!("sample_restriction", sample_restriction, SampleRestriction, flag, show, optional),
        #[cfg(test)]
        key!("sample_setting", sample_setting, SampleSetting, flag, show, optional),
    ];
}

impl RouteOptions {
    /// Returns whether the route's `allow_clients` and `deny_clients` admit `client`.
    pub fn allows_client(&self, client: IpAddr) -> bool {
        let has_client = |all: &[Net]| all.iter().any(|network| network.contains(client));
        (self.allow_clients.is_empty() || has_client(&self.allow_clients))
            && !has_client(&self.deny_clients)
    }

    pub(crate) fn has_client_rules(&self) -> bool {
        !(self.allow_clients.is_empty() && self.deny_clients.is_empty())
    }
}

/// The further keys of a rollout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RolloutOptions {
    /// How long a new instance of the canary may be slow, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warmup_ms: Option<u64>,
    /// How long the rollout waits for the canary's first healthy instance, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_timeout_ms: Option<u64>,
}

impl KeyTable for RolloutOptions {
    #[rustfmt::skip]
    const KEYS: &'static [Key<Self>] = &[
        key!("warmup", warmup_ms, CanaryStarts, rollout::period, print_duration, optional),
        key!("start_timeout", start_timeout_ms, CanaryStarts, rollout::period, print_duration, optional),
    ];
}

impl RolloutOptions {
    /// Returns whether a canary instance is warming up, if a host has sent it `requests` and the first
    /// of them was `age_ms` ago. Caches fill by use, so a quiet instance gets more time.
    pub fn is_warming_up(self, age_ms: u64, requests: u64) -> bool {
        const WARMUP_MS_DEFAULT: u64 = 10_000;
        const FIRST_REQUESTS: u64 = 12;
        const FIRST_REQUESTS_MS_MAX: u64 = 600_000;
        age_ms < self.warmup_ms.unwrap_or(WARMUP_MS_DEFAULT)
            || requests < FIRST_REQUESTS && age_ms < FIRST_REQUESTS_MS_MAX
    }
}

/// The further keys of an allow or deny rule.
///
/// A key may narrow the requests that its rule matches, but never widen them. If an older agent must
/// deny one, it gets an allow rule not at all, and a deny rule without the key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RuleOptions {
    /// The claims that are matched by a pattern. The user must have a matching value of each.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub claims: BTreeMap<String, ValueMatch>,
    #[cfg(test)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sample_restriction: Option<bool>,
}

impl KeyTable for RuleOptions {
    const KEYS: &'static [Key<Self>] = &[
        key!("claims", claims, ClaimMatchers, user::claim_patterns, user::print_claim_patterns),
        #[cfg(test)]
        key!("sample_restriction", sample_restriction, SampleRestriction, flag, show, optional),
    ];
}

/// The further keys of a site.
///
/// If an older agent must deny one of them, it does not serve the site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct SiteOptions {
    /// The further keys of the site's routes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub routes: OptionsByRoute,
    /// Whether the site also gets the requests for host names that no site has.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_default: bool,
    /// Whether a site without TLS serves only what a trusted proxy received by HTTPS.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub require_https: bool,
    /// The largest request body on routes without a limit of their own, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_body_bytes: Option<u64>,
    /// Changes to all requests and responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub headers: Option<HeaderChanges>,
    /// HTML for the mesh's own errors, by status or by a class such as `5xx`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub error_pages: BTreeMap<String, String>,
    /// The certificates that clients must present.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_certificates: Option<ClientCertificates>,
    /// `login.renew_for`: how long after the login a session may last, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub renew_ms: Option<u64>,
    /// `login.cookie_domain`: the domain whose hosts share the site's sessions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cookie_domain: Option<String>,
    /// `login.parameters`: further parameters of the authorization request.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub login_parameters: BTreeMap<String, String>,
    /// `login.after_logout`: the URL that the browser ends up at after a logout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after_logout: Option<String>,
    /// `login.pass_preflights`: whether the application gets CORS preflight requests.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pass_preflights: bool,
    /// The passwords that clients need.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub basic_auth: Option<BasicAuth>,
    /// By lowercase name, the request headers that describe the client.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub client_headers: BTreeMap<String, ClientAttribute>,
    /// `basic_auth.public_clients`: the networks whose clients need no password.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) public_clients: Vec<Net>,
    /// `basic_auth.pass_password`: whether the application also gets `Authorization`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pass_password: bool,
    /// Whether the gateway reads a request's whole body before it forwards the request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub buffer_requests: bool,
    /// Whether it reads a response ahead of a slow client.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub buffer_responses: bool,
    #[cfg(test)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sample_restriction: Option<bool>,
}

impl KeyTable for SiteOptions {
    #[rustfmt::skip]
    const KEYS: &'static [Key<Self>] = &[
        key!("default", is_default, SiteSettings, flag, show),
        key!("require_https", require_https, SiteRestrictions, flag, show),
        key!("max_body_size", max_body_bytes, SiteRestrictions, route_action::body_size, route_action::print_size, optional),
        key!("headers", headers, SiteRestrictions, route_action::site_headers, route_action::print_headers, optional),
        key!("error_pages", error_pages, SiteSettings, site::error_pages, print_texts),
        key!("client_certificates", client_certificates, SiteRestrictions, site::client_certificates, site::print_client_certificates, optional),
        key!("basic_auth", basic_auth, BasicAuth, site::clients::basic_auth, site::clients::print_basic_auth, optional),
        key!("client_headers", client_headers, BasicAuth, site::clients::headers, site::clients::print_headers),
        key!("basic_auth.public_clients", public_clients, PublicClients, client_networks, strings),
        key!("basic_auth.pass_password", pass_password, NginxDefaults, flag, show),
        key!("buffer_requests", buffer_requests, Buffering, flag, show),
        key!("buffer_responses", buffer_responses, Buffering, flag, show),
        key!("login.renew_for", renew_ms, SiteSettings, site::login::renewal, print_duration, optional),
        key!("login.cookie_domain", cookie_domain, SiteRestrictions, site::login::cookie_domain, quoted, optional),
        key!("login.parameters", login_parameters, SiteRestrictions, site::login::parameters, print_texts),
        key!("login.after_logout", after_logout, SiteSettings, provider::url, quoted, optional),
        key!("login.pass_preflights", pass_preflights, SiteSettings, flag, show),
        #[cfg(test)]
        key!("sample_restriction", sample_restriction, SampleRestriction, flag, show, optional),
    ];
}

impl SiteOptions {
    /// Returns whether `client` needs no password of `basic_auth`.
    pub fn is_public_client(&self, client: IpAddr) -> bool {
        self.public_clients.iter().any(|network| network.contains(client))
    }

    pub(super) fn features(&self) -> impl Iterator<Item = Feature> {
        self.key_features().chain(self.routes.values().flat_map(RouteOptions::key_features))
    }
}

/// `client_certificates` of a site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ClientCertificates {
    /// The trusted CA certificates, in PEM.
    pub ca: String,
    /// Revocation lists of those CAs, in PEM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crl: Option<String>,
    /// Whether clients without a certificate are served too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub optional: bool,
}

/// The further keys of an issuer. An older agent accepts none of its users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct IssuerOptions {
    /// The values of the `iss` claim that are accepted besides `url`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub accept_issuers: Vec<String>,
    /// The claim that names the audience of a token without `aud`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audience_claim: Option<String>,
    /// Whether a token must name an audience. That is the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub require_audience: Option<bool>,
    /// The claim that names the user of a token without `sub`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject_claim: Option<String>,
    /// How far the issuer's clock may differ, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_skew_ms: Option<u64>,
    /// The JWK set, if it is not fetched.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwks: Option<String>,
    /// Replaces the `authorization_endpoint` of discovery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authorization_url: Option<String>,
    /// Replaces the `token_endpoint`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_url: Option<String>,
    /// Replaces the `userinfo_endpoint`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub userinfo_url: Option<String>,
    /// Replaces the `end_session_endpoint`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logout_url: Option<String>,
    /// Whether claims that an ID token lacks are requested. That is the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub userinfo: Option<bool>,
    /// Whether a logout sends `id_token_hint`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub logout_hint: bool,
    /// The name of the parameter that replaces `post_logout_redirect_uri`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub logout_parameter: Option<String>,
    /// Replaces the `revocation_endpoint`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revocation_url: Option<String>,
    /// `client_auth`: whether the client secret goes in the body instead of Basic authentication.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_in_body: Option<bool>,
}

impl KeyTable for IssuerOptions {
    #[rustfmt::skip]
    const KEYS: &'static [Key<Self>] = &[
        key!("accept_issuers", accept_issuers, ProviderSettings, provider::issuers, strings),
        key!("audience_claim", audience_claim, ProviderSettings, user::claim_name, quoted, optional),
        key!("require_audience", require_audience, ProviderSettings, flag, show, optional),
        key!("subject_claim", subject_claim, ProviderSettings, user::claim_name, quoted, optional),
        key!("clock_skew", clock_skew_ms, ProviderSettings, provider::clock_skew, print_duration, optional),
        key!("jwks", jwks, ProviderSettings, provider::jwks, quoted, optional),
        key!("authorization_url", authorization_url, ProviderSettings, provider::url, quoted, optional),
        key!("token_url", token_url, ProviderSettings, provider::url, quoted, optional),
        key!("userinfo_url", userinfo_url, ProviderSettings, provider::url, quoted, optional),
        key!("logout_url", logout_url, ProviderSettings, provider::url, quoted, optional),
        key!("userinfo", userinfo, ProviderSettings, flag, show, optional),
        key!("logout_hint", logout_hint, ProviderSettings, flag, show),
        key!("logout_parameter", logout_parameter, ProviderSettings, user::claim_name, quoted, optional),
        key!("revocation_url", revocation_url, ClientAuthentication, provider::url, quoted, optional),
        key!("client_auth", secret_in_body, ClientAuthentication, provider::client_auth, provider::print_client_auth, optional),
    ];
}

/// The further keys of an ACME server. An older agent places no orders there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct AcmeOptions {
    /// Whether `challenge` is `dns-01`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub uses_dns: bool,
    /// How long DNS records take to reach all name servers, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns_wait_ms: Option<u64>,
    /// `eab`: the external account binding (RFC 8555 §7.3.4).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub eab: Option<AccountBinding>,
}

impl KeyTable for AcmeOptions {
    #[rustfmt::skip]
    const KEYS: &'static [Key<Self>] = &[
        key!("challenge", uses_dns, ProviderSettings, provider::is_dns_challenge, |_| string(provider::DNS_01)),
        key!("dns_wait", dns_wait_ms, ProviderSettings, provider::dns_wait, print_duration, optional),
        key!("eab", eab, ProviderSettings, provider::binding, provider::print_binding, optional),
    ];
}

/// The credentials of an account that exists at the CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AccountBinding {
    /// The key identifier.
    pub key_id: String,
    /// The gateway's secret that holds the MAC key, in base64url.
    pub secret: SecretName,
}

pub(super) fn quoted(text: &impl AsRef<str>) -> String {
    string(text.as_ref())
}

pub(super) fn print_texts(texts: &BTreeMap<String, String>) -> String {
    crate::tomltext::inline(texts.iter().map(|(name, text)| (name, string(text))))
}

#[cfg(test)]
mod tests;
