//! Errors in a source file, with their position and an excerpt.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// An error at a position in a file.
///
/// It prints as `orders.toml:3:1: unknown key ...`, followed by the source line with a caret under
/// it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Diagnostic {
    /// The file's name, as it was given.
    pub file: String,
    /// The line number, starting at 1.
    pub line: u32,
    /// The column in characters, starting at 1.
    pub column: u32,
    /// The source line. For a line over 200 characters, only the part around the column.
    pub excerpt: String,
    /// The number of characters in `excerpt` before the error.
    pub indent: u32,
    /// The length of the error in characters, at least 1.
    pub width: u32,
    /// What was found and what is expected.
    pub message: String,
    /// A suggested fix.
    pub hint: Option<String>,
}

impl Diagnostic {
    /// Creates a diagnostic for the byte range `span` of `text`, the contents of `file`. The span
    /// is clipped to its first line.
    pub fn at(file: &str, text: &str, span: Range<usize>, message: String) -> Self {
        LineIndex::new(file, text).diagnostic(span, message, None)
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, line, column, message, .. } = self;
        let file = file.replace(char::is_control, "\u{fffd}");
        writeln!(f, "{file}:{line}:{column}: {message}")?;
        // A control character could move the terminal's cursor, and a tab would misalign the caret.
        let plain = |c: char| match c {
            '\t' => ' ',
            c if c.is_control() => char::REPLACEMENT_CHARACTER,
            c => c,
        };
        let excerpt: String = self.excerpt.chars().map(plain).collect();
        let (indent, width) = (self.indent as usize, self.width as usize);
        writeln!(f, "    {excerpt}")?;
        write!(f, "    {:indent$}{:^<width$}", "", "")?;
        match &self.hint {
            Some(hint) => write!(f, "\n    hint: {hint}"),
            None => Ok(()),
        }
    }
}

/// A text with the offsets of its lines.
pub(super) struct LineIndex<'t> {
    file: &'t str,
    text: &'t str,
    starts: Vec<usize>,
}

const EXCERPT_CHARS_MAX: usize = 200;
const EXCERPT_CHARS_BEFORE: usize = 60;
const MESSAGE_CHARS_MAX: usize = 800;

impl<'t> LineIndex<'t> {
    pub(super) fn new(file: &'t str, text: &'t str) -> Self {
        let breaks = text.bytes().enumerate().filter(|&(_, b)| b == b'\n').map(|(at, _)| at + 1);
        Self { file, text, starts: std::iter::once(0).chain(breaks).collect() }
    }

    /// Returns the 1-based line that contains the byte offset `at`.
    pub(super) fn line_at(&self, at: usize) -> usize {
        self.starts.partition_point(|start| *start <= at)
    }

    /// Returns the text of the 1-based `line` without its line ending, or an empty string if there
    /// is no such line.
    pub(super) fn line(&self, line: usize) -> &'t str {
        let Some(start) = line.checked_sub(1).and_then(|at| self.starts.get(at)) else { return "" };
        let end = self.starts.get(line).copied().unwrap_or(self.text.len());
        let text = self.text.get(*start..end).unwrap_or("");
        text.trim_end_matches('\n').trim_end_matches('\r')
    }

    /// Returns the number of lines, which is at least 1.
    pub(super) fn count(&self) -> usize {
        self.starts.len()
    }

    /// Returns the text from the byte offset `at`, or an empty string if `at` is past the end or
    /// inside a character.
    pub(super) fn rest(&self, at: usize) -> &'t str {
        self.text.get(at..).unwrap_or("")
    }

    /// Returns the span of the 1-based `line`, without trailing whitespace.
    pub(super) fn span_of(&self, line: usize) -> Range<usize> {
        let at = line.checked_sub(1).and_then(|at| self.starts.get(at)).copied().unwrap_or(0);
        at..at + self.line(line).trim_end().len()
    }

    /// Returns the text of `span`, or an empty string if the span is invalid.
    pub(super) fn span(&self, span: &Range<usize>) -> &'t str {
        self.text.get(span.clone()).unwrap_or("")
    }

    /// Creates a diagnostic for `span`, clipped to its first line.
    pub(super) fn diagnostic(
        &self, span: Range<usize>, message: String, hint: Option<String>,
    ) -> Diagnostic {
        let line = self.line_at(span.start);
        let start = line.checked_sub(1).and_then(|at| self.starts.get(at)).copied().unwrap_or(0);
        let text = self.line(line);
        let column_of = |at: usize| {
            let bytes = at.saturating_sub(start).min(text.len());
            text.char_indices().take_while(|(at, _)| *at < bytes).count()
        };
        let (from, to) = (column_of(span.start), column_of(span.end));
        let chars = text.chars().count();
        let skip =
            if chars > EXCERPT_CHARS_MAX { from.saturating_sub(EXCERPT_CHARS_BEFORE) } else { 0 };
        let excerpt: String = text.chars().skip(skip).take(EXCERPT_CHARS_MAX).collect();
        let indent = from - skip;
        let max_width = EXCERPT_CHARS_MAX.saturating_sub(indent);
        Diagnostic {
            file: self.file.to_owned(),
            line: to_u32(line),
            column: to_u32(from + 1),
            excerpt,
            indent: to_u32(indent),
            width: to_u32(to.saturating_sub(from).clamp(1, max_width.max(1))),
            message: clip(message, MESSAGE_CHARS_MAX),
            hint: hint.map(|hint| clip(hint, MESSAGE_CHARS_MAX)),
        }
    }

    /// Creates a diagnostic for the whole 1-based `line`.
    pub(super) fn about_line(&self, line: u32, message: String) -> Diagnostic {
        self.diagnostic(self.span_of(line as usize), message, None)
    }
}

impl Diagnostic {
    /// Creates a diagnostic for the whole 1-based `line` of `text`.
    pub(crate) fn about_line(file: &str, text: &str, line: u32, message: String) -> Self {
        LineIndex::new(file, text).about_line(line, message)
    }
}

fn clip(text: String, chars: usize) -> String {
    match text.char_indices().nth(chars) {
        Some((at, _)) => format!("{}...", text.get(..at).unwrap_or("")),
        None => text,
    }
}

fn to_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
