//! Limits how often a message is logged, so that whoever can cause it cannot flood the log.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use mesh_sys::sync::Unpoisoned;

const MINUTE: Duration = Duration::from_secs(60);

/// A limit on the lines of one kind per period. State kind: *ephemeral*.
#[derive(Debug)]
pub struct LogThrottle {
    lines_max: u32,
    period: Duration,
    window: Mutex<LogWindow>,
}

#[derive(Debug)]
struct LogWindow {
    started_at: Option<Instant>,
    lines: u32,
    /// The number of lines suppressed since the last one that was logged.
    suppressed: u64,
}

impl LogThrottle {
    /// Creates a throttle that allows `lines_max` lines per minute.
    pub const fn per_minute(lines_max: u32) -> Self {
        Self::new(lines_max, MINUTE)
    }

    /// Creates a throttle that allows `lines_max` lines per `period`.
    pub const fn new(lines_max: u32, period: Duration) -> Self {
        let window = LogWindow { started_at: None, lines: 0, suppressed: 0 };
        Self { lines_max, period, window: Mutex::new(window) }
    }

    /// Counts a line. If it may be logged, returns the number of lines that were suppressed since
    /// the previous one, which the caller logs as the field `suppressed`.
    pub fn allow(&self) -> Option<u64> {
        self.allow_at(Instant::now())
    }

    fn allow_at(&self, now: Instant) -> Option<u64> {
        let mut window = self.window.lock().unpoisoned();
        if window.started_at.is_none_or(|start| now.duration_since(start) >= self.period) {
            window.started_at = Some(now);
            window.lines = 0;
        }
        if window.lines >= self.lines_max {
            window.suppressed += 1;
            return None;
        }
        window.lines += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_lines_are_counted_and_reported_in_the_next_window() {
        let (throttle, start) = (LogThrottle::per_minute(2), Instant::now());
        assert_eq!([(); 3].map(|()| throttle.allow_at(start)), [Some(0), Some(0), None]);
        assert_eq!(throttle.allow_at(start + MINUTE / 2), None);
        assert_eq!([(); 3].map(|()| throttle.allow_at(start + MINUTE)), [Some(2), Some(0), None]);
    }

    #[test]
    fn window_lasts_for_the_given_period() {
        let (period, start) = (Duration::from_secs(10), Instant::now());
        let throttle = LogThrottle::new(1, period);
        assert_eq!(throttle.allow_at(start), Some(0));
        for millis in 1..10_000 {
            assert_eq!(throttle.allow_at(start + Duration::from_millis(millis)), None);
        }
        assert_eq!([(); 2].map(|()| throttle.allow_at(start + period)), [Some(9_999), None]);
    }
}
