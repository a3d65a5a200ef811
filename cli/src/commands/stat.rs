//! `mesh stat`.

use std::time::Duration;

use clap::Args;
use mesh_core::api::{Edge, EdgesResponse};
use mesh_core::flow::Traffic;
use mesh_core::name::ServiceName;

use super::edges::table_of;
use crate::context::Context;
use crate::error::CliError;
use crate::util::numbers::{bytes, per_second, percent, percentile, rate, sparkline};
use crate::util::parse::parse_since_6h;
use crate::util::traffic::{notes, span};

/// Maximum number of bars in a sparkline.
const BARS: usize = 60;

/// The arguments of `mesh stat`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  mesh stat orders --since 6h")]
pub struct StatArgs {
    /// Service name
    pub service: ServiceName,
    /// Time window, at most 6h
    #[arg(long, env = "MESH_STAT_SINCE", default_value = "1h", value_parser = parse_since_6h)]
    pub since: Duration,
}

pub(crate) async fn run(context: &Context, args: StatArgs) -> Result<(), CliError> {
    let answer = context.client()?.edges(args.since, Some(&args.service), true).await?.value;
    context.output.show(&answer, || render(&args.service, &answer))
}

/// Formats one service's traffic over time, with its callers and upstreams.
fn render(service: &ServiceName, answer: &EdgesResponse) -> String {
    let window = &answer.window;
    let calls_it = |edge: &&Edge| edge.dst == service.as_str();
    let edges = answer.edges.iter().filter(|edge| !edge.traffic.is_none());
    let (callers, called): (Vec<&Edge>, Vec<&Edge>) = edges.partition(calls_it);
    let mut out = format!("{service}, {}\n", span(window));
    if callers.is_empty() {
        out.push_str("\nno inbound traffic");
    } else {
        out.push_str(&stats_with_sparklines(&callers, answer));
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

/// Formats the statistics of the inbound traffic, each with a sparkline.
fn stats_with_sparklines(callers: &[&Edge], answer: &EdgesResponse) -> String {
    let (from, to, step) = (answer.window.from.0, answer.window.to.0, answer.step_ms.max(1));
    // The first step also includes a few seconds that precede it.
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::commands::samples::edges_answer;

    #[test]
    fn stat_shows_history_callers_and_upstreams() {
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
        assert_eq!(render(&"orders".parse().unwrap(), &edges_answer()), want);
        let alone =
            render(&"web".parse().unwrap(), &EdgesResponse { edges: vec![], ..edges_answer() });
        assert_eq!(alone, "web, the last 5m\n\nno inbound traffic");
    }
}
