//! Load balancing algorithms. Candidates are indexes, and their properties are supplied by
//! callbacks.

pub mod choice;
pub mod ewma;
pub mod locality;
pub mod maglev;
pub mod ring;
pub mod slow_start;
pub mod table;

/// Maximum number of endpoints in a hash ring. Keys never map to any beyond it.
const MEMBERS_MAX: usize = u16::MAX as usize;

/// Maps `draw` to a number in `[0, 1)`.
pub fn unit(draw: u64) -> f64 {
    (draw >> 11) as f64 / (1u64 << 53) as f64
}

/// Hashes `parts` with FNV-1a and a final mix. The result is the same on every host and in every
/// release, so that all agents agree on where a key belongs. It is not cryptographically secure.
pub fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    let part = |hash, bytes: &[u8]| {
        // A separator byte that never occurs in text distinguishes ("a", "b") from ("ab", "").
        step(bytes.iter().fold(hash, |hash, byte| step(hash, *byte)), 0xff)
    };
    split_mix(parts.into_iter().fold(0xcbf2_9ce4_8422_2325, part))
}

#[cfg(test)]
mod simulation;
pub use mesh_core::hash::split_mix;
