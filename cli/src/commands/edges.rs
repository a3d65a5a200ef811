//! `mesh traffic edges`.

use std::time::Duration;

use clap::Args;
use mesh_core::api::{Edge, EdgesResponse, Window};
use mesh_core::flow::Traffic;
use mesh_core::name::ServiceName;

use super::hints::warn_if_unknown;
use crate::context::Context;
use crate::error::CliError;
use crate::output::table;
use crate::util::exchanges::WithExchanges;
use crate::util::numbers::{percent, percentile, rate, wires};
use crate::util::parse::parse_since_6h;
use crate::util::traffic::{notes, span};

/// The arguments of `mesh traffic edges`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  mesh traffic edges
  mesh traffic edges orders --since 1h")]
pub struct EdgesArgs {
    /// Only traffic to or from this service
    pub service: Option<ServiceName>,
    /// Time window, at most 6h
    #[arg(long, env = "MESH_EDGES_SINCE", default_value = "1m", value_parser = parse_since_6h)]
    pub since: Duration,
}

pub(crate) async fn run(context: &Context, args: EdgesArgs) -> Result<(), CliError> {
    let client = context.client()?;
    let response = client.edges(args.since, args.service.as_ref(), false).await?.value;
    warn_if_unknown(&client, args.service.as_ref()).await;
    let both = WithExchanges::fetch(response, &client, args.since, args.service.as_ref()).await?;
    context.output.show(&both, || render(&both.response) + &both.tables())
}

/// Formats the service graph's edges, busiest first.
fn render(response: &EdgesResponse) -> String {
    let window = &response.window;
    if response.edges.iter().all(|edge| edge.traffic.is_none()) {
        return format!("no traffic in {}{}", span(window), notes(window));
    }
    format!("{}{}", table_of(response.edges.iter(), window), notes(window))
}

pub(super) fn table_of<'a>(edges: impl Iterator<Item = &'a Edge>, window: &Window) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::samples::edges_answer;

    #[test]
    fn edges_show_rate_errors_and_latency() {
        let want = "\
FROM    TO        RATE    FAILED  REFUSED  P50     P99     MTLS
web     orders    50.0/s  0.1 %   -        1.3 ms  1.5 ms  yes
batch   orders    1.0/s   -       100 %    -       -       -
orders  payments  0.10/s  10 %    -        1.3 ms  1.5 ms  yes";
        assert_eq!(render(&edges_answer()), want);
        let none = EdgesResponse { edges: vec![], ..edges_answer() };
        assert_eq!(render(&none), "no traffic in the last 5m");
    }
}
