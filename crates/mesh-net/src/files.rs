//! Crash-safe files: written atomically, and optionally verified by a checksum when read.
//!
//! All functions block, so async callers must run them on a blocking thread.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::hash;

/// The prefix of every checksummed file. Its last byte is the format version.
const MAGIC: [u8; 8] = *b"meshchk\x01";
const HASH_BYTES: usize = 32;

/// An error reading or writing a file.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// An I/O operation failed.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// The operation, such as `read`.
        action: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The file exceeds its size limit.
    #[error("{} is larger than {max} bytes", path.display())]
    TooLarge {
        /// The file's path.
        path: PathBuf,
        /// The limit in bytes.
        max: u64,
    },
    /// The file was not written by `write_checked`, or has been corrupted since.
    #[error("{} is damaged: {what}", path.display())]
    Damaged {
        /// The file's path.
        path: PathBuf,
        /// A description of the damage.
        what: &'static str,
    },
    /// A key file is accessible to other users.
    #[error(
        "{} has mode {mode:04o}, expected 0600: other users may have read this key; create a new one, or `chmod 600` it if you are sure that they have not",
        path.display()
    )]
    Exposed {
        /// The file's path.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
}

impl FileError {
    /// Returns whether the file does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

/// Atomically replaces `path` with `bytes`, readable only by its owner (0600).
///
/// Writes and syncs a temporary file, renames it, and syncs the directory. After a crash the file
/// has either the old or the new contents, and after `Ok` it has the new ones.
///
/// # Errors
/// `FileError::Io`. The old file is kept unless only the final directory sync failed.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    write_parts(path, 0o600, &[bytes])
}

/// Like `write_atomic`, but the file is also readable by its group (0640).
///
/// # Errors
/// The same as `write_atomic`.
pub fn write_for_group(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    write_parts(path, 0o640, &[bytes])
}

/// Like [`write_atomic`], for the file of another program. It keeps its mode, and a new one gets 0644.
///
/// # Errors
/// As [`write_atomic`].
pub fn write_like(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    let mode = fs::metadata(path).map_or(0o644, |found| found.permissions().mode() & 0o777);
    write_parts(&fs::canonicalize(path).unwrap_or_else(|_| path.to_owned()), mode, &[bytes])
}

/// Like `write_atomic`, but adds a checksum for `read_checked`.
///
/// # Errors
/// The same as `write_atomic`.
pub fn write_checked(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    write_parts(path, 0o600, &[&MAGIC, &hash::sha256(bytes), bytes])
}

/// Reads and verifies a file written by `write_checked`, with at most `max` bytes of contents.
///
/// # Errors
/// `FileError::Damaged` if it is corrupt, `FileError::TooLarge` or `FileError::Io`.
pub fn read_checked(path: &Path, max: u64) -> Result<Vec<u8>, FileError> {
    let overhead = (MAGIC.len() + HASH_BYTES) as u64;
    let mut bytes = read_bounded(path, max.saturating_add(overhead))?;
    let damaged = |what| FileError::Damaged { path: path.to_owned(), what };
    let rest = bytes.strip_prefix(&MAGIC).ok_or_else(|| damaged("its header is invalid"))?;
    let (sum, body) =
        rest.split_first_chunk::<HASH_BYTES>().ok_or_else(|| damaged("it is truncated"))?;
    if hash::sha256(body) != *sum {
        return Err(damaged("its checksum does not match"));
    }
    bytes.drain(..MAGIC.len() + HASH_BYTES);
    Ok(bytes)
}

/// Like `read_bounded`, for a key file that must be private to its owner.
///
/// # Errors
/// Also `FileError::Exposed`.
pub fn read_key(path: &Path, max: u64) -> Result<Vec<u8>, FileError> {
    check_private(path)?;
    read_bounded(path, max)
}

/// Like `read_checked`, for a key file that must be private to its owner.
///
/// # Errors
/// Also `FileError::Exposed`.
pub fn read_checked_key(path: &Path, max: u64) -> Result<Vec<u8>, FileError> {
    check_private(path)?;
    read_checked(path, max)
}

fn check_private(path: &Path) -> Result<(), FileError> {
    let io_error = |source| FileError::Io { action: "stat", path: path.to_owned(), source };
    let mode = fs::metadata(path).map_err(io_error)?.permissions().mode() & 0o777;
    if mode & 0o077 == 0 { Ok(()) } else { Err(FileError::Exposed { path: path.to_owned(), mode }) }
}

/// Reads a whole file of at most `max` bytes.
///
/// # Errors
/// `FileError::TooLarge` or `FileError::Io`.
pub fn read_bounded(path: &Path, max: u64) -> Result<Vec<u8>, FileError> {
    let io_error = |source| FileError::Io { action: "read", path: path.to_owned(), source };
    let file = File::open(path).map_err(io_error)?;
    // The size is only a hint: the file may grow, and kernel pseudo-files do not report theirs.
    let size = file.metadata().map_or(0, |found| found.len()).min(max);
    let mut bytes = Vec::with_capacity(usize::try_from(size).unwrap_or(0));
    file.take(max.saturating_add(1)).read_to_end(&mut bytes).map_err(io_error)?;
    if bytes.len() as u64 > max {
        return Err(FileError::TooLarge { path: path.to_owned(), max });
    }
    Ok(bytes)
}

fn write_parts(path: &Path, mode: u32, parts: &[&[u8]]) -> Result<(), FileError> {
    let io_error = |source| FileError::Io { action: "write", path: path.to_owned(), source };
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new("."));
    let temp = temp_path(path, parent);
    let written = write_new(&temp, mode, parts).and_then(|()| fs::rename(&temp, path));
    if let Err(source) = written {
        // Ignore a cleanup failure, so that the original error is reported.
        let _ = fs::remove_file(&temp);
        return Err(io_error(source));
    }
    File::open(parent).and_then(|dir| dir.sync_all()).map_err(io_error)
}

fn write_new(path: &Path, mode: u32, parts: &[&[u8]]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    parts.iter().try_for_each(|part| file.write_all(part))?;
    if mode != 0o600 {
        file.set_permissions(fs::Permissions::from_mode(mode))?;
    }
    file.sync_all()
}

/// Returns a temporary path in the same directory that no concurrent write in any process uses.
fn temp_path(path: &Path, parent: &Path) -> PathBuf {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let (pid, next) = (std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    parent.join(format!(".{name}.{pid}-{next}.tmp"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;

    #[test]
    fn files_round_trip_and_are_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        assert!(read_checked(&path, 10).unwrap_err().is_not_found());
        for bytes in [&b"one"[..], b"", b"three"] {
            write_checked(&path, bytes).unwrap();
            assert_eq!(read_checked(&path, 10).unwrap(), bytes);
        }
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "a temporary file is left");
    }

    #[test]
    fn key_readable_by_others_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.key");
        assert!(read_checked_key(&path, 10).unwrap_err().is_not_found());
        write_checked(&path, b"key").unwrap();
        assert_eq!(read_checked_key(&path, 10).unwrap(), b"key");
        for mode in [0o640, 0o604, 0o660] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let reason = read_checked_key(&path, 10).unwrap_err();
            assert!(
                matches!(reason, FileError::Exposed { mode: found, .. } if found == mode),
                "{reason}"
            );
            assert!(matches!(read_key(&path, 99), Err(FileError::Exposed { .. })));
        }
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        write_checked(&path, b"precious").unwrap();
        let good = fs::read(&path).unwrap();
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &bad).unwrap();
            let damaged = matches!(read_checked(&path, 100), Err(FileError::Damaged { .. }));
            assert!(damaged, "bit {bit} passed");
        }
        for cut in 0..good.len() {
            fs::write(&path, &good[..cut]).unwrap();
            assert!(read_checked(&path, 100).is_err(), "{cut} bytes passed");
        }
    }

    #[test]
    fn size_limit_applies_and_failed_write_leaves_no_temp_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        write_checked(&path, b"12345").unwrap();
        assert!(read_checked(&path, 5).is_ok());
        assert!(matches!(read_checked(&path, 4), Err(FileError::TooLarge { max: 44, .. })));
        let missing = dir.path().join("none").join("state");
        assert!(matches!(write_atomic(&missing, b""), Err(FileError::Io { .. })));
        let directory = dir.path().join("dir");
        fs::create_dir(&directory).unwrap();
        assert!(write_atomic(&directory, b"x").is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "a temporary file is left");
    }
}
