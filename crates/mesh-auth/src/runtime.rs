//! The entry points for the proxy.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use mesh_core::api::Condition;
use mesh_core::policy::{ProxyOptions, Site};
use mesh_core::resource::ServiceEdge;
use mesh_core::secret::{ApiKeyIndex, Logout};
use mesh_core::time::UnixMillis;
use mesh_http::message::Fields;

use crate::cache::CredentialCache;
use crate::claims::size_of_claims;
use crate::credential::find_credentials;
use crate::error::AuthError;
use crate::fetch::{FetchError, LazyClient, OutboundProxy};
use crate::login::{LoginRequest, LoginStep, RelyingParty};
use crate::provider::Providers;
use crate::verify::{Verified, verify};

static NO_OPTIONS: ProxyOptions = ProxyOptions::DEFAULT;

/// An agent's keys and caches for end users. It reads no file and starts no task until a
/// configuration has an issuer.
pub struct AuthRuntime {
    pub(crate) providers: Arc<Providers>,
    verified: CredentialCache<Verified>,
    relying_party: RelyingParty,
}

impl AuthRuntime {
    /// Creates a runtime that trusts the CAs in `ca_bundle` and keeps issuers' keys in `cache_dir`.
    pub fn new(ca_bundle: PathBuf, cache_dir: Option<PathBuf>) -> Arc<Self> {
        Self::with_proxy(ca_bundle, cache_dir, None)
    }

    /// Like [`Self::new`], but sends its HTTPS requests through `proxy`.
    pub fn with_proxy(
        ca_bundle: PathBuf, cache_dir: Option<PathBuf>, proxy: Option<OutboundProxy>,
    ) -> Arc<Self> {
        let providers = Providers::new(LazyClient::new(ca_bundle, proxy), cache_dir);
        let relying_party = RelyingParty::new(providers.clone());
        Arc::new(Self { providers, verified: CredentialCache::new(), relying_party })
    }

    /// Returns the client for servers outside the mesh. It has a timeout and follows no redirects.
    ///
    /// # Errors
    /// Returns `FetchError` if the CA bundle cannot be read.
    pub fn http_client(&self) -> Result<reqwest::Client, FetchError> {
        self.providers.client.get()
    }

    /// Fetches the keys of the issuers of `edge` in the background, for as long as `edge` exists.
    /// Must be called on a tokio runtime.
    pub fn prefetch(&self, edge: &Arc<ServiceEdge>) {
        self.prefetch_with_options(edge, &NO_OPTIONS);
    }

    /// Like [`Self::prefetch`], for issuers that have further keys in `options`.
    pub fn prefetch_with_options(&self, edge: &Arc<ServiceEdge>, options: &ProxyOptions) {
        for issuer in edge.issuers.values() {
            self.providers.subscribe(edge, issuer, options.issuer(&issuer.name));
        }
    }

    /// Returns the request's user, or `None` if it has no credential of a kind that the service
    /// accepts. The first of `mesh-user`, `x-api-key` and `authorization` names the user.
    ///
    /// # Errors
    /// Returns `AuthError` if any of them is invalid, so that a valid credential cannot carry a
    /// forged one to the application.
    pub async fn authenticate(
        &self, edge: &Arc<ServiceEdge>, fields: &Fields, now: UnixMillis,
    ) -> Result<Option<Arc<Verified>>, AuthError> {
        self.authenticate_with_options((edge, &NO_OPTIONS), &ApiKeyIndex::default(), fields, now)
            .await
    }

    /// Like [`Self::authenticate`], for a service that has `options`, and the API `keys` besides
    /// those in `edge`. Results are cached by the address of `edge`, so a change to either needs
    /// another `Arc`.
    ///
    /// # Errors
    /// Those of [`Self::authenticate`].
    pub async fn authenticate_with_options(
        &self, (edge, options): (&Arc<ServiceEdge>, &ProxyOptions), keys: &ApiKeyIndex,
        fields: &Fields, now: UnixMillis,
    ) -> Result<Option<Arc<Verified>>, AuthError> {
        let (service, mut first) = (edge.service.as_str(), None);
        for credential in find_credentials(edge, fields)? {
            let Some(credential) = credential else { continue };
            let verified = match self.verified.get(service, credential.bytes) {
                Some(cached) if cached.is_reusable(edge, credential.kind, now) => cached,
                Some(_) | None => {
                    let new = Arc::new(
                        Box::pin(verify(&self.providers, (edge, options), keys, credential, now))
                            .await?,
                    );
                    let bytes = size_of_claims(&new.user.claims);
                    self.verified.insert(service, credential.bytes, new.clone(), bytes);
                    new
                }
            };
            first.get_or_insert(verified);
        }
        Ok(first)
    }

    /// Returns whether the same user sources still accept `verified`, so that its streams may
    /// continue.
    pub fn still_valid(&self, edge: &ServiceEdge, verified: &Verified, now: UnixMillis) -> bool {
        self.still_valid_with_options((edge, &NO_OPTIONS), &ApiKeyIndex::default(), verified, now)
    }

    /// Like [`Self::still_valid`], for a service that has options and further API `keys`.
    pub fn still_valid_with_options(
        &self, settings: (&ServiceEdge, &ProxyOptions), keys: &ApiKeyIndex, verified: &Verified,
        now: UnixMillis,
    ) -> bool {
        verified.still_valid(settings, keys, now)
    }

    /// Returns a condition for each service whose issuer's keys cannot be fetched, and for each site
    /// whose logins fail.
    pub fn conditions(&self, now: UnixMillis) -> Vec<Condition> {
        [self.providers.conditions(now), self.relying_party.failures.conditions(now)].concat()
    }

    /// Waits for a logout whose grant the provider did not revoke, which the servers must learn of.
    pub async fn next_logout(&self) -> Option<Logout> {
        self.relying_party.next_logout().await
    }

    /// Decides what a gateway does with a request to `site`, which must be a site of `edge`.
    pub async fn login(
        &self, edge: &Arc<ServiceEdge>, site: &Site, request: LoginRequest<'_>, now: UnixMillis,
    ) -> LoginStep {
        self.login_with_options((edge, &NO_OPTIONS), (site, ""), request, now).await
    }

    /// Like [`Self::login`], for a gateway that has options and runs on the host `node`.
    pub async fn login_with_options(
        &self, settings: (&Arc<ServiceEdge>, &ProxyOptions), (site, node): (&Site, &str),
        request: LoginRequest<'_>, now: UnixMillis,
    ) -> LoginStep {
        let step = self.relying_party.step(settings, (site, node), request, now);
        step.await.unwrap_or_else(LoginStep::Reject)
    }
}

impl fmt::Debug for AuthRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthRuntime").finish_non_exhaustive()
    }
}
