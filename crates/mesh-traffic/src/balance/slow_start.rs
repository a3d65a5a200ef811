//! Slow start: a new or recovered endpoint receives its share of traffic gradually.

/// The initial fraction of the share.
const INITIAL_FRACTION: f64 = 0.1;

/// Returns the fraction of its share that an endpoint gets `age_ns` into a slow start of
/// `window_ns`. It rises linearly to 1, and is never below a tenth.
pub fn ramp(age_ns: u64, window_ns: u64) -> f64 {
    if age_ns >= window_ns {
        return 1.0;
    }
    (age_ns as f64 / window_ns as f64).max(INITIAL_FRACTION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_rises_evenly_from_a_tenth() {
        for (age, want) in [(0, 0.1), (5, 0.1), (25, 0.25), (50, 0.5), (99, 0.99), (100, 1.0)] {
            assert_eq!(ramp(age, 100), want, "after {age} %");
        }
        assert_eq!(ramp(0, 0), 1.0, "without a window");
    }
}
