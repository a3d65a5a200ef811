//! Writes merged families in an exposition format. The `prometheus-client` encoders cannot do it:
//! they have no summaries, untyped values or creation times, and they rewrite `le` labels.

use std::fmt::{self, Write as _};

use mesh_net::metrics::Format;
use prometheus_client::encoding::prometheus_protobuf::prometheus_data_model as proto;
use prost::Message as _;

use super::merge::{MergedFamily, Sample};
use super::parse::{self, ExpositionType};

/// Appends `family` to `page`.
pub(super) fn append(family: &MergedFamily<'_>, format: Format, page: &mut Vec<u8>) -> fmt::Result {
    let help = if family.help.is_empty() { "Application metric" } else { family.help };
    page.extend(match format {
        Format::Text => text(family, help, false)?.into_bytes(),
        Format::OpenMetrics => text(family, help, true)?.into_bytes(),
        Format::Protobuf => message(family, help).encode_length_delimited_to_vec(),
    });
    Ok(())
}

fn text(family: &MergedFamily<'_>, help: &str, is_openmetrics: bool) -> Result<String, fmt::Error> {
    let kind = match family.kind {
        ExpositionType::Counter => "counter",
        ExpositionType::Gauge => "gauge",
        ExpositionType::Histogram => "histogram",
        ExpositionType::Summary => "summary",
        ExpositionType::Untyped if is_openmetrics => "unknown",
        ExpositionType::Untyped => "untyped",
    };
    let (mut name, mut help) = (family.name, help.replace('\\', "\\\\").replace('\n', "\\n"));
    if is_openmetrics {
        help = help.replace('"', "\\\"");
        name = name
            .strip_suffix("_total")
            .filter(|_| family.kind == ExpositionType::Counter)
            .unwrap_or(name);
    }
    let mut text = format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
    for Sample { name, owner, labels, value, .. } in &family.samples {
        text.push_str(name);
        let mut separator = '{';
        for part in [*owner, &labels.common, &labels.bound].iter().filter(|part| !part.is_empty()) {
            write!(text, "{separator}{part}")?;
            separator = ',';
        }
        text.push_str(if separator == ',' { "} " } else { " " });
        match *value {
            f64::INFINITY => writeln!(text, "+Inf"),
            f64::NEG_INFINITY => writeln!(text, "-Inf"),
            value if value.fract() == 0.0 && value.abs() < 1e16 => writeln!(text, "{value}"),
            // `Debug` uses an exponent where `Display` would write hundreds of digits.
            value => writeln!(text, "{value:?}"),
        }?;
    }
    Ok(text)
}

fn message(family: &MergedFamily<'_>, help: &str) -> proto::MetricFamily {
    let kind = match family.kind {
        ExpositionType::Counter => proto::MetricType::Counter,
        ExpositionType::Gauge => proto::MetricType::Gauge,
        ExpositionType::Histogram => proto::MetricType::Histogram,
        ExpositionType::Summary => proto::MetricType::Summary,
        ExpositionType::Untyped => proto::MetricType::Untyped,
    };
    let metric = match family.kind {
        ExpositionType::Histogram | ExpositionType::Summary => {
            family.metrics().map(|samples| distribution(family.kind, samples)).collect()
        }
        ExpositionType::Counter | ExpositionType::Gauge | ExpositionType::Untyped => {
            family.samples.iter().map(|sample| scalar(family.kind, sample)).collect()
        }
    };
    let (name, help) = (family.name.to_owned(), help.to_owned());
    proto::MetricFamily { name, help, r#type: kind.into(), metric, unit: String::new() }
}

fn scalar(kind: ExpositionType, sample: &Sample<'_>) -> proto::Metric {
    let Sample { owner, labels, value, .. } = *sample;
    proto::Metric {
        label: label_pairs(&[owner, &labels.common, &labels.bound]),
        counter: (kind == ExpositionType::Counter)
            .then(|| proto::Counter { value, ..Default::default() }),
        gauge: (kind == ExpositionType::Gauge).then_some(proto::Gauge { value }),
        untyped: (kind == ExpositionType::Untyped).then_some(proto::Untyped { value }),
        ..Default::default()
    }
}

/// One metric of a histogram or a summary.
fn distribution(kind: ExpositionType, samples: &[Sample<'_>]) -> proto::Metric {
    let with = |suffix| samples.iter().filter(move |sample| sample.suffix == suffix);
    let value = |suffix| with(suffix).next().map_or(0.0, |sample| sample.value);
    let (sample_count, sample_sum) = (value("_count") as u64, value("_sum"));
    let histogram = || {
        let bucket = with("_bucket").map(|sample| proto::Bucket {
            cumulative_count: sample.value as u64,
            upper_bound: sample.bound(),
            ..Default::default()
        });
        proto::Histogram {
            sample_count,
            sample_sum,
            bucket: bucket.collect(),
            ..Default::default()
        }
    };
    let summary = || {
        let quantile = with("")
            .map(|sample| proto::Quantile { quantile: sample.bound(), value: sample.value });
        proto::Summary {
            sample_count,
            sample_sum,
            quantile: quantile.collect(),
            start_timestamp: None,
        }
    };
    let label = samples.first().map(|first| label_pairs(&[first.owner, &first.labels.common]));
    proto::Metric {
        label: label.unwrap_or_default(),
        histogram: (kind == ExpositionType::Histogram).then(histogram),
        summary: (kind == ExpositionType::Summary).then(summary),
        ..Default::default()
    }
}

fn label_pairs(texts: &[&str]) -> Vec<proto::LabelPair> {
    let pair = |(name, value): (&str, &str)| proto::LabelPair {
        name: name.to_owned(),
        value: parse::unescaped(value),
    };
    texts.iter().flat_map(|text| parse::labels(text)).map(pair).collect()
}
