//! Records the metrics and access log entry of an outbound request, exactly once.

use std::fmt;
use std::sync::Arc;

use http::Method;
use mesh_core::name::ServiceName;
use mesh_http::declared_length;
use mesh_http::message::Response;
use mesh_telemetry::access_log::{ByteCounts, LogValue};
use tokio::time::Instant;

use super::normalized::NormalizedRequest;
use super::request_info::RequestInfo;
use super::{CallerIdentity, TargetMode, caller_name};
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::exchanges::ExchangeLabels;
use crate::http::grpc;
use crate::telemetry::client::ClientSource;
use crate::telemetry::deferred_record::DeferredRecord;
use crate::telemetry::flags::RequestFlags;
use crate::telemetry::flow::Flow;
use crate::telemetry::grpc_status::GrpcStatusTracker;
use crate::telemetry::metrics::{RequestRecord, Side};
use crate::telemetry::response_tracker::ResponseTracker;
use crate::worker::Worker;

/// Records an outbound request when its response starts. If it is dropped earlier, it records that
/// the caller went away, which is the only trace that a hanging service leaves.
pub(super) struct OutboundRecorder<'a> {
    pub(super) worker: &'a Arc<Worker>,
    pub(super) source: &'a Result<CallerIdentity, RequestError>,
    pub(super) target_mode: &'a TargetMode,
    pub(super) info: RequestInfo,
    /// `None` unless the request is valid.
    pub(super) request: Option<NormalizedRequest>,
    /// The site and its logged-in user, for the client of a gateway.
    pub(super) site: Option<(&'a str, &'a str)>,
    /// The request body size, as declared in the headers.
    pub(super) request_size: Option<u64>,
    pub(super) started_at: Instant,
    pub(super) is_grpc: bool,
    pub(super) is_recorded: bool,
}

impl OutboundRecorder<'_> {
    /// Records the outcome of the request. Returns the trackers for the rest of the response.
    pub(super) fn record(
        &mut self, outcome: &Result<Response<ProxyBody>, RequestError>,
    ) -> (Option<Box<ResponseTracker>>, Option<GrpcStatusTracker>) {
        self.is_recorded = true;
        let Self { worker, source, target_mode, started_at, request_size, is_grpc, .. } = *self;
        if let Err(error) = source {
            worker.report_refused_caller(error);
        }
        let (info, request) = (&mut self.info, self.request.as_ref());
        info.flags.add(info.attempts.flags);
        if info.fallback_cause.is_some() {
            info.flags.add(RequestFlags::FALLBACK);
        }
        let code = outcome.as_ref().map_or_else(RequestError::status, |response| response.status);
        let dst = info.service.as_ref().map_or("unknown", ServiceName::as_str);
        let answer = outcome.as_ref().ok();
        let received =
            answer.and_then(|a| a.body.declared_length().or_else(|| declared_length(&a.fields)));
        let grpc_status = answer.filter(|_| is_grpc).and_then(|answer| {
            worker.recorder.metrics.grpc().track(Side::Outbound, (caller_name(source), dst), answer)
        });
        let request_line = (info.method.as_str(), request.map_or("", NormalizedRequest::path));
        let now = Instant::now();
        let record = RequestRecord {
            request: Some(request_line),
            upstream: info.attempts.upstream.as_ref().map(|upstream| -> &dyn LogValue { upstream }),
            error: outcome
                .as_ref()
                .err()
                .or(info.fallback_cause.as_ref().map(|(_, reason)| reason)),
            duration: now.saturating_duration_since(started_at),
            ended_at: Some(now),
            bytes: ByteCounts { sent: request_size, received },
            flow: flow_of(caller_name(source), target_mode, request_line, info, outcome),
            trace: Some(info.trace.trace),
            route: info.route.as_ref().map(|route| -> &dyn fmt::Display { route }),
            grpc: outcome.as_ref().err().filter(|_| is_grpc).map(grpc::status),
            is_deferred: grpc_status.is_some(),
            client: self.site.zip(request).map(|((site, user), request)| ClientSource {
                site,
                user,
                fields: &request.head.fields,
            }),
            ..RequestRecord::new(Side::Outbound, (caller_name(source), dst), code.as_str())
        };
        worker.recorder.observe_with_flags(&record, info.flags);
        if let (Ok(source), Some(service), Err(error)) = (source, &info.service, outcome) {
            let snapshot = worker.load();
            let labels = ExchangeLabels {
                src: &source.name,
                dst,
                endpoint: None,
                request: record.request.filter(|(method, _)| *method != Method::CONNECT),
                routes: snapshot.routes.get(service).map(|routes| &**routes),
            };
            worker.recorder.exchanges.count_error(labels, error);
        }
        let deferred = || DeferredRecord::new(&worker.recorder, &record, info.flags);
        let grpc_status = grpc_status.map(|status| status.with_deferred_record(deferred()));
        let context = info.span.map_or(info.trace, |span| info.trace.child_of(span));
        worker.recorder.record_exemplar(&record, context);
        let times = (started_at, record.duration);
        let tracker = source.as_ref().ok().zip(request).and_then(|(source, request)| {
            info.track_response(worker, &source.name, request, times, outcome)
        });
        (tracker, grpc_status)
    }
}

impl Drop for OutboundRecorder<'_> {
    fn drop(&mut self) {
        if !self.is_recorded {
            drop(self.record(&Err(RequestError::CallerGone)));
        }
    }
}

/// Returns the request's flow if no callee's agent has counted it, because it was rejected here,
/// got a direct response, used a fallback, or went to a peer.
fn flow_of<'a>(
    src: &'a str, target_mode: &'a TargetMode, request: (&'a str, &'a str), info: &'a RequestInfo,
    outcome: &'a Result<Response<ProxyBody>, RequestError>,
) -> Option<Flow<'a>> {
    let service = info.service.as_ref().or(target_mode.fixed_service());
    let (service, status, error) = match (outcome, &info.fallback_cause) {
        (_, Some((service, error))) => (Some(service), error.status(), Some(error)),
        // The callee's agent rejected a CONNECT tunnel, and has counted it.
        (
            Err(
                RequestError::Denied { .. }
                | RequestError::RateLimited(_)
                | RequestError::ConnectionRateLimited(_),
            ),
            None,
        ) => {
            return None;
        }
        (Err(error), None) => (service, error.status(), Some(error)),
        (Ok(response), None) if info.flags.has(RequestFlags::ANSWERED) => {
            (service, response.status, None)
        }
        (Ok(response), None) if info.attempts.is_of_peer => (service, response.status, None),
        (Ok(_), None) => return None,
    };
    let dst = service.map_or("unknown", ServiceName::as_str);
    let flow = Flow::outbound((src, dst), Some(request), Some(status), error);
    Some(if error.is_none() && info.attempts.is_of_peer { flow.over_link() } else { flow })
}
