//! Traffic mirroring. A mirrored request is sent after the original, which never waits for it, and
//! its response is discarded.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::name::ServiceName;
use mesh_core::resource::Mirror;
use mesh_http::message::Body;
use mesh_link::RequestHead;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::CallerIdentity;
use super::attempt::AttemptDeadline;
use super::retry::{ClientContext, OutboundRequest, permit_error};
use super::routing::RouteDecision;
use crate::body::ProxyBody;
use crate::body::tee::{MirrorChunk, MirrorTee};
use crate::error::RequestError;
use crate::http::headers;
use crate::upstream::endpoints::PickParams;
use crate::worker::Worker;
use crate::worker::route_state::MirrorPermit;

/// Maximum body size of a mirrored request, in bytes. Larger requests are not mirrored.
const MIRROR_BODY_BYTES_MAX: usize = 64 << 10;

/// Maximum number of body parts queued for a mirror.
const MIRROR_PARTS_MAX: usize = 64;

/// How long a mirrored request waits for the primary response to start.
const MIRROR_AFTER: Duration = Duration::from_millis(10);

/// How long the request body may take to arrive. Slower requests are not mirrored.
const MIRROR_BODY: Duration = Duration::from_secs(10);

/// How long a mirror's response is read after it starts, before it is cut off.
const MIRROR_ANSWER: Duration = Duration::from_secs(60);

/// Held while the original request is in flight. Dropping it releases the mirrored request.
pub(super) type MirrorHold = oneshot::Sender<()>;

/// One mirrored request.
struct MirrorTask {
    released: oneshot::Receiver<()>,
    worker: Arc<Worker>,
    source: CallerIdentity,
    decision: RouteDecision,
    head: RequestHead,
    _permit: MirrorPermit,
}

/// Prepares a mirrored copy of the request `head` and `body` for the destination in `mirror`.
/// Returns the body to use for the original request, and a handle that releases the copy when
/// dropped.
pub(super) fn start_mirror(
    worker: &Arc<Worker>, source: &CallerIdentity,
    (requested_service, decision): (&ServiceName, &RouteDecision), mirror: &Mirror,
    head: &RequestHead, body: ProxyBody,
) -> (ProxyBody, Option<MirrorHold>) {
    let service = mirror.service.as_ref().unwrap_or(requested_service);
    let Some(permit) = worker.route_state.try_acquire_mirror() else {
        worker.recorder.metrics.steering().mirror(&source.name, service.as_str(), "crowded");
        return (body, None);
    };
    let mut head = head.clone();
    head.fields.set(headers::MIRROR, b"1");
    if service != requested_service && *service != decision.service {
        head.fields.set(headers::FOREIGN_MIRROR, b"1");
    }
    // The copy must not use the connections that the client has logged in on.
    head.fields.remove(headers::CONNECTION_ID);
    let (hold, released) = oneshot::channel();
    let task = MirrorTask {
        released,
        worker: Arc::clone(worker),
        source: source.clone(),
        decision: decision.with_backend(service.clone(), mirror.subset.clone()),
        head,
        _permit: permit,
    };
    if body.is_end() {
        worker.spawn(task.run(None));
        return (body, Some(hold));
    }
    let (parts, chunks) = mpsc::channel(MIRROR_PARTS_MAX);
    worker.spawn(task.run(Some(chunks)));
    (body.with_mirror(MirrorTee { parts, remaining: MIRROR_BODY_BYTES_MAX }), Some(hold))
}

impl MirrorTask {
    async fn run(mut self, chunks: Option<mpsc::Receiver<MirrorChunk>>) {
        let body = match chunks {
            None => Some(ProxyBody::empty()),
            // Give up on a long-running body, which is a stream and cannot be mirrored.
            Some(chunks) => timeout(MIRROR_BODY, collect_body(chunks)).await.ok().flatten(),
        };
        // Wait for the original, because the copy would compete with it for this worker's time.
        drop(timeout(MIRROR_AFTER, &mut self.released).await);
        let outcome = match body {
            None => "body",
            Some(body) => match self.send(body).await {
                Ok(()) => "answered",
                Err(error) => {
                    tracing::debug!(service = %self.decision.service, why = %error, "mirrored request failed");
                    "failed"
                }
            },
        };
        let dst = self.decision.service.as_str();
        self.worker.recorder.metrics.steering().mirror(&self.source.name, dst, outcome);
    }

    /// Sends the request once to one endpoint, and reads the response to its end, because an
    /// application would treat an early disconnect as an error.
    async fn send(&mut self, body: ProxyBody) -> Result<(), RequestError> {
        let Self { worker, source, decision, head, .. } = self;
        // Only a route's first mirror is subscribed in advance.
        if !decision.snapshot.endpoints.contains_key(&decision.service) {
            decision.snapshot = worker.wait_for_routes(&decision.service).await?.0;
        }
        let no_endpoint = || RequestError::NoEndpoint(decision.service.to_string());
        let backend = (&decision.service, decision.backend_routes());
        let pick_params =
            PickParams::for_service(&decision.snapshot, backend, decision.subset.as_ref(), None);
        let endpoint = worker.pick(&pick_params.ok_or_else(no_endpoint)?, &[]);
        let endpoint = endpoint.ok_or_else(no_endpoint)?;
        endpoint.instance.as_str().clone_into(&mut head.target.instance);
        let request_timeout = decision.timeout;
        let deadline = AttemptDeadline::new(Instant::now() + request_timeout, request_timeout);
        let request = OutboundRequest::new(worker, source, decision, None, ClientContext::MIRROR);
        // Do not mirror to a service that is at its concurrency limit, but do not hold a permit
        // that real requests need either.
        drop(request.try_acquire_permit().map_err(|error| permit_error(error, &decision.service))?);
        let result = request.send_to(endpoint, head, body, deadline).await;
        let mut body = result.map_err(|failed| failed.error)?.body;
        let reading = async { while let Some(Ok(_)) = poll_fn(|cx| body.poll_part(cx)).await {} };
        // The result no longer matters.
        drop(timeout(MIRROR_ANSWER, reading).await);
        Ok(())
    }
}

/// Collects the whole body, or returns `None` if it never ended.
async fn collect_body(mut chunks: mpsc::Receiver<MirrorChunk>) -> Option<ProxyBody> {
    let mut body = Vec::new();
    loop {
        match chunks.recv().await? {
            MirrorChunk::Data(data) => body.extend_from_slice(&data),
            MirrorChunk::End => return Some(ProxyBody::from_bytes(body)),
        }
    }
}
