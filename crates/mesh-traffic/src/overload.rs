//! Overload protection: decides when the process stops accepting new work, so that it can serve the
//! work it has.
//!
//! A busy process does not return freed memory to the kernel, so its memory usage does not show
//! when capacity is available again. Near a resource limit it therefore caps the number of
//! connections instead: memory that served N connections can serve N again. The cap follows the
//! number of open connections, so it falls when traffic is low and rises again when traffic
//! returns.

/// At this fraction of its memory or file descriptor limit, the agent stops accepting connections.
const SHED_ACCEPT_PERMILLE: u64 = 850;

/// At this fraction, it also rejects requests.
const SHED_CALLS_PERMILLE: u64 = 920;

/// This many connections are always served, even under overload.
const SHED_CONNECTIONS_LEAST: usize = 16;

/// The process's usage of a limited resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceUsage {
    /// The current usage.
    pub now: u64,
    /// The limit; `u64::MAX` means unlimited.
    pub max: u64,
}

/// What new work the process accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum AdmissionLevel {
    /// New connections and new requests.
    #[default]
    All,
    /// Only requests on existing connections.
    Calls,
    /// No new connections or requests.
    Nothing,
}

/// An estimate of how many connections the process can sustain. Not persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadShedder {
    cap: usize,
    /// Peak usage of the scarcest resource since the cap was set, in thousandths.
    usage_permille: u64,
    /// The number of connections that the process has sustained before.
    sustained: usize,
    /// Steps since the cap last changed.
    steps: u32,
}

impl Default for LoadShedder {
    fn default() -> Self {
        Self { cap: usize::MAX, usage_permille: 0, sustained: 0, steps: 0 }
    }
}

impl LoadShedder {
    /// Returns the state updated with the current resource usage. `open` counts only client
    /// connections, because only those close when their requests are rejected.
    #[must_use]
    pub fn step(self, usages: impl IntoIterator<Item = ResourceUsage>, open: usize) -> Self {
        let usage_permille = usages.into_iter().map(permille).max().unwrap_or(0);
        if usage_permille < SHED_ACCEPT_PERMILLE {
            return Self {
                cap: usize::MAX,
                usage_permille,
                sustained: self.sustained.max(open),
                steps: 0,
            };
        }
        if self.cap != usize::MAX && usage_permille <= self.usage_permille {
            return self.relax_cap(usage_permille, open);
        }
        // At the limit, the existing connections keep using more, so the cap must drop below their
        // number.
        let current = open.min(self.cap);
        let cap =
            if usage_permille < SHED_CALLS_PERMILLE { current } else { current - current / 8 };
        let cap = cap.max(SHED_CONNECTIONS_LEAST);
        // A low connection count in a quiet period says nothing about peak capacity.
        let sustained = if current >= self.sustained / 2 { cap } else { self.sustained };
        Self { cap, usage_permille, sustained, steps: 0 }
    }

    /// Handles a step in which usage did not grow. Raises the cap once per second if it has been
    /// reached.
    fn relax_cap(self, usage_permille: u64, open: usize) -> Self {
        let steps = self.steps.saturating_add(1);
        if steps < RELAX_AFTER_STEPS || open < self.cap {
            return Self { steps, ..self };
        }
        // Close to the limit, the earlier capacity may no longer be fully available.
        let headroom = 1_000_u64.saturating_sub(usage_permille).min(HEADROOM_PERMILLE);
        let sustained = self.sustained * headroom as usize / HEADROOM_PERMILLE as usize;
        let increase = if self.cap < sustained {
            (sustained - self.cap).min(self.cap / 8)
        } else if usage_permille < PROBE_BELOW_PERMILLE {
            // This exceeds the known capacity, so grow slowly enough to detect overload in time.
            (self.cap / 64).max(1)
        } else {
            0
        };
        let cap = self.cap + increase;
        Self { cap, sustained: self.sustained.max(cap), steps: 0, ..self }
    }

    /// Returns whether to measure resource usage again, `steps` after the last measurement and with
    /// `new_connections` additional connections. A measurement costs as much as a request, so the interval
    /// grows with the headroom: any growth that is detected in time near the limit is also detected
    /// in time far from it.
    pub fn is_due(&self, steps: u64, new_connections: usize) -> bool {
        let headroom = 1_000_u64.saturating_sub(self.usage_permille);
        new_connections >= SHED_CONNECTIONS_LEAST
            || steps >= headroom / (1_000 - SHED_ACCEPT_PERMILLE)
    }

    /// Returns what is accepted while `open` connections are open.
    pub fn takes(&self, open: usize) -> AdmissionLevel {
        if open < self.cap {
            AdmissionLevel::All
        } else if open == self.cap || self.usage_permille < SHED_CALLS_PERMILLE {
            AdmissionLevel::Calls
        } else {
            AdmissionLevel::Nothing
        }
    }
}

/// Steps without growth in usage before the cap is raised. At ten steps per second, this is one
/// second.
const RELAX_AFTER_STEPS: u32 = 10;
/// The headroom left at the threshold where requests are rejected, in thousandths.
const HEADROOM_PERMILLE: u64 = 1_000 - SHED_CALLS_PERMILLE;
/// Below this usage, the cap may grow beyond the known capacity. It is halfway between the
/// thresholds for rejecting connections and for rejecting requests.
const PROBE_BELOW_PERMILLE: u64 = u64::midpoint(SHED_ACCEPT_PERMILLE, SHED_CALLS_PERMILLE);

fn permille(ResourceUsage { now, max }: ResourceUsage) -> u64 {
    let share = u128::from(now) * 1_000 / u128::from(max.max(1));
    u64::try_from(share).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(now: u64) -> [ResourceUsage; 2] {
        [ResourceUsage { now, max: 1_000 }, ResourceUsage { now: 1 << 40, max: u64::MAX }]
    }

    #[test]
    fn usage_is_measured_more_often_near_the_limit() {
        let cases = [
            ("idle", 0, 0, 6),
            ("half is used", 500, 0, 3),
            ("headroom for two steps", 700, 0, 2),
            ("headroom for one step", 701, 0, 1),
            ("beyond the limit", 1_200, 0, 1),
            ("a few new connections", 0, 15, 6),
            ("many new connections", 0, 16, 1),
        ];
        for (name, usage_permille, more, want) in cases {
            let shed = LoadShedder::default().step(usage(usage_permille), 100);
            assert_eq!((1..100).find(|steps| shed.is_due(*steps, more)), Some(want), "{name}");
        }
    }

    #[test]
    fn admission_follows_the_scarcest_resource() {
        let cases = [
            ("below the threshold", 849, 100, AdmissionLevel::All),
            ("near the limit", 850, 100, AdmissionLevel::Calls),
            ("nearer", 919, 100, AdmissionLevel::Calls),
            ("at the limit", 920, 100, AdmissionLevel::Nothing),
            ("a minimum is always served", 999, 16, AdmissionLevel::Calls),
        ];
        for (name, usage_permille, open, want) in cases {
            assert_eq!(
                LoadShedder::default().step(usage(usage_permille), open).takes(open),
                want,
                "{name}"
            );
        }
        assert_eq!(LoadShedder::default().step([], 100).takes(100), AdmissionLevel::All);
    }

    #[test]
    fn retained_memory_does_not_block_new_clients() {
        let mut shed = LoadShedder::default();
        for usage_permille in [930, 950, 960] {
            shed = shed.step(usage(usage_permille), 1_000);
        }
        assert_eq!(shed.takes(1_000), AdmissionLevel::Nothing);
        // The clients have disconnected, but the memory is still allocated.
        let bears = shed.step(usage(959), 100).step(usage(960), 200);
        assert_eq!(
            (bears.takes(600), bears.takes(700)),
            (AdmissionLevel::All, AdmissionLevel::Nothing)
        );
        assert_eq!(bears.step(usage(100), 100).takes(5_000), AdmissionLevel::All);
    }

    /// A simulated process that never releases memory: 300 units, plus one per ten connections.
    #[derive(Default)]
    struct Process {
        kept: u64,
        open: usize,
        shed: LoadShedder,
    }

    impl Process {
        /// Runs for `seconds` while `callers` clients try to connect.
        fn simulate(&mut self, seconds: usize, callers: usize) {
            for _ in 0..seconds * 10 {
                let open = match self.shed.takes(self.open) {
                    AdmissionLevel::All => self.open + 50,
                    AdmissionLevel::Calls => self.open,
                    // Rejected clients disconnect.
                    AdmissionLevel::Nothing => self.open - self.open / 50,
                };
                self.open = open.min(callers);
                self.kept = self.kept.max(300 + self.open as u64 / 10);
                self.shed = self.shed.step(usage(self.kept), self.open);
            }
        }
    }

    #[test]
    fn quiet_period_does_not_limit_the_next_peak() {
        for kept in [851, 886, 919, 925, 940] {
            let mut process = Process::default();
            process.simulate(60, 5_000);
            process.kept = kept;
            process.simulate(60, 5_000);
            let by_day = process.open;
            for _ in 0..5 {
                process.simulate(60, 100);
                process.kept += 1;
            }
            process.simulate(60, 5_000);
            assert!(process.open > by_day / 2, "{} of {by_day} at {kept}", process.open);
        }
    }

    #[test]
    fn cap_grows_only_while_requests_are_safe() {
        let mut process = Process { kept: 860, ..Process::default() };
        process.simulate(600, 9_000);
        assert!(
            process.open > 5_000,
            "started near the limit and sustains only {} connections",
            process.open
        );
        process.simulate(3_600, 9_000);
        assert!(process.kept < SHED_CALLS_PERMILLE, "{} are used", process.kept);
    }
}
