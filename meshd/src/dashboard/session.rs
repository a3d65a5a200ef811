//! Dashboard sessions.
//!
//! A session secret is its expiry time and API token, encrypted with AES-256-GCM. Nothing is stored
//! for it, so it works in every process that has the key. Only sign-outs are remembered, and only
//! by the process that received them.

use std::collections::BTreeSet;
use std::sync::Mutex;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::{hmac, rand};
use mesh_core::time::UnixMillis;
use mesh_net::token::Secret;
use mesh_sys::sync::Unpoisoned;
use zeroize::Zeroizing;

use crate::auth::tokens::NoRandomness;

pub(super) const SESSION_LIFETIME_MS: u64 = 12 * 3600 * 1000;
/// The number of sign-outs that are remembered one by one.
const SIGN_OUTS_MAX: usize = 65_536;
/// Separates the session key from other uses of the key that it is derived from.
const KEY_LABEL: &[u8] = b"mesh dashboard session key 1";

/// A session that a request has presented.
#[derive(Clone, Debug)]
pub(super) struct Session {
    /// The API token, or `None` for a session that a one-time link started.
    pub(super) token: Option<Secret>,
    id: SessionId,
}

/// A session's expiry time and nonce.
type SessionId = (UnixMillis, [u8; NONCE_LEN]);

/// Creates and verifies session secrets.
pub(super) struct Sessions {
    /// Returns the current key. Sessions end when it changes.
    key: Box<dyn Fn() -> LessSafeKey + Send + Sync>,
    sign_outs: Mutex<SignOuts>,
}

/// The sessions that were signed out. State kind: *ephemeral*.
#[derive(Default)]
struct SignOuts {
    ids: BTreeSet<SessionId>,
    /// Every session that expires by this time has ended. It rises when an ID is dropped from the
    /// full set, so that dropping one never revives a session.
    ended_until: UnixMillis,
}

impl Sessions {
    /// Derives the session key from `root_key`.
    pub(super) fn new(root_key: &[u8; 32]) -> Self {
        let root_key = Zeroizing::new(*root_key);
        Self::following(move || root_key.clone())
    }

    /// Derives the session key from what `root_key` returns at the time.
    #[expect(clippy::expect_used, reason = "an HMAC-SHA-256 tag has the length of an AES-256 key")]
    pub(super) fn following(
        root_key: impl Fn() -> Zeroizing<[u8; 32]> + Send + Sync + 'static,
    ) -> Self {
        let key = move || {
            let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &*root_key()), KEY_LABEL);
            LessSafeKey::new(
                UnboundKey::new(&AES_256_GCM, derived.as_ref()).expect("the key has 32 bytes"),
            )
        };
        Self { key: Box::new(key), sign_outs: Mutex::default() }
    }

    /// Returns the secret of a new session.
    pub(super) fn start(
        &self, token: Option<&Secret>, expires_at: UnixMillis,
    ) -> Result<String, NoRandomness> {
        let mut nonce = [0; NONCE_LEN];
        rand::fill(&mut nonce).map_err(|_| NoRandomness)?;
        let mut sealed = Zeroizing::new(expires_at.0.to_be_bytes().to_vec());
        sealed.extend_from_slice(token.map_or("", Secret::reveal).as_bytes());
        (self.key)()
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::empty(),
                &mut *sealed,
            )
            .map_err(|_| NoRandomness)?;
        Ok(format!("{}{}", hex::encode(nonce), hex::encode(sealed.as_slice())))
    }

    /// Returns the session of `secret`, if it is genuine and active.
    pub(super) fn open(&self, secret: &[u8], now: UnixMillis) -> Option<Session> {
        let mut bytes = Zeroizing::new(hex::decode(secret).ok()?);
        let (nonce, sealed) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = *nonce;
        let plain =
            (self.key)().open_in_place(Nonce::assume_unique_for_key(nonce), Aad::empty(), sealed);
        let (expires_at, token) = plain.ok()?.split_first_chunk::<8>()?;
        let token = str::from_utf8(token).ok()?;
        let session = Session {
            token: (!token.is_empty()).then(|| Secret::new(token.to_owned())),
            id: (UnixMillis(u64::from_be_bytes(*expires_at)), nonce),
        };
        self.is_active(&session, now).then_some(session)
    }

    /// Returns whether `session` has neither expired nor been signed out.
    pub(super) fn is_active(&self, session: &Session, now: UnixMillis) -> bool {
        let sign_outs = self.sign_outs.lock().unpoisoned();
        session.id.0 > now.max(sign_outs.ended_until) && !sign_outs.ids.contains(&session.id)
    }

    /// Signs `session` out.
    pub(super) fn end(&self, session: &Session) {
        let mut sign_outs = self.sign_outs.lock().unpoisoned();
        sign_outs.ids.insert(session.id);
        if sign_outs.ids.len() > SIGN_OUTS_MAX
            && let Some((expires_at, _)) = sign_outs.ids.pop_first()
        {
            sign_outs.ended_until = sign_outs.ended_until.max(expires_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: UnixMillis = UnixMillis(10);
    const EXPIRY: UnixMillis = UnixMillis(100);

    #[test]
    fn session_hides_its_token_and_opens_only_with_the_key_until_expiry() {
        let token = Secret::new("api-token".to_owned());
        let secret = Sessions::new(&[1; 32]).start(Some(&token), EXPIRY).unwrap();
        assert!(!secret.contains(&hex::encode("api-token")));
        let restarted = Sessions::new(&[1; 32]);
        assert_eq!(restarted.open(secret.as_bytes(), UnixMillis(99)).unwrap().token, Some(token));
        assert!(restarted.open(secret.as_bytes(), EXPIRY).is_none());
        assert!(Sessions::new(&[2; 32]).open(secret.as_bytes(), NOW).is_none());
        for length in 0..secret.len() {
            assert!(restarted.open(&secret.as_bytes()[..length], NOW).is_none(), "{length}");
        }
    }

    #[test]
    fn sign_out_ends_one_session_and_survives_a_full_table() {
        let sessions = Sessions::new(&[1; 32]);
        let [ended, other] = [(); 2].map(|()| sessions.start(None, EXPIRY).unwrap());
        sessions.end(&sessions.open(ended.as_bytes(), NOW).unwrap());
        assert!(sessions.open(ended.to_uppercase().as_bytes(), NOW).is_none());
        assert_eq!(sessions.open(other.as_bytes(), NOW).unwrap().token, None);
        for later in 1..=SIGN_OUTS_MAX as u64 {
            sessions.end(&Session { token: None, id: (EXPIRY.plus(later), [0; NONCE_LEN]) });
        }
        assert_eq!(sessions.sign_outs.lock().unwrap().ids.len(), SIGN_OUTS_MAX);
        assert!(sessions.open(ended.as_bytes(), NOW).is_none());
    }
}
