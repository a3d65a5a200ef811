//! When the process is at rest after work, and gives the memory back that the work left free.

use std::time::Duration;

/// A process is at rest once it has run less than this part of the time, for so long.
const REST_BUSY_PART: u32 = 40;
const REST_AFTER: Duration = Duration::from_millis(300);

/// Then it gives free memory back: no more often than this, and for this part of the time at most.
const TRIM_APART: Duration = Duration::from_secs(2);
const TRIM_PART: u32 = 1_000;

/// The clocks of the process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clocks {
    /// Since it began.
    pub wall: Duration,
    /// How long all its threads have run.
    pub cpu: Duration,
}

/// Whether there was work since memory was last given back. *Ephemeral.*
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rest {
    last: Clocks,
    /// When there last was.
    busy: Option<Duration>,
    not_before: Duration,
}

impl Rest {
    /// After a look at the clocks.
    #[must_use]
    pub fn step(self, now: Clocks) -> Self {
        let ran = now.cpu.saturating_sub(self.last.cpu);
        let is_busy = ran > now.wall.saturating_sub(self.last.wall) / REST_BUSY_PART;
        Self { last: now, busy: if is_busy { Some(now.wall) } else { self.busy }, ..self }
    }

    /// Whether to give memory back now.
    pub fn is_due(&self) -> bool {
        self.busy.is_some_and(|busy| self.last.wall >= self.not_before.max(busy + REST_AFTER))
    }

    /// Memory was given back, from the last look until `now`. Calls wait meanwhile, so the longer that
    /// took, the later it is done again.
    #[must_use]
    pub fn trimmed(self, now: Clocks) -> Self {
        let took = now.cpu.saturating_sub(self.last.cpu);
        Self { last: now, busy: None, not_before: now.wall + TRIM_APART.max(took * TRIM_PART) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The steps of 100 ms at which memory is given back, which takes `trim_ms`, if the process runs for
    /// `ran_ms` in each.
    fn trims(ran_ms: impl Fn(u64) -> u64, trim_ms: u64) -> Vec<u64> {
        let (mut rest, mut now, mut found) = (Rest::default(), Clocks::default(), Vec::new());
        for step in 1..=100 {
            now.wall += Duration::from_millis(100);
            now.cpu += Duration::from_millis(ran_ms(step));
            rest = rest.step(now);
            if rest.is_due() {
                now.cpu += Duration::from_millis(trim_ms);
                rest = rest.trimmed(now);
                found.push(step);
            }
        }
        found
    }

    #[test]
    fn memory_goes_back_once_after_work_and_never_during_it() {
        let bursts = |step| if step % 5 == 1 { 50 } else { 0 };
        assert_eq!(trims(|_| 1, 1), [0; 0], "no work");
        assert_eq!(trims(|_| 10, 1), [0; 0], "no rest");
        assert_eq!(trims(|step| if step <= 10 { 90 } else { 0 }, 5), [13], "its own is no work");
        assert_eq!(trims(bursts, 1), [4, 24, 44, 64, 84], "not after each burst");
        assert_eq!(trims(bursts, 6), [4, 64], "what takes long comes seldom");
    }
}
