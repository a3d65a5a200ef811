//! Converts requests and connections into flow records, and counts their body bytes.
//!
//! Each request is counted on exactly one side. The callee's agent knows which rule decided, so it
//! counts the requests that it responded to. The caller's agent counts those that reached no
//! callee.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::StatusCode;
use mesh_core::access::Reason;
use mesh_core::flow::{Class, Verdict, Wire, template};
use mesh_core::resource::RuleKind;
use mesh_core::snapshot::ProxySnapshot;
use mesh_http::message::Part;
use mesh_telemetry::flow_table::{Call, Table, Weight};

use crate::connection::peer::Verified;
use crate::connection::tracker::Asked;
use crate::error::{BodyError, Refusal};
use crate::http::grpc;

/// A request or connection that this side counts.
pub(crate) struct Flow<'a> {
    call: Call<'a>,
    /// Provides the routes that paths are templated by.
    snapshot: Option<&'a ProxySnapshot>,
}

/// The outcome of a request that reached the callee's agent.
pub(crate) struct Answered<'a> {
    /// The response status, or `None` for a TCP connection.
    pub(crate) status: Option<StatusCode>,
    /// The error, if the mesh responded instead of the application.
    pub(crate) refusal: Option<&'a Refusal>,
    /// The reason for the access decision.
    pub(crate) reason: Option<&'a Reason>,
    /// Whether the request went to an external service.
    pub(crate) is_outside: bool,
}

impl<'a> Flow<'a> {
    /// Creates the flow for a request from `peer` to `dst`, at the callee's agent.
    pub(crate) fn inbound(
        peer: &'a Verified, dst: &'a str, request: Option<(&'a str, &'a str)>,
        answered: &Answered<'a>, snapshot: &'a ProxySnapshot,
    ) -> Self {
        let Answered { status, refusal, reason, is_outside } = *answered;
        let (verdict, rule) = decided(refusal, reason);
        let wire = if is_outside { Wire::Outside } else { peer.way.wire() };
        let class = status.map_or(Class::Connection, |status| Class::of(status.as_u16()));
        let flags = refusal.map_or("", Refusal::code);
        let call = Call { src: &peer.name, dst, request, verdict, rule, class, flags, wire };
        Self { call, snapshot: Some(snapshot) }
    }

    /// Creates the flow for a request from `src` to `dst` that reached no callee, because the
    /// caller's agent rejected it or policy responded directly with `status`.
    pub(crate) fn outbound(
        (src, dst): (&'a str, &'a str), request: Option<(&'a str, &'a str)>,
        status: Option<StatusCode>, refusal: Option<&'a Refusal>,
    ) -> Self {
        let (verdict, rule) = decided(refusal, None);
        let class = status.map_or(Class::Connection, |status| Class::of(status.as_u16()));
        let (flags, wire) = (refusal.map_or("", Refusal::code), Wire::Nowhere);
        let call = Call { src, dst, request, verdict, rule, class, flags, wire };
        Self { call, snapshot: None }
    }

    /// Returns the access verdict and the transport.
    pub(crate) fn passage(&self) -> (Verdict, Wire) {
        (self.call.verdict, self.call.wire)
    }

    /// Counts the flow in `table` and returns its byte counters.
    pub(crate) fn count(&self, table: &mut Table, took: Duration) -> Arc<Weight> {
        table.count(&self.call, took, |path, out| {
            let routes = self.snapshot.and_then(|all| all.routes.get(self.call.dst));
            template(path, routes.map(|routes| &**routes), out);
        })
    }
}

/// Returns the access verdict and the id of the rule or limit that decided it.
fn decided<'a>(
    refusal: Option<&'a Refusal>, reason: Option<&'a Reason>,
) -> (Verdict, Option<&'a dyn Display>) {
    match refusal {
        Some(Refusal::Denied { rule, .. }) => return (Verdict::Denied, Some(rule)),
        Some(
            Refusal::CallerUnknown(_)
            | Refusal::CallerNoService(_)
            | Refusal::PortOfOther(_)
            | Refusal::Withdrawn(_),
        ) => return (Verdict::Denied, None),
        Some(Refusal::Over(over)) => return (Verdict::Limited, Some(&over.limit)),
        Some(Refusal::Limited(_)) => return (Verdict::Limited, None),
        Some(_) | None => {}
    }
    let Some(reason) = reason else { return (Verdict::Undecided, None) };
    let is_allowed = matches!(reason, Reason::Rule(rule) if rule.id.kind == RuleKind::Allow);
    (if is_allowed { Verdict::Allowed } else { Verdict::Audited }, Some(reason))
}

/// Counts the bytes of a body for its flow.
#[derive(Debug)]
pub(crate) enum Weighed {
    /// Counts a request body. The flow is not known until there is a response.
    Request(Arc<Asked>),
    /// Counts a response body, and adds the request's bytes when it ends.
    Answer(Arc<Weight>, Arc<Asked>),
}

impl Weighed {
    /// Counts a body part, or records a failure.
    pub(crate) fn see(&self, part: &Result<Part, BodyError>) {
        match (self, part) {
            (Self::Request(asked), Ok(Part::Data(data))) => {
                asked.sent.fetch_add(data.len() as u64, Ordering::Relaxed);
            }
            (Self::Request(_), Ok(Part::Trailers(_)) | Err(_)) => {}
            (Self::Answer(weight, _), Ok(Part::Data(data))) => weight.add(0, data.len() as u64),
            (Self::Answer(weight, _), Ok(Part::Trailers(fields))) => {
                if grpc::has_failed(fields) {
                    weight.fail();
                }
            }
            (Self::Answer(weight, _), Err(_)) => weight.fail(),
        }
    }
}

impl Drop for Weighed {
    fn drop(&mut self) {
        if let Self::Answer(weight, asked) = self {
            weight.add(asked.sent.load(Ordering::Relaxed), 0);
        }
    }
}
