//! Records the metrics and access log entry of an outbound request, exactly once.

use std::fmt;
use std::sync::Arc;

use http::Method;
use mesh_core::name::ServiceName;
use mesh_http::declared_length;
use mesh_http::message::Response;
use mesh_telemetry::access_log::{Sizes, Tell};
use tokio::time::Instant;

use super::exchange::Asked;
use super::request_info::Trail;
use super::{Source, Targets, name_of};
use crate::body::ProxyBody;
use crate::error::Refusal;
use crate::http::grpc;
use crate::telemetry::deferred_record::Held;
use crate::telemetry::flags::Marks;
use crate::telemetry::flow::Flow;
use crate::telemetry::grpc_status::Ending;
use crate::telemetry::metrics::{Record, Side};
use crate::telemetry::response_tracker::Followed;
use crate::worker::Worker;

/// Records an outbound request when its response starts. If it is dropped earlier, it records that
/// the caller went away, which is the only trace that a hanging service leaves.
pub(super) struct Told<'a> {
    pub(super) proxy: &'a Arc<Worker>,
    pub(super) source: &'a Result<Source, Refusal>,
    pub(super) targets: &'a Targets,
    pub(super) trail: Trail,
    /// The request body size, as declared in the headers.
    pub(super) sent: Option<u64>,
    pub(super) began: Instant,
    pub(super) is_grpc: bool,
    pub(super) is_told: bool,
}

impl Told<'_> {
    /// Records the outcome of the request. Returns the trackers for the rest of the response.
    pub(super) fn tell(
        &mut self, outcome: &Result<Response<ProxyBody>, Refusal>,
    ) -> (Option<Box<Followed>>, Option<Ending>) {
        self.is_told = true;
        let Self { proxy, source, targets, began, sent, is_grpc, .. } = *self;
        let trail = &mut self.trail;
        trail.marks.add(trail.tries.marks);
        if trail.instead_of.is_some() {
            trail.marks.add(Marks::FALLBACK);
        }
        let code = match outcome {
            Ok(response) => response.status,
            Err(refusal) => refusal.status(),
        };
        let dst = trail.service.as_ref().map_or("unknown", ServiceName::as_str);
        let answer = outcome.as_ref().ok();
        let received =
            answer.and_then(|a| a.body.declared().or_else(|| declared_length(&a.fields)));
        let ending = answer.filter(|_| is_grpc).and_then(|answer| {
            proxy.recorder.metrics.grpc().watch(Side::Outbound, (name_of(source), dst), answer)
        });
        let now = Instant::now();
        let record = Record {
            request: Some((
                trail.method.as_ref().map_or("", Method::as_str),
                trail.asked.as_ref().map_or("", Asked::path),
            )),
            upstream: trail.tries.upstream.as_ref().map(|upstream| -> &dyn Tell { upstream }),
            refusal: outcome.as_ref().err().or(trail.instead_of.as_ref().map(|(_, why)| why)),
            took: now.saturating_duration_since(began),
            at: Some(now),
            bytes: Sizes { sent, received },
            flow: flow_of(name_of(source), targets, trail, outcome),
            trace: Some(trail.trace.trace),
            route: trail.route.as_ref().map(|route| -> &dyn fmt::Display { route }),
            grpc: outcome.as_ref().err().filter(|_| is_grpc).map(grpc::status),
            is_held: ending.is_some(),
            ..Record::new(Side::Outbound, (name_of(source), dst), code.as_str())
        };
        proxy.recorder.observe_marked(&record, trail.marks);
        let ending =
            ending.map(|ending| ending.telling(Held::new(&proxy.recorder, &record, trail.marks)));
        proxy
            .recorder
            .exemplify(&record, trail.span.map_or(trail.trace, |span| trail.trace.within(span)));
        let times = (began, record.took);
        let followed = source
            .as_ref()
            .ok()
            .and_then(|source| trail.follow(proxy, &source.name, times, outcome));
        (followed, ending)
    }
}

impl Drop for Told<'_> {
    fn drop(&mut self) {
        if !self.is_told {
            drop(self.tell(&Err(Refusal::CallerGone)));
        }
    }
}

/// Returns the request's flow if no callee's agent has counted it, because it was rejected here,
/// got a direct response, or used a fallback.
fn flow_of<'a>(
    src: &'a str, targets: &'a Targets, trail: &'a Trail,
    outcome: &'a Result<Response<ProxyBody>, Refusal>,
) -> Option<Flow<'a>> {
    let asked_for = match targets {
        Targets::One(service) => Some(service),
        Targets::ByHost => None,
    };
    let service = trail.service.as_ref().or(asked_for);
    let (service, status, refusal) = match (outcome, &trail.instead_of) {
        (_, Some((service, refusal))) => (Some(service), refusal.status(), Some(refusal)),
        // The callee's agent rejected a CONNECT tunnel, and has counted it.
        (Err(Refusal::Denied { .. } | Refusal::Over(_) | Refusal::Limited(_)), None) => {
            return None;
        }
        (Err(refusal), None) => (service, refusal.status(), Some(refusal)),
        (Ok(answer), None) if trail.marks.has(Marks::ANSWERED) => (service, answer.status, None),
        (Ok(_), None) => return None,
    };
    let dst = service.map_or("unknown", ServiceName::as_str);
    let method = trail.method.as_ref().map_or("", Method::as_str);
    let request = (method, trail.asked.as_ref().map_or("", Asked::path));
    Some(Flow::outbound((src, dst), Some(request), Some(status), refusal))
}
