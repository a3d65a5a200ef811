//! Tests of the settings that are judged by observed traffic.

use std::sync::Arc;

use super::*;
use crate::api::PlanVerdict::{self, Breaks, MayBreak, Unknown};
use crate::api::RecordCoverage;
use crate::flow::{Class, FlowKey, Flows, Latency, Sums, Verdict, Wire};

/// Each minute of an hour has 600 requests of 10 ms, and one to `/report` of 3 s.
fn findings(before: &str, after: &str, is_observed: bool) -> Vec<(String, PlanVerdict)> {
    let [before, after] =
        states([&format!("{before}\n{ALLOW_ALL}"), &format!("{after}\n{ALLOW_ALL}")]);
    let (mut flows, mut rows) = (Flows::new(), Vec::new());
    for (path, calls, us) in
        [("/items", 600, 10_000), ("/report", 1, 3_000_000)].into_iter().filter(|_| is_observed)
    {
        let mut buckets = [0; Latency::BUCKETS];
        buckets[Latency::bucket(us)] = calls;
        let [src, dst, method, template, rule, flags] =
            ["web", "orders", "GET", path, "", ""].map(str::to_owned);
        let key = FlowKey {
            src,
            dst,
            method,
            template,
            rule,
            flags,
            verdict: Verdict::Allowed,
            class: Class::Success,
            wire: Wire::Mtls,
        };
        flows.insert(
            Arc::new(key),
            Sums { calls: calls.into(), latency: Latency::of(&buckets), ..Sums::default() },
        );
        for stage in [DecisionStage::Access, DecisionStage::Route] {
            let mut row = record(&[&before], ("web", "GET", path, ""));
            (row.target.stage, row.counts) = (stage, DailyCounts::new(START, 60 * calls));
            rows.push(row);
        }
    }
    let coverage =
        RecordCoverage { from: UnixMillis(START.0 - 3_600_000), to: START, gaps: Vec::new() };
    let (live, history, minutes) = (
        before.clone().into(),
        history(rows),
        Vec::from_iter(std::iter::repeat_n(Arc::new(flows), 60)),
    );
    let seen = Observations::new(&live, &history, &coverage).with_flows(&minutes, &[]);
    review(&PolicyComparison::new(before, after), &seen)
        .into_iter()
        .map(|one| (one.id, one.verdict))
        .collect()
}

#[test]
fn settings_are_judged_by_the_requests_that_they_apply_to() {
    let route = |path: &str, keys: &str| {
        format!("route = [{{ match.path = '{path}', to = [{{}}], {keys} }}]")
    };
    let (limit, slow) = (
        |rate| format!("[[limit.orders]]\nname = 'l'\nrate = '{rate}'"),
        route("/report", "timeout = '9s'"),
    );
    let timeout = "service.orders/timeout";
    let claims = |headers| format!("users.one.keys = 'one'\nclaim_headers = {{ {headers} }}");
    let cases = [
        (String::new(), "timeout = '1s'".to_owned(), Some((timeout, Breaks))),
        (String::new(), "timeout = '3s'".to_owned(), Some((timeout, MayBreak))),
        (String::new(), "timeout = '5s'".to_owned(), None),
        (String::new(), format!("timeout = '1s'\n{slow}"), None),
        (format!("timeout = '1s'\n{slow}"), "timeout = '1s'".to_owned(), Some((timeout, Breaks))),
        (String::new(), route("/items", "timeout = '50ms'"), None),
        (
            String::new(),
            route("/report", "timeout = '50ms'"),
            Some(("service.orders/route.0.timeout", Breaks)),
        ),
        (String::new(), route("/unused", "fault.abort = {}"), None),
        (String::new(), "per_try_timeout = '1s'\nretry.on = ['timeout']".to_owned(), None),
        (
            String::new(),
            "stream_timeout = '1m'".to_owned(),
            Some(("service.orders/stream_timeout", Unknown)),
        ),
        (String::new(), limit("5/s"), Some(("limit.orders/l/rate", Breaks))),
        (String::new(), limit("20/s"), Some(("limit.orders/l/rate", MayBreak))),
        (String::new(), limit("200/s"), None),
        (String::new(), "fault.delay.time = '100ms'".to_owned(), None),
        (
            String::new(),
            "fault.delay.time = '2s'".to_owned(),
            Some(("service.orders/fault.delay", Unknown)),
        ),
        (
            String::new(),
            "fault.delay.time = '300ms'\n[service.web]\nprotocol = 'http'\ntimeout = '200ms'"
                .to_owned(),
            Some(("service.orders/fault.delay", MayBreak)),
        ),
        (limit("5/s"), limit("6/s"), None),
        (claims("x-a = 'sub'"), claims("x-a = 'sub', x-b = 'plan'"), None),
        (
            claims("x-a = 'sub'"),
            claims("x-a = 'plan'"),
            Some(("service.orders/claim_headers", Unknown)),
        ),
    ];
    for (before, after, expected) in cases {
        let expected = Vec::from_iter(expected.map(|(id, verdict)| (id.to_owned(), verdict)));
        assert_eq!(findings(&before, &after, true), expected, "{after}");
    }
}

#[test]
fn only_a_restriction_is_unknown_without_traffic() {
    assert_eq!(
        findings("", "timeout = '5s'", false),
        [("service.orders/timeout".to_owned(), Unknown)]
    );
    assert_eq!(findings("", "timeout = '50s'", false), []);
}

#[test]
fn deleting_a_route_that_keeps_requests_on_a_subset_is_unknown() {
    let subset = "subset.v2.meta.version = '2'";
    for matcher in ["header.x-tenant = 'b'", "query.v = '2'", "path_regex = '/it.*'"] {
        let pinned =
            format!("{subset}\nroute = [{{ match.{matcher}, to = [{{ subset = 'v2' }}] }}]");
        let found = findings(&pinned, subset, true);
        assert!(found.contains(&("service.orders/to".to_owned(), Unknown)), "{matcher}: {found:?}");
        assert_eq!(findings(&pinned, &format!("{pinned}\ntimeout = '50s'"), true), []);
    }
}

#[test]
fn deleting_a_route_that_no_request_has_taken_passes() {
    let subset = "subset.v2.meta.version = '2'";
    for matcher in ["from = ['tester']", "path_regex = '/test.*'"] {
        let unused =
            format!("{subset}\nroute = [{{ match.{matcher}, to = [{{ subset = 'v2' }}] }}]");
        assert_eq!(findings(&unused, subset, true), [], "{matcher}");
    }
}
