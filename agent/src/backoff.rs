//! Reconnect backoff with full jitter, so that a fleet of agents does not reconnect all at once.

use std::time::Duration;

use mesh_core::limits::RECONNECT_MS_MAX;

const BACKOFF_MIN_MS: u64 = 500;

/// Returns the delay before reconnect attempt `attempt`, counted from 1.
///
/// The delay lies between the minimum and a ceiling that starts at 1 s and doubles with each
/// attempt up to `RECONNECT_MS_MAX`. With a longer one, restarted servers would consider a live
/// host dead. `jitter_permille` (0 to 1000) selects the point in that range.
///
/// # Panics
/// Panics if `jitter_permille` exceeds 1000.
pub fn wait_before(attempt: u32, jitter_permille: u32) -> Duration {
    assert!(jitter_permille <= 1000, "jitter_permille must be at most 1000");
    let doubled = BACKOFF_MIN_MS.saturating_mul(1 << attempt.min(16));
    let bound = doubled.clamp(BACKOFF_MIN_MS, RECONNECT_MS_MAX);
    Duration::from_millis(
        BACKOFF_MIN_MS + (bound - BACKOFF_MIN_MS) * u64::from(jitter_permille) / 1000,
    )
}

/// Returns the delay after a server asked the agent to wait `pause_ms`: that value plus up to 100%
/// jitter, capped at `RECONNECT_MS_MAX`.
pub fn server_requested_delay(pause_ms: u64, jitter_permille: u32) -> Duration {
    let pause = pause_ms.min(RECONNECT_MS_MAX);
    let jitter = pause * u64::from(jitter_permille) / 1000;
    Duration::from_millis((pause + jitter).min(RECONNECT_MS_MAX))
}

/// A random number from 0 to 1000.
pub fn random_permille() -> u32 {
    let mut bytes = [0; 4];
    // Without entropy, fall back to the midpoint. Jitter is not security-sensitive.
    match aws_lc_rs::rand::fill(&mut bytes) {
        Ok(()) => u32::from_le_bytes(bytes) % 1001,
        Err(_) => 500,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn delay_doubles_up_to_maximum() {
        let cases = [
            (1, 0, 500),
            (1, 1000, 1_000),
            (2, 1000, 2_000),
            (3, 1000, 4_000),
            (4, 1000, 5_000),
            (u32::MAX, 1000, 5_000),
        ];
        for (attempt, jitter, want) in cases {
            assert_eq!(wait_before(attempt, jitter), Duration::from_millis(want), "{attempt}");
        }
    }

    proptest! {
        #[test]
        fn delay_is_between_500ms_and_5s(attempt: u32, jitter in 0..=1000u32) {
            let wait = wait_before(attempt, jitter);
            prop_assert!(wait >= Duration::from_millis(500) && wait <= Duration::from_secs(5));
        }
    }

    #[test]
    fn server_requested_delay_is_capped() {
        let cases = [
            (0, 1000, 0),
            (100, 0, 100),
            (100, 500, 150),
            (4_000, 1000, 5_000),
            (u64::MAX, 0, 5_000),
        ];
        for (pause, jitter, want) in cases {
            assert_eq!(
                server_requested_delay(pause, jitter),
                Duration::from_millis(want),
                "{pause}"
            );
        }
    }

    #[test]
    fn random_numbers_are_in_range() {
        assert!((0..1000).all(|_| random_permille() <= 1000));
    }
}
