//! Merges the slowest requests of each host into the slowest of the mesh.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mesh_core::api::SlowResponse;
use mesh_core::limits::SLOW_CALLS_MAX;
use mesh_core::name::NodeName;
use mesh_core::query::{AgentQuery, SlowCall, SlowFilter, slowest};
use tokio::time::timeout;

use super::{QueryRouter, fetch_document};

/// The maximum size of one host's slow requests. 50 of them with all their strings are smaller.
const SLOW_BYTES_MAX: usize = 256 << 10;
/// The number of hosts queried concurrently, and the timeout for all of them together.
const HOSTS_AT_ONCE: usize = 64;
const ALL_MAX: Duration = Duration::from_secs(7);

/// Queries the agents of `nodes` and keeps the requests that `is_visible` permits. Agents that do not
/// respond in time are listed as missing.
pub(crate) async fn slow(
    router: &Arc<QueryRouter>, nodes: Vec<NodeName>, filter: SlowFilter,
    is_visible: impl Fn(&SlowCall) -> bool,
) -> SlowResponse {
    let queried = nodes.len() as u64;
    let mut missing: BTreeSet<NodeName> = nodes.iter().cloned().collect();
    let mut calls = Vec::new();
    let query_node = |node: NodeName| {
        let query = AgentQuery::Slow(filter.clone());
        async move {
            let response = fetch_document(router, &node, query).await.ok();
            let response = response.filter(|bytes| bytes.len() <= SLOW_BYTES_MAX);
            (node, response.and_then(|bytes| serde_json::from_slice::<Vec<SlowCall>>(&bytes).ok()))
        }
    };
    let mut responses =
        stream::iter(nodes.into_iter().map(query_node)).buffer_unordered(HOSTS_AT_ONCE);
    let gathering = async {
        while let Some((node, response)) = responses.next().await {
            let Some(found) = response else { continue };
            missing.remove(&node);
            calls.extend(found.into_iter().take(SLOW_CALLS_MAX).filter(&is_visible));
            calls = slowest(std::mem::take(&mut calls), SLOW_CALLS_MAX);
        }
    };
    // On timeout, return what has arrived so far.
    let _ = timeout(ALL_MAX, gathering).await;
    SlowResponse { calls, asked: queried, missing: missing.into_iter().collect() }
}
