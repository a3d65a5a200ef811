//! The facts collected about an outbound request while it is processed.

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use mesh_core::name::ServiceName;
use mesh_http::message::Response;
use mesh_telemetry::trace::{Context, SpanId};
use tokio::time::Instant;

use super::attempt_log::Tries;
use super::exchange::{Asked, Upstream};
use super::route_actions::Steer;
use crate::body::{ProxyBody, is_long};
use crate::error::Refusal;
use crate::http::grpc;
use crate::telemetry::flags::Marks;
use crate::telemetry::metrics::Side;
use crate::telemetry::response_tracker::{Followed, Hop, RoutePlace};
use crate::worker::Worker;

/// The facts about an outbound request that logs and traces need.
#[derive(Debug)]
pub(super) struct Trail {
    /// The trace context.
    pub(super) trace: Context,
    /// Set if this hop is traced.
    pub(super) span: Option<SpanId>,
    /// The route that matched.
    pub(super) route: Option<RoutePlace>,
    pub(super) service: Option<ServiceName>,
    pub(super) method: Option<Method>,
    pub(super) asked: Option<Asked>,
    pub(super) tries: Tries,
    /// The service and error that a fallback replaced.
    pub(super) instead_of: Option<(ServiceName, Refusal)>,
    /// The actions of the matched route.
    pub(super) steer: Option<Box<Steer>>,
    pub(super) marks: Marks,
}

impl Trail {
    /// Creates the record for a request that has just arrived.
    pub(super) fn new(trace: Context) -> Self {
        Self {
            trace,
            span: None,
            route: None,
            service: None,
            method: None,
            asked: None,
            tries: Tries::default(),
            instead_of: None,
            steer: None,
            marks: Marks::default(),
        }
    }

    /// Tracks a request from `src` to the end of its response if it is traced or may be slow. Moves
    /// the collected facts into the tracker.
    pub(super) fn follow(
        &mut self, proxy: &Arc<Worker>, src: &str, (began, head): (Instant, Duration),
        outcome: &Result<Response<ProxyBody>, Refusal>,
    ) -> Option<Box<Followed>> {
        let (answer, refusal) = (outcome.as_ref().ok(), outcome.as_ref().err());
        let dst = self.service.as_ref()?;
        let is_slow = || proxy.recorder.is_slow((src, dst.as_str()), (began, head));
        if self.span.is_none() && !answer.is_some_and(is_long) && !is_slow() {
            return None;
        }
        let asked = self.asked.as_ref()?;
        let times = answer.and_then(|answer| answer.body.times());
        let refusal = refusal.or(self.instead_of.as_ref().map(|(_, why)| why));
        let hop = Hop {
            side: Side::Outbound,
            src: src.into(),
            dst: self.service.take()?,
            method: asked.head.method.clone(),
            path: asked.path().into(),
            status: outcome.as_ref().map_or_else(Refusal::status, |answer| answer.status),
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
                .map(|Upstream(node, id)| (node, id.as_str().into())),
            route: self.route.take(),
            marks: self.marks,
            is_grpc: grpc::is_call(&asked.head.fields),
        };
        Some(Followed::new(&proxy.recorder, hop, true))
    }
}
