//! The JWT in `mesh-user`, with which a gateway vouches for a logged-in user.

use aws_lc_rs::signature::Ed25519KeyPair;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use jsonwebtoken::DecodingKey;
use mesh_core::name::SiteName;
use mesh_core::peering::peer_login_prefix;
use mesh_core::policy::Claims;
use mesh_core::resource::ServiceEdge;
use mesh_core::time::UnixMillis;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::AuthError;
use crate::jwt::Jwt;

const LIFETIME_MS: u64 = 60_000;

/// How long a gateway reuses an assertion. The rest of its lifetime is left for clock differences
/// and for applications that forward it.
pub(crate) const REUSE_MS: u64 = 15_000;

/// A completed login. Both the session cookie and the assertion carry it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct LoginRecord {
    pub(crate) sub: String,
    pub(crate) session_start: UnixMillis,
    /// Streams last until this time, and so outlive the assertion that opened them.
    pub(crate) session_end: UnixMillis,
    pub(crate) claims: Claims,
}

impl LoginRecord {
    pub(crate) fn sign(&self, site: &SiteName, key: &Ed25519KeyPair, now: UnixMillis) -> String {
        let mut payload = json!(self);
        payload["iss"] = json!("mesh");
        payload["aud"] = json!(site);
        payload["exp"] = json!(now.plus(LIFETIME_MS).0 / 1000);
        let header = BASE64.encode(r#"{"alg":"EdDSA","typ":"JWT"}"#);
        let message = format!("{header}.{}", BASE64.encode(payload.to_string()));
        format!("{message}.{}", BASE64.encode(key.sign(message.as_bytes())))
    }

    /// Returns the login in `token` if `public_key` signed it.
    pub(crate) fn verify(token: &Jwt<'_>, public_key: &str) -> Result<Self, AuthError> {
        if !DecodingKey::from_ed_components(public_key).is_ok_and(|key| token.is_signed_by(&key)) {
            return Err(AuthError::Signature);
        }
        Self::deserialize(&token.payload).map_err(|_| AuthError::Malformed)
    }
}

/// Returns the keys that verify the assertions of `site`: this mesh's, then those of trusted peers.
pub(crate) fn assertion_keys<'a>(
    edge: &'a ServiceEdge, site: &SiteName,
) -> impl Iterator<Item = &'a String> + use<'a> {
    let prefix = peer_login_prefix(site);
    let of_peers =
        edge.assertion_keys.iter().filter(move |(name, _)| name.as_str().starts_with(&prefix));
    edge.assertion_keys.get(site).into_iter().chain(of_peers.map(|(_, key)| key))
}

/// Returns whether an operator revoked the session that `subject` began at `start`.
pub(crate) fn is_revoked(
    edge: &ServiceEdge, site: &SiteName, subject: &str, start: UnixMillis,
) -> bool {
    edge.revoked_users
        .get(site)
        .and_then(|users| users.get(subject))
        .is_some_and(|up_to| start <= *up_to)
}
