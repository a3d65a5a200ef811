//! Readers for single TOML values. On failure, each reports a diagnostic and returns `None`.

use std::ops::{Range, RangeInclusive};
use std::str::FromStr;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::walk::{TomlReader, nearest};
use crate::time::parse_millis;

/// A TOML value with its span.
pub(crate) type Value<'t> = Spanned<DeValue<'t>>;

/// A table with the span of its header or braces.
#[derive(Clone)]
pub(crate) struct Table<'a, 't> {
    pub(crate) entries: &'a DeTable<'t>,
    pub(crate) span: Range<usize>,
}

impl<'a, 't> Table<'a, 't> {
    pub(crate) fn get(&self, key: &str) -> Option<&'a Value<'t>> {
        self.entries.get(key)
    }

    /// Iterates over the keys, their spans and their values.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'a str, Range<usize>, &'a Value<'t>)> {
        self.entries.iter().map(|(key, value)| (key.get_ref().as_ref(), key.span(), value))
    }
}

impl TomlReader<'_> {
    /// Reads `value` as a table. `label` and `expected` are used in the error message.
    pub(crate) fn table<'a, 't>(
        &mut self, label: &str, value: &'a Value<'t>, expected: &str,
    ) -> Option<Table<'a, 't>> {
        match value.get_ref() {
            DeValue::Table(entries) => Some(Table { entries, span: value.span() }),
            _ => self.mismatch(label, value, expected),
        }
    }

    /// Reads `value` as an array of 1 to `max` values.
    pub(crate) fn array<'a, 't>(
        &mut self, label: &str, value: &'a Value<'t>, expected: &str, max: usize,
    ) -> Option<&'a [Value<'t>]> {
        let DeValue::Array(items) = value.get_ref() else {
            return self.mismatch(label, value, expected);
        };
        if items.is_empty() {
            return self.mismatch(label, value, expected);
        }
        if items.len() > max {
            let found = items.len();
            self.error(value.span(), format!("{label} has {found} values, expected at most {max}"));
            return None;
        }
        Some(items)
    }

    /// Reads `value` as a string.
    pub(crate) fn string<'a>(
        &mut self, label: &str, value: &'a Value<'_>, expected: &str,
    ) -> Option<&'a str> {
        match value.get_ref() {
            DeValue::String(text) => Some(text.as_ref()),
            _ => self.mismatch(label, value, expected),
        }
    }

    /// Reads `value` as a string and parses it as `T`. A parse error is reported as is.
    pub(crate) fn parsed<T: FromStr<Err: std::fmt::Display>>(
        &mut self, label: &str, value: &Value<'_>, expected: &str,
    ) -> Option<T> {
        let text = self.string(label, value, expected)?;
        self.accept(value.span(), text.parse())
    }

    /// Reads `value` as a string that satisfies `is_valid`.
    pub(crate) fn string_if(
        &mut self, label: &str, value: &Value<'_>, expected: &str, is_valid: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let text = self.string(label, value, expected)?;
        if is_valid(text) { Some(text.to_owned()) } else { self.mismatch(label, value, expected) }
    }

    /// Reads `value` as a boolean.
    pub(crate) fn boolean(&mut self, label: &str, value: &Value<'_>) -> Option<bool> {
        value.get_ref().as_bool().or_else(|| self.mismatch(label, value, "true or false"))
    }

    /// Returns the value of `key`, or reports that it is missing.
    pub(crate) fn required<'a, 't>(
        &mut self, table_name: &str, table: &Table<'a, 't>, key: &str, example: &str,
    ) -> Option<&'a Value<'t>> {
        let value = table.get(key);
        if value.is_none() {
            let message = format!("{table_name} has no {key}, expected such as {key} = {example}");
            self.missing(table.span.clone(), message);
        }
        value
    }

    /// Reads the required `key` as a name.
    pub(crate) fn required_name<T: FromStr<Err: std::fmt::Display>>(
        &mut self, table_name: &str, table: &Table<'_, '_>, key: &str, example: &str,
    ) -> Option<T> {
        let value = self.required(table_name, table, key, &format!("{example:?}"))?;
        self.parsed(key, value, &format!("a name such as {example:?}"))
    }

    /// Reads the optional `key` as a list of 1 to `max` values like the string `example`.
    pub(crate) fn list_of<T>(
        &mut self, table: &Table<'_, '_>, key: &str, example: &str, max: usize,
        mut read: impl FnMut(&mut Self, &Value<'_>) -> Option<T>,
    ) -> Vec<T> {
        let Some(value) = table.get(key) else { return Vec::new() };
        let example = value.get_ref().as_str().unwrap_or(example);
        let items = self.array(key, value, &format!("a list such as [{example:?}]"), max);
        items.unwrap_or_default().iter().filter_map(|item| read(self, item)).collect()
    }

    /// Reports each of `keys` that `table` has. `context` says where they have no effect.
    pub(crate) fn reject_keys(&mut self, table: &Table<'_, '_>, keys: &[&str], context: &str) {
        for (key, span, _) in table.iter().filter(|(key, _, _)| keys.contains(key)) {
            self.error(span, format!("{key} has no effect {context}: remove it"));
        }
    }

    /// Unwraps `result`, or reports its error at `span`.
    pub(crate) fn accept<T, E: std::fmt::Display>(
        &mut self, span: Range<usize>, result: Result<T, E>,
    ) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.error(span, error.to_string());
                None
            }
        }
    }

    /// Reads `value` as one of `choices`.
    pub(crate) fn choice<T: Copy>(
        &mut self, label: &str, value: &Value<'_>, choices: &[(&str, T)],
    ) -> Option<T> {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        let expected = one_of(&names);
        let text = self.string(label, value, &expected)?;
        if let Some((_, found)) = choices.iter().find(|(name, _)| *name == text) {
            return Some(*found);
        }
        let hint = nearest(text, &names).map(|suggestion| format!("did you mean {suggestion:?}?"));
        let message = format!("{label} is {}, expected {expected}", describe(value));
        self.error_with_hint(value.span(), message, hint);
        None
    }

    /// Reads `value` as an integer within `range`.
    pub(crate) fn integer(
        &mut self, label: &str, value: &Value<'_>, range: RangeInclusive<u32>,
    ) -> Option<u32> {
        let number = match value.get_ref() {
            DeValue::Integer(digits) => i64::from_str_radix(digits.as_str(), digits.radix()).ok(),
            _ => None,
        };
        match number.and_then(|number| u32::try_from(number).ok()) {
            Some(number) if range.contains(&number) => Some(number),
            Some(_) | None => {
                let expected = format!("a number from {} to {}", range.start(), range.end());
                self.mismatch(label, value, &expected)
            }
        }
    }

    /// Reads `value` as a duration within `range`, in milliseconds.
    pub(crate) fn duration(
        &mut self, label: &str, value: &Value<'_>, range: RangeInclusive<u64>,
    ) -> Option<u64> {
        let expected = "a duration such as \"250ms\", \"2s\" or \"1m\"";
        let text = self.string(label, value, expected)?;
        let Some(ms) = parse_millis(text) else {
            return self.mismatch(label, value, expected);
        };
        if range.contains(&ms) {
            return Some(ms);
        }
        let (min, max) = (format_duration(*range.start()), format_duration(*range.end()));
        self.mismatch(label, value, &format!("{min} to {max}"))
    }

    /// Reports that `label` is `value` rather than `expected`.
    pub(crate) fn mismatch<T>(
        &mut self, label: &str, value: &Value<'_>, expected: &str,
    ) -> Option<T> {
        let message = format!("{label} is {}, expected {expected}", describe(value));
        self.error(value.span(), message);
        None
    }
}

/// Formats `names` as `"a", "b" or "c"`.
pub(super) fn one_of(names: &[&str]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
    match quoted.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, rest)) => format!("{} or {last}", rest.join(", ")),
        None => "nothing".to_owned(),
    }
}

/// Describes a value for an error message.
fn describe(value: &Value<'_>) -> String {
    match value.get_ref() {
        DeValue::String(text) => match text.char_indices().nth(80) {
            Some((at, _)) => format!("{:?}...", text.get(..at).unwrap_or("")),
            None => format!("{text:?}"),
        },
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        DeValue::Boolean(flag) => flag.to_string(),
        DeValue::Datetime(_) => "a date or time".to_owned(),
        DeValue::Array(items) if items.is_empty() => "an empty array".to_owned(),
        DeValue::Array(_) => "an array".to_owned(),
        DeValue::Table(_) => "a table".to_owned(),
    }
}

/// The units that are printed. Release 0.1.0 reads only a whole number with one of these.
const UNITS: [(&str, u64); 4] = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000)];

/// Formats `ms` milliseconds as a whole number of the largest possible unit.
pub(crate) fn format_duration(ms: u64) -> String {
    let fits = |(_, scale): &&(&str, u64)| ms >= *scale && ms.is_multiple_of(*scale);
    match UNITS.iter().rev().find(fits) {
        Some((unit, scale)) => format!("{}{unit}", ms / scale),
        None => format!("{ms}ms"),
    }
}
