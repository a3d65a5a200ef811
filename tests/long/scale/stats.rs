//! Measurements: latency percentiles, process resource usage and network traffic.

use std::fs;
use std::time::Duration;

use serde_json::{Value, json};

/// Returns the median, 99th percentile and maximum of `times`, in milliseconds.
pub(in crate::long) fn latency_summary(mut times: Vec<Duration>) -> Value {
    times.sort_unstable();
    let at = |permille: usize| {
        let rank = (times.len() * permille).div_ceil(1000).max(1) - 1;
        times.get(rank).map(|time| millis(*time))
    };
    json!({ "p50_ms": at(500), "p99_ms": at(990), "max_ms": at(1000), "count": times.len() })
}

/// Converts to milliseconds with one decimal place.
pub(super) fn millis(time: Duration) -> f64 {
    round(time.as_secs_f64() * 1e3)
}

/// Rounds to one decimal place.
pub(super) fn round(number: f64) -> f64 {
    (number * 10.0).round() / 10.0
}

/// A process's resource usage so far.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Usage {
    /// The total user and system CPU time.
    pub(super) cpu: Duration,
    /// Resident memory, in KiB.
    pub(super) rss_kib: u64,
}

impl Usage {
    /// Reads the usage of the process `pid`. Returns `None` if it has exited.
    pub(super) fn of(pid: i32) -> Option<Self> {
        // `utime` and `stime`, in ticks of 10 ms, include threads that have exited.
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
        let ticks = times.map(|time| time.parse::<u64>().ok()).sum::<Option<u64>>()?;
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        let rss_kib = line.split_whitespace().next()?.parse().ok()?;
        Some(Self { cpu: Duration::from_millis(ticks * 10), rss_kib })
    }
}

/// Returns the bytes received and sent on `eth0` in this thread's network namespace.
pub(super) fn wire_bytes() -> Option<(u64, u64)> {
    wire_of(&fs::read_to_string("/proc/thread-self/net/dev").ok()?)
}

fn wire_of(table: &str) -> Option<(u64, u64)> {
    let line = table.lines().find_map(|line| line.trim_start().strip_prefix("eth0:"))?;
    let columns: Vec<u64> = line.split_whitespace().map_while(|word| word.parse().ok()).collect();
    Some((*columns.first()?, *columns.get(8)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_nearest_rank() {
        let times = (1..=200).rev().map(Duration::from_millis).collect();
        let want = json!({ "p50_ms": 100.0, "p99_ms": 198.0, "max_ms": 200.0, "count": 200 });
        assert_eq!(latency_summary(times), want);
        let one = latency_summary(vec![Duration::from_micros(1_250)]);
        assert_eq!(one, json!({ "p50_ms": 1.3, "p99_ms": 1.3, "max_ms": 1.3, "count": 1 }));
        assert_eq!(latency_summary(Vec::new())["max_ms"], Value::Null);
    }

    #[test]
    fn interfaces_are_read_by_column() {
        let table = "Inter-| Receive\n face |bytes\n    lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n  \
                     eth0: 500 4 0 0 0 0 0 0 900 7 0 0 0 0 0 0\n";
        assert_eq!(wire_of(table), Some((500, 900)));
        assert_eq!(wire_of("lo: 1 2"), None);
    }

    #[test]
    fn process_usage_includes_exited_threads() {
        let own = i32::try_from(std::process::id()).unwrap();
        let target = Usage::of(own).unwrap().cpu + Duration::from_millis(50);
        let spin = move || (0..1_000_000).any(|_| Usage::of(own).unwrap().cpu >= target);
        assert!(std::thread::spawn(spin).join().unwrap());
        let usage = Usage::of(own).unwrap();
        assert!(usage.rss_kib > 0 && usage.cpu >= target);
        assert_eq!(Usage::of(-1), None);
    }
}
