//! Prints command results as tables or JSON.
//!
//! Everything printed through this module is escaped, so that no text from a user can control the
//! terminal. A value that must also stay on one line goes through `sanitize` first.

use std::io::Write;

use clap::ValueEnum;
use comfy_table::{Cell, ContentArrangement, Table, presets};
use mesh_net::escape;
use serde::Serialize;

use crate::error::CliError;

const GREEN: &str = "\u{1b}[32m";
const RED: &str = "\u{1b}[31m";
const RESET: &str = "\u{1b}[0m";

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable text
    #[default]
    Table,
    /// JSON, as returned by the API
    Json,
}

/// Prints results in the selected format.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    format: Format,
}

impl Output {
    /// Creates an output for `format`.
    pub fn new(format: Format) -> Self {
        Self { format }
    }

    /// Returns the selected format.
    pub fn format(&self) -> Format {
        self.format
    }

    /// Prints `value` as JSON, or the result of `text` in table format.
    ///
    /// # Errors
    /// `CliError::Output` if standard output cannot be written.
    pub fn show<T: Serialize + ?Sized>(
        &self, value: &T, text: impl FnOnce() -> String,
    ) -> Result<(), CliError> {
        match self.format {
            Format::Table => line(&text()),
            Format::Json => json_line(serde_json::to_string_pretty(value)),
        }
    }
}

impl Output {
    /// Prints one value of a stream: as one line of JSON, or the result of `text`, if any, in table
    /// format.
    ///
    /// # Errors
    /// The same as `show`.
    pub fn line<T: Serialize + ?Sized>(
        &self, value: &T, text: impl FnOnce() -> Option<String>,
    ) -> Result<(), CliError> {
        match self.format {
            Format::Table => text().map_or(Ok(()), |text| line(&text)),
            Format::Json => json_line(serde_json::to_string(value)),
        }
    }
}

/// Prints `text` and a newline to standard output. Colors are stripped unless the output supports
/// them.
pub(crate) fn line(text: &str) -> Result<(), CliError> {
    let (text, mut out) = (printable(text), anstream::stdout().lock());
    let end = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
    write!(out, "{text}{end}").and_then(|()| out.flush()).map_err(CliError::Output)
}

/// Prints `text` to standard error. Used for progress and hints, never for results.
pub fn note(text: &str) {
    // Standard error may be closed, which must not affect the result.
    let _ = writeln!(anstream::stderr().lock(), "{}", printable(text));
}

fn json_line(encoded: serde_json::Result<String>) -> Result<(), CliError> {
    line(&escape::json(&encoded.map_err(|error| CliError::Output(error.into()))?))
}

/// Escapes the hidden characters in `text`, except line breaks, tabs and this module's colors.
pub(crate) fn printable(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for (at, character) in text.char_indices() {
        let is_kept = |kept: &&str| text.get(at..).is_some_and(|rest| rest.starts_with(*kept));
        if character.is_control() && ["\n", "\r\n", "\t", GREEN, RED, RESET].iter().any(is_kept) {
            out.push(character);
        } else {
            escape::push_escaped(&mut out, character);
        }
    }
    out
}

/// Formats a borderless table whose columns are two spaces apart.
pub(crate) fn table(headers: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(headers.iter().map(Cell::new));
    for row in rows {
        table.add_row(row.iter().map(|cell| Cell::new(sanitize(cell))));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    let lines: Vec<String> = table.lines().map(|line| line.trim_end().to_owned()).collect();
    lines.join("\n")
}

/// Joins `items` with commas, or returns `-` if there are none.
pub(crate) fn comma_list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() { "-".to_owned() } else { items.join(",") }
}

/// Makes untrusted `text` one line: replaces control characters, and escapes other hidden ones.
pub(crate) fn sanitize(text: &str) -> String {
    escape::one_line(&text.replace(char::is_control, "\u{fffd}"))
}

/// Colors `text` green.
pub(crate) fn green(text: &str) -> String {
    format!("{GREEN}{text}{RESET}")
}

/// Colors `text` red.
pub(crate) fn red(text: &str) -> String {
    format!("{RED}{text}{RESET}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_align_without_trailing_space_or_control_characters() {
        let rows = [vec!["a\u{1b}[2J".to_owned(), "1".to_owned()], vec!["bb".into(), "é".into()]];
        let want = "NAME   N\na\u{fffd}[2J  1\nbb     é";
        assert_eq!(table(&["NAME", "N"], rows), want);
    }

    #[test]
    fn only_layout_and_colors_are_printed_raw() {
        let layout = format!("{}\tü\r\n{}\n", green("ok"), red("fail"));
        assert_eq!(printable(&layout), layout);
        assert_eq!(printable("a\u{202e}b\u{1b}[2J\u{7}\rc"), r"a\u202eb\u001b[2J\u0007\rc");
        assert_eq!(sanitize("a\u{202e}\nb"), "a\\u202e\u{fffd}b");
    }
}
