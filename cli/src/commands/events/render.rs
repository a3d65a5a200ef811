//! Formats events, one per line.

use mesh_core::api::Event;

use crate::output::sanitize;

/// How many hex digits of a SHA-256 sum are shown. JSON output has all of them.
const SUM_DIGITS: usize = 12;
const SHA256_DIGITS: usize = 64;
/// A longer value shifts the rest of its own line instead of widening every line.
const COLUMN_WIDTH_MAX: usize = 48;

/// The widths of the kind, subject and author columns. They only grow, so that the lines of
/// `--follow` stay aligned as far as possible.
#[derive(Debug)]
pub(super) struct Columns([usize; 3]);

impl Default for Columns {
    fn default() -> Self {
        Self([20, 16, 18])
    }
}

impl Columns {
    /// Widens the columns to fit `event`.
    pub(super) fn fit(&mut self, event: &Event) {
        for (width, cell) in self.0.iter_mut().zip(cells(event)) {
            *width = cell.chars().count().min(COLUMN_WIDTH_MAX).max(*width);
        }
    }

    /// Formats one event.
    pub(super) fn format(&self, event: &Event) -> String {
        let mut line = event.at.to_string();
        for (width, cell) in self.0.into_iter().zip(cells(event)) {
            line += &format!("  {cell:<width$}");
        }
        format!("{line}  {}", display(&event.text)).trim_end().to_owned()
    }
}

fn cells(event: &Event) -> [String; 3] {
    [display(&event.what), display(&event.subject), display(&event.by)]
}

/// Sanitizes `text` and abbreviates the SHA-256 sums in it.
fn display(text: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_hexdigit();
    let mut short = String::new();
    for piece in text.split_inclusive(is_separator) {
        let digits = piece.trim_end_matches(is_separator);
        if digits.len() == SHA256_DIGITS {
            short.extend(piece.chars().take(SUM_DIGITS).chain(piece.chars().skip(SHA256_DIGITS)));
        } else {
            short.push_str(piece);
        }
    }
    sanitize(&short)
}

#[cfg(test)]
mod tests {
    use mesh_core::time::UnixMillis;

    use super::*;

    fn event(subject: &str, by: &str, text: &str) -> Event {
        Event {
            at: UnixMillis(1_795_366_861_000),
            revision: None,
            what: "node_gone".to_owned(),
            subject: subject.to_owned(),
            by: by.to_owned(),
            text: text.to_owned(),
        }
    }

    #[test]
    fn event_is_formatted_as_one_line() {
        let line = Columns::default().format(&event("web-7", "mesh", "two\nlines"));
        let want = "2026-11-22T17:01:01Z  node_gone             web-7             mesh  ";
        assert!(
            line.starts_with(want) && line.ends_with("lines") && !line.contains('\n'),
            "{line}"
        );
    }

    #[test]
    fn columns_fit_the_longest_value() {
        let events = [
            event("web-7", "operator:alice (token:hxaas25cbw2n)", "TEXT"),
            event("a-node-with-a-rather-long-name", "mesh", "TEXT"),
        ];
        let mut columns = Columns::default();
        events.iter().for_each(|event| columns.fit(event));
        let [first, second] = events.map(|event| columns.format(&event));
        assert_eq!(first.find("operator"), second.find("mesh"));
        assert_eq!(first.find("TEXT"), second.find("TEXT"));
    }

    #[test]
    fn only_sums_are_abbreviated() {
        let sum = "0123456789abcdef".repeat(4);
        let text = format!("sha256:{sum}, é key {sum}");
        assert_eq!(display(&text), "sha256:0123456789ab, é key 0123456789ab");
        assert_eq!(display(&format!("{sum}0")), format!("{sum}0"));
    }
}
