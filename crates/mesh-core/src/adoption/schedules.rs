//! Estimates from a crontab how long an observation must last to see each of its jobs.

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Returns the line number and the schedule of each job in `crontab` that may not have run within
/// `observed_ms`. Commands are left out, because they can hold passwords.
pub fn cron_entries(crontab: &str, observed_ms: u64) -> Vec<(usize, String)> {
    let entry = |(line, number): (&str, usize)| {
        let words = Vec::from_iter(line.split_whitespace().take(5));
        let schedule = match words.first()?.chars().next()? {
            '@' => words.get(..1)?,
            '*' | '0'..='9' => words.get(..5)?,
            _ => return None,
        };
        (longest_pause_ms(schedule) > observed_ms).then(|| (number, schedule.join(" ")))
    };
    crontab.lines().zip(1..).filter_map(entry).collect()
}

/// Returns an upper bound of the time between two runs.
fn longest_pause_ms(schedule: &[&str]) -> u64 {
    let steps = |field: &str, all: u64| match field {
        "*" => 1,
        _ => field.strip_prefix("*/").and_then(|step| step.parse().ok()).unwrap_or(all).min(all),
    };
    match schedule {
        [minute, "*", "*", "*", "*"] => steps(minute, 60) * MINUTE_MS,
        [_, hour, "*", "*", "*"] => steps(hour, 24) * HOUR_MS,
        ["@hourly"] => HOUR_MS,
        ["@daily" | "@midnight"] => DAY_MS,
        [_, _, "*", "*", _] | ["@weekly"] => 7 * DAY_MS,
        [_, _, _, "*", _] | ["@monthly"] => 62 * DAY_MS,
        _ => u64::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_that_are_rarer_than_the_observation_are_named() {
        let crontab =
            "PATH=/bin\n# 1 1 1 1 1 a\n*/5 * * * * a b\n0 3 * * * a b\n0 3 * * 0 a\n@reboot a";
        let lines = |time| Vec::from_iter(cron_entries(crontab, time).iter().map(|job| job.0));
        assert_eq!(lines(4 * MINUTE_MS), [3, 4, 5, 6]);
        assert_eq!(lines(5 * MINUTE_MS), [4, 5, 6]);
        assert_eq!(lines(DAY_MS), [5, 6]);
        assert_eq!(cron_entries(crontab, 7 * DAY_MS), [(6, "@reboot".to_owned())]);
    }
}
