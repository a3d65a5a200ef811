//! Copies of calls: sent after the call itself, which never waits for them; their answers go nowhere.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_core::name::ServiceName;
use mesh_core::resource::Mirror;
use mesh_http::message::{Body, Part};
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

/// Bytes of a request that is copied; a longer one is not.
const MIRROR_BODY_BYTES_MAX: usize = 64 << 10;

/// Parts of it that wait to be copied.
const MIRROR_PARTS_MAX: usize = 64;

/// How long a copy waits for the answer to the call itself to begin.
const MIRROR_AFTER: Duration = Duration::from_millis(10);

/// How long it may take to arrive; what lasts longer is not copied.
const MIRROR_BODY: Duration = Duration::from_secs(10);

/// How long the answer to a copy is read once it began; then it is cut off.
const MIRROR_ANSWER: Duration = Duration::from_secs(60);

/// Held as long as a call is under way whose copy waits for it.
pub(super) type UnderWay = oneshot::Sender<()>;

/// One copy on its way.
struct Sending {
    answered: oneshot::Receiver<()>,
    proxy: Arc<Worker>,
    source: Source,
    plan: Plan,
    head: RequestHead,
    _place: Place,
}

/// Sends a copy of the call that `head` and `body` are, by `plan`, to where `mirror` says, once what is
/// given back with the body is dropped. The body is the call's own.
pub(super) fn copy(
    proxy: &Arc<Worker>, source: &Source, (called, plan): (&ServiceName, &Plan), mirror: &Mirror,
    head: &RequestHead, body: ProxyBody,
) -> (ProxyBody, Option<UnderWay>) {
    let service = mirror.service.as_ref().unwrap_or(called);
    let Some(place) = proxy.tally.place() else {
        proxy.metrics.steering().mirror(&source.name, service.as_str(), "crowded");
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
            // one that lasts is no request to copy
            Some(copied) => timeout(MIRROR_BODY, whole(copied)).await.ok().flatten(),
        };
        // what a copy takes of this worker's time would be missing to the call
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
        self.proxy.metrics.steering().mirror(&self.source.name, dst, outcome);
    }

    /// Sends it to one endpoint, once, and reads the answer to its end: an application that is cut
    /// off in the middle of one would take that for a fault.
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
        // none is made where the service has no room for one; but it takes none from calls either
        drop(call.enter_now().map_err(|why| refused(why, &plan.service))?);
        let answer = call.send_to(endpoint, head, body, limit).await;
        let mut body = answer.map_err(|failed| failed.refusal)?.body;
        let reading = async { while let Some(Ok(_)) = poll_fn(|cx| body.poll_part(cx)).await {} };
        // what came of it does not matter any more
        drop(timeout(MIRROR_ANSWER, reading).await);
        Ok(())
    }
}

/// All of a body, if it came to its end.
async fn whole(mut copied: mpsc::Receiver<Copied>) -> Option<ProxyBody> {
    let mut body = Vec::new();
    loop {
        match copied.recv().await? {
            Copied::Data(data) => body.extend_from_slice(&data),
            Copied::End => return Some(ProxyBody::own(body)),
        }
    }
}
