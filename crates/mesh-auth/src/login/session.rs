//! Sessions, which exist only as encrypted cookies.

use std::fmt;
use std::sync::{Arc, Weak};

use mesh_core::name::SiteName;
use mesh_core::resource::ServiceEdge;
use mesh_core::time::UnixMillis;

use super::cookie::COOKIE_BYTES_MAX;
use super::site::LoginSite;
use crate::assertion::{LoginRecord, REUSE_MS, is_revoked};
use crate::error::LoginError;

const PURPOSE: &str = "session";

/// The session of a logged-in user.
pub struct Session {
    /// The `sub` claim.
    pub subject: String,
    /// When the session ends.
    pub expires_at: UnixMillis,
    pub(super) assertion: String,
    signed_at: UnixMillis,
    cookie: Box<[u8]>,
    site: SiteName,
    /// The configuration that was used. Holding it keeps its address from being reused.
    edge: Weak<ServiceEdge>,
}

impl Session {
    /// Returns whether the session's open streams may continue under `edge`.
    pub fn still_valid(&self, edge: &ServiceEdge, now: UnixMillis) -> bool {
        if std::ptr::eq(self.edge.as_ptr(), edge) {
            return now < self.expires_at;
        }
        let compiled = edge.sites.iter().find(|compiled| compiled.site.name == self.site);
        let site = compiled.and_then(|compiled| LoginSite::new(edge, &compiled.site));
        site.is_some_and(|site| open_cookie(site, &self.cookie, now).is_some())
    }

    /// Returns the session in `cookie` with a new assertion, if it is valid.
    pub(super) fn open(
        edge: &Arc<ServiceEdge>, site: LoginSite<'_>, cookie: &[u8], now: UnixMillis,
    ) -> Result<Option<Self>, LoginError> {
        let Some(login) = open_cookie(site, cookie, now) else { return Ok(None) };
        Ok(Some(Self {
            assertion: login.sign(&site.site.name, &site.keys()?.signing_key()?, now),
            subject: login.sub,
            expires_at: login.session_end,
            signed_at: now,
            cookie: cookie.into(),
            site: site.site.name.clone(),
            edge: Arc::downgrade(edge),
        }))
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

/// Returns the value of the session cookie for `login`.
pub(super) fn seal_cookie(site: LoginSite<'_>, login: &LoginRecord) -> Result<String, LoginError> {
    let value = site.keys()?.seal(&site.context(PURPOSE)?, login)?;
    let bytes = site.cookies().session.len() + "=".len() + value.len();
    if bytes <= COOKIE_BYTES_MAX {
        return Ok(value);
    }
    let largest = login.claims.iter().max_by_key(|(_, values)| values.join(",").len());
    let claim = largest.map_or("sub", |(name, _)| name).to_owned();
    Err(LoginError::SessionTooLarge { bytes, claim })
}

fn open_cookie(site: LoginSite<'_>, cookie: &[u8], now: UnixMillis) -> Option<LoginRecord> {
    let mut login: LoginRecord = site.keys().ok()?.open(&site.context(PURPOSE).ok()?, cookie)?;
    // A shorter lifetime in the policy also applies to existing sessions.
    login.session_end = login.session_end.min(login.session_start.plus(site.login.session_ms));
    let is_revoked = is_revoked(site.edge, &site.site.name, &login.sub, login.session_start);
    (now < login.session_end && !is_revoked).then_some(login)
}
