//! Tells endpoints what only the caller knows: that a client connection with connection-bound
//! authentication has closed, and how a metered request has ended.

use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode};
use mesh_core::name::ServiceName;
use mesh_core::resource::Endpoint;
use mesh_http::message::Fields;
use mesh_link::{LinkClient, RequestHead, Target};
use tokio::time::timeout;

use super::CallerIdentity;
use crate::http::headers::{CONNECTION_CLOSED, OUTCOME};
use crate::upstream::binding::BoundConnection;
use crate::upstream::pool::LinkKey;
use crate::worker::Worker;

/// The timeout for notifying one endpoint. An endpoint that is not reached closes its connections
/// once they are idle.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Tells every endpoint pinned to `bound`, a connection of `source`, to close its dedicated
/// application connections.
pub(super) async fn notify_endpoints(
    worker: Arc<Worker>, source: CallerIdentity, bound: BoundConnection,
) {
    let connection_id = bound.id;
    for (service, endpoint) in bound.into_pinned() {
        let target = Target { instance: endpoint.instance.to_string(), ..Target::default() };
        if worker.load().is_local(&service, &endpoint) {
            worker.release_bound_connections(
                (&source.id.to_string().into(), None),
                connection_id,
                &service,
                &target,
            );
            continue;
        }
        let notice = (CONNECTION_CLOSED, format!("{connection_id:x}"));
        notify(&worker, &source, (&service, &endpoint), notice, LinkClient::is_extended).await;
    }
}

/// Tells the `endpoint` that got the first attempt of the request `id` which `status` its caller got.
pub(super) async fn report_outcome(
    worker: Arc<Worker>, source: CallerIdentity, (service, endpoint): (ServiceName, Endpoint),
    (id, status): (u128, StatusCode),
) {
    if worker.load().is_local(&service, &endpoint) {
        return worker.shared.config.meters().settle(id, status);
    }
    let notice = (OUTCOME, format!("{id:x} {}", status.as_u16()));
    // Both came with minor version 2.
    notify(&worker, &source, (&service, &endpoint), notice, LinkClient::accepts_probes).await;
}

/// Sends a header to the agent of `endpoint`, if that `understands` it. An older agent would treat it
/// as a real request.
async fn notify(
    worker: &Arc<Worker>, source: &CallerIdentity, (service, endpoint): (&ServiceName, &Endpoint),
    (name, value): (&'static str, String), understands: fn(&LinkClient) -> bool,
) {
    let target = Target { instance: endpoint.instance.to_string(), ..Target::default() };
    let mut fields = Fields::new();
    fields.set(name, value.as_bytes());
    let (path, upgrade) = (Some("*".to_owned()), String::new());
    let head =
        RequestHead { target, method: Method::OPTIONS, path, authority: None, upgrade, fields };
    let destination = worker.load().link_identity(service);
    let key = LinkKey::new(source.id.clone(), destination, endpoint.address, None);
    let sending = async {
        let (link, _) = worker.links.get_link(&key, &source.svid, TIMEOUT).await.ok()?;
        link.wait_for_peer_settings().await;
        let (_, response) = understands(&link).then(|| link.open_http(&head, true))?.ok()?;
        response.await.ok()
    };
    if !matches!(timeout(TIMEOUT, sending).await, Ok(Some(_))) {
        tracing::debug!(%service, "cannot send {name} to an endpoint");
    }
}
