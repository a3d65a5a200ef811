#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use proptest::prelude::*;

use super::*;
use crate::limits::FLOWS_PER_REPORT_MAX;
use crate::policy::text;

/// Returns the key of a successful request from `src` to `orders`.
fn key(src: &str, method: &str, path: &str) -> FlowKey {
    FlowKey {
        src: src.to_owned(),
        dst: "orders".to_owned(),
        method: method.to_owned(),
        template: path.to_owned(),
        verdict: Verdict::Allowed,
        rule: "allow.orders/web".to_owned(),
        class: Class::Success,
        flags: String::new(),
        wire: Wire::Mtls,
    }
}

fn sums(calls: u64) -> Sums {
    let mut counts = [0; Latency::BUCKETS];
    counts[5] = u32::try_from(calls).unwrap();
    Sums {
        calls,
        failed: 0,
        sent: calls * 10,
        received: calls * 100,
        latency: Latency::of(&counts),
    }
}

fn total(flows: &Flows) -> Sums {
    let mut total = Sums::default();
    flows.values().for_each(|sums| total.add(sums));
    total
}

#[test]
fn templates_replace_identifiers() {
    let cases = [
        ("/", "/"),
        ("/v2/list", "/v2/list"),
        ("/v2/items/17", "/v2/items/*"),
        ("/users/4be0643f-1d98-573b-97cd-ca98a65347dd/cart", "/users/*/cart"),
        ("/o/deadbee1", "/o/*"),
        ("/o/deadbeef", "/o/deadbeef"),
        ("/order-12345/", "/*/"),
        ("/oauth2/s3/utf8", "/oauth2/s3/utf8"),
    ];
    for (path, want) in cases {
        let mut found = String::new();
        template(path, None, &mut found);
        assert_eq!(found, want, "{path}");
    }
    let mut long = "before".to_owned();
    template(&"/ä".repeat(4_000), None, &mut long);
    assert!(long.len() <= FLOW_PATH_BYTES_MAX + 6 && long.starts_with("before/ä"), "{long}");
}

#[test]
fn routes_determine_templates() {
    let policy = r#"
[service.orders]
protocol = "http"
[[service.orders.route]]
match = { path = "/items/17" }
to = [{ service = "orders" }]
[[service.orders.route]]
match = { path_regex = "/items/[a-z]+[0-9]+" }
to = [{ service = "orders" }]
[[service.orders.route]]
match = { path_prefix = "/2026/123/" }
to = [{ service = "orders" }]
"#;
    let mut world = crate::testing::World::new();
    assert!(text::parse("a.toml", policy).is_ok());
    world.policy("a.toml", policy);
    let routes = crate::compile::routes(&world.state, &"orders".parse().unwrap()).unwrap();
    let cases = [
        ("/items/17", "/items/17"),
        ("/items/18", "/items/*"),
        ("/items/abc1", "/items/[a-z]+[0-9]+"),
        ("/2026/123/456", "/2026/123/*"),
        ("/2026/124/456", "/*/*/*"),
    ];
    for (path, want) in cases {
        let mut found = String::new();
        template(path, Some(&routes), &mut found);
        assert_eq!(found, want, "{path}");
    }
}

#[test]
fn rare_flows_fold_into_their_edge() {
    let mut flows = Flows::new();
    for number in 0..100 {
        flows.insert(Arc::new(key("web", "GET", &format!("/{number}"))), sums(number));
    }
    flows.insert(Arc::new(key("batch", "", "")), sums(1));
    let before = total(&flows);
    fold(&mut flows, 40);
    assert!(flows.len() <= 31, "{}", flows.len());
    assert_eq!(total(&flows), before);
    assert!(flows.contains_key(&key("web", "GET", "/99")), "the most frequent flows are kept");
    assert!(flows.contains_key(&key("web", OTHER, OTHER)));
    assert!(flows.contains_key(&key("batch", "", "")), "connections have no path to fold");
}

#[test]
fn traffic_counts_by_outcome() {
    let cases = [
        (Verdict::Allowed, Class::Success, "", Outcome::Done),
        (Verdict::Allowed, Class::Client, "", Outcome::Done),
        (Verdict::Allowed, Class::Server, "", Outcome::Failed),
        (Verdict::Allowed, Class::Connection, "", Outcome::Done),
        (Verdict::Undecided, Class::Connection, "no_endpoint", Outcome::Failed),
        (Verdict::Undecided, Class::Server, "timeout", Outcome::Failed),
        (Verdict::Undecided, Class::Client, CALLER_GONE, Outcome::Failed),
        (Verdict::Denied, Class::Client, "denied", Outcome::Denied),
        (Verdict::Limited, Class::Client, "limited", Outcome::Limited),
    ];
    let mut traffic = Traffic::default();
    for (verdict, class, flags, want) in cases {
        let key = FlowKey { verdict, class, flags: flags.to_owned(), ..key("web", "GET", "/") };
        assert_eq!(key.outcome(), want, "{key:?}");
        traffic.count(&key, &sums(1));
    }
    let Traffic { calls, failed, denied, limited, .. } = traffic;
    assert_eq!((calls, failed, denied, limited), (9, 4, 1, 1));
    assert_eq!(traffic.latency.calls(), 4, "rejected requests do not count toward latency");
    assert_eq!(traffic.wires, BTreeMap::from([(Wire::Mtls, 4)]));
    let late = Sums { calls: 0, failed: 2, ..Sums::default() };
    traffic.count(&key("web", "GET", "/"), &late);
    assert_eq!(traffic.failed, 6, "aborted responses count as failures");
    let mut twice = traffic.clone();
    twice.add(&traffic);
    assert_eq!((twice.calls, twice.latency.calls()), (18, 8));
}

#[test]
fn oversized_reports_are_invalid() {
    let report = |key: FlowKey, count| FlowReport1 {
        flows: vec![(key, sums(1)); count],
        ..FlowReport1::default()
    };
    assert!(report(key("web", "GET", "/"), FLOWS_PER_REPORT_MAX).is_sound());
    assert!(!report(key("web", "GET", "/"), FLOWS_PER_REPORT_MAX + 1).is_sound());
    assert!(!report(key(&"x".repeat(1000), "GET", "/"), 1).is_sound());
}

proptest! {
    #[test]
    fn folding_preserves_totals_and_limit(
        all in prop::collection::vec((0..9u8, 0..200u16, 0..50u64), 0..300), max in 4..60usize
    ) {
        let mut flows = Flows::new();
        let mut want = Sums::default();
        for (src, path, calls) in all {
            let key = key(&format!("s{src}"), "GET", &format!("/{path}"));
            flows.entry(Arc::new(key)).or_default().add(&sums(calls));
            want.add(&sums(calls));
            fold(&mut flows, max);
            prop_assert!(flows.len() <= max);
        }
        prop_assert_eq!(total(&flows), want);
    }
}
