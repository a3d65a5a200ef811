//! Turns a credential into a verified end user.

use std::fmt;
use std::sync::{Arc, Weak};

use mesh_core::catalog::KeyHash;
use mesh_core::name::{KeySetName, SiteName, UserSourceName};
use mesh_core::policy::{Claims, EndUser, Issuer, IssuerOptions, ProxyOptions, UserSource};
use mesh_core::resource::ServiceEdge;
use mesh_core::secret::{ApiKey, ApiKeyIndex};
use mesh_core::time::UnixMillis;

use crate::assertion::{LoginRecord, assertion_keys, is_revoked};
use crate::claims::flatten;
use crate::credential::{Credential, CredentialKind};
use crate::error::AuthError;
use crate::jwks::PublicKey;
use crate::jwt::{Jwt, TokenScope};
use crate::provider::Providers;
use crate::provider::documents::KeyOrigin;

/// A service's edge, and its options with the further keys of its issuers.
pub(crate) type Settings<'a> = (&'a Arc<ServiceEdge>, &'a ProxyOptions);

/// An end user whose credential was verified.
pub struct Verified {
    /// The user. The subject is a valid header value.
    pub user: EndUser,
    /// The end of the token, API key or session, at which the user's streams must end.
    pub expires_at: Option<UnixMillis>,
    /// The configuration that was used. Holding it keeps its address from being reused.
    edge: Weak<ServiceEdge>,
    proof: Proof,
}

/// What is needed to check a user again without the credential.
enum Proof {
    Jwt { scope: TokenScope, origin: KeyOrigin, key: Arc<PublicKey> },
    Assertion { site: SiteName, public_key: String, start: UnixMillis, expires_at: UnixMillis },
    ApiKey { hash: KeyHash, set: KeySetName },
}

impl Verified {
    /// Returns whether a new request with the same credential would have this result.
    pub(crate) fn is_reusable(
        &self, edge: &ServiceEdge, kind: CredentialKind, now: UnixMillis,
    ) -> bool {
        let is_accepted = match &self.proof {
            Proof::Jwt { key, .. } => kind == CredentialKind::Jwt && key.is_usable(now),
            Proof::Assertion { expires_at, .. } => {
                kind == CredentialKind::Assertion && now < *expires_at
            }
            Proof::ApiKey { .. } => kind == CredentialKind::ApiKey,
        };
        is_accepted && std::ptr::eq(self.edge.as_ptr(), edge) && !self.has_expired(now)
    }

    /// Returns whether the user's open streams may continue under `edge`.
    pub(crate) fn still_valid(
        &self, (edge, options): (&ServiceEdge, &ProxyOptions), keys: &ApiKeyIndex, now: UnixMillis,
    ) -> bool {
        let is_withdrawn = matches!(&self.proof, Proof::Jwt { key, .. } if !key.is_usable(now));
        let is_accepted = || {
            let is_known = match &self.proof {
                Proof::ApiKey { hash, .. } => find_key(edge, keys, hash).is_some(),
                Proof::Jwt { .. } | Proof::Assertion { .. } => true,
            };
            is_known && self.proof.sources((edge, options), &self.user) == self.user.sources
        };
        !is_withdrawn
            && !self.has_expired(now)
            && (std::ptr::eq(self.edge.as_ptr(), edge) || is_accepted())
    }

    fn new(
        (edge, options): Settings<'_>, proof: Proof, subject: String, mut claims: Claims,
        expires_at: Option<UnixMillis>,
    ) -> Self {
        claims.insert("sub".to_owned(), vec![subject.clone()]);
        let mut user = EndUser { sources: Vec::new(), subject, claims };
        user.sources = proof.sources((edge, options), &user);
        Self { user, expires_at, edge: Arc::downgrade(edge), proof }
    }

    fn has_expired(&self, now: UnixMillis) -> bool {
        self.expires_at.is_some_and(|end| now >= end)
    }
}

impl fmt::Debug for Verified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verified").field("subject", &self.user.subject).finish_non_exhaustive()
    }
}

impl Proof {
    /// Returns the user sources of `edge` that accept this proof.
    fn sources(
        &self, (edge, options): (&ServiceEdge, &ProxyOptions), user: &EndUser,
    ) -> Vec<UserSourceName> {
        let accepts = |source: &UserSource| match (self, source) {
            (Self::Jwt { scope, origin, .. }, _) => {
                accepting_issuer((edge, options), source, scope, &user.claims)
                    .is_ok_and(|(issuer, keys)| KeyOrigin::of(issuer, keys) == *origin)
            }
            (Self::Assertion { site, public_key, start, .. }, UserSource::Site(listed)) => {
                site == listed
                    && assertion_keys(edge, site).any(|key| key == public_key)
                    && !is_revoked(edge, site, &user.subject, *start)
            }
            (Self::ApiKey { set, .. }, UserSource::Keys(listed)) => set == listed,
            (Self::Assertion { .. } | Self::ApiKey { .. }, _) => false,
        };
        edge.users
            .iter()
            .filter(|(_, source)| accepts(source))
            .map(|(name, _)| name.clone())
            .collect()
    }
}

pub(crate) async fn verify(
    providers: &Arc<Providers>, settings: Settings<'_>, keys: &ApiKeyIndex,
    credential: Credential<'_>, now: UnixMillis,
) -> Result<Verified, AuthError> {
    let verified = match credential.kind {
        CredentialKind::Jwt => verify_jwt(providers, settings, credential.bytes, now).await?,
        CredentialKind::Assertion => verify_assertion(settings, credential.bytes, now)?,
        CredentialKind::ApiKey => verify_api_key(settings, keys, credential.bytes)?,
    };
    if verified.has_expired(now) { Err(AuthError::Expired) } else { Ok(verified) }
}

async fn verify_jwt(
    providers: &Arc<Providers>, (edge, options): Settings<'_>, token: &[u8], now: UnixMillis,
) -> Result<Verified, AuthError> {
    let token = Jwt::parse(token)?;
    let claims = flatten(&token.payload)?;
    let mut closest = AuthError::Issuer;
    // Issuers may share a URL but not their keys, as Kubernetes clusters do, so each is tried.
    for source in edge.users.values() {
        let accepted = accepting_issuer((edge, options), source, &token.scope, &claims);
        let accepted = accepted.and_then(|(issuer, keys)| {
            token.check_time(keys, now)?;
            Ok((issuer, keys, token.subject(keys)?))
        });
        let (issuer, keys, subject) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                let is_other_source =
                    |error: &AuthError| matches!(error, AuthError::Issuer | AuthError::Audience);
                if closest == AuthError::Issuer
                    || is_other_source(&closest) && !is_other_source(&error)
                {
                    closest = error;
                }
                continue;
            }
        };
        match providers.subscribe(edge, issuer, keys).verify(issuer, &token, now).await {
            Ok(key) => {
                let (origin, end) = (KeyOrigin::of(issuer, keys), Some(token.end(keys)));
                let proof = Proof::Jwt { scope: token.scope, origin, key };
                return Ok(Verified::new((edge, options), proof, subject, claims, end));
            }
            Err(_) if closest.is_unavailable() => {}
            Err(error) => closest = error,
        }
    }
    Err(closest)
}

/// Returns the issuer of `source` if that source accepts tokens with `scope` and `claims`.
fn accepting_issuer<'a>(
    (edge, options): (&'a ServiceEdge, &'a ProxyOptions), source: &UserSource, scope: &TokenScope,
    claims: &Claims,
) -> Result<(&'a Issuer, &'a IssuerOptions), AuthError> {
    let UserSource::Jwt(source) = source else { return Err(AuthError::Issuer) };
    let issuer = edge.issuers.get(&source.issuer).ok_or(AuthError::Issuer)?;
    let issuer = (issuer, options.issuer(&source.issuer));
    scope.check(issuer, &source.audience, claims).map(|()| issuer)
}

fn verify_assertion(
    (edge, options): Settings<'_>, token: &[u8], now: UnixMillis,
) -> Result<Verified, AuthError> {
    let token = Jwt::parse(token)?;
    token.check_time(&IssuerOptions::default(), now)?;
    let site = edge.users.values().find_map(|source| match source {
        UserSource::Site(site) => {
            (token.scope.audiences() == [site.as_str()]).then(|| site.clone())
        }
        UserSource::Jwt(_) | UserSource::Keys(_) => None,
    });
    let site = site.ok_or(AuthError::Audience)?;
    let mut verified = Err(AuthError::SiteUnavailable(site.clone()));
    for key in assertion_keys(edge, &site) {
        verified = verified.or_else(|_| Ok((LoginRecord::verify(&token, key)?, key.clone())));
    }
    let (login, public_key) = verified?;
    if is_revoked(edge, &site, &login.sub, login.session_start) {
        return Err(AuthError::Revoked);
    }
    let (start, expires_at) = (login.session_start, token.expires_at);
    let proof = Proof::Assertion { site, public_key, start, expires_at };
    Ok(Verified::new((edge, options), proof, login.sub, login.claims, Some(login.session_end)))
}

fn find_key<'a>(
    edge: &'a ServiceEdge, keys: &'a ApiKeyIndex, hash: &KeyHash,
) -> Option<&'a ApiKey> {
    keys.get(hash).or_else(|| edge.api_keys.iter().find(|key| key.hash == *hash))
}

/// Hashes are compared, so the time that it takes reveals nothing about a key.
fn verify_api_key(
    (edge, options): Settings<'_>, keys: &ApiKeyIndex, key: &[u8],
) -> Result<Verified, AuthError> {
    let hash = mesh_net::hash::key_hash(key);
    let key = find_key(edge, keys, &hash).ok_or(AuthError::UnknownApiKey)?;
    let (subject, claims) = (key.name.to_string(), key.claims.clone());
    let verified = Verified::new(
        (edge, options),
        Proof::ApiKey { hash, set: key.set.clone() },
        subject,
        claims,
        key.expires_at,
    );
    if verified.user.sources.is_empty() { Err(AuthError::UnknownApiKey) } else { Ok(verified) }
}
