//! Sessions, which exist only as encrypted cookies.

use std::fmt;
use std::sync::{Arc, Weak};

use mesh_core::name::SiteName;
use mesh_core::policy::ProxyOptions;
use mesh_core::resource::ServiceEdge;
use mesh_core::time::UnixMillis;
use mesh_http::message::Fields;
use serde::{Deserialize, Serialize};

use super::cookie::{PARTS_MAX, VALUE_BYTES_MAX};
use super::site::LoginSite;
use crate::assertion::{LoginRecord, REUSE_MS, is_revoked};
use crate::error::LoginError;

const PURPOSE: &str = "session";

/// The claims by which an operator can name a user, besides `sub`.
pub(super) const NAME_CLAIMS: [&str; 3] = ["email", "preferred_username", "upn"];

/// A session keeps its ID token only within this size. nginx limits a header to 8 KiB.
const WITH_HINT_BYTES_MAX: usize = 7000;

/// The most claims that an assertion may carry, as JSON. With more, it would exceed a token's size.
const CLAIMS_BYTES_MAX: usize = 22 << 10;

/// The session of a logged-in user.
pub struct Session {
    /// The `sub` claim.
    pub subject: String,
    /// When the session ends.
    pub expires_at: UnixMillis,
    pub(super) assertion: String,
    /// The time of the login, which a renewal keeps.
    pub(super) started_at: UnixMillis,
    /// When a renewal is due, if the site renews sessions.
    pub(super) renew_at: UnixMillis,
    /// The cookies of a session that has just been renewed.
    renewed: Option<Fields>,
    signed_at: UnixMillis,
    cookie: Box<[u8]>,
    site: SiteName,
    /// The configuration that was used. Holding it keeps its address from being reused.
    edge: Weak<ServiceEdge>,
}

/// The content of a session's cookies. Earlier releases read only `login`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StoredSession {
    #[serde(flatten)]
    pub(super) login: LoginRecord,
    /// The values of `NAME_CLAIMS`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) names: Vec<String>,
    /// For `id_token_hint`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) id_token: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) refresh: Option<RefreshToken>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct RefreshToken {
    pub(super) token: String,
    /// The gateway host that received it.
    pub(super) owner: String,
    pub(super) received_at: UnixMillis,
}

impl Session {
    /// Returns whether the session's open streams may continue under `edge`.
    pub fn still_valid(&self, edge: &ServiceEdge, now: UnixMillis) -> bool {
        self.still_valid_with_options((edge, &ProxyOptions::DEFAULT), now)
    }

    /// Like [`Self::still_valid`], for a gateway that has options.
    pub fn still_valid_with_options(
        &self, (edge, options): (&ServiceEdge, &ProxyOptions), now: UnixMillis,
    ) -> bool {
        if std::ptr::eq(self.edge.as_ptr(), edge) {
            return now < self.expires_at;
        }
        let compiled = edge.sites.iter().find(|compiled| compiled.site.name == self.site);
        let site = compiled.and_then(|compiled| LoginSite::new((edge, options), &compiled.site));
        let stored = site.and_then(|site| StoredSession::open(site, &self.cookie, now));
        stored.is_some_and(|stored| now < stored.login.session_end)
    }

    /// If the request has renewed the session, adds its new cookies to the `fields` of the response.
    pub fn add_cookies(&self, fields: &mut Fields) {
        let Some(cookies) = &self.renewed else { return };
        if cookies.iter().all(|(name, value)| fields.append(name, value).is_ok()) {
            // No cache may give them to another user.
            fields.retain(|name, _| {
                !name.ends_with(b"-cache-control") && name != b"surrogate-control"
            });
            fields.set("cache-control", b"no-store");
        }
    }

    /// Returns the session in `cookie` with a new assertion, if it is valid.
    pub(super) fn open(
        edge: &Arc<ServiceEdge>, site: LoginSite<'_>, cookie: &[u8], now: UnixMillis,
    ) -> Result<Option<Self>, LoginError> {
        let stored = StoredSession::open(site, cookie, now);
        let Some(stored) = stored.filter(|stored| now < stored.login.session_end) else {
            return Ok(None);
        };
        let due = |refresh: RefreshToken| refresh.received_at.plus(site.login.session_ms / 4);
        let StoredSession { login, refresh, .. } = stored;
        Ok(Some(Self {
            assertion: login.sign(&site.site.name, &site.keys()?.signing_key()?, now),
            renew_at: refresh.map_or(login.session_end, due),
            renewed: None,
            started_at: login.session_start,
            subject: login.sub,
            expires_at: login.session_end,
            signed_at: now,
            cookie: cookie.into(),
            site: site.site.name.clone(),
            edge: Arc::downgrade(edge),
        }))
    }

    /// Like `open`, for a cookie that the browser does not have yet.
    pub(super) fn open_renewed(
        edge: &Arc<ServiceEdge>, site: LoginSite<'_>, sealed: &str, now: UnixMillis,
    ) -> Option<Self> {
        let mut cookies = Fields::new();
        site.cookies().set_session(&mut cookies, sealed, site.lifetime_ms());
        let session = Self::open(edge, site, sealed.as_bytes(), now).ok()??;
        Some(Self { renewed: Some(cookies), ..session })
    }

    /// Returns whether a new request with the same cookie can use this value and its assertion.
    pub(super) fn is_reusable(&self, site: LoginSite<'_>, now: UnixMillis) -> bool {
        std::ptr::eq(self.edge.as_ptr(), site.edge)
            && self.site == site.site.name
            && now < self.expires_at.min(self.signed_at.plus(REUSE_MS))
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("subject", &self.subject).finish_non_exhaustive()
    }
}

impl StoredSession {
    /// Returns the value of the session's cookies.
    pub(super) fn seal(mut self, site: LoginSite<'_>) -> Result<String, LoginError> {
        let (keys, context) = (site.keys()?, site.context(PURPOSE)?);
        let mut sealed = keys.seal(&context, &self)?;
        if sealed.len() > WITH_HINT_BYTES_MAX && self.id_token.take().is_some() {
            sealed = keys.seal(&context, &self)?;
        }
        let claims = &self.login.claims;
        let claims_bytes = serde_json::json!(claims).to_string().len();
        if sealed.len() <= PARTS_MAX * VALUE_BYTES_MAX && claims_bytes <= CLAIMS_BYTES_MAX {
            return Ok(sealed);
        }
        let largest = claims.iter().max_by_key(|(_, values)| values.join(",").len());
        let claim = largest.map_or("sub", |(name, _)| name).to_owned();
        Err(LoginError::SessionTooLarge { bytes: sealed.len().max(claims_bytes), claim })
    }

    /// Returns the content of `cookie`, whether or not the session has ended.
    pub(super) fn decrypt(site: LoginSite<'_>, cookie: &[u8]) -> Option<Self> {
        site.open(&site.context(PURPOSE).ok()?, cookie).map(|(session, _)| session)
    }

    /// Returns the content of `cookie`, unless the session is revoked or too old to be renewed.
    pub(super) fn open(site: LoginSite<'_>, cookie: &[u8], now: UnixMillis) -> Option<Self> {
        let mut stored = Self::decrypt(site, cookie)?;
        let start = stored.login.session_start;
        // Shorter lifetimes in the policy also apply to existing sessions.
        let checked_at = stored.refresh.as_ref().map_or(start, |refresh| refresh.received_at);
        let last_end = start.plus(site.lifetime_ms());
        let end = &mut stored.login.session_end;
        *end = last_end.min(*end).min(checked_at.plus(site.login.session_ms));
        (now < last_end && !stored.is_revoked(site)).then_some(stored)
    }

    fn is_revoked(&self, site: LoginSite<'_>) -> bool {
        let LoginRecord { sub, session_start, claims, .. } = &self.login;
        // A session of an earlier release has names only among its claims.
        let kept = NAME_CLAIMS.iter().filter_map(|name| claims.get(*name)).flatten();
        let names = Vec::from_iter(self.names.iter().chain(kept));
        let mut revoked = site.edge.revoked_users.get(&site.site.name).into_iter().flatten();
        is_revoked(site.edge, &site.site.name, sub, *session_start)
            || revoked.any(|(user, up_to)| {
                session_start <= up_to && names.iter().any(|name| name.eq_ignore_ascii_case(user))
            })
    }
}
