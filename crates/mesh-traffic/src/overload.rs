//! When this process has too much to do and takes no more, so that what it has is served.
//!
//! What a busy process frees it does not give back to the kernel, so what it uses does not say when there
//! is room again. Therefore what is bounded once it nears its limit is the number of connections:
//! what as many needed before, as many can use again. The bound follows those who are there, so it
//! falls at night, and rises again with those who come by day.

/// At this share of its memory or descriptors an agent accepts no more connections ...
const SHED_ACCEPT_PERMILLE: u64 = 850;

/// ... and at this one no calls ...
const SHED_CALLS_PERMILLE: u64 = 920;

/// ... but so many connections are always served.
const SHED_CONNECTIONS_LEAST: usize = 16;

/// What the process uses of something that is limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Use {
    /// So much now.
    pub now: u64,
    /// So much at most; `u64::MAX` is no limit.
    pub max: u64,
}

/// What is taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Takes {
    /// All.
    #[default]
    All,
    /// Calls on the connections that are there.
    Calls,
    /// Nothing new.
    Nothing,
}

/// How many connections the process bears, as far as that is known. *Ephemeral.*
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shed {
    most: usize,
    /// The most that was used of the scarcest since there is a bound, in thousandths.
    used: u64,
    /// So many were there before, and were borne.
    borne: usize,
    /// Steps since the bound last changed.
    steps: u32,
}

impl Default for Shed {
    fn default() -> Self {
        Self { most: usize::MAX, used: 0, borne: 0, steps: 0 }
    }
}

impl Shed {
    /// With `uses` now, while `open` connections are there: of callers, for only these go when they
    /// are not served.
    #[must_use]
    pub fn step(self, uses: impl IntoIterator<Item = Use>, open: usize) -> Self {
        let used = uses.into_iter().map(permille).max().unwrap_or(0);
        if used < SHED_ACCEPT_PERMILLE {
            return Self { most: usize::MAX, used, borne: self.borne.max(open), steps: 0 };
        }
        if self.most != usize::MAX && used <= self.used {
            return self.eased(used, open);
        }
        // at the limit those that are there need more by the moment
        let now = open.min(self.most);
        let most = if used < SHED_CALLS_PERMILLE { now } else { now - now / 8 };
        let most = most.max(SHED_CONNECTIONS_LEAST);
        // the few of a night do not say how many are borne by day
        let borne = if now >= self.borne / 2 { most } else { self.borne };
        Self { most, used, borne, steps: 0 }
    }

    /// A step in which no more is used than before: once a second more are let in, if any are kept out.
    fn eased(self, used: u64, open: usize) -> Self {
        let steps = self.steps.saturating_add(1);
        if steps < EASED_AFTER || open < self.most {
            return Self { steps, ..self };
        }
        // close to the limit not all that was needed before may be there again
        let left = 1_000_u64.saturating_sub(used).min(LEFT);
        let borne = self.borne * left as usize / LEFT as usize;
        let more = if self.most < borne {
            (borne - self.most).min(self.most / 8)
        } else if used < TRIED_PERMILLE {
            // nobody knows whether they are borne: so few that it is seen in time
            (self.most / 64).max(1)
        } else {
            0
        };
        let most = self.most + more;
        Self { most, borne: self.borne.max(most), steps: 0, ..self }
    }

    /// Whether to find out what is used, `steps` after that was last done and with `more` connections
    /// than then. It takes as long as a call, so far from the limits it is done more seldom: what grows so
    /// slowly that it is seen in time close to them is seen in time here too.
    pub fn is_due(&self, steps: u64, more: usize) -> bool {
        let room = 1_000_u64.saturating_sub(self.used);
        more >= SHED_CONNECTIONS_LEAST || steps >= room / (1_000 - SHED_ACCEPT_PERMILLE)
    }

    /// What is taken while `open` connections are there.
    pub fn takes(&self, open: usize) -> Takes {
        if open < self.most {
            Takes::All
        } else if open == self.most || self.used < SHED_CALLS_PERMILLE {
            Takes::Calls
        } else {
            Takes::Nothing
        }
    }
}

/// Steps in which no more is used before the bound rises: a second, as one looks ten times in it.
const EASED_AFTER: u32 = 10;
/// What is left when no calls are taken any more, in thousandths.
const LEFT: u64 = 1_000 - SHED_CALLS_PERMILLE;
/// Up to here, half way between no more connections and no more calls, it is tried whether more are
/// borne than ever were.
const TRIED_PERMILLE: u64 = u64::midpoint(SHED_ACCEPT_PERMILLE, SHED_CALLS_PERMILLE);

fn permille(Use { now, max }: Use) -> u64 {
    let share = u128::from(now) * 1_000 / u128::from(max.max(1));
    u64::try_from(share).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(now: u64) -> [Use; 2] {
        [Use { now, max: 1_000 }, Use { now: 1 << 40, max: u64::MAX }]
    }

    #[test]
    fn it_looks_the_sooner_the_less_is_left() {
        let cases = [
            ("idle", 0, 0, 6),
            ("half is used", 500, 0, 3),
            ("room for two steps", 700, 0, 2),
            ("for less", 701, 0, 1),
            ("beyond the limit", 1_200, 0, 1),
            ("a few came", 0, 15, 6),
            ("many came", 0, 16, 1),
        ];
        for (name, used, more, want) in cases {
            let shed = Shed::default().step(of(used), 100);
            assert_eq!((1..100).find(|steps| shed.is_due(*steps, more)), Some(want), "{name}");
        }
    }

    #[test]
    fn what_is_taken_follows_the_scarcest() {
        let cases = [
            ("room", 849, 100, Takes::All),
            ("near the limit", 850, 100, Takes::Calls),
            ("nearer", 919, 100, Takes::Calls),
            ("at it", 920, 100, Takes::Nothing),
            ("but some are always served", 999, 16, Takes::Calls),
        ];
        for (name, used, open, want) in cases {
            assert_eq!(Shed::default().step(of(used), open).takes(open), want, "{name}");
        }
        assert_eq!(Shed::default().step([], 100).takes(100), Takes::All);
    }

    #[test]
    fn memory_that_is_kept_does_not_keep_callers_out() {
        let mut shed = Shed::default();
        for used in [930, 950, 960] {
            shed = shed.step(of(used), 1_000);
        }
        assert_eq!(shed.takes(1_000), Takes::Nothing);
        // the callers went, the memory did not
        let bears = shed.step(of(959), 100).step(of(960), 200);
        assert_eq!((bears.takes(600), bears.takes(700)), (Takes::All, Takes::Nothing));
        assert_eq!(bears.step(of(100), 100).takes(5_000), Takes::All);
    }

    /// It keeps what it once needed: 300 for itself, and one for each ten connections.
    #[derive(Default)]
    struct Process {
        kept: u64,
        open: usize,
        shed: Shed,
    }

    impl Process {
        /// Lives for so many seconds, in which so many `callers` want to be there.
        fn live(&mut self, seconds: usize, callers: usize) {
            for _ in 0..seconds * 10 {
                let open = match self.shed.takes(self.open) {
                    Takes::All => self.open + 50,
                    Takes::Calls => self.open,
                    // who is not served goes
                    Takes::Nothing => self.open - self.open / 50,
                };
                self.open = open.min(callers);
                self.kept = self.kept.max(300 + self.open as u64 / 10);
                self.shed = self.shed.step(of(self.kept), self.open);
            }
        }
    }

    #[test]
    fn the_few_of_a_night_do_not_keep_out_those_of_the_next_day() {
        for kept in [851, 886, 919, 925, 940] {
            let mut process = Process::default();
            process.live(60, 5_000);
            process.kept = kept;
            process.live(60, 5_000);
            let by_day = process.open;
            for _ in 0..5 {
                process.live(60, 100);
                process.kept += 1;
            }
            process.live(60, 5_000);
            assert!(process.open > by_day / 2, "{} of {by_day} at {kept}", process.open);
        }
    }

    #[test]
    fn more_are_tried_only_while_calls_are_in_no_danger() {
        let mut process = Process { kept: 860, ..Process::default() };
        process.live(600, 9_000);
        assert!(process.open > 5_000, "it began near its limit, and bears {}", process.open);
        process.live(3_600, 9_000);
        assert!(process.kept < SHED_CALLS_PERMILLE, "{} are used", process.kept);
    }
}
