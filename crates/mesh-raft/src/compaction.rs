//! Keeps the log short, in both entries and bytes. Entries are held in memory, and a single one can
//! be a policy of 1 MiB.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio_util::sync::CancellationToken;

use crate::checkpoint::{self, CHECKPOINTS_KEPT};
use crate::cluster::Cluster;
use crate::options::Options;
use crate::wal::{Wal, WalState};

/// How often the size of the log is checked.
const COMPACT_EVERY: Duration = Duration::from_secs(1);

/// The size of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LogSizes {
    /// The total size of all entries in bytes.
    live_bytes: usize,
    /// The size of the entries after the newest checkpoint.
    since_checkpoint: usize,
    /// The last entry that was purged.
    purged: Option<u64>,
    /// The indices of the checkpoints on disk, newest first.
    checkpoints: Vec<u64>,
}

/// The actions that shorten the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CompactionPlan {
    /// Write a checkpoint.
    checkpoint: bool,
    /// Purge the entries up to and including this one.
    purge: Option<u64>,
}

/// Plans a checkpoint every `bytes`; openraft itself triggers one every `every` entries. The log is
/// never purged past the older of the two checkpoints, so that it stays usable if the newer one is
/// corrupt. The log holds at most about three times `bytes`. Within that limit it keeps twice
/// `every` entries before the newer checkpoint, so that a member that was briefly down can catch up
/// from the log.
fn plan_compaction(sizes: &LogSizes, (every, bytes): (u64, usize)) -> CompactionPlan {
    let older = sizes.checkpoints.get(CHECKPOINTS_KEPT - 1).copied();
    let spare = sizes.checkpoints.first().and_then(|at| at.checked_sub(every.saturating_mul(2)));
    let upto = if sizes.live_bytes >= bytes.saturating_mul(2) { older } else { older.min(spare) };
    CompactionPlan {
        checkpoint: sizes.since_checkpoint >= bytes,
        purge: upto.filter(|upto| Some(*upto) > sizes.purged),
    }
}

/// Monitors the size of the log until `stop`. `root` is the checkpoint directory.
pub(crate) async fn run(
    cluster: Arc<Cluster>, wal: Wal, root: PathBuf, options: Options, stop: CancellationToken,
) {
    let bounds = (options.checkpoint_every, options.checkpoint_bytes);
    let mut checkpointed = cluster.published.checkpointed();
    let work = async {
        let mut ticker = tokio::time::interval(COMPACT_EVERY);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            // Both branches are cancel safe.
            let is_new = tokio::select! {
                biased;
                Ok(()) = checkpointed.changed() => true,
                _ = ticker.tick() => false,
            };
            if let Err(error) = compact_once(&cluster, &wal, &root, bounds, is_new).await {
                // A failure of the log or of Raft is reported where it makes the server exit.
                tracing::warn!(%error, "cannot check the size of the log");
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

/// Runs one check. `is_new` is set if a checkpoint was just written.
async fn compact_once(
    cluster: &Cluster, wal: &Wal, root: &Path, (every, bytes): (u64, usize), is_new: bool,
) -> io::Result<()> {
    let WalState { live_bytes: live, purged, .. } = wal.state()?;
    cluster.published.is_log_long.store(live >= bytes.saturating_mul(3), Ordering::Relaxed);
    if live < bytes && !is_new {
        return Ok(());
    }
    let newest = cluster.raft.metrics().borrow_watched().snapshot.map(|id| id.index);
    let (wal, root) = (wal.clone(), root.to_owned());
    let measure = move || -> io::Result<LogSizes> {
        let since_checkpoint = wal.bytes_after(newest)?;
        let checkpoints = checkpoint::indices(&root).map_err(io::Error::other)?;
        let purged = purged.map(|mark| mark.index);
        Ok(LogSizes { live_bytes: live, since_checkpoint, purged, checkpoints })
    };
    let sizes = tokio::task::spawn_blocking(measure).await.map_err(io::Error::other)??;
    let CompactionPlan { checkpoint, purge } = plan_compaction(&sizes, (every, bytes));
    // openraft may not know about a new checkpoint yet.
    if checkpoint && !is_new {
        // This does not restart a checkpoint that is already being written.
        cluster.raft.trigger().snapshot().await.map_err(io::Error::other)?;
    }
    if let Some(upto) = purge {
        tracing::debug!(live, upto, "purging the log");
        cluster.raft.trigger().purge_log(upto).await.map_err(io::Error::other)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_log_is_checkpointed_and_purged_to_older_checkpoint() {
        let none = CompactionPlan::default();
        let write = CompactionPlan { checkpoint: true, purge: None };
        let cut = |upto| CompactionPlan { checkpoint: false, purge: Some(upto) };
        type Case<'a> = (&'a str, usize, usize, Option<u64>, &'a [u64], CompactionPlan);
        let cases: &[Case<'_>] = &[
            ("short", 99, 99, None, &[], none),
            ("long, no checkpoint yet", 100, 100, None, &[], write),
            ("long since the only one", 150, 100, None, &[7], write),
            ("one checkpoint is not cut at", 500, 10, None, &[7], none),
            ("two, but not long", 199, 50, None, &[9, 7], none),
            ("two, long", 200, 50, None, &[9, 7], cut(7)),
            ("cut there before", 200, 50, Some(7), &[9, 7], none),
            ("cut past it before", 200, 50, Some(8), &[9, 7], none),
            ("many entries", 50, 0, None, &[45, 35], cut(25)),
            ("many, and cut there before", 50, 0, Some(25), &[45, 35], none),
            ("the newer came late", 50, 0, None, &[92, 59], cut(59)),
            ("many, and one checkpoint", 50, 0, None, &[92], none),
            (
                "both",
                250,
                100,
                Some(3),
                &[9, 7],
                CompactionPlan { checkpoint: true, purge: Some(7) },
            ),
        ];
        for (name, live, since_checkpoint, purged, checkpoints, expected) in cases {
            let sizes = LogSizes {
                live_bytes: *live,
                since_checkpoint: *since_checkpoint,
                purged: *purged,
                checkpoints: checkpoints.to_vec(),
            };
            assert_eq!(plan_compaction(&sizes, (10, 100)), *expected, "{name}");
        }
    }
}
