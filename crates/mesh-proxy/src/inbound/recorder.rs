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
use mesh_telemetry::access_log::{ByteCounts, LogValue};
use mesh_telemetry::flow_table::FlowCounters;
use mesh_telemetry::trace::{SpanId, TraceContext, TraceId, text};
use tokio::time::Instant;

use crate::connection::peer::{Peer, PeerTransport};
use crate::connection::tracker::InboundRequest;
use crate::error::RequestError;
use crate::http::grpc;
use crate::telemetry::deferred_record::DeferredRecord;
use crate::telemetry::flags::RequestFlags;
use crate::telemetry::flow::{Flow, InboundOutcome};
use crate::telemetry::grpc_status::GrpcStatusTracker;
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::telemetry::response_tracker::{HopInfo, ResponseTracker};
use crate::upstream::external::AppConnection;
use crate::worker::Worker;

/// Records an inbound request when its response starts. If it is dropped earlier, it records that
/// the caller went away.
pub(super) struct InboundRecorder<'a> {
    pub(super) proxy: &'a Arc<Worker>,
    pub(super) peer: &'a Peer,
    pub(super) service: &'a ServiceName,
    /// The instance that the request was for.
    pub(super) instance: &'a String,
    pub(super) asked: &'a InboundRequest,
    pub(super) snapshot: &'a ProxySnapshot,
    pub(super) decided: &'a Result<Decision, RequestError>,
    /// The request body size, as declared in the headers.
    pub(super) size: Option<u64>,
    /// Whether this is a mirrored request.
    pub(super) is_copy: bool,
    /// Whether the request went to an external service.
    pub(super) is_outside: bool,
    pub(super) began: Instant,
    /// When the request was sent to the application.
    pub(super) sent: Instant,
    pub(super) traced: InboundTrace,
    pub(super) is_told: bool,
}

/// The trackers that continue after the response has started.
pub(super) struct ResponseTelemetry {
    /// Counts the remaining bytes, if this side counts the flow.
    pub(super) weight: Option<Arc<FlowCounters>>,
    pub(super) followed: Option<Box<ResponseTracker>>,
    /// Counts and logs a gRPC response by its final status.
    pub(super) ending: Option<GrpcStatusTracker>,
    /// The time spent in the application.
    pub(super) app: Duration,
}

/// The trace context of a request, and this hop's span if it is recorded.
#[derive(Clone, Copy)]
pub(super) struct InboundTrace(TraceContext, Option<SpanId>);

impl InboundTrace {
    /// Starts tracing a request to `service`, and propagates the context in `fields`. A request
    /// without `traceparent` keeps the id that the caller's agent `gave` it.
    pub(super) fn start(
        proxy: &Worker, service: &ServiceName, fields: &mut Fields, gave: Option<TraceId>,
    ) -> Self {
        let begin =
            || TraceContext::new_root(gave.unwrap_or_else(|| proxy.ids.trace()), &proxy.ids);
        let context = TraceContext::extract(fields).unwrap_or_else(begin);
        // The sampling rate for callers without an agent. Any snapshot will do, because it decides
        // nothing else.
        let share = || proxy.load().routes.get(service).and_then(|routes| routes.trace);
        let span = proxy.recorder.tracer.begin(context, &proxy.ids, share);
        if let Some(span) = span {
            context.child_of(span).inject(fields);
        }
        Self(context, span)
    }
}

impl InboundRecorder<'_> {
    /// Records the outcome of the request.
    pub(super) fn record(
        &mut self, outcome: &Result<Sent<AppConnection>, RequestError>,
    ) -> ResponseTelemetry {
        self.is_told = true;
        let now = Instant::now();
        let took = now.saturating_duration_since(self.began);
        let app = now.saturating_duration_since(self.sent);
        let (weight, ending) = self.count(outcome, took);
        ResponseTelemetry {
            weight,
            followed: self.track_response(outcome, (took, app)),
            ending,
            app,
        }
    }

    fn count(
        &self, outcome: &Result<Sent<AppConnection>, RequestError>, took: Duration,
    ) -> (Option<Arc<FlowCounters>>, Option<GrpcStatusTracker>) {
        let Self { proxy, peer, service, asked, .. } = *self;
        let (status, refusal) = match outcome {
            Ok(sent) => (sent.status(), None),
            Err(refusal) => (refusal.status(), Some(refusal)),
        };
        let reason = self.decided.as_ref().ok().map(|decision| &decision.reason);
        let answered =
            InboundOutcome { status: Some(status), refusal, reason, is_outside: self.is_outside };
        let request = Some((asked.method.as_str(), asked.path()));
        let flow = || Flow::inbound(peer, service.as_str(), request, &answered, self.snapshot);
        // If the caller has an agent, that agent counts the requests that may be retried elsewhere
        // and those that it abandoned.
        let is_open = |why: &RequestError| why.is_not_sent() || *why == RequestError::CallerGone;
        let is_theirs = refusal.is_some_and(is_open) && peer.way != PeerTransport::Plain;
        let answer = outcome.as_ref().ok().and_then(Sent::error_response);
        let received = answer.and_then(|a| a.body.length().or_else(|| declared_length(&a.fields)));
        let between = (peer.name.as_str(), service.as_str());
        let ending =
            answer.and_then(|a| proxy.recorder.metrics.grpc().track(Side::Inbound, between, a));
        let record = RequestRecord {
            request,
            upstream: outcome.is_ok().then_some(self.instance as &dyn LogValue),
            rule: reason.map(|reason| -> &dyn LogValue { reason }),
            refusal,
            took,
            at: Some(self.began + took),
            bytes: ByteCounts { sent: self.size, received },
            flow: (!self.is_copy && !is_theirs).then(flow),
            trace: Some(self.traced.0.trace),
            grpc: refusal.filter(|_| grpc::is_grpc_content_type(&asked.fields)).map(grpc::status),
            is_held: ending.is_some(),
            ..RequestRecord::new(Side::Inbound, between, status.as_str())
        };
        let marks = if self.is_copy { RequestFlags::COPY } else { RequestFlags::default() };
        let weight = proxy.recorder.observe_with_flags(&record, marks);
        let InboundTrace(context, span) = self.traced;
        proxy
            .recorder
            .record_exemplar(&record, span.map_or(context, |span| context.child_of(span)));
        (
            weight,
            ending.map(|ending| {
                ending.with_deferred_record(DeferredRecord::new(&proxy.recorder, &record, marks))
            }),
        )
    }

    /// Tracks the request to the end of its response if it is traced or slow. If the caller has an
    /// agent, that agent reports slow requests instead.
    fn track_response(
        &self, outcome: &Result<Sent<AppConnection>, RequestError>,
        (head, app): (Duration, Duration),
    ) -> Option<Box<ResponseTracker>> {
        let Self { proxy, peer, service, asked, .. } = *self;
        let InboundTrace(context, span) = self.traced;
        let is_told = peer.way == PeerTransport::Plain;
        let is_slow =
            || proxy.recorder.is_slow((peer.name.as_str(), service.as_str()), (self.began, head));
        if span.is_none() && !(is_told && is_slow()) {
            return None;
        }
        let refusal = outcome.as_ref().err();
        let reason =
            self.decided.as_ref().ok().map(|decision| text::from_display(&decision.reason).into());
        let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let app_us = us(app);
        let agents_us = us(head).saturating_sub(app_us);
        let node = proxy.load().host.node.clone();
        let hop = HopInfo {
            side: Side::Inbound,
            src: peer.name.as_str().into(),
            dst: service.clone(),
            method: asked.method.clone(),
            path: asked.path().into(),
            status: outcome.as_ref().map_or_else(RequestError::status, Sent::status),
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
            marks: if self.is_copy { RequestFlags::COPY } else { RequestFlags::default() },
            is_grpc: grpc::is_grpc_content_type(&asked.fields),
        };
        let mut followed = ResponseTracker::new(&proxy.recorder, hop, is_told);
        if let Ok(Sent::Answered(response)) = outcome {
            followed.observe_headers(&response.fields);
        }
        Some(followed)
    }
}

impl Drop for InboundRecorder<'_> {
    fn drop(&mut self) {
        if !self.is_told {
            drop(self.record(&Err(RequestError::CallerGone)));
        }
    }
}
