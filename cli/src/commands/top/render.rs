//! How it looks: lines of text for a terminal of any size. Pure.

use mesh_core::api::Window;
use mesh_core::flow::Traffic;

use super::model::{Model, Row, View};
use crate::output::plain;
use crate::util::numbers::{percent, percentile, rate};
use crate::util::time::coarse;

/// What a line is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    Plain,
    /// Where one is.
    Title,
    /// The names of columns, and of keys.
    Head,
    /// The row that is chosen.
    Chosen,
    /// Some of it fails.
    Bad,
}

/// One line, as wide as the terminal.
pub(super) type Line = (Style, String);

/// The whole screen: columns and rows as `size` says.
pub(super) fn draw(
    model: &Model, rows: &[Row], window: &Window, (width, height): (usize, usize),
) -> Vec<Line> {
    let ms = window.known_ms();
    let mut lines = vec![(Style::Title, title(model, rows, ms)), (Style::Head, head(model, width))];
    let room = height.saturating_sub(lines.len() + 1);
    let first = (model.at + 1).saturating_sub(room);
    for (number, row) in rows.iter().enumerate().skip(first).take(room) {
        let style = match number == model.at {
            true => Style::Chosen,
            false if row.traffic.failed * 100 > row.traffic.calls => Style::Bad,
            false => Style::Plain,
        };
        let mark = if style == Style::Chosen { '>' } else { ' ' };
        let names = row.names.get(opened(model).len()..).unwrap_or_default();
        lines.push((style, line(mark, names, &numbers(&row.traffic, ms), width)));
    }
    if rows.is_empty() && room > 0 {
        let text =
            if model.filter.is_empty() { "  nothing was called" } else { "  no name has that" };
        lines.push((Style::Plain, text.to_owned()));
    }
    lines.resize(height.saturating_sub(1), (Style::Plain, String::new()));
    lines.push((Style::Head, foot(model)));
    lines.truncate(height);
    for (_, text) in &mut lines {
        *text = fitted(text, width);
    }
    lines
}

/// The same with `error` above the last line.
pub(super) fn with_error(mut lines: Vec<Line>, error: Option<&str>) -> Vec<Line> {
    let above = lines.len().checked_sub(2).and_then(|at| lines.get_mut(at));
    if let (Some(error), Some((style, text))) = (error, above) {
        (*style, *text) =
            (Style::Bad, fitted(&format!("this is old: {error}"), text.chars().count()));
    }
    lines
}

fn title(model: &Model, rows: &[Row], ms: u64) -> String {
    let mut all = Traffic::default();
    rows.iter().for_each(|row| all.add(&row.traffic));
    let within = match opened(model) {
        [] => String::new(),
        [dst] => format!(" of {dst}"),
        [dst, src, ..] => format!(" of {dst} by {src}"),
    };
    let held = if model.is_held { "  HELD" } else { "" };
    let filter = match (model.is_typing, model.filter.as_str()) {
        (false, "") => String::new(),
        (typing, filter) => format!("  /{filter}{}", if typing { "_" } else { "" }),
    };
    let (view, sort, span) = (model.view.as_str(), model.sort.as_str(), coarse(ms));
    let (rate, failed) = (rate(all.calls, ms), percent(all.failed, all.calls));
    format!(
        "mesh top: {view}{within}, the last {span}  {rate}  failed {failed}  by {sort}{filter}{held}"
    )
}

/// The names that all rows have, and none shows.
fn opened(model: &Model) -> &[String] {
    model.opened.last().map_or(&[], |opened| &opened.names)
}

fn head(model: &Model, width: usize) -> String {
    let names: &[&str] = match model.view {
        View::Services => &["SERVICE"],
        View::Edges => &["SERVICE", "FROM"],
        View::Routes => &["SERVICE", "FROM", "FOR"],
    };
    let names = names.iter().skip(opened(model).len());
    let names: Vec<String> = names.map(|name| (*name).to_owned()).collect();
    line(' ', &names, &["RATE", "FAILED", "REFUSED", "P50", "P99"].map(str::to_owned), width)
}

fn numbers(traffic: &Traffic, ms: u64) -> [String; 5] {
    let Traffic { calls, failed, denied, limited, latency, .. } = traffic;
    [
        rate(*calls, ms),
        percent(*failed, *calls),
        percent(denied + limited, *calls),
        percentile(latency, 50),
        percentile(latency, 99),
    ]
}

/// Names to the left, in columns, the last of which has what is left; numbers to the right.
fn line(mark: char, names: &[String], numbers: &[String; 5], width: usize) -> String {
    let numbers: String = numbers.iter().map(|number| format!("{number:>NUMBER$}")).collect();
    let room = width.saturating_sub(numbers.chars().count());
    let mut text = format!("{mark} ");
    for (at, name) in names.iter().enumerate() {
        let left = room.saturating_sub(text.chars().count());
        let part =
            if at + 1 == names.len() { left } else { (room / (names.len() + 1) + 1).min(left) };
        text.push_str(&fitted(&shortened(&plain(name), part.saturating_sub(1)), part));
    }
    text + &numbers
}

fn foot(model: &Model) -> String {
    let keys = match model.is_typing {
        true => "type a part of a name   enter keep   esc clear",
        false => "enter open  esc back  1-3 view  / filter  s sort  r reverse  space hold  q quit",
    };
    keys.to_owned()
}

/// `text` in at most `width` characters, with `~` where it was cut.
fn shortened(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    text.chars().take(width.saturating_sub(1)).chain(['~']).take(width).collect()
}

/// `text` in exactly `width` characters.
fn fitted(text: &str, width: usize) -> String {
    let cut: String = text.chars().take(width).collect();
    format!("{cut:<width$}")
}

/// Characters of a column of numbers.
const NUMBER: usize = 9;
