//! Finds the external service that has the host name which a local client asks for.

use std::sync::Arc;

use mesh_core::access::{AccessRequest, RequestContext, decide_with_options};
use mesh_core::name::ServiceName;
use mesh_core::policy::egress::{HostIndex, HostPattern, RecordedHost, index_service};
use mesh_core::recording::{DecisionStage, Matchers};
use mesh_core::resource::ServiceRoutes;
use mesh_core::revision::Revision;
use mesh_http::http1::Raw;
use mesh_telemetry::kind_table::KindSample;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::{CallerIdentity, Destination, ServeFuture, local_caller_check, stream};
use crate::connection::tracker::Registration;
use crate::error::RequestError;
use crate::state::config_store::ActiveConfig;
use crate::worker::Worker;

impl Worker {
    /// Subscribes to the index of hosts, and waits for it until `deadline`.
    pub(crate) async fn host_index(&self, deadline: Instant) -> Option<Arc<HostIndex>> {
        self.shared.config.want(index_service());
        self.shared.config.wait_for(deadline, ActiveConfig::host_index).await
    }

    /// Returns the service that `host` stands for, and records that `source` has asked for it.
    /// `may_pass` says whether the connection goes ahead without one.
    pub(crate) async fn service_of_host(
        &self, index: &HostIndex, source: Option<&CallerIdentity>, host: &HostPattern,
        may_pass: bool,
    ) -> Option<ServiceName> {
        let candidates = index.candidates(host, |service| self.declares(source, service), may_pass);
        if let Some(source) = source {
            self.record_host(source, host, may_pass);
            for rule in candidates.iter().filter(|_| candidates.len() > 1) {
                let Ok((_, routes)) = self.wait_for_routes(&rule.service).await else { break };
                if self.allows_connection(source, &routes) {
                    return Some(rule.service.clone());
                }
            }
        }
        candidates.first().map(|rule| rule.service.clone())
    }

    /// Returns whether the rules of the external service with `routes` allow `source` a connection.
    pub(crate) fn allows_connection(
        &self, source: &CallerIdentity, routes: &ServiceRoutes,
    ) -> bool {
        let (request, config) =
            (AccessRequest { caller: &source.id, http: None }, self.shared.config.load_active());
        routes.outside.as_ref().is_some_and(|external| {
            let options = config.options.of(&routes.service);
            decide_with_options(&external.access, options, &request, RequestContext::default())
                .allowed
        })
    }

    /// Returns whether `source` has `service` among its upstreams.
    pub(crate) fn declares(&self, source: Option<&CallerIdentity>, service: &ServiceName) -> bool {
        let caller = source.and_then(|source| source.id.as_service());
        caller.is_some_and(|(_, caller)| self.shared.config.declares(caller, service))
    }

    /// Like `service_of_host`, for a CONNECT request.
    pub(super) async fn service_of_tunnel(
        &self, source: &CallerIdentity, host: &HostPattern,
    ) -> Result<ServiceName, RequestError> {
        let Some(index) = self.host_index(Instant::now() + self.shared.limits.first_use).await
        else {
            let text =
                format!("no server has told this agent yet which service has the host {host}");
            return Err(RequestError::NoHost(text));
        };
        let service = self.service_of_host(&index, Some(source), host, false).await;
        service.ok_or_else(|| RequestError::NoHost(index.explain_miss(host, &source.name)))
    }

    fn record_host(&self, source: &CallerIdentity, host: &HostPattern, may_pass: bool) {
        let recorded = RecordedHost::new(host.clone(), may_pass);
        let sample = KindSample {
            service: index_service(),
            stage: &DecisionStage::Route,
            revision: Revision::ZERO,
            caller: &source.id,
            method: recorded.method(),
            path: &recorded.path(),
            ambiguous: false,
            denied: false,
        };
        let matchers = || Matchers::none(self.load().host.trust_domain.clone());
        self.recorder.kinds().count_literal(&sample, &matchers);
    }
}

/// Serves an intercepted connection to a host of an external service.
pub(crate) fn serve(
    worker: Arc<Worker>, caller: Raw<TcpStream>, source: Result<CallerIdentity, RequestError>,
    destination: Destination, registration: Registration,
) -> ServeFuture {
    registration.set_check(local_caller_check(&source));
    ServeFuture(Box::pin(async move {
        let (routes, close) =
            (worker.wait_for_routes(&destination.service).await, &registration.close);
        let destination = (destination, false);
        Box::pin(stream::serve(&worker, caller, source, destination, routes, close)).await;
    }))
}
