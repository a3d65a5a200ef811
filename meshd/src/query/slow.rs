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

/// Queries the agents of `nodes` and keeps the requests that `shows` permits. Agents that do not
/// respond in time are listed as missing.
pub(crate) async fn slow(
    router: &Arc<QueryRouter>, nodes: Vec<NodeName>, filter: SlowFilter,
    shows: impl Fn(&SlowCall) -> bool,
) -> SlowResponse {
    let asked = nodes.len() as u64;
    let mut missing: BTreeSet<NodeName> = nodes.iter().cloned().collect();
    let mut calls = Vec::new();
    let each = |node: NodeName| {
        let question = AgentQuery::Slow(filter.clone());
        async move {
            let answer = fetch_document(router, &node, question).await.ok();
            let answer = answer.filter(|bytes| bytes.len() <= SLOW_BYTES_MAX);
            (node, answer.and_then(|bytes| serde_json::from_slice::<Vec<SlowCall>>(&bytes).ok()))
        }
    };
    let mut answers = stream::iter(nodes.into_iter().map(each)).buffer_unordered(HOSTS_AT_ONCE);
    let gathering = async {
        while let Some((node, answer)) = answers.next().await {
            let Some(found) = answer else { continue };
            missing.remove(&node);
            calls.extend(found.into_iter().take(SLOW_CALLS_MAX).filter(&shows));
            calls = slowest(std::mem::take(&mut calls), SLOW_CALLS_MAX);
        }
    };
    // On timeout, return what has arrived so far.
    let _ = timeout(ALL_MAX, gathering).await;
    SlowResponse { calls, asked, missing: missing.into_iter().collect() }
}
