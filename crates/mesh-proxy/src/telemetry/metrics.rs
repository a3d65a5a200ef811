//! Metrics and access logging for each request and connection, on both sides. Label values only
//! come from names that the mesh controls.

pub(crate) mod cache;
mod series;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use cache::MetricCache;
use cache::RequestLabelsRef;
use mesh_core::access::{Decision, Reason};
use mesh_core::flow::{Class, Verdict, Wire, template};
use mesh_telemetry::access_log::{AccessRecord, ByteCounts, LogValue};
use mesh_telemetry::flow_table::FlowCounters;
use mesh_telemetry::trace::{TraceContext, TraceId};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
pub(crate) use series::{BoundedFamily, CallerLabels, OTHER};
use tokio::time::Instant;

use super::Recorder;
use super::client::ClientSource;
use super::exemplars::{BUCKETS, Exemplars};
use super::flags::{RequestFlags, RouteActionMetrics};
use super::flow::Flow;
use super::site_metrics::SiteMetrics;
use crate::connection::cut::Cut;
use crate::connection::cut_log::CutLog;
use crate::error::RequestError;
use crate::exchanges::ExchangeMetrics;
use crate::http::grpc;
use crate::telemetry::grpc_status::GrpcMetrics;
use crate::upstream::pool::LinkMetrics;
use crate::upstream::resilience::ResilienceMetrics;

/// The side that records a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// The caller's agent.
    Outbound,
    /// The callee's agent.
    Inbound,
}

impl Side {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Outbound => "outbound",
            Self::Inbound => "inbound",
        }
    }
}

/// The labels of a request or connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    side: &'static str,
    src: String,
    dst: String,
    /// A status such as `200`, or how a connection ended.
    code: String,
    /// The proxy error code, or empty.
    flags: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PairLabels {
    side: &'static str,
    src: String,
    dst: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RuleLabels {
    src: String,
    dst: String,
    rule: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DroppedLabels {
    dst: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ShareLabels {
    service: String,
    role: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CredentialLabels {
    dst: String,
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct AuthzLabels {
    dst: String,
    outcome: &'static str,
}

/// The proxy's metrics. Clones share them.
#[derive(Clone, Debug)]
pub struct ProxyMetrics {
    requests: BoundedFamily<RequestLabels, Counter>,
    connections: BoundedFamily<RequestLabels, Counter>,
    open: BoundedFamily<PairLabels, Gauge>,
    /// The total number of open TCP and upgraded connections.
    open_streams: Gauge,
    latency: BoundedFamily<PairLabels, Histogram>,
    denied: BoundedFamily<RuleLabels, Counter>,
    audited: BoundedFamily<RuleLabels, Counter>,
    limited: BoundedFamily<RuleLabels, Counter>,
    callers_refused: Family<ReasonLabels, Counter>,
    over_share: Family<ShareLabels, Counter>,
    dropped: Family<DroppedLabels, Counter>,
    handshakes_refused: Family<ReasonLabels, Counter>,
    credentials_rejected: Family<CredentialLabels, Counter>,
    authz_checks: Family<AuthzLabels, Counter>,
    links: LinkMetrics,
    pub(crate) cuts: CutLog,
    pub(crate) exchanges: ExchangeMetrics,
    pub(crate) sites: SiteMetrics,
    route_actions: RouteActionMetrics,
    resilience: ResilienceMetrics,
    grpc: GrpcMetrics,
    exemplars: Arc<Exemplars>,
}

fn latency_buckets() -> Histogram {
    Histogram::new_classic_and_native(BUCKETS, mesh_net::metrics::native())
}

impl ProxyMetrics {
    /// Creates the metrics and registers them in `registry`.
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            requests: BoundedFamily::default(),
            connections: BoundedFamily::default(),
            open: BoundedFamily::default(),
            open_streams: Gauge::default(),
            latency: BoundedFamily::new(latency_buckets),
            denied: BoundedFamily::default(),
            audited: BoundedFamily::default(),
            limited: BoundedFamily::default(),
            callers_refused: Family::default(),
            over_share: Family::default(),
            dropped: Family::default(),
            handshakes_refused: Family::default(),
            credentials_rejected: Family::default(),
            authz_checks: Family::default(),
            links: LinkMetrics::register(registry),
            cuts: CutLog::register(registry),
            exchanges: ExchangeMetrics::register(registry),
            sites: SiteMetrics::register(registry),
            route_actions: RouteActionMetrics::register(registry),
            resilience: ResilienceMetrics::register(registry),
            grpc: GrpcMetrics::register(registry),
            exemplars: Arc::default(),
        };
        let m = metrics.clone();
        registry.register("mesh_requests", "HTTP requests by outcome", m.requests);
        registry.register("mesh_connections", "TCP connections by how they ended", m.connections);
        registry.register("mesh_connections_open", "TCP connections open now", m.open);
        registry.register(
            "mesh_request_duration_seconds",
            "Time until the response headers",
            m.latency,
        );
        registry.register(
            "mesh_denied",
            "Requests and connections denied, by deciding rule",
            m.denied,
        );
        registry.register(
            "mesh_audited",
            "Requests and connections that an audit-mode rule would have decided differently",
            m.audited,
        );
        registry.register(
            "mesh_limited",
            "Requests and connections rejected by a rate limit",
            m.limited,
        );
        registry.register(
            "mesh_callers_refused",
            "Local connections whose caller may not use the port",
            m.callers_refused,
        );
        let help = "Bytes that callers sent on connections which could then not be made";
        registry.register("mesh_dropped_bytes", help, m.dropped);
        registry.register(
            "mesh_over_share",
            "Connections and requests refused or closed because a service exceeded its share of the agent",
            m.over_share,
        );
        registry.register(
            "mesh_handshakes_refused",
            "Inbound TLS handshakes that failed, by reason",
            m.handshakes_refused,
        );
        registry.register(
            "mesh_credentials_rejected",
            "End-user credentials that were not accepted, by reason",
            m.credentials_rejected,
        );
        registry.register(
            "mesh_authz_checks",
            "External authorization checks by outcome",
            m.authz_checks,
        );
        metrics
    }

    /// Returns the trace exemplars of the request metrics.
    pub fn exemplars(&self) -> Arc<Exemplars> {
        Arc::clone(&self.exemplars)
    }

    /// Counts a local connection that was rejected for `reason`.
    pub(crate) fn caller_refused(&self, reason: &'static str) {
        self.callers_refused.get_or_create(&ReasonLabels { reason }).inc();
    }

    /// Counts `bytes` that never reached `dst`, and returns their total.
    pub(crate) fn dropped(&self, dst: &str, bytes: u64) -> u64 {
        self.dropped.get_or_create(&DroppedLabels { dst: dst.to_owned() }).inc_by(bytes) + bytes
    }

    pub(crate) fn over_share(&self, service: &str, role: &'static str, count: usize) {
        let labels = ShareLabels { service: service.to_owned(), role };
        self.over_share.get_or_create(&labels).inc_by(count as u64);
    }

    /// Counts an end user's credential that the local service `dst` did not accept.
    pub(crate) fn credential_rejected(&self, dst: &str, reason: &'static str) {
        let labels = CredentialLabels { dst: dst.to_owned(), reason };
        self.credentials_rejected.get_or_create(&labels).inc();
    }

    /// Counts an external authorization check for the local service `dst`.
    pub(crate) fn authz_checked(&self, dst: &str, outcome: &'static str) {
        self.authz_checks.get_or_create(&AuthzLabels { dst: dst.to_owned(), outcome }).inc();
    }

    pub(crate) fn links(&self) -> LinkMetrics {
        self.links.clone()
    }

    pub(crate) fn steering(&self) -> &RouteActionMetrics {
        &self.route_actions
    }

    pub(crate) fn grpc(&self) -> &GrpcMetrics {
        &self.grpc
    }

    pub(crate) fn resilience(&self) -> ResilienceMetrics {
        self.resilience.clone()
    }

    pub(crate) fn handshake_refused(&self, reason: &'static str) {
        self.handshakes_refused.get_or_create(&ReasonLabels { reason }).inc();
    }

    /// Returns the number of open TCP and upgraded connections.
    pub(crate) fn open_streams(&self) -> usize {
        usize::try_from(self.open_streams.get()).unwrap_or_default()
    }

    /// Counts a request that exceeded the rate limit `rule`.
    pub(crate) fn limited(&self, src: &str, dst: &str, rule: &str) {
        let (src, dst, rule) = (src.to_owned(), dst.to_owned(), rule.to_owned());
        self.limited.get(RuleLabels { src, dst, rule }).inc();
    }

    pub(crate) fn record_decision(&self, src: &str, dst: &str, decision: &Decision) {
        let denial = |rule: String| RuleLabels { src: src.to_owned(), dst: dst.to_owned(), rule };
        if !decision.allowed {
            self.denied.get(denial(decision.reason.id())).inc();
        }
        let would_deny = decision.allowed
            && !matches!(&decision.reason,
            Reason::Rule(rule) if rule.id.kind == mesh_core::resource::RuleKind::Allow);
        if would_deny {
            self.audited.get(denial(decision.reason.id())).inc();
        }
        for rule in &decision.audited {
            self.audited.get(denial(rule.id.to_string())).inc();
        }
    }
}

/// Counts a connection as open until dropped.
#[derive(Debug)]
pub(crate) struct OpenGuard(Gauge, Gauge);

impl Drop for OpenGuard {
    fn drop(&mut self) {
        self.0.dec();
        self.1.dec();
    }
}

/// Everything known about a request or connection when it ends.
pub(crate) struct RequestRecord<'a> {
    pub(crate) side: Side,
    pub(crate) src: &'a str,
    pub(crate) dst: &'a str,
    /// The method and canonical path, or `None` for a TCP connection.
    pub(crate) request: Option<(&'a str, &'a str)>,
    /// The status code, or how a connection ended.
    pub(crate) code: &'a str,
    /// The other agent, or the application.
    pub(crate) upstream: Option<&'a dyn LogValue>,
    /// The rule that decided access, if the decision was made on this side.
    pub(crate) rule: Option<&'a dyn LogValue>,
    pub(crate) error: Option<&'a RequestError>,
    /// Why the mesh ended the connection, if it did.
    pub(crate) cut: Option<Cut>,
    pub(crate) duration: Duration,
    /// When the request ended, if the clock has already been read for it.
    pub(crate) ended_at: Option<Instant>,
    pub(crate) bytes: ByteCounts,
    /// The flow, if this side counts it. Each request is counted on one side only.
    pub(crate) flow: Option<Flow<'a>>,
    /// The trace id, or `None` if there is none, as for TCP connections.
    pub(crate) trace: Option<TraceId>,
    /// The route that matched, on the caller's side.
    pub(crate) route: Option<&'a dyn fmt::Display>,
    /// The flow's verdict and transport, if the flow was counted when it started.
    pub(crate) verdict_and_wire: Option<(Verdict, Wire)>,
    /// The gRPC status that the call was rejected with.
    pub(crate) grpc: Option<u16>,
    /// Whether only metrics are recorded now. Logs and taps are then written later by a
    /// `DeferredRecord`.
    pub(crate) is_deferred: bool,
    /// Set for the client of a site, and for an end user.
    pub(crate) client: Option<ClientSource<'a>>,
}

impl<'a> RequestRecord<'a> {
    /// Creates a record with only the side, source, destination and `code` set.
    pub(crate) fn new(side: Side, (src, dst): (&'a str, &'a str), code: &'a str) -> Self {
        Self {
            side,
            src,
            dst,
            request: None,
            code,
            upstream: None,
            rule: None,
            error: None,
            cut: None,
            duration: Duration::ZERO,
            ended_at: None,
            bytes: ByteCounts::default(),
            flow: None,
            trace: None,
            route: None,
            verdict_and_wire: None,
            grpc: None,
            is_deferred: false,
            client: None,
        }
    }
}

/// Returns the metric label for the status `code`. An application can respond with any code, so
/// those that IANA has not registered (RFC 9110 §16.2.1) are grouped by class.
fn status_label(code: &str) -> &str {
    match code.parse::<u16>() {
        Ok(100..=104 | 200..=208 | 226 | 300..=308 | 400..=418 | 421..=426 | 428 | 429) => code,
        // 499 is not registered. It means that the caller went away.
        Ok(431 | 451 | 499 | 500..=508 | 510 | 511) | Err(_) => code,
        Ok(other) => Class::of(other).as_str(),
    }
}

/// A path template that is only computed when it is formatted.
pub(crate) struct LazyTemplate<'a> {
    pub(crate) recorder: &'a Recorder,
    pub(crate) dst: &'a str,
    pub(crate) path: &'a str,
}

impl fmt::Display for LazyTemplate<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (snapshot, mut out) = (self.recorder.config.load(), String::new());
        template(self.path, snapshot.routes.get(self.dst).map(|routes| &**routes), &mut out);
        f.write_str(&out)
    }
}

impl Recorder {
    /// Counts a TCP connection as open until the returned guard is dropped.
    pub(crate) fn count_open_stream(&self, side: Side, src: &str, dst: &str) -> OpenGuard {
        let gauge = self.cache.open_gauge(&self.metrics, side, src, dst);
        gauge.inc();
        self.metrics.open_streams.inc();
        OpenGuard(gauge, self.metrics.open_streams.clone())
    }

    /// Counts and logs a finished request or connection.
    pub(crate) fn observe(&self, record: &RequestRecord<'_>) {
        self.observe_with_flags(record, RequestFlags::default());
    }

    /// Like `observe`, with the flags of the policy actions that were applied. Returns the counters
    /// for the remaining bytes, if this side counts the flow.
    pub(crate) fn observe_with_flags(
        &self, record: &RequestRecord<'_>, policy_flags: RequestFlags,
    ) -> Option<Arc<FlowCounters>> {
        let (policy_flags, flags) =
            (policy_flags.non_empty(), record.error.map(RequestError::code));
        let templated = |(_, path)| LazyTemplate { recorder: self, dst: record.dst, path };
        let templated = record.request.map(templated);
        let mut entry = AccessRecord {
            node: self.access_log.node(),
            side: record.side.as_str(),
            src: record.src,
            dst: record.dst,
            code: record.code,
            flags,
            common: None,
            grpc: record.grpc.map(grpc::status_name),
            verdict_and_transport: record
                .flow
                .as_ref()
                .map(Flow::verdict_and_wire)
                .or(record.verdict_and_wire),
            request: record.request,
            template: templated.as_ref().map(|templated| -> &dyn fmt::Display { templated }),
            route: record.route,
            reason: record.error.map(|error| -> &dyn fmt::Display { error }),
            rule: record.rule,
            upstream: record.upstream,
            trace: record.trace,
            marks: policy_flags.as_ref().map(|policy_flags| -> &dyn fmt::Display { policy_flags }),
            duration: record.duration,
            at: record.ended_at,
            sizes: record.bytes,
        };
        let AccessRecord { side, src, dst, code, .. } = entry;
        let labels = RequestLabelsRef { side, src, dst, code, flags: flags.unwrap_or_default() };
        let flow = record.flow.as_ref();
        let (flow_counters, common) = if record.request.is_some() {
            let line = || self.access_log.common_prefix(&entry);
            self.cache.count_request(&self.metrics, &labels, (record.duration, flow), line)
        } else {
            self.cache.count_connection(&self.metrics, &labels);
            if let Some(cut) = &record.cut {
                self.metrics.cuts.record(side, (src, dst), *cut, 1);
                entry.reason = Some(cut);
            }
            (flow.map(|flow| self.cache.count_flow(flow, record.duration)), None)
        };
        entry.common = common.as_deref();
        if !record.is_deferred {
            self.taps.offer(&entry);
            self.access_log.record_with_client(&entry, || record.client.map(ClientSource::record));
        }
        flow_counters
    }

    /// Stores the request's trace as an exemplar, if the trace is sampled.
    pub(crate) fn record_exemplar(&self, record: &RequestRecord<'_>, context: TraceContext) {
        if !context.is_sampled() {
            return;
        }
        let RequestRecord { src, dst, code, error, duration, .. } = *record;
        let code = status_label(code);
        let side = record.side.as_str();
        let pair = format_args!("side=\"{side}\",src=\"{src}\",dst=\"{dst}\"");
        let flags = error.map_or("", RequestError::code);
        let labels = format_args!("{pair},code=\"{code}\",flags=\"{flags}\"");
        let failed = (error.is_some() || code.starts_with('5')).then_some(labels);
        self.metrics.exemplars.record(
            &context.trace,
            (duration, mesh_net::clock::now()),
            pair,
            failed,
        );
    }
}

#[cfg(test)]
mod tests;
