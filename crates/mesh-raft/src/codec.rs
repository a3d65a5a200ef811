//! Encoding and hashing of messages and states.
//!
//! Commands and states are encoded and decoded only in functions that are neither generic nor
//! async. Other functions are compiled again in each crate that uses them, along with serde's code.

#[cfg(test)]
use mesh_core::state::MeshState;
pub use mesh_net::msgpack::PackError as CodecError;
pub(crate) use mesh_net::msgpack::{from_slice as decode, to_vec as encode};

/// Returns the SHA-256 of the concatenated parts.
pub(crate) fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    let mut context = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    parts.iter().for_each(|part| context.update(part));
    finish(context)
}

/// Returns the digest of `context`.
pub(crate) fn finish(context: aws_lc_rs::digest::Context) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(context.finish().as_ref());
    hash
}

/// Returns the SHA-256 of the state's canonical encoding. This is simpler and slower than the
/// incremental hash.
#[cfg(test)]
pub(crate) fn state_hash(state: &MeshState) -> Result<[u8; 32], CodecError> {
    Ok(sha256(&[&encode(state)?]))
}
