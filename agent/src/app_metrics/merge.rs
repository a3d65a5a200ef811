//! Merges the metrics of several applications into one list of metric families.
//!
//! Invariants: every series keeps its name, labels and value; no two families share a name; every
//! family is valid in the requested format. A family whose declared type would break one of these
//! is exposed as untyped series instead.

use std::collections::{BTreeMap, BTreeSet};

use mesh_net::metrics::Format;

use super::parse::{self, Exposition, ExpositionType, SampleRole, SeriesLabels};

/// The series that share one `# TYPE` line.
#[derive(Debug)]
pub(super) struct MergedFamily<'a> {
    /// As in the Prometheus text format: a counter's name includes `_total`.
    pub(super) name: &'a str,
    pub(super) kind: ExpositionType,
    pub(super) help: &'a str,
    /// The samples of one metric are adjacent, with buckets and quantiles in increasing order.
    pub(super) samples: Vec<Sample<'a>>,
}

/// One line of the exposition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample<'a> {
    pub(super) name: &'a str,
    /// The part of `name` that follows the family name.
    pub(super) suffix: &'static str,
    /// The labels that identify the application.
    pub(super) owner: &'a str,
    pub(super) labels: &'a SeriesLabels,
    pub(super) value: f64,
}

/// The samples with one name, from all pages.
struct Column<'a> {
    role: SampleRole,
    help: &'a str,
    samples: Vec<Sample<'a>>,
}

type Columns<'a> = BTreeMap<&'a str, Column<'a>>;

/// Merges `pages`, each with the labels that identify its application. The result is sorted by name.
pub(super) fn merge<'a>(
    pages: &[(&'a str, &'a Exposition)], format: Format,
) -> Vec<MergedFamily<'a>> {
    let mut columns = columns(pages);
    let declared: BTreeSet<(&str, ExpositionType)> = columns
        .iter()
        .filter(|(_, column)| {
            !matches!(column.role.kind, ExpositionType::Gauge | ExpositionType::Untyped)
        })
        .filter_map(|(name, column)| {
            Some((name.strip_suffix(column.role.suffix)?, column.role.kind))
        })
        .collect();
    let (mut families, mut taken) = (Vec::new(), BTreeSet::new());
    for (name, kind) in declared {
        let Some(names) = reserved_names(name, kind, format) else { continue };
        if names.iter().any(|(name, _)| taken.contains(name)) {
            continue;
        }
        let family = assemble(name, kind, &names, &columns);
        let Some(family) = family.filter(|family| family.is_valid(format)) else { continue };
        for (name, _) in names {
            columns.remove(name.as_str());
            taken.insert(name);
        }
        families.push(family);
    }
    families.extend(columns.into_iter().map(|(name, Column { role, help, samples })| {
        let kind = if role.kind == ExpositionType::Gauge {
            ExpositionType::Gauge
        } else {
            ExpositionType::Untyped
        };
        MergedFamily { name, kind, help, samples }
    }));
    families.sort_by_key(|family| family.name);
    families
}

/// Groups all samples by name. A name on whose role the pages disagree is untyped.
fn columns<'a>(pages: &[(&'a str, &'a Exposition)]) -> Columns<'a> {
    let mut columns = Columns::new();
    for &(owner, page) in pages {
        for (name, parse::NamedSamples { role, help, series }) in &page.samples {
            let new = Column { role: *role, help, samples: Vec::new() };
            let column = columns.entry(name).or_insert(new);
            if column.role != *role {
                column.role = SampleRole::UNTYPED;
            }
            if column.help.is_empty() {
                column.help = help;
            }
            let sample = |(labels, &value)| Sample { name, suffix: "", owner, labels, value };
            column.samples.extend(series.iter().map(sample));
        }
    }
    columns
}

/// Returns the names that no other family may use, each with the suffix that its samples have in
/// this one. Returns `None` if the format does not allow `name` for the type.
fn reserved_names(
    name: &str, kind: ExpositionType, format: Format,
) -> Option<Vec<(String, &'static str)>> {
    let suffixes: &[&str] = match kind {
        ExpositionType::Histogram => &["", "_bucket", "_count", "_sum"],
        ExpositionType::Summary => &["", "_count", "_sum"],
        ExpositionType::Counter | ExpositionType::Gauge | ExpositionType::Untyped => &[""],
    };
    let mut names: Vec<_> = suffixes.iter().map(|end| (format!("{name}{end}"), *end)).collect();
    if format == Format::OpenMetrics {
        let mut base = name;
        if kind == ExpositionType::Counter {
            base = name.strip_suffix("_total").filter(|base| !base.is_empty())?;
            names.push((base.to_owned(), NO_SAMPLES));
        }
        names.push((format!("{base}{CREATED}"), CREATED));
    }
    Some(names)
}

/// Collects the samples under `names`. `None` if one of them belongs to another family.
fn assemble<'a>(
    name: &'a str, kind: ExpositionType, names: &[(String, &'static str)], columns: &Columns<'a>,
) -> Option<MergedFamily<'a>> {
    let mut family = MergedFamily { name, kind, help: "", samples: Vec::new() };
    for &(ref name, suffix) in names {
        let Some(column) = columns.get(name.as_str()) else { continue };
        // In the Prometheus text format, creation times are separate gauges.
        let created = SampleRole { kind: ExpositionType::Gauge, suffix: "" };
        if column.role != if suffix == CREATED { created } else { SampleRole { kind, suffix } } {
            return None;
        }
        if family.help.is_empty() {
            family.help = column.help;
        }
        family.samples.extend(column.samples.iter().map(|sample| Sample { suffix, ..*sample }));
    }
    family.samples.sort_by(|a, b| {
        let by_name = (a.metric(), a.suffix).cmp(&(b.metric(), b.suffix));
        by_name.then_with(|| a.bound().total_cmp(&b.bound()))
    });
    Some(family)
}

impl<'a> MergedFamily<'a> {
    /// The samples of each metric: one label set of a counter, histogram or summary.
    pub(super) fn metrics(&self) -> impl Iterator<Item = &[Sample<'a>]> {
        self.samples.chunk_by(|a, b| a.metric() == b.metric())
    }

    fn is_valid(&self, format: Format) -> bool {
        let is_allowed = |sample: &Sample<'_>| {
            let is_quantile = self.kind == ExpositionType::Summary && sample.suffix.is_empty();
            let has_bound = is_quantile || sample.suffix == "_bucket";
            let is_count = matches!(sample.suffix, "_bucket" | "_count");
            // OpenMetrics allows no negative number here, and NaN only for a quantile.
            let is_openmetrics = (sample.value >= 0.0 || is_quantile && sample.value.is_nan())
                && (!has_bound || sample.bound() >= 0.0);
            has_bound != sample.labels.bound.is_empty()
                && (!is_count || (sample.value >= 0.0 && sample.value.fract() == 0.0))
                && (is_openmetrics || format != Format::OpenMetrics)
        };
        self.samples.iter().all(is_allowed)
            && self.metrics().all(|metric| is_complete(self.kind, metric, format))
    }
}

/// Returns whether the samples of one metric are consistent and include everything that its type
/// requires.
fn is_complete(kind: ExpositionType, metric: &[Sample<'_>], format: Format) -> bool {
    let with = |suffix| metric.iter().filter(move |sample| sample.suffix == suffix);
    let (count, has_sum) = (with("_count").next(), with("_sum").next().is_some());
    match kind {
        ExpositionType::Histogram => {
            let is_last = |(last, count): (&Sample<'_>, &Sample<'_>)| {
                &*last.labels.bound == "le=\"+Inf\"" && last.value == count.value
            };
            has_sum
                && with("_bucket").is_sorted_by(|a, b| a.bound() < b.bound() && a.value <= b.value)
                && with("_bucket").next_back().zip(count).is_some_and(is_last)
        }
        ExpositionType::Summary => {
            // The protobuf format cannot omit the count or the sum.
            (format != Format::Protobuf || (has_sum && count.is_some()))
                && with("").all(|quantile| (0.0..=1.0).contains(&quantile.bound()))
                && with("").is_sorted_by(|a, b| a.bound() < b.bound())
        }
        ExpositionType::Counter | ExpositionType::Gauge | ExpositionType::Untyped => {
            with("").next().is_some()
        }
    }
}

impl<'a> Sample<'a> {
    /// Returns the value of the `le` or `quantile` label, or NaN if it is missing or not a number.
    pub(super) fn bound(&self) -> f64 {
        let text = self.labels.bound.split('"').nth(1);
        text.and_then(|text| text.parse().ok()).unwrap_or(f64::NAN)
    }

    /// Returns the labels that the samples of one metric share.
    fn metric(&self) -> (&'a str, &'a str) {
        (self.owner, &self.labels.common)
    }
}

const CREATED: &str = "_created";

/// A placeholder suffix for a reserved name under which the family has no samples.
const NO_SAMPLES: &str = "-";
