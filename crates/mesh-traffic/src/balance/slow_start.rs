//! Slow start: an endpoint that is new, or back, is given its share little by little.

/// What it gets at once.
const LEAST: f64 = 0.1;

/// The part of its share that an endpoint gets `age_ns` after it came, within a slow start of
/// `window_ns`: from a tenth up to all, evenly.
pub fn ramp(age_ns: u64, window_ns: u64) -> f64 {
    if age_ns >= window_ns {
        return 1.0;
    }
    (age_ns as f64 / window_ns as f64).max(LEAST)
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
