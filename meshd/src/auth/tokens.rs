//! Creates tokens and verifies their secrets.
//!
//! The state stores only a token's id and the SHA-256 of its secret. The secret itself appears only
//! in the string given to the bearer. It has 32 random bytes, so no slow hash is needed.

use std::time::Duration;

use aws_lc_rs::rand;
use mesh_core::catalog::KeyHash;
use mesh_core::name::TokenId;
use mesh_core::state::MeshState;
use mesh_core::time::UnixMillis;
use mesh_core::trust::{CertDer, Token, TokenGrant};
use mesh_net::hash;
use mesh_net::token::{JoinToken, TokenKind};
use zeroize::Zeroizing;

/// The length of a token id.
const ID_LEN: usize = 12;
/// The alphabet of token ids. It omits look-alikes (`l` and `1`, `o` and `0`) and has 32
/// characters, so that five random bits select one without bias.
const ID_ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";

/// The system's random number generator failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot get random bytes from the system")]
pub struct NoRandomness;

/// A new token: the record to store and the credential for the bearer. The credential is zeroed on
/// drop, and its `Debug` output omits the secret.
#[derive(Clone, Debug)]
pub struct NewToken {
    /// The record to store in the replicated state.
    pub record: Token,
    /// The credential, shown to the bearer once with `JoinToken::to_text`.
    pub bearer: JoinToken,
}

/// Creates a token for `grant` that is valid from `made_at` for `ttl` and is pinned to the CA
/// `root`.
///
/// # Errors
/// `NoRandomness`.
pub fn create(
    grant: TokenGrant, (made_at, ttl): (UnixMillis, Duration), note: String, root: &CertDer,
) -> Result<NewToken, NoRandomness> {
    let mut secret = Zeroizing::new([0; 32]);
    rand::fill(&mut *secret).map_err(|_| NoRandomness)?;
    let kind = kind(&grant);
    let bearer = JoinToken { kind, id: random_id()?, secret: *secret, ca: hash::sha256(&root.0) };
    let id = bearer.id.clone();
    let expires_at = made_at.plus(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
    let secret = bearer.secret_hash();
    let record = Token { id, secret, grant, made_at, expires_at, used: None, note };
    Ok(NewToken { record, bearer })
}

/// Returns the stored hash for a secret given as 64 hex digits, or `None` if it is malformed.
pub fn secret_hash(secret_hex: &str) -> Option<KeyHash> {
    let mut secret = Zeroizing::new([0; 32]);
    hex::decode_to_slice(secret_hex, &mut *secret).ok()?;
    Some(hash::key_hash(&*secret))
}

/// Returns whether `presented` is the hash of the token's secret and the token has not expired at
/// `now`.
pub fn is_valid(token: &Token, presented: &KeyHash, now: UnixMillis) -> bool {
    // Evaluate both conditions, so that timing does not reveal which one failed.
    let same = hash::equal(&token.secret.0, &presented.0);
    same & (now < token.expires_at)
}

/// Returns whether `presented` is the hash of the secret of token `id`, even if that token is expired
/// or used.
pub fn is_secret_of(state: &MeshState, id: &TokenId, presented: &KeyHash) -> bool {
    state.tokens.get(id).is_some_and(|token| hash::equal(&token.secret.0, &presented.0))
}

/// Returns the token kind for `grant`.
fn kind(grant: &TokenGrant) -> TokenKind {
    match grant {
        TokenGrant::JoinNode { .. } => TokenKind::JoinNode,
        TokenGrant::JoinServer { .. } => TokenKind::JoinServer,
        TokenGrant::Api { .. } => TokenKind::Api,
    }
}

#[expect(clippy::expect_used, reason = "the alphabet holds letters and digits only")]
fn random_id() -> Result<TokenId, NoRandomness> {
    let mut bytes = [0; ID_LEN];
    rand::fill(&mut bytes).map_err(|_| NoRandomness)?;
    let id: String = bytes.iter().map(|b| char::from(ID_ALPHABET[usize::from(b & 31)])).collect();
    Ok(id.parse().expect("twelve letters and digits are a token id"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::catalog::NodePolicy;
    use mesh_core::trust::Role;

    use super::*;

    fn new(grant: TokenGrant) -> NewToken {
        let root = CertDer(vec![1, 2, 3]);
        let ttl = (UnixMillis(40), Duration::from_millis(60));
        create(grant, ttl, "for tests".to_owned(), &root).unwrap()
    }

    #[test]
    fn token_carries_kind_ca_pin_and_secret() {
        let cases = [
            (
                TokenGrant::JoinNode { node: None, policy: NodePolicy::default() },
                TokenKind::JoinNode,
            ),
            (TokenGrant::JoinServer { server: None }, TokenKind::JoinServer),
            (TokenGrant::Api { role: Role::Viewer }, TokenKind::Api),
        ];
        for (grant, kind) in cases {
            let token = new(grant.clone());
            let text: JoinToken = token.bearer.to_text().parse().unwrap();
            assert_eq!(text, token.bearer);
            assert_eq!((text.kind, &text.id), (kind, &token.record.id));
            assert_eq!(text.ca, hash::sha256(&[1, 2, 3]));
            assert_eq!(secret_hash(&text.secret_hex()), Some(token.record.secret));
            assert_eq!((token.record.grant, token.record.used), (grant, None));
        }
    }

    #[test]
    fn ids_are_twelve_unambiguous_characters_and_differ() {
        let ids: Vec<TokenId> = (0..200).map(|_| random_id().unwrap()).collect();
        for id in &ids {
            assert_eq!(id.as_str().len(), ID_LEN);
            assert!(id.as_str().bytes().all(|b| ID_ALPHABET.contains(&b)), "{id}");
        }
        let distinct: std::collections::BTreeSet<_> = ids.iter().collect();
        assert_eq!(distinct.len(), ids.len());
    }

    #[test]
    fn secrets_are_never_shown() {
        let token = new(TokenGrant::Api { role: Role::Admin });
        let secret = token.bearer.secret_hex();
        let presented = format!("{token:?} {:?}", token.record);
        assert!(!presented.contains(secret.as_str()), "{presented}");
        assert!(!serde_json::to_string(&token.record).unwrap().contains(secret.as_str()));
    }

    #[test]
    fn token_is_valid_only_with_secret_and_before_expiry() {
        let token = new(TokenGrant::Api { role: Role::Admin }).record;
        let right = token.secret;
        assert!(is_valid(&token, &right, UnixMillis(99)));
        assert!(!is_valid(&token, &right, UnixMillis(100)));
        assert!(!is_valid(&token, &KeyHash([0; 32]), UnixMillis(99)));
        for bad in ["", "00", &"0g".repeat(32), &"00".repeat(33)] {
            assert_eq!(secret_hash(bad), None, "{bad}");
        }
    }
}
