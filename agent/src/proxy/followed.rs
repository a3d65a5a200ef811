//! [`Followed`]: a call until the end of its answer, for a trace and for who asks what was slow.
//!
//! Most calls are neither recorded nor slow, and nothing is made of them.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};

use http::{Method, StatusCode};
use mesh_core::ask::{SlowCall, Stages};
use mesh_core::flow::template;
use mesh_core::name::{NodeName, ServiceName};
use mesh_net::clock;
use tokio::time::Instant;

use super::Proxy;
use super::body::{BodyError, ProxyBody};
use super::grpc;
use super::marks::Marks;
use super::observe::Side;
use super::refusal::Refusal;
use super::tap::cut;
use crate::edge::declared_length;
use crate::limits::proxy::{LONG_ANSWER, SHORT_ANSWER_BYTES};
use crate::message::{Fields, Part, Response};
use crate::trace::{Context, Retried, Span, SpanId, Value, text};

/// A call whose answer begins, as its side knows it. Texts are made of it only if somebody is told.
#[derive(Debug)]
pub(super) struct Hop {
    pub(super) side: Side,
    pub(super) src: Arc<str>,
    pub(super) dst: ServiceName,
    pub(super) method: Method,
    /// Canonical, perhaps with a query, ...
    pub(super) path: String,
    /// ... which begins here.
    pub(super) path_len: usize,
    pub(super) status: StatusCode,
    pub(super) refusal: Option<Refusal>,
    /// What decided, where it was decided.
    pub(super) rule: Option<String>,
    pub(super) began: Instant,
    /// Until its answer began.
    pub(super) head: Duration,
    /// Where the time went until then.
    pub(super) stages: Stages,
    /// As it came.
    pub(super) context: Context,
    /// Set if it is recorded.
    pub(super) span: Option<SpanId>,
    /// The host and the instance that it went to.
    pub(super) endpoint: Option<(NodeName, String)>,
    /// The route that took it.
    pub(super) route: Option<RoutePlace>,
    pub(super) retries: Vec<Retried>,
    pub(super) marks: Marks,
    pub(super) is_grpc: bool,
}

/// A route, by its service and its place among the routes there: as matches of policy are told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RoutePlace(pub(super) ServiceName, pub(super) usize);

impl fmt::Display for RoutePlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "service.{}/route[{}]", self.0, self.1)
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Followed {
    proxy: Arc<Proxy>,
    hop: Hop,
    /// Whether it may be among the slowest: each call is counted on one side.
    is_told: bool,
    /// The status of gRPC.
    grpc: Option<u16>,
    broke_off: bool,
    /// The same call on its callee's side, where that is on this host too.
    within: Option<Box<Self>>,
}

impl Proxy {
    /// Whether a call of `src` to `dst` is slow that `began` then and `took` so long until its answer began.
    pub(super) fn is_slow(&self, of: (&str, &str), (began, took): (Instant, Duration)) -> bool {
        self.slow.wants(of, took, began + took)
    }
}

/// Whether the rest of an answer may take long: it is not here yet, and large, or nobody knows how large.
pub(super) fn is_long(answer: &Response<ProxyBody>) -> bool {
    let length = declared_length(&answer.fields);
    length.is_none_or(|length| length > SHORT_ANSWER_BYTES) && !answer.body.has_come()
}

impl Followed {
    /// Follows `hop` to the end of its answer.
    pub(super) fn new(proxy: &Arc<Proxy>, hop: Hop, is_told: bool) -> Box<Self> {
        let proxy = Arc::clone(proxy);
        Box::new(Self { proxy, hop, is_told, grpc: None, broke_off: false, within: None })
    }

    /// Goes with `other` as well, which ends with this one.
    pub(super) fn with(mut self: Box<Self>, other: Option<Box<Self>>) -> Box<Self> {
        self.within = other;
        self
    }

    /// The answer begins with `fields`.
    pub(super) fn answered(&mut self, fields: &Fields) {
        self.grpc = grpc::status_in(fields).filter(|_| self.hop.is_grpc);
    }

    /// A part of the answer passes.
    pub(super) fn see(&mut self, part: &Result<Part, BodyError>) {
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
        let snapshot = self.proxy.load();
        template(hop.path(), snapshot.routes.get(&hop.dst).map(|routes| &**routes), &mut kind);
        kind
    }

    fn span(&mut self, id: SpanId, took: Duration, body_us: u64) -> Span {
        let (kind, retries) = (self.kind(), mem::take(&mut self.hop.retries));
        let hop = &self.hop;
        let is_server = hop.side == Side::Inbound;
        let mut attributes = Vec::with_capacity(ATTRIBUTES_SIZE);
        let name =
            if hop.is_grpc { hop.rpc(&mut attributes) } else { hop.http(&kind, &mut attributes) };
        hop.describe(&mut attributes);
        let stages = Stages { body_us, ..hop.stages };
        let named = STAGES.iter().zip(stages.all()).filter(|(_, (_, us))| *us > 0);
        attributes.extend(named.map(|(name, (_, us))| (*name, us.into())));
        if let Some(status) = self.grpc {
            attributes.push(("rpc.response.status_code", grpc::name_of(status).into()));
        }
        let error = self.error();
        attributes.extend(error.as_ref().map(|(what, _)| ("error.type", what.as_str().into())));
        Span {
            context: hop.context,
            id,
            is_server,
            service: if is_server { hop.dst.to_string() } else { hop.src.to_string() },
            name,
            began_ns: clock::now_ns().saturating_sub(micros(took).saturating_mul(1000)),
            took,
            attributes,
            retries,
            error: error.map(|(_, why)| why),
        }
    }

    /// What went wrong, in a word and in many. The callee's side is not to blame for its caller's
    /// faults.
    fn error(&self) -> Option<(String, String)> {
        let hop = &self.hop;
        if self.broke_off {
            return Some(("broken".to_owned(), "the answer broke off".to_owned()));
        }
        let is_server = hop.side == Side::Inbound;
        let why = || hop.refusal.as_ref().map(|why| cut(why.to_string())).unwrap_or_default();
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
        if !self.proxy.slow.wants((&*hop.src, hop.dst.as_str()), took, now) {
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
            instance,
            node: node.map(|node| node.to_string()),
            trace: hop.context.trace.to_string(),
            took_us: micros(took),
            stages: Stages { body_us, ..hop.stages },
        };
        self.proxy.slow.keep(call, now);
    }
}

impl Drop for Followed {
    fn drop(&mut self) {
        let took = self.hop.began.elapsed();
        let body_us = micros(took.saturating_sub(self.hop.head));
        if let Some(id) = self.hop.span {
            let span = self.span(id, took, body_us);
            self.proxy.tracer.tell(span);
        }
        if self.is_told {
            self.keep(took, body_us);
        }
    }
}

type Attributes = Vec<(&'static str, Value)>;

/// Those of nearly all spans fit.
const ATTRIBUTES_SIZE: usize = 20;

impl Hop {
    /// The path without its query.
    fn path(&self) -> &str {
        self.path.get(..self.path_len).unwrap_or_default()
    }

    /// Adds the attributes of a gRPC call; its name.
    fn rpc(&self, attributes: &mut Attributes) -> String {
        let method = cut(self.path().trim_start_matches('/').to_owned());
        attributes
            .extend([("rpc.system.name", "grpc".into()), ("rpc.method", method.as_str().into())]);
        method
    }

    /// The same of another one, of this `kind`.
    fn http(&self, kind: &str, attributes: &mut Attributes) -> String {
        let method = known(self.method.as_str());
        let template = if self.side == Side::Inbound { "http.route" } else { "url.template" };
        attributes.extend([
            ("http.request.method", method.into()),
            ("url.path", cut(self.path().to_owned()).into()),
            (template, kind.into()),
            ("http.response.status_code", u64::from(self.status.as_u16()).into()),
        ]);
        // what is none of HTTP's is no name either
        [if method == OTHER { "HTTP" } else { method }, " ", kind].concat()
    }

    /// Adds what the mesh knows of it.
    fn describe(&self, attributes: &mut Attributes) {
        let (node, instance) = self.endpoint.as_ref().map(|(node, id)| (node, id)).unzip();
        let texts = [
            ("mesh.src", Some(self.src.to_string())),
            ("mesh.dst", Some(self.dst.to_string())),
            ("server.address", Some(self.dst.to_string())),
            ("mesh.route", self.route.as_ref().map(text::of)),
            ("mesh.rule", self.rule.clone()),
            ("mesh.node", node.map(ToString::to_string)),
            ("mesh.instance", instance.cloned()),
            ("mesh.flags", self.refusal.as_ref().map(|refusal| refusal.code().to_owned())),
            ("mesh.marks", self.marks.some().map(|marks| marks.to_string())),
        ];
        attributes.extend(texts.into_iter().filter_map(|(key, text)| Some((key, text?.into()))));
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
