//! Timestamps as plain data. This crate never reads a clock.

use std::fmt;

use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use crate::compat::time_aliases::*;
use crate::quantity::{scale_decimal, split_number};

/// Milliseconds since the Unix epoch, as stamped by the proposing server.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Millis"))]
pub struct UnixMillis(pub u64);

impl UnixMillis {
    /// Adds `millis`, saturating on overflow.
    pub fn plus(self, millis: u64) -> Self {
        Self(self.0.saturating_add(millis))
    }

    /// Returns the milliseconds since `earlier`, or 0 if `earlier` is later.
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Formats as RFC 3339 in UTC with second precision, such as `2026-11-22T17:01:00Z`.
impl fmt::Display for UnixMillis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0 / 1000;
        let (days, rest) = (seconds / 86_400, seconds % 86_400);
        let (year, month, day) = civil(days);
        let (h, m, s) = (rest / 3600, rest / 60 % 60, rest % 60);
        write!(f, "{year:04}-{month:02}-{day:02}T{h:02}:{m:02}:{s:02}Z")
    }
}

impl UnixMillis {
    /// Appends the time as RFC 3339 with milliseconds, such as `2026-11-22T17:01:01.042Z`. Years
    /// are capped at 9999. This is several times faster than `format!`, for high-volume logs.
    pub fn write_with_millis(self, text: &mut String) {
        TimestampFormatter::default().write(self, text);
    }
}

/// The steps of the mesh's clock that are still in doubt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClockDoubt {
    /// How far the clock may be ahead.
    pub(crate) ahead_ms: u64,
    /// The time right after the last step.
    pub(crate) stepped_at: UnixMillis,
}

impl ClockDoubt {
    /// Returns the time that has certainly passed between `stamp` and `now`.
    pub(crate) fn age(self, stamp: UnixMillis, now: UnixMillis) -> u64 {
        self.certain_for(stamp, now).since(stamp)
    }

    /// Returns the time that has certainly been reached at `now`, by the clock that gave `stamp`.
    pub(crate) fn certain_for(self, stamp: UnixMillis, now: UnixMillis) -> UnixMillis {
        UnixMillis(now.0.saturating_sub(if stamp < self.stepped_at { self.ahead_ms } else { 0 }))
    }
}

/// Formats a sequence of timestamps, reusing the previous text where possible.
#[derive(Clone, Debug, Default)]
pub struct TimestampFormatter {
    at: u64,
    /// The formatted form of `at`.
    text: String,
}

impl TimestampFormatter {
    /// Appends `at` in the format of `UnixMillis::write_with_millis`.
    #[inline]
    pub fn write(&mut self, at: UnixMillis, text: &mut String) {
        if at.0 != self.at || self.text.is_empty() {
            self.update(at.0);
        }
        // The length is always the same, and a constant length lets the copy be inlined.
        text.push_str(self.text.get(..SECOND_LEN + "000Z".len()).unwrap_or_default());
    }

    #[cold]
    fn update(&mut self, at: u64) {
        if at / 1000 != self.at / 1000 || self.text.is_empty() {
            self.text = up_to_fraction(at / 1000);
        }
        self.at = at;
        self.text.truncate(SECOND_LEN);
        let millis = at % 1000;
        for digit in [millis / 100, millis / 10 % 10, millis % 10] {
            self.text.push(char::from(b'0' + digit as u8));
        }
        self.text.push('Z');
    }
}

const SECOND_LEN: usize = "0000-00-00T00:00:00.".len();

/// Formats the time up to the decimal point, such as `2026-11-22T17:01:01.`
fn up_to_fraction(seconds: u64) -> String {
    let (days, rest) = (seconds / 86_400, seconds % 86_400);
    let (year, month, day) = civil(days);
    let mut buffer = *b"0000-00-00T00:00:00.";
    let parts = [
        (0..4, year.min(9999)),
        (5..7, month),
        (8..10, day),
        (11..13, rest / 3600),
        (14..16, rest / 60 % 60),
        (17..19, rest % 60),
    ];
    for (range, mut number) in parts {
        for digit in buffer[range].iter_mut().rev() {
            *digit = b'0' + (number % 10) as u8;
            number /= 10;
        }
    }
    String::from_utf8_lossy(&buffer).into_owned()
}

/// Converts days since 1970-01-01 to a proleptic Gregorian date, using 400-year eras that start in
/// March.
pub(crate) fn civil(days: u64) -> (u64, u64, u64) {
    let shifted = days + 719_468;
    let (era, day_of_era) = (shifted / 146_097, shifted % 146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    (year_of_era + era * 400 + u64::from(month <= 2), month, day)
}

/// Returns the length of a time unit such as `s` or `min`, in milliseconds.
pub(crate) fn unit_millis(unit: &str) -> Option<u64> {
    match unit {
        "ms" => Some(1),
        "s" | "sec" | "secs" | "second" | "seconds" => Some(1_000),
        "m" | "min" | "mins" | "minute" | "minutes" => Some(60_000),
        "h" | "hr" | "hrs" | "hour" | "hours" => Some(3_600_000),
        "d" | "day" | "days" => Some(86_400_000),
        _ => None,
    }
}

/// Parses a duration such as `250ms`, `1.5s`, `1h30m` or `30d` into milliseconds. Every file, flag
/// and query parameter uses this parser.
///
/// A duration is one or more numbers, each followed by a unit, which are added up. Returns `None`
/// for any other input, for a fraction of a millisecond, and on overflow.
pub fn parse_millis(text: &str) -> Option<u64> {
    let (mut rest, mut total) = (text, 0_u64);
    loop {
        let (number, tail) = split_number(rest);
        let (unit, next) =
            tail.split_at(tail.find(|c: char| c.is_ascii_digit()).unwrap_or(tail.len()));
        total = total.checked_add(scale_decimal(number, unit_millis(unit)?)?)?;
        if next.is_empty() {
            return Some(total);
        }
        rest = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations() {
        let valid = [
            ("0s", 0),
            ("250ms", 250),
            ("007s", 7_000),
            ("1m5ms", 60_005),
            ("1h30m", 5_400_000),
            ("30d", 2_592_000_000),
            ("1.5s", 1_500),
            ("0.25h", 900_000),
            ("1min30sec", 90_000),
            ("2hours", 7_200_000),
            ("18446744073709551615ms", u64::MAX),
        ];
        for (text, millis) in valid {
            assert_eq!(parse_millis(text), Some(millis), "{text}");
        }
        let malformed = ["", "10", "h", "1h30", "1hm", "0.5ms", "+1s", "1 h", "1.s", "1µs", "1S"];
        let overflowing = ["18446744073709551615s", "18446744073709551615ms1ms"];
        for text in malformed.into_iter().chain(overflowing) {
            assert_eq!(parse_millis(text), None, "{text}");
        }
    }

    #[test]
    fn instants_print_as_rfc_3339() {
        let cases = [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (951_868_800_000, "2000-03-01T00:00:00Z"),
            (1_795_366_861_999, "2026-11-22T17:01:01Z"),
            (4_107_542_399_000, "2100-02-28T23:59:59Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00Z"),
        ];
        for (millis, want) in cases {
            assert_eq!(UnixMillis(millis).to_string(), want);
            let mut precise = String::new();
            UnixMillis(millis + 7).write_with_millis(&mut precise);
            let seconds = UnixMillis(millis + 7).to_string();
            let part = (millis + 7) % 1000;
            assert_eq!(precise, format!("{}.{part:03}Z", seconds.trim_end_matches('Z')));
        }
    }
}
