//! The policy on end users: who vouches for them, and what rules require of them.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{FieldName, Origin, Source};
use crate::intercept::Net;
use crate::name::{KeySetName, ServiceName, SiteName, UserSourceName};
use crate::tomltext::{inline, string, strings};

/// Claims by name. A list has one value per member, numbers and booleans are text, and the members
/// of an object are named `outer.inner`.
pub type Claims = BTreeMap<String, Vec<String>>;

/// Returns whether policy may name a claim `name`. Some providers use URLs as names.
pub(super) fn is_claim_name(name: &str) -> bool {
    (1..=256).contains(&name.len()) && !name.contains(char::is_control) && name.trim() == name
}

/// `[issuer.NAME]`: an identity provider.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Issuer {
    /// Its name. It is not a service, but an operator's token must cover the name.
    pub name: ServiceName,
    /// The exact value of the `iss` claim, and the base of OpenID Connect discovery.
    pub url: String,
    /// The URL of its keys. `None` means that discovery provides it.
    pub jwks_url: Option<String>,
    /// The accepted asymmetric JWS algorithms, such as `RS256`. Never empty.
    pub algorithms: Vec<String>,
    /// Where it is defined.
    pub origin: Origin,
}

/// An entry of `[service.NAME.users]`: a kind of credential that the service accepts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum UserSource {
    /// `{ issuer, audience }`: a bearer token.
    Jwt(JwtSource),
    /// `{ site }`: a user who logged in at the gateway.
    Site(SiteName),
    /// `{ keys }`: an API key in `x-api-key`, or as a bearer token.
    Keys(KeySetName),
}

/// The bearer tokens that a service accepts from one issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JwtSource {
    /// The name of an `[issuer.NAME]` table.
    pub issuer: ServiceName,
    /// The required `aud` claim.
    pub audience: String,
}

/// A verified end user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndUser {
    /// The entries of `[service.NAME.users]` that accept the credential. Never empty.
    pub sources: Vec<UserSourceName>,
    /// The `sub` claim, or the name of the API key.
    pub subject: String,
    /// The claims, including `sub`.
    pub claims: Claims,
}

/// The callers of a rule that has `user`, `claims` or `client`. All conditions must hold.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConditionalSource {
    /// The calling services, none of which is conditional itself.
    pub from: Vec<Source>,
    /// The user must come from one of these. Empty means no condition.
    pub user: Vec<UserSourceName>,
    /// For each claim, the user must have one of the values.
    pub claims: Claims,
    /// The client address must be in one of these networks. Empty means no condition.
    pub client: Vec<Net>,
}

impl ConditionalSource {
    /// Returns whether there is a condition on the end user.
    pub fn needs_user(&self) -> bool {
        !self.user.is_empty() || !self.claims.is_empty()
    }

    /// Returns the TOML keys and values of the conditions that are set.
    pub(super) fn pairs(&self) -> impl Iterator<Item = (&'static str, String)> {
        let Self { user, claims, client, .. } = self;
        let values = claims.iter().map(|(name, values)| match values.as_slice() {
            [value] => (name, string(value)),
            values => (name, strings(values)),
        });
        let pairs = [
            (!user.is_empty()).then(|| ("user", strings(user))),
            (!claims.is_empty()).then(|| ("claims", inline(values))),
            (!client.is_empty()).then(|| ("client", strings(client))),
        ];
        pairs.into_iter().flatten()
    }
}

impl fmt::Display for ConditionalSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let callers: Vec<_> = self.from.iter().map(ToString::to_string).collect();
        let pairs: Vec<_> = self.pairs().map(|(key, value)| format!("{key} = {value}")).collect();
        write!(f, "{} ({})", callers.join(", "), pairs.join(", "))
    }
}

/// `[service.NAME.authorize]`: a service that may reject requests that the rules allow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExternalAuthz {
    /// The service to ask.
    pub service: ServiceName,
    /// How to ask it.
    pub by: AuthzProtocol,
    /// The path of the check request.
    pub path: String,
    /// The deadline of a check, in milliseconds.
    pub timeout_ms: u64,
    /// `on_error = "allow"`: whether a request passes if the check fails.
    pub fail_open: bool,
    /// The lowercase request headers to send. Empty means all.
    pub send_headers: Vec<String>,
    /// The headers to copy from an allowing response to the request.
    pub set_headers: Vec<FieldName>,
}

/// The protocol of an external authorization service.
#[derive(Clone, Debug, PartialEq, Eq, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum AuthzProtocol {
    /// Forward-auth: a 2xx response allows.
    Forward,
    /// Open Policy Agent's data API: only an explicit `true` allows.
    Opa,
}
