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
    let response = context.client()?.edges(args.since, Some(&args.service), true).await?.value;
    context.output.show(&response, || render(&args.service, &response))
}

/// Formats one service's traffic over time, with its callers and upstreams.
fn render(service: &ServiceName, response: &EdgesResponse) -> String {
    let window = &response.window;
    let is_inbound = |edge: &&Edge| edge.dst == service.as_str();
    let edges = response.edges.iter().filter(|edge| !edge.traffic.is_none());
    let (callers, upstreams): (Vec<&Edge>, Vec<&Edge>) = edges.partition(is_inbound);
    let mut out = format!("{service}, {}\n", span(window));
    if callers.is_empty() {
        out.push_str("\nno inbound traffic");
    } else {
        out.push_str(&stats_with_sparklines(&callers, response));
        out.push_str(&format!(
            "\n\ncalled by\n{}",
            indented(&table_of(callers.into_iter(), window))
        ));
    }
    if !upstreams.is_empty() {
        let table = table_of(upstreams.into_iter(), window);
        out.push_str(&format!("\n\nand calls\n{}", indented(&table)));
    }
    out + &notes(window)
}

/// Formats the statistics of the inbound traffic, each with a sparkline.
fn stats_with_sparklines(callers: &[&Edge], response: &EdgesResponse) -> String {
    let (from, to, step) = (response.window.from.0, response.window.to.0, response.step_ms.max(1));
    // The first step also includes a few seconds that precede it.
    let from = from.checked_next_multiple_of(step).unwrap_or(from);
    let mut total = Traffic::default();
    let steps = usize::try_from((to.saturating_sub(from) / step) + 1).unwrap_or(1);
    let mut series = vec![Traffic::default(); steps];
    for edge in callers {
        total.add(&edge.traffic);
        for point in &edge.series {
            let at = usize::try_from(point.at.0.saturating_sub(from) / step).unwrap_or(usize::MAX);
            if let Some(sum) = series.get_mut(at) {
                sum.add(&point.traffic);
            }
        }
    }
    let ms = response.window.known_ms();
    let refused = total.denied + total.limited;
    let bars = |value: &dyn Fn(&Traffic) -> f64| {
        sparkline(&series.iter().map(value).collect::<Vec<f64>>(), BARS)
    };
    let p99 = |one: &Traffic| one.latency.percentile(99).unwrap_or(0) as f64;
    let rows = [
        ("calls", rate(total.calls, ms), bars(&|one| one.calls as f64)),
        ("failed", percent(total.failed, total.calls), bars(&|one| one.failed as f64)),
        ("refused", percent(refused, total.calls), bars(&|one| (one.denied + one.limited) as f64)),
        ("p99", percentile(&total.latency, 99), bars(&p99)),
        ("in", bytes(total.sent, ms), bars(&|one| per_second(one.sent, step))),
        ("out", bytes(total.received, ms), bars(&|one| per_second(one.received, step))),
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
