//! Computes when a certificate is renewed. Pure.

use mesh_core::time::UnixMillis;

/// A validity period that ends before it begins (RFC 5280 §4.1.2.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("certificate expires at {not_after}, before it becomes valid at {not_before}")]
pub struct InvertedValidity {
    /// The start of the validity period.
    pub not_before: UnixMillis,
    /// The end of the validity period.
    pub not_after: UnixMillis,
}

/// Returns the time at which to renew a certificate that is valid from `not_before` to `not_after`.
///
/// `jitter_permille` (0 to 1000) spreads a fleet's renewals between 40% and 50% of the lifetime, so
/// at least half of it remains if the servers become unavailable.
///
/// # Errors
/// Fails if `not_after` precedes `not_before`.
///
/// # Panics
/// Panics if `jitter_permille` exceeds 1000. A peer cannot cause that.
pub fn renew_at(
    not_before: UnixMillis, not_after: UnixMillis, jitter_permille: u32,
) -> Result<UnixMillis, InvertedValidity> {
    assert!(jitter_permille <= 1000, "jitter_permille must be at most 1000");
    if not_after < not_before {
        return Err(InvertedValidity { not_before, not_after });
    }
    let tenth = not_after.since(not_before) / 10;
    let jitter = (u128::from(tenth) * u128::from(jitter_permille) / 1000) as u64;
    Ok(not_before.plus(tenth * 4 + jitter))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use proptest::prelude::*;

    use super::*;

    const HOUR: u64 = 3_600_000;

    #[test]
    fn renewal_leaves_half_of_lifetime() {
        let (from, to) = (UnixMillis(100 * HOUR), UnixMillis(124 * HOUR));
        let at = |jitter| renew_at(from, to, jitter).unwrap().since(from);
        assert_eq!(at(0), 24 * HOUR * 4 / 10);
        assert_eq!(at(1000), 12 * HOUR);
        assert!(at(500) > at(499));
    }

    #[test]
    fn inverted_validity_is_rejected() {
        let error = renew_at(UnixMillis(2), UnixMillis(1), 0);
        assert_eq!(
            error,
            Err(InvertedValidity { not_before: UnixMillis(2), not_after: UnixMillis(1) })
        );
        assert_eq!(renew_at(UnixMillis(2), UnixMillis(2), 1000), Ok(UnixMillis(2)));
    }

    proptest! {
        #[test]
        fn renewal_is_between_four_and_five_tenths(from: u64, life: u64, jitter in 0..=1000u32) {
            let (from, to) = (UnixMillis(from), UnixMillis(from).plus(life));
            let (at, life) = (renew_at(from, to, jitter).unwrap(), to.since(from));
            prop_assert!(at.since(from) >= life / 10 * 4);
            prop_assert!(at.since(from) <= life / 2);
        }
    }
}
