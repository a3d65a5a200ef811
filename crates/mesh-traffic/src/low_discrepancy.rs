//! Low-discrepancy draws, which are spread more evenly than random ones: a 1% share of 10,000
//! requests selects 100, give or take a few rather than thirty.
//!
//! The draws are multiples of irrational numbers modulo 1 (a Kronecker sequence). The sequences are
//! also jointly uniform, so the abort, delay and mirror decisions for a request are uncorrelated
//! (M. Roberts, "The Unreasonable Effectiveness of Quasirandom Sequences", 2018).

/// The decision that a draw is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Draw {
    /// Whether to inject an abort.
    Abort,
    /// Whether to inject a delay.
    Delay,
    /// Whether to throttle the bandwidth.
    Throttle,
    /// Whether to mirror the request.
    Mirror,
    /// Which backend of a traffic split gets the request.
    Split,
}

/// Returns the draw for request number `sequence`, spread over the whole `u64` range.
pub fn low_discrepancy_draw(sequence: u64, kind: Draw) -> u64 {
    // 2^64 times 1/g, 1/g² and 1/g³, where g⁴ = g + 1.
    sequence.wrapping_mul(match kind {
        Draw::Abort => 0xd1b5_4a32_d192_ed03,
        Draw::Delay => 0xabc9_8388_fb8f_ac02,
        Draw::Mirror => 0x8cb9_2ba7_2f3d_8dd7,
        // √2 - 1 and √3 - 1, which are independent of the constants above.
        Draw::Split => 0x6a09_e667_f3bc_c909,
        Draw::Throttle => 0xbb67_ae85_84ca_a73b,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use mesh_core::policy::Percent;

    use super::*;

    const ALL: [Draw; 5] = [Draw::Abort, Draw::Delay, Draw::Throttle, Draw::Mirror, Draw::Split];

    fn count_selected(percent: &str, kind: Draw, turns: impl Iterator<Item = u64>) -> i64 {
        let percent: Percent = percent.parse().unwrap();
        i64::try_from(
            turns.filter(|sequence| percent.takes(low_discrepancy_draw(*sequence, kind))).count(),
        )
        .unwrap()
    }

    #[test]
    fn shares_are_accurate_over_ten_thousand_requests() {
        // This holds for any starting point, and when only every second or seventh request is
        // sampled.
        for (start, step) in [(0, 1), (1 << 40, 1), (u64::MAX - 5_000, 1), (17, 2), (3, 7)] {
            let turns = || (0..10_000).map(|n: u64| n.wrapping_mul(step).wrapping_add(start));
            for (percent, want) in [("1", 100), ("10", 1_000), ("33.3", 3_330), ("50", 5_000)] {
                for kind in ALL {
                    let got = count_selected(percent, kind, turns());
                    // The tolerance is 1% of the share, but at least 10.
                    let off = (got - want).abs();
                    assert!(
                        off <= (want / 100).max(10),
                        "{percent} % of {kind:?}: {got}, by {step}"
                    );
                }
            }
        }
    }

    #[test]
    fn draws_are_uncorrelated() {
        let half: Percent = "50".parse().unwrap();
        let pairs = (0..ALL.len()).flat_map(|b| (0..b).map(move |a| (ALL[a], ALL[b])));
        for (a, b) in pairs {
            let both = |sequence: &u64| {
                half.takes(low_discrepancy_draw(*sequence, a))
                    && half.takes(low_discrepancy_draw(*sequence, b))
            };
            let both = (0..10_000).filter(both).count();
            assert!((2_400..=2_600).contains(&both), "{a:?} and {b:?}: {both}");
        }
    }
}
