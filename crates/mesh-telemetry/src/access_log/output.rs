//! The destinations of access log lines. A destination that is unavailable, full or slow returns an
//! error, and the writer retries.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Seek, Write};
use std::num::NonZeroU64;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;
use std::time::Instant;
use std::{mem, thread};

use rustix::fs::{Advice, OFlags, fadvise};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket, UnixDatagram, lookup_host};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::frames::Frames;
use super::limits::{
    CACHED_BYTES, CHUNK_BYTES, CHUNKED_BYTES_MAX, CHUNKED_DURATION_MAX, SEND_TIMEOUT,
};

/// A destination, which may or may not be open.
#[derive(Debug)]
pub(super) enum SinkOutput {
    File(LogFile),
    /// A Unix datagram socket.
    Local(PathBuf, Option<UnixDatagram>),
    Udp(String, Option<UdpSocket>),
    Tcp(String, Option<TcpStream>),
}

impl SinkOutput {
    /// Returns whether the output accepts any number of lines at once, as a regular file does.
    pub(super) fn is_regular_file(&self) -> bool {
        matches!(self, Self::File(file) if !file.is_pipe)
    }

    /// Writes as much of `frames` as possible. The caller may retry with the remainder.
    ///
    /// Not cancel safe: dropping the future may lose the frames.
    ///
    /// # Errors
    /// Returns the error that prevented writing the remainder.
    pub(super) async fn send(&mut self, frames: &mut Frames) -> io::Result<()> {
        match self {
            Self::File(file) => write_file(file, frames).await,
            Self::Local(path, open) => {
                let socket = match open.take() {
                    Some(socket) => socket,
                    None => {
                        let socket = UnixDatagram::unbound()?;
                        socket.connect(&*path)?;
                        socket
                    }
                };
                while !frames.is_done() {
                    with_send_timeout(socket.send(frames.current_frame())).await?;
                    frames.advance(frames.current_frame().len());
                }
                *open = Some(socket);
                Ok(())
            }
            Self::Udp(host, open) => {
                let socket = match open.take() {
                    Some(socket) => socket,
                    None => with_send_timeout(dial_udp(host)).await?,
                };
                while !frames.is_done() {
                    with_send_timeout(socket.send(frames.current_frame())).await?;
                    frames.advance(frames.current_frame().len());
                }
                *open = Some(socket);
                Ok(())
            }
            Self::Tcp(host, open) => {
                let mut stream = match open.take() {
                    Some(stream) => stream,
                    None => {
                        frames.rewind_partial();
                        with_send_timeout(TcpStream::connect(&*host)).await?
                    }
                };
                while !frames.is_done() {
                    match with_send_timeout(stream.write(frames.unwritten())).await? {
                        0 => return Err(ErrorKind::WriteZero.into()),
                        written => frames.advance(written),
                    }
                }
                *open = Some(stream);
                Ok(())
            }
        }
    }
}

async fn with_send_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(SEND_TIMEOUT, work).await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}

async fn dial_udp(host: &str) -> io::Result<UdpSocket> {
    let mut last = io::Error::new(ErrorKind::NotFound, "the host name resolved to no addresses");
    for address in lookup_host(host).await? {
        let any = if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let dialled = async {
            let socket = UdpSocket::bind(any).await?;
            socket.connect(address).await?;
            Ok(socket)
        };
        match dialled.await {
            Ok(socket) => return Ok(socket),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Writes on the blocking pool, so that a slow disk never stalls a task.
async fn write_file(file: &mut LogFile, frames: &mut Frames) -> io::Result<()> {
    let (mut owned_file, mut owned_frames) = (mem::take(file), mem::take(frames));
    let writing =
        spawn_blocking(move || (owned_file.write(&mut owned_frames), owned_file, owned_frames));
    let (written, owned_file, owned_frames) = writing.await.map_err(io::Error::other)?;
    (*file, *frames) = (owned_file, owned_frames);
    written
}

/// An append-only file that may be rotated at any time.
#[derive(Debug, Default)]
pub(super) struct LogFile {
    path: PathBuf,
    open: Option<File>,
    /// Whether the path was a pipe or a device when it was last opened.
    is_pipe: bool,
    /// The file's length at the last `fadvise` call.
    advised: u64,
}

impl LogFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, ..Self::default() }
    }

    fn write(&mut self, frames: &mut Frames) -> io::Result<()> {
        if !self.is_current() {
            // The start of a partial line is in the previous file.
            frames.rewind_partial();
            self.open = None;
            let file = self.open()?;
            self.is_pipe = !file.metadata()?.is_file();
            self.open = Some(file);
        }
        let Some(file) = &mut self.open else { return Ok(()) };
        // Yielding between chunks lets requests on the same core proceed. A large or slow batch is
        // written at once, because lines would otherwise be dropped.
        let is_chunkable = (CHUNK_BYTES..=CHUNKED_BYTES_MAX).contains(&frames.unwritten().len());
        let (started_at, chunked) = (Instant::now(), is_chunkable && !self.is_pipe);
        while !frames.is_done() {
            let should_yield = chunked && started_at.elapsed() < CHUNKED_DURATION_MAX;
            if should_yield {
                thread::yield_now();
            }
            match file.write(if should_yield {
                frames.chunk(CHUNK_BYTES)
            } else {
                frames.unwritten()
            }) {
                Ok(written) => frames.advance(written),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    if error.kind() == ErrorKind::BrokenPipe {
                        self.open = None;
                    }
                    return Err(error);
                }
            }
        }
        self.trim_page_cache();
        Ok(())
    }

    /// Evicts all but the end of the file, where its readers are, from the page cache. A busy log
    /// would otherwise push out the applications' files and always write to cold pages.
    fn trim_page_cache(&mut self) {
        // A pipe has no file position.
        let Some(Ok(len)) = self.open.as_mut().map(Seek::stream_position) else { return };
        if len.abs_diff(self.advised) < CACHED_BYTES {
            return;
        }
        self.advised = len;
        // Each range is advised several times, because the first call only starts writeback.
        let (from, to) = (len.saturating_sub(8 * CACHED_BYTES), len.saturating_sub(CACHED_BYTES));
        if let Some((file, bytes)) = self.open.as_ref().zip(NonZeroU64::new(to - from)) {
            let _only_advice = fadvise(file, from, Some(bytes), Advice::DontNeed);
        }
    }

    /// Returns whether the path still refers to the open file.
    fn is_current(&self) -> bool {
        let Some(open) = &self.open else { return false };
        let same = |at_path: fs::Metadata| {
            let opened = open.metadata()?;
            Ok((at_path.dev(), at_path.ino()) == (opened.dev(), opened.ino()))
        };
        fs::metadata(&self.path).and_then(same).unwrap_or(false)
    }

    fn open(&self) -> io::Result<File> {
        // Non-blocking mode turns a full pipe, or one without a reader, into an error.
        let flags = OFlags::NONBLOCK.bits().cast_signed();
        let mut options = OpenOptions::new();
        options.append(true).custom_flags(flags);
        match options.clone().create_new(true).open(&self.path) {
            Ok(file) => {
                // Set the mode explicitly, regardless of the umask.
                file.set_permissions(Permissions::from_mode(MODE))?;
                Ok(file)
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => options.open(&self.path),
            Err(error) => Err(error),
        }
    }
}

/// The mode of a new log file: group-readable.
const MODE: u32 = 0o640;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use mesh_core::time::UnixMillis;
    use rustix::fs::{CWD, Mode, mkfifoat};

    use super::*;
    use crate::access_log::entry::{EntryBatch, QueueMode};
    use crate::access_log::format::LineFormat;
    use crate::access_log::frames::{Framer, LineFraming};
    use crate::access_log::testing::sample_record;

    #[test]
    fn chunks_end_on_line_boundaries() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let mut batch = EntryBatch::default();
        (0..1_000).for_each(|at| batch.push(UnixMillis(at), &sample_record("/"), QueueMode::Line));
        batch.flush_recent();
        let framer = Framer {
            format: LineFormat::Json,
            framing: LineFraming::Line,
            node: "n".parse().unwrap(),
        };
        let mut frames = framer.frames(&mut batch);
        let (owned_frames, line) = (frames.unwritten().to_vec(), frames.current_frame().len());
        let piece = frames.chunk(CHUNK_BYTES);
        assert!((CHUNK_BYTES..CHUNK_BYTES + line).contains(&piece.len()) && piece.ends_with(b"\n"));
        assert_eq!(frames.chunk(owned_frames.len() + 1), owned_frames);
        LogFile::new(path.clone()).write(&mut frames).unwrap();
        assert_eq!(fs::read(path).unwrap(), owned_frames);
    }

    #[tokio::test]
    async fn pipe_is_not_treated_as_regular_file() {
        let dir = tempfile::tempdir().unwrap();
        let (file, pipe) = (dir.path().join("file"), dir.path().join("pipe"));
        mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
        let _reader = OpenOptions::new().read(true).write(true).open(&pipe).unwrap();
        for (path, want) in [(file, true), (pipe, false)] {
            let mut output = SinkOutput::File(LogFile::new(path));
            output.send(&mut Frames::default()).await.unwrap();
            assert_eq!(output.is_regular_file(), want, "{output:?}");
        }
    }
}
