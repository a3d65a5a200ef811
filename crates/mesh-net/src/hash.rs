//! SHA-256 and constant-time comparison.

use aws_lc_rs::{constant_time, digest};
use mesh_core::catalog::KeyHash;

/// Returns the SHA-256 of `bytes`.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(digest::digest(&digest::SHA256, bytes).as_ref());
    out
}

/// Returns the SHA-256 of `bytes` as the `KeyHash` that identifies keys and secrets.
pub fn key_hash(bytes: &[u8]) -> KeyHash {
    KeyHash(sha256(bytes))
}

/// Compares secrets in time that depends only on their lengths.
pub fn equal(a: &[u8], b: &[u8]) -> bool {
    constant_time::verify_slices_are_equal(a, b).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sha256_matches_the_published_vector() {
        // FIPS 180-4, the one-block example.
        let want = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(key_hash(b"abc").to_string(), want);
    }

    /// `mesh_core` has its own SHA-256 for the audit log. It must match the crypto provider's at
    /// every length.
    #[test]
    fn core_sha256_matches_the_provider() {
        let bytes: Vec<u8> =
            (0..400u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
        for len in 0..bytes.len() {
            let part = &bytes[..len];
            assert_eq!(mesh_core::hash::sha256(part), sha256(part), "{len} bytes");
        }
    }

    #[test]
    fn equality_compares_every_byte() {
        assert!(equal(b"", b""));
        assert!(equal(b"ab", b"ab"));
        assert!(!equal(b"ab", b"ac"));
        assert!(!equal(b"ab", b"abc"));
    }
}
