//! Records the metrics and access log entry of an outbound request, exactly once.

use std::fmt;
use std::sync::Arc;

use http::Method;
use mesh_core::name::ServiceName;
use mesh_http::declared_length;
use mesh_http::message::Response;
use mesh_telemetry::access_log::{ByteCounts, LogValue};
use tokio::time::Instant;

use super::exchange::NormalizedRequest;
use super::request_info::RequestInfo;
use super::{CallerIdentity, TargetMode, caller_name};
use crate::body::ProxyBody;
use crate::error::RequestError;
use crate::http::grpc;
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
    pub(super) proxy: &'a Arc<Worker>,
    pub(super) source: &'a Result<CallerIdentity, RequestError>,
    pub(super) targets: &'a TargetMode,
    pub(super) trail: RequestInfo,
    /// The request body size, as declared in the headers.
    pub(super) sent: Option<u64>,
    pub(super) began: Instant,
    pub(super) is_grpc: bool,
    pub(super) is_told: bool,
}

impl OutboundRecorder<'_> {
    /// Records the outcome of the request. Returns the trackers for the rest of the response.
    pub(super) fn record(
        &mut self, outcome: &Result<Response<ProxyBody>, RequestError>,
    ) -> (Option<Box<ResponseTracker>>, Option<GrpcStatusTracker>) {
        self.is_told = true;
        let Self { proxy, source, targets, began, sent, is_grpc, .. } = *self;
        let trail = &mut self.trail;
        trail.marks.add(trail.tries.marks);
        if trail.instead_of.is_some() {
            trail.marks.add(RequestFlags::FALLBACK);
        }
        let code = match outcome {
            Ok(response) => response.status,
            Err(refusal) => refusal.status(),
        };
        let dst = trail.service.as_ref().map_or("unknown", ServiceName::as_str);
        let answer = outcome.as_ref().ok();
        let received =
            answer.and_then(|a| a.body.declared_length().or_else(|| declared_length(&a.fields)));
        let ending = answer.filter(|_| is_grpc).and_then(|answer| {
            proxy.recorder.metrics.grpc().track(Side::Outbound, (caller_name(source), dst), answer)
        });
        let now = Instant::now();
        let record = RequestRecord {
            request: Some((
                trail.method.as_ref().map_or("", Method::as_str),
                trail.asked.as_ref().map_or("", NormalizedRequest::path),
            )),
            upstream: trail.tries.upstream.as_ref().map(|upstream| -> &dyn LogValue { upstream }),
            refusal: outcome.as_ref().err().or(trail.instead_of.as_ref().map(|(_, why)| why)),
            took: now.saturating_duration_since(began),
            at: Some(now),
            bytes: ByteCounts { sent, received },
            flow: flow_of(caller_name(source), targets, trail, outcome),
            trace: Some(trail.trace.trace),
            route: trail.route.as_ref().map(|route| -> &dyn fmt::Display { route }),
            grpc: outcome.as_ref().err().filter(|_| is_grpc).map(grpc::status),
            is_held: ending.is_some(),
            ..RequestRecord::new(Side::Outbound, (caller_name(source), dst), code.as_str())
        };
        proxy.recorder.observe_with_flags(&record, trail.marks);
        let ending = ending.map(|ending| {
            ending.with_deferred_record(DeferredRecord::new(&proxy.recorder, &record, trail.marks))
        });
        proxy.recorder.record_exemplar(
            &record,
            trail.span.map_or(trail.trace, |span| trail.trace.child_of(span)),
        );
        let times = (began, record.took);
        let followed = source
            .as_ref()
            .ok()
            .and_then(|source| trail.track_response(proxy, &source.name, times, outcome));
        (followed, ending)
    }
}

impl Drop for OutboundRecorder<'_> {
    fn drop(&mut self) {
        if !self.is_told {
            drop(self.record(&Err(RequestError::CallerGone)));
        }
    }
}

/// Returns the request's flow if no callee's agent has counted it, because it was rejected here,
/// got a direct response, or used a fallback.
fn flow_of<'a>(
    src: &'a str, targets: &'a TargetMode, trail: &'a RequestInfo,
    outcome: &'a Result<Response<ProxyBody>, RequestError>,
) -> Option<Flow<'a>> {
    let asked_for = match targets {
        TargetMode::One(service) => Some(service),
        TargetMode::ByHost => None,
    };
    let service = trail.service.as_ref().or(asked_for);
    let (service, status, refusal) = match (outcome, &trail.instead_of) {
        (_, Some((service, refusal))) => (Some(service), refusal.status(), Some(refusal)),
        // The callee's agent rejected a CONNECT tunnel, and has counted it.
        (
            Err(RequestError::Denied { .. } | RequestError::Over(_) | RequestError::Limited(_)),
            None,
        ) => {
            return None;
        }
        (Err(refusal), None) => (service, refusal.status(), Some(refusal)),
        (Ok(answer), None) if trail.marks.has(RequestFlags::ANSWERED) => {
            (service, answer.status, None)
        }
        (Ok(_), None) => return None,
    };
    let dst = service.map_or("unknown", ServiceName::as_str);
    let method = trail.method.as_ref().map_or("", Method::as_str);
    let request = (method, trail.asked.as_ref().map_or("", NormalizedRequest::path));
    Some(Flow::outbound((src, dst), Some(request), Some(status), refusal))
}
