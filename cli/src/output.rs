//! Prints command results as tables or JSON.

use std::io::Write;

use clap::ValueEnum;
use comfy_table::{Cell, ContentArrangement, Table, presets};
use serde::Serialize;

use crate::error::CliError;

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
            Format::Json => line(&json(value)?),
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
            Format::Json => line(
                &serde_json::to_string(value).map_err(|error| CliError::Output(error.into()))?,
            ),
        }
    }
}

/// Prints `text` and a newline to standard output. Colors are stripped unless the output supports
/// them.
pub(crate) fn line(text: &str) -> Result<(), CliError> {
    let mut out = anstream::stdout().lock();
    let end = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
    write!(out, "{text}{end}").and_then(|()| out.flush()).map_err(CliError::Output)
}

/// Prints `text` to standard error. Used for progress and hints, never for results.
pub fn note(text: &str) {
    // Standard error may be closed, which must not affect the result.
    let _ = writeln!(anstream::stderr().lock(), "{text}");
}

fn json<T: Serialize + ?Sized>(value: &T) -> Result<String, CliError> {
    serde_json::to_string_pretty(value).map_err(|error| CliError::Output(error.into()))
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

/// Replaces the control characters in `text`, so that untrusted text cannot control the terminal.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { char::REPLACEMENT_CHARACTER } else { c }).collect()
}

/// Colors `text` green.
pub(crate) fn green(text: &str) -> String {
    format!("\u{1b}[32m{text}\u{1b}[0m")
}

/// Colors `text` red.
pub(crate) fn red(text: &str) -> String {
    format!("\u{1b}[31m{text}\u{1b}[0m")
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
}
