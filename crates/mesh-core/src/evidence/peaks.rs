//! The extremes of a service's connections, by which a plan judges limits and idle timeouts.

use super::Sample;

/// The most that any one calling host has reported. In a large mesh, hosts are summed up first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionPeaks {
    /// The TCP connections that were open at the end of a period, and that were opened in one.
    open: u64,
    opened: u64,
    pause_s: u32,
    /// Whether an agent before 0.1.4, which measures no pauses, is among the callers.
    lacks_pauses: bool,
    /// For how long the servers have had reports, in milliseconds.
    pub observed_ms: u64,
}

impl ConnectionPeaks {
    /// Adds the `samples` of one report.
    pub fn add_report<'a>(&mut self, samples: impl IntoIterator<Item = &'a Sample>) {
        let mut report = Self::default();
        for sample in samples {
            report.open = report.open.saturating_add(sample.open);
            report.opened = report.opened.saturating_add(sample.connections);
            report.pause_s = report.pause_s.max(sample.pause_s.unwrap_or(0));
            report.lacks_pauses |= sample.pause_s.is_none();
        }
        self.add(&report);
    }

    /// Adds the peaks of another period.
    pub fn add(&mut self, other: &Self) {
        (self.open, self.opened) = (self.open.max(other.open), self.opened.max(other.opened));
        self.pause_s = self.pause_s.max(other.pause_s);
        self.lacks_pauses |= other.lacks_pauses;
    }

    /// Returns the most connections that were seen open, and the most that can have been.
    pub(crate) fn connections(&self) -> (u64, u64) {
        (self.open, self.open.saturating_add(self.opened))
    }

    /// Returns the longest pause that has ended, in whole seconds, if all callers measure that.
    pub(crate) fn pause_s(&self) -> Option<u32> {
        (!self.lacks_pauses).then_some(self.pause_s)
    }
}
