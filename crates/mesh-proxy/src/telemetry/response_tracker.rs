//! Tracks a request to the end of its response, to record a trace span or an entry in the
//! slow-request list.
//!
//! Most requests are neither traced nor slow, and nothing is allocated for them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode};
use mesh_core::flow::template;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::query::{SlowCall, Stages};
use mesh_http::message::{Fields, Part};
use mesh_net::clock;
use mesh_telemetry::trace::{RetryEvent, Span, SpanId, SpanParams, TraceContext, text};
use smol_str::SmolStr;
use tokio::time::Instant;

use super::Recorder;
use super::flags::RequestFlags;
use super::metrics::Side;
use super::tap::truncate_text;
use crate::error::{BodyError, RequestError};
use crate::http::grpc;

/// A response body that takes longer than this counts as a stream, not as a slow request.
const LONG_ANSWER: Duration = Duration::from_secs(60);

/// What one side knows about a request when its response starts. Strings are only formatted if the
/// request is recorded.
#[derive(Debug)]
pub(crate) struct HopInfo {
    pub(crate) side: Side,
    pub(crate) src: SmolStr,
    pub(crate) dst: ServiceName,
    /// The service that was called, if `dst` is its standby.
    pub(crate) failover_from: Option<ServiceName>,
    pub(crate) method: Method,
    /// The canonical path, without the query.
    pub(crate) path: SmolStr,
    pub(crate) status: StatusCode,
    pub(crate) error: Option<RequestError>,
    /// The rule that decided access, if the decision was made on this side.
    pub(crate) rule: Option<SmolStr>,
    pub(crate) started_at: Instant,
    /// The time until the response headers.
    pub(crate) time_to_headers: Duration,
    /// The breakdown of that time by stage.
    pub(crate) stages: Stages,
    /// The trace context, as received.
    pub(crate) context: TraceContext,
    /// Set if the request is traced.
    pub(crate) span: Option<SpanId>,
    /// The node and instance that the request was sent to.
    pub(crate) endpoint: Option<(NodeName, SmolStr)>,
    /// The route that matched.
    pub(crate) route: Option<RouteRef>,
    pub(crate) retries: Vec<RetryEvent>,
    pub(crate) flags: RequestFlags,
    pub(crate) is_grpc: bool,
}

/// Identifies a route by its service and its index among that service's routes, in the notation
/// used for policy matches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RouteRef(pub(crate) ServiceName, pub(crate) usize);

impl fmt::Display for RouteRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "service.{}/route[{}]", self.0, self.1)
    }
}

/// Tracks a response to its end. When dropped, it records the span and the slow-request entry.
#[derive(Debug)]
pub(crate) struct ResponseTracker {
    recorder: Arc<Recorder>,
    hop: HopInfo,
    /// Whether this side may add the request to the slow-request list. Each request is counted on
    /// one side only.
    reports_slow: bool,
    /// The gRPC status.
    grpc: Option<u16>,
    aborted: bool,
    /// The callee side's tracker for the same request, if the callee is on this host too.
    inner: Option<Box<Self>>,
}

impl Recorder {
    /// Returns whether a request between the source and destination in `src_dst` counts as slow, given
    /// when it `started_at` and how long the response headers `duration`.
    pub(crate) fn is_slow(
        &self, src_dst: (&str, &str), (started_at, duration): (Instant, Duration),
    ) -> bool {
        self.slow_requests.qualifies(src_dst, duration, started_at + duration)
    }
}

impl ResponseTracker {
    /// Starts tracking `hop` to the end of its response.
    pub(crate) fn new(recorder: &Arc<Recorder>, hop: HopInfo, reports_slow: bool) -> Box<Self> {
        let recorder = Arc::clone(recorder);
        Box::new(Self { recorder, hop, reports_slow, grpc: None, aborted: false, inner: None })
    }

    /// Attaches `other`, which then ends together with this tracker.
    pub(crate) fn with_inner(mut self: Box<Self>, other: Option<Box<Self>>) -> Box<Self> {
        self.inner = other;
        self
    }

    /// Observes the response headers.
    pub(crate) fn observe_headers(&mut self, fields: &Fields) {
        self.grpc = grpc::status_in(fields).filter(|_| self.hop.is_grpc);
    }

    /// Observes a part of the response body.
    pub(crate) fn observe_part(&mut self, part: &Result<Part, BodyError>) {
        if let Some(inner) = &mut self.inner {
            inner.observe_part(part);
        }
        match part {
            Ok(Part::Data(_)) => {}
            Ok(Part::Trailers(fields)) => {
                self.grpc = grpc::status_in(fields).filter(|_| self.hop.is_grpc).or(self.grpc);
            }
            Err(_) => self.aborted = true,
        }
    }

    /// Returns the path template that groups similar requests.
    fn path_template(&self) -> String {
        let (hop, mut templated) = (&self.hop, text::preallocated());
        // Any snapshot will do, because the template is only a label and decides nothing.
        let snapshot = self.recorder.config.load();
        template(&hop.path, snapshot.routes.get(&hop.dst).map(|routes| &**routes), &mut templated);
        templated
    }

    fn span(&self, id: SpanId, duration: Duration, body_us: u64) -> Span {
        let hop = &self.hop;
        let is_server = hop.side == Side::Inbound;
        let mut span = Span::new(&SpanParams {
            context: hop.context,
            id,
            is_server,
            service: if is_server { hop.dst.as_str() } else { &hop.src },
            start_ns: clock::now_ns().saturating_sub(micros(duration).saturating_mul(1000)),
            duration,
        });
        match hop.is_grpc {
            true => hop.describe_grpc(&mut span),
            false => hop.describe_http(&self.path_template(), &mut span),
        }
        hop.add_mesh_attributes(&mut span);
        let stages = Stages { body_us, ..hop.stages };
        let named = STAGES.iter().zip(stages.all()).filter(|(_, (_, us))| *us > 0);
        named.for_each(|(name, (_, us))| span.add_int(name, us));
        if let Some(status) = self.grpc {
            span.add_string("rpc.response.status_code", grpc::status_name(status));
        }
        hop.retries.iter().for_each(|retried| span.add_retry(retried));
        if let Some((error_type, message)) = self.error() {
            span.add_string("error.type", &error_type);
            span.set_error(message);
        }
        span
    }

    /// Returns the error type and message, if the request failed. The callee's side does not treat
    /// client errors as failures.
    fn error(&self) -> Option<(String, String)> {
        let hop = &self.hop;
        if self.aborted {
            return Some(("broken".to_owned(), "the response was aborted".to_owned()));
        }
        let is_server = hop.side == Side::Inbound;
        let message = || {
            hop.error
                .as_ref()
                .map(|message| truncate_text(&message.to_string()).to_owned())
                .unwrap_or_default()
        };
        if let Some(status) = self.grpc {
            let is_fault = status != 0 && (!is_server || grpc::is_server_error(status));
            return is_fault.then(|| (grpc::status_name(status).to_owned(), message()));
        }
        let min_error_status = if is_server { 500 } else { 400 };
        let code = || hop.error.as_ref().map(|message| message.code().to_owned());
        let error_type = || code().unwrap_or_else(|| hop.status.as_str().to_owned());
        (hop.status.as_u16() >= min_error_status).then(|| (error_type(), message()))
    }

    /// Stores the request if it is among the slowest.
    fn record_if_slow(&self, duration: Duration, body_us: u64) {
        let hop = &self.hop;
        // A long-running response body is a stream, not a slow request.
        let is_stream = body_us >= micros(LONG_ANSWER);
        let (duration, body_us) =
            if is_stream { (hop.time_to_headers, 0) } else { (duration, body_us) };
        let now = Instant::now();
        if !self.recorder.slow_requests.qualifies((&*hop.src, hop.dst.as_str()), duration, now) {
            return;
        }
        let (node, instance) = hop.endpoint.clone().unzip();
        let call = SlowCall {
            at: clock::now(),
            src: hop.src.to_string(),
            dst: hop.dst.to_string(),
            method: method_label(hop.method.as_str()).to_owned(),
            template: self.path_template(),
            code: hop.status.as_str().to_owned(),
            instance: instance.map(String::from),
            node: node.map(|node| node.to_string()),
            trace: hop.context.trace.to_string(),
            took_us: micros(duration),
            stages: Stages { body_us, ..hop.stages },
        };
        self.recorder.slow_requests.record(call, now);
    }
}

impl Drop for ResponseTracker {
    fn drop(&mut self) {
        let duration = self.hop.started_at.elapsed();
        let body_us = micros(duration.saturating_sub(self.hop.time_to_headers));
        if let Some(id) = self.hop.span {
            let span = self.span(id, duration, body_us);
            self.recorder.tracer.record_span(span);
        }
        if self.reports_slow {
            self.record_if_slow(duration, body_us);
        }
    }
}

impl HopInfo {
    /// Names the span of a gRPC call, and adds its attributes.
    fn describe_grpc(&self, span: &mut Span) {
        let method = truncate_text(self.path.trim_start_matches('/'));
        span.set_name(&[method]);
        span.add_string("rpc.system.name", "grpc");
        span.add_string("rpc.method", method);
    }

    /// Names the span of an HTTP request with the path template `path_template`, and adds its attributes.
    fn describe_http(&self, path_template: &str, span: &mut Span) {
        let method = method_label(self.method.as_str());
        // A non-standard method is not used in the span name.
        span.set_name(&[if method == OTHER { "HTTP" } else { method }, " ", path_template]);
        span.add_string("http.request.method", method);
        span.add_string("url.path", truncate_text(&self.path));
        span.add_string("url.scheme", "http");
        if self.side == Side::Inbound {
            span.add_string("http.route", path_template);
        } else {
            // The URL names the service, as `server.address` does, not the local port that the
            // application dialled. The target of `OPTIONS *` is not part of a URL.
            let path = if self.path.starts_with('/') { truncate_text(&self.path) } else { "" };
            span.add_string(
                "url.full",
                &text::from_display(format_args!("http://{}{path}", self.dst)),
            );
            span.add_int("server.port", 80);
            span.add_string("url.template", path_template);
        }
        span.add_int("http.response.status_code", self.status.as_u16().into());
    }

    /// Adds the mesh-specific attributes.
    fn add_mesh_attributes(&self, span: &mut Span) {
        let endpoint = self.endpoint.as_ref().map(|(node, id)| (node.as_str(), id.as_str()));
        let (node, instance) = endpoint.unzip();
        let (route, flags) = (
            self.route.as_ref().map(text::from_display),
            self.flags.non_empty().map(text::from_display),
        );
        let texts = [
            ("mesh.src", Some(&*self.src)),
            ("mesh.dst", Some(self.dst.as_str())),
            ("server.address", Some(self.dst.as_str())),
            ("mesh.failover_from", self.failover_from.as_ref().map(ServiceName::as_str)),
            ("mesh.route", route.as_deref()),
            ("mesh.rule", self.rule.as_deref()),
            ("mesh.node", node),
            ("mesh.instance", instance),
            ("mesh.flags", self.error.as_ref().map(RequestError::code)),
            ("mesh.marks", flags.as_deref()),
        ];
        let known = texts.into_iter().filter_map(|(key, text)| Some((key, text?)));
        known.for_each(|(key, text)| span.add_string(key, text));
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Returns `method` if it is a standard HTTP method and `_OTHER` otherwise, because clients can
/// invent any number of methods.
fn method_label(method: &str) -> &str {
    let all =
        ["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "QUERY", "TRACE", "CONNECT"];
    if all.contains(&method) { method } else { OTHER }
}

const OTHER: &str = "_OTHER";

/// The span attribute names, in the order of `Stages::all`.
const STAGES: [&str; 6] = [
    "mesh.place_us",
    "mesh.tries_us",
    "mesh.connect_us",
    "mesh.agents_us",
    "mesh.app_us",
    "mesh.body_us",
];
