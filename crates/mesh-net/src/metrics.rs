//! Prometheus exposition for a daemon: format negotiation, encoding and process metrics.

use std::fmt::{self, Write as _};
use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeGaugeValue, EncodeMetric, prometheus_protobuf, text,
};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::NativeHistogramConfig;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

#[doc(hidden)]
pub use crate::compat::metrics_aliases::*;
use crate::limits::metrics::NATIVE_BUCKETS_MAX;

/// An encoded metrics response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetricsResponse {
    /// Its media type.
    pub kind: &'static str,
    /// Its body.
    pub body: Vec<u8>,
}

impl MetricsResponse {
    /// Returns the body as text, if it is in a text format.
    pub fn text(&self) -> Option<&str> {
        str::from_utf8(&self.body).ok().filter(|_| [OPENMETRICS, TEXT].contains(&self.kind))
    }
}

/// An error encoding metrics.
#[derive(Debug, thiserror::Error)]
pub enum MetricsEncodeError {
    /// Encoding as text failed.
    #[error("cannot write metrics as text")]
    Text(#[from] fmt::Error),
    /// Encoding as Protocol Buffers failed.
    #[error("cannot write metrics as Protocol Buffers")]
    Protobuf(#[source] prometheus_protobuf::EncodeError),
}

/// An exposition format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The Prometheus text format 0.0.4, which has no exemplars.
    Text,
    /// OpenMetrics 1.0 text.
    OpenMetrics,
    /// Prometheus' Protocol Buffers format, the only one with native histograms.
    Protobuf,
}

impl Format {
    /// Returns the format that the `Accept` header prefers, or the richer one in a tie. Wildcards,
    /// unknown media types and an empty header select `default`.
    pub fn negotiate(accept: &str, default: Self) -> Self {
        let ranges = accept.split(',').map(media_range).filter(|(_, weight)| *weight > 0);
        let ranges = ranges.map(|(format, weight)| (format.unwrap_or(default), weight));
        let best = ranges.max_by_key(|(format, weight)| (*weight, *format as u8));
        best.map_or(default, |(format, _)| format)
    }
}

/// Encodes `registry` in the format that the `Accept` header prefers, OpenMetrics by default.
///
/// # Errors
/// The same as `encode`.
pub fn page(registry: &Registry, accept: &str) -> Result<MetricsResponse, MetricsEncodeError> {
    encode(registry, Format::negotiate(accept, Format::OpenMetrics))
}

/// Encodes `registry` in `format`. Both text formats end with `EOF`.
///
/// # Errors
/// `MetricsEncodeError` if an encoder fails.
pub fn encode(registry: &Registry, format: Format) -> Result<MetricsResponse, MetricsEncodeError> {
    let openmetrics = || {
        let mut text = String::new();
        text::encode(&mut text, registry).map(|()| text)
    };
    Ok(match format {
        Format::Text => {
            MetricsResponse { kind: TEXT, body: to_prometheus_text(&openmetrics()?)?.into() }
        }
        Format::OpenMetrics => MetricsResponse { kind: OPENMETRICS, body: openmetrics()?.into() },
        Format::Protobuf => {
            let body = prometheus_protobuf::encode_to_vec(registry)
                .map_err(MetricsEncodeError::Protobuf)?;
            MetricsResponse { kind: PROTOBUF, body }
        }
    })
}

/// Parses one item of an `Accept` header into its format and its weight in thousandths.
fn media_range(item: &str) -> (Option<Format>, u32) {
    let mut parts = item.split(';').map(str::trim);
    let mut format = match parts.next().unwrap_or_default().to_ascii_lowercase().as_str() {
        "text/plain" => Some(Format::Text),
        "application/openmetrics-text" => Some(Format::OpenMetrics),
        PROTOBUF_TYPE => Some(Format::Protobuf),
        _ => None,
    };
    let mut weight = 1000;
    for parameter in parts.filter_map(|part| part.split_once('=')) {
        match parameter {
            ("q", text) => {
                weight = (text.parse::<f64>().unwrap_or(0.0).clamp(0.0, 1.0) * 1000.0) as u32;
            }
            ("proto", name) if name != "io.prometheus.client.MetricFamily" => format = None,
            ("encoding", name) if name != "delimited" => format = None,
            _ => {}
        }
    }
    (format, weight)
}

/// Converts the output of the OpenMetrics encoder, which writes `# HELP` and then `# TYPE` for each
/// family. Only these two lines differ: Prometheus names a family after its samples, and has no
/// info type.
fn to_prometheus_text(openmetrics: &str) -> Result<String, fmt::Error> {
    let (mut text, mut help) = (String::with_capacity(openmetrics.len()), "");
    for line in openmetrics.lines() {
        let metadata = |prefix| line.strip_prefix(prefix)?.split_once(' ');
        if let Some((_, found)) = metadata("# HELP ") {
            help = found;
        } else if let Some((name, kind)) = metadata("# TYPE ") {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                _ => ("", kind),
            };
            writeln!(text, "# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}")?;
        } else {
            writeln!(text, "{line}")?;
        }
    }
    Ok(text)
}

/// The last line of OpenMetrics text. In the Prometheus text format it is a comment.
pub const EOF: &str = "# EOF\n";

const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROTOBUF_TYPE: &str = "application/vnd.google.protobuf";
const PROTOBUF: &str =
    "application/vnd.google.protobuf; proto=io.prometheus.client.MetricFamily; encoding=delimited";

/// Returns the native histogram configuration: each bucket is about 10% wider than the last, and
/// their number is limited.
pub fn native() -> NativeHistogramConfig {
    NativeHistogramConfig::with_schema(3).max_buckets(NATIVE_BUCKETS_MAX)
}

/// Registers the metrics that every daemon exports: build information and process resource usage.
pub fn register(registry: &mut Registry, version: &'static str) {
    register_build(registry, version);
    register_process(registry);
}

/// Registers `mesh_build_info`.
pub fn register_build(registry: &mut Registry, version: &'static str) {
    let build = Info::new(vec![("version", version)]);
    registry.register("mesh_build", "The running version", build);
}

/// Registers the `process_*` metrics.
pub fn register_process(registry: &mut Registry) {
    let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    registry.register_collector(Box::new(ProcessCollector { started }));
}

/// Collects this process's resource usage at scrape time, under the standard `process_*` names.
#[derive(Debug)]
struct ProcessCollector {
    /// The start time, since the Unix epoch.
    started: Duration,
}

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Total CPU time used";
        let counter = ConstCounter::new(processor_seconds());
        let metric_encoder = encoder.encode_descriptor(
            "process_cpu_seconds",
            help,
            None,
            EncodeMetric::metric_type(&counter),
        )?;
        counter.encode(metric_encoder)?;
        let started = self.started.as_secs_f64();
        gauge(
            &mut encoder,
            "process_start_time_seconds",
            "Start time of the process since the Unix epoch",
            started,
        )?;
        let files = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
        let files = i64::try_from(files).unwrap_or(i64::MAX);
        gauge(&mut encoder, "process_open_fds", "Number of open file descriptors", files)?;
        let max_fds = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let max_fds = i64::try_from(max_fds).unwrap_or(i64::MAX);
        gauge(&mut encoder, "process_max_fds", "Maximum number of open file descriptors", max_fds)?;
        let memory = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let memory = resident_bytes(&memory).unwrap_or_default();
        gauge(&mut encoder, "process_resident_memory_bytes", "Resident memory size", memory)
    }
}

fn gauge<T: EncodeGaugeValue + Copy>(
    encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, value: T,
) -> fmt::Result {
    let gauge = ConstGauge::new(value);
    let metric_encoder =
        encoder.encode_descriptor(name, help, None, EncodeMetric::metric_type(&gauge))?;
    gauge.encode(metric_encoder)
}

fn processor_seconds() -> f64 {
    let used = clock_gettime(ClockId::ProcessCPUTime);
    used.tv_sec as f64 + used.tv_nsec as f64 / 1e9
}

/// Parses the resident memory size from the contents of `/proc/self/status`.
fn resident_bytes(status: &str) -> Option<i64> {
    let rest = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    Some(rest.trim().strip_suffix(" kB")?.parse::<i64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    #[test]
    fn scraper_gets_its_preferred_format() {
        let native = "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited,application/openmetrics-text;version=1.0.0;q=0.8,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
        let usual = "application/openmetrics-text;version=1.0.0,application/openmetrics-text;version=0.0.1;q=0.75,text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
        let less = "application/openmetrics-text,application/vnd.google.protobuf;q=0.5";
        let other = "application/vnd.google.protobuf;proto=io.openmetrics.MetricSet";
        let cases = [(native, true), (usual, false), (less, false), (other, false), ("", false)];
        let mut registry = Registry::default();
        register(&mut registry, "1");
        for (accept, want) in cases {
            let page = page(&registry, accept).unwrap();
            assert_eq!(page.kind == PROTOBUF, want, "{accept}");
            assert_eq!(page.body.ends_with(b"# EOF\n"), !want, "{accept}");
        }
    }

    #[test]
    fn openmetrics_is_negotiated() {
        let cases = [
            ("", Format::Text),
            ("*/*", Format::Text),
            ("application/openmetrics-text;q=0", Format::Text),
            ("application/openmetrics-text;q=0.5, text/plain;version=0.0.4", Format::Text),
            ("Application/OpenMetrics-Text; version=1.0.0, */*", Format::OpenMetrics),
            ("application/openmetrics-text;q=0.5,text/plain;q=0.3,*/*;q=0.2", Format::OpenMetrics),
        ];
        for (accept, want) in cases {
            assert_eq!(Format::negotiate(accept, Format::Text), want, "{accept}");
        }
        assert_eq!(Format::negotiate("*/*", Format::OpenMetrics), Format::OpenMetrics);
        assert_eq!(Format::negotiate("text/plain", Format::OpenMetrics), Format::Text);
    }

    #[test]
    fn prometheus_text_names_families_after_their_samples() {
        let mut registry = Registry::default();
        register(&mut registry, "1");
        let page = encode(&registry, Format::Text).unwrap();
        let text = page.text().unwrap();
        let build = "# HELP mesh_build_info The running version.\n# TYPE mesh_build_info gauge\nmesh_build_info{version=\"1\"} 1\n";
        assert!(page.kind == TEXT && text.starts_with(build), "{text}");
        assert!(text.contains("# TYPE process_cpu_seconds_total counter\n"), "{text}");
    }

    #[test]
    fn process_metrics_are_exported() {
        let mut registry = Registry::default();
        register(&mut registry, "1.2.3");
        let page = page(&registry, "").unwrap();
        let text = String::from_utf8(page.body).unwrap();
        assert!(text.contains("mesh_build_info{version=\"1.2.3\"} 1\n"), "{text}");
        let value = |name: &str| -> f64 {
            let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
            line.trim().parse().unwrap()
        };
        for name in ["process_cpu_seconds_total", "process_open_fds", "process_start_time_seconds"]
        {
            assert!(value(name) > 0.0, "{name}: {text}");
        }
        assert!(value("process_resident_memory_bytes") > 1e6, "{text}");
        assert!(value("process_max_fds") >= value("process_open_fds"), "{text}");
    }
}
