use mesh_core::filter::Filter;
use mesh_telemetry::access_log::testing::sample_record;

use super::*;

#[test]
fn unregistered_status_codes_are_grouped_by_class() {
    let (mut registry, known) = (Registry::default(), MetricCache::default());
    let metrics = ProxyMetrics::register(&mut registry);
    for code in (100..1000).map(|code| code.to_string()) {
        let call =
            RequestLabelsRef { side: "inbound", src: "web", dst: "db", code: &code, flags: "" };
        let took = (Duration::ZERO, None);
        let (_, line) = known.count_request(&metrics, &call, took, || Some(code.as_str().into()));
        assert_eq!(line.as_deref(), Some(code.as_str()), "logs keep the original code");
    }
    let mut page = String::new();
    prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
    let series = page.lines().filter(|line| line.starts_with("mesh_requests_total{"));
    assert_eq!(series.count(), 65 + 5, "{page}");
}

#[test]
fn default_log_filter_matches_server_errors() {
    let failed = Filter::failed();
    for status in 0..17 {
        let call = AccessRecord { grpc: Some(grpc::status_name(status)), ..sample_record("/") };
        assert_eq!(failed.matches(&call), grpc::is_server_error(status), "{status}");
    }
    assert!(failed.matches(&AccessRecord { flags: Some("denied"), ..sample_record("/") }));
    assert!(!failed.matches(&sample_record("/")));
}

#[test]
fn connection_counts_survive_cache_eviction() {
    let (mut registry, known) = (Registry::default(), MetricCache::default());
    let metrics = ProxyMetrics::register(&mut registry);
    let call =
        RequestLabelsRef { side: "inbound", src: "web", dst: "db", code: "closed", flags: "" };
    known.count_connection(&metrics, &call);
    known.count_connection(&metrics, &RequestLabelsRef { flags: "denied", ..call });
    for src in (0..cache::KNOWN_CALLS_MAX).map(|n| format!("caller-{n}")) {
        known.count_connection(&metrics, &RequestLabelsRef { src: &src, ..call });
    }
    known.count_connection(&metrics, &call);
    let mut page = String::new();
    prometheus_client::encoding::text::encode(&mut page, &registry).unwrap();
    let labels = r#"mesh_connections_total{side="inbound",src="web",dst="db",code="closed",flags="#;
    for end in [r#"""} 2"#, r#""denied"} 1"#] {
        assert!(page.contains(&format!("{labels}{end}")), "{end} in {page}");
    }
}
