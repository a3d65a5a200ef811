//! A simulated disk. On power loss, unsynced data may be lost, torn or persisted in any order.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::sleep;

use super::disk::Disk as Log;
use super::vfs::{Vfs, VfsFile};
use super::writer::Shared;
use crate::tests::simulation::Host;

/// The sector size. Sector writes are atomic.
const SECTOR: usize = 512;

/// A SplitMix64 generator, so that a seed determines the whole run.
#[derive(Clone, Debug)]
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// Returns a number in `0..below`.
    pub(crate) fn draw(&mut self, below: u64) -> u64 {
        self.next() % below
    }
}

/// The kind of operation that an injected fault applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultTarget {
    Write,
    Sync,
    SyncDir,
    Rename,
    Remove,
}

/// A handle to the simulated disk. Clones share the disk.
#[derive(Clone, Default)]
pub(crate) struct SimDisk(Arc<Mutex<DiskState>>);

#[derive(Default)]
struct DiskState {
    files: BTreeMap<u64, Inode>,
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    pending: Vec<NameOp>,
    locks: BTreeSet<PathBuf>,
    next_inode: u64,
    /// Incremented by each power loss or process restart, which invalidates older handles.
    generation: u64,
    /// The number of mutating operations so far.
    calls: u64,
    /// The operation count at which the power fails.
    power_loss_at: Option<u64>,
    fault: Option<(FaultTarget, i32)>,
    syncs: u64,
    ignores_syncs: bool,
}

#[derive(Clone, Debug)]
enum NameOp {
    Link(PathBuf, u64),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf, u64),
}

#[derive(Default)]
struct Inode {
    durable: Vec<u8>,
    current: Vec<u8>,
    /// Sectors written since the last sync.
    dirty: BTreeSet<usize>,
    /// Sectors dropped by a failed sync. They are in the cache but possibly not on disk, and no
    /// later sync will write them.
    lost: BTreeSet<usize>,
}

/// One process's view of the disk. A power loss invalidates it, so that an old writer cannot change
/// what the next process reads.
pub(crate) struct Mount {
    sim: SimDisk,
    generation: u64,
    pacing: Option<WriterPacing>,
}

/// Runs a log's writer as a task instead of a thread, so that it follows the runtime's clock.
#[derive(Clone)]
#[allow(unreachable_pub, reason = "the trait that names it is public")]
pub struct WriterPacing {
    pub(crate) host: Host,
    /// Returns the delay before the next batch is written and the duration of its sync.
    pub(crate) delays: Arc<dyn Fn() -> (Duration, Duration) + Send + Sync>,
}

impl WriterPacing {
    pub(super) fn start(self, shared: Arc<Shared>, mut disk: Log) {
        let Self { host, delays } = self;
        host.spawn(async move {
            let mut queued = shared.queued.subscribe();
            while queued.wait_for(|queued| *queued > 0).await.is_ok() {
                let batch = shared.take_now();
                let (before, after) = delays();
                sleep(before).await;
                let written = disk.commit(batch.iter().map(|op| &op.record));
                sleep(after).await;
                if !shared.complete_batch(&mut disk, batch, written) {
                    break;
                }
                shared.rest();
            }
        });
    }
}

struct SimFile {
    sim: SimDisk,
    inode: u64,
    generation: u64,
}

struct LockGuard(SimDisk, PathBuf, u64);

impl SimDisk {
    /// Schedules a power loss at the `calls`-th mutating operation from now.
    pub(super) fn cut_power_after(&self, calls: u64) {
        let mut disk = self.disk();
        disk.power_loss_at = Some(disk.calls + calls);
    }

    /// Makes the next operation of this kind fail once with the given OS error.
    pub(crate) fn fail_next(&self, target: FaultTarget, errno: i32) {
        self.disk().fault = Some((target, errno));
    }

    /// Makes the disk acknowledge syncs without carrying them out, except for a file's first.
    pub(crate) fn ignore_syncs(&self) {
        self.disk().ignores_syncs = true;
    }

    /// Returns the number of file syncs attempted so far.
    pub(super) fn syncs(&self) -> u64 {
        self.disk().syncs
    }

    /// Simulates a power loss and reboot. `rng` decides which unsynced data survives.
    pub(crate) fn power_cycle(&self, rng: &mut Rng) {
        let mut disk = self.disk();
        let keep_percent = [0, 100, 50, 90, 10][rng.draw(5) as usize];
        let pending = std::mem::take(&mut disk.pending);
        let ordered = rng.draw(2) == 0;
        for op in pending {
            let kept = rng.draw(2) == 0;
            if kept {
                apply_name(&mut disk.durable_names, &op);
            } else if ordered {
                break;
            }
        }
        disk.files.values_mut().for_each(|inode| inode.power_cycle(keep_percent, rng));
        disk.names = disk.durable_names.clone();
        disk.locks.clear();
        disk.generation += 1;
        disk.power_loss_at = None;
        disk.fault = None;
    }

    /// Simulates a process restart without a reboot: locks are released and the page cache is kept.
    pub(crate) fn process_restart(&self) {
        let mut disk = self.disk();
        disk.locks.clear();
        disk.generation += 1;
        disk.fault = None;
    }

    /// Modifies a file directly, bypassing the log.
    pub(super) fn edit(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let mut disk = self.disk();
        let inode = disk.names[path];
        let inode = disk.files.get_mut(&inode).unwrap();
        change(&mut inode.current);
        inode.durable = inode.current.clone();
    }

    /// The segment files, in order.
    pub(super) fn segments(&self) -> Vec<PathBuf> {
        let disk = self.disk();
        let wal = |path: &&PathBuf| path.extension().is_some_and(|ext| ext == "wal");
        disk.names.keys().filter(wal).cloned().collect()
    }

    fn disk(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap()
    }

    /// Returns the view of the disk for a newly started process.
    pub(crate) fn mount(&self) -> Mount {
        Mount { sim: self.clone(), generation: self.disk().generation, pacing: None }
    }

    /// Like `mount`, but runs the log's writer with the given pacing.
    pub(crate) fn mount_at(&self, pacing: WriterPacing) -> Mount {
        Mount { pacing: Some(pacing), ..self.mount() }
    }
}

impl Mount {
    fn disk(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let disk = self.sim.disk();
        if self.generation == disk.generation { Ok(disk) } else { Err(stale_handle_error()) }
    }
}

fn stale_handle_error() -> io::Error {
    io::Error::other("stale handle: the machine or process has restarted")
}

impl DiskState {
    /// Counts a mutating operation. Fails if the power is off or an injected fault matches.
    fn begin_operation(&mut self, target: FaultTarget) -> io::Result<()> {
        self.calls += 1;
        if self.power_loss_at.is_some_and(|at| self.calls >= at) {
            return Err(io::Error::other("power is off"));
        }
        match self.fault.take_if(|(kind, _)| *kind == target) {
            Some((_, errno)) => Err(io::Error::from_raw_os_error(errno)),
            None => Ok(()),
        }
    }

    fn inode(&self, path: &Path) -> io::Result<u64> {
        self.names.get(path).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn rename(&mut self, op: NameOp) {
        apply_name(&mut self.names, &op);
        self.pending.push(op);
    }
}

fn apply_name(names: &mut BTreeMap<PathBuf, u64>, op: &NameOp) {
    match op {
        NameOp::Link(path, inode) => drop(names.insert(path.clone(), *inode)),
        NameOp::Unlink(path) => drop(names.remove(path)),
        NameOp::Rename(from, to, inode) => {
            names.remove(from);
            names.insert(to.clone(), *inode);
        }
    }
}

impl Inode {
    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if self.current.len() < end {
            self.current.resize(end, 0);
        }
        self.current[offset..end].copy_from_slice(bytes);
        for sector in offset / SECTOR..end.div_ceil(SECTOR) {
            self.dirty.insert(sector);
            self.lost.remove(&sector);
        }
    }

    fn sync(&mut self) {
        self.durable.resize(self.current.len(), 0);
        for sector in std::mem::take(&mut self.dirty) {
            let range = self.range(sector, self.current.len());
            self.durable[range.clone()].copy_from_slice(&self.current[range]);
        }
    }

    fn power_cycle(&mut self, keep_percent: u64, rng: &mut Rng) {
        let (old, new) = (self.durable.len(), self.current.len());
        let grown = new.saturating_sub(old) as u64;
        let len = match rng.draw(3) {
            0 => old,
            1 => new,
            _ => old + rng.draw(grown + 1) as usize,
        };
        self.durable.resize(len.max(old.min(new)), 0);
        let unsynced: Vec<usize> = self.dirty.iter().chain(&self.lost).copied().collect();
        for sector in unsynced {
            let range = self.range(sector, self.durable.len().min(new));
            if rng.draw(100) < keep_percent {
                self.durable[range.clone()].copy_from_slice(&self.current[range]);
            } else if rng.draw(4) == 0 {
                // A block that was allocated but never written still contains stale data.
                let fresh = range.start.max(old).min(range.end)..range.end;
                self.durable[fresh].fill_with(|| rng.next() as u8);
            }
        }
        self.current = self.durable.clone();
        self.dirty.clear();
        self.lost.clear();
    }

    fn range(&self, sector: usize, len: usize) -> std::ops::Range<usize> {
        (sector * SECTOR).min(len)..((sector + 1) * SECTOR).min(len)
    }
}

impl Vfs for Mount {
    fn pace(&self) -> Option<WriterPacing> {
        self.pacing.clone()
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let mut disk = self.disk()?;
        if !disk.locks.insert(path.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(LockGuard(self.sim.clone(), path.to_owned(), disk.generation)))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let disk = self.disk()?;
        let here = disk.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(here.map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect())
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let disk = self.disk()?;
        Ok(disk.files[&disk.inode(path)?].current.clone())
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        let mut disk = self.disk()?;
        disk.begin_operation(FaultTarget::Write)?;
        disk.next_inode += 1;
        let inode = disk.next_inode;
        disk.files.insert(inode, Inode::default());
        disk.rename(NameOp::Link(path.to_owned(), inode));
        Ok(Box::new(SimFile { sim: self.sim.clone(), inode, generation: self.generation }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.disk()?;
        disk.begin_operation(FaultTarget::Rename)?;
        let inode = disk.inode(from)?;
        disk.rename(NameOp::Rename(from.to_owned(), to.to_owned(), inode));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.disk()?;
        disk.begin_operation(FaultTarget::Remove)?;
        disk.inode(path)?;
        disk.rename(NameOp::Unlink(path.to_owned()));
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        let mut disk = self.disk()?;
        disk.begin_operation(FaultTarget::SyncDir)?;
        disk.pending.clear();
        disk.durable_names = disk.names.clone();
        Ok(())
    }
}

impl VfsFile for SimFile {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut disk = self.sim.disk();
        if self.generation != disk.generation {
            return Err(stale_handle_error());
        }
        let outcome = disk.begin_operation(FaultTarget::Write);
        // A write that fails may have written a part.
        let part = if outcome.is_ok() { bytes.len() } else { bytes.len() / 2 };
        let inode = disk.files.get_mut(&self.inode).unwrap();
        inode.write(offset as usize, &bytes[..part]);
        outcome
    }

    fn sync(&mut self) -> io::Result<()> {
        let mut disk = self.sim.disk();
        disk.syncs += 1;
        if self.generation != disk.generation {
            return Err(stale_handle_error());
        }
        let outcome = disk.begin_operation(FaultTarget::Sync);
        let is_ignored = disk.ignores_syncs;
        let inode = disk.files.get_mut(&self.inode).unwrap();
        match &outcome {
            Ok(()) if is_ignored && !inode.durable.is_empty() => inode.dirty.clear(),
            Ok(()) => inode.sync(),
            Err(error) if error.raw_os_error().is_some() => {
                let dropped = std::mem::take(&mut inode.dirty);
                inode.lost.extend(dropped);
            }
            Err(_) => {}
        }
        outcome
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        let mut disk = self.0.disk();
        if disk.generation == self.2 {
            disk.locks.remove(&self.1);
        }
    }
}
