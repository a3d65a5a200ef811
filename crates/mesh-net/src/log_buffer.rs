//! The last log lines of this process, in memory: for who asks from afar, and for hosts whose journal
//! is gone.
//!
//! State kind: *ephemeral*, one for the process, as its logs are.

use std::collections::VecDeque;
use std::io;
use std::sync::{Mutex, PoisonError};

use mesh_core::time::UnixMillis;
use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

use crate::clock;
use crate::limits::recent::{LINE_BYTES_MAX, LINES_BYTES_MAX};

/// What the daemon says of itself.
static LOG: Lines = Lines::new();
/// Calls, of which there may be so many that nothing else would be left.
static ACCESS: Lines = Lines::new();

/// The target of lines about calls.
const ACCESS_TARGET: &str = "mesh::access";

/// The last lines of the log, each with its time, the oldest first.
pub fn log() -> String {
    LOG.text()
}

/// The same of the log of calls.
pub fn access_log() -> String {
    ACCESS.text()
}

struct Lines(Mutex<Kept>);

struct Kept {
    lines: VecDeque<(UnixMillis, String)>,
    bytes: usize,
}

impl Lines {
    const fn new() -> Self {
        Self(Mutex::new(Kept { lines: VecDeque::new(), bytes: 0 }))
    }

    fn push(&self, at: UnixMillis, line: &[u8]) {
        let line = String::from_utf8_lossy(&line[..line.len().min(LINE_BYTES_MAX)]);
        let line = line.trim_end().to_owned();
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.bytes += line.len();
        kept.lines.push_back((at, line));
        while kept.bytes > LINES_BYTES_MAX
            && let Some((_, oldest)) = kept.lines.pop_front()
        {
            kept.bytes -= oldest.len();
        }
    }

    fn text(&self) -> String {
        let kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.lines.iter().map(|(at, line)| format!("{at} {line}\n")).collect()
    }
}

/// Keeps each line that is logged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keep;

/// Takes one line.
pub(crate) struct Keeper(&'static Lines);

impl MakeWriter<'_> for Keep {
    type Writer = Keeper;

    fn make_writer(&self) -> Keeper {
        Keeper(&LOG)
    }

    fn make_writer_for(&self, of: &Metadata<'_>) -> Keeper {
        Keeper(if of.target() == ACCESS_TARGET { &ACCESS } else { &LOG })
    }
}

impl io::Write for Keeper {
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
    fn the_newest_lines_are_kept_within_a_bound() {
        let lines = Lines::new();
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
    fn what_is_logged_is_kept_and_calls_apart() {
        let subscriber = tracing_subscriber::fmt().with_writer(Keep).finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!("an event of this test");
            tracing::info!(target: "mesh::access", "a call of this test");
        });
        assert!(log().contains("an event of this test") && !log().contains("a call of this"));
        assert!(access_log().contains("a call of this test"));
        Keeper(&ACCESS).flush().unwrap();
    }
}
