//! Readers for the kinds of values that several policy keys share: percentages, sizes, header names,
//! hosts and paths.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::{Range, RangeInclusive};

use percent_encoding::{AsciiSet, utf8_percent_encode};
use toml::de::DeValue;

use crate::path::canonical;
use crate::policy::Percent;
use crate::quantity::parse_size;
use crate::tomltext::{Table, TomlReader, Value, string};

const MILLIONTHS_PER_PERCENT: u32 = 10_000;

/// Reads a percentage, written as `"10%"` or `10`.
///
/// Other programs take such values as ratios, where 0.5 is 50%. A bare number above 0 and up to 1
/// is therefore rejected, unless the key itself is named `percent`.
pub(super) fn percent(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>, expected: &str,
) -> Option<Percent> {
    let number = match value.get_ref() {
        DeValue::String(text) => text.strip_suffix('%'),
        DeValue::Integer(digits) if digits.radix() == 10 => Some(digits.as_str()),
        DeValue::Float(number) => Some(number.as_str()),
        _ => None,
    };
    let Some(percent) = number.and_then(|number| number.parse::<Percent>().ok()) else {
        return reader.mismatch(key, value, expected);
    };
    let may_be_ratio = (1..=MILLIONTHS_PER_PERCENT).contains(&u32::from(percent));
    if may_be_ratio && key != "percent" && !value.get_ref().is_str() {
        let as_ratio = Percent::try_from(u32::from(percent) * 100).unwrap_or(Percent::ALL);
        let expected = format!("\"{percent}%\" or \"{as_ratio}%\", whichever is meant");
        return reader.mismatch(key, value, &expected);
    }
    Some(percent)
}

/// Reads a percentage without decimals, from `min` to 100.
pub(super) fn whole_percent(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>, min: u32,
) -> Option<u32> {
    let expected = format!("a percentage from \"{min}%\" to \"100%\"");
    let millionths = u32::from(percent(reader, key, value, &expected)?);
    if !millionths.is_multiple_of(MILLIONTHS_PER_PERCENT) {
        return reader.mismatch(key, value, "a percentage without decimals");
    }
    let whole = millionths / MILLIONTHS_PER_PERCENT;
    if whole >= min { Some(whole) } else { reader.mismatch(key, value, &expected) }
}

/// Reads a size such as `"64KiB"` or `"1MiB"` as a whole number of KiB within `range`.
pub(super) fn kib(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>, range: RangeInclusive<u32>,
) -> Option<u32> {
    let bytes = value.get_ref().as_str().and_then(parse_size);
    if bytes.is_some_and(|bytes| !bytes.is_multiple_of(1024)) {
        return reader.mismatch(key, value, "a whole number of KiB");
    }
    let kib = bytes.and_then(|bytes| u32::try_from(bytes / 1024).ok());
    kib.filter(|kib| range.contains(kib)).or_else(|| {
        let expected = format!("\"{}KiB\" to \"{}KiB\"", range.start(), range.end());
        reader.mismatch(key, value, &expected)
    })
}

/// Returns the entries of a table of headers, with their names in lower case and sorted. Reports
/// names that differ only in case.
pub(super) fn header_entries<'a, 't>(
    reader: &mut TomlReader<'_>, table: &Table<'a, 't>,
) -> Vec<(String, Range<usize>, &'a Value<'t>)> {
    let mut entries = BTreeMap::new();
    for (name, span, value) in table.iter() {
        if entries.insert(name.to_ascii_lowercase(), (span.clone(), value)).is_some() {
            let message = format!("header {name:?} is given twice: header names ignore case");
            reader.error(span, message);
        }
    }
    entries.into_iter().map(|(name, (span, value))| (name, span, value)).collect()
}

/// Returns the canonical form of a path with characters outside ASCII, as clients send it.
pub(super) fn encode_non_ascii(path: &str) -> Option<String> {
    if path.is_ascii() {
        return None;
    }
    let encoded = utf8_percent_encode(path, &AsciiSet::EMPTY).to_string();
    Some(canonical(&encoded).ok()?.into_owned())
}

/// Returns the IP address that the canonical `host` is, if it is not a name.
pub(super) fn host_address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// Returns whether the canonical `host` is `localhost` or a loopback address.
pub(super) fn is_loopback_host(host: &str) -> bool {
    host == "localhost" || host_address(host).is_some_and(|address| address.is_loopback())
}

/// Returns whether `text` can be a client ID, an audience or the value of a claim.
pub(super) fn is_identifier(text: &str) -> bool {
    (1..=1024).contains(&text.len()) && !text.contains(char::is_control)
}

/// Formats the name that `choices` has for `value`.
pub(super) fn choice_name<T: PartialEq>(choices: &[(&str, T)], value: &T) -> Option<String> {
    choices.iter().find(|(_, choice)| choice == value).map(|(name, _)| string(name))
}
