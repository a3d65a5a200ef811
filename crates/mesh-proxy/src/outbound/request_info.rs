//! The facts collected about an outbound request while it is processed.

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use mesh_core::name::ServiceName;
use mesh_http::message::Response;
use mesh_telemetry::trace::{SpanId, TraceContext};
use tokio::time::Instant;

use super::attempt_log::{AttemptLog, AttemptedEndpoint};
use super::normalized::NormalizedRequest;
use super::route_actions::MatchedRouteActions;
use crate::body::{BodyFailure, ProxyBody, body_may_take_long};
use crate::error::RequestError;
use crate::http::grpc;
use crate::telemetry::flags::RequestFlags;
use crate::telemetry::metrics::Side;
use crate::telemetry::response_tracker::{HopInfo, ResponseTracker, RouteRef};
use crate::worker::Worker;

/// The facts about an outbound request that logs and traces need.
#[derive(Debug)]
pub(super) struct RequestInfo {
    /// The trace context.
    pub(super) trace: TraceContext,
    /// Set if this hop is traced.
    pub(super) span: Option<SpanId>,
    /// The route that matched.
    pub(super) route: Option<RouteRef>,
    pub(super) service: Option<ServiceName>,
    pub(super) method: Method,
    pub(super) attempts: AttemptLog,
    /// The service and error that a fallback replaced.
    pub(super) fallback_cause: Option<(ServiceName, RequestError)>,
    /// The actions of the matched route.
    pub(super) actions: Option<Box<MatchedRouteActions>>,
    pub(super) flags: RequestFlags,
    /// Set if a body of unknown length has a `max_body_size`, and fails once that is exceeded.
    pub(super) body_limit: Option<BodyFailure>,
}

impl RequestInfo {
    /// Creates the record for a request that has just arrived.
    pub(super) fn new(method: Method, trace: TraceContext) -> Self {
        Self {
            trace,
            span: None,
            route: None,
            service: None,
            method,
            attempts: AttemptLog::default(),
            fallback_cause: None,
            actions: None,
            body_limit: None,
            flags: RequestFlags::default(),
        }
    }

    /// Tracks a request from `src` to the end of its response if it is traced or may be slow. Moves
    /// the collected facts into the tracker.
    pub(super) fn track_response(
        &mut self, worker: &Arc<Worker>, src: &str, normalized: &NormalizedRequest,
        (started_at, time_to_headers): (Instant, Duration),
        outcome: &Result<Response<ProxyBody>, RequestError>,
    ) -> Option<Box<ResponseTracker>> {
        let (response, error) = (outcome.as_ref().ok(), outcome.as_ref().err());
        let dst = self.service.as_ref()?;
        let is_slow =
            || worker.recorder.is_slow((src, dst.as_str()), (started_at, time_to_headers));
        if self.span.is_none() && !response.is_some_and(body_may_take_long) && !is_slow() {
            return None;
        }
        let timings = response.and_then(|response| response.body.times());
        let error = error.or(self.fallback_cause.as_ref().map(|(_, reason)| reason));
        // The breakdown depends on whether a delay was injected.
        self.attempts.flags.add(self.flags);
        let hop = HopInfo {
            side: Side::Outbound,
            src: src.into(),
            dst: self.service.take()?,
            failover_from: self.attempts.failover_from.take(),
            method: normalized.head.method.clone(),
            path: normalized.path().into(),
            status: outcome.as_ref().map_or_else(RequestError::status, |response| response.status),
            error: error.cloned(),
            rule: None,
            started_at,
            time_to_headers,
            stages: self.attempts.stages(time_to_headers, timings, error),
            context: self.trace,
            span: self.span,
            retries: self.attempts.retried(started_at),
            endpoint: self
                .attempts
                .upstream
                .take()
                .map(|AttemptedEndpoint(node, id)| (node, id.as_str().into())),
            route: self.route.take(),
            flags: self.flags,
            is_grpc: grpc::is_grpc_content_type(&normalized.head.fields),
        };
        Some(ResponseTracker::new(&worker.recorder, hop, true))
    }
}
