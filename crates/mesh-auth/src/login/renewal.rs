//! Renews sessions with their refresh tokens.
//!
//! Many providers accept a refresh token once, and end the user's grant if it is used again. A
//! browser sends parallel requests with the same cookie, to gateways that share no state. So each
//! host makes one attempt for a cookie and remembers the result, and the hosts take turns by the
//! clock. A failure changes nothing: the session ends at its time.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mesh_core::policy::{IssuerOptions, Site, SiteOptions};
use mesh_core::resource::ServiceEdge;
use mesh_core::time::UnixMillis;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::EXCHANGES_MAX;
use super::exchange::{Grant, TokenExchange};
use super::failures::{FailureReporter, LoginFailures};
use super::session::{Session, StoredSession};
use super::site::LoginSite;
use crate::cache::CredentialCache;
use crate::error::LoginError;
use crate::provider::Providers;

/// How long a request waits for the provider, if its session lasts and if it has ended.
const WAIT_WITH_SESSION: Duration = Duration::from_secs(2);
const WAIT_WITHOUT_SESSION: Duration = Duration::from_secs(15);

/// The pause after an attempt that the provider did not answer.
const RETRY_MS: u64 = 10_000;

/// The second half of a session has this many turns.
const TURNS: u64 = 8;

pub(super) struct Renewals {
    providers: Arc<Providers>,
    failures: Arc<LoginFailures>,
    /// By the old cookie. The lock makes looking for an attempt and starting one a single step.
    attempts: Mutex<CredentialCache<Attempt>>,
    permits: Arc<Semaphore>,
}

struct Attempt {
    started_at: UnixMillis,
    /// The new cookie.
    result: watch::Receiver<Option<Result<String, LoginError>>>,
    /// The exchange goes on if its request is canceled, because it may have used up the token.
    _task: JoinSet<()>,
}

/// What an attempt needs after its request has ended.
struct RenewalTask {
    providers: Arc<Providers>,
    failures: Arc<LoginFailures>,
    edge: Arc<ServiceEdge>,
    site: Site,
    options: (SiteOptions, IssuerOptions),
    node: String,
}

impl Renewals {
    pub(super) fn new(providers: Arc<Providers>, failures: Arc<LoginFailures>) -> Self {
        let (attempts, permits) =
            (CredentialCache::new().into(), Semaphore::new(EXCHANGES_MAX).into());
        Self { providers, failures, attempts, permits }
    }

    /// Returns the successor of the session in `cookie`, if `node` has one or may get one now.
    pub(super) async fn renew(
        &self, (edge, site, node): (&Arc<ServiceEdge>, LoginSite<'_>, &str),
        (cookie, is_navigation): (&[u8], bool), now: UnixMillis,
    ) -> Option<Session> {
        let stored = StoredSession::open(site, cookie, now)?;
        let has_ended = now >= stored.login.session_end;
        let wait = if has_ended { WAIT_WITHOUT_SESSION } else { WAIT_WITH_SESSION };
        // A page comes before its parallel requests, and would otherwise lead to a new login.
        let skips_turns = has_ended && is_navigation;
        let attempt = self.find_or_start((edge, site, node), (cookie, stored, skips_turns), now)?;
        let mut result = attempt.result.clone();
        // Only the first requests wait for a slow provider.
        let wait = wait.saturating_sub(Duration::from_millis(now.since(attempt.started_at)));
        let sealed = timeout(wait, result.wait_for(Option::is_some)).await.ok()?.ok()?.clone()?;
        Session::open_renewed(edge, site, &sealed.ok()?, now)
    }

    fn find_or_start(
        &self, (edge, site, node): (&Arc<ServiceEdge>, LoginSite<'_>, &str),
        (cookie, stored, skips_turns): (&[u8], StoredSession, bool), now: UnixMillis,
    ) -> Option<Arc<Attempt>> {
        let attempts = self.attempts.lock().unpoisoned();
        let scope = site.site.name.as_str();
        let is_final = |attempt: &Arc<Attempt>| match &*attempt.result.borrow() {
            None | Some(Ok(_) | Err(LoginError::Refused(_))) => true,
            Some(Err(_)) => now < attempt.started_at.plus(RETRY_MS),
        };
        if let Some(attempt) = attempts.get(scope, cookie).filter(is_final) {
            return Some(attempt);
        }
        let refresh = stored.refresh.as_ref()?;
        let age_ms = now.since(refresh.received_at);
        if !skips_turns && !has_turn(refresh.owner == node, age_ms, site.login.session_ms) {
            return None;
        }
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        let renewal = RenewalTask {
            providers: Arc::clone(&self.providers),
            failures: Arc::clone(&self.failures),
            edge: Arc::clone(edge),
            site: site.site.clone(),
            options: (site.options.clone(), site.issuer_options.clone()),
            node: node.to_owned(),
        };
        let ((sender, result), mut task) = (watch::channel(None), JoinSet::new());
        task.spawn(async move {
            sender.send_replace(Some(renewal.run(&stored, now).await));
            drop(permit);
        });
        let attempt = Arc::new(Attempt { started_at: now, result, _task: task });
        attempts.insert(scope, cookie, Arc::clone(&attempt), cookie.len());
        Some(attempt)
    }
}

impl RenewalTask {
    async fn run(&self, old: &StoredSession, now: UnixMillis) -> Result<String, LoginError> {
        let Self { providers, failures, edge, site, options: (options, issuer_options), node } =
            self;
        let login = site.login.as_ref().ok_or(LoginError::Required)?;
        let reporter = FailureReporter { failures, edge, site: &site.name, now };
        let site = LoginSite { edge, site, login, options, issuer_options };
        let provider = &providers.subscribe(edge, site.issuer()?, issuer_options);
        let (client, grant) = (&providers.client, Grant::Refresh(old));
        TokenExchange { site, client, provider, reporter, node, grant }.run().await
    }
}

/// Returns whether a host may use a refresh token of `age_ms` in a session of `session_ms`.
///
/// The owner of the token has the second quarter of the session, and all time after its end. In the
/// second half, other hosts and the owner alternate, in case it gets no requests. Nobody starts in
/// the second half of such a turn, during which the new cookie reaches the browser.
fn has_turn(is_owner: bool, age_ms: u64, session_ms: u64) -> bool {
    let half_turn = age_ms.saturating_mul(4 * TURNS).checked_div(session_ms).unwrap_or(0);
    match half_turn {
        _ if half_turn < TURNS => false,
        _ if !(2 * TURNS - 1..4 * TURNS).contains(&half_turn) => is_owner,
        _ => half_turn % 4 == if is_owner { 2 } else { 0 },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_take_turns_with_a_pause_between_them() {
        let turn = |age| match (has_turn(true, age, 32), has_turn(false, age, 32)) {
            (true, true) => '!',
            (true, false) => 'O',
            (false, true) => 'x',
            (false, false) => '.',
        };
        assert_eq!(String::from_iter((0..34).map(turn)), "........OOOOOOO.x.O.x.O.x.O.x.O.OO");
    }
}
