//! An in-memory ring of this process's most recent log lines, for remote diagnostics and for hosts
//! whose journal is unavailable.
//!
//! Like logging itself, the buffers are global to the process. They are not persisted.

use std::collections::VecDeque;
use std::io;
use std::sync::Mutex;

use mesh_core::time::UnixMillis;
use mesh_sys::sync::Unpoisoned;
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

use crate::clock;
use crate::limits::recent::{LINE_BYTES_MAX, LINES_BYTES_MAX};

/// The daemon's own log.
static LOG: LogBuffer = LogBuffer::new();
/// The access log, kept separately so that its volume does not displace other lines.
static ACCESS: LogBuffer = LogBuffer::new();

/// The log target of access log lines.
const ACCESS_TARGET: &str = "mesh::access";

/// Returns the most recent log lines with timestamps, oldest first.
pub fn log() -> String {
    LOG.text()
}

/// Returns the most recent access log lines with timestamps, oldest first.
pub fn access_log() -> String {
    ACCESS.text()
}

struct LogBuffer(Mutex<BufferedLines>);

struct BufferedLines {
    lines: VecDeque<(UnixMillis, String)>,
    bytes: usize,
}

impl LogBuffer {
    const fn new() -> Self {
        Self(Mutex::new(BufferedLines { lines: VecDeque::new(), bytes: 0 }))
    }

    fn push(&self, at: UnixMillis, line: &[u8]) {
        let line = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES_MAX)]);
        let line = line.trim_end().to_owned();
        let mut buffer = self.0.lock().unpoisoned();
        buffer.bytes += line.len();
        buffer.lines.push_back((at, line));
        while buffer.bytes > LINES_BYTES_MAX
            && let Some((_, oldest)) = buffer.lines.pop_front()
        {
            buffer.bytes -= oldest.len();
        }
    }

    fn text(&self) -> String {
        let buffer = self.0.lock().unpoisoned();
        buffer.lines.iter().map(|(at, line)| format!("{at} {line}\n")).collect()
    }
}

/// A `MakeWriter` that stores each log line in the ring.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MakeBufferWriter;

/// Writes one line to a ring.
pub(crate) struct BufferWriter(&'static LogBuffer);

impl MakeWriter<'_> for MakeBufferWriter {
    type Writer = BufferWriter;

    fn make_writer(&self) -> BufferWriter {
        BufferWriter(&LOG)
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> BufferWriter {
        BufferWriter(if metadata.target() == ACCESS_TARGET { &ACCESS } else { &LOG })
    }
}

impl io::Write for BufferWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.push(clock::now(), line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::io::Write;

    use super::*;

    #[test]
    fn newest_lines_are_kept_within_the_limit() {
        let lines = LogBuffer::new();
        let long = "x".repeat(2 * LINE_BYTES_MAX);
        for number in 0..2 * LINES_BYTES_MAX / LINE_BYTES_MAX {
            lines.push(UnixMillis(0), format!("{number} {long}\n").as_bytes());
        }
        lines.push(UnixMillis(0), b"the last\n");
        let text = lines.text();
        assert!(text.ends_with("Z the last\n"), "{}", &text[text.len() - 99..]);
        assert!(!text.contains("Z 0 x") && text.len() > LINES_BYTES_MAX / 2);
        assert!(text.len() < LINES_BYTES_MAX + 64 * text.lines().count(), "{}", text.len());
    }

    #[test]
    fn access_log_is_buffered_separately() {
        let subscriber = tracing_subscriber::fmt().with_writer(MakeBufferWriter).finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!("an event of this test");
            tracing::info!(target: "mesh::access", "a call of this test");
        });
        assert!(log().contains("an event of this test") && !log().contains("a call of this"));
        assert!(access_log().contains("a call of this test"));
        BufferWriter(&ACCESS).flush().unwrap();
    }
}
