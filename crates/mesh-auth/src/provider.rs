//! Keeps the keys and endpoints of identity providers current.
//!
//! One task per provider does all fetching, so a request that is canceled cannot cancel a fetch.
//! A failed fetch changes nothing. The task ends when no configuration uses its provider.

pub(crate) mod documents;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use documents::{Documents, Location};
use mesh_core::api::Condition;
use mesh_core::diagnosis::ISSUER_KEYS;
use mesh_core::policy::{Issuer, IssuerOptions};
use mesh_core::resource::ServiceEdge;
use mesh_core::time::UnixMillis;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::discovery::Endpoints;
use crate::error::AuthError;
use crate::fetch::{FetchError, LazyClient};
use crate::jwks::{KeySet, PublicKey};
use crate::jwt::Jwt;

pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(300);

/// The delay after a failed fetch. It doubles up to `RETRY_DELAY_MAX`.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// The shortest time between two fetches that requests trigger.
const TRIGGER_INTERVAL: Duration = Duration::from_secs(10);

/// How long a request waits for a fetch.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The providers that this host uses. Derived state, with a copy on disk.
pub(crate) struct Providers {
    pub(crate) client: Arc<LazyClient>,
    cache_dir: Option<PathBuf>,
    active: Mutex<BTreeMap<Location, Subscription>>,
}

struct Subscription {
    provider: Provider,
    edges: Vec<Weak<ServiceEdge>>,
    /// Aborts the task when dropped.
    _task: JoinSet<()>,
}

/// A handle to what is known about one provider.
#[derive(Clone)]
pub(crate) struct Provider(watch::Sender<ProviderState>);

#[derive(Clone, Default)]
struct ProviderState {
    keys: Arc<KeySet>,
    endpoints: Option<Arc<Endpoints>>,
    /// Whether the task is between fetches. A request clears this to trigger one.
    is_idle: bool,
    triggered_at: Option<Instant>,
    /// Why the last fetch failed.
    error: Option<Arc<str>>,
}

impl Providers {
    pub(crate) fn new(client: LazyClient, cache_dir: Option<PathBuf>) -> Arc<Self> {
        Arc::new(Self { client: Arc::new(client), cache_dir, active: Mutex::default() })
    }

    /// Returns the provider of `issuer`, and keeps it current for as long as `edge` exists.
    pub(crate) fn subscribe(
        self: &Arc<Self>, edge: &Arc<ServiceEdge>, issuer: &Issuer, options: &IssuerOptions,
    ) -> Provider {
        let mut logins = edge.sites.iter().filter_map(|compiled| compiled.site.login.as_ref());
        let location =
            Location::of(issuer, options, logins.any(|login| login.issuer == issuer.name));
        let mut active = self.lock();
        let subscription = active.entry(location).or_insert_with_key(|location| {
            let provider = Provider(watch::Sender::default());
            let file = self.cache_dir.as_ref().map(|dir| dir.join(location.file_name()));
            let refresher =
                Refresher { location: location.clone(), provider: provider.clone(), file };
            let mut task = JoinSet::new();
            task.spawn(refresher.run(Arc::downgrade(self), self.client.clone()));
            Subscription { provider, edges: Vec::new(), _task: task }
        });
        let edge = Arc::downgrade(edge);
        subscription.edges.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&edge));
        subscription.edges.push(edge);
        subscription.provider.clone()
    }

    /// Reports the providers whose last fetch failed. That is an outage unless earlier keys remain.
    pub(crate) fn conditions(&self, now: UnixMillis) -> Vec<Condition> {
        const FIX: &str = "make the issuer reachable from there, or correct its `url` or `jwks_url` in the policy; `ca_bundle` in agent.toml lists the trusted CAs";
        let mut found = Vec::new();
        for (location, Subscription { provider, edges, .. }) in self.lock().iter() {
            let (issuer, state) = (&location.keys.issuer, provider.0.borrow());
            let Some(error) = &state.error else { continue };
            let services: BTreeSet<_> =
                edges.iter().filter_map(|edge| Some(edge.upgrade()?.service.clone())).collect();
            found.extend(services.into_iter().map(|service| {
                if state.keys.is_usable(now) {
                    let message = format!("{service} uses earlier keys of the issuer {issuer}, because new ones cannot be fetched: {error}");
                    Condition::warning(ISSUER_KEYS, Some(service), message, FIX.to_owned()).about(issuer)
                } else {
                    let message = format!("{service} rejects the users of the issuer {issuer}, because its keys cannot be fetched: {error}");
                    Condition::outage(ISSUER_KEYS, Some(service), message, FIX.to_owned()).about(issuer)
                }
            }));
        }
        found
    }

    /// Forgets the provider if no configuration uses it, and returns whether it did.
    fn remove_if_unused(&self, location: &Location) -> bool {
        let mut active = self.lock();
        let mut edges = active.get(location).into_iter().flat_map(|found| &found.edges);
        let is_unused = edges.all(|edge| edge.strong_count() == 0);
        if is_unused {
            active.remove(location);
        }
        is_unused
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Location, Subscription>> {
        self.active.lock().unpoisoned()
    }
}

impl Provider {
    /// Returns the key of `issuer` that signed `token`.
    pub(crate) async fn verify(
        &self, issuer: &Issuer, token: &Jwt<'_>, now: UnixMillis,
    ) -> Result<Arc<PublicKey>, AuthError> {
        match self.find_or_fetch(|state| state.keys.find_signer(token, now)).await {
            Some(key) => Ok(key),
            None if self.0.borrow().keys.is_usable(now) => Err(AuthError::Signature),
            None => Err(AuthError::IssuerUnavailable(issuer.name.clone())),
        }
    }

    pub(crate) async fn endpoints(&self) -> Option<Arc<Endpoints>> {
        self.find_or_fetch(|state| state.endpoints.clone()).await
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn set_endpoints(&self, endpoints: Endpoints) {
        self.0.send_modify(|state| state.endpoints = Some(Arc::new(endpoints)));
    }

    /// Applies `find` to the current state and, if that fails, to the result of one fetch.
    async fn find_or_fetch<T>(&self, find: impl Fn(&ProviderState) -> Option<T>) -> Option<T> {
        let mut updates = self.0.subscribe();
        let mut seen = updates.borrow().clone();
        if let Some(found) = find(&seen) {
            return Some(found);
        }
        self.0.send_if_modified(ProviderState::trigger);
        let wait = async {
            loop {
                let is_new = |state: &ProviderState| !Arc::ptr_eq(&state.keys, &seen.keys);
                let state =
                    updates.wait_for(|state| state.is_idle || is_new(state)).await.ok()?.clone();
                let found = if is_new(&state) { find(&state) } else { None };
                if found.is_some() || state.is_idle {
                    return found;
                }
                seen = state;
            }
        };
        timeout(WAIT_MAX, wait).await.ok()?
    }
}

impl ProviderState {
    /// Asks for a fetch if one is allowed, and returns whether it did.
    fn trigger(&mut self) -> bool {
        let is_allowed =
            self.is_idle && self.triggered_at.is_none_or(|at| at.elapsed() >= TRIGGER_INTERVAL);
        if is_allowed {
            (self.is_idle, self.triggered_at) = (false, Some(Instant::now()));
        }
        is_allowed
    }
}

/// The task of one provider.
struct Refresher {
    location: Location,
    provider: Provider,
    file: Option<PathBuf>,
}

impl Refresher {
    async fn run(self, owner: Weak<Providers>, client: Arc<LazyClient>) {
        let (issuer, state) = (&self.location.keys.issuer, &self.provider.0);
        if let Err(error) = self.restore().await {
            tracing::warn!(issuer, %error, "cannot read the issuer's cached keys");
        }
        let (mut updates, mut retry_delay) = (state.subscribe(), Duration::ZERO);
        while owner.upgrade().is_some_and(|owner| !owner.remove_if_unused(&self.location)) {
            state.send_modify(|state| state.is_idle = false);
            let delay = match self.refresh(&client).await {
                Ok(()) => {
                    retry_delay = Duration::ZERO;
                    REFRESH_INTERVAL
                }
                Err(error) => {
                    let error = error.with_causes();
                    tracing::warn!(issuer, error, "cannot fetch the issuer's keys");
                    state.send_modify(|state| {
                        (state.is_idle, state.error) = (true, Some(error.to_string().into()))
                    });
                    retry_delay = (retry_delay * 2).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
                    retry_delay
                }
            };
            // Both the delay and a trigger lead to the next fetch.
            let _ = timeout(delay, updates.wait_for(|state| !state.is_idle)).await;
        }
    }

    async fn restore(&self) -> io::Result<()> {
        if let Some(file) = &self.file
            && let Some(documents) = Documents::load(file).await?
        {
            self.publish(&documents, false).map_err(io::Error::other)?;
        }
        Ok(())
    }

    async fn refresh(&self, client: &LazyClient) -> Result<(), FetchError> {
        let documents = self.location.fetch(client).await?;
        self.publish(&documents, true)?;
        if let Some(file) = &self.file
            && let Err(error) = documents.save(file).await
        {
            tracing::warn!(file = %file.display(), %error, "cannot cache the issuer's keys");
        }
        Ok(())
    }

    fn publish(&self, documents: &Documents, is_idle: bool) -> Result<(), FetchError> {
        let parse = |document| self.location.endpoints(document).map(Arc::new);
        let endpoints = documents.discovery.as_ref().map(parse).transpose()?;
        let keys = self.provider.0.borrow().keys.update(&documents.jwks, documents.fetched_at);
        let keys = Arc::new(keys.ok_or(FetchError::NoKeys)?);
        self.provider.0.send_modify(|state| {
            *state = ProviderState {
                keys,
                endpoints,
                is_idle,
                triggered_at: state.triggered_at,
                error: None,
            };
        });
        Ok(())
    }
}
