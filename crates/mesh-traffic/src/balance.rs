//! Choosing one of many endpoints. Candidates are numbers; what is known of them is asked for.

pub mod choice;
pub mod ewma;
pub mod locality;
pub mod maglev;
pub mod ring;
pub mod slow_start;
pub mod table;

/// Endpoints whom keys can belong to; they never do to any beyond.
const MEMBERS_MAX: usize = u16::MAX as usize;

/// `draw` as a number from 0 to below 1.
pub fn unit(draw: u64) -> f64 {
    (draw >> 11) as f64 / (1u64 << 53) as f64
}

/// A hash that is the same on every host and in every release, so that all agents agree on where a
/// key belongs: FNV-1a, mixed. Not for secrets.
pub fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    let part = |hash, bytes: &[u8]| {
        // a byte that no text has keeps ("a", "b") from being ("ab", "")
        step(bytes.iter().fold(hash, |hash, byte| step(hash, *byte)), 0xff)
    };
    split_mix(parts.into_iter().fold(0xcbf2_9ce4_8422_2325, part))
}

#[cfg(test)]
mod simulation;
use mesh_core::hash::GOLDEN;
pub use mesh_core::hash::split_mix;
