//! Adds detail to the TOML parser's syntax errors.

use std::ops::Range;

use super::diagnostic::LineIndex;

/// Returns the span and message for `error`.
pub(super) fn explain(
    lines: &LineIndex<'_>, error: &toml::de::Error, text_len: usize,
) -> (Range<usize>, String) {
    let end = text_len..text_len;
    match error.message() {
        "duplicate key" => {
            let span = error.span().unwrap_or(end);
            let message = duplicate(lines, &span);
            (span, message)
        }
        "recursion limit" | "cannot recurse further; max recursion depth met" => {
            let span = error.span().or_else(|| deep_key(lines)).unwrap_or(end);
            (span, "nested too deep, expected fewer than 80 levels".to_owned())
        }
        other => {
            let span = error.span().unwrap_or(end);
            let mut message = format!("{other}, found {}", describe_found(lines, &span));
            if other.contains("unquoted key") && lines.rest(span.start).starts_with('*') {
                message += ": a pattern needs quotes, as in [[allow.\"shop-*\"]]";
            }
            (span, message)
        }
    }
}

/// Describes the first character of `span` unambiguously.
fn describe_found(lines: &LineIndex<'_>, span: &Range<usize>) -> String {
    let rest = lines.rest(span.start);
    if rest.starts_with('\n') || rest.starts_with("\r\n") {
        return "the end of the line".to_owned();
    }
    match rest.chars().next() {
        None => "the end of the file".to_owned(),
        Some(c) if c.is_ascii() => format!("{c:?}"),
        Some(c) => format!("{c:?} (U+{:04X})", u32::from(c)),
    }
}

/// Finds the first line with too many dots for a key, because the parser reports no position for
/// that error.
fn deep_key(lines: &LineIndex<'_>) -> Option<Range<usize>> {
    let deep = |line: &usize| lines.line(*line).bytes().filter(|b| *b == b'.').count() >= 80;
    let line = (1..=lines.count()).find(deep)?;
    Some(lines.span_of(line))
}

fn duplicate(lines: &LineIndex<'_>, span: &Range<usize>) -> String {
    let line = lines.line_at(span.start);
    match header(lines.line(line)) {
        Some(name) => {
            let first = (1..line).find(|at| header(lines.line(*at)) == Some(name));
            format!("{name} is declared twice{}", first_line_suffix(first))
        }
        None => {
            let key = lines.span(span);
            let above = (1..line).rev().take_while(|at| header(lines.line(*at)).is_none());
            let first = above.into_iter().find(|at| assigns_key(lines.line(*at), key));
            format!("key {key:?} is given twice{}", first_line_suffix(first))
        }
    }
}

fn first_line_suffix(first: Option<usize>) -> String {
    first.map_or_else(String::new, |line| format!(", first at line {line}"))
}

/// Returns the name in a table header line, such as `service.orders` for `[service.orders]`.
fn header(line: &str) -> Option<&str> {
    let inner = line.trim_start().strip_prefix('[')?;
    Some(inner.split(']').next().unwrap_or(inner).trim_start_matches('[').trim())
}

/// Returns whether `line` assigns a value to `key`.
fn assigns_key(line: &str, key: &str) -> bool {
    line.trim_start().strip_prefix(key).is_some_and(|rest| rest.trim_start().starts_with('='))
}
