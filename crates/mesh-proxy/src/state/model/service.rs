//! A service with its settings, routes, rules, end users and sites.

use std::ops::Deref;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use mesh_auth::{AuthError, AuthRuntime, Verified};
use mesh_core::access::{
    AccessRequest, Decision, RequestContext, allows_as_user, decide_with_options,
    needs_user_with_options,
};
use mesh_core::inspect::Inspector;
use mesh_core::name::ServiceName;
use mesh_core::policy::{CanarySplit, ProxyOptions, RolloutOptions};
use mesh_core::recording::Matchers;
use mesh_core::resource::{ServiceAccess, ServiceEdge, ServiceRoutes};
use mesh_core::secret::ApiKeyIndex;
use mesh_core::time::UnixMillis;
use mesh_http::message::Fields;

use super::{External, RouteTable, Site};
use crate::state::config_store::ActiveConfig;

/// All that this agent knows of a service, except for its endpoints. The keys of `[service.NAME]`
/// that do not concern routing are its fields.
#[derive(Debug, Default)]
pub struct ServiceConfig {
    /// `None` until this agent has subscribed to the service.
    pub(crate) routes: Option<Arc<RouteTable>>,
    /// The definition of an external service.
    pub(crate) external: Option<Arc<External>>,
    /// The sites that the service is the gateway of, sorted by name.
    pub(crate) sites: Vec<Arc<Site>>,
    /// Its secrets and end-user settings. Only its hosts have them.
    pub(crate) edge: Option<Arc<ServiceEdge>>,
    /// Whether a rule depends on more than the caller's identity.
    pub(crate) reads_requests: bool,
    api_keys: ApiKeyIndex,
    access: Option<Arc<ServiceAccess>>,
    options: Arc<ProxyOptions>,
    /// Set for `TRANSPARENCY_KEPT_FOR` after the key `transparent` has ended.
    transparent_until: Option<Instant>,
}

/// Callers' hosts end their redirects a moment after the key, each at its own time. A call that
/// still arrives must not reach another host, or appear to come from loopback.
const TRANSPARENCY_KEPT_FOR: Duration = Duration::from_secs(30);

impl Deref for ServiceConfig {
    type Target = ProxyOptions;

    fn deref(&self) -> &ProxyOptions {
        &self.options
    }
}

/// What a connection must allow for the requests to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HttpLimits {
    pub(crate) max_header_bytes: usize,
    pub(crate) max_streams: usize,
    pub(crate) preserves_header_case: bool,
}

impl HttpLimits {
    pub(super) fn max(self, other: Self) -> Self {
        Self {
            max_header_bytes: self.max_header_bytes.max(other.max_header_bytes),
            max_streams: self.max_streams.max(other.max_streams),
            preserves_header_case: self.preserves_header_case || other.preserves_header_case,
        }
    }
}

impl ServiceConfig {
    /// The longest `peer_timeout`, in milliseconds.
    pub(crate) const PEER_TIMEOUT_MS_MAX: u64 = ProxyOptions::PEER_TIMEOUT_MS_MAX;

    /// Returns the service `name` in `received`, which is `before` if no part of it has changed.
    pub(super) fn convert(
        name: &ServiceName, received: &ActiveConfig, before: Option<&Arc<Self>>,
    ) -> Arc<Self> {
        let (routes, access) =
            (received.snapshot.routes.get(name), received.snapshot.access.get(name));
        let edge = received.edges.of(name);
        let options = received.options.shared(name).unwrap_or(&Self::unknown().options);
        let unchanged = before.filter(|before| {
            Arc::ptr_eq(&before.options, options)
                && !before.has_outlived_transparency()
                && is_same(before.routes.as_ref().map(|table| &table.compiled), routes)
                && is_same(before.access.as_ref(), access)
                && is_same(before.edge.as_ref(), edge)
        });
        if let Some(unchanged) = unchanged {
            return Arc::clone(unchanged);
        }
        let outside = routes.and_then(|routes| routes.outside.as_deref());
        let kept_until = |before: &Arc<Self>| match before.options.is_transparent() {
            true => Some(Instant::now() + TRANSPARENCY_KEPT_FOR),
            false => before.transparent_until.filter(|_| !before.has_outlived_transparency()),
        };
        let enforced = access.map(Arc::as_ref).or(outside.map(|outside| &outside.access));
        let mut rules = enforced.into_iter().flat_map(|access| &access.rules);
        Arc::new(Self {
            reads_requests: rules.any(|rule| !rule.http.is_empty() || rule.conditions().is_some()),
            routes: routes.map(|routes| Arc::new(RouteTable::of_service(routes, options))),
            external: outside.map(|outside| Arc::new(External::new(outside, options))),
            sites: edge.map(|edge| Site::all_of(edge, options)).unwrap_or_default(),
            edge: edge.cloned(),
            api_keys: received.edges.api_keys(name),
            access: access.cloned(),
            options: Arc::clone(options),
            transparent_until: before.filter(|_| !options.is_transparent()).and_then(kept_until),
        })
    }

    /// Returns whether calls are carried as those of a transparent service.
    pub(crate) fn is_transparent(&self) -> bool {
        self.options.is_transparent() || self.transparent_until.is_some()
    }

    /// Returns whether callers' hosts redirect its addresses.
    pub(crate) fn is_redirected(&self) -> bool {
        self.options.is_transparent()
    }

    pub(crate) fn pins_addresses(&self) -> bool {
        self.clustered || self.is_transparent()
    }

    pub(crate) fn preserves_source_address(&self) -> bool {
        self.preserve_source_address.unwrap_or(self.pins_addresses())
    }

    /// Returns whether converting the service again would end its transparency.
    pub(crate) fn has_outlived_transparency(&self) -> bool {
        self.transparent_until.is_some_and(|until| until <= Instant::now())
    }

    /// Returns a service that has only these `options`.
    #[cfg(feature = "testing")]
    pub fn for_test(options: ProxyOptions) -> Self {
        Self { options: Arc::new(options), ..Self::default() }
    }

    pub(super) fn unknown() -> &'static Arc<Self> {
        static UNKNOWN: LazyLock<Arc<ServiceConfig>> = LazyLock::new(Arc::default);
        &UNKNOWN
    }

    fn compiled_routes(&self) -> Option<&ServiceRoutes> {
        self.routes.as_ref().map(|table| &*table.compiled)
    }

    /// Returns the rules that this host enforces: those of a hosted or an external service.
    pub(crate) fn rules(&self) -> Option<Rules<'_>> {
        let external = || Some(&self.compiled_routes()?.outside.as_ref()?.access);
        Some(Rules { access: self.access.as_deref().or_else(external)?, service: self })
    }

    /// Returns whether both decide all requests alike. It compares addresses, so it may miss that.
    pub(crate) fn has_same_rules(&self, other: &Self) -> bool {
        let address =
            |service: &Self| service.rules().map(|rules| std::ptr::from_ref(rules.access));
        Arc::ptr_eq(&self.options, &other.options) && address(self) == address(other)
    }

    /// Returns what the service's rules and routes look at in a request.
    pub(crate) fn inspector(&self) -> Inspector<'_> {
        Inspector::new(self.rules().map(|rules| rules.access), self.compiled_routes(), self)
    }

    pub(crate) fn http_limits(&self) -> HttpLimits {
        HttpLimits {
            max_header_bytes: self.max_header_bytes(),
            max_streams: self.max_streams(),
            preserves_header_case: self.preserve_header_case,
        }
    }

    /// How long established connections wait for an agent that does not respond, in milliseconds.
    pub(crate) fn peer_timeout_ms(&self) -> u64 {
        self.peer_timeout_ms.unwrap_or(ProxyOptions::PEER_TIMEOUT_MS)
    }

    /// Returns the current step of the service's rollout.
    pub(crate) fn rollout(&self) -> Option<Rollout> {
        let split = CanarySplit::clone(self.rollout.as_ref()?);
        Some(Rollout { split, keys: self.rollout_keys.unwrap_or_default() })
    }

    /// Verifies the end user's credential in `fields`, if the service accepts one and there is one.
    pub(crate) async fn authenticate(
        &self, auth: &AuthRuntime, fields: &Fields, now: UnixMillis,
    ) -> Result<Option<Arc<Verified>>, AuthError> {
        let Some(edge) = &self.edge else { return Ok(None) };
        auth.authenticate_with_options((edge, self), &self.api_keys, fields, now).await
    }

    /// Returns whether the credential of `user` is accepted at `now`.
    pub(crate) fn accepts_user(
        &self, auth: &AuthRuntime, user: &Verified, now: UnixMillis,
    ) -> bool {
        self.edge.as_deref().is_some_and(|edge| {
            auth.still_valid_with_options((edge, self), &self.api_keys, user, now)
        })
    }

    /// Starts fetching the keys of the service's issuers.
    pub(crate) fn prefetch_keys(&self, auth: &AuthRuntime) {
        if let Some(edge) = &self.edge {
            auth.prefetch_with_options(edge, self);
        }
    }
}

fn is_same<T>(a: Option<&Arc<T>>, b: Option<&Arc<T>>) -> bool {
    a.map(Arc::as_ptr) == b.map(Arc::as_ptr)
}

/// The access rules and rate limits of a service.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules<'a> {
    access: &'a ServiceAccess,
    service: &'a ServiceConfig,
}

impl Deref for Rules<'_> {
    type Target = ServiceAccess;

    fn deref(&self) -> &ServiceAccess {
        self.access
    }
}

impl<'a> Rules<'a> {
    pub(crate) fn decide(
        self, request: &AccessRequest<'_>, context: RequestContext<'_>,
    ) -> Decision {
        decide_with_options(self.access, self.service, request, context)
    }

    /// Returns whether a rule that requires an end user allows the request.
    pub(crate) fn allow_as_user(
        self, request: &AccessRequest<'_>, context: RequestContext<'_>,
    ) -> bool {
        allows_as_user(self.access, self.service, request, context)
    }

    /// Returns whether the request is denied only because it has no end user.
    pub(crate) fn need_user(
        self, request: &AccessRequest<'_>, context: RequestContext<'_>,
    ) -> bool {
        needs_user_with_options(self.access, self.service, request, context)
    }

    /// Returns what the rules look at in a request, without the routes.
    pub(crate) fn inspector(self) -> Inspector<'a> {
        Inspector::new(Some(self.access), None, self.service)
    }

    /// Returns what is recorded of a request for `mesh plan`.
    pub(crate) fn matchers(self) -> Matchers {
        Matchers::for_access(self.access, self.service.compiled_routes(), self.service)
    }
}

/// The current step of a rollout.
#[derive(Debug)]
pub(crate) struct Rollout {
    split: CanarySplit,
    keys: RolloutOptions,
}

impl Deref for Rollout {
    type Target = CanarySplit;

    fn deref(&self) -> &CanarySplit {
        &self.split
    }
}

impl Rollout {
    /// Returns whether a canary instance is warming up, if a host has sent it `requests` and the
    /// first of them was `age_ms` ago.
    pub(crate) fn is_warming_up(&self, age_ms: u64, requests: u64) -> bool {
        self.keys.is_warming_up(age_ms, requests)
    }
}
