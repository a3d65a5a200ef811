//! The mesh as an issuer of JWT-SVIDs: its signing keys, their rotation, and its public documents.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::policy::SpiffePolicy;
pub use crate::policy::spiffe::JwtIssuer;
use crate::time::UnixMillis;
use crate::trust::SealedKey;

const DAY_MS: u64 = 86_400_000;
/// How long a key is published before it signs. Verifiers cache the keys.
pub const STAGED_FOR_MS: u64 = DAY_MS;
/// How long a key signs, if a site publishes the keys.
const SIGNS_FOR_MS: u64 = 90 * DAY_MS;
/// How long a key is published after it has signed: longer than any token lasts.
const RETIRED_FOR_MS: u64 = SpiffePolicy::TTL_MS_MAX + 3_600_000;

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
#[non_exhaustive]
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
}
