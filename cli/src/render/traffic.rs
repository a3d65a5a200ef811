//! What is called: `mesh edges`, `mesh stat` and `mesh denied`.

use mesh_core::api::{Edge, EdgesAnswer, FlowsAnswer, Window};
use mesh_core::flow::{FlowKey, OTHER, Traffic};
use mesh_core::name::ServiceName;
use mesh_core::time::UnixMillis;

use super::numbers::{bytes, per_second, percent, percentile, rate, sparkline, wires};
use crate::limits::traffic::{BARS, GAPS_SHOWN};
use crate::output::table;
use crate::times::coarse;

/// Who calls whom, most called first.
pub(crate) fn edges(answer: &EdgesAnswer) -> String {
    let window = &answer.window;
    if answer.edges.iter().all(|edge| edge.traffic.is_none()) {
        return format!("nothing was called in {}{}", span(window), notes(window));
    }
    format!("{}{}", table_of(answer.edges.iter(), window), notes(window))
}

fn table_of<'a>(edges: impl Iterator<Item = &'a Edge>, window: &Window) -> String {
    let mut edges: Vec<&Edge> = edges.filter(|edge| !edge.traffic.is_none()).collect();
    edges.sort_by_key(|edge| std::cmp::Reverse(edge.traffic.calls));
    let rows = edges.into_iter().map(|edge| {
        let Traffic { calls, failed, denied, limited, latency, .. } = &edge.traffic;
        vec![
            edge.src.clone(),
            edge.dst.clone(),
            rate(*calls, window.known_ms()),
            percent(*failed, *calls),
            percent(denied + limited, *calls),
            percentile(latency, 50),
            percentile(latency, 99),
            wires(&edge.traffic),
        ]
    });
    table(&["FROM", "TO", "RATE", "FAILED", "REFUSED", "P50", "P99", "MTLS"], rows)
}

/// How one service fares, over time and by who calls whom.
pub(crate) fn stat(service: &ServiceName, answer: &EdgesAnswer) -> String {
    let window = &answer.window;
    let calls_it = |edge: &&Edge| edge.dst == service.as_str();
    let edges = answer.edges.iter().filter(|edge| !edge.traffic.is_none());
    let (callers, called): (Vec<&Edge>, Vec<&Edge>) = edges.partition(calls_it);
    let mut out = format!("{service}, {}\n", span(window));
    if callers.is_empty() {
        out.push_str("\nnobody called it");
    } else {
        out.push_str(&course(&callers, answer));
        out.push_str(&format!(
            "\n\ncalled by\n{}",
            indented(&table_of(callers.into_iter(), window))
        ));
    }
    if !called.is_empty() {
        let table = table_of(called.into_iter(), window);
        out.push_str(&format!("\n\nand calls\n{}", indented(&table)));
    }
    out + &notes(window)
}

/// Four numbers of the calls that came, each with its course.
fn course(callers: &[&Edge], answer: &EdgesAnswer) -> String {
    let (from, to, step) = (answer.window.from.0, answer.window.to.0, answer.step_ms.max(1));
    // the first step holds some seconds of before it
    let from = from.checked_next_multiple_of(step).unwrap_or(from);
    let mut all = Traffic::default();
    let steps = usize::try_from((to.saturating_sub(from) / step) + 1).unwrap_or(1);
    let mut series = vec![Traffic::default(); steps];
    for edge in callers {
        all.add(&edge.traffic);
        for point in &edge.series {
            let at = usize::try_from(point.at.0.saturating_sub(from) / step).unwrap_or(usize::MAX);
            if let Some(sum) = series.get_mut(at) {
                sum.add(&point.traffic);
            }
        }
    }
    let ms = answer.window.known_ms();
    let refused = all.denied + all.limited;
    let bars = |value: &dyn Fn(&Traffic) -> f64| {
        sparkline(&series.iter().map(value).collect::<Vec<f64>>(), BARS)
    };
    let p99 = |one: &Traffic| one.latency.percentile(99).unwrap_or(0) as f64;
    let rows = [
        ("calls", rate(all.calls, ms), bars(&|one| one.calls as f64)),
        ("failed", percent(all.failed, all.calls), bars(&|one| one.failed as f64)),
        ("refused", percent(refused, all.calls), bars(&|one| (one.denied + one.limited) as f64)),
        ("p99", percentile(&all.latency, 99), bars(&p99)),
        ("in", bytes(all.sent, ms), bars(&|one| per_second(one.sent, step))),
        ("out", bytes(all.received, ms), bars(&|one| per_second(one.received, step))),
    ];
    let rows = rows.map(|(name, value, bars)| format!("\n{name:<8} {value:>9}  {bars}"));
    rows.concat()
}

fn indented(text: &str) -> String {
    text.lines().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}

/// What was refused, and by what.
pub(crate) fn denied(answer: &FlowsAnswer) -> String {
    let window = &answer.window;
    if answer.flows.is_empty() {
        return format!("nothing was refused in {}{}", span(window), notes(window));
    }
    let rows = answer.flows.iter().map(|one| {
        let flow = &one.flow;
        let (calls, request) = (one.sums.calls.to_string(), request(flow));
        vec![calls, flow.src.clone(), flow.dst.clone(), request, decided(flow)]
    });
    let table = table(&["CALLS", "FROM", "TO", "REQUEST", "REFUSED BY"], rows);
    format!("{table}{}", notes(window))
}

/// What was asked: method and path, or a connection.
pub(crate) fn request(flow: &FlowKey) -> String {
    match (flow.method.as_str(), flow.template.as_str()) {
        ("", "") => "connection".to_owned(),
        (OTHER, OTHER) => "others".to_owned(),
        // who is refused before anything is read of what it asks
        (method, "") => method.to_owned(),
        (method, path) => format!("{method} {path}"),
    }
}

fn decided(flow: &FlowKey) -> String {
    match (flow.rule.as_str(), flow.flags.as_str()) {
        ("default", _) => "no rule allows it".to_owned(),
        ("revoked", _) => "the deny list".to_owned(),
        ("", "caller_unknown") => "its agent: no telling who calls".to_owned(),
        ("", "caller_no_service") => "its agent: the caller is no service".to_owned(),
        ("", "port_of_other") => "its agent: the port is another service's".to_owned(),
        ("", flags) => flags.to_owned(),
        (rule, _) => rule.to_owned(),
    }
}

/// `the last 5m`.
pub(super) fn span(window: &Window) -> String {
    format!("the last {}", coarse(window.to.since(window.from)))
}

/// What is missing from an answer.
pub(super) fn notes(window: &Window) -> String {
    let mut notes = String::new();
    if window.known_since > window.from {
        let at = window.known_since;
        notes.push_str(&format!("\n\nthe server that answered knows of calls since {at} only"));
    }
    let time = |at: UnixMillis| at.to_string().chars().skip(11).take(8).collect::<String>();
    for missing in window.gaps.iter().take(GAPS_SHOWN) {
        let (node, from, to) = (&missing.node, time(missing.gap.from), time(missing.gap.to));
        notes.push_str(&format!("\n\n{node} lost what it counted from {from} to {to} UTC"));
    }
    if let more @ 1.. = window.gaps.len().saturating_sub(GAPS_SHOWN) {
        notes.push_str(&format!("\nand there are {more} more such gaps"));
    }
    notes
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use mesh_core::api::{FlowSums, NodeGap, Point};
    use mesh_core::flow::{Class, Gap, Latency, Sums, Verdict, Wire};

    use super::super::samples::NOW;
    use super::*;

    pub(crate) fn traffic(calls: u64, failed: u64, denied: u64) -> Traffic {
        let mut took = [0; Latency::BUCKETS];
        took[Latency::bucket(1_200)] = u32::try_from(calls - denied).unwrap();
        Traffic {
            calls,
            failed,
            denied,
            received: calls * 1_000,
            latency: Latency::of(&took),
            wires: if calls > denied { [(Wire::Mtls, calls - denied)].into() } else { [].into() },
            ..Traffic::default()
        }
    }

    fn answer() -> EdgesAnswer {
        let to = UnixMillis(NOW.0 - NOW.0 % 60_000);
        let from = UnixMillis(to.0 - 300_000);
        let edge = |src: &str, dst: &str, traffic: Traffic| {
            let point =
                |minute: u64| Point { at: from.plus(minute * 60_000), traffic: traffic.clone() };
            let series = vec![point(1), point(3)];
            Edge { src: src.to_owned(), dst: dst.to_owned(), traffic: traffic.clone(), series }
        };
        let edges = vec![
            edge("batch", "orders", traffic(300, 0, 300)),
            edge("orders", "payments", traffic(30, 3, 0)),
            edge("web", "orders", traffic(15_000, 15, 0)),
        ];
        let window = Window { from, to, known_since: UnixMillis(0), gaps: vec![] };
        EdgesAnswer { window, step_ms: 60_000, edges }
    }

    #[test]
    fn edges_say_who_calls_whom_and_how_well() {
        let want = "\
FROM    TO        RATE    FAILED  REFUSED  P50     P99     MTLS
web     orders    50.0/s  0.1 %   -        1.3 ms  1.5 ms  yes
batch   orders    1.0/s   -       100 %    -       -       -
orders  payments  0.10/s  10 %    -        1.3 ms  1.5 ms  yes";
        assert_eq!(edges(&answer()), want);
        let none = EdgesAnswer { edges: vec![], ..answer() };
        assert_eq!(edges(&none), "nothing was called in the last 5m");
    }

    #[test]
    fn a_service_shows_its_course_and_its_neighbours() {
        let want = "\
orders, the last 5m

calls       51.0/s  ▁█▁█▁▁
failed      <0.1 %  ▁█▁█▁▁
refused      2.0 %  ▁█▁█▁▁
p99         1.5 ms  ▁█▁█▁▁
in           0 B/s  ▁▁▁▁▁▁
out        51 kB/s  ▁█▁█▁▁

called by
  FROM   TO      RATE    FAILED  REFUSED  P50     P99     MTLS
  web    orders  50.0/s  0.1 %   -        1.3 ms  1.5 ms  yes
  batch  orders  1.0/s   -       100 %    -       -       -

and calls
  FROM    TO        RATE    FAILED  REFUSED  P50     P99     MTLS
  orders  payments  0.10/s  10 %    -        1.3 ms  1.5 ms  yes";
        assert_eq!(stat(&"orders".parse().unwrap(), &answer()), want);
        let alone = stat(&"web".parse().unwrap(), &EdgesAnswer { edges: vec![], ..answer() });
        assert_eq!(alone, "web, the last 5m\n\nnobody called it");
    }

    #[test]
    fn refused_calls_name_what_refused_them() {
        let flow = |method: &str, path: &str, rule: &str, flags: &str| FlowSums {
            flow: FlowKey {
                src: "batch".to_owned(),
                dst: "orders".to_owned(),
                method: method.to_owned(),
                template: path.to_owned(),
                verdict: Verdict::Denied,
                rule: rule.to_owned(),
                class: Class::Client,
                flags: flags.to_owned(),
                wire: Wire::Mtls,
            },
            sums: Sums { calls: 7, ..Sums::default() },
        };
        let window = Window {
            gaps: vec![NodeGap {
                node: "web-7".parse().unwrap(),
                gap: Gap { from: UnixMillis(NOW.0 - 9_000), to: NOW },
            }],
            known_since: NOW,
            ..answer().window
        };
        let flows = vec![
            flow("GET", "/items/*", "deny.orders/no-batch", "denied"),
            flow("", "", "default", "denied"),
            flow("GET", "/", "", "caller_no_service"),
        ];
        let want = "\
CALLS  FROM   TO      REQUEST       REFUSED BY
7      batch  orders  GET /items/*  deny.orders/no-batch
7      batch  orders  connection    no rule allows it
7      batch  orders  GET /         its agent: the caller is no service

the server that answered knows of calls since 2026-11-22T17:01:01Z only

web-7 lost what it counted from 17:00:52 to 17:01:01 UTC";
        assert_eq!(denied(&FlowsAnswer { window, flows }), want);
        let none = FlowsAnswer { window: answer().window, flows: vec![] };
        assert_eq!(denied(&none), "nothing was refused in the last 5m");
    }
}
