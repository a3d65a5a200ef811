//! `[spiffe]`: how the mesh issues JWTs to its services.

use serde::{Deserialize, Serialize};

use super::{Origin, Site, SiteMode};
use crate::name::SiteName;
use crate::url::UrlParts;

/// `[spiffe]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SpiffePolicy {
    /// The URL under which verifiers find the public keys, and the `iss` of every token.
    pub issuer: String,
    /// The site that serves that URL.
    pub site: Option<SiteName>,
    /// How long a token lasts, in milliseconds.
    pub jwt_ttl_ms: u64,
    /// Where it is defined.
    pub origin: Origin,
}

impl SpiffePolicy {
    pub(crate) const TTL_MS: u64 = 3_600_000;
    pub(crate) const TTL_MS_MIN: u64 = 300_000;
    pub(crate) const TTL_MS_MAX: u64 = 86_400_000;

    /// Returns why the named site, if there is one, cannot serve the issuer's URL.
    pub fn site_fault<'a>(&self, mut sites: impl Iterator<Item = &'a Site>) -> Option<String> {
        let (name, url) = (self.site.as_ref()?, UrlParts::split(&self.issuer)?);
        let (host, _) = url.host_and_port().ok()?;
        let covers = |pattern: &String| {
            let parent = host.split_once('.').map(|(_, parent)| parent);
            *pattern == host || pattern.strip_prefix("*.").is_some_and(|rest| Some(rest) == parent)
        };
        match sites.find(|site| site.name == *name) {
            None => Some(format!("spiffe.site is {name}, but there is no [site.{name}]")),
            Some(site) if matches!(site.mode, SiteMode::Tcp(_) | SiteMode::Passthrough) => {
                Some(format!("spiffe.site is {name}, but site.{name} does not serve HTTP"))
            }
            Some(site) if !site.hosts.iter().any(covers) => {
                Some(format!("spiffe.site is {name}, but the hosts of site.{name} lack {host}"))
            }
            Some(_) => None,
        }
    }
}
