//! The slowest calls of the mesh: those of each host, put together.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use mesh_core::api::SlowAnswer;
use mesh_core::limits::SLOW_CALLS_MAX;
use mesh_core::name::NodeName;
use mesh_core::query::{Question, SlowCall, SlowFilter, slowest};
use tokio::time::timeout;

use super::{QueryRouter, document};

/// Bytes of one host's slow calls: 50 of them, with all their texts, are less.
const SLOW_BYTES_MAX: usize = 256 << 10;
/// Hosts that are asked the same at once, and how long all of them together.
const HOSTS_AT_ONCE: usize = 64;
const ALL_MAX: Duration = Duration::from_secs(7);

/// What the agents of `nodes` say, as far as `shows` lets it be seen. Who does not answer in time is
/// missing.
pub(crate) async fn slow(
    router: &Arc<QueryRouter>, nodes: Vec<NodeName>, filter: SlowFilter,
    shows: impl Fn(&SlowCall) -> bool,
) -> SlowAnswer {
    let asked = nodes.len() as u64;
    let mut missing: BTreeSet<NodeName> = nodes.iter().cloned().collect();
    let mut calls = Vec::new();
    let each = |node: NodeName| {
        let question = Question::Slow(filter.clone());
        async move {
            let answer = document(router, &node, question).await.ok();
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
    // what came until then is told
    let _ = timeout(ALL_MAX, gathering).await;
    SlowAnswer { calls, asked, missing: missing.into_iter().collect() }
}
