//! [`Frames`]: lines as a sink takes them, and how far they are written.

use mesh_core::name::NodeName;

use super::entry::{Batch, Entry, Known};
use super::format::{Format, escape, key, put};

/// What stands around a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wrap {
    /// The end of a line.
    Line,
    /// A message of syslog (RFC 5424).
    Syslog,
    /// The same behind its length, for a stream (RFC 6587).
    SyslogStream,
    /// Fields of the journal.
    Journal,
}

/// About what a line takes.
const LINE_BYTES: usize = 320;

/// Makes frames.
#[derive(Debug)]
pub(super) struct Framer {
    pub(super) format: Format,
    pub(super) wrap: Wrap,
    pub(super) node: NodeName,
}

/// Some lines, of which the first are written.
#[derive(Debug, Default)]
pub(super) struct Frames {
    text: String,
    /// Where each ends.
    ends: Vec<usize>,
    written: usize,
}

/// By what name the lines are filed: of its own, so that one finds them apart from what the agent says
/// of itself.
const PROGRAM: &str = "mesh-access";

/// Of the facility `daemon`, informational.
const PRIORITY: u8 = 3 * 8 + 6;

impl Framer {
    /// Makes frames of all calls in `batch`, and leaves it empty.
    pub(super) fn frames(&self, batch: &mut Batch) -> Frames {
        if self.wrap == Wrap::Line
            && self.format == Format::Json
            && let Some((text, ends)) = batch.take_lines()
        {
            return Frames { text, ends, written: 0 };
        }
        let mut frames = Frames::default();
        frames.text.reserve(batch.len() * LINE_BYTES);
        for entry in batch.entries() {
            let text = &mut frames.text;
            let from = text.len();
            self.write(entry, text);
            if self.wrap == Wrap::SyslogStream {
                text.insert_str(from, &format!("{} ", text.len() - from));
            }
            frames.ends.push(frames.text.len());
        }
        batch.clear();
        frames
    }

    fn write(&self, entry: Entry<'_>, text: &mut String) {
        match self.wrap {
            Wrap::Line => {
                self.format.write(entry, text);
                text.push('\n');
            }
            Wrap::Syslog | Wrap::SyslogStream => {
                put(text, format_args!("<{PRIORITY}>1 "));
                entry.at.write_with_millis(text);
                let process = std::process::id();
                put(text, format_args!(" {} {PROGRAM} {process} call - ", self.node));
                self.format.write(entry, text);
            }
            Wrap::Journal => {
                put(text, format_args!("PRIORITY=6\nSYSLOG_IDENTIFIER={PROGRAM}\nMESSAGE="));
                self.format.write(entry, text);
                text.push('\n');
                for (attribute, value) in entry.all() {
                    put(text, format_args!("MESH_{}=", key(attribute).to_uppercase()));
                    match value {
                        // no value has an end of a line in it
                        Known::Text(value) => escape(value, text),
                        Known::Number(value) => put(text, format_args!("{value}")),
                    }
                    text.push('\n');
                }
            }
        }
    }
}

impl Frames {
    /// What is not written yet.
    pub(super) fn rest(&self) -> &[u8] {
        self.text.as_bytes().get(self.written..).unwrap_or_default()
    }

    /// The same up to the end of the frame with which that comes to `bytes`: no line is cut, for
    /// another process may append to the file too.
    pub(super) fn piece(&self, bytes: usize) -> &[u8] {
        let last = self.ends.partition_point(|end| *end < self.written + bytes);
        let end = self.ends.get(last).copied().unwrap_or(self.text.len());
        self.text.as_bytes().get(self.written..end).unwrap_or_default()
    }

    /// The same of the first frame that is not written whole.
    pub(super) fn next(&self) -> &[u8] {
        let end = self.ends.get(self.passed());
        end.and_then(|end| self.text.as_bytes().get(self.written..*end)).unwrap_or_default()
    }

    pub(super) fn is_done(&self) -> bool {
        self.written >= self.text.len()
    }

    /// Its memory, for others.
    pub(super) fn into_text(self) -> String {
        self.text
    }

    /// How many lines are behind it.
    pub(super) fn passed(&self) -> usize {
        self.ends.partition_point(|end| *end <= self.written)
    }

    /// That so many more bytes are written.
    pub(super) fn advance(&mut self, bytes: usize) {
        self.written += bytes;
    }

    /// Goes back to the beginning of a frame that was begun: its other part is elsewhere.
    pub(super) fn again(&mut self) {
        let before = self.passed().checked_sub(1).and_then(|last| self.ends.get(last));
        self.written = before.copied().unwrap_or(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_that_was_begun_elsewhere_begins_anew() {
        let mut frames =
            Frames { text: "one\ntwo\n".to_owned(), ends: vec![4, 8], ..Frames::default() };
        frames.advance(2);
        assert_eq!(frames.next(), b"e\n");
        frames.again();
        assert_eq!(frames.rest(), b"one\ntwo\n");
        frames.advance(4);
        frames.again();
        assert_eq!((frames.next(), frames.is_done()), (&b"two\n"[..], false));
        assert_eq!(frames.passed(), 1);
        frames.advance(3);
        frames.again();
        assert_eq!(frames.rest(), b"two\n");
        frames.advance(4);
        assert!(frames.is_done() && frames.next().is_empty());
        frames.again();
        assert!(frames.is_done(), "all of them are whole");
    }
}
