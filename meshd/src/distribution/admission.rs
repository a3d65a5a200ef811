//! [`Gate`]: how fast agents are let in, so that all of them at once are served one after another.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Streams opened at once, and how far apart further ones are: 200 a second.
const OPEN_AT_ONCE: u32 = 100;
const OPEN_EVERY: Duration = Duration::from_millis(5);
/// What agents that are turned away are told to wait; by chance they wait up to twice that,
/// which stays within `RECONNECT_MS_MAX`.
const PAUSE_LEAST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_millis(2_500);

/// When the streams opened so far would be over if they came evenly. State kind: *ephemeral*.
#[derive(Debug)]
pub(crate) struct Gate {
    begin: Instant,
    times: Mutex<Times>,
}

#[derive(Debug, Default)]
struct Times {
    over: Duration,
    /// The time that was given last to one that was turned away.
    given: Duration,
}

impl Gate {
    pub(crate) fn new() -> Self {
        Self { begin: Instant::now(), times: Mutex::default() }
    }

    /// As if so many had come that no more can for `time`.
    #[cfg(test)]
    pub(crate) fn exhaust(&self, time: Duration) {
        let over = self.begin.elapsed() + time + OPEN_EVERY * OPEN_AT_ONCE;
        self.times.lock().unwrap_or_else(PoisonError::into_inner).over = over;
    }

    /// Lets one agent in.
    ///
    /// # Errors
    /// How long it is to wait before it tries again.
    pub(super) fn enter(&self) -> Result<(), Duration> {
        let now = self.begin.elapsed();
        self.times.lock().unwrap_or_else(PoisonError::into_inner).enter(now)
    }
}

impl Times {
    fn enter(&mut self, now: Duration) -> Result<(), Duration> {
        let over = self.over.max(now) + OPEN_EVERY;
        if over <= now + OPEN_EVERY * OPEN_AT_ONCE {
            self.over = over;
            return Ok(());
        }
        // Each gets a time of its own, as far ahead as an agent may be away.
        self.given = (self.given.max(now) + OPEN_EVERY).min(now + PAUSE_MAX);
        Err((self.given - now).max(PAUSE_LEAST))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Agents that all come at once and do as they are told, each with its own chance.
    #[test]
    fn a_herd_is_let_in_at_the_rate_and_nobody_waits_for_ever() {
        let mut times = Times::default();
        let herd = 4_000_u32;
        let mut coming: Vec<(Duration, u32)> = (0..herd).map(|one| (Duration::ZERO, one)).collect();
        let (mut entered, mut tries) = (Vec::new(), 0);
        while !coming.is_empty() {
            coming.sort();
            let (now, one) = coming.remove(0);
            tries += 1;
            match times.enter(now) {
                Ok(()) => entered.push(now),
                Err(pause) => {
                    assert!((PAUSE_LEAST..=PAUSE_MAX).contains(&pause), "{pause:?}");
                    // what an agent adds by itself: up to as much again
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
