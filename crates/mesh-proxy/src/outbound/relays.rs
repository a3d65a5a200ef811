//! The endpoints of an external service whose address another stage picks: its egress gateways, or
//! this host for a connection by name.
//!
//! Their instance is the service's name, which is how a gateway learns the destination.

use std::sync::Arc;

use mesh_core::resource::{Endpoint, EndpointState, ServiceEndpoints, ServiceRoutes};
use mesh_core::revision::Revision;
use mesh_core::snapshot::ProxySnapshot;
use mesh_link::{Code, LinkError};
use tokio::time::Instant;

use crate::error::RequestError;
use crate::state::model::ProxyConfig;
use crate::worker::Worker;

impl Worker {
    /// Returns the endpoints of the external service of `routes`, for a connection that `is_by_name`
    /// or one to any of its hosts.
    pub(crate) async fn external_endpoints(
        self: &Arc<Self>, snapshot: &ProxySnapshot, routes: &ServiceRoutes, is_by_name: bool,
    ) -> Result<Arc<ServiceEndpoints>, RequestError> {
        let service = &routes.service;
        let unknown = || RequestError::NoRoutes(service.to_string());
        let (external, instance) =
            routes.outside.as_ref().zip(service.as_str().parse().ok()).ok_or_else(unknown)?;
        if external.hosts.is_empty() && !is_by_name {
            return Err(RequestError::NoHost(format!(
                "{service} has only wildcards: dial a host by its own name, through HTTPS_PROXY or interception"
            )));
        }
        let endpoints = match routes.gateway() {
            Some(gateway) => {
                let find = |config: &ProxyConfig| {
                    let settings = config.service(gateway);
                    let all = config.snapshot.endpoints.get(gateway)?.endpoints.iter();
                    let mut all: Vec<_> = all
                        .filter(|one| {
                            settings
                                .attributes(&one.node, &one.instance)
                                .is_some_and(|it| it.egress_gateway)
                        })
                        .map(|one| Endpoint { instance: Clone::clone(&instance), ..one.clone() })
                        .collect();
                    all.sort_by(|a, b| (&a.node, a.state).cmp(&(&b.node, b.state)));
                    all.dedup_by(|a, b| a.node == b.node);
                    Some(all)
                };
                let deadline = Instant::now() + self.shared.limits.first_use;
                let all = self.shared.config.wait_for(deadline, find).await.ok_or_else(unknown)?;
                if all.is_empty() {
                    let what = format!("{gateway}, the egress gateway of {service}");
                    return Err(RequestError::NoEndpoint(what));
                }
                all
            }
            None if is_by_name => vec![Endpoint {
                instance,
                node: snapshot.host.node.clone(),
                address: ([0, 0, 0, 0], 0).into(),
                port: 1,
                weight: 1,
                zone: None,
                subsets: Vec::new(),
                state: EndpointState::Healthy,
            }],
            None => return self.resolve_external(snapshot, service, external).await,
        };
        let (service, revision) = (service.clone(), Revision::ZERO);
        Ok(self.shared.resolver.keep_relays(ServiceEndpoints {
            service,
            revision,
            endpoints,
            address: None,
        }))
    }
}

/// Rewords `error` if it came from an egress gateway. The link carries only the code in `cause`.
pub(super) fn blame_gateway(
    error: RequestError, cause: &LinkError, routes: Option<&ServiceRoutes>,
) -> RequestError {
    let Some((routes, gateway)) = routes.and_then(|it| Some((it, it.gateway()?))) else {
        return error;
    };
    match error {
        RequestError::Denied { caller, service, .. } => {
            let rule = format!("the rules or allow_networks (see the log of {gateway})");
            RequestError::Denied { rule, caller, service }
        }
        _ if *cause == LinkError::Reset(Code::UNAVAILABLE) => RequestError::Connect(format!(
            "{}: its gateway cannot resolve or reach the host; see the log of {gateway}",
            routes.service
        )),
        error => error,
    }
}
