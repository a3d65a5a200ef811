//! Admission control for new agent streams, which spreads out a thundering herd of connections.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use mesh_sys::sync::Unpoisoned;

/// The burst of new streams, and the interval between further ones: 200 per second.
const OPEN_AT_ONCE: u32 = 100;
const OPEN_EVERY: Duration = Duration::from_millis(5);
/// The range of the reconnect delay sent to rejected agents. With jitter they wait up to twice as
/// long, which stays within `RECONNECT_MS_MAX`.
const PAUSE_LEAST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_millis(2_500);

/// A rate limiter for new agent streams. Ephemeral state.
#[derive(Debug)]
pub(crate) struct AdmissionLimiter {
    started_at: Instant,
    schedule: Mutex<AdmissionSchedule>,
}

#[derive(Debug, Default)]
struct AdmissionSchedule {
    arrival_time: Duration,
    /// The retry time most recently assigned to a rejected agent.
    last_retry_at: Duration,
}

impl AdmissionLimiter {
    pub(crate) fn new() -> Self {
        Self { started_at: Instant::now(), schedule: Mutex::default() }
    }

    /// Uses up the limit, so that no stream is admitted for `duration`.
    #[cfg(test)]
    pub(crate) fn exhaust(&self, duration: Duration) {
        let arrival_time = self.started_at.elapsed() + duration + OPEN_EVERY * OPEN_AT_ONCE;
        self.schedule.lock().unpoisoned().arrival_time = arrival_time;
    }

    /// Admits one agent.
    ///
    /// # Errors
    /// Returns how long the agent should wait before it retries.
    pub(super) fn try_admit(&self) -> Result<(), Duration> {
        let now = self.started_at.elapsed();
        self.schedule.lock().unpoisoned().try_admit(now)
    }
}

impl AdmissionSchedule {
    fn try_admit(&mut self, now: Duration) -> Result<(), Duration> {
        let arrival_time = self.arrival_time.max(now) + OPEN_EVERY;
        if arrival_time <= now + OPEN_EVERY * OPEN_AT_ONCE {
            self.arrival_time = arrival_time;
            return Ok(());
        }
        // Give each rejected agent its own retry time, at most `PAUSE_MAX` ahead.
        self.last_retry_at = (self.last_retry_at.max(now) + OPEN_EVERY).min(now + PAUSE_MAX);
        Err((self.last_retry_at - now).max(PAUSE_LEAST))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All agents connect at once and obey the retry delay, each with its own jitter.
    #[test]
    fn herd_is_admitted_at_configured_rate_without_starvation() {
        let mut schedule = AdmissionSchedule::default();
        let herd = 4_000_u32;
        let mut coming: Vec<(Duration, u32)> = (0..herd).map(|one| (Duration::ZERO, one)).collect();
        let (mut entered, mut tries) = (Vec::new(), 0);
        while !coming.is_empty() {
            coming.sort();
            let (now, one) = coming.remove(0);
            tries += 1;
            match schedule.try_admit(now) {
                Ok(()) => entered.push(now),
                Err(pause) => {
                    assert!((PAUSE_LEAST..=PAUSE_MAX).contains(&pause), "{pause:?}");
                    // The agent's own jitter, which at most doubles the delay.
                    let chance = (one * 7_919 + tries * 104_729) % 1_000;
                    coming.push((now + pause + pause * chance / 1_000, one));
                }
            }
        }
        let second = Duration::from_secs(1);
        let per_second = 1_000 / OPEN_EVERY.as_millis() as usize;
        for from in 0..entered.len() {
            let within = entered[from..].iter().take_while(|at| **at < entered[from] + second);
            assert!(within.count() <= per_second + OPEN_AT_ONCE as usize, "at {from}");
        }
        let all = OPEN_EVERY * herd;
        assert!(entered[entered.len() - 1] < all * 3 / 2, "{:?}", entered[entered.len() - 1]);
        assert!(tries < herd * 12, "{tries} tries");
    }
}
