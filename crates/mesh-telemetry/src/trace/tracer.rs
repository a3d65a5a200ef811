//! Decides which hops are recorded, and exports their spans to a collector.

use std::sync::Arc;

use mesh_core::name::{Datacenter, NodeName};
use mesh_core::resource::Percent;
use mesh_net::otlp::{Collector, Exporter, TRACES};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{IdGenerator, Span, SpanId, TraceContext, encode};
use crate::per_second_limit::PerSecondLimit;

/// Maximum spans per second that are recorded because the caller set the sampled flag.
const ASKED_PER_SECOND_MAX: u32 = 500;

/// Maximum number of spans waiting for export. Each takes about 1,500 bytes.
const WAITING_MAX: usize = 4_096;

/// Makes sampling decisions and queues spans for export. It is shared by all workers, and its state
/// is ephemeral.
#[derive(Debug)]
pub struct Tracer {
    /// `None` if there is no collector, in which case nothing is recorded.
    spans: Option<mpsc::Sender<Span>>,
    sampled_limit: PerSecondLimit,
    started_at: Instant,
    metrics: SpanMetrics,
}

/// The queue of spans and the collector that they are sent to.
#[derive(Debug)]
pub struct SpanExporter {
    spans: mpsc::Receiver<Span>,
    collector: Collector,
    metrics: SpanMetrics,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SpanLabels {
    outcome: &'static str,
}

#[derive(Clone, Debug, Default)]
struct SpanMetrics(Family<SpanLabels, Counter>);

impl SpanMetrics {
    fn count(&self, outcome: &'static str, count: usize) {
        self.0.get_or_create(&SpanLabels { outcome }).inc_by(count as u64);
    }
}

impl Tracer {
    /// Creates a tracer that records nothing.
    pub fn off() -> Arc<Self> {
        let (sampled_limit, metrics) =
            (PerSecondLimit::new(ASKED_PER_SECOND_MAX), SpanMetrics::default());
        Arc::new(Self { spans: None, sampled_limit, started_at: Instant::now(), metrics })
    }

    /// Creates a tracer that records for `collector`, if there is one.
    pub fn new(
        collector: Option<Collector>, registry: &mut Registry,
    ) -> (Arc<Self>, Option<SpanExporter>) {
        let Some(collector) = collector else { return (Self::off(), None) };
        let metrics = SpanMetrics::default();
        registry.register("mesh_spans", "Spans, by outcome", metrics.0.clone());
        let (sender, spans) = mpsc::channel(WAITING_MAX);
        let exporter = SpanExporter { spans, collector, metrics: metrics.clone() };
        let (spans, sampled_limit) = (Some(sender), PerSecondLimit::new(ASKED_PER_SECOND_MAX));
        (
            Arc::new(Self { spans, sampled_limit, started_at: Instant::now(), metrics }),
            Some(exporter),
        )
    }

    /// Creates a tracer that records into a channel, for tests.
    #[cfg(any(test, feature = "testing"))]
    pub fn kept() -> (Arc<Self>, mpsc::Receiver<Span>) {
        let (sender, spans) = mpsc::channel(WAITING_MAX);
        let (sampled_limit, metrics) =
            (PerSecondLimit::new(ASKED_PER_SECOND_MAX), SpanMetrics::default());
        (
            Arc::new(Self {
                spans: Some(sender),
                sampled_limit,
                started_at: Instant::now(),
                metrics,
            }),
            spans,
        )
    }

    /// Returns a span id if the hop is recorded. For a trace that starts here, `sample_rate` gives the
    /// sampling rate. Otherwise the trace's originator has decided, subject to a per-second limit.
    pub fn begin(
        &self, context: TraceContext, ids: &IdGenerator,
        sample_rate: impl FnOnce() -> Option<Percent>,
    ) -> Option<SpanId> {
        self.spans.as_ref()?;
        let is_wanted = match context.parent() {
            None => {
                sample_rate().is_some_and(|sample_rate| sample_rate.takes(context.trace.draw()))
            }
            Some(_) => context.is_sampled() && self.within_rate_limit(),
        };
        is_wanted.then(|| ids.span())
    }

    fn within_rate_limit(&self) -> bool {
        let allowed = self.sampled_limit.try_acquire(self.started_at.elapsed().as_secs());
        if !allowed {
            self.metrics.count("left_out", 1);
        }
        allowed
    }

    /// Queues the span of a finished hop. Never waits: the span is dropped if the queue is full.
    pub fn record_span(&self, span: Span) {
        let Some(spans) = &self.spans else { return };
        let is_queued = spans.try_reserve().map(|permit| permit.send(span)).is_ok();
        self.metrics.count(if is_queued { "recorded" } else { "lost" }, 1);
    }
}

impl SpanExporter {
    /// Exports the spans of `node` until `stop` is cancelled.
    pub async fn run(self, node: NodeName, stop: CancellationToken) {
        self.run_in(None, node, stop).await;
    }

    /// Like `run`, and names the `datacenter`, because a peer may have a node of the same name.
    pub async fn run_in(
        self, datacenter: Option<Datacenter>, node: NodeName, stop: CancellationToken,
    ) {
        let Self { spans, collector, metrics } = self;
        let encode = |spans: Vec<Span>| encode::request(&node, datacenter.as_ref(), &spans);
        let lost = |count| metrics.count("undelivered", count);
        Exporter::new(collector).run(TRACES, spans, encode, lost, stop.cancelled()).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use std::time::Duration;

    use mesh_http::message::Fields;

    use super::*;
    use crate::trace::SpanParams;

    fn tracer() -> (Arc<Tracer>, SpanExporter) {
        let collector = Collector {
            url: "http://127.0.0.1:9".to_owned(),
            headers: None,
            ca_bundle: "/nowhere".into(),
            timeout: Duration::from_secs(1),
        };
        let (tracer, exporter) = Tracer::new(Some(collector), &mut Registry::default());
        (tracer, exporter.unwrap())
    }

    fn context(flags: Option<&str>, ids: &IdGenerator) -> TraceContext {
        let parent = |flags| format!("00-{}1-{}1-{flags}", "0".repeat(31), "0".repeat(15));
        let fields: Fields = flags.map(parent).iter().map(|p| ("traceparent", &**p)).collect();
        TraceContext::extract_or_new(&fields, ids)
    }

    #[test]
    fn trace_originator_decides_sampling() {
        let (ids, (tracer, _outgoing)) = (IdGenerator::default(), tracer());
        let all = Some(Percent::ALL);
        for (name, flags, sample_rate, is_recorded) in [
            ("a caller that records", Some("01"), None, true),
            ("one that does not", Some("00"), all, false),
            ("no parent, and policy samples all", None, all, true),
            ("no parent, and policy samples none", None, None, false),
        ] {
            let context = context(flags, &ids);
            assert_eq!(
                tracer.begin(context, &ids, || sample_rate).is_some(),
                is_recorded,
                "{name}"
            );
            assert_eq!(Tracer::off().begin(context, &ids, || sample_rate), None, "{name}");
        }
    }

    #[test]
    fn policy_sets_the_sampling_rate() {
        let (ids, (tracer, _outgoing)) = (IdGenerator::default(), tracer());
        let sample_rate = Some("10".parse().unwrap());
        let begin = |_: &u32| tracer.begin(context(None, &ids), &ids, || sample_rate).is_some();
        let recorded = (0..20_000).filter(begin).count();
        assert!((1_700..2_300).contains(&recorded), "{recorded}");
    }

    #[test]
    fn full_queue_drops_spans_without_waiting() {
        let (ids, (tracer, spans)) = (IdGenerator::default(), Tracer::kept());
        let context = context(Some("01"), &ids);
        let (id, took) = (ids.span(), Duration::ZERO);
        let extent = SpanParams {
            context,
            id,
            is_server: false,
            service: "web",
            start_ns: 0,
            duration: took,
        };
        let span = Span::new(&extent);
        for _ in 0..WAITING_MAX + 7 {
            tracer.record_span(span.clone());
        }
        let count = |outcome| tracer.metrics.0.get_or_create(&SpanLabels { outcome }).get();
        assert_eq!((spans.len(), count("lost")), (WAITING_MAX, 7));
    }

    #[test]
    fn caller_requested_spans_are_rate_limited() {
        let (ids, (tracer, _outgoing)) = (IdGenerator::default(), tracer());
        let sampled_limit = context(Some("01"), &ids);
        let most = ASKED_PER_SECOND_MAX as usize;
        let tries = 0..4 * most;
        let taken = tries.filter(|_| tracer.begin(sampled_limit, &ids, || None).is_some()).count();
        assert!((most..=2 * most).contains(&taken), "{taken}: a second may end meanwhile");
    }
}
