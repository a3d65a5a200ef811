//! Flows: aggregated counts of this host's traffic, reported to the servers.
//!
//! Each proxy worker has its own `table`. Every few seconds the tables are merged into a report,
//! together with the connections that bypassed the agent. The `outbox` holds each report, also on
//! disk, until the servers have stored it durably. State kind: *ephemeral*, but counts up to the
//! last report survive a restart.

mod outbox;
pub(crate) mod plaintext;

use std::sync::Arc;
use std::time::Duration;

use mesh_core::flow::{FlowKey, Flows, Sums, fold};
use mesh_core::limits::FLOWS_PER_REPORT_MAX;
pub(crate) use outbox::Outbox;
pub(crate) use plaintext::{PlaintextFlows, refusal};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::Clock;

/// How often flow counts are merged into a report. At most this much is lost if the process is
/// killed.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Reports the flows from `collect` periodically until `shutdown`, and once more afterwards, when
/// the proxy has stopped.
pub(crate) async fn run(
    collect: impl Fn() -> Vec<Flows> + Send, outbox: Arc<Outbox>, clock: Clock,
    shutdown: CancellationToken,
) {
    let mut ticks = interval(REPORT_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let stopping = shutdown.run_until_cancelled(ticks.tick()).await.is_none();
        let (flows, now, outbox) = (sum(collect()), clock(), Arc::clone(&outbox));
        let stored = tokio::task::spawn_blocking(move || {
            outbox.add(flows, now);
            if stopping {
                outbox.end();
            }
        });
        if let Err(error) = stored.await {
            tracing::error!(%error, "recent flow counts were lost");
        }
        if stopping {
            return;
        }
    }
}

/// Merges all workers' counts and reduces them to fit one report.
fn sum(parts: Vec<Flows>) -> Vec<(FlowKey, Sums)> {
    let mut all = Flows::new();
    for (key, sums) in parts.into_iter().flatten() {
        all.entry(key).or_default().add(&sums);
    }
    fold(&mut all, FLOWS_PER_REPORT_MAX);
    all.into_iter().map(|(key, sums)| (Arc::unwrap_or_clone(key), sums)).collect()
}
