//! Serves an intercepted plain HTTP connection to an external host, on which each request may name
//! another host. Every request is judged like the first of a connection.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_core::name::ServiceName;
use mesh_core::path::host_and_port;
use mesh_core::policy::egress::HostPattern;
use mesh_http::http1::Raw;
use tokio::net::TcpStream;

use super::http_proxy::ProxiedHost;
use super::{CallerIdentity, HttpTarget, ServeFuture, TargetMode, serve_http};
use crate::connection::tracker::Registration;
use crate::error::RequestError;
use crate::worker::Worker;

/// What the client has dialed, and the host of its first request.
#[derive(Clone, Debug)]
pub(crate) struct InterceptedHost {
    pub(crate) service: ServiceName,
    pub(crate) host: HostPattern,
    pub(crate) address: SocketAddr,
    /// Whether a connection to no declared host goes ahead.
    pub(crate) may_pass: bool,
}

impl InterceptedHost {
    pub(crate) fn serve(
        self, worker: Arc<Worker>, caller: Raw<TcpStream>, source: CallerIdentity,
        registration: Registration,
    ) -> ServeFuture {
        let target =
            HttpTarget { mode: TargetMode::Intercepted(Box::new(self)), ..HttpTarget::by_host() };
        ServeFuture(Box::pin(serve_http(worker, caller, Ok(source), target, registration)))
    }

    /// Returns where a request for `authority` goes.
    pub(super) async fn find(
        &self, worker: &Worker, source: &CallerIdentity, authority: &str,
    ) -> Result<ProxiedHost, RequestError> {
        let first = || ProxiedHost::Tcp(self.service.clone(), Box::new(self.host.clone()));
        let named = host_and_port(authority).ok();
        let host = named.and_then(|(name, _)| HostPattern::host(&name, self.address.port()).ok());
        let Some(host) = host.filter(|host| !host.is_address() && *host != self.host) else {
            return Ok(first());
        };
        let index = worker.shared.config.current().host_index().unwrap_or_default();
        let found = worker.service_of_host(&index, Some(source), &host, self.may_pass).await;
        if let Some(service) = found {
            return Ok(ProxiedHost::Tcp(service, Box::new(host)));
        }
        // A connection of its own would pass through to the same server.
        let (_, routes) = worker.wait_for_routes(&self.service).await?;
        match self.may_pass && routes.gateway().is_none() && index.originating(&host).is_none() {
            true => Ok(first()),
            false => Err(RequestError::NoHost(index.explain_miss(&host, &source.name))),
        }
    }
}
