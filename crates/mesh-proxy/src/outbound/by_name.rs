//! Finds the external service that has the host name which a local client asks for.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use mesh_core::name::ServiceName;
use mesh_core::policy::egress::{HostIndex, HostPattern, RecordedHost, index_service};
use mesh_core::recording::{DecisionStage, Matchers};
use mesh_core::revision::Revision;
use mesh_http::http1::Raw;
use mesh_telemetry::kind_table::KindSample;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::{CallerIdentity, Destination, ServeFuture, local_caller_check, stream};
use crate::connection::tracker::Registration;
use crate::error::RequestError;
use crate::state::model::ProxyConfig;
use crate::worker::Worker;

impl Worker {
    /// Subscribes to the index of hosts, and waits for it until `deadline`.
    pub(crate) async fn host_index(&self, deadline: Instant) -> Option<Arc<HostIndex>> {
        self.shared.config.want(index_service());
        self.shared.config.wait_for(deadline, ProxyConfig::host_index).await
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
                if routes.allow_connection(&source.id) {
                    return Some(rule.service.clone());
                }
            }
        }
        candidates.first().map(|rule| rule.service.clone())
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
        let service =
            service.ok_or_else(|| RequestError::NoHost(index.explain_miss(host, &source.name)))?;
        match self.stricter_name(&index, source, host, &service).await {
            Some(name) => Err(RequestError::NoHost(format!(
                "{host} is the address of {name}, whose rules apply: ask for it by that name"
            ))),
            None => Ok(service),
        }
    }

    /// If `host` is an address in a network of `service`, returns a declared name that has this address,
    /// and denies `source` or has another gateway. An intercepted connection would follow that name too.
    async fn stricter_name(
        &self, index: &HostIndex, source: &CallerIdentity, host: &HostPattern,
        service: &ServiceName,
    ) -> Option<HostPattern> {
        let address: SocketAddr = host.to_string().parse().ok()?;
        index.in_network(address)?;
        let (_, own) = self.wait_for_routes(service).await.ok()?;
        let (names, mut lookups) = (&self.shared.resolver.names, Vec::new());
        for name in index.names_at_port(address.port()) {
            lookups.push(async move { (name, names.resolves_to(name, address).await) });
        }
        for (name, is_there) in join_all(lookups).await {
            let declares = |service: &ServiceName| self.declares(Some(source), service);
            let rules = index.candidates(name, declares, true);
            let Some(rule) = rules.first().filter(|_| is_there == Some(true)) else { continue };
            let is_as_open = self.wait_for_routes(&rule.service).await.is_ok_and(|(_, routes)| {
                routes.allow_connection(&source.id)
                    && routes.gateway().is_none_or(|gateway| own.gateway() == Some(gateway))
            });
            if !is_as_open {
                return Some(name.clone());
            }
        }
        None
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
