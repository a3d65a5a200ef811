//! `mesh traffic stat`.

use std::time::Duration;

use clap::Args;
use mesh_core::api::{Edge, EdgesResponse, GroupBy, SeriesPoint, SeriesResponse};
use mesh_core::flow::Traffic;
use mesh_core::name::ServiceName;

use super::edges::table_of;
use super::hints::warn_if_unknown;
use crate::context::Context;
use crate::error::CliError;
use crate::output::table;
use crate::util::exchanges::WithExchanges;
use crate::util::numbers::{bytes, per_second, percent, percentile, rate, sparkline};
use crate::util::parse::parse_since_6h;
use crate::util::traffic::{notes, series_notes, series_totals, span};

/// Maximum number of bars in a sparkline.
const BARS: usize = 60;
/// Maximum number of bars in a sparkline in a table.
const TABLE_BARS: usize = 15;

/// The arguments of `mesh traffic stat`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  mesh traffic stat orders --since 6h
  mesh traffic stat orders --by subset --since 10m")]
pub struct StatArgs {
    /// Service name
    pub service: ServiceName,
    /// Time window, at most 6h
    #[arg(long, env = "MESH_STAT_SINCE", default_value = "1h", value_parser = parse_since_6h)]
    pub since: Duration,
}

pub(crate) async fn run(context: &Context, args: StatArgs) -> Result<(), CliError> {
    let client = context.client()?;
    let response = client.edges(args.since, Some(&args.service), true).await?.value;
    warn_if_unknown(&client, Some(&args.service)).await;
    let both = WithExchanges::fetch(response, &client, args.since, Some(&args.service)).await?;
    context.output.show(&both, || render(&args.service, &both.response) + &both.tables())
}

/// Parses the value of `--by`.
pub(crate) fn parse_group_by(text: &str) -> Result<GroupBy, String> {
    GroupBy::parse(text).ok_or_else(|| "expected subset or instance".to_owned())
}

/// Runs `mesh traffic stat`, with or without `--by`.
pub(crate) async fn run_by(
    context: &Context, args: StatArgs, by: Option<GroupBy>,
) -> Result<(), CliError> {
    let Some(by) = by else { return run(context, args).await };
    let client = context.client()?;
    let response = client.series(args.since, Some(&args.service), Some(by)).await?;
    warn_if_unknown(&client, Some(&args.service)).await;
    context.output.show(&response, || render_by(&args.service, by, &response))
}

/// Formats one row for each subset or instance.
fn render_by(service: &ServiceName, by: GroupBy, response: &SeriesResponse) -> String {
    let window = &response.window;
    let rows = response.series.iter().map(|series| {
        let (name, traffic) = series_totals(series);
        let failures = |point: &SeriesPoint| per_second(point.stats.failed, point.duration_ms);
        vec![
            name,
            rate(traffic.calls, window.known_ms()),
            percent(traffic.failed, traffic.calls),
            percent(traffic.denied + traffic.limited, traffic.calls),
            percentile(&traffic.latency, 50),
            percentile(&traffic.latency, 99),
            sparkline(&series.points.iter().map(failures).collect::<Vec<f64>>(), TABLE_BARS),
        ]
    });
    let first = by.as_str().to_uppercase();
    let headers = [first.as_str(), "RATE", "FAILED", "REFUSED", "P50", "P99", "FAILURES"];
    let body = match response.series.is_empty() {
        true => "no traffic from callers with an agent".to_owned(),
        false => table(&headers, rows),
    };
    let mut parts = vec![format!("{service} by {}, {}", by.as_str(), span(window)), body];
    if window.known_since > window.from {
        parts.push(format!("the servers only have complete data since {}", window.known_since));
    }
    parts.extend(series_notes(response));
    parts.join("\n\n")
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
    fn stat_by_subset_compares_subsets_and_names_older_agents() {
        let series = |name: &str, calls: u64, failed: u64| mesh_core::api::Series {
            name: name.to_owned(),
            total: mesh_core::api::TrafficStats { calls, failed, ..Default::default() },
            latency: Default::default(),
            points: Vec::new(),
        };
        let response = SeriesResponse {
            window: edges_answer().window,
            series: vec![series("", 15_000, 0), series("v2", 300, 30)],
            older_agents: vec!["web-3".parse().unwrap()],
            ..SeriesResponse::default()
        };
        let text = render_by(&"orders".parse().unwrap(), GroupBy::Subset, &response);
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let want = [
            "orders by subset, the last 5m",
            "",
            "SUBSET RATE FAILED REFUSED P50 P99 FAILURES",
            "(no subset) 50.0/s - - - -",
            "v2 1.0/s 10 % - - -",
            "",
            "requests from hosts with older agents are not counted: web-3",
        ];
        assert_eq!(text.lines().map(words).collect::<Vec<_>>(), want);
    }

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
