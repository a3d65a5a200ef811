//! Near endpoints first, and the two rules about having too few.

/// The part of the calls that stays in the zone, 0 to 1: all while `usable` of the zone's `all`
/// endpoints are at least `spill_percent`, below it in proportion. So those that are left never get
/// more than 100 / `spill_percent` of their usual load.
pub fn staying(usable: usize, all: usize, spill_percent: u32) -> f64 {
    let enough = all as f64 * f64::from(spill_percent) / 100.0;
    if usable == 0 { 0.0 } else { (usable as f64 / enough).min(1.0) }
}

/// Whether `trusted` of `all` endpoints are so few that all are used, for the rest would be
/// overloaded.
pub fn panics(trusted: usize, all: usize, panic_percent: u32) -> bool {
    (trusted as u64) * 100 < (all as u64) * u64::from(panic_percent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_leave_the_zone_only_when_they_must() {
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
        for (name, usable, all, spill, want) in cases {
            let got = staying(usable, all, spill);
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
        for (name, trusted, all, percent, want) in cases {
            assert_eq!(panics(trusted, all, percent), want, "{name}");
        }
    }
}
