//! Makes the keys of JWT-SVIDs, and signs with them. Both block the thread.

use std::collections::BTreeSet;

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::{KeyPair, KeySize};
use aws_lc_rs::signature::{KeyPair as _, RSA_PKCS1_SHA256};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mesh_core::api::IssuedJwts;
use mesh_core::identity::SpiffeId;
use mesh_core::jwt_issuer::JwtKey;
use mesh_core::policy::SpiffePolicy;
use mesh_core::time::UnixMillis;
use serde_json::{Value, json};

use super::Kek;
use super::seal::{decrypt, encrypt};

/// Returns the authenticated name of a sealed key, which must never change.
pub(crate) fn aad(id: &str) -> String {
    format!("mesh sealed jwt key 1: {id}")
}

/// Returns a new key with its ID. It is RSA, because some verifiers accept only RS256.
pub(crate) fn generate(kek: &Kek) -> Option<(String, JwtKey)> {
    let pair = KeyPair::generate(KeySize::Rsa2048).ok()?;
    let (pkcs8, modulus) = (pair.as_der().ok()?, pair.public_key().modulus());
    JwtKey::new(modulus.big_endian_without_leading_zero(), |id| {
        encrypt(kek, &aad(id), pkcs8.as_ref())
    })
}

/// Signs one token for each set of `audiences`. Returns `None` if `kek` does not open the key.
/// With a `foreign_subject`, the claim `mesh_id` has the service's own ID.
pub(crate) fn sign(
    kek: &Kek, (id, key): (&str, &JwtKey), policy: &SpiffePolicy, subject: &SpiffeId,
    foreign_subject: Option<&str>, audiences: &[BTreeSet<String>], now: UnixMillis,
) -> Option<IssuedJwts> {
    let pair = KeyPair::from_pkcs8(&decrypt(kek, &aad(id), &key.sealed)?).ok()?;
    let (issued_at, expires_at) = (now.0 / 1000, now.plus(policy.jwt_ttl_ms).0 / 1000);
    let mut issued = IssuedJwts::default();
    (issued.issuer, issued.key_id) = (policy.issuer.clone(), id.to_owned());
    (issued.issued_at, issued.expires_at) =
        (UnixMillis(issued_at * 1000), UnixMillis(expires_at * 1000));
    let encode = |part: Value| URL_SAFE_NO_PAD.encode(part.to_string());
    for together in audiences {
        let header = json!({ "alg": "RS256", "typ": "JWT", "kid": id });
        let mut claims = json!({
            "iss": policy.issuer, "sub": subject.to_string(), "aud": together, "iat": issued_at, "exp": expires_at,
        });
        if let Some(foreign) = foreign_subject {
            claims["mesh_id"] = std::mem::replace(&mut claims["sub"], foreign.into());
        }
        let message = format!("{}.{}", encode(header), encode(claims));
        let mut signature = vec![0; pair.public_modulus_len()];
        pair.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), message.as_bytes(), &mut signature)
            .ok()?;
        let token = format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature));
        issued.tokens.extend(together.iter().map(|audience| (audience.clone(), token.clone())));
    }
    Some(issued)
}
