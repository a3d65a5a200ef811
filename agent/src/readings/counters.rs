//! Parses the kernel's counters, and turns two readings of them into counts and shares. Pure.

use std::time::Duration;

use mesh_core::evidence::{HostReadings, Pressure};

/// The kernel counts only the periods in which a cgroup runs. With this lower bound, one short
/// burst of an idle service is not reported as being throttled all the time.
const PERIODS_MIN: u64 = 20;

/// A count that only rises, or `None` if it could not be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Total(pub(super) Option<u64>);

impl Total {
    /// Parses the line `KEY VALUE`.
    fn parse(text: &str, key: &str) -> Self {
        Self(text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok()))
    }

    /// Returns the increase, if both counts are known.
    pub(super) fn checked_since(self, before: Self) -> Option<u32> {
        Some(self.0?.checked_sub(before.0?)?.try_into().unwrap_or(u32::MAX))
    }

    pub(super) fn since(self, before: Self) -> u32 {
        self.checked_since(before).unwrap_or_default()
    }
}

/// The microseconds in which some task waited for a CPU, for memory and for I/O.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stalls([Total; 3]);

impl Stalls {
    fn parse(read: impl Fn(&str) -> String) -> Self {
        let total = |text: String| {
            let some = text.lines().find(|line| line.starts_with("some "))?;
            some.rsplit_once("total=")?.1.parse().ok()
        };
        Self(["cpu", "memory", "io"].map(|resource| Total(total(read(resource)))))
    }

    pub(super) fn since(&self, before: &Self, elapsed: Duration) -> Pressure {
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        let mut pressure = Pressure::default();
        [pressure.cpu, pressure.memory, pressure.io] =
            std::array::from_fn(|at| percent(self.0[at].since(before.0[at]), micros));
        pressure
    }
}

/// The counters of the whole host.
#[derive(Clone, Copy, Debug)]
pub(super) struct HostCounters {
    stalls: Stalls,
    cpu_ticks: Total,
    steal_ticks: Total,
    oom_kills: Total,
}

impl HostCounters {
    /// `read` returns a file of `/proc`.
    pub(super) fn parse(read: impl Fn(&str) -> String) -> Self {
        let stat = read("stat");
        let cpu = stat.lines().find_map(|line| line.strip_prefix("cpu ")).unwrap_or_default();
        // Steal is the eighth column. The guest times after it are part of the first two.
        let ticks = cpu.split_whitespace().take(8).map_while(|ticks| ticks.parse::<u64>().ok());
        Self {
            stalls: Stalls::parse(|resource| read(&format!("pressure/{resource}"))),
            cpu_ticks: Total(ticks.clone().reduce(u64::saturating_add)),
            steal_ticks: Total(ticks.clone().nth(7)),
            oom_kills: Total::parse(&read("vmstat"), "oom_kill"),
        }
    }

    pub(super) fn since(&self, before: &Self, elapsed: Duration) -> HostReadings {
        let ticks = self.cpu_ticks.since(before.cpu_ticks);
        let mut readings = HostReadings::default();
        readings.pressure = self.stalls.since(&before.stalls, elapsed);
        readings.steal = percent(self.steal_ticks.since(before.steal_ticks), ticks.into());
        readings.oom_kills = self.oom_kills.since(before.oom_kills);
        readings
    }
}

/// The counters of a unit's cgroup.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CgroupCounters {
    /// The inode of the cgroup, if it exists. Each start of a unit creates another.
    pub(super) id: Option<u64>,
    pub(super) stalls: Stalls,
    periods: Total,
    throttled_periods: Total,
    pub(super) oom_kills: Total,
    /// The kills in the parent cgroup, which include those in children that were removed.
    pub(super) parent_oom_kills: Total,
}

impl CgroupCounters {
    /// `read` returns a file of the cgroup, and `read_parent` one of its parent.
    pub(super) fn parse(
        id: Option<u64>, read: impl Fn(&str) -> String, read_parent: impl Fn(&str) -> String,
    ) -> Self {
        let cpu = read("cpu.stat");
        Self {
            id,
            stalls: Stalls::parse(|resource| read(&format!("{resource}.pressure"))),
            periods: Total::parse(&cpu, "nr_periods"),
            throttled_periods: Total::parse(&cpu, "nr_throttled"),
            oom_kills: Total::parse(&read("memory.events"), "oom_kill"),
            parent_oom_kills: Total::parse(&read_parent("memory.events"), "oom_kill"),
        }
    }

    /// Returns the counters that `next` has started from: these, or zeros in another cgroup.
    pub(super) fn baseline_for(self, next: &Self) -> Self {
        let zero = Total(Some(0));
        let stalls = Stalls([zero; 3]);
        match self.id == next.id {
            true => self,
            // A cgroup that appeared while it was being read is counted at the next reading.
            false if next.id.is_none() => Self { oom_kills: Total(None), ..self },
            false => {
                Self { stalls, periods: zero, throttled_periods: zero, oom_kills: zero, ..self }
            }
        }
    }

    /// Returns the share of the periods in which the quota was used up, in percent.
    pub(super) fn throttled_since(&self, before: &Self) -> u8 {
        let periods = u64::from(self.periods.since(before.periods)).max(PERIODS_MIN);
        percent(self.throttled_periods.since(before.throttled_periods), periods)
    }
}

fn percent(part: u32, whole: u64) -> u8 {
    (u64::from(part) * 100).checked_div(whole).map_or(0, |share| share.min(100) as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(5);

    fn host(stalled_us: u64, cpu: &str, kills: u64) -> HostCounters {
        HostCounters::parse(|name| match name {
            "pressure/cpu" => format!(
                "some avg10=0.00 avg60=0.00 avg300=0.00 total={stalled_us}\n\
                 full avg10=0.00 avg60=0.00 avg300=0.00 total=7\n"
            ),
            "stat" => format!("cpu  {cpu}\ncpu0 1 1 1 1 1 1 1 1 1 1\n"),
            "vmstat" => format!("pgfault 9\noom_kill {kills}\n"),
            _ => String::new(),
        })
    }

    #[test]
    fn host_counters_become_shares_and_counts() {
        let before = host(1_000_000, "100 0 100 100 0 0 0 50 70 0", 4);
        let readings = host(3_000_000, "400 0 200 500 0 0 0 250 370 0", 6).since(&before, INTERVAL);
        assert_eq!((readings.pressure.cpu, readings.pressure.io), (40, 0));
        assert_eq!((readings.steal, readings.oom_kills), (20, 2));
        assert_eq!(host(u64::MAX, "", 4).since(&before, INTERVAL).pressure.cpu, 100);
    }

    #[test]
    fn unreadable_or_falling_counters_give_zeros() {
        let known = host(9_000_000, "9 9 9 9 9 9 9 9", 9);
        for other in [HostCounters::parse(|_| String::new()), HostCounters::parse(|_| "x".into())] {
            assert_eq!(known.since(&other, INTERVAL), HostReadings::default());
            assert_eq!(other.since(&known, INTERVAL), HostReadings::default());
        }
        assert_eq!(host(1, "1 1 1 1 1 1 1 1", 1).since(&known, INTERVAL), HostReadings::default());
        assert_eq!(known.since(&known, Duration::ZERO), HostReadings::default());
    }

    #[test]
    fn throttling_is_a_share_of_enough_periods() {
        let cgroup = |id, periods: u32, throttled: u32| {
            let stat = |_: &str| format!("nr_periods {periods}\nnr_throttled {throttled}\n");
            CgroupCounters::parse(Some(id), stat, |_| String::new())
        };
        let cases = [
            ("busy", cgroup(1, 150, 140), 80),
            ("one burst", cgroup(1, 101, 101), 5),
            ("restarted", cgroup(2, 40, 10), 25),
        ];
        for (name, now, expected) in cases {
            let before = cgroup(1, 100, 100).baseline_for(&now);
            assert_eq!(now.throttled_since(&before), expected, "{name}");
        }
    }
}
