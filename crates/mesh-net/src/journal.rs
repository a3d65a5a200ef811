//! Logs to the systemd journal: a readable message, plus one journal field per event field, such as
//! `MESH_SERVICE=orders`.
//!
//! The logging thread may be serving requests. A stalled journal therefore delays one line briefly,
//! and later lines not at all.

use std::fmt::{self, Debug, Write};
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::io::Errno;
use rustix::net::{SendFlags, send};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::escape::push_escaped;
use crate::limits::journal::{LINE_BYTES_MAX, SEND_WITHIN};

/// The socket for systemd-journald's "Native Journal Protocol".
const SOCKET: &str = "/run/systemd/journal/socket";

/// A connection to the local journal.
#[derive(Debug)]
pub(crate) struct Journal {
    socket: UnixDatagram,
    /// The syslog identifier (`journalctl -t`).
    program: String,
    /// Whether the last send timed out.
    stalled: AtomicBool,
}

impl Journal {
    /// Connects to the journal.
    ///
    /// # Errors
    /// Fails if there is no journal or it is not accessible.
    pub(crate) fn open() -> io::Result<Self> {
        let program = std::env::current_exe()?;
        let program = program.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Self::at(Path::new(SOCKET), program)
    }

    fn at(path: &Path, program: String) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(path)?;
        socket.set_write_timeout(Some(SEND_WITHIN))?;
        Ok(Self { socket, program, stalled: AtomicBool::new(false) })
    }

    /// Sends a line. If the journal does not accept it, falls back to standard error, which also
    /// goes to the journal.
    fn send(&self, line: &JournalLine, event: &Event<'_>) {
        let (level, target) = (*event.metadata().level(), event.metadata().target());
        let JournalLine { text, fields } = line;
        let program = &self.program;
        let frame = format!(
            "PRIORITY={}\nSYSLOG_IDENTIFIER={program}\nMESH_TARGET={target}\nMESSAGE={level:>5} {target}: {text}\n{fields}",
            priority(level)
        );
        let wait_flags = match self.stalled.load(Ordering::Relaxed) {
            true => SendFlags::DONTWAIT,
            false => SendFlags::empty(),
        };
        let sent = send(&self.socket, frame.as_bytes(), SendFlags::NOSIGNAL | wait_flags);
        self.stalled.store(sent == Err(Errno::AGAIN), Ordering::Relaxed);
        if sent.is_err() {
            // If this fails too, the most recent lines are still kept in memory.
            let line = format!("<{}>{level:>5} {target}: {text}\n", priority(level));
            drop(Stderr.write_all(line.as_bytes()));
        }
    }
}

/// A writer for standard error. If that is a socket, as it is under journald, a line is dropped
/// when the buffer is full instead of blocking.
#[derive(Debug)]
pub(crate) struct Stderr;

impl io::Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match send_or_drop(io::stderr(), line) {
            Err(Errno::NOTSOCK) => io::stderr().write(line),
            sent => Ok(sent?),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends `line` without blocking. If the buffer is full, drops the line and reports success.
fn send_or_drop(socket: impl AsFd, line: &[u8]) -> Result<usize, Errno> {
    match send(socket, line, SendFlags::NOSIGNAL | SendFlags::DONTWAIT) {
        Err(Errno::AGAIN) => Ok(line.len()),
        sent => sent,
    }
}

impl<S: Subscriber> Layer<S> for Journal {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut line = JournalLine::default();
        event.record(&mut line);
        self.send(&line, event);
    }
}

/// Returns the syslog(3) priority for `level`.
pub(crate) fn priority(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        Level::DEBUG | Level::TRACE => 7,
    }
}

/// An event's readable text and its journal fields. Values never contain a newline, which would
/// allow injecting another field.
#[derive(Debug, Default)]
struct JournalLine {
    text: String,
    fields: String,
}

impl JournalLine {
    fn add(&mut self, field: &Field, plain: fmt::Arguments<'_>, quoted: fmt::Arguments<'_>) {
        if self.text.len() + self.fields.len() > LINE_BYTES_MAX {
            return;
        }
        // Writing to a string cannot fail.
        let _ = match field.name() {
            "message" => write!(OneLine(&mut self.text), "{plain}"),
            name => {
                let space = if self.text.is_empty() { "" } else { " " };
                write!(OneLine(&mut self.text), "{space}{name}={quoted}").and_then(|()| {
                    let key = name
                        .to_ascii_uppercase()
                        .replace(|c: char| !c.is_ascii_alphanumeric(), "_");
                    write!(self.fields, "MESH_{key}=")?;
                    write!(OneLine(&mut self.fields), "{plain}")?;
                    self.fields.write_char('\n')
                })
            }
        };
    }
}

impl Visit for JournalLine {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, format_args!("{value}"), format_args!("{value:?}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.add(field, format_args!("{value:?}"), format_args!("{value:?}"));
    }
}

/// A writer that escapes hidden characters.
struct OneLine<'a>(&'a mut String);

impl Write for OneLine<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for c in text.chars() {
            push_escaped(self.0, c);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use std::os::unix::net::UnixStream;
    use std::time::Instant;

    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn stalled_journal_does_not_block_logging() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("journal");
        let _silent = UnixDatagram::bind(&path).unwrap();
        let journal = Journal::at(&path, "meshd".to_owned()).unwrap();
        let began = Instant::now();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(journal), || {
            (0..2_000).for_each(|number| tracing::info!(number, "a line that is never read"));
        });
        // Otherwise every line would wait for the full timeout.
        assert!(began.elapsed() < SEND_WITHIN * 100, "{:?}", began.elapsed());

        let (near, _silent) = UnixStream::pair().unwrap();
        let line = [b'x'; 1000];
        assert!((0..10_000).all(|_| send_or_drop(&near, &line) == Ok(line.len())));
    }

    #[test]
    fn event_is_sent_as_message_and_fields() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("journal");
        let far = UnixDatagram::bind(&path).unwrap();
        let journal = Journal::at(&path, "meshd".to_owned()).unwrap();
        let from = "n1\nPRIORITY=0";
        tracing::subscriber::with_default(tracing_subscriber::registry().with(journal), || {
            tracing::warn!(node = from, took_ms = 7, error = %"no route", "host is late");
        });
        let mut frame = [0; 4096];
        let read = far.recv(&mut frame).unwrap();
        let target = module_path!();
        let want = format!(
            "PRIORITY=4\nSYSLOG_IDENTIFIER=meshd\nMESH_TARGET={target}\n\
             MESSAGE= WARN {target}: host is late node=\"n1\\nPRIORITY=0\" took_ms=7 error=no route\n\
             MESH_NODE=n1\\nPRIORITY=0\nMESH_TOOK_MS=7\nMESH_ERROR=no route\n"
        );
        assert_eq!(str::from_utf8(&frame[..read]).unwrap(), want);
    }
}
