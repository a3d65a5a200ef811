//! Remembers why the latest login at each site failed, for `mesh status`.
//!
//! Only failures that the provider has caused are recorded, so that a client cannot raise an alarm.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use mesh_core::api::Condition;
use mesh_core::diagnosis::SITE_LOGIN;
use mesh_core::name::SiteName;
use mesh_core::resource::ServiceEdge;
use mesh_core::time::UnixMillis;
use mesh_net::log_throttle::LogThrottle;
use mesh_sys::sync::Unpoisoned;

/// How long a failure is reported if neither the configuration changes nor a login succeeds.
const REPORTED_MS: u64 = 15 * 60_000;

/// What went wrong with a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FailureKind {
    /// Probably nobody can log in.
    Provider,
    /// One user's session does not fit in its cookies.
    Size,
    /// Sessions end, because their renewal fails.
    Renewal,
    /// Sessions end, because they have nothing to be renewed with.
    NoRefreshToken,
    /// Sessions end, because a renewal says nothing about the user.
    NoClaims,
    /// Copies of a cookie can be renewed after the logout.
    Logout,
}

type Failures = BTreeMap<(SiteName, FailureKind), (Weak<ServiceEdge>, UnixMillis, String)>;

/// The latest failure of each kind at each site. State kind: *ephemeral*.
#[derive(Default)]
pub(crate) struct LoginFailures(Mutex<Failures>);

/// Records the outcomes of one login or renewal.
#[derive(Clone, Copy)]
pub(super) struct FailureReporter<'a> {
    pub(super) failures: &'a LoginFailures,
    pub(super) edge: &'a Arc<ServiceEdge>,
    pub(super) site: &'a SiteName,
    pub(super) now: UnixMillis,
}

impl LoginFailures {
    pub(crate) fn conditions(&self, now: UnixMillis) -> Vec<Condition> {
        let mut all = self.lock();
        all.retain(|_, (edge, at, _)| edge.strong_count() > 0 && now < at.plus(REPORTED_MS));
        let conditions = all.iter().map(|((site, kind), (edge, _, cause))| {
            let gateway = edge.upgrade().map(|edge| edge.service.clone());
            let (effect, fix) = match kind {
                FailureKind::Provider => (
                    "logins fail",
                    "check the client, its secret and its redirect URI at the provider, and the issuer's settings",
                ),
                FailureKind::Size => ("a user cannot log in", "keep fewer claims in login.claims"),
                FailureKind::Renewal => (
                    "sessions are not renewed",
                    "check that the provider works and that the gateway reaches it, and the client's secret",
                ),
                FailureKind::NoRefreshToken => (
                    "sessions are not renewed",
                    "let the client use refresh tokens at the provider; most need the scope offline_access",
                ),
                FailureKind::NoClaims => (
                    "sessions are not renewed, because their claims cannot be confirmed",
                    "let the gateway use the issuer's userinfo endpoint, or remove renew_for",
                ),
                FailureKind::Logout => (
                    "a copy of a session can be renewed after its logout",
                    "check that this host reaches the servers, or set the issuer's revocation_url",
                ),
            };
            let new = if *kind == FailureKind::Provider { Condition::outage } else { Condition::warning };
            new(SITE_LOGIN, gateway, format!("site {site}: {effect}: {cause}"), fix.to_owned()).about(site)
        });
        conditions.collect()
    }

    fn lock(&self) -> MutexGuard<'_, Failures> {
        self.0.lock().unpoisoned()
    }
}

impl FailureReporter<'_> {
    /// Records and logs `cause`, which has details that the client must not see.
    pub(super) fn record(self, kind: FailureKind, cause: String) {
        self.log(&cause);
        let failure = (Arc::downgrade(self.edge), self.now, cause);
        self.failures.lock().insert((self.site.clone(), kind), failure);
    }

    pub(super) fn log(self, error: &str) {
        static THROTTLE: LogThrottle = LogThrottle::per_minute(10);
        if let Some(suppressed) = THROTTLE.allow() {
            tracing::warn!(site = self.site.as_str(), error, suppressed, "login failed");
        }
    }

    pub(super) fn clear(self, kind: FailureKind) {
        self.failures.lock().remove(&(self.site.clone(), kind));
    }
}
