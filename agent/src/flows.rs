//! Flows: what this host's calls have in common, counted and reported to servers.
//!
//! Each worker of the proxy has a [`table`] of its own. Every few seconds all are summed up to a
//! report, with what came around the agent ([`plain`]), which the [`outbox`] keeps, also on disk, until servers have it for good. State kind:
//! *ephemeral*, but what was counted up to the last report survives the process.

mod outbox;
mod plaintext;

use std::sync::Arc;
use std::time::Duration;

use mesh_core::flow::{FlowKey, Flows, Sums, fold};
use mesh_core::limits::FLOWS_PER_REPORT_MAX;
pub(crate) use outbox::Outbox;
pub(crate) use plaintext::PlainCalls;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::Clock;

/// How often what was called is summed up: what is lost at most when the process is killed.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Sums up what `collect` gives until `shutdown`, and once more after that: by then the proxy has
/// stopped.
pub(crate) async fn run(
    collect: impl Fn() -> Vec<Flows> + Send, outbox: Arc<Outbox>, clock: Clock,
    shutdown: CancellationToken,
) {
    let mut ticks = interval(REPORT_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let ends = shutdown.run_until_cancelled(ticks.tick()).await.is_none();
        let (flows, now, outbox) = (sum(collect()), clock(), Arc::clone(&outbox));
        let kept = tokio::task::spawn_blocking(move || {
            outbox.add(flows, now);
            if ends {
                outbox.end();
            }
        });
        if let Err(error) = kept.await {
            tracing::error!(%error, "what was called lately is lost");
        }
        if ends {
            return;
        }
    }
}

/// What all workers counted, as one report may have it.
fn sum(parts: Vec<Flows>) -> Vec<(FlowKey, Sums)> {
    let mut all = Flows::new();
    for (key, sums) in parts.into_iter().flatten() {
        all.entry(key).or_default().add(&sums);
    }
    fold(&mut all, FLOWS_PER_REPORT_MAX);
    all.into_iter().map(|(key, sums)| (Arc::unwrap_or_clone(key), sums)).collect()
}
