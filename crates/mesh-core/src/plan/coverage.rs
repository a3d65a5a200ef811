//! The periods for which a host's requests are on record.

use serde::{Deserialize, Serialize};

use crate::recording::RETENTION_MS;
use crate::time::UnixMillis;

/// The maximum number of periods per host. Beyond it, the shortest counts as not recorded.
const PERIODS_MAX: usize = 64;

/// Sorted periods that do not touch each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedPeriods(Vec<(UnixMillis, UnixMillis)>);

impl RecordedPeriods {
    /// Adds a period.
    pub fn add(&mut self, from: UnixMillis, to: UnixMillis) {
        self.0.push((from, to));
        self.0.retain(|(start, end)| start < end && to.since(*end) <= RETENTION_MS);
        self.0.sort_unstable();
        self.0.dedup_by(|later, earlier| {
            let touches = later.0 <= earlier.1;
            if touches {
                earlier.1 = earlier.1.max(later.1);
            }
            touches
        });
        if self.0.len() > PERIODS_MAX {
            // The latest period is exempt, because it is still growing.
            let earlier = self.0.iter().take(PERIODS_MAX).copied();
            let shortest = earlier.min_by_key(|(start, end)| end.since(*start));
            self.0.retain(|period| Some(*period) != shortest);
        }
    }

    /// Adds all periods of `other`.
    pub fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|(from, to)| self.add(*from, *to));
    }

    /// Returns the start of the first period and the end of the last.
    pub fn span(&self) -> Option<(UnixMillis, UnixMillis)> {
        Some((self.0.first()?.0, self.0.last()?.1))
    }

    /// Returns how many milliseconds between `from` and `to` are not recorded.
    pub fn missing_ms(&self, from: UnixMillis, to: UnixMillis) -> u64 {
        let overlaps = self.0.iter().map(|(start, end)| to.min(*end).since(from.max(*start)));
        to.since(from).saturating_sub(overlaps.sum())
    }
}
