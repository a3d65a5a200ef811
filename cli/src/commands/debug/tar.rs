//! A minimal tar writer (POSIX ustar, IEEE 1003.1 `pax`).

use std::io::{self, Write};

use mesh_core::time::UnixMillis;

/// Writes a tar archive. All files get the same modification time and are placed under one
/// directory.
pub(crate) struct Archive<W> {
    writer: W,
    folder: String,
    mtime: UnixMillis,
}

impl<W: Write> Archive<W> {
    /// Creates an empty archive that unpacks to the directory `folder`.
    pub(crate) fn new(writer: W, folder: String, mtime: UnixMillis) -> Self {
        Self { writer, folder, mtime }
    }

    /// Adds a file that only its owner can read.
    ///
    /// # Errors
    /// Fails if the write fails or the name is too long.
    pub(crate) fn file(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let path = format!("{}/{name}", self.folder);
        self.writer.write_all(&header(&path, bytes.len() as u64, self.mtime)?)?;
        self.writer.write_all(bytes)?;
        let rest = bytes.len().next_multiple_of(BLOCK) - bytes.len();
        self.writer.write_all(&[0; BLOCK][..rest])
    }

    /// Writes the end-of-archive marker and returns the writer.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub(crate) fn finish(mut self) -> io::Result<W> {
        self.writer.write_all(&[0; 2 * BLOCK])?;
        self.writer.flush()?;
        Ok(self.writer)
    }
}

fn header(path: &str, size: u64, mtime: UnixMillis) -> io::Result<[u8; BLOCK]> {
    let mut block = [0; BLOCK];
    let fields: [(usize, usize, String); 9] = [
        (0, 100, path.to_owned()),
        (100, 8, "0000600".to_owned()),
        (108, 8, "0000000".to_owned()),
        (116, 8, "0000000".to_owned()),
        (124, 12, format!("{size:011o}")),
        (136, 12, format!("{:011o}", mtime.0 / 1000)),
        // The checksum is computed with its own field filled with spaces.
        (148, 8, " ".repeat(8)),
        (156, 1, "0".to_owned()),
        (257, 8, "ustar\u{0}00".to_owned()),
    ];
    for (from, len, text) in fields {
        let field = block.get_mut(from..from + len).and_then(|field| field.get_mut(..text.len()));
        let field = field.ok_or_else(|| {
            let text = format!("{text:?} has {} bytes, expected at most {len}", text.len());
            io::Error::new(io::ErrorKind::InvalidInput, text)
        })?;
        field.copy_from_slice(text.as_bytes());
    }
    let sum: u32 = block.iter().map(|byte| u32::from(*byte)).sum();
    let sum = format!("{sum:06o}\u{0} ");
    block[148..156].copy_from_slice(sum.as_bytes());
    Ok(block)
}

const BLOCK: usize = 512;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn system_tar_extracts_archive() {
        let mut archive = Archive::new(Vec::new(), "fault".to_owned(), UnixMillis(1_000_000));
        let long = vec![b'x'; BLOCK + 1];
        archive.file("empty.txt", b"").unwrap();
        archive.file("nodes/web-7/log.txt", &long).unwrap();
        assert!(
            archive.file(&"n".repeat(100), b"").is_err(),
            "the name is too long for the header"
        );
        let bytes = archive.finish().unwrap();
        assert_eq!(bytes.len(), BLOCK * (1 + 1 + 2 + 2));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.tar");
        std::fs::write(&path, &bytes).unwrap();
        let mut tar = std::process::Command::new("tar");
        let status = tar.arg("-xf").arg(&path).arg("-C").arg(dir.path()).status();
        // If `tar` is not installed, only the archive's length is checked.
        let Ok(status) = status else { return };
        assert!(status.success());
        let read = |name: &str| std::fs::read(dir.path().join("fault").join(name)).unwrap();
        assert_eq!((read("empty.txt"), read("nodes/web-7/log.txt")), (Vec::new(), long));
    }
}
