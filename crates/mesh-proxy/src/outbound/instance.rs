//! Connections to one particular instance, for clients that do their own load balancing.
//!
//! They skip routes, retries, hedging and fallbacks, so that no other instance ever responds. The
//! callee authorizes them like any other.

use std::sync::Arc;

use mesh_core::name::{InstanceId, NodeName, ServiceName};
use mesh_core::resource::{Endpoint, EndpointState};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use super::{ServeFuture, TargetMode, local_caller_check, serve_http, stream};
use crate::connection::tracker::Registration;
use crate::upstream::endpoints::PickParams;
use crate::worker::Worker;

/// Identifies an instance in the mesh.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InstanceTarget {
    /// Its service.
    pub service: ServiceName,
    /// Its node.
    pub node: NodeName,
    /// Its name on that node.
    pub instance: InstanceId,
}

impl InstanceTarget {
    /// Returns the instance's endpoint, unless its agent would reject the request.
    pub(super) fn pick<'e>(
        &self, worker: &Worker, params: &PickParams<'e>,
    ) -> Option<&'e Endpoint> {
        let (all, key) = (&params.endpoints.endpoints, (&self.node, &self.instance));
        let at = all.binary_search_by(|one| (&one.node, &one.instance).cmp(&key)).ok()?;
        worker.balancer.note_pick();
        // The client may not know yet that the instance is draining.
        all.get(at).filter(|one| one.state.usable() || one.state == EndpointState::Draining)
    }
}

/// Serves one local connection to `target`, using the protocol of its service.
pub(crate) async fn serve(
    worker: Arc<Worker>, caller: TcpStream, target: Arc<InstanceTarget>, registration: Registration,
) -> ServeFuture {
    let source = worker.identify(&caller, None, &registration);
    let routes = worker.wait_for_routes(&target.service).await;
    if routes.as_ref().is_ok_and(|(_, routes)| routes.protocol.is_some_and(|p| p.is_http())) {
        let mode = TargetMode::Instance(target);
        return ServeFuture(Box::pin(serve_http(worker, caller, source, mode, registration)));
    }
    registration.set_check(local_caller_check(&source));
    ServeFuture(Box::pin(async move {
        let (service, close) = (target.service.clone(), &registration.close);
        Box::pin(stream::serve(&worker, caller, source, service, Some(target), routes, close))
            .await;
    }))
}
