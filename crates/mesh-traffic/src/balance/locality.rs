//! Zone-aware routing, and the two rules for having too few endpoints: spillover and the panic
//! threshold.

/// Returns the fraction of requests that stays in the zone, from 0 to 1. All stay while `usable` is
/// at least `spill_percent` of the zone's `total` endpoints, and proportionally fewer below that. The
/// remaining endpoints thus never get more than 100 / `spill_percent` times their usual load.
pub fn staying(usable: usize, total: usize, spill_percent: u32) -> f64 {
    let threshold = total as f64 * f64::from(spill_percent) / 100.0;
    if usable == 0 { 0.0 } else { (usable as f64 / threshold).min(1.0) }
}

/// Returns whether panic mode applies: `trusted` is such a small share of `total` that every endpoint
/// is used, because the trusted ones would be overloaded.
pub fn panics(trusted: usize, total: usize, panic_percent: u32) -> bool {
    (trusted as u64) * 100 < (total as u64) * u64::from(panic_percent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_only_leave_the_zone_below_the_spill_threshold() {
        let cases = [
            ("all are there", 10, 10, 70, 1.0),
            ("just enough", 7, 10, 70, 1.0),
            ("one too few", 6, 10, 70, 6.0 / 7.0),
            ("one left", 1, 10, 70, 1.0 / 7.0),
            ("nobody", 0, 10, 70, 0.0),
            ("none in the zone", 0, 0, 70, 0.0),
            ("a lone one", 1, 1, 100, 1.0),
            ("every missing one counts", 9, 10, 100, 0.9),
        ];
        for (name, usable, total, spill, want) in cases {
            let got = staying(usable, total, spill);
            assert!((got - want).abs() < 1e-9, "{name}: {got}");
        }
    }

    #[test]
    fn panic_begins_below_the_threshold() {
        let cases = [
            ("half is enough", 5, 10, 50, false),
            ("less is not", 4, 10, 50, true),
            ("nobody is trusted", 0, 1, 50, true),
            ("never", 0, 10, 0, false),
            ("at the first", 9, 10, 100, true),
            ("nobody is there", 0, 0, 50, false),
        ];
        for (name, trusted, total, percent, want) in cases {
            assert_eq!(panics(trusted, total, percent), want, "{name}");
        }
    }
}
