//! Draws that are spread more evenly than random ones: of 10,000 calls a share of 1 % takes 100,
//! within a few, not within thirty.
//!
//! Multiples of irrational numbers, modulo 1 (a Kronecker sequence). The three together fill their
//! cube evenly too, so that a call that fails is not therefore one that waits, nor one that is
//! copied (M. Roberts, "The Unreasonable Effectiveness of Quasirandom Sequences", 2018).

/// What is drawn for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Draw {
    /// Whether a call fails on purpose.
    Abort,
    /// Whether it waits on purpose.
    Delay,
    /// Whether it is slow on purpose.
    Throttle,
    /// Whether it is copied.
    Mirror,
    /// To which of several backends it goes.
    Split,
}

/// The draw of call number `turn`, out of all of `u64`.
pub fn even(turn: u64, of: Draw) -> u64 {
    // 1/g, 1/g² and 1/g³ of 2^64, where g⁴ = g + 1
    turn.wrapping_mul(match of {
        Draw::Abort => 0xd1b5_4a32_d192_ed03,
        Draw::Delay => 0xabc9_8388_fb8f_ac02,
        Draw::Mirror => 0x8cb9_2ba7_2f3d_8dd7,
        // √2 - 1 and √3 - 1, which have nothing in common with those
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

    fn taken(percent: &str, of: Draw, turns: impl Iterator<Item = u64>) -> i64 {
        let percent: Percent = percent.parse().unwrap();
        i64::try_from(turns.filter(|turn| percent.takes(even(*turn, of))).count()).unwrap()
    }

    #[test]
    fn shares_are_exact_over_ten_thousand_calls() {
        // wherever they begin, and if only every second or seventh call is looked at
        for (start, step) in [(0, 1), (1 << 40, 1), (u64::MAX - 5_000, 1), (17, 2), (3, 7)] {
            let turns = || (0..10_000).map(|n: u64| n.wrapping_mul(step).wrapping_add(start));
            for (percent, want) in [("1", 100), ("10", 1_000), ("33.3", 3_330), ("50", 5_000)] {
                for of in ALL {
                    let got = taken(percent, of, turns());
                    // a hundredth of the share, and ten where that is less
                    let off = (got - want).abs();
                    assert!(off <= (want / 100).max(10), "{percent} % of {of:?}: {got}, by {step}");
                }
            }
        }
    }

    #[test]
    fn what_fails_waits_no_more_often_than_others() {
        let half: Percent = "50".parse().unwrap();
        let pairs = (0..ALL.len()).flat_map(|b| (0..b).map(move |a| (ALL[a], ALL[b])));
        for (a, b) in pairs {
            let both = |turn: &u64| half.takes(even(*turn, a)) && half.takes(even(*turn, b));
            let both = (0..10_000).filter(both).count();
            assert!((2_400..=2_600).contains(&both), "{a:?} and {b:?}: {both}");
        }
    }
}
