//! The mesh as an issuer of JWT-SVIDs: its signing keys, their rotation, and its public documents.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::name::SiteName;
use crate::policy::SpiffePolicy;
use crate::time::UnixMillis;
use crate::trust::{CertDer, SealedKey};
use crate::url::UrlParts;

const DAY_MS: u64 = 86_400_000;
/// How long a key is published before it signs. Verifiers cache the keys.
pub const STAGED_FOR_MS: u64 = DAY_MS;
/// How long a key signs, if a site publishes the keys.
const SIGNS_FOR_MS: u64 = 90 * DAY_MS;
/// How long a key is published after it has signed: longer than any token lasts.
const RETIRED_FOR_MS: u64 = SpiffePolicy::TTL_MS_MAX + 3_600_000;

/// The public documents, by their paths below the issuer's URL.
const DISCOVERY: &str = ".well-known/openid-configuration";
const JWKS: &str = ".well-known/jwks.json";
const SPIFFE_BUNDLE: &str = ".well-known/spiffe-bundle.json";

/// Where a signing key is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum JwtKeyState {
    /// It is published, and does not sign yet.
    Staged,
    /// It signs.
    Active,
    /// It is published until its last tokens have expired.
    Retired,
}

/// A stored RSA key, whose public exponent is 65537.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct JwtKey {
    /// The modulus, in base64url.
    pub modulus: String,
    /// The private key in PKCS #8, sealed.
    pub sealed: SealedKey,
    /// Its state.
    pub state: JwtKeyState,
    /// When it entered that state.
    pub since: UnixMillis,
}

impl JwtKey {
    /// Returns the ID (RFC 7638) of the key with this big-endian `modulus`, and the key as staged.
    pub fn new(
        modulus: &[u8], seal: impl FnOnce(&str) -> Option<SealedKey>,
    ) -> Option<(String, Self)> {
        let modulus = URL_SAFE_NO_PAD.encode(modulus);
        let members = format!(r#"{{"e":"AQAB","kty":"RSA","n":"{modulus}"}}"#);
        let id = URL_SAFE_NO_PAD.encode(crate::hash::sha256(members.as_bytes()));
        let (sealed, state) = (seal(&id)?, JwtKeyState::Staged);
        Some((id, Self { modulus, sealed, state, since: UnixMillis::default() }))
    }
}

/// A change of the signing keys. Each names a key by its ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub enum JwtKeyChange {
    /// Publishes a key. The very first one also signs.
    Stage(String, Box<JwtKey>),
    /// Lets the staged key sign, and retires the one that did.
    Activate(String),
    /// Withdraws a retired key.
    Withdraw(String),
    /// Lets a new key sign, and withdraws all others.
    Replace(String, Box<JwtKey>),
}

/// What the leader is to do about the signing keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JwtKeyStep<'a> {
    /// Stage a new key.
    Generate,
    /// Activate this key.
    Activate(&'a str),
    /// Withdraw this key.
    Withdraw(&'a str),
}

/// Returns the step that is due for `keys`. A key signs only once it `is_published`, and new keys are
/// made unasked only if the mesh `publishes` them itself.
pub fn next_step<'a>(
    keys: &[(&'a str, &JwtKey)], publishes: bool, is_published: impl Fn(&str) -> bool,
    now: UnixMillis,
) -> Option<JwtKeyStep<'a>> {
    let is_rotating = keys.iter().any(|(_, key)| key.state == JwtKeyState::Staged);
    let step = keys.iter().find_map(|&(id, key)| match (key.state, now.since(key.since)) {
        (JwtKeyState::Staged, STAGED_FOR_MS..) if is_published(id) => {
            Some(JwtKeyStep::Activate(id))
        }
        (JwtKeyState::Active, SIGNS_FOR_MS..) if publishes && !is_rotating => {
            Some(JwtKeyStep::Generate)
        }
        (JwtKeyState::Retired, RETIRED_FOR_MS..) => Some(JwtKeyStep::Withdraw(id)),
        _ => None,
    });
    step.or(keys.is_empty().then_some(JwtKeyStep::Generate))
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
    /// `roots`, each with the members of its JWK.
    pub fn documents(&self, roots: &[(&CertDer, Value)]) -> BTreeMap<String, Value> {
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
            (jwk["use"], jwk["x5c"]) = ("x509-svid".into(), json!([STANDARD.encode(&root.0)]));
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
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use JwtKeyState::{Active, Retired, Staged};
    use JwtKeyStep::{Activate, Generate, Withdraw};

    use super::*;

    #[test]
    fn key_signs_a_day_after_it_is_published_and_outlasts_its_tokens() {
        let step = |states: &[(JwtKeyState, u64)], publishes, is_published: bool| {
            let now = UnixMillis(100 * DAY_MS);
            let keys = Vec::from_iter(states.iter().map(|&(state, hours)| {
                let (_, key) = JwtKey::new(&[1], |_| Some(SealedKey(Vec::new()))).unwrap();
                JwtKey { state, since: UnixMillis(now.0 - hours * 3_600_000), ..key }
            }));
            let keys = Vec::from_iter(["a", "b"].into_iter().zip(&keys));
            next_step(&keys, publishes, |_| is_published, now)
        };
        assert_eq!(step(&[], false, false), Some(Generate));
        assert_eq!(step(&[(Active, 89 * 24)], true, true), None);
        assert_eq!(step(&[(Active, 90 * 24)], true, true), Some(Generate));
        assert_eq!(step(&[(Active, 90 * 24)], false, true), None);
        assert_eq!(step(&[(Active, 99 * 24), (Staged, 23)], true, true), None);
        assert_eq!(step(&[(Active, 99 * 24), (Staged, 24)], true, true), Some(Activate("b")));
        assert_eq!(step(&[(Active, 99 * 24), (Staged, 99)], false, false), None);
        assert_eq!(step(&[(Retired, 24), (Active, 24)], true, true), None);
        assert_eq!(step(&[(Retired, 25), (Active, 25)], true, true), Some(Withdraw("a")));
    }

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
