//! The on-disk log: recovery and sequential batch writes. This module does no threading.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::image::{Image, LogMetadata};
use super::record::Record;
use super::segment::{self, Segment, SegmentScan};
use super::vfs::{Vfs, VfsFile};
use super::{Options, WalError};

/// The log's segments and its write position. Must not be used again after an error.
pub(super) struct Disk {
    vfs: Arc<dyn Vfs>,
    dir: PathBuf,
    segment_bytes: u64,
    zeroed_bytes: u64,
    /// The segments, in order and without gaps. Writes go to the last one.
    segments: VecDeque<Segment>,
    file: Box<dyn VfsFile>,
    /// The number of bytes written to the last segment. All of them are synced.
    end: u64,
    /// The length of the last segment's file. The bytes after `end` are preallocated zeros. They
    /// read as a torn tail, so only the last segment may have them.
    len: u64,
    /// The total size of the batches written since the log was opened.
    written: u64,
    /// The offset of the first batch in the last segment.
    start: u64,
    next_batch: u64,
    /// Nothing was written after the last marker.
    sealed: bool,
    /// The metadata that the next segment starts with, as of the last batch written.
    metadata: LogMetadata,
    _lock: Box<dyn Send + Sync>,
}

/// The result of replaying a log directory.
struct Replay {
    image: Image,
    segments: VecDeque<Segment>,
    /// The last segment's contents and scan result.
    tail: Option<(Vec<u8>, SegmentScan)>,
}

impl Disk {
    /// Opens or creates the log in `dir` and replays it.
    ///
    /// Recovery never edits a file in place: it copies the intact part of the last segment to a new
    /// file and renames that over the original. Otherwise a log reopened after a failed write or
    /// sync would treat data that is only in the page cache as durable, and no later sync would
    /// write it.
    ///
    /// # Errors
    /// Any `WalError` except `Hole`, `TooLarge`, `Stalled` and `Closed`.
    pub(super) fn open(
        vfs: Arc<dyn Vfs>, dir: &Path, options: &Options,
    ) -> Result<(Self, Image), WalError> {
        vfs.create_dir(dir).map_err(|e| WalError::io("create", dir, e))?;
        let lock = lock(&*vfs, dir)?;
        let Replay { image, mut segments, tail } = replay(&*vfs, dir)?;
        let metadata = image.metadata.clone();
        let mut sealed = true;
        let (file, end, next_batch) = match (segments.back(), tail) {
            (Some(last), Some((bytes, scan))) => {
                let intact = &bytes[..scan.end];
                sealed = scan.sealed;
                let file = install(&*vfs, dir, last.number, intact)?;
                (file, intact.len() as u64, scan.next_batch)
            }
            (_, _) => {
                segments.push_back(Segment { number: 1, max_index: None });
                let bytes = segment::header(1, 1);
                (install(&*vfs, dir, 1, &bytes)?, bytes.len() as u64, 1)
            }
        };
        let dir = dir.to_owned();
        let segment_bytes = options.segment_bytes;
        let start = segment::SEGMENT_HEADER_LEN as u64;
        let mut disk = Self {
            vfs,
            dir,
            segment_bytes,
            segments,
            file,
            zeroed_bytes: options.zeroed_bytes,
            end,
            len: end,
            written: 0,
            start,
            next_batch,
            sealed,
            metadata,
            _lock: lock,
        };
        disk.drop_purged()?;
        Ok((disk, image))
    }

    /// Writes `records` as one batch and returns once they are durable.
    ///
    /// # Errors
    /// `WalError::Io`, after which the log is unusable.
    pub(super) fn commit<'a>(
        &mut self, records: impl IntoIterator<Item = &'a Record, IntoIter: Clone>,
    ) -> Result<(), WalError> {
        let records = records.into_iter();
        let marker = Record::Batch(self.next_batch);
        let size: usize = marker.len() + records.clone().map(Record::len).sum::<usize>();
        let is_full = self.end + size as u64 > self.segment_bytes && self.end > self.start;
        if is_full && self.end == self.len {
            self.roll()?;
        }
        let number = self.last_segment_number();
        let mut bytes = Vec::with_capacity(size);
        marker.encode(number, self.end, &mut bytes);
        for record in records.clone() {
            record.encode(number, self.end, &mut bytes);
        }
        let end = self.end + bytes.len() as u64;
        if end > self.len {
            // Preallocate in proportion to the bytes written, so that an idle log wastes no space.
            let remaining = self.segment_bytes.saturating_sub(end);
            let zeros = (self.written / 4).min(self.zeroed_bytes).min(remaining);
            bytes.resize(bytes.len() + zeros as usize, 0);
            self.len = end + zeros;
        }
        let path = segment::path(&self.dir, number);
        self.file.write_at(self.end, &bytes).map_err(|e| WalError::io("append to", &path, e))?;
        self.file.sync().map_err(|e| WalError::io("sync", &path, e))?;
        self.written += end - self.end;
        self.end = end;
        self.next_batch += 1;
        self.sealed = true;
        records.for_each(|record| self.track_record(record));
        Ok(())
    }

    /// Writes a marker to show that all earlier records are durable, so that recovery can
    /// distinguish damage to them from a torn write.
    ///
    /// # Errors
    /// `WalError::Io`, after which the log is unusable.
    pub(super) fn seal(&mut self) -> Result<(), WalError> {
        if self.sealed { Ok(()) } else { self.commit([]) }
    }

    /// Removes leading segments that contain only purged entries. Each removal is synced
    /// separately, so that a power loss cannot leave a gap.
    ///
    /// # Errors
    /// `WalError::Io`, after which the log is unusable.
    pub(super) fn drop_purged(&mut self) -> Result<(), WalError> {
        // Remove nothing before the first purge, not even segments that contain only votes.
        // Recovery treats a log that was never purged and lacks its first segment as damaged.
        let Some(purged) = self.metadata.purged_index() else {
            return Ok(());
        };
        while self.segments.len() > 1
            && let Some(front) = self.segments.front()
            && front.max_index <= Some(purged)
        {
            let path = segment::path(&self.dir, front.number);
            self.vfs.remove(&path).map_err(|e| WalError::io("remove", &path, e))?;
            self.vfs.sync_dir(&self.dir).map_err(|e| WalError::io("sync", &self.dir, e))?;
            self.segments.pop_front();
        }
        Ok(())
    }

    fn last_segment_number(&self) -> u64 {
        self.segments.back().map_or(0, |last| last.number)
    }

    fn track_record(&mut self, record: &Record) {
        self.sealed = false;
        self.metadata.apply(record);
        if let (Record::Entry { index, .. }, Some(last)) = (record, self.segments.back_mut()) {
            last.max_index = last.max_index.max(Some(*index));
        }
    }

    /// Starts a new segment with a copy of the metadata, so that earlier segments can be removed.
    fn roll(&mut self) -> Result<(), WalError> {
        let number = self.last_segment_number() + 1;
        let mut bytes = segment::header(number, self.next_batch);
        for record in self.metadata.records() {
            record.encode(number, 0, &mut bytes);
        }
        self.file = install(&*self.vfs, &self.dir, number, &bytes)?;
        self.end = bytes.len() as u64;
        (self.start, self.len) = (self.end, self.end);
        self.segments.push_back(Segment { number, max_index: None });
        Ok(())
    }
}

/// Locks the log in `dir` until the returned guard is dropped.
pub(super) fn lock(vfs: &dyn Vfs, dir: &Path) -> Result<Box<dyn Send + Sync>, WalError> {
    let path = dir.join("LOCK");
    vfs.lock(&path).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => WalError::Locked { dir: dir.to_owned() },
        _ => WalError::io("lock", &path, error),
    })
}

/// Atomically and durably writes `bytes` as segment `number`.
fn install(
    vfs: &dyn Vfs, dir: &Path, number: u64, bytes: &[u8],
) -> Result<Box<dyn VfsFile>, WalError> {
    let path = segment::path(dir, number);
    let tmp = path.with_extension("wal.tmp");
    let mut file = vfs.create(&tmp).map_err(|e| WalError::io("create", &tmp, e))?;
    file.write_at(0, bytes).map_err(|e| WalError::io("write", &tmp, e))?;
    file.sync().map_err(|e| WalError::io("sync", &tmp, e))?;
    vfs.rename(&tmp, &path).map_err(|e| WalError::io("rename to", &path, e))?;
    vfs.sync_dir(dir).map_err(|e| WalError::io("sync", dir, e))?;
    Ok(file)
}

fn replay(vfs: &dyn Vfs, dir: &Path) -> Result<Replay, WalError> {
    let numbers = list_segments(vfs, dir)?;
    let mut replay = Replay { image: Image::default(), segments: VecDeque::new(), tail: None };
    for (at, number) in numbers.iter().copied().enumerate() {
        let path = segment::path(dir, number);
        let bytes = vfs.read(&path).map_err(|e| WalError::io("read", &path, e))?;
        let before = replay.tail.take().map(|(_, scan)| scan.next_batch);
        let scan = replay.read_segment(&path, &bytes, number, before)?;
        if let (Some(reason), true) = (scan.torn, at + 1 < numbers.len()) {
            return Err(WalError::corrupt(&path, scan.end as u64, reason));
        }
        replay.tail = Some((bytes, scan));
    }
    replay.check_front(dir)?;
    Ok(replay)
}

/// Returns the segment numbers in order, and removes temporary files left by an interrupted
/// rollover.
fn list_segments(vfs: &dyn Vfs, dir: &Path) -> Result<Vec<u64>, WalError> {
    let names = vfs.list(dir).map_err(|e| WalError::io("list", dir, e))?;
    for name in names.iter().filter(|name| name.ends_with(".wal.tmp")) {
        let path = dir.join(name);
        vfs.remove(&path).map_err(|e| WalError::io("remove", &path, e))?;
    }
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment::parse_name(name)).collect();
    numbers.sort_unstable();
    for pair in numbers.windows(2) {
        if pair[1] != pair[0] + 1 {
            return Err(WalError::Missing { path: segment::path(dir, pair[0] + 1) });
        }
    }
    Ok(numbers)
}

impl Replay {
    /// Replays one segment. `next_batch` is the first batch number expected after the previous
    /// segment.
    fn read_segment(
        &mut self, path: &Path, bytes: &[u8], number: u64, next_batch: Option<u64>,
    ) -> Result<SegmentScan, WalError> {
        let mut max_index = None;
        let image = &mut self.image;
        let scan = segment::scan(path, bytes, number, |record| {
            if let Record::Entry { index, .. } = &record {
                // Earlier segments may have been removed, so an empty log may start at any index
                // here. `check_front` validates the result.
                match image.last_index() {
                    Some(last) if last.checked_add(1) != Some(*index) => {
                        return ControlFlow::Break(format!("entry {index} follows entry {last}"));
                    }
                    Some(_) | None => max_index = max_index.max(Some(*index)),
                }
            }
            image.apply(&record);
            ControlFlow::Continue(())
        })?;
        if let Some(expected) = next_batch.filter(|expected| *expected != scan.first_batch) {
            let reason = format!("starts batch {}, expected {expected}", scan.first_batch);
            return Err(WalError::corrupt(path, 0, reason));
        }
        self.segments.push_back(Segment { number, max_index });
        Ok(scan)
    }

    /// Rejects a log whose first entries were lost rather than purged.
    fn check_front(&self, dir: &Path) -> Result<(), WalError> {
        let first = self.image.entries.keys().next().copied();
        match (self.image.metadata.purged_index(), first, self.segments.front()) {
            (Some(purged), Some(found), _) if found != purged.saturating_add(1) => {
                let expected = purged.saturating_add(1);
                Err(WalError::Gap { dir: dir.to_owned(), found, expected })
            }
            (None, _, Some(front)) if front.number > 1 => {
                Err(WalError::Missing { path: segment::path(dir, front.number - 1) })
            }
            _ => Ok(()),
        }
    }
}
