//! Decides when the process has become idle after a busy period and should return free memory to
//! the kernel.

use std::time::Duration;

/// The process counts as idle once its CPU share stays below one over this value for the period
/// below.
const IDLE_CPU_DIVISOR: u32 = 40;
const IDLE_AFTER: Duration = Duration::from_millis(300);

/// The minimum interval between memory trims while idle. Trimming may take at most one over
/// `TRIM_PART` of the time.
const TRIM_INTERVAL_MIN: Duration = Duration::from_secs(2);
const TRIM_PART: u32 = 1_000;

/// A reading of the process's clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clocks {
    /// Time since the process started.
    pub wall: Duration,
    /// CPU time used by all of its threads.
    pub cpu: Duration,
}

/// Tracks whether the process has been busy since memory was last trimmed. Not persisted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IdleTrim {
    last: Clocks,
    /// When the process was last busy.
    last_busy: Option<Duration>,
    not_before: Duration,
}

impl IdleTrim {
    /// Returns the state updated with a new clock reading.
    #[must_use]
    pub fn step(self, now: Clocks) -> Self {
        let cpu_used = now.cpu.saturating_sub(self.last.cpu);
        let is_busy = cpu_used > now.wall.saturating_sub(self.last.wall) / IDLE_CPU_DIVISOR;
        Self { last: now, last_busy: if is_busy { Some(now.wall) } else { self.last_busy }, ..self }
    }

    /// Returns whether memory should be trimmed now.
    pub fn is_due(&self) -> bool {
        self.last_busy
            .is_some_and(|last_busy| self.last.wall >= self.not_before.max(last_busy + IDLE_AFTER))
    }

    /// Records a trim that ran from the last reading until `now`. Trimming stalls requests, so the
    /// longer it took, the longer the next one is delayed.
    #[must_use]
    pub fn trimmed(self, now: Clocks) -> Self {
        let took = now.cpu.saturating_sub(self.last.cpu);
        Self {
            last: now,
            last_busy: None,
            not_before: now.wall + TRIM_INTERVAL_MIN.max(took * TRIM_PART),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the 100 ms steps at which memory is trimmed, if the process uses `ran_ms` of CPU per
    /// step and a trim takes `trim_ms`.
    fn trims(ran_ms: impl Fn(u64) -> u64, trim_ms: u64) -> Vec<u64> {
        let (mut rest, mut now, mut found) = (IdleTrim::default(), Clocks::default(), Vec::new());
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
    fn memory_is_trimmed_once_after_work_and_never_during_it() {
        let bursts = |step| if step % 5 == 1 { 50 } else { 0 };
        assert_eq!(trims(|_| 1, 1), [0; 0], "no work");
        assert_eq!(trims(|_| 10, 1), [0; 0], "never idle");
        assert_eq!(
            trims(|step| if step <= 10 { 90 } else { 0 }, 5),
            [13],
            "trimming does not count as work"
        );
        assert_eq!(trims(bursts, 1), [4, 24, 44, 64, 84], "not after each burst");
        assert_eq!(trims(bursts, 6), [4, 64], "slow trims run less often");
    }
}
