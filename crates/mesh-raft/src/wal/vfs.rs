//! A minimal file system interface for the log, so that tests can simulate the disk.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;

/// The file system operations that the log needs.
///
/// Nothing is durable until `VfsFile::sync` (for data) or `Vfs::sync_dir` (for names) has returned
/// `Ok`.
pub trait Vfs: Send + Sync + 'static {
    /// Creates the directory if it does not exist, and makes its name durable.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Takes an exclusive lock on `path` until the guard is dropped. Fails with `WouldBlock` if it
    /// is already locked.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;
    /// Lists the names in `dir` in any order, skipping names that are not UTF-8.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Reads the whole file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// Creates or truncates a file and opens it for writing.
    fn create(&self, path: &Path) -> io::Result<Box<dyn VfsFile>>;
    /// Renames, replacing `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Unlinks the file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes the names in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Returns the pacing with which a simulation runs the log's writer, or `None` to run it on its
    /// own thread.
    #[cfg(test)]
    fn pace(&self) -> Option<super::sim::WriterPacing> {
        None
    }
}

/// One open file.
pub trait VfsFile: Send {
    /// Writes all of `bytes` at `offset`. After an error, any part of them may have been written.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes the data and length durable. After an error, the fate of all writes since the last
    /// successful sync is unknowable: the kernel may have dropped them, and a second call may still
    /// return `Ok`.
    fn sync(&mut self) -> io::Result<()>;
}

/// The local file system. Files are created with mode 0600 and directories with 0700.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealVfs;

impl Vfs for RealVfs {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        if dir.is_dir() {
            return Ok(());
        }
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        match dir.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => self.sync_dir(parent),
            Some(_) | None => self.sync_dir(Path::new(".")),
        }
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let file =
            OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(FileLock(file))),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            names.extend(entry?.file_name().into_string());
        }
        Ok(names)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        std::fs::read(path)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn VfsFile>> {
        let mut options = OpenOptions::new();
        options.create(true).truncate(true).write(true).mode(0o600);
        Ok(Box::new(options.open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}

/// Unlocks its file when dropped. Closing it is not enough, because a child process that another
/// thread is starting shares the lock until it calls `exec`.
struct FileLock(File);

impl Drop for FileLock {
    fn drop(&mut self) {
        let _closed_anyway = self.0.unlock();
    }
}

impl VfsFile for File {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }
}
