//! The state of a worker, and the state that all workers share.
//!
//! Each worker is one thread with its own runtime. A connection stays on one worker, so pools,
//! buffers and load-balancing state are not contended.

pub(crate) mod route_state;
pub(crate) mod thread;

use std::sync::Arc;
use std::time::Duration;

use mesh_auth::AuthRuntime;
use mesh_core::resource::{Endpoint, EndpointState};
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::{http1, http2};
use mesh_telemetry::trace::IdGenerator;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::route_state::RouteState;
use crate::attest::Callers;
use crate::config::{LocalCallers, ProxyLimits};
use crate::connection::handoff::Handoffs;
use crate::connection::tracker::{AuthzCheck, ConnectionTracker, Registration};
use crate::connection::verdicts::LocalVerdicts;
use crate::non_service_limit::NonServiceLimit;
use crate::state::caller_listeners::CallerListeners;
use crate::state::config_store::ConfigStore;
use crate::state::identities::Identities;
use crate::state::members::MemberState;
use crate::state::model::ProxyConfig;
use crate::state::name_ports::NamePorts;
use crate::state::overload::OverloadState;
use crate::state::rate_limiter::Limiter;
use crate::state::shares::HostShares;
use crate::telemetry::Recorder;
use crate::telemetry::exposition::MetricsRenderer;
use crate::upstream::endpoints::{InFlight, IsEjected, LoadBalancer, PickParams};
use crate::upstream::external::{ExternalClients, ExternalResolver, ExternalTrust};
use crate::upstream::pool::WorkerLinks;
use crate::upstream::resilience::ResilienceRegistry;

/// How long an unreachable external address is avoided, if there are others.
const UNREACHABLE_COOLDOWN: Duration = Duration::from_secs(10);

/// How long requests fail at once after a host whose lease has expired did not respond.
const GONE_COOLDOWN: Duration = Duration::from_secs(3);

/// The state that all workers of a host share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) config: Arc<ConfigStore>,
    pub(crate) identities: Arc<Identities>,
    pub(crate) callers: Arc<Callers>,
    pub(crate) limiter: Arc<Limiter>,
    /// Verifies end users.
    pub(crate) auth: Arc<AuthRuntime>,
    /// The root CAs that verify external services.
    pub(crate) external_roots: Arc<ExternalTrust>,
    /// Resolves the host names of external services.
    pub(crate) resolver: Arc<ExternalResolver>,
    pub(crate) resilience: Arc<ResilienceRegistry>,
    pub(crate) members: Arc<MemberState>,
    pub(crate) handoffs: Handoffs,
    pub(crate) name_ports: NamePorts,
    pub(crate) spools: Arc<crate::body::spool_budget::SpoolBudget>,
    pub(crate) overload: OverloadState,
    pub(crate) shares: HostShares,
    pub(crate) caller_listeners: CallerListeners,
    pub(crate) metrics_renderer: MetricsRenderer,
    pub(crate) local_callers: LocalCallers,
    pub(crate) non_service_limit: NonServiceLimit,
    pub(crate) dns_zone: String,
    pub(crate) limits: ProxyLimits,
    /// Application connections that are bound to one client connection. They are shared because
    /// that client's requests can arrive at any worker.
    pub(crate) bound_apps: Arc<http1::Client>,
    /// The connections of each worker.
    pub(crate) trackers: Vec<Arc<ConnectionTracker>>,
    /// Tracks the accept loops, so that a drain knows when no more connections can arrive.
    pub(crate) accepting: TaskTracker,
    /// Cancelled when the proxy stops accepting connections.
    pub(crate) closing: CancellationToken,
    /// Cancelled when idle client connections are to be closed.
    pub(crate) close_idle: CancellationToken,
}

/// The state of one worker thread, shared by the tasks that run on it.
#[derive(Debug)]
pub struct Worker {
    pub(crate) shared: Arc<Shared>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) links: Arc<WorkerLinks>,
    pub(crate) connections: Arc<ConnectionTracker>,
    pub(crate) balancer: LoadBalancer,
    pub(crate) route_state: RouteState,
    pub(crate) ids: IdGenerator,
    /// HTTP/1.1 connections to local applications.
    pub(crate) apps: Arc<http1::Client>,
    /// HTTP/2 connections to local applications.
    pub(crate) h2_apps: http2::Client,
    pub(crate) external_clients: ExternalClients,
    pub(crate) future_cache: http1::FutureCache,
    pub(crate) local_verdicts: LocalVerdicts,
    pub(crate) runtime: Handle,
}

impl Worker {
    pub(crate) fn load(&self) -> Arc<ProxySnapshot> {
        self.shared.config.load()
    }

    /// Spawns `work` on this worker. The task does not outlive the worker.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(work);
    }

    /// Like `spawn`, for an accept loop that runs until `closing` is cancelled.
    pub(crate) fn spawn_accepting(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn(self.shared.accepting.track_future(work));
    }

    /// Registers a request and only then loads the config that it is authorized against. Any change
    /// is therefore either in that config or caught by the next check.
    pub(crate) fn register_and_load(&self, check: AuthzCheck) -> (Registration, Arc<ProxyConfig>) {
        let registered = self.connections.register(check);
        (registered, self.shared.config.current())
    }

    /// Picks an endpoint that is not in `tried`, avoiding ejected ones if possible.
    pub(crate) fn pick<'a>(
        &self, params: &PickParams<'a>, tried: &[&Endpoint],
    ) -> Option<&'a Endpoint> {
        let ejected = |endpoint: &Endpoint| {
            self.shared.resilience.is_ejected(&params.endpoints.service, endpoint)
        };
        let ejected: IsEjected<'_> = &ejected;
        // Skip the ejection lookups while no endpoint is ejected.
        let ejected = self.shared.resilience.has_ejections().then_some(ejected);
        self.balancer.pick(params, tried, ejected).or_else(|| self.pick_recovered(params, tried))
    }

    #[cold]
    fn pick_recovered<'a>(
        &self, params: &PickParams<'a>, tried: &[&Endpoint],
    ) -> Option<&'a Endpoint> {
        let mut all = self.shared.config.failover.recovered_endpoints(params.endpoints);
        all.retain(|one| {
            !tried.contains(one) && params.subset.is_none_or(|name| one.subsets.contains(name))
        });
        let draw = params.key.unwrap_or_else(|| self.balancer.draw());
        all.get((draw as usize).checked_rem(all.len())?).copied()
    }

    /// Avoids `endpoint` for a while after the attempt `in_flight` could not reach it, if nothing
    /// else would: an external endpoint has no health checks, and one that is gone is a last resort.
    pub(crate) fn avoid_unreachable(
        &self, in_flight: &InFlight, endpoint: &Endpoint, is_external: bool,
    ) {
        if is_external {
            self.balancer.back_off(in_flight, UNREACHABLE_COOLDOWN);
        } else if endpoint.state == EndpointState::Gone {
            in_flight.record_unreachable(GONE_COOLDOWN);
        }
    }

    /// Records that `endpoint` has responded.
    pub(crate) fn record_reached(&self, endpoint: &Endpoint) {
        if endpoint.state == EndpointState::Gone {
            self.balancer.responsive.record(&endpoint.node, std::time::Instant::now());
        }
    }

    /// Returns the endpoints in `params` that lack the further port `port`. If that is 0, returns those
    /// that probes have found to be down.
    pub(crate) fn excluded_endpoints<'a>(
        &self, params: &PickParams<'a>, port: u16,
    ) -> Vec<&'a Endpoint> {
        if port == 0 {
            return self.shared.config.failover.down_endpoints(params.endpoints);
        }
        self.shared.config.read_service(&params.endpoints.service, |settings| {
            let has_port = |one: &Endpoint| {
                settings.attributes(&one.node, &one.instance).is_some_and(|of| of.has_port(port))
            };
            params.endpoints.endpoints.iter().filter(|one| !has_port(one)).collect()
        })
    }

    /// Returns whether no endpoint in `params` can be expected to accept a request.
    pub(crate) fn all_refusing(&self, params: &PickParams<'_>) -> bool {
        let service = &params.endpoints.service;
        self.balancer
            .all_refusing(params, &|endpoint| self.shared.resilience.is_ejected(service, endpoint))
    }
}
