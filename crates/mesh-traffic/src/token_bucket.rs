//! Token buckets for rate limiting, one per key.
//!
//! A bucket that has refilled is equivalent to a new one, so only full buckets are evicted.
//! Flooding the table with invented keys therefore cannot reset another key's limit. When the table
//! is full, additional keys share one bucket.

use hashbrown::HashMap;

/// Maximum number of keys that one rate limit tracks separately. Further keys share a bucket.
const KEYS_PER_LIMIT_MAX: usize = 16_384;

/// How often a full set of keys is swept for unneeded ones, in nanoseconds.
const SWEEP_EVERY_NS: u64 = 1_000_000_000;

/// The longest retry delay reported to a rate-limited client, in seconds.
pub const WAIT_MAX_S: f64 = 3600.0;

/// The refill rate and capacity of a bucket.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BucketConfig {
    /// Tokens added per second.
    pub per_second: f64,
    /// The bucket's capacity in tokens; at least one.
    pub burst: f64,
}

impl BucketConfig {
    /// Scales the rate and burst by `part`, from 0 to 1. The burst stays at least one token.
    #[must_use]
    pub fn part(self, fraction: f64) -> Self {
        Self { per_second: self.per_second * fraction, burst: (self.burst * fraction).max(1.0) }
    }

    /// Returns the seconds until a bucket that holds `tokens` gains its next whole token, or 0 if
    /// it is full.
    pub fn until_next_token(self, tokens: f64) -> f64 {
        ((tokens.floor() + 1.0).min(self.burst) - tokens) / self.per_second
    }
}

/// A bucket's token count at a point in time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Bucket {
    tokens: f64,
    updated_ns: u64,
}

/// The error returned when a bucket has no token.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BucketEmpty {
    /// Seconds until a token is available.
    pub wait: f64,
}

impl Bucket {
    fn full(config: BucketConfig, now_ns: u64) -> Self {
        Self { tokens: config.burst, updated_ns: now_ns }
    }

    fn refilled(self, config: BucketConfig, now_ns: u64) -> Self {
        let seconds = now_ns.saturating_sub(self.updated_ns) as f64 / 1e9;
        let tokens = (self.tokens + seconds * config.per_second).min(config.burst);
        Self { tokens, updated_ns: now_ns.max(self.updated_ns) }
    }

    /// Takes a token and returns the number left.
    fn take(&mut self, config: BucketConfig, now_ns: u64) -> Result<f64, BucketEmpty> {
        *self = self.refilled(config, now_ns);
        // Allow for rounding errors in the sum of fractional tokens.
        if self.tokens + 1e-9 < 1.0 {
            let wait = (1.0 - self.tokens) / config.per_second;
            return Err(BucketEmpty { wait: wait.min(WAIT_MAX_S) });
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
    /// Takes a token from the bucket of `key` and returns the number left.
    ///
    /// # Errors
    /// Returns `BucketEmpty`, with the time to wait, if no token is available.
    pub fn take(
        &mut self, key: u64, config: BucketConfig, now_ns: u64,
    ) -> Result<f64, BucketEmpty> {
        self.bucket(key, config, now_ns).take(config, now_ns)
    }

    /// Refunds an unused token that was obtained from `take`.
    pub fn give_back(&mut self, key: u64) {
        let bucket = self.by_key.get_mut(&key).or(self.shared.as_mut());
        if let Some(bucket) = bucket {
            bucket.tokens += 1.0;
        }
    }

    /// Returns the number of keys tracked.
    pub fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Returns whether no keys are tracked.
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    fn bucket(&mut self, key: u64, config: BucketConfig, now_ns: u64) -> &mut Bucket {
        let full = Bucket::full(config, now_ns);
        if !self.by_key.contains_key(&key) && !self.has_room(config, now_ns) {
            return self.shared.get_or_insert(full);
        }
        self.by_key.entry(key).or_insert(full)
    }

    /// Returns whether another key can be tracked. When the table is full, periodically evicts
    /// buckets that have refilled.
    fn has_room(&mut self, config: BucketConfig, now_ns: u64) -> bool {
        let is_due = |swept: u64| now_ns.saturating_sub(swept) >= SWEEP_EVERY_NS;
        if self.by_key.len() >= KEYS_PER_LIMIT_MAX && self.swept_ns.is_none_or(is_due) {
            self.by_key.retain(|_, bucket| bucket.refilled(config, now_ns).tokens < config.burst);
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

    fn bucket_config(per_second: f64, burst: f64) -> BucketConfig {
        BucketConfig { per_second, burst }
    }

    #[test]
    fn bursts_pass_and_refill_at_the_rate() {
        /// A name, a config, and for each request its time in milliseconds and whether it is
        /// allowed.
        type Case<'a> = (&'a str, BucketConfig, &'a [(u64, bool)]);
        let cases: &[Case<'_>] = &[
            (
                "one at once",
                bucket_config(10.0, 1.0),
                &[(0, true), (0, false), (99, false), (100, true)],
            ),
            (
                "three at once",
                bucket_config(10.0, 3.0),
                &[(0, true), (0, true), (0, true), (0, false), (100, true), (100, false)],
            ),
            (
                "an idle bucket refills only up to the burst",
                bucket_config(10.0, 2.0),
                &[(0, true), (9_000, true), (9_000, true), (9_000, false), (9_099, false)],
            ),
            (
                "a third of a second",
                bucket_config(3.0, 1.0),
                &[(0, true), (333, false), (334, true)],
            ),
            (
                "two an hour",
                bucket_config(2.0 / 3600.0, 1.0),
                &[(0, true), (1_799_999, false), (1_800_000, true)],
            ),
            ("zero rate", bucket_config(0.0, 1.0), &[(0, true), (100_000_000, false)]),
            (
                "a clock that steps back",
                bucket_config(10.0, 1.0),
                &[(500, true), (0, false), (599, false), (600, true)],
            ),
        ];
        for (case, config, calls) in cases {
            let mut buckets = Buckets::default();
            for (at, passes) in *calls {
                let taken = buckets.take(0, *config, at * MS);
                assert_eq!(taken.is_ok(), *passes, "{case}, at {at} ms: {taken:?}");
            }
        }
    }

    #[test]
    fn next_token_does_not_wait_for_a_full_bucket() {
        for (tokens, seconds) in [(9.0, 4.0), (0.0, 4.0), (2.75, 1.0), (10.0, 0.0)] {
            assert_eq!(bucket_config(0.25, 10.0).until_next_token(tokens), seconds, "{tokens}");
        }
    }

    #[test]
    fn empty_bucket_reports_time_to_wait() {
        let mut buckets = Buckets::default();
        let config = bucket_config(4.0, 1.0);
        assert_eq!(buckets.take(0, config, 0), Ok(0.0));
        assert_eq!(buckets.take(0, config, 50 * MS), Err(BucketEmpty { wait: 0.2 }));
        assert!(buckets.take(0, config, 250 * MS).is_ok());
        let never = buckets.take(0, BucketConfig { per_second: 0.0, ..config }, 250 * MS);
        assert_eq!(never, Err(BucketEmpty { wait: WAIT_MAX_S }));
        buckets.give_back(0);
        assert!(buckets.take(0, config, 250 * MS).is_ok(), "the refunded token is available");
    }

    #[test]
    fn scaled_limit_keeps_a_burst_of_one() {
        assert_eq!(bucket_config(100.0, 50.0).part(0.1), bucket_config(10.0, 5.0));
        assert_eq!(bucket_config(100.0, 50.0).part(0.0), bucket_config(0.0, 1.0));
    }

    #[test]
    fn key_flood_is_bounded_and_resets_no_bucket() {
        let mut buckets = Buckets::default();
        let config = bucket_config(0.01, 2.0);
        let busy = |buckets: &mut Buckets, now| buckets.take(7, config, now).is_ok();
        assert!(busy(&mut buckets, 0) && busy(&mut buckets, 0) && !busy(&mut buckets, 0));
        let made_up = 3 * KEYS_PER_LIMIT_MAX as u64;
        let passed = (100..100 + made_up).filter(|key| buckets.take(*key, config, *key).is_ok());
        // One request per tracked key, plus the burst of the shared bucket.
        assert_eq!(passed.count(), KEYS_PER_LIMIT_MAX - 1 + 2);
        assert_eq!(buckets.len(), KEYS_PER_LIMIT_MAX);
        assert!(!busy(&mut buckets, MS), "the exhausted bucket was not evicted");
        // Buckets are evicted once they have refilled.
        assert!(buckets.take(1, config, 1_000_000 * MS).is_ok());
        assert_eq!(buckets.len(), 1);
    }

    proptest! {
        #[test]
        fn throughput_never_exceeds_burst_plus_rate(
            per_second in 0.1..1000.0f64, burst in 1.0..100.0f64,
            gaps in prop::collection::vec(0..200u64, 1..300)
        ) {
            let (mut buckets, mut now, mut passed) = (Buckets::default(), 0, 0u32);
            for gap in gaps {
                now += gap * MS;
                passed += u32::from(buckets.take(0, bucket_config(per_second, burst), now).is_ok());
                let most = burst + per_second * now as f64 / 1e9 + 1e-3;
                prop_assert!(f64::from(passed) <= most, "{passed} of {most}");
            }
        }
    }
}
