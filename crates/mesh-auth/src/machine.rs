//! Verifies the JWTs with which hosts join a group, and keeps the keys of the servers' providers.
//!
//! Joins and sign-ins are rare, so keys are fetched on demand. Callers are anonymous, so an issuer has one fetch
//! at a time, and a pause of `FETCH_INTERVAL` after each.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::group::JwtJoinRule;
use mesh_core::policy::IssuerOptions;
use mesh_core::time::UnixMillis;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::claims::flatten;
use crate::discovery::Endpoints;
use crate::error::AuthError;
use crate::fetch::{FetchError, LazyClient, OutboundProxy, parse_secure_url};
use crate::jwks::KeySet;
use crate::jwt::Jwt;
use crate::provider::REFRESH_INTERVAL;
use crate::provider::documents::{KeyOrigin, Location};

const FETCH_INTERVAL: Duration = Duration::from_secs(10);
const ISSUERS_MAX: usize = 1024;

/// Verifies the JWTs of hosts, and caches their issuers' keys. State kind: *derived*.
pub struct MachineVerifier {
    pub(crate) client: LazyClient,
    issuers: Mutex<BTreeMap<Location, Arc<Mutex<CachedKeys>>>>,
}

/// Why a host's JWT was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// The JWT is malformed, expired or forged.
    #[error(transparent)]
    Invalid(#[from] AuthError),
    /// The JWT does not match the group's rule.
    #[error("{0}")]
    Mismatch(String),
    /// There are no keys to verify it with.
    #[error("the issuer's keys cannot be fetched; the server's log shows why")]
    KeysUnavailable,
}

/// What is known about one provider.
#[derive(Clone, Default)]
pub(crate) struct CachedKeys {
    pub(crate) keys: KeySet,
    pub(crate) endpoints: Option<Endpoints>,
    /// Why the last fetch failed.
    pub(crate) error: Option<String>,
    attempted_at: Option<Instant>,
}

impl Default for MachineVerifier {
    /// Trusts the CAs in `SSL_CERT_FILE`, or else those of the system.
    fn default() -> Self {
        Self::new(None, None)
    }
}

impl MachineVerifier {
    /// Creates a verifier that trusts the CAs in `ca_bundle`, or else the default ones.
    pub fn new(ca_bundle: Option<PathBuf>, proxy: Option<OutboundProxy>) -> Self {
        let bundle = ca_bundle.unwrap_or_else(mesh_net::tls::system_ca_bundle);
        Self { client: LazyClient::new(bundle, proxy), issuers: Mutex::default() }
    }

    /// Checks that `rule` has usable keys, by fetching them if they are not inline.
    ///
    /// # Errors
    /// Returns a message with all causes.
    pub async fn check_keys(&self, rule: &JwtJoinRule, now: UnixMillis) -> Result<(), String> {
        let url = rule.jwks_url.as_ref().unwrap_or(&rule.issuer);
        match &rule.jwks {
            Some(text) => {
                inline_keys(text, now).map(drop).ok_or_else(|| describe(&FetchError::NoKeys))
            }
            None if parse_secure_url(url).is_none() => Err(format!("{url:?} is not an https URL")),
            None => self.refresh(&location(rule), now).await.error.map_or(Ok(()), Err),
        }
    }

    /// Returns the ID of the machine that `token` was issued to.
    ///
    /// # Errors
    /// Returns `MachineError` unless the token is genuine, current and matches `rule`.
    pub async fn verify(
        &self, rule: &JwtJoinRule, token: &str, now: UnixMillis,
    ) -> Result<String, MachineError> {
        let token = Jwt::parse(token.as_bytes())?;
        let standard = IssuerOptions::default();
        token.subject(&standard).and(token.check_time(&standard, now))?;
        let wrong = |claim| MachineError::Mismatch(format!("its {claim} is not the group's"));
        if token.payload.get("iss").is_none_or(|issuer| *issuer != rule.issuer) {
            return Err(wrong("issuer"));
        }
        if !token.scope.audiences().contains(&rule.audience) {
            return Err(wrong("audience"));
        }
        let keys = match &rule.jwks {
            Some(text) => inline_keys(text, now).unwrap_or_default(),
            None => self.current(&location(rule), Some(&token), now).await.keys,
        };
        if !keys.is_usable(now) {
            return Err(MachineError::KeysUnavailable);
        }
        keys.find_signer(&token, now).ok_or(AuthError::Signature)?;
        rule.identify(&flatten(&token.payload)?).map_err(MachineError::Mismatch)
    }

    /// Returns what the provider publishes. It is fetched if it is old, or lacks the key of `token`.
    pub(crate) async fn current(
        &self, location: &Location, token: Option<&Jwt<'_>>, now: UnixMillis,
    ) -> CachedKeys {
        let entry = self.entry(location).await;
        let mut cached = entry.lock().await;
        let is_known = match token {
            Some(token) => cached.keys.find_signer(token, now).is_some(),
            None => cached.keys.is_usable(now),
        };
        let interval = if is_known { REFRESH_INTERVAL } else { FETCH_INTERVAL };
        if cached.attempted_at.is_none_or(|at| at.elapsed() >= interval) {
            cached.store(location, self.fetch(location, now).await);
        }
        cached.clone()
    }

    /// Fetches what the provider publishes, while others keep using what is known.
    pub(crate) async fn refresh(&self, location: &Location, now: UnixMillis) -> CachedKeys {
        let (fetched, entry) = (self.fetch(location, now).await, self.entry(location).await);
        let mut cached = entry.lock().await;
        // This fetch must not delay the one that a token with a new key triggers.
        let attempted_at = Instant::now().checked_sub(FETCH_INTERVAL);
        cached.store(location, fetched);
        cached.attempted_at = attempted_at;
        cached.clone()
    }

    async fn entry(&self, location: &Location) -> Arc<Mutex<CachedKeys>> {
        let mut issuers = self.issuers.lock().await;
        if issuers.len() > ISSUERS_MAX {
            issuers.clear();
        }
        Arc::clone(issuers.entry(location.clone()).or_default())
    }

    async fn fetch(&self, location: &Location, now: UnixMillis) -> Fetched {
        let documents = location.fetch(&self.client).await?;
        let endpoints = documents.discovery.map(|one| location.endpoints(&one)).transpose()?;
        Ok((KeySet::default().update(&documents.jwks, now).ok_or(FetchError::NoKeys)?, endpoints))
    }
}

type Fetched = Result<(KeySet, Option<Endpoints>), FetchError>;

impl CachedKeys {
    fn store(&mut self, location: &Location, fetched: Fetched) {
        match fetched {
            Ok((keys, endpoints)) => {
                (self.keys, self.endpoints, self.error) = (keys, endpoints, None)
            }
            Err(error) => {
                let (issuer, error) = (&location.keys.issuer, describe(&error));
                if self.error.as_ref() != Some(&error) {
                    tracing::warn!(issuer, error, "cannot fetch the issuer's keys");
                }
                self.error = Some(error);
            }
        }
        self.attempted_at = Some(Instant::now());
    }
}

fn location(rule: &JwtJoinRule) -> Location {
    let (issuer, jwks_url) = (rule.issuer.clone(), rule.jwks_url.clone());
    let uses_discovery = jwks_url.is_none();
    let keys = KeyOrigin { issuer, jwks_url, jwks: None };
    Location { keys, uses_discovery, names_other_issuer: false }
}

fn inline_keys(text: &str, now: UnixMillis) -> Option<KeySet> {
    KeySet::default().update(&serde_json::from_str(text).ok()?, now)
}

pub(crate) fn describe(error: &FetchError) -> String {
    match error {
        FetchError::CaBundle(cause) => {
            format!(
                "{cause}; install ca-certificates on the servers, or set ca_bundle in meshd.toml"
            )
        }
        _ => error.with_causes(),
    }
}
