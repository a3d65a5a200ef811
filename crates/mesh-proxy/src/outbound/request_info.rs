//! The facts collected about an outbound request while it is processed.

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use mesh_core::name::ServiceName;
use mesh_http::message::Response;
use mesh_telemetry::trace::{SpanId, TraceContext};
use tokio::time::Instant;

use super::attempt_log::AttemptLog;
use super::exchange::{AttemptedEndpoint, NormalizedRequest};
use super::route_actions::MatchedRouteActions;
use crate::body::{ProxyBody, body_may_take_long};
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
    pub(super) method: Option<Method>,
    pub(super) asked: Option<NormalizedRequest>,
    pub(super) tries: AttemptLog,
    /// The service and error that a fallback replaced.
    pub(super) instead_of: Option<(ServiceName, RequestError)>,
    /// The actions of the matched route.
    pub(super) steer: Option<Box<MatchedRouteActions>>,
    pub(super) marks: RequestFlags,
}

impl RequestInfo {
    /// Creates the record for a request that has just arrived.
    pub(super) fn new(trace: TraceContext) -> Self {
        Self {
            trace,
            span: None,
            route: None,
            service: None,
            method: None,
            asked: None,
            tries: AttemptLog::default(),
            instead_of: None,
            steer: None,
            marks: RequestFlags::default(),
        }
    }

    /// Tracks a request from `src` to the end of its response if it is traced or may be slow. Moves
    /// the collected facts into the tracker.
    pub(super) fn track_response(
        &mut self, proxy: &Arc<Worker>, src: &str, (began, head): (Instant, Duration),
        outcome: &Result<Response<ProxyBody>, RequestError>,
    ) -> Option<Box<ResponseTracker>> {
        let (answer, refusal) = (outcome.as_ref().ok(), outcome.as_ref().err());
        let dst = self.service.as_ref()?;
        let is_slow = || proxy.recorder.is_slow((src, dst.as_str()), (began, head));
        if self.span.is_none() && !answer.is_some_and(body_may_take_long) && !is_slow() {
            return None;
        }
        let asked = self.asked.as_ref()?;
        let times = answer.and_then(|answer| answer.body.times());
        let refusal = refusal.or(self.instead_of.as_ref().map(|(_, why)| why));
        let hop = HopInfo {
            side: Side::Outbound,
            src: src.into(),
            dst: self.service.take()?,
            method: asked.head.method.clone(),
            path: asked.path().into(),
            status: outcome.as_ref().map_or_else(RequestError::status, |answer| answer.status),
            refusal: refusal.cloned(),
            rule: None,
            began,
            head,
            stages: self.tries.stages(head, times, refusal),
            context: self.trace,
            span: self.span,
            retries: self.tries.retried(began),
            endpoint: self
                .tries
                .upstream
                .take()
                .map(|AttemptedEndpoint(node, id)| (node, id.as_str().into())),
            route: self.route.take(),
            marks: self.marks,
            is_grpc: grpc::is_grpc_content_type(&asked.head.fields),
        };
        Some(ResponseTracker::new(&proxy.recorder, hop, true))
    }
}
