//! Formats and parses times and durations. The current time is always passed in.

use std::time::Duration;

use mesh_core::time::UnixMillis;

use crate::output::note;

/// Formats `at` relative to `now`: `in 11h`, `3m ago`, `now`.
pub(crate) fn relative(at: UnixMillis, now: UnixMillis) -> String {
    let (ahead, behind) = (at.since(now), now.since(at));
    match (ahead / 1000, behind / 1000) {
        (0, 0) => "now".to_owned(),
        (0, _) => format!("{} ago", coarse(behind)),
        (_, _) => format!("in {}", coarse(ahead)),
    }
}

/// Formats a duration in its largest unit, rounded down: `3m`, `11h`, `2d`.
pub(crate) fn coarse(millis: u64) -> String {
    let seconds = millis / 1000;
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{}m", seconds / 60),
        3_600..172_800 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Parses a duration such as `90s`, `15m`, `1h30m`, `30d` or `250ms`. The minimum is 1 ms.
///
/// # Errors
/// Returns a message with the input and the expected format.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("duration is {text:?}, expected such as 90s, 15m, 1h30m or 30d");
    let total = mesh_core::time::parse_millis(text).ok_or_else(invalid)?;
    if total == 0 { Err(invalid()) } else { Ok(Duration::from_millis(total)) }
}

/// Converts the value of `--flag` for an API that takes seconds, and warns if it drops a fraction.
pub(crate) fn whole_seconds(flag: &str, duration: Duration) -> u64 {
    if let Some(warning) = rounding_warning(flag, duration) {
        note(&warning);
    }
    duration.as_secs()
}

fn rounding_warning(flag: &str, duration: Duration) -> Option<String> {
    let seconds = duration.as_secs();
    (duration.subsec_nanos() > 0).then(|| {
        format!(
            "warning: --{flag} takes whole seconds, so {duration:?} is rounded down to {seconds}s"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_a_fraction_of_a_second_is_reported() {
        let warning = |millis| rounding_warning("ttl", Duration::from_millis(millis));
        let want = "warning: --ttl takes whole seconds, so 1.5s is rounded down to 1s";
        assert_eq!(warning(1_500).as_deref(), Some(want));
        assert_eq!(warning(90_000), None);
    }

    #[test]
    fn formats_relative_times() {
        let now = UnixMillis(1_000_000_000_000);
        let cases: &[(i64, &str)] = &[
            (0, "now"),
            (999, "now"),
            (-999, "now"),
            (1_000, "in 1s"),
            (-59_999, "59s ago"),
            (-60_000, "1m ago"),
            (3_599_000, "in 59m"),
            (39_600_000, "in 11h"),
            (172_799_000, "in 47h"),
            (172_800_000, "in 2d"),
            (-864_000_000, "10d ago"),
        ];
        for (offset, want) in cases {
            let at = UnixMillis(now.0.saturating_add_signed(*offset));
            assert_eq!(relative(at, now), *want, "{offset}");
        }
    }

    #[test]
    fn durations_parse_with_units_only() {
        let cases = [
            ("250ms", Some(250)),
            ("90s", Some(90_000)),
            ("1h30m", Some(5_400_000)),
            ("30d", Some(2_592_000_000)),
            ("", None),
            ("0s", None),
            ("10", None),
            ("h", None),
            ("-1s", None),
            ("1 h", None),
            ("1w", None),
            ("99999999999999999999s", None),
            ("1.5h", Some(5_400_000)),
            ("1µs", None),
        ];
        for (text, want) in cases {
            let got = parse_duration(text).ok();
            assert_eq!(got, want.map(Duration::from_millis), "{text:?}");
        }
    }
}
