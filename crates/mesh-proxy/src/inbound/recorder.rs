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
use crate::telemetry::client::ClientSource;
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
    pub(super) worker: &'a Arc<Worker>,
    pub(super) peer: &'a Peer,
    pub(super) service: &'a ServiceName,
    /// The instance that the request was for.
    pub(super) instance: &'a String,
    pub(super) policy_view: &'a InboundRequest,
    pub(super) snapshot: &'a ProxySnapshot,
    pub(super) authz_result: &'a Result<Arc<Decision>, RequestError>,
    /// The request body size, as declared in the headers.
    pub(super) size: Option<u64>,
    /// Whether this is a mirrored request.
    pub(super) is_mirror: bool,
    /// Whether the request went to an external service.
    pub(super) is_external: bool,
    pub(super) started_at: Instant,
    /// When the request was sent to the application.
    pub(super) sent_at: Instant,
    pub(super) trace: InboundTrace,
    pub(super) is_recorded: bool,
}

/// The trackers that continue after the response has started.
pub(super) struct ResponseTelemetry {
    /// Counts the remaining bytes, if this side counts the flow.
    pub(super) flow_counters: Option<Arc<FlowCounters>>,
    pub(super) tracker: Option<Box<ResponseTracker>>,
    /// Counts and logs a gRPC response by its final status.
    pub(super) grpc_status: Option<GrpcStatusTracker>,
    /// The time spent in the application.
    pub(super) app_time: Duration,
}

/// The trace context of a request, and this hop's span if it is recorded.
#[derive(Clone, Copy)]
pub(super) struct InboundTrace(TraceContext, Option<SpanId>);

impl InboundTrace {
    /// Starts tracing a request to `service`, and propagates the context in `fields`. A request
    /// without `traceparent` keeps the id that the caller's agent `caller_trace_id` it.
    pub(super) fn start(
        worker: &Worker, service: &ServiceName, fields: &mut Fields,
        caller_trace_id: Option<TraceId>,
    ) -> Self {
        let new_root = || {
            TraceContext::new_root(
                caller_trace_id.unwrap_or_else(|| worker.ids.trace()),
                &worker.ids,
            )
        };
        let context = TraceContext::extract(fields).unwrap_or_else(new_root);
        // The sampling rate for callers without an agent. Any snapshot will do, because it decides
        // nothing else.
        let sample_rate = || worker.load().routes.get(service).and_then(|routes| routes.trace);
        let span = worker.recorder.tracer.begin(context, &worker.ids, sample_rate);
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
        self.is_recorded = true;
        let now = Instant::now();
        let elapsed = now.saturating_duration_since(self.started_at);
        let app_time = now.saturating_duration_since(self.sent_at);
        let (flow_counters, grpc_status) = self.count(outcome, elapsed);
        ResponseTelemetry {
            flow_counters,
            tracker: self.track_response(outcome, (elapsed, app_time)),
            grpc_status,
            app_time,
        }
    }

    fn count(
        &self, outcome: &Result<Sent<AppConnection>, RequestError>, elapsed: Duration,
    ) -> (Option<Arc<FlowCounters>>, Option<GrpcStatusTracker>) {
        let Self { worker, peer, service, policy_view, .. } = *self;
        let (status, error) = match outcome {
            Ok(sent) => (sent.status(), None),
            Err(error) => (error.status(), Some(error)),
        };
        let reason = self.authz_result.as_ref().ok().map(|decision| &decision.reason);
        let inbound_outcome =
            InboundOutcome { status: Some(status), error, reason, is_external: self.is_external };
        let request = Some((policy_view.method.as_str(), policy_view.path()));
        let flow =
            || Flow::inbound(peer, service.as_str(), request, &inbound_outcome, self.snapshot);
        // If the caller has an agent, that agent counts the requests that may be retried elsewhere
        // and those that it abandoned.
        let is_unsent_or_abandoned =
            |cause: &RequestError| cause.is_not_sent() || *cause == RequestError::CallerGone;
        let is_counted_by_caller =
            error.is_some_and(is_unsent_or_abandoned) && peer.transport != PeerTransport::Native;
        let response = outcome.as_ref().ok().and_then(Sent::error_response);
        let received =
            response.and_then(|a| a.body.length().or_else(|| declared_length(&a.fields)));
        let src_dst = (peer.name.as_str(), service.as_str());
        let grpc_status =
            response.and_then(|a| worker.recorder.metrics.grpc().track(Side::Inbound, src_dst, a));
        let record = RequestRecord {
            request,
            upstream: outcome.is_ok().then_some(self.instance as &dyn LogValue),
            rule: reason.map(|reason| -> &dyn LogValue { reason }),
            error,
            duration: elapsed,
            ended_at: Some(self.started_at + elapsed),
            bytes: ByteCounts { sent: self.size, received },
            flow: (!self.is_mirror && !is_counted_by_caller).then(flow),
            trace: Some(self.trace.0.trace),
            grpc: error
                .filter(|_| grpc::is_grpc_content_type(&policy_view.fields))
                .map(grpc::status),
            is_deferred: grpc_status.is_some(),
            client: policy_view.end_user().map(|user| ClientSource {
                site: "",
                user: &user.subject,
                fields: &policy_view.fields,
            }),
            ..RequestRecord::new(Side::Inbound, src_dst, status.as_str())
        };
        let flags = if self.is_mirror { RequestFlags::COPY } else { RequestFlags::default() };
        let flow_counters = worker.recorder.observe_with_flags(&record, flags);
        let InboundTrace(context, span) = self.trace;
        worker
            .recorder
            .record_exemplar(&record, span.map_or(context, |span| context.child_of(span)));
        (
            flow_counters,
            grpc_status.map(|grpc_status| {
                grpc_status.with_deferred_record(DeferredRecord::new(
                    &worker.recorder,
                    &record,
                    flags,
                ))
            }),
        )
    }

    /// Tracks the request to the end of its response if it is traced or slow. If the caller has an
    /// agent, that agent reports slow requests instead.
    fn track_response(
        &self, outcome: &Result<Sent<AppConnection>, RequestError>,
        (time_to_headers, app_time): (Duration, Duration),
    ) -> Option<Box<ResponseTracker>> {
        let Self { worker, peer, service, policy_view, .. } = *self;
        let InboundTrace(context, span) = self.trace;
        let reports_slow = peer.transport == PeerTransport::Native;
        let is_slow = || {
            worker
                .recorder
                .is_slow((peer.name.as_str(), service.as_str()), (self.started_at, time_to_headers))
        };
        if span.is_none() && !(reports_slow && is_slow()) {
            return None;
        }
        let error = outcome.as_ref().err();
        let reason = self
            .authz_result
            .as_ref()
            .ok()
            .map(|decision| text::from_display(&decision.reason).into());
        let us = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let app_us = us(app_time);
        let agents_us = us(time_to_headers).saturating_sub(app_us);
        let node = worker.load().host.node.clone();
        let hop = HopInfo {
            failover_from: None,
            side: Side::Inbound,
            src: peer.name.as_str().into(),
            dst: service.clone(),
            method: policy_view.method.clone(),
            path: policy_view.path().into(),
            status: outcome.as_ref().map_or_else(RequestError::status, Sent::status),
            error: error.cloned(),
            rule: reason,
            started_at: self.started_at,
            time_to_headers,
            stages: Stages { agents_us, app_us, ..Stages::default() },
            context,
            span,
            endpoint: outcome.is_ok().then(|| (node, self.instance.into())),
            route: None,
            retries: Vec::new(),
            flags: if self.is_mirror { RequestFlags::COPY } else { RequestFlags::default() },
            is_grpc: grpc::is_grpc_content_type(&policy_view.fields),
        };
        let mut tracker = ResponseTracker::new(&worker.recorder, hop, reports_slow);
        if let Ok(Sent::Answered(response)) = outcome {
            tracker.observe_headers(&response.fields);
        }
        Some(tracker)
    }
}

impl Drop for InboundRecorder<'_> {
    fn drop(&mut self) {
        if !self.is_recorded {
            drop(self.record(&Err(RequestError::CallerGone)));
        }
    }
}
