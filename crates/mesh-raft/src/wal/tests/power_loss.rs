//! Simulates power loss at any operation, with any subset of unsynced data surviving. Recovery must
//! return everything that was acknowledged, plus at most a prefix of the batch in flight.

use std::path::Path;
use std::sync::Arc;

use super::{body, mark, small_segments};
use crate::wal::disk::Disk;
use crate::wal::image::Image;
use crate::wal::record::Record;
use crate::wal::sim::{FaultTarget, Rng, SimDisk};
use crate::wal::{Options, WalError};

const SEEDS: u64 = 1_000;
const EIO: i32 = 5;

struct PowerLossSim {
    seed: u64,
    rng: Rng,
    sim: SimDisk,
    options: Options,
    /// The state that the log has acknowledged as durable.
    acked: Image,
    /// The batch that has not been acknowledged.
    under_way: Vec<Record>,
    vote: u64,
}

impl PowerLossSim {
    fn new(seed: u64) -> Self {
        let mut rng = Rng(seed);
        let options = Options { segment_bytes: 600 + rng.draw(6_000), ..small_segments() };
        let (acked, under_way) = (Image::default(), Vec::new());
        Self { seed, rng, sim: SimDisk::default(), options, acked, under_way, vote: 0 }
    }

    fn open(&self) -> Result<(Disk, Image), WalError> {
        Disk::open(Arc::new(self.sim.mount()), Path::new("/w"), &self.options)
    }

    /// Recovers the log, with further power losses during recovery, and checks the result.
    fn recover(&mut self) -> Disk {
        for _ in 0..self.rng.draw(3) {
            self.sim.cut_power_after(1 + self.rng.draw(8));
            match self.open() {
                Ok((_, image)) => self.check(image),
                Err(WalError::Io { .. }) => {}
                Err(other) => panic!("seed {}: {other}", self.seed),
            }
            self.sim.power_cycle(&mut self.rng);
        }
        let (disk, image) = self.open().unwrap_or_else(|e| panic!("seed {}: {e}", self.seed));
        self.check(image);
        disk
    }

    /// Checks the recovered state and then treats it as acknowledged, because Raft will act on it.
    fn check(&mut self, found: Image) {
        let mut want = self.acked.clone();
        let mut step = self.under_way.iter();
        while want != found {
            let next = step.next();
            let next = next.unwrap_or_else(|| panic!("seed {}: read {found:#?}", self.seed));
            want.apply(next);
        }
        let indices: Vec<u64> = found.entries.keys().copied().collect();
        assert!(indices.windows(2).all(|pair| pair[0] + 1 == pair[1]), "seed {}", self.seed);
        self.acked = found;
        self.under_way.clear();
    }

    /// Writes up to `batches` batches, stopping at the first error.
    fn write(&mut self, disk: &mut Disk, batches: u64) {
        for _ in 0..batches {
            self.under_way = self.batch();
            if disk.commit(&self.under_way).is_err() {
                return;
            }
            self.under_way.iter().for_each(|record| self.acked.apply(record));
            self.under_way.clear();
            if disk.drop_purged().is_err() {
                return;
            }
        }
    }

    fn batch(&mut self) -> Vec<Record> {
        let mut image = self.acked.clone();
        let count = 1 + self.rng.draw(6);
        (0..count)
            .map(|_| {
                let record = self.record(&image);
                image.apply(&record);
                record
            })
            .collect()
    }

    fn record(&mut self, image: &Image) -> Record {
        let last = image.last_index().max(image.metadata.purged_index());
        let first = image.metadata.purged_index().map_or(1, |index| index + 1);
        let span = last.unwrap_or(0).saturating_sub(first) + 1;
        match self.rng.draw(12) {
            0 | 1 => {
                self.vote += 1;
                Record::Vote(body(format!("term {}", self.vote)))
            }
            2 => Record::Committed(Some(mark(first + self.rng.draw(span)))),
            3 => Record::TruncateAfter(Some(first + self.rng.draw(span))),
            4 => Record::Purge(mark(first + self.rng.draw(span + 2))),
            _ => {
                let size = [0, 10, 100, 700, 3_000][self.rng.draw(5) as usize];
                let fill = (self.rng.next() as u8).to_string().repeat(size);
                Record::Entry { index: last.map_or(1, |last| last + 1), body: body(fill) }
            }
        }
    }
}

#[test]
fn acknowledged_writes_survive_any_power_loss() {
    for seed in 0..SEEDS {
        let mut world = PowerLossSim::new(seed);
        for _ in 0..6 {
            let mut disk = world.recover();
            let calls = 1 + world.rng.draw(60);
            world.sim.cut_power_after(calls);
            world.write(&mut disk, 100);
            drop(disk);
            world.sim.power_cycle(&mut world.rng);
        }
        world.recover();
    }
}

#[test]
fn data_recovered_after_failed_sync_survives_power_loss() {
    for seed in 0..SEEDS {
        let mut world = PowerLossSim::new(seed);
        for _ in 0..4 {
            let mut disk = world.recover();
            let batches = world.rng.draw(8);
            world.write(&mut disk, batches);
            world.sim.fail_next(FaultTarget::Sync, EIO);
            world.write(&mut disk, 1);
            drop(disk);
            world.sim.process_restart();
            let (disk, image) = world.open().unwrap();
            world.check(image);
            drop(disk);
            world.sim.power_cycle(&mut world.rng);
        }
        world.recover();
    }
}

#[test]
fn log_reopens_after_any_failed_operation() {
    let faults = [
        FaultTarget::Write,
        FaultTarget::Sync,
        FaultTarget::SyncDir,
        FaultTarget::Rename,
        FaultTarget::Remove,
    ];
    for seed in 0..SEEDS {
        let mut world = PowerLossSim::new(seed);
        for fault in faults {
            let mut disk = world.recover();
            let batches = world.rng.draw(10);
            world.write(&mut disk, batches);
            world.sim.fail_next(fault, EIO);
            world.write(&mut disk, 10);
            drop(disk);
            if world.rng.draw(2) == 0 {
                world.sim.power_cycle(&mut world.rng);
            } else {
                world.sim.process_restart();
            }
        }
        world.recover();
    }
}

/// If a failed write leaves only the batch marker in the page cache, recovery reads it and numbers
/// the next segment from it. The marker must therefore be made durable. Found with seed 1586 of a
/// long run.
#[test]
fn marker_from_failed_write_is_made_durable_by_recovery() {
    for seed in 0..64 {
        let world = PowerLossSim::new(seed);
        let (mut disk, _) = world.open().unwrap();
        disk.commit(&[Record::Vote(body("term 1"))]).unwrap();
        world.sim.fail_next(FaultTarget::Write, EIO);
        // The record is as long as its marker, and the simulated disk writes only the first half of
        // the batch.
        disk.commit(&[Record::TruncateAfter(Some(9))]).unwrap_err();
        drop(disk);
        world.sim.process_restart();
        let (mut disk, _) = world.open().unwrap();
        let large = body("x".repeat(10_000));
        disk.commit(&[Record::Vote(large.clone())]).unwrap();
        drop(disk);
        world.sim.power_cycle(&mut Rng(seed));
        let (_, image) = world.open().unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        assert_eq!(image.metadata.vote, Some(large), "seed {seed}");
    }
}
