//! Token buckets: how often something may happen, for one or for each of many keys.
//!
//! A bucket that is full again says nothing that a new one would not, so it is forgotten; nobody
//! gains by making keys up. Where more are in use than are kept, further keys share one bucket.

use hashbrown::HashMap;

/// Keys that one limit counts apart; further ones are counted together.
const KEYS_PER_LIMIT_MAX: usize = 16_384;

/// How often it is looked which of so many need not be kept any more, in nanoseconds.
const SWEEP_EVERY_NS: u64 = 1_000_000_000;

/// The longest time that who is over a limit is told to wait, in seconds.
pub const WAIT_MAX_S: f64 = 3600.0;

/// How fast buckets fill, and how much they hold.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Pace {
    /// Tokens that come in a second.
    pub per_second: f64,
    /// Tokens that a bucket holds; at least one.
    pub burst: f64,
}

impl Pace {
    /// The pace of who has a `part` of it, from 0 to 1. One token always has room.
    #[must_use]
    pub fn part(self, part: f64) -> Self {
        Self { per_second: self.per_second * part, burst: (self.burst * part).max(1.0) }
    }

    /// Seconds until a bucket that holds `tokens` has one more whole token; 0 if it is full.
    pub fn until_next_token(self, tokens: f64) -> f64 {
        ((tokens.floor() + 1.0).min(self.burst) - tokens) / self.per_second
    }
}

/// Tokens, as of some time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Bucket {
    tokens: f64,
    at_ns: u64,
}

/// There is no token.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Empty {
    /// Seconds until there is one.
    pub wait: f64,
}

impl Bucket {
    fn full(pace: Pace, now_ns: u64) -> Self {
        Self { tokens: pace.burst, at_ns: now_ns }
    }

    fn filled(self, pace: Pace, now_ns: u64) -> Self {
        let seconds = now_ns.saturating_sub(self.at_ns) as f64 / 1e9;
        let tokens = (self.tokens + seconds * pace.per_second).min(pace.burst);
        Self { tokens, at_ns: now_ns.max(self.at_ns) }
    }

    /// Takes a token; says how many are left.
    fn take(&mut self, pace: Pace, now_ns: u64) -> Result<f64, Empty> {
        *self = self.filled(pace, now_ns);
        // tokens come in fractions, whose sum may lack a trace
        if self.tokens + 1e-9 < 1.0 {
            let wait = (1.0 - self.tokens) / pace.per_second;
            return Err(Empty { wait: wait.min(WAIT_MAX_S) });
        }
        self.tokens = (self.tokens - 1.0).max(0.0);
        Ok(self.tokens)
    }
}

/// One bucket for each key.
#[derive(Debug, Default)]
pub struct Buckets {
    by_key: HashMap<u64, Bucket>,
    shared: Option<Bucket>,
    swept_ns: Option<u64>,
}

impl Buckets {
    /// Takes a token of `key`; says how many are left.
    ///
    /// # Errors
    /// [`Empty`], with the time to wait.
    pub fn take(&mut self, key: u64, pace: Pace, now_ns: u64) -> Result<f64, Empty> {
        self.bucket(key, pace, now_ns).take(pace, now_ns)
    }

    /// Gives a token back that [`Self::take`] gave and that was not used.
    pub fn give_back(&mut self, key: u64) {
        let bucket = self.by_key.get_mut(&key).or(self.shared.as_mut());
        if let Some(bucket) = bucket {
            bucket.tokens += 1.0;
        }
    }

    /// How many keys are kept.
    pub fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Whether none is.
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    fn bucket(&mut self, key: u64, pace: Pace, now_ns: u64) -> &mut Bucket {
        let full = Bucket::full(pace, now_ns);
        if !self.by_key.contains_key(&key) && !self.has_room(pace, now_ns) {
            return self.shared.get_or_insert(full);
        }
        self.by_key.entry(key).or_insert(full)
    }

    /// Whether one more key can be kept; looks now and then which need not be any more.
    fn has_room(&mut self, pace: Pace, now_ns: u64) -> bool {
        let is_due = |swept: u64| now_ns.saturating_sub(swept) >= SWEEP_EVERY_NS;
        if self.by_key.len() >= KEYS_PER_LIMIT_MAX && self.swept_ns.is_none_or(is_due) {
            self.by_key.retain(|_, bucket| bucket.filled(pace, now_ns).tokens < pace.burst);
            self.swept_ns = Some(now_ns);
        }
        self.by_key.len() < KEYS_PER_LIMIT_MAX
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: u64 = 1_000_000;

    fn pace(per_second: f64, burst: f64) -> Pace {
        Pace { per_second, burst }
    }

    #[test]
    fn bursts_pass_and_refill_at_the_rate() {
        /// At which milliseconds calls come, and whether they pass.
        type Case<'a> = (&'a str, Pace, &'a [(u64, bool)]);
        let cases: &[Case<'_>] = &[
            ("one at once", pace(10.0, 1.0), &[(0, true), (0, false), (99, false), (100, true)]),
            (
                "three at once",
                pace(10.0, 3.0),
                &[(0, true), (0, true), (0, true), (0, false), (100, true), (100, false)],
            ),
            (
                "rest fills up to the burst and no further",
                pace(10.0, 2.0),
                &[(0, true), (9_000, true), (9_000, true), (9_000, false), (9_099, false)],
            ),
            ("a third of a second", pace(3.0, 1.0), &[(0, true), (333, false), (334, true)]),
            (
                "two an hour",
                pace(2.0 / 3600.0, 1.0),
                &[(0, true), (1_799_999, false), (1_800_000, true)],
            ),
            ("nothing comes", pace(0.0, 1.0), &[(0, true), (100_000_000, false)]),
            (
                "a clock that steps back",
                pace(10.0, 1.0),
                &[(500, true), (0, false), (599, false), (600, true)],
            ),
        ];
        for (case, pace, calls) in cases {
            let mut buckets = Buckets::default();
            for (at, passes) in *calls {
                let taken = buckets.take(0, *pace, at * MS);
                assert_eq!(taken.is_ok(), *passes, "{case}, at {at} ms: {taken:?}");
            }
        }
    }

    #[test]
    fn next_token_does_not_wait_for_a_full_bucket() {
        for (tokens, seconds) in [(9.0, 4.0), (0.0, 4.0), (2.75, 1.0), (10.0, 0.0)] {
            assert_eq!(pace(0.25, 10.0).until_next_token(tokens), seconds, "{tokens}");
        }
    }

    #[test]
    fn who_is_refused_is_told_when_to_come_again() {
        let mut buckets = Buckets::default();
        let pace = pace(4.0, 1.0);
        assert_eq!(buckets.take(0, pace, 0), Ok(0.0));
        assert_eq!(buckets.take(0, pace, 50 * MS), Err(Empty { wait: 0.2 }));
        assert!(buckets.take(0, pace, 250 * MS).is_ok());
        let never = buckets.take(0, Pace { per_second: 0.0, ..pace }, 250 * MS);
        assert_eq!(never, Err(Empty { wait: WAIT_MAX_S }));
        buckets.give_back(0);
        assert!(buckets.take(0, pace, 250 * MS).is_ok(), "what was given back is there");
    }

    #[test]
    fn a_part_of_a_limit_lets_one_call_through() {
        assert_eq!(pace(100.0, 50.0).part(0.1), pace(10.0, 5.0));
        assert_eq!(pace(100.0, 50.0).part(0.0), pace(0.0, 1.0));
    }

    #[test]
    fn b_limits_a_flood_of_keys_is_bounded_and_frees_nobody() {
        let mut buckets = Buckets::default();
        let pace = pace(0.01, 2.0);
        let busy = |buckets: &mut Buckets, now| buckets.take(7, pace, now).is_ok();
        assert!(busy(&mut buckets, 0) && busy(&mut buckets, 0) && !busy(&mut buckets, 0));
        let made_up = 3 * KEYS_PER_LIMIT_MAX as u64;
        let passed = (100..100 + made_up).filter(|key| buckets.take(*key, pace, *key).is_ok());
        // one each, and then what one bucket holds for all others
        assert_eq!(passed.count(), KEYS_PER_LIMIT_MAX - 1 + 2);
        assert_eq!(buckets.len(), KEYS_PER_LIMIT_MAX);
        assert!(!busy(&mut buckets, MS), "it was not forgotten");
        // once full again they are
        assert!(buckets.take(1, pace, 1_000_000 * MS).is_ok());
        assert_eq!(buckets.len(), 1);
    }

    proptest! {
        #[test]
        fn no_time_lets_more_through_than_burst_and_rate(
            per_second in 0.1..1000.0f64, burst in 1.0..100.0f64,
            gaps in prop::collection::vec(0..200u64, 1..300)
        ) {
            let (mut buckets, mut now, mut passed) = (Buckets::default(), 0, 0u32);
            for gap in gaps {
                now += gap * MS;
                passed += u32::from(buckets.take(0, pace(per_second, burst), now).is_ok());
                let most = burst + per_second * now as f64 / 1e9 + 1e-3;
                prop_assert!(f64::from(passed) <= most, "{passed} of {most}");
            }
        }
    }
}
