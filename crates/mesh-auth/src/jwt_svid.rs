//! Verifies the mesh's own JWT-SVIDs, and finds out which of its keys an issuer's URL shows.

use mesh_core::jwt_issuer::JwtIssuer;
use mesh_core::policy::IssuerOptions;
use mesh_core::time::UnixMillis;
use serde_json::{Map, Value};

use crate::error::AuthError;
use crate::jwks::KeySet;
use crate::jwt::Jwt;
use crate::machine::{MachineVerifier, describe};
use crate::provider::documents::{KeyOrigin, Location};

/// Returns the claims of `token`.
///
/// # Errors
/// Returns the reason, unless a key of `issuer` has signed it for `audience` and it is current.
pub fn verify_jwt_svid(
    token: &str, issuer: &JwtIssuer, audience: &str, now: UnixMillis,
) -> Result<Map<String, Value>, String> {
    let token = Jwt::parse(token.as_bytes()).map_err(|error| error.to_string())?;
    let keys = KeySet::default().update(&issuer.key_set("sig"), now).unwrap_or_default();
    let signer = keys.find_signer(&token, now).ok_or(AuthError::Signature);
    signer
        .and(token.check_time(&IssuerOptions::default(), now))
        .map_err(|error| error.to_string())?;
    match token.scope.audiences().iter().any(|own| own == audience) {
        true => Ok(token.payload),
        false => Err(format!("the token is not for the audience {audience:?}")),
    }
}

impl MachineVerifier {
    /// Returns the IDs of the keys that OpenID discovery finds at `issuer`.
    ///
    /// # Errors
    /// Returns a message with all causes.
    pub async fn published_key_ids(&self, issuer: &str) -> Result<Vec<String>, String> {
        let keys = KeyOrigin { issuer: issuer.to_owned(), jwks_url: None, jwks: None };
        let location = Location { keys, uses_discovery: true, names_other_issuer: false };
        let documents = location.fetch(&self.client).await.map_err(|error| describe(&error))?;
        let keys = documents.jwks["keys"].as_array().into_iter().flatten();
        Ok(keys.filter_map(|key| Some(key["kid"].as_str()?.to_owned())).collect())
    }
}
