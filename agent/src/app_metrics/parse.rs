//! Parses an application's metrics in the Prometheus text format or OpenMetrics.
//!
//! An exposition is accepted whole or not at all, because one line that Prometheus rejects would
//! fail the scrape of the entire host. An application cannot forge the mesh's metrics: reserved
//! metric names are dropped, and labels that identify a series' owner are renamed.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Maximum number of series per application.
const SERIES_MAX: usize = 10_000;

/// Maximum number of labels per series.
const LABELS_MAX: usize = 32;

/// Maximum length of a metric or label name, in bytes.
const NAME_BYTES_MAX: usize = 256;

/// The metrics of one application.
#[derive(Debug, Default)]
pub(super) struct Exposition {
    /// By sample name, such as `x_bucket`.
    pub(super) samples: BTreeMap<Box<str>, NamedSamples>,
    /// Lines that repeat an earlier series. The first value counts, as in Prometheus.
    pub(super) duplicates: usize,
}

/// All series with one sample name.
#[derive(Debug)]
pub(super) struct NamedSamples {
    pub(super) role: SampleRole,
    /// Unescaped; empty if the application gave none.
    pub(super) help: Box<str>,
    pub(super) series: BTreeMap<SeriesLabels, f64>,
}

/// The labels of a series, as they appear between the braces.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SeriesLabels {
    /// Sorted by name, and without `bound`.
    pub(super) common: Box<str>,
    /// The `le` label of a histogram or the `quantile` label of a summary, or empty.
    pub(super) bound: Box<str>,
}

/// The declared role of a sample name, in terms of the Prometheus text format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SampleRole {
    pub(super) kind: ExpositionType,
    /// The part of the sample name that follows the family name. A counter's family name includes
    /// `_total`.
    pub(super) suffix: &'static str,
}

/// A metric type of the Prometheus text format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ExpositionType {
    Counter,
    Gauge,
    Histogram,
    Summary,
    Untyped,
}

impl SampleRole {
    pub(super) const UNTYPED: Self = Self { kind: ExpositionType::Untyped, suffix: "" };
}

/// Labels that the agent or Prometheus sets. If an application uses one, it gets the prefix
/// `exported_`.
const RESERVED_LABELS: [&str; 8] =
    ["service", "instance", "node", "zone", "server", "job", "side", "rule"];

/// Parses an exposition.
///
/// # Errors
/// Describes the invalid line or the limit that was exceeded.
pub(super) fn page(text: &str) -> Result<Exposition, String> {
    let (types, helps) = (metadata(text, "TYPE"), metadata(text, "HELP"));
    let (mut page, mut count) = (Exposition::default(), 0);
    for (index, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line_error = |reason: &str| format!("line {} of the metrics {reason}", index + 1);
        let (name, labels, value) = sample(line).map_err(line_error)?;
        if is_reserved(name) {
            continue;
        }
        count += 1;
        if count > SERIES_MAX {
            return Err(format!("the application exposes more than {SERIES_MAX} series"));
        }
        let samples = page.samples.entry(name.into()).or_insert_with(|| {
            let (declared_as, role) = role(name, &types);
            let help = unescaped(helps.get(declared_as).unwrap_or(&""));
            let help = help.replace(|c: char| c.is_control() && c != '\n', " ").trim().into();
            NamedSamples { role, help, series: BTreeMap::new() }
        });
        match samples.series.entry(SeriesLabels::new(labels, samples.role.kind)) {
            Entry::Vacant(entry) => drop(entry.insert(value)),
            Entry::Occupied(_) => page.duplicates += 1,
        }
    }
    Ok(page)
}

/// The lines `# KEYWORD name text`, by name.
fn metadata<'a>(text: &'a str, keyword: &str) -> BTreeMap<&'a str, &'a str> {
    let word = |text: &'a str| text.trim_start().split_once([' ', '\t']);
    let entry = |line: &'a str| {
        let (found, rest) = word(line.trim().strip_prefix('#')?)?;
        word(rest).filter(|_| found == keyword).map(|(name, text)| (name, text.trim_start()))
    };
    text.lines().filter_map(entry).collect()
}

/// Returns the name under which a sample is declared, and its role. OpenMetrics-only types map to
/// what its client libraries write in the Prometheus text format.
fn role<'a>(name: &'a str, types: &BTreeMap<&str, &str>) -> (&'a str, SampleRole) {
    let with_suffix = |suffix: &'static str| {
        let family = name.strip_suffix(suffix)?;
        let (kind, suffix) = match (*types.get(family)?, suffix) {
            ("counter", "" | "_total") => (ExpositionType::Counter, ""),
            ("gauge" | "stateset", "")
            | ("info", "" | "_info")
            | ("counter" | "histogram" | "summary", "_created") => (ExpositionType::Gauge, ""),
            ("histogram", "_bucket" | "_count" | "_sum") => (ExpositionType::Histogram, suffix),
            ("summary", "" | "_count" | "_sum") => (ExpositionType::Summary, suffix),
            _ => return None,
        };
        Some((family, SampleRole { kind, suffix }))
    };
    let suffixes = ["", "_total", "_bucket", "_count", "_sum", "_created", "_info"];
    suffixes.into_iter().find_map(with_suffix).unwrap_or((name, SampleRole::UNTYPED))
}

impl SeriesLabels {
    fn new(mut labels: LabelMap<'_>, kind: ExpositionType) -> Self {
        let bound = match kind {
            ExpositionType::Histogram => labels.remove_entry("le"),
            ExpositionType::Summary => labels.remove_entry("quantile"),
            ExpositionType::Counter | ExpositionType::Gauge | ExpositionType::Untyped => None,
        };
        let text = |(key, value)| format!("{key}=\"{value}\"");
        let common = labels.into_iter().map(text).collect::<Vec<_>>().join(",");
        Self { common: common.into(), bound: bound.map(text).unwrap_or_default().into() }
    }
}

/// Escaped label values by name.
type LabelMap<'a> = BTreeMap<String, &'a str>;

/// Returns whether `name` is reserved for the metrics of the mesh or Prometheus.
fn is_reserved(name: &str) -> bool {
    let prefixes = ["mesh_", "meshd_", "mesh:", "scrape_"];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
        || ["up", "ALERTS", "ALERTS_FOR_STATE"].contains(&name)
}

/// Parses a line into name, labels and value. A trailing timestamp or exemplar is ignored.
fn sample(line: &str) -> Result<(&str, LabelMap<'_>, f64), &'static str> {
    let end = line.find(|c: char| !is_name_char(c) && c != ':').unwrap_or(line.len());
    let (name, rest) = line.split_at(end);
    if name.is_empty()
        || name.len() > NAME_BYTES_MAX
        || name.starts_with(|c: char| c.is_ascii_digit())
    {
        return Err("does not start with a metric name");
    }
    let rest = rest.trim_start();
    let (labels, rest) = match rest.strip_prefix('{') {
        Some(rest) => read_labels(rest)?,
        None => (LabelMap::new(), rest),
    };
    let value = rest.split_whitespace().next().unwrap_or_default();
    // This accepts Go's float syntax except hexadecimal floats, which no client library writes.
    let value = value.parse().map_err(|_| "has no numeric value")?;
    Ok((name, labels, value))
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Parses labels up to the closing brace, and also returns the text after it.
fn read_labels(mut rest: &str) -> Result<(LabelMap<'_>, &str), &'static str> {
    let mut labels = LabelMap::new();
    loop {
        rest = rest.trim_start_matches([' ', '\t', ',']);
        if let Some(rest) = rest.strip_prefix('}') {
            return Ok((labels, rest));
        }
        let end = rest.find(|c: char| !is_name_char(c)).ok_or("has an unterminated label set")?;
        let (key, after) = rest.split_at(end);
        if key.is_empty()
            || key.len() > NAME_BYTES_MAX
            || key.starts_with(|c: char| c.is_ascii_digit())
        {
            return Err("has a label without a name");
        }
        let value = after.trim_start().strip_prefix('=').map(str::trim_start);
        let value = value.and_then(|value| value.strip_prefix('"'));
        let value = value.ok_or("has a label without a value")?;
        let (value, after) = value.split_at(value_end(value)?);
        let is_ours = RESERVED_LABELS.contains(&key) || key.starts_with("__");
        let key = if is_ours { format!("exported_{key}") } else { key.to_owned() };
        if labels.len() >= LABELS_MAX || labels.insert(key, value).is_some() {
            return Err("has a duplicate label or too many labels");
        }
        rest = after.strip_prefix('"').unwrap_or_default();
    }
}

/// Returns the offset of the quote that terminates `value`.
fn value_end(value: &str) -> Result<usize, &'static str> {
    let mut escaped = false;
    for (offset, c) in value.char_indices() {
        match (escaped, c) {
            (_, '\0') => return Err("has a label value containing NUL"),
            (true, '\\' | '"' | 'n') => escaped = false,
            (true, _) => return Err("has an invalid escape sequence"),
            (false, '\\') => escaped = true,
            (false, '"') => return Ok(offset),
            (false, _) => {}
        }
    }
    Err("has an unterminated label value")
}

/// Returns the names and values in a label string produced by this parser. Values stay escaped.
pub(super) fn labels(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut rest = text;
    std::iter::from_fn(move || {
        let (key, value) = rest.split_once("=\"")?;
        let end = value_end(value).ok()?;
        let (value, after) = value.split_at(end);
        rest = after.get(1..)?.trim_start_matches(',');
        Some((key, value))
    })
}

/// A label value or help text without its escapes. An unknown escape stays as it is.
pub(super) fn unescaped(value: &str) -> String {
    let mut text = String::with_capacity(value.len());
    let mut chars = value.chars().peekable();
    while let Some(c) = chars.next() {
        text.push(match chars.next_if(|next| c == '\\' && matches!(next, '\\' | '"' | 'n')) {
            Some('n') => '\n',
            escaped => escaped.unwrap_or(c),
        });
    }
    text
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    /// Name, labels and value.
    type Series = (String, Vec<(String, String)>, f64);

    fn read(line: &str) -> Vec<Series> {
        let page = page(line).unwrap();
        let all = page.samples.iter().flat_map(|(name, samples)| {
            samples.series.iter().map(move |(text, value)| {
                let labels = labels(&text.common).map(|(k, v)| (k.to_owned(), v.to_owned()));
                (name.to_string(), labels.collect(), *value)
            })
        });
        all.collect()
    }

    #[test]
    fn both_formats_are_read() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let cases = [
            ("a 1", "a", vec![], 1.0),
            ("a:b_total{} 2 1700000000000", "a:b_total", vec![], 2.0),
            (
                "a{x=\"1\", le=\"+Inf\",} +Inf",
                "a",
                vec![pair("le", "+Inf"), pair("x", "1")],
                f64::INFINITY,
            ),
            ("a { x = \"q\\\"}\\\\\" } 3e2", "a", vec![pair("x", "q\\\"}\\\\")], 300.0),
            (
                "a_bucket{le=\"1\"} 4 # {trace_id=\"x\"} 0.5 1.7",
                "a_bucket",
                vec![pair("le", "1")],
                4.0,
            ),
            (
                "a{job=\"j\",__name__=\"up\"} 5",
                "a",
                vec![pair("exported___name__", "up"), pair("exported_job", "j")],
                5.0,
            ),
        ];
        for (line, name, labels, value) in cases {
            assert_eq!(read(line), [(name.to_owned(), labels, value)], "{line}");
        }
        let page = "# TYPE a counter\n\na_total 1\r\n# EOF\n";
        assert_eq!(read(page), [("a_total".to_owned(), vec![], 1.0)]);
        assert!(read("up 0\nmesh_requests_total{code=\"500\"} 9\nALERTS 1").is_empty());
    }

    #[test]
    fn repeated_series_keeps_its_first_value() {
        let text = "a{x=\"1\",y=\"2\"} 1\na{y=\"2\",x=\"1\"} 2\n";
        assert_eq!(read(text).iter().map(|series| series.2).collect::<Vec<_>>(), [1.0]);
        assert_eq!(page(text).unwrap().duplicates, 1);
    }

    #[test]
    fn label_values_are_unescaped() {
        let cases = [("C:\\\\x", "C:\\x"), ("a\\nb", "a\nb"), ("\\\"", "\""), ("", ""), ("é", "é")];
        for (value, want) in cases {
            assert_eq!(unescaped(value), want);
        }
    }

    #[test]
    fn input_that_prometheus_rejects_is_rejected() {
        let many = "a 1\n".repeat(SERIES_MAX + 1);
        let labels = (0..=LABELS_MAX).map(|n| format!("l{n}=\"\",")).collect::<String>();
        let cases: [(&str, &str); 14] = [
            ("<html>", "line 1 of the metrics does not start with a metric name"),
            ("a 1\n1a 1", "line 2 of the metrics does not start with a metric name"),
            ("a", "has no numeric value"),
            ("a one", "has no numeric value"),
            ("a{x=\"1\"", "has an unterminated label set"),
            ("a{x=\"1} 1", "has an unterminated label value"),
            ("a{x=\"\\t\"} 1", "has an invalid escape sequence"),
            ("a{x=\"\0\"} 1", "has a label value containing NUL"),
            ("a{=\"1\"} 1", "has a label without a name"),
            ("a{x=1} 1", "has a label without a value"),
            ("a{x=\"1\",x=\"2\"} 1", "has a duplicate label"),
            ("a{job=\"1\",exported_job=\"2\"} 1", "has a duplicate label"),
            (&format!("a{{{labels}}} 1"), "or too many"),
            (&many, "more than"),
        ];
        for (text, want) in cases {
            let reason = page(text).unwrap_err();
            assert!(reason.contains(want), "{reason}");
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_input_parses_consistently(text in "[a-z{}=\", \\\\#\n0-9]{0,60}") {
            if let Ok(page) = page(&text) {
                for SeriesLabels { common, .. } in page.samples.values().flat_map(|all| all.series.keys()) {
                    let pairs: Vec<_> = labels(common).map(|(k, v)| format!("{k}=\"{v}\"")).collect();
                    proptest::prop_assert_eq!(pairs.join(","), &**common);
                }
            }
        }
    }
}
