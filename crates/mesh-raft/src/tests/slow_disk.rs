//! Tests with slow disks.

use std::io;
use std::path::Path;

use super::*;
use crate::wal::{RealVfs, Vfs, VfsFile};

/// A real disk whose syncs take the given number of extra milliseconds.
pub(super) struct SlowVfs(pub(super) Arc<AtomicU64>);

struct SlowFile(Box<dyn VfsFile>, Arc<AtomicU64>);

impl Vfs for SlowVfs {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        RealVfs.create_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        RealVfs.lock(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealVfs.list(dir)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        RealVfs.read(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        Ok(Box::new(SlowFile(RealVfs.create(path)?, Arc::clone(&self.0))))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealVfs.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        RealVfs.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealVfs.sync_dir(dir)
    }
}

impl VfsFile for SlowFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_at(offset, bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        std::thread::sleep(Duration::from_millis(self.1.load(Ordering::Relaxed)));
        self.0.sync()
    }
}

/// Returns the median latency of 15 sequential writes through the leader.
async fn median(node: &Node, first: usize) -> Duration {
    let mut took = Vec::new();
    for number in first..first + 15 {
        let asked = Instant::now();
        node.propose(admin(), numbered(number)).await.unwrap();
        took.push(asked.elapsed());
    }
    took.sort();
    took[took.len() / 2]
}

/// One slow disk out of three, on a follower or the leader, does not delay writes, because the
/// other two form a majority. A disk that stalls for longer than an election timeout does not cause
/// an election.
#[tokio::test(flavor = "multi_thread")]
async fn one_slow_disk_does_not_delay_writes() {
    const SLOW: u64 = 300;
    let world = TestCluster::with_voters(3, Options::default()).await;
    let (leader, follower) = (world.leader().await, world.follower().await);
    let term = world.nodes[&leader].metrics().term;
    let slow = |id: u64, ms: u64| world.machines[&id].slow.store(ms, Ordering::Relaxed);
    let well = median(&world.nodes[&leader], 0).await;
    slow(follower, SLOW);
    let by_follower = median(&world.nodes[&leader], 100).await;
    slow(follower, 0);
    slow(leader, SLOW);
    let by_leader = median(&world.nodes[&leader], 200).await;
    println!(
        "measured: a write {well:?}, a follower slow {by_follower:?}, the leader {by_leader:?}"
    );
    let half = Duration::from_millis(SLOW / 2);
    assert!(by_follower < half && by_leader < half, "{by_follower:?}, {by_leader:?}");

    slow(leader, 3_000);
    let written = world.nodes[&leader].propose(admin(), numbered(300)).await;
    assert!(written.is_ok(), "{written:?}");
    tokio::time::sleep(Duration::from_secs(2)).await;
    slow(leader, 0);
    until("all servers have the write", || world.nodes.values().all(|node| holds(node, 300))).await;
    assert_eq!(world.nodes[&leader].metrics().term, term, "a slow disk caused an election");
    world.converge().await;
    world.end().await;
}
