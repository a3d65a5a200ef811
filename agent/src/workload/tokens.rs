//! Fetches the JWTs of this host's services ahead of their use, and keeps them on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mesh_core::api::{Condition, IssuedJwts, JwtRequest};
use mesh_core::api_routes::route;
use mesh_core::catalog::KeyHash;
use mesh_core::identity::SpiffeId;
use mesh_core::name::ServiceName;
use mesh_core::time::UnixMillis;
use mesh_net::telemetry::Chain;
use mesh_net::tls::TrustStore;
use mesh_net::{clock, files, msgpack};
use mesh_proxy::state::config_store::ConfigStore;
use mesh_proxy::state::model::ServiceConfig;
use mesh_sys::sync::Unpoisoned;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::api_clients::ApiClients;
use crate::status::StatusRegistry;

const FILE_BYTES_MAX: u64 = 64 << 20;
const CHECK_EVERY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(15);
/// A failure is reported once it has lasted this long. A new service must first be registered.
const REPORT_AFTER: Duration = Duration::from_secs(10);
const AWAIT_FIRST_EVERY: Duration = Duration::from_millis(50);

type Tokens = BTreeMap<ServiceName, IssuedJwts>;

/// The tokens of this host's services. State kind: *derived*.
pub(crate) struct TokenStore {
    path: PathBuf,
    tokens: Mutex<Tokens>,
    config: Arc<ConfigStore>,
    clients: Arc<ApiClients>,
    trust: Arc<TrustStore>,
    status: Arc<StatusRegistry>,
}

/// The tokens of a service by the names of their files. It holds credentials, so it has no `Debug`.
#[derive(Serialize)]
pub(crate) struct ExportedJwts {
    tokens: BTreeMap<String, String>,
    expires_at: UnixMillis,
}

/// Renewals that keep failing.
struct Failure {
    since: Instant,
    retry_at: Instant,
    reason: String,
}

impl TokenStore {
    /// Reads the stored tokens. Unreadable ones are fetched again.
    pub(crate) fn open(
        data_dir: &Path, config: Arc<ConfigStore>, clients: Arc<ApiClients>,
        trust: Arc<TrustStore>, status: Arc<StatusRegistry>,
    ) -> Self {
        let path = data_dir.join("keys/jwts");
        let stored = files::read_checked(&path, FILE_BYTES_MAX).ok();
        let tokens = stored.and_then(|bytes| msgpack::from_slice(&bytes).ok()).unwrap_or_default();
        Self { path, tokens: Mutex::new(tokens), config, clients, trust, status }
    }

    /// Returns whether the deny list has the identity `id`, whatever its key. A removed node has none.
    pub(super) fn is_revoked(&self, id: &SpiffeId) -> bool {
        self.trust.is_named(id, &KeyHash([0; 32]), "") || self.status.status().is_removed()
    }

    /// Returns the valid token of `service` for `audience`, with its expiry.
    pub(super) fn get(
        &self, service: &ServiceName, audience: &str,
    ) -> Option<(String, UnixMillis)> {
        let (config, tokens) = (self.config.current(), self.tokens());
        (!self.is_revoked(&config.snapshot.host.service_id(service))).then_some(())?;
        let issued = tokens
            .get(service)
            .filter(|issued| is_valid(issued, config.service(service), clock::now()))?;
        Some((issued.tokens.get(audience)?.clone(), issued.expires_at))
    }

    /// Waits a while for the policy and the first tokens of a service that is new on this host.
    /// Libraries do not repeat a request for a token, and an application asks as it starts.
    pub(super) async fn await_first(&self, service: &ServiceName) {
        let is_pending = || {
            let config = self.config.current();
            !config.snapshot.routes.contains_key(service)
                || !config.service(service).jwt.is_empty() && !self.tokens().contains_key(service)
        };
        let deadline = Instant::now() + REPORT_AFTER;
        while is_pending() && Instant::now() < deadline {
            sleep(AWAIT_FIRST_EVERY).await;
        }
    }

    /// Returns all tokens of `service`.
    ///
    /// # Errors
    /// Returns the reason for an operator to read.
    pub(crate) fn export(&self, service: &ServiceName) -> Result<ExportedJwts, String> {
        let config = self.config.current();
        let audiences = &config.service(service).jwt;
        if !config.snapshot.hosted.values().any(|instance| instance.service == *service) {
            return Err(format!("no service file of this host declares {service}"));
        } else if self.is_revoked(&config.snapshot.host.service_id(service)) {
            return Err(format!("the identity of {service} is revoked, or this node was removed"));
        } else if audiences.is_empty() {
            return Err(format!(
                "{service} has no JWTs: list their audiences under jwt in [service.{service}]"
            ));
        }
        let mut exported = ExportedJwts { tokens: BTreeMap::new(), expires_at: UnixMillis(0) };
        for (name, audience) in audiences {
            let (token, expires_at) =
                self.get(service, audience).ok_or_else(|| not_yet(service))?;
            exported.tokens.insert(name.clone(), token);
            exported.expires_at = expires_at;
        }
        Ok(exported)
    }

    /// Asks a server for the tokens of `service`, or for one that has all of `together`.
    pub(super) async fn fetch(
        &self, service: &ServiceName, together: BTreeSet<String>,
    ) -> Result<IssuedJwts, String> {
        let (client, request) =
            (self.clients.current(), JwtRequest::new(service.clone(), together));
        let response = client.route::<route::IssueJwts>().send(&request).await;
        response.map(|response| response.value).map_err(|error| Chain(&error).to_string())
    }

    /// Renews the tokens until the future is dropped. It sleeps while no service has any.
    pub(crate) async fn run(self: Arc<Self>) {
        let (mut changed, mut failures) = (self.config.changed(), BTreeMap::<_, Failure>::new());
        let mut was_failing = false;
        loop {
            let config = self.config.current();
            let hosted = config.snapshot.hosted.values().map(|instance| &instance.service);
            let wanted = BTreeSet::from_iter(
                hosted.filter(|service| !config.service(service).jwt.is_empty()),
            );
            let count = self.tokens().len();
            let is_revoked =
                |service: &_| self.is_revoked(&config.snapshot.host.service_id(service));
            self.tokens().retain(|service, _| wanted.contains(service) && !is_revoked(service));
            let mut is_changed = self.tokens().len() != count;
            let is_due = |service: &ServiceName| {
                self.tokens()
                    .get(service)
                    .is_none_or(|issued| is_due(issued, config.service(service), clock::now()))
            };
            failures.retain(|service, _| wanted.contains(service) && is_due(service));
            for service in &wanted {
                let (failure, now) = (failures.get(*service), Instant::now());
                if !is_due(service) || failure.is_some_and(|failure| now < failure.retry_at) {
                    continue;
                }
                let since = failure.map_or(now, |failure| failure.since);
                let reason = match self.fetch(service, BTreeSet::new()).await {
                    Ok(issued) => {
                        self.tokens().insert((*service).clone(), issued);
                        is_changed = true;
                        // This counts only if they are still due in the next round.
                        "the new ones do not match this host's clock or configuration".to_owned()
                    }
                    Err(reason) if failure.is_some_and(|last| last.reason == reason) => reason,
                    Err(reason) => {
                        tracing::warn!(%service, reason, "cannot renew the JWTs");
                        reason
                    }
                };
                let retry_at = Instant::now() + since.elapsed().min(RETRY_MAX);
                failures.insert((*service).clone(), Failure { since, retry_at, reason });
            }
            failures.retain(|service, _| is_due(service));
            if is_changed {
                self.store().await;
            }
            let lasting =
                failures.iter().filter(|(_, failure)| failure.since.elapsed() >= REPORT_AFTER);
            let conditions = Vec::from_iter(
                lasting.map(|(service, failure)| self.condition(service, &failure.reason)),
            );
            if std::mem::replace(&mut was_failing, !conditions.is_empty()) || was_failing {
                self.status.report_all("jwts", conditions);
            }
            let is_idle = wanted.is_empty();
            drop(config);
            if !is_idle {
                sleep(CHECK_EVERY).await;
            } else if changed.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    fn condition(&self, service: &ServiceName, reason: &str) -> Condition {
        let (config, kind) = (self.config.current(), "jwt_not_renewed");
        let mut expiries = config
            .service(service)
            .jwt
            .values()
            .map(|audience| Some(self.get(service, audience)?.1));
        let fix = match self.is_revoked(&config.snapshot.host.service_id(service)) {
            true => "remove jwt from its policy, or stop running it here",
            false => "restore this host's connection to the servers, or correct what they report",
        };
        let fix = fix.to_owned();
        match expiries.try_fold(UnixMillis(0), |_, expiry| expiry) {
            Some(expiry) => {
                let message = format!(
                    "the JWTs of {service} expire at {expiry}, and cannot be renewed: {reason}"
                );
                Condition::warning(kind, Some(service.clone()), message, fix)
            }
            None => Condition::outage(
                kind,
                Some(service.clone()),
                format!("{service} lacks valid JWTs: {reason}"),
                fix,
            ),
        }
    }

    async fn store(&self) {
        let (path, bytes) =
            (self.path.clone(), msgpack::to_vec(&*self.tokens()).unwrap_or_default());
        let written = tokio::task::spawn_blocking(move || files::write_checked(&path, &bytes));
        if let Ok(Err(error)) = written.await {
            tracing::warn!(error = %Chain(&error), "cannot store the JWTs");
        }
    }

    fn tokens(&self) -> MutexGuard<'_, Tokens> {
        self.tokens.lock().unpoisoned()
    }
}

pub(super) fn not_yet(service: &ServiceName) -> String {
    format!("{service} has no valid JWT now: try again, and see `mesh status` if this lasts")
}

/// Returns whether a verifier that follows the issuer accepts `issued`.
fn is_valid(issued: &IssuedJwts, settings: &ServiceConfig, now: UnixMillis) -> bool {
    let issuer = settings.jwt_issuer.as_ref().filter(|issuer| issuer.url == issued.issuer);
    now < issued.expires_at && issuer.is_some_and(|issuer| issuer.keys.contains_key(&issued.key_id))
}

/// Returns the `jwt_subject` that the tokens were issued with.
fn foreign_subject(issued: &IssuedJwts) -> Option<String> {
    let payload = URL_SAFE_NO_PAD.decode(issued.tokens.values().next()?.split('.').nth(1)?).ok()?;
    let claims: serde_json::Value = serde_json::from_slice(&payload).ok()?;
    claims.get("mesh_id").and(claims.get("sub")?.as_str()).map(str::to_owned)
}

/// Tokens are renewed at half of their life, and as soon as policy asks for others.
fn is_due(issued: &IssuedJwts, settings: &ServiceConfig, now: UnixMillis) -> bool {
    let lifetime = issued.expires_at.since(issued.issued_at);
    !is_valid(issued, settings, now)
        || now.0.abs_diff(issued.issued_at.0) >= lifetime / 2
        || settings
            .jwt_issuer
            .as_ref()
            .is_some_and(|issuer| issuer.ttl_ms.abs_diff(lifetime) > 1000)
        || foreign_subject(issued) != settings.jwt_subject
        || settings.jwt.values().any(|audience| !issued.tokens.contains_key(audience))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn tokens_are_due_at_half_of_their_life_or_when_policy_changes() {
        let issued: IssuedJwts = from_value(json!({
            "tokens": { "vault": "t" }, "issuer": "https://a", "key_id": "k", "issued_at": 0, "expires_at": 600_000,
        }))
        .unwrap();
        let state = |url: &str, ttl_ms: u64, key: &str, audience: &str, now| {
            let mut options = mesh_core::policy::ProxyOptions::DEFAULT;
            let issuer =
                json!({ "url": url, "site": null, "ttl_ms": ttl_ms, "keys": { key: "AQ" } });
            options.jwt_issuer = Some(Arc::new(from_value(issuer).unwrap()));
            options.jwt.insert("file".to_owned(), audience.to_owned());
            let settings = ServiceConfig::for_test(options);
            [is_valid, is_due].map(|test| test(&issued, &settings, UnixMillis(now)))
        };
        assert_eq!(state("https://a", 600_000, "k", "vault", 299_999), [true, false]);
        assert_eq!(state("https://a", 600_000, "k", "vault", 300_000), [true, true]);
        assert_eq!(state("https://a", 600_000, "k", "vault", 600_000), [false, true]);
        assert_eq!(state("https://a", 600_000, "k", "aws", 0), [true, true]);
        assert_eq!(state("https://a", 300_000, "k", "vault", 0), [true, true]);
        assert_eq!(state("https://a", 600_000, "new", "vault", 0), [false, true]);
        assert_eq!(state("https://b", 600_000, "k", "vault", 0), [false, true]);
    }
}
