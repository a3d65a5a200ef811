//! Limits how often a message is logged, so that whoever can cause it cannot flood the log.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

const WINDOW: Duration = Duration::from_secs(60);

/// A limit on the lines of one kind per minute. State kind: *ephemeral*.
#[derive(Debug)]
pub struct LogThrottle {
    lines_max: u32,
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
        let window = LogWindow { started_at: None, lines: 0, suppressed: 0 };
        Self { lines_max, window: Mutex::new(window) }
    }

    /// Counts a line. If it may be logged, returns the number of lines that were suppressed since
    /// the previous one, which the caller logs as the field `suppressed`.
    pub fn allow(&self) -> Option<u64> {
        self.allow_at(Instant::now())
    }

    fn allow_at(&self, now: Instant) -> Option<u64> {
        let mut window = self.window.lock().unwrap_or_else(PoisonError::into_inner);
        if window.started_at.is_none_or(|start| now.duration_since(start) >= WINDOW) {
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
        assert_eq!(throttle.allow_at(start + WINDOW / 2), None);
        assert_eq!([(); 3].map(|()| throttle.allow_at(start + WINDOW)), [Some(2), Some(0), None]);
    }
}
