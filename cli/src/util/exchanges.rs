//! Shows what callers have observed of whole exchanges, beside the flows of `mesh traffic`.

use std::time::Duration;

use mesh_core::api::{EdgeExchanges, ExchangesResponse};
use mesh_core::api_routes::route;
use mesh_core::name::ServiceName;
use mesh_net::client::{Client, ClientError};
use serde::Serialize;

use super::numbers::{bytes, format_micros, percent, rate};
use crate::output::{sanitize, table};

/// A response of a released route, and the exchanges of the same period.
#[derive(Serialize)]
pub(crate) struct WithExchanges<T> {
    #[serde(flatten)]
    pub(crate) response: T,
    /// `None` if the server is too old to have them.
    pub(crate) exchanges: Option<ExchangesResponse>,
}

impl<T> WithExchanges<T> {
    /// Fetches the exchanges from and to `service` within `since`.
    pub(crate) async fn fetch(
        response: T, client: &Client, since: Duration, service: Option<&ServiceName>,
    ) -> Result<Self, ClientError> {
        let since = ("since", format!("{}s", since.as_secs().max(1)));
        let query = [since].into_iter().chain(service.map(|name| ("service", name.to_string())));
        let exchanges = match client.route::<route::Exchanges>().query(query).send(&()).await {
            Err(error) if error.has_code("no_route") => None,
            result => Some(result?.value),
        };
        Ok(Self { response, exchanges })
    }

    /// Returns the edges that speak TCP, or the others, the busiest first.
    pub(crate) fn edges(&self, is_tcp: bool) -> Vec<&EdgeExchanges> {
        let all = self.exchanges.iter().flat_map(|response| &response.edges);
        let mut edges = Vec::from_iter(all.filter(|edge| edge.is_tcp == is_tcp));
        edges.sort_by_key(|edge| std::cmp::Reverse(edge.count));
        edges
    }

    /// Formats a table of the requests and one of the TCP connections, each after an empty line.
    pub(crate) fn tables(&self) -> String {
        let row = |edge: &&EdgeExchanges| {
            let ends =
                [sanitize(&edge.src), edge.dst.to_string(), rate(edge.count, self.duration_ms())];
            let shares = [percent(edge.failed, edge.count), percent(edge.abandoned, edge.count)];
            [&ends[..], &shares, &waits(edge)].concat()
        };
        let headers = ["FROM", "TO", "ATTEMPTS", "FAILED", "GIVEN UP", "P50", "P99", "WAITING"];
        let title = "as callers see them, to the last byte of the response";
        section(title, &headers, self.edges(false).iter().map(row).collect()) + &self.tcp_table()
    }

    /// Formats the second of `tables`.
    pub(crate) fn tcp_table(&self) -> String {
        let ms = self.duration_ms();
        let row = |edge: &&EdgeExchanges| {
            let ends = [sanitize(&edge.src), edge.dst.to_string(), edge.open.to_string()];
            let early = percent(edge.closed_early.min(edge.connections), edge.connections);
            let counts = [rate(edge.connections, ms), early, rate(edge.succeeded, ms)];
            [&ends[..], &counts, &waits(edge), &[bytes(edge.sent, ms), bytes(edge.received, ms)]]
                .concat()
        };
        let headers = [
            "FROM",
            "TO",
            "OPEN",
            "NEW",
            "CLOSED EARLY",
            "TURNS",
            "P50",
            "P99",
            "WAITING",
            "SENT",
            "RECEIVED",
        ];
        let title = "inside TCP connections, with the wait for each reply";
        section(title, &headers, self.edges(true).iter().map(row).collect())
    }

    fn duration_ms(&self) -> u64 {
        self.exchanges.as_ref().map_or(0, |response| response.duration_ms)
    }
}

fn waits(edge: &EdgeExchanges) -> [String; 3] {
    let time = |us: Option<u64>| us.map_or_else(|| "-".to_owned(), format_micros);
    [time(edge.p50_us), time(edge.p99_us), edge.waiting.to_string()]
}

fn section(title: &str, headers: &[&str], rows: Vec<Vec<String>>) -> String {
    if rows.is_empty() { String::new() } else { format!("\n\n{title}\n{}", table(headers, rows)) }
}
