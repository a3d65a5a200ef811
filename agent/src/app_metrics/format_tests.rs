//! Tests of merged application metrics in each exposition format.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use prometheus_client::encoding::prometheus_protobuf::prometheus_data_model as proto;
use prost::Message as _;

use super::*;

/// Merges `texts` as the metrics of the applications `n="0"`, `n="1"` and so on.
fn merged(texts: &[&str], format: Format) -> Vec<u8> {
    let pages = texts.iter().map(|text| parse::page(text).unwrap()).collect::<Vec<_>>();
    let owners: Vec<String> = (0..pages.len()).map(|n| format!("n=\"{n}\"")).collect();
    let pages: Vec<_> = owners.iter().map(String::as_str).zip(&pages).collect();
    let mut body = Vec::new();
    for family in merge::merge(&pages, format) {
        encode::append(&family, format, &mut body).unwrap();
    }
    body
}

fn merged_text(texts: &[&str], format: Format) -> String {
    String::from_utf8(merged(texts, format)).unwrap()
}

/// The `# TYPE` lines, after checking that no series was lost or added.
fn types(texts: &[&str], format: Format) -> String {
    let names = |text: &str| {
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        let mut names: Vec<_> = samples.filter_map(|line| line.split(['{', ' ']).next()).collect();
        names.sort_unstable();
        names.join(" ")
    };
    let text = merged_text(texts, format);
    assert_eq!(names(&text), names(&texts.join("\n")));
    text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect::<Vec<_>>().join(", ")
}

const HISTOGRAM: &str = "# TYPE h histogram\nh_bucket{le=\"+Inf\"} 3\nh_bucket{le=\"10\"} 2\nh_bucket{le=\"2\"} 1\n\
     h_sum 1.5\nh_count 3";
const SUMMARY: &str = "# TYPE s summary\ns{quantile=\"0.5\"} NaN\ns_sum 0\ns_count 0";

#[test]
fn families_of_one_name_are_merged() {
    let prometheus = "# HELP c_total Say \"hi\" in C:\\\\x\n# TYPE c_total counter\nc_total 1\n\
        # TYPE c_created gauge\nc_created 1.5e9";
    let openmetrics = "# TYPE c counter\nc_total 2\nc_created 7\n# EOF";
    let want = r#"# HELP c Say \"hi\" in C:\\x
# TYPE c counter
c_total{n="0"} 1
c_created{n="0"} 1500000000
c_total{n="1"} 2
c_created{n="1"} 7
"#;
    assert_eq!(merged_text(&[prometheus, openmetrics], Format::OpenMetrics), want);
    let want = r#"# HELP c_created Application metric
# TYPE c_created gauge
c_created{n="0"} 1500000000
c_created{n="1"} 7
# HELP c_total Say "hi" in C:\\x
# TYPE c_total counter
c_total{n="0"} 1
c_total{n="1"} 2
"#;
    assert_eq!(merged_text(&[prometheus, openmetrics], Format::Text), want);
}

#[test]
fn buckets_are_ordered_and_keep_their_spelling() {
    let want = r#"# HELP h Application metric
# TYPE h histogram
h_bucket{n="0",le="2"} 1
h_bucket{n="0",le="10"} 2
h_bucket{n="0",le="+Inf"} 3
h_count{n="0"} 3
h_sum{n="0"} 1.5
"#;
    for format in [Format::Text, Format::OpenMetrics] {
        assert_eq!(merged_text(&[HISTOGRAM], format), want);
    }
}

#[test]
fn types_are_kept_where_the_format_allows_them() {
    let flat = "h_bucket untyped, h_count untyped, h_sum untyped";
    let histogram = |from, to| HISTOGRAM.replace(from, to);
    // Each case has the inputs, their types in Prometheus text, and their types in OpenMetrics if
    // those differ.
    let cases: [(&[&str], &str, Option<&str>); 16] = [
        (&[HISTOGRAM, HISTOGRAM, SUMMARY], "h histogram, s summary", None),
        (&["a 1", "# TYPE b info\nb_info 1"], "a untyped, b_info gauge", None),
        (&["# TYPE a gauge\na 1", "# TYPE a counter\na 1"], "a untyped", None),
        (&["# TYPE a counter\na 1"], "a counter", Some("a unknown")),
        (&["# TYPE a counter\na_total -1"], "a_total counter", Some("a_total unknown")),
        // Go's `go_memstats_alloc_bytes` has this shape.
        (
            &["# TYPE a gauge\na 1\n# TYPE a_total counter\na_total 1"],
            "a gauge, a_total counter",
            Some("a gauge, a_total unknown"),
        ),
        (
            &[HISTOGRAM, "# TYPE h_total counter\nh_total 1"],
            "h histogram, h_total counter",
            Some("h histogram, h_total unknown"),
        ),
        (
            &["# TYPE a counter\na_total 1", "# TYPE a_created gauge\na_created 1"],
            "a_created gauge, a_total counter",
            Some("a_created gauge, a_total unknown"),
        ),
        (&[HISTOGRAM, "# TYPE h_count gauge\nh_count 1"], flat, None),
        (&[&histogram("+Inf", "99")], flat, None),
        (&[&histogram("h_count 3", "h_count 4")], flat, None),
        (&[&histogram("\"2\"} 1", "\"2\"} 3")], flat, None),
        (&[&histogram("\"2\"", "\"two\"")], flat, None),
        (&[&histogram("{le=\"2\"}", "")], flat, None),
        (&[&histogram("\"2\"", "\"-2\"")], "h histogram", Some(flat)),
        (&[&SUMMARY.replace("0.5", "50")], "s untyped, s_count untyped, s_sum untyped", None),
    ];
    for (pages, text, openmetrics) in cases {
        assert_eq!(types(pages, Format::Text), text, "{pages:?}");
        let openmetrics = openmetrics.unwrap_or(text).replace("untyped", "unknown");
        assert_eq!(types(pages, Format::OpenMetrics), openmetrics, "{pages:?}");
    }
}

#[test]
fn protobuf_keeps_types_and_values() {
    let scalars = "# TYPE c_total counter\nc_total{p=\"a\\\\b\"} 4\nu 5";
    let body = merged(&[HISTOGRAM, SUMMARY, scalars], Format::Protobuf);
    let mut rest = body.as_slice();
    let [c, h, s, u] =
        [(); 4].map(|()| proto::MetricFamily::decode_length_delimited(&mut rest).unwrap());
    let kinds = [&c, &h, &s, &u].map(|family| (&*family.name, family.r#type().as_str_name()));
    let want = [("c_total", "COUNTER"), ("h", "HISTOGRAM"), ("s", "SUMMARY"), ("u", "UNTYPED")];
    assert_eq!((kinds, rest.len()), (want, 0));
    let labels: Vec<_> = c.metric[0].label.iter().map(|one| (&*one.name, &*one.value)).collect();
    assert_eq!(labels, [("n", "2"), ("p", "a\\b")]);
    assert_eq!(c.metric[0].counter.as_ref().unwrap().value, 4.0);
    let histogram = h.metric[0].histogram.as_ref().unwrap();
    let buckets = histogram.bucket.iter().map(|one| (one.upper_bound, one.cumulative_count));
    assert_eq!(buckets.collect::<Vec<_>>(), [(2.0, 1), (10.0, 2), (f64::INFINITY, 3)]);
    assert_eq!((histogram.sample_count, histogram.sample_sum), (3, 1.5));
    assert_eq!(s.metric[0].summary.as_ref().unwrap().quantile[0].quantile, 0.5);
    assert_eq!(u.metric[0].untyped, Some(proto::Untyped { value: 5.0 }));
}

#[test]
fn process_metrics_of_agent_and_application_share_a_family() {
    let apps = AppMetrics::new("web-7".to_owned());
    let source = ScrapeTarget {
        network: None,
        socket: None,
        instance: "shop-1".parse().unwrap(),
        service: "shop".to_owned(),
        address: ([127, 0, 0, 1], 1).into(),
        path: "/metrics".to_owned(),
    };
    let page = "# TYPE process_cpu_seconds_total counter\nprocess_cpu_seconds_total 9";
    apps.store_result(&source, parse::page(page));
    let mut body = EOF.into();
    apps.append_to(&mut body, Format::OpenMetrics).unwrap();
    let text = String::from_utf8(body).unwrap();
    let lines: Vec<_> = text.lines().filter(|line| line.contains("process_cpu")).collect();
    let [_help, kind, agent, app] = lines[..] else { panic!("{text}") };
    assert_eq!(kind, "# TYPE process_cpu_seconds counter");
    assert!(agent.starts_with("process_cpu_seconds_total "), "{text}");
    let labels = r#"{service="shop",instance="shop-1",node="web-7"}"#;
    assert_eq!(app, format!("process_cpu_seconds_total{labels} 9"));
}
