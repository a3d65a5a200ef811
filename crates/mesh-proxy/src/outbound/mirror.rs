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

use super::Source;
use super::exchange::Plan;
use super::retry::{Call, Client, refused};
use super::send::Limit;
use crate::body::ProxyBody;
use crate::body::tee::{Copied, Copying};
use crate::error::Refusal;
use crate::http::headers;
use crate::upstream::endpoints::Choice;
use crate::worker::Worker;
use crate::worker::route_state::Place;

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
pub(super) type UnderWay = oneshot::Sender<()>;

/// One mirrored request.
struct Sending {
    answered: oneshot::Receiver<()>,
    proxy: Arc<Worker>,
    source: Source,
    plan: Plan,
    head: RequestHead,
    _place: Place,
}

/// Prepares a mirrored copy of the request `head` and `body` for the destination in `mirror`.
/// Returns the body to use for the original request, and a handle that releases the copy when
/// dropped.
pub(super) fn copy(
    proxy: &Arc<Worker>, source: &Source, (called, plan): (&ServiceName, &Plan), mirror: &Mirror,
    head: &RequestHead, body: ProxyBody,
) -> (ProxyBody, Option<UnderWay>) {
    let service = mirror.service.as_ref().unwrap_or(called);
    let Some(place) = proxy.route_state.place() else {
        proxy.recorder.metrics.steering().mirror(&source.name, service.as_str(), "crowded");
        return (body, None);
    };
    let mut head = head.clone();
    head.fields.set(headers::MIRROR, b"1");
    // The copy must not use the connections that the client has logged in on.
    head.fields.remove(headers::CONNECTION_ID);
    let (under_way, answered) = oneshot::channel();
    let sending = Sending {
        answered,
        proxy: Arc::clone(proxy),
        source: source.clone(),
        plan: plan.elsewhere(service.clone(), mirror.subset.clone()),
        head,
        _place: place,
    };
    if body.is_end() {
        proxy.spawn(sending.run(None));
        return (body, Some(under_way));
    }
    let (parts, copied) = mpsc::channel(MIRROR_PARTS_MAX);
    proxy.spawn(sending.run(Some(copied)));
    (body.copied(Copying { parts, left: MIRROR_BODY_BYTES_MAX }), Some(under_way))
}

impl Sending {
    async fn run(mut self, copied: Option<mpsc::Receiver<Copied>>) {
        let body = match copied {
            None => Some(ProxyBody::empty()),
            // Give up on a long-running body, which is a stream and cannot be mirrored.
            Some(copied) => timeout(MIRROR_BODY, whole(copied)).await.ok().flatten(),
        };
        // Wait for the original, because the copy would compete with it for this worker's time.
        drop(timeout(MIRROR_AFTER, &mut self.answered).await);
        let outcome = match body {
            None => "body",
            Some(body) => match self.send(body).await {
                Ok(()) => "answered",
                Err(refusal) => {
                    tracing::debug!(service = %self.plan.service, why = %refusal, "copy failed");
                    "failed"
                }
            },
        };
        let dst = self.plan.service.as_str();
        self.proxy.recorder.metrics.steering().mirror(&self.source.name, dst, outcome);
    }

    /// Sends the request once to one endpoint, and reads the response to its end, because an
    /// application would treat an early disconnect as an error.
    async fn send(&mut self, body: ProxyBody) -> Result<(), Refusal> {
        let Self { proxy, source, plan, head, .. } = self;
        let none = || Refusal::NoEndpoint(plan.service.to_string());
        let to = (&plan.service, plan.called());
        let choice = Choice::of(&plan.snapshot, to, plan.subset.as_ref(), None);
        let endpoint = proxy.pick(&choice.ok_or_else(none)?, &[]);
        let endpoint = endpoint.ok_or_else(none)?;
        endpoint.instance.as_str().clone_into(&mut head.target.instance);
        let allowed = plan.timeout;
        let limit = Limit::new(Instant::now() + allowed, allowed);
        let call = Call::new(proxy, source, plan, None, Client::NONE);
        // Do not mirror to a service that is at its concurrency limit, but do not hold a permit
        // that real requests need either.
        drop(call.enter_now().map_err(|why| refused(why, &plan.service))?);
        let answer = call.send_to(endpoint, head, body, limit).await;
        let mut body = answer.map_err(|failed| failed.refusal)?.body;
        let reading = async { while let Some(Ok(_)) = poll_fn(|cx| body.poll_part(cx)).await {} };
        // The result no longer matters.
        drop(timeout(MIRROR_ANSWER, reading).await);
        Ok(())
    }
}

/// Collects the whole body, or returns `None` if it never ended.
async fn whole(mut copied: mpsc::Receiver<Copied>) -> Option<ProxyBody> {
    let mut body = Vec::new();
    loop {
        match copied.recv().await? {
            Copied::Data(data) => body.extend_from_slice(&data),
            Copied::End => return Some(ProxyBody::own(body)),
        }
    }
}
