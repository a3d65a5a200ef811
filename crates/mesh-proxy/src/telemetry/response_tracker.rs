//! [`Followed`]: a call until the end of its answer, for a trace and for who asks what was slow.
//!
//! Most calls are neither recorded nor slow, and nothing is made of them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode};
use mesh_core::flow::template;
use mesh_core::name::{NodeName, ServiceName};
use mesh_core::query::{SlowCall, Stages};
use mesh_http::declared_length;
use mesh_http::message::{Fields, Part, Response};
use mesh_net::clock;
use mesh_telemetry::trace::{Context, Extent, Retried, Span, SpanId, text};
use smol_str::SmolStr;
use tokio::time::Instant;

use super::Recorder;
use super::flags::Marks;
use super::metrics::Side;
use super::tap::cut;
use crate::error::{BodyError, Refusal};
use crate::http::grpc;

/// The rest of an answer that takes longer is no slow one: it is a stream.
const LONG_ANSWER: Duration = Duration::from_secs(60);

/// A call whose answer begins, as its side knows it. Texts are made of it only if somebody is told.
#[derive(Debug)]
pub(crate) struct Hop {
    pub(crate) side: Side,
    pub(crate) src: SmolStr,
    pub(crate) dst: ServiceName,
    pub(crate) method: Method,
    /// Canonical, without its query.
    pub(crate) path: SmolStr,
    pub(crate) status: StatusCode,
    pub(crate) refusal: Option<Refusal>,
    /// What decided, where it was decided.
    pub(crate) rule: Option<SmolStr>,
    pub(crate) began: Instant,
    /// Until its answer began.
    pub(crate) head: Duration,
    /// Where the time went until then.
    pub(crate) stages: Stages,
    /// As it came.
    pub(crate) context: Context,
    /// Set if it is recorded.
    pub(crate) span: Option<SpanId>,
    /// The host and the instance that it went to.
    pub(crate) endpoint: Option<(NodeName, SmolStr)>,
    /// The route that took it.
    pub(crate) route: Option<RoutePlace>,
    pub(crate) retries: Vec<Retried>,
    pub(crate) marks: Marks,
    pub(crate) is_grpc: bool,
}

/// A route, by its service and its place among the routes there: as matches of policy are told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RoutePlace(pub(crate) ServiceName, pub(crate) usize);

impl fmt::Display for RoutePlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "service.{}/route[{}]", self.0, self.1)
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Followed {
    recorder: Arc<Recorder>,
    hop: Hop,
    /// Whether it may be among the slowest: each call is counted on one side.
    is_told: bool,
    /// The status of gRPC.
    grpc: Option<u16>,
    broke_off: bool,
    /// The same call on its callee's side, where that is on this host too.
    within: Option<Box<Self>>,
}

impl Recorder {
    /// Whether a call of `src` to `dst` is slow that `began` then and `took` so long until its answer began.
    pub(crate) fn is_slow(&self, of: (&str, &str), (began, took): (Instant, Duration)) -> bool {
        self.slow.wants(of, took, began + took)
    }
}

impl Followed {
    /// Follows `hop` to the end of its answer.
    pub(crate) fn new(recorder: &Arc<Recorder>, hop: Hop, is_told: bool) -> Box<Self> {
        let recorder = Arc::clone(recorder);
        Box::new(Self { recorder, hop, is_told, grpc: None, broke_off: false, within: None })
    }

    /// Goes with `other` as well, which ends with this one.
    pub(crate) fn with(mut self: Box<Self>, other: Option<Box<Self>>) -> Box<Self> {
        self.within = other;
        self
    }

    /// The answer begins with `fields`.
    pub(crate) fn answered(&mut self, fields: &Fields) {
        self.grpc = grpc::status_in(fields).filter(|_| self.hop.is_grpc);
    }

    /// A part of the answer passes.
    pub(crate) fn see(&mut self, part: &Result<Part, BodyError>) {
        if let Some(within) = &mut self.within {
            within.see(part);
        }
        match part {
            Ok(Part::Data(_)) => {}
            Ok(Part::Trailers(fields)) => {
                self.grpc = grpc::status_in(fields).filter(|_| self.hop.is_grpc).or(self.grpc);
            }
            Err(_) => self.broke_off = true,
        }
    }

    /// What calls of its kind have in common.
    fn kind(&self) -> String {
        let (hop, mut kind) = (&self.hop, text::room());
        // by whatever snapshot: it is a name for people, and decides nothing
        let snapshot = self.recorder.live.load();
        template(&hop.path, snapshot.routes.get(&hop.dst).map(|routes| &**routes), &mut kind);
        kind
    }

    fn span(&self, id: SpanId, took: Duration, body_us: u64) -> Span {
        let hop = &self.hop;
        let is_server = hop.side == Side::Inbound;
        let mut span = Span::new(&Extent {
            context: hop.context,
            id,
            is_server,
            service: if is_server { hop.dst.as_str() } else { &hop.src },
            began_ns: clock::now_ns().saturating_sub(micros(took).saturating_mul(1000)),
            took,
        });
        match hop.is_grpc {
            true => hop.rpc(&mut span),
            false => hop.http(&self.kind(), &mut span),
        }
        hop.describe(&mut span);
        let stages = Stages { body_us, ..hop.stages };
        let named = STAGES.iter().zip(stages.all()).filter(|(_, (_, us))| *us > 0);
        named.for_each(|(name, (_, us))| span.number(name, us));
        if let Some(status) = self.grpc {
            span.text("rpc.response.status_code", grpc::name_of(status));
        }
        hop.retries.iter().for_each(|retried| span.retried(retried));
        if let Some((what, why)) = self.error() {
            span.text("error.type", &what);
            span.failed(why);
        }
        span
    }

    /// What went wrong, in a word and in many. The callee's side is not to blame for its caller's
    /// faults.
    fn error(&self) -> Option<(String, String)> {
        let hop = &self.hop;
        if self.broke_off {
            return Some(("broken".to_owned(), "the answer broke off".to_owned()));
        }
        let is_server = hop.side == Side::Inbound;
        let why =
            || hop.refusal.as_ref().map(|why| cut(&why.to_string()).to_owned()).unwrap_or_default();
        if let Some(status) = self.grpc {
            let is_fault = status != 0 && (!is_server || grpc::is_fault(status));
            return is_fault.then(|| (grpc::name_of(status).to_owned(), why()));
        }
        let least = if is_server { 500 } else { 400 };
        let code = || hop.refusal.as_ref().map(|why| why.code().to_owned());
        let what = || code().unwrap_or_else(|| hop.status.as_str().to_owned());
        (hop.status.as_u16() >= least).then(|| (what(), why()))
    }

    /// Keeps it if it is among the slowest.
    fn keep(&self, took: Duration, body_us: u64) {
        let hop = &self.hop;
        // what lasts on is a stream, and not slow
        let is_stream = body_us >= micros(LONG_ANSWER);
        let (took, body_us) = if is_stream { (hop.head, 0) } else { (took, body_us) };
        let now = Instant::now();
        if !self.recorder.slow.wants((&*hop.src, hop.dst.as_str()), took, now) {
            return;
        }
        let (node, instance) = hop.endpoint.clone().unzip();
        let call = SlowCall {
            at: clock::now(),
            src: hop.src.to_string(),
            dst: hop.dst.to_string(),
            method: known(hop.method.as_str()).to_owned(),
            template: self.kind(),
            code: hop.status.as_str().to_owned(),
            instance: instance.map(String::from),
            node: node.map(|node| node.to_string()),
            trace: hop.context.trace.to_string(),
            took_us: micros(took),
            stages: Stages { body_us, ..hop.stages },
        };
        self.recorder.slow.keep(call, now);
    }
}

impl Drop for Followed {
    fn drop(&mut self) {
        let took = self.hop.began.elapsed();
        let body_us = micros(took.saturating_sub(self.hop.head));
        if let Some(id) = self.hop.span {
            let span = self.span(id, took, body_us);
            self.recorder.tracer.tell(span);
        }
        if self.is_told {
            self.keep(took, body_us);
        }
    }
}

impl Hop {
    /// Names the span of a gRPC call, and adds its attributes.
    fn rpc(&self, span: &mut Span) {
        let method = cut(self.path.trim_start_matches('/'));
        span.name(&[method]);
        span.text("rpc.system.name", "grpc");
        span.text("rpc.method", method);
    }

    /// The same of another one, of this `kind`.
    fn http(&self, kind: &str, span: &mut Span) {
        let method = known(self.method.as_str());
        // what is none of HTTP's is no name either
        span.name(&[if method == OTHER { "HTTP" } else { method }, " ", kind]);
        span.text("http.request.method", method);
        span.text("url.path", cut(&self.path));
        span.text("url.scheme", "http");
        if self.side == Side::Inbound {
            span.text("http.route", kind);
        } else {
            // The URL names the service, as `server.address` does, not the local port that the
            // application dialled. The target of `OPTIONS *` is not part of a URL.
            let path = if self.path.starts_with('/') { cut(&self.path) } else { "" };
            span.text("url.full", &text::of(format_args!("http://{}{path}", self.dst)));
            span.number("server.port", 80);
            span.text("url.template", kind);
        }
        span.number("http.response.status_code", self.status.as_u16().into());
    }

    /// Adds what the mesh knows of it.
    fn describe(&self, span: &mut Span) {
        let endpoint = self.endpoint.as_ref().map(|(node, id)| (node.as_str(), id.as_str()));
        let (node, instance) = endpoint.unzip();
        let (route, marks) = (self.route.as_ref().map(text::of), self.marks.some().map(text::of));
        let texts = [
            ("mesh.src", Some(&*self.src)),
            ("mesh.dst", Some(self.dst.as_str())),
            ("server.address", Some(self.dst.as_str())),
            ("mesh.route", route.as_deref()),
            ("mesh.rule", self.rule.as_deref()),
            ("mesh.node", node),
            ("mesh.instance", instance),
            ("mesh.flags", self.refusal.as_ref().map(Refusal::code)),
            ("mesh.marks", marks.as_deref()),
        ];
        let known = texts.into_iter().filter_map(|(key, text)| Some((key, text?)));
        known.for_each(|(key, text)| span.text(key, text));
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// `method`, if it is one of HTTP: a client can make up any number of others.
fn known(method: &str) -> &str {
    let all =
        ["GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "QUERY", "TRACE", "CONNECT"];
    if all.contains(&method) { method } else { OTHER }
}

const OTHER: &str = "_OTHER";

/// In the order of [`Stages::all`].
const STAGES: [&str; 6] = [
    "mesh.place_us",
    "mesh.tries_us",
    "mesh.connect_us",
    "mesh.agents_us",
    "mesh.app_us",
    "mesh.body_us",
];
