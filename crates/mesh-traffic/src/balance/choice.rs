//! Random, cost-based and round-robin choices, all weighted by shares.
//!
//! A *share* is between 0 and 1, and the largest among the candidates is 1.
//!
//! Source: Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing" (1996).

use mesh_core::hash::GOLDEN;

use super::unit;

/// A cost ratio above this is considered more than noise.
const SIGNIFICANT_RATIO: f64 = 2.0;

/// The cost of one more request to a candidate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Cost {
    /// The latency of one request, in any unit.
    pub each: f64,
    /// The number of requests in flight, divided by the candidate's share.
    pub load: f64,
}

impl Cost {
    /// The highest possible cost.
    pub const MOST: Self = Self { each: f64::MAX, load: 0.0 };

    /// Returns the expected wait for one more request.
    pub fn total(self) -> f64 {
        self.each * (self.load + 1.0)
    }

    /// Returns whether a request should go here rather than to `other`.
    fn is_cheaper_than(self, other: Self) -> bool {
        // Sequential requests see the same load on both. Without a margin, a candidate that was
        // once slightly faster would get all of them.
        let same_load = self.load.total_cmp(&other.load).is_eq();
        let margin = if same_load { SIGNIFICANT_RATIO } else { 1.0 };
        self.total() * margin < other.total()
    }
}

/// Derives two different indexes below `len` from the random number `draw`. Returns the same index
/// twice if `len` is 1, and `None` if it is 0.
pub fn two(len: usize, draw: u64) -> Option<(usize, usize)> {
    match len {
        0 => None,
        1 => Some((0, 0)),
        _ => {
            let len = len as u64;
            let first = draw % len;
            let second = (first + 1 + (draw / len) % (len - 1)) % len;
            Some((first as usize, second as usize))
        }
    }
}

/// Returns the cheaper of two random candidates, or the first if they cost about the same. `cost`
/// is only called for those two.
pub fn cheaper(len: usize, draw: u64, cost: impl Fn(usize) -> Cost) -> Option<usize> {
    let (a, b) = two(len, draw)?;
    Some(if a != b && cost(b).is_cheaper_than(cost(a)) { b } else { a })
}

/// Like `cheaper`, for candidates with different shares. Returns the candidate at `point`, unless a
/// second random one is much cheaper. Each therefore gets its share as long as all perform about
/// equally.
pub fn cheaper_by_share(
    len: usize, (point, draw): (f64, u64), share: impl Fn(usize) -> f64,
    cost: impl Fn(usize) -> Cost,
) -> Option<usize> {
    let first = at(len, point, share)?;
    let others = len as u64 - 1;
    let Some(step) = draw.checked_rem(others) else { return Some(first) };
    let second = ((first as u64 + 1 + step) % len as u64) as usize;
    Some(if cost(second).total() * SIGNIFICANT_RATIO < cost(first).total() {
        second
    } else {
        first
    })
}

/// Returns the candidate at `point` in `[0, 1)`, when all are laid out side by side with widths
/// proportional to their shares.
pub fn at(len: usize, point: f64, share: impl Fn(usize) -> f64) -> Option<usize> {
    let total: f64 = (0..len).map(&share).sum();
    let mut left = point * total;
    for index in 0..len {
        left -= share(index);
        if left < 0.0 {
            return Some(index);
        }
    }
    len.checked_sub(1)
}

/// Returns the point for round-robin turn number `turn`, for use with `at`. Golden-ratio steps
/// quickly visit every candidate in proportion to its share, and do not repeat one while others are
/// due.
pub fn turn(turn: u64) -> f64 {
    unit(turn.wrapping_mul(GOLDEN))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::balance::split_mix;

    const EVEN: fn(usize) -> f64 = |_| 1.0;

    /// Returns each candidate's fraction of 10,000 choices.
    fn shares(choose: impl Fn(u64) -> Option<usize>, len: usize) -> Vec<f64> {
        let mut seen = vec![0.0; len];
        (0..10_000).for_each(|n| seen[choose(n).unwrap()] += 1.0 / 10_000.0);
        seen
    }

    fn pick(n: u64, shares: &[f64], cost: impl Fn(usize) -> f64) -> Option<usize> {
        let cost = |at| Cost { each: cost(at), load: 0.0 };
        cheaper_by_share(shares.len(), (turn(n), split_mix(n)), |at| shares[at], cost)
    }

    #[test]
    fn load_decides_between_equally_fast_candidates() {
        let cost = |(latency, load)| Cost { each: latency, load };
        for (name, a, b, want) in [
            ("as much at both", (1.9, 0.0), (1.0, 0.0), false),
            ("as much, and one is slow", (2.1, 0.0), (1.0, 0.0), true),
            ("one is idle", (1.0, 1.0), (1.9, 0.0), true),
            ("one is idle, but slow", (1.0, 1.0), (2.1, 0.0), false),
            ("one more or less", (1.0, 9.0), (1.0, 8.0), true),
        ] {
            assert_eq!(cost(b).is_cheaper_than(cost(a)), want, "{name}");
            assert!(!(cost(a).is_cheaper_than(cost(b)) && want), "{name}: each is below the other");
        }
    }

    #[test]
    fn faster_candidate_gets_more() {
        let cost = |at| Cost { each: if at == 0 { 1.0 } else { 10.0 }, load: 0.0 };
        let seen = shares(|n| cheaper(3, split_mix(n), cost), 3);
        assert!((0.6..0.74).contains(&seen[0]), "{seen:?}");
    }

    #[test]
    fn slow_candidate_gets_nothing_despite_its_weight() {
        let slow = |at: usize| if at == 0 { 10.0 } else { 1.0 };
        assert!((0..10_000).all(|n| pick(n, &[1.0, 0.1], slow) == Some(1)));
    }

    #[test]
    fn weights_hold_within_one_percent_over_10_000_choices() {
        let cases: [&[f64]; 5] =
            [&[1.0, 0.5], &[1.0, 1.0, 1.0], &[0.1, 1.0, 0.25], &[1.0, 0.001], &[0.9, 1.0]];
        for weights in cases {
            let total: f64 = weights.iter().sum();
            let in_turn = shares(|n| at(weights.len(), turn(n), |i| weights[i]), weights.len());
            for (got, weight) in in_turn.iter().zip(weights) {
                assert!((got - weight / total).abs() < 0.002, "{weights:?}: {in_turn:?}");
            }
            // Use random costs, which model a steady load, and then equal costs, which model no
            // load.
            let cost = |n: u64| move |at: usize| 1.0 + unit(split_mix(n << 8 | at as u64));
            let balanced = shares(|n| pick(n, weights, cost(n)), weights.len());
            let idle = shares(|n| pick(n, weights, |_| 1.0), weights.len());
            for (at, weight) in weights.iter().enumerate() {
                let want = weight / total;
                assert!((balanced[at] - want).abs() < 0.01, "{weights:?}: {balanced:?}");
                assert!((idle[at] - want).abs() < 0.01, "{weights:?}: {idle:?}");
            }
        }
    }

    #[test]
    fn a_heavy_one_among_many_light_ones_gets_its_share() {
        let mut weights = [0.01; 101];
        weights[7] = 1.0;
        let seen = shares(|n| pick(n, &weights, |_| 1.0), 101);
        assert!((seen[7] - 0.5).abs() < 0.02, "{}", seen[7]);
    }

    #[test]
    fn zero_and_one_candidates() {
        assert_eq!(two(0, 7), None);
        assert_eq!(two(1, 7), Some((0, 0)));
        let cost = |_| Cost::MOST;
        assert_eq!((cheaper(0, 7, cost), cheaper(1, 7, cost)), (None, Some(0)));
        assert_eq!((pick(7, &[], EVEN), pick(7, &[0.1], EVEN)), (None, Some(0)));
        assert_eq!((at(0, 0.5, EVEN), at(1, 0.999, EVEN)), (None, Some(0)));
    }

    proptest! {
        #[test]
        fn two_are_different_and_in_range(len in 2usize..200, draw: u64) {
            let (a, b) = two(len, draw).unwrap();
            prop_assert!(a < len && b < len && a != b);
        }

        #[test]
        fn a_choice_is_in_range(len in 1usize..50, draw: u64, share in 0.0f64..=1.0) {
            let cost = |at| Cost { each: at as f64, load: 0.0 };
            prop_assert!(cheaper_by_share(len, (unit(draw), draw), |_| share, cost).unwrap() < len);
            prop_assert!(at(len, unit(draw), |_| share).unwrap() < len);
        }
    }
}
