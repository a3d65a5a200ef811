//! The on-disk flow store. This is the only module that uses sled.
//!
//! sled 0.34 does not sync the data that it reports as flushed, and it may fail, hang or panic on
//! damaged files. It therefore only holds data that can be lost, and runs on its own thread, which
//! is never awaited without a deadline. This module syncs after each flush, adds a checksum to
//! every record, and sets aside files that could not be opened, even if opening them crashed the
//! process.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::timeout;

use super::records::StoreWrite;

/// The timeout for opening the store, because sled may hang on damaged files.
const OPEN_MAX: Duration = Duration::from_secs(30);
/// The number of retries while the files are still locked, and the delay between them.
const LOCK_TRIES: u32 = 20;
const LOCK_PAUSE: Duration = Duration::from_millis(100);
const SAVE_MAX: Duration = Duration::from_secs(30);
const CLOSE_MAX: Duration = Duration::from_secs(3);
/// How many times the server may crash while opening the store before the store is set aside.
const OPENINGS_MAX: u32 = 3;
/// The maximum size of the store's files. Beyond it the store is rewritten.
const DISK_BYTES_MAX: u64 = 512 << 20;
/// The size of sled's in-memory cache.
const CACHE_BYTES: u64 = 8 << 20;

/// An open flow store.
#[derive(Debug)]
pub(super) struct Store {
    jobs: mpsc::SyncSender<WriteJob>,
    /// Resolves when the files have been closed.
    closed: oneshot::Receiver<()>,
}

/// Keys and values, without checksums.
pub(super) type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// A batch to write atomically, and the channel for its result.
struct WriteJob {
    writes: Vec<StoreWrite>,
    done: oneshot::Sender<Result<(), StoreError>>,
}

/// The reason why the store cannot be used. The flows in memory are not affected.
#[derive(Debug, thiserror::Error)]
pub(super) enum StoreError {
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("sled cannot {action}")]
    Sled {
        action: &'static str,
        #[source]
        source: sled::Error,
    },
    #[error("a record is damaged")]
    Damaged,
    #[error("this server crashed {0} times while opening it")]
    Crashed(u32),
    #[error("it did not respond within {0:?}")]
    Timeout(Duration),
    #[error("its thread has exited")]
    ThreadExited,
    #[error("it has {0} bytes, expected at most {DISK_BYTES_MAX}")]
    TooLarge(u64),
}

impl Store {
    /// Opens the store in `dir` and returns all of its records.
    ///
    /// # Errors
    /// `StoreError`, after which the caller should move `dir` away with `set_aside`.
    pub(super) async fn open(dir: &Path) -> Result<(Self, Pairs), StoreError> {
        let ((jobs, receiver), (opened, pairs)) = (mpsc::sync_channel(1), oneshot::channel());
        let (closed_tx, closed) = oneshot::channel();
        let thread_dir = dir.to_owned();
        let serving = move || {
            serve(&thread_dir, opened, &receiver);
            // The files are closed only at this point.
            drop(closed_tx);
        };
        let started = std::thread::Builder::new().name("flows".to_owned()).spawn(serving);
        let failed = |source| StoreError::Io { action: "open", path: dir.to_owned(), source };
        started.map_err(failed)?;
        let pairs = timeout(OPEN_MAX, pairs).await.map_err(|_| StoreError::Timeout(OPEN_MAX))?;
        Ok((Self { jobs, closed }, pairs.map_err(|_| StoreError::ThreadExited)??))
    }

    /// Writes `writes` atomically. They are on disk when this returns.
    ///
    /// # Errors
    /// `StoreError`, after which the store accepts no more writes.
    pub(super) async fn save(&self, writes: Vec<StoreWrite>) -> Result<(), StoreError> {
        let (done, saved) = oneshot::channel();
        self.jobs.try_send(WriteJob { writes, done }).map_err(|_| StoreError::ThreadExited)?;
        let saved = timeout(SAVE_MAX, saved).await.map_err(|_| StoreError::Timeout(SAVE_MAX))?;
        saved.map_err(|_| StoreError::ThreadExited)?
    }

    /// Closes the files, so that they can be opened again.
    pub(super) async fn close(self) {
        drop(self.jobs);
        if timeout(CLOSE_MAX, self.closed).await.is_err() {
            tracing::warn!("the flow store is slow to close");
        }
    }
}

/// Moves `dir` out of the way, replacing any directory that was set aside earlier. Blocks the
/// thread.
pub(super) fn set_aside(dir: &Path) -> Result<(), StoreError> {
    let aside = dir.with_extension("damaged");
    let failed = |source| StoreError::Io { action: "set aside", path: dir.to_owned(), source };
    let absent = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    fs::remove_dir_all(&aside)
        .or_else(|e| if absent(&e) { Ok(()) } else { Err(e) })
        .map_err(failed)?;
    fs::rename(dir, &aside).or_else(|e| if absent(&e) { Ok(()) } else { Err(e) }).map_err(failed)
}

/// The store thread: opens the database, then writes until the `Store` is dropped.
fn serve(
    dir: &Path, opened: oneshot::Sender<Result<Pairs, StoreError>>, jobs: &mpsc::Receiver<WriteJob>,
) {
    let db = match open(dir) {
        Ok((db, pairs)) => {
            if opened.send(Ok(pairs)).is_err() {
                return;
            }
            db
        }
        // The caller may have timed out, in which case the error is dropped.
        Err(error) => return drop(opened.send(Err(error))),
    };
    while let Ok(WriteJob { writes, done }) = jobs.recv() {
        let saved = save(&db, dir, writes);
        let failed = saved.is_err();
        let _ = done.send(saved);
        if failed {
            return;
        }
    }
}

fn open(dir: &Path) -> Result<(sled::Db, Pairs), StoreError> {
    let failed = |action| move |source| StoreError::Io { action, path: dir.to_owned(), source };
    fs::create_dir_all(dir).map_err(failed("create"))?;
    let marker = dir.join("opening");
    let attempts = fs::read_to_string(&marker).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
    if attempts >= OPENINGS_MAX {
        return Err(StoreError::Crashed(attempts));
    }
    fs::write(&marker, (attempts + 1).to_string()).map_err(failed("write"))?;
    let db = match open_db(dir) {
        Err(StoreError::Sled { source: sled::Error::Corruption { .. }, .. }) => {
            // sled has two kinds of files, and can rebuild its snapshots from the other kind.
            remove_snapshots(dir).map_err(failed("repair"))?;
            open_db(dir)?
        }
        outcome => outcome?,
    };
    let pairs = db.iter().map(|pair| {
        let (name, value) = pair.map_err(|source| StoreError::Sled { action: "read", source })?;
        let value = verify_checksum(&name, &value).ok_or(StoreError::Damaged)?.to_vec();
        Ok((name.to_vec(), value))
    });
    let pairs = pairs.collect::<Result<Pairs, StoreError>>()?;
    fs::remove_file(&marker).map_err(failed("remove the marker file of"))?;
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed("sync"))?;
    Ok((db, pairs))
}

fn open_db(dir: &Path) -> Result<sled::Db, StoreError> {
    let config = sled::Config::new().path(dir.join(SLED_DIR)).mode(sled::Mode::LowSpace);
    let config = config.cache_capacity(CACHE_BYTES).flush_every_ms(None);
    let mut attempts = 0;
    loop {
        match config.open() {
            // sled's own threads may hold the files for a moment after they were closed.
            Err(sled::Error::Io(_)) if attempts < LOCK_TRIES => std::thread::sleep(LOCK_PAUSE),
            Err(source) => return Err(StoreError::Sled { action: "open its files", source }),
            Ok(db) => return Ok(db),
        }
        attempts += 1;
    }
}

fn remove_snapshots(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir.join(SLED_DIR))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("snap.") {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn save(db: &sled::Db, dir: &Path, writes: Vec<StoreWrite>) -> Result<(), StoreError> {
    let failed = |source| StoreError::Sled { action: "write", source };
    let mut batch = sled::Batch::default();
    for write in writes {
        match write {
            StoreWrite::Drop(prefix) => {
                for name in db.scan_prefix(prefix).keys() {
                    batch.remove(name.map_err(failed)?);
                }
            }
            StoreWrite::Put(name, value) => {
                let value = with_checksum(&name, &value);
                batch.insert(name, value);
            }
        }
    }
    db.apply_batch(batch).map_err(failed)?;
    db.flush().map_err(failed)?;
    let file = dir.join(SLED_DIR).join("db");
    let synced = File::open(&file).and_then(|file| file.sync_all());
    synced.map_err(|source| StoreError::Io { action: "sync", path: file, source })?;
    let size = db.size_on_disk().map_err(failed)?;
    if size > DISK_BYTES_MAX { Err(StoreError::TooLarge(size)) } else { Ok(()) }
}

/// Encodes a value for storage: a checksum of key and value, the format version, and the value.
fn with_checksum(name: &[u8], value: &[u8]) -> Vec<u8> {
    let mut stored = checksum(name, value).to_be_bytes().to_vec();
    stored.push(VERSION);
    stored.extend(value);
    stored
}

/// Returns the value in `stored` if its version and checksum are correct.
fn verify_checksum<'a>(name: &[u8], stored: &'a [u8]) -> Option<&'a [u8]> {
    let (found, rest) = stored.split_first_chunk()?;
    let (version, value) = rest.split_first()?;
    (*version == VERSION && u32::from_be_bytes(*found) == checksum(name, value)).then_some(value)
}

fn checksum(name: &[u8], value: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(name), value)
}

const VERSION: u8 = 1;
/// The subdirectory of the store that holds sled's files.
const SLED_DIR: &str = "sled";

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    fn put(name: &str, value: &str) -> StoreWrite {
        StoreWrite::Put(name.into(), value.into())
    }

    fn texts(pairs: Pairs) -> Vec<(String, String)> {
        let text = |bytes| String::from_utf8(bytes).unwrap();
        pairs.into_iter().map(|(name, value)| (text(name), text(value))).collect()
    }

    #[tokio::test]
    async fn saved_records_persist_and_dropped_ones_do_not() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("flows");
        let (store, pairs) = Store::open(&dir).await.unwrap();
        assert_eq!(pairs, []);
        store.save(vec![put("a1", "x"), put("a2", "y"), put("b1", "z")]).await.unwrap();
        store.save(vec![StoreWrite::Drop("a".into()), put("a3", "new")]).await.unwrap();
        store.close().await;
        let (store, pairs) = Store::open(&dir).await.unwrap();
        let want = [("a3", "new"), ("b1", "z")].map(|(a, b)| (a.to_owned(), b.to_owned()));
        assert_eq!(texts(pairs), want);
        store.close().await;
    }

    #[tokio::test]
    async fn damaged_records_are_refused_and_can_be_set_aside() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("flows");
        let db = open_db(&dir).unwrap();
        db.insert("a", "a value without its checksum").unwrap();
        drop(db);
        assert!(matches!(Store::open(&dir).await, Err(StoreError::Damaged)));
        set_aside(&dir).unwrap();
        let (store, pairs) = Store::open(&dir).await.unwrap();
        assert_eq!(pairs, []);
        store.close().await;
        set_aside(&dir).unwrap();
        set_aside(&dir).unwrap();
        assert!(!dir.exists());
    }

    #[tokio::test]
    async fn store_that_crashes_on_open_is_tried_only_a_few_times() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("flows");
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("opening"), OPENINGS_MAX.to_string()).unwrap();
        assert!(matches!(Store::open(&dir).await, Err(StoreError::Crashed(OPENINGS_MAX))));
        fs::write(dir.join("opening"), "1").unwrap();
        Store::open(&dir).await.unwrap().0.close().await;
        assert!(!dir.join("opening").exists());
    }

    #[test]
    fn flipped_bit_is_detected() {
        let stored = with_checksum(b"name", b"value");
        assert_eq!(verify_checksum(b"name", &stored), Some(&b"value"[..]));
        assert_eq!(verify_checksum(b"mane", &stored), None);
        for at in 0..stored.len() {
            let mut other = stored.clone();
            other[at] ^= 4;
            assert_eq!(verify_checksum(b"name", &other), None, "byte {at}");
        }
        assert_eq!(verify_checksum(b"name", b"abc"), None);
    }
}
