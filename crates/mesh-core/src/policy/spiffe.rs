//! `[spiffe]`: how the mesh issues JWTs to its services, and what it publishes for their verifiers.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Origin, Site, SiteMode};
use crate::name::SiteName;
use crate::url::UrlParts;

/// The public documents, by their paths below the issuer's URL.
const DISCOVERY: &str = ".well-known/openid-configuration";
const JWKS: &str = ".well-known/jwks.json";
const SPIFFE_BUNDLE: &str = ".well-known/spiffe-bundle.json";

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

/// All that is public about the issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct JwtIssuer {
    /// The `iss` of its tokens.
    pub url: String,
    /// The site that serves its documents.
    pub site: Option<SiteName>,
    /// How long a token lasts, in milliseconds.
    pub ttl_ms: u64,
    /// The modulus of each published key, by its ID.
    pub keys: BTreeMap<String, String>,
}

impl JwtIssuer {
    /// Returns the keys as a JWK set whose keys have this `usage`.
    pub fn key_set(&self, usage: &str) -> Value {
        let jwk = |(id, modulus)| json!({ "kty": "RSA", "use": usage, "alg": "RS256", "kid": id, "n": modulus, "e": "AQAB" });
        json!({ "keys": Vec::from_iter(self.keys.iter().map(jwk)) })
    }

    /// Returns the documents by their paths below the issuer's URL. The SPIFFE bundle also has the
    /// `roots` in DER, each with the members of its JWK.
    pub fn documents(&self, roots: &[(&[u8], Value)]) -> BTreeMap<String, Value> {
        let discovery = json!({
            "issuer": self.url,
            "jwks_uri": format!("{}/{JWKS}", self.url),
            "authorization_endpoint": "urn:mesh:none",
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["RS256"],
            "claims_supported": ["iss", "sub", "aud", "iat", "exp"],
        });
        let authorities = roots.iter().cloned().map(|(root, mut jwk)| {
            (jwk["use"], jwk["x5c"]) = ("x509-svid".into(), json!([STANDARD.encode(root)]));
            jwk
        });
        let mut bundle = self.key_set("jwt-svid");
        bundle["spiffe_refresh_hint"] = 300.into();
        if let Some(keys) = bundle["keys"].as_array_mut() {
            keys.extend(authorities);
        }
        let all = [(DISCOVERY, discovery), (JWKS, self.key_set("sig")), (SPIFFE_BUNDLE, bundle)];
        all.into_iter().map(|(path, document)| (path.to_owned(), document)).collect()
    }

    /// Returns the document that a request for `path` asks for, if it is one of `documents`.
    pub fn document_at<'a>(&self, path: &'a str) -> Option<&'a str> {
        let below = path.strip_prefix(UrlParts::split(&self.url)?.target)?.strip_prefix('/')?;
        [DISCOVERY, JWKS, SPIFFE_BUNDLE].contains(&below).then_some(below)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_are_below_the_path_of_the_issuer() {
        let url = "https://id.test/prod".to_owned();
        let issuer = JwtIssuer { url, site: None, ttl_ms: 0, keys: BTreeMap::new() };
        assert_eq!(issuer.document_at("/prod/.well-known/jwks.json"), Some(JWKS));
        for other in ["/.well-known/jwks.json", "/prod.well-known/jwks.json", "/prod/.well-known/"]
        {
            assert_eq!(issuer.document_at(other), None, "{other}");
        }
    }
}
