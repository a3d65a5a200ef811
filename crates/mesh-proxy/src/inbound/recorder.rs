//! Records the metrics and access log entry of an inbound request, exactly once.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::access::Decision;
use mesh_core::name::ServiceName;
use mesh_core::query::Stages;
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::declared_length;
use mesh_http::http1::Sent;
use mesh_http::message::{Body, Fields};
use mesh_telemetry::access_log::{Sizes, Tell};
use mesh_telemetry::flow_table::Weight;
use mesh_telemetry::trace::{Context, SpanId, TraceId, text};
use tokio::time::Instant;

use crate::connection::peer::{Peer, Way};
use crate::connection::tracker::Asked;
use crate::error::Refusal;
use crate::http::grpc;
use crate::telemetry::deferred_record::Held;
use crate::telemetry::flags::Marks;
use crate::telemetry::flow::{Answered, Flow};
use crate::telemetry::grpc_status::Ending;
use crate::telemetry::metrics::{Record, Side};
use crate::telemetry::response_tracker::{Followed, Hop};
use crate::upstream::external::Wire;
use crate::worker::Worker;

/// Records an inbound request when its response starts. If it is dropped earlier, it records that
/// the caller went away.
pub(super) struct Told<'a> {
    pub(super) proxy: &'a Arc<Worker>,
    pub(super) peer: &'a Peer,
    pub(super) service: &'a ServiceName,
    /// The instance that the request was for.
    pub(super) instance: &'a String,
    pub(super) asked: &'a Asked,
    pub(super) snapshot: &'a ProxySnapshot,
    pub(super) decided: &'a Result<Decision, Refusal>,
    /// The request body size, as declared in the headers.
    pub(super) size: Option<u64>,
    /// Whether this is a mirrored request.
    pub(super) is_copy: bool,
    /// Whether the request went to an external service.
    pub(super) is_outside: bool,
    pub(super) began: Instant,
    /// When the request was sent to the application.
    pub(super) sent: Instant,
    pub(super) traced: Traced,
    pub(super) is_told: bool,
}

/// The trackers that continue after the response has started.
pub(super) struct Rest {
    /// Counts the remaining bytes, if this side counts the flow.
    pub(super) weight: Option<Arc<Weight>>,
    pub(super) followed: Option<Box<Followed>>,
    /// Counts and logs a gRPC response by its final status.
    pub(super) ending: Option<Ending>,
    /// The time spent in the application.
    pub(super) app: Duration,
}

/// The trace context of a request, and this hop's span if it is recorded.
#[derive(Clone, Copy)]
pub(super) struct Traced(Context, Option<SpanId>);

impl Traced {
    /// Starts tracing a request to `service`, and propagates the context in `fields`. A request
    /// without `traceparent` keeps the id that the caller's agent `gave` it.
    pub(super) fn enter(
        proxy: &Worker, service: &ServiceName, fields: &mut Fields, gave: Option<TraceId>,
    ) -> Self {
        let begin = || Context::begin(gave.unwrap_or_else(|| proxy.ids.trace()), &proxy.ids);
        let context = Context::of(fields).unwrap_or_else(begin);
        // The sampling rate for callers without an agent. Any snapshot will do, because it decides
        // nothing else.
        let share = || proxy.load().routes.get(service).and_then(|routes| routes.trace);
        let span = proxy.recorder.tracer.begin(context, &proxy.ids, share);
        if let Some(span) = span {
            context.within(span).put(fields);
        }
        Self(context, span)
    }
}

impl Told<'_> {
    /// Records the outcome of the request.
    pub(super) fn tell(&mut self, outcome: &Result<Sent<Wire>, Refusal>) -> Rest {
        self.is_told = true;
        let now = Instant::now();
        let took = now.saturating_duration_since(self.began);
        let app = now.saturating_duration_since(self.sent);
        let (weight, ending) = self.count(outcome, took);
        Rest { weight, followed: self.follow(outcome, (took, app)), ending, app }
    }

    fn count(
        &self, outcome: &Result<Sent<Wire>, Refusal>, took: Duration,
    ) -> (Option<Arc<Weight>>, Option<Ending>) {
        let Self { proxy, peer, service, asked, .. } = *self;
        let (status, refusal) = match outcome {
            Ok(sent) => (sent.status(), None),
            Err(refusal) => (refusal.status(), Some(refusal)),
        };
        let reason = self.decided.as_ref().ok().map(|decision| &decision.reason);
        let answered =
            Answered { status: Some(status), refusal, reason, is_outside: self.is_outside };
        let request = Some((asked.method.as_str(), asked.path()));
        let flow = || Flow::inbound(peer, service.as_str(), request, &answered, self.snapshot);
        // If the caller has an agent, that agent counts the requests that may be retried elsewhere
        // and those that it abandoned.
        let is_open = |why: &Refusal| why.is_unseen() || *why == Refusal::CallerGone;
        let is_theirs = refusal.is_some_and(is_open) && peer.way != Way::Plain;
        let answer = outcome.as_ref().ok().and_then(Sent::answer);
        let received = answer.and_then(|a| a.body.length().or_else(|| declared_length(&a.fields)));
        let between = (peer.name.as_str(), service.as_str());
        let ending =
            answer.and_then(|a| proxy.recorder.metrics.grpc().watch(Side::Inbound, between, a));
        let record = Record {
            request,
            upstream: outcome.is_ok().then_some(self.instance as &dyn Tell),
            rule: reason.map(|reason| -> &dyn Tell { reason }),
            refusal,
            took,
            at: Some(self.began + took),
            bytes: Sizes { sent: self.size, received },
            flow: (!self.is_copy && !is_theirs).then(flow),
            trace: Some(self.traced.0.trace),
            grpc: refusal.filter(|_| grpc::is_call(&asked.fields)).map(grpc::status),
            is_held: ending.is_some(),
            ..Record::new(Side::Inbound, between, status.as_str())
        };
        let marks = if self.is_copy { Marks::COPY } else { Marks::default() };
        let weight = proxy.recorder.observe_marked(&record, marks);
        let Traced(context, span) = self.traced;
        proxy.recorder.exemplify(&record, span.map_or(context, |span| context.within(span)));
        (weight, ending.map(|ending| ending.telling(Held::new(&proxy.recorder, &record, marks))))
    }

    /// Tracks the request to the end of its response if it is traced or slow. If the caller has an
    /// agent, that agent reports slow requests instead.
    fn follow(
        &self, outcome: &Result<Sent<Wire>, Refusal>, (head, app): (Duration, Duration),
    ) -> Option<Box<Followed>> {
        let Self { proxy, peer, service, asked, .. } = *self;
        let Traced(context, span) = self.traced;
        let is_told = peer.way == Way::Plain;
        let is_slow =
            || proxy.recorder.is_slow((peer.name.as_str(), service.as_str()), (self.began, head));
        if span.is_none() && !(is_told && is_slow()) {
            return None;
        }
        let refusal = outcome.as_ref().err();
        let reason = self.decided.as_ref().ok().map(|decision| text::of(&decision.reason).into());
        let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let app_us = us(app);
        let agents_us = us(head).saturating_sub(app_us);
        let node = proxy.load().host.node.clone();
        let hop = Hop {
            side: Side::Inbound,
            src: peer.name.as_str().into(),
            dst: service.clone(),
            method: asked.method.clone(),
            path: asked.path().into(),
            status: outcome.as_ref().map_or_else(Refusal::status, Sent::status),
            refusal: refusal.cloned(),
            rule: reason,
            began: self.began,
            head,
            stages: Stages { agents_us, app_us, ..Stages::default() },
            context,
            span,
            endpoint: outcome.is_ok().then(|| (node, self.instance.into())),
            route: None,
            retries: Vec::new(),
            marks: if self.is_copy { Marks::COPY } else { Marks::default() },
            is_grpc: grpc::is_call(&asked.fields),
        };
        let mut followed = Followed::new(&proxy.recorder, hop, is_told);
        if let Ok(Sent::Answered(response)) = outcome {
            followed.answered(&response.fields);
        }
        Some(followed)
    }
}

impl Drop for Told<'_> {
    fn drop(&mut self) {
        if !self.is_told {
            drop(self.tell(&Err(Refusal::CallerGone)));
        }
    }
}
