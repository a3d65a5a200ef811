//! Keeps the log short, in entries and in bytes: its entries are in memory, and a policy of 1 MiB is an
//! entry like any other.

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

/// How often the log's bytes are looked at.
const COMPACT_EVERY: Duration = Duration::from_secs(1);

/// How long the log is.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Sizes {
    /// Bytes of all entries.
    live: usize,
    /// Bytes of the entries after the newest checkpoint.
    since_checkpoint: usize,
    /// The last entry that the log dropped.
    purged: Option<u64>,
    /// Indices of the checkpoints on disk, newest first.
    checkpoints: Vec<u64>,
}

/// What makes it shorter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Steps {
    /// Write a checkpoint.
    checkpoint: bool,
    /// Drop the entries up to and with this one.
    purge: Option<u64>,
}

/// A checkpoint every `bytes`; openraft has one written `every` so many entries. The log is never cut past
/// the older of two, which is so still of use when the newer turns out corrupt. It holds about three
/// times `bytes` at most, and else twice `every` entries before the newer, so that a member that was away
/// briefly catches up by it.
fn steps(sizes: &Sizes, (every, bytes): (u64, usize)) -> Steps {
    let older = sizes.checkpoints.get(CHECKPOINTS_KEPT - 1).copied();
    let spare = sizes.checkpoints.first().and_then(|at| at.checked_sub(every.saturating_mul(2)));
    let upto = if sizes.live >= bytes.saturating_mul(2) { older } else { older.min(spare) };
    Steps {
        checkpoint: sizes.since_checkpoint >= bytes,
        purge: upto.filter(|upto| Some(*upto) > sizes.purged),
    }
}

/// Looks at the log's size until `stop`; `root` is where checkpoints are.
pub(crate) async fn run(
    cluster: Arc<Cluster>, wal: Wal, root: PathBuf, options: Options, stop: CancellationToken,
) {
    let bounds = (options.checkpoint_every, options.checkpoint_bytes);
    let mut checkpointed = cluster.published.checkpointed();
    let work = async {
        let mut look = tokio::time::interval(COMPACT_EVERY);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            // Both are cancel safe.
            let is_new = tokio::select! {
                biased;
                Ok(()) = checkpointed.changed() => true,
                _ = look.tick() => false,
            };
            if let Err(error) = turn(&cluster, &wal, &root, bounds, is_new).await {
                // a log or a Raft that failed is told of where the server ends for it
                tracing::warn!(%error, "the log's size could not be looked at");
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

/// One look; `is_new` if a checkpoint was just written.
async fn turn(
    cluster: &Cluster, wal: &Wal, root: &Path, (every, bytes): (u64, usize), is_new: bool,
) -> io::Result<()> {
    let WalState { live_bytes: live, purged, .. } = wal.state()?;
    cluster.published.is_log_long.store(live >= bytes.saturating_mul(3), Ordering::Relaxed);
    if live < bytes && !is_new {
        return Ok(());
    }
    let newest = cluster.raft.metrics().borrow_watched().snapshot.map(|id| id.index);
    let (wal, root) = (wal.clone(), root.to_owned());
    let measure = move || -> io::Result<Sizes> {
        let since_checkpoint = wal.bytes_after(newest)?;
        let checkpoints = checkpoint::indices(&root).map_err(io::Error::other)?;
        let purged = purged.map(|mark| mark.index);
        Ok(Sizes { live, since_checkpoint, purged, checkpoints })
    };
    let sizes = tokio::task::spawn_blocking(measure).await.map_err(io::Error::other)??;
    let Steps { checkpoint, purge } = steps(&sizes, (every, bytes));
    // openraft may not have heard of a new one yet
    if checkpoint && !is_new {
        // one that is being written already is not begun anew
        cluster.raft.trigger().snapshot().await.map_err(io::Error::other)?;
    }
    if let Some(upto) = purge {
        tracing::debug!(live, upto, "the log is cut");
        cluster.raft.trigger().purge_log(upto).await.map_err(io::Error::other)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_gets_a_checkpoint_and_is_cut_at_the_older_one() {
        let none = Steps::default();
        let write = Steps { checkpoint: true, purge: None };
        let cut = |upto| Steps { checkpoint: false, purge: Some(upto) };
        type Case<'a> = (&'a str, usize, usize, Option<u64>, &'a [u64], Steps);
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
            ("both", 250, 100, Some(3), &[9, 7], Steps { checkpoint: true, purge: Some(7) }),
        ];
        for (name, live, since_checkpoint, purged, checkpoints, expected) in cases {
            let sizes = Sizes {
                live: *live,
                since_checkpoint: *since_checkpoint,
                purged: *purged,
                checkpoints: checkpoints.to_vec(),
            };
            assert_eq!(steps(&sizes, (10, 100)), *expected, "{name}");
        }
    }
}
