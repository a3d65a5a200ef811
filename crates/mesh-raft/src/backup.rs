//! Encodes a state as one byte stream. `mesh server snapshot save` writes this format, and the leader
//! sends it to a member that is too far behind for the log.
//!
//! ```text
//! "MESHSNAP" | version u16 | header length u32 | header | state length u64 | state | SHA-256
//! ```
//!
//! Integers are big-endian, and the header and state are MessagePack. The SHA-256 covers everything
//! before it. The state only contains private keys in sealed form.
//!
//! In version 1 the state is a `MeshState`. Version 2 is written only if there are extensions, and
//! its state is the pair of both parts.

use mesh_core::identity::TrustDomain;
use mesh_core::limits::RESTORE_BYTES_MAX;
use mesh_core::revision::Revision;
use mesh_core::state::{ClusterState, MeshState};
use mesh_core::time::UnixMillis;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::state_hash::StateHash;

/// The reason why data is not a usable backup.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The data is not a backup file.
    #[error("this is not a mesh backup: it does not start with MESHSNAP")]
    Magic,
    /// The backup has another release's format.
    #[error("backup has format version {found}, expected {expected}")]
    Version {
        /// The version in the file.
        found: u16,
        /// The highest version that this release reads and writes.
        expected: u16,
    },
    /// The backup exceeds the size limit.
    #[error("backup has {found} bytes, expected at most {max}")]
    TooLarge {
        /// The size in bytes.
        found: u64,
        /// The size limit.
        max: u64,
    },
    /// The backup is truncated or has trailing data.
    #[error("backup has {found} bytes, expected {expected}: it is truncated or has trailing data")]
    Length {
        /// The actual size.
        found: u64,
        /// The size that the backup declares, or a lower bound if the header is truncated.
        expected: u64,
    },
    /// The checksum does not match.
    #[error("backup does not match its SHA-256: it is damaged")]
    Damaged,
    /// The backup is intact but cannot be decoded.
    #[error("backup's {part} cannot be read by this release")]
    Content {
        /// `header` or `state`.
        part: &'static str,
        /// The decoding error.
        #[source]
        source: CodecError,
    },
    /// The backup decodes, but is not what a server would have written.
    #[error("backup's header does not fit its state")]
    Inconsistent,
}

/// The metadata of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Header {
    /// The creation time, by the clock of the server that created it.
    pub made_at: UnixMillis,
    /// The release that created it.
    pub release: String,
    /// The trust domain of its mesh, or `None` before `mesh server init`.
    pub trust_domain: Option<TrustDomain>,
    /// The revision of its state.
    pub revision: Revision,
    /// The SHA-256 of the encoded state.
    pub state_hash: [u8; 32],
}

/// A summary of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// The backup's header.
    pub header: Header,
    /// The state hash that servers report for this state.
    pub state_hash: [u8; 32],
    /// The total size in bytes.
    pub bytes: u64,
    /// The number of control servers.
    pub servers: usize,
    /// The number of nodes.
    pub nodes: usize,
    /// The number of services with instances.
    pub services: usize,
    /// The active policy version.
    pub policy_version: u64,
}

/// Encodes `state` as a backup created at `made_at`.
///
/// # Errors
/// `BackupError::TooLarge` above `RESTORE_BYTES_MAX`, or `BackupError::Content` if serialization
/// fails.
pub fn encode_backup(state: &MeshState, made_at: UnixMillis) -> Result<Vec<u8>, BackupError> {
    encode_cluster_backup(&state.clone().into(), made_at)
}

/// Like `encode_backup`, for a state with its extensions.
///
/// # Errors
/// The errors of `encode_backup`.
pub fn encode_cluster_backup(
    state: &ClusterState, made_at: UnixMillis,
) -> Result<Vec<u8>, BackupError> {
    let (version, body) = encode_state(state).map_err(|source| content("state", source))?;
    let header = Header {
        made_at,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        trust_domain: state.mesh.as_ref().map(|mesh| mesh.trust_domain.clone()),
        revision: state.revision,
        state_hash: codec::sha256(&[&body]),
    };
    let header = codec::encode(&header).map_err(|source| content("header", source))?;
    let header_len = u32::try_from(header.len()).map_err(|_| too_large(header.len()))?;
    let mut bytes = Vec::with_capacity(FRAMING_BYTES + header.len() + body.len());
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&version.to_be_bytes());
    bytes.extend_from_slice(&header_len.to_be_bytes());
    bytes.extend_from_slice(&header);
    bytes.extend_from_slice(&(body.len() as u64).to_be_bytes());
    bytes.extend_from_slice(&body);
    let hash = codec::sha256(&[&bytes]);
    bytes.extend_from_slice(&hash);
    if bytes.len() > RESTORE_BYTES_MAX {
        return Err(too_large(bytes.len()));
    }
    Ok(bytes)
}

/// Decodes a backup. It must be complete, undamaged, and exactly what a server writes for its
/// state.
///
/// # Errors
/// `BackupError` for the first problem found.
pub fn decode_cluster_backup(bytes: &[u8]) -> Result<ClusterState, BackupError> {
    open(bytes).map(|(_, state)| state)
}

/// Like `decode_cluster_backup`, but returns the state without its extensions.
///
/// # Errors
/// `BackupError` for the first problem found.
pub fn decode_backup(bytes: &[u8]) -> Result<MeshState, BackupError> {
    open(bytes).map(|(_, state)| MeshState::clone(&state))
}

/// Decodes the header from the first bytes of a backup, without verifying anything.
///
/// # Errors
/// `BackupError` if the header is incomplete or cannot be decoded.
pub fn peek(start: &[u8]) -> Result<Header, BackupError> {
    let (_, header, _) = split_header(start)?;
    codec::decode(header).map_err(|source| content("header", source))
}

/// Verifies a backup like `decode_backup` and summarizes its content.
///
/// # Errors
/// The errors of `decode_backup`.
pub fn inspect(bytes: &[u8]) -> Result<Inspection, BackupError> {
    let (header, state) = open(bytes)?;
    Ok(Inspection {
        header,
        state_hash: StateHash::of(&state).reported_hash(&state),
        bytes: bytes.len() as u64,
        servers: state.servers.len(),
        nodes: state.nodes.len(),
        services: state.services.len(),
        policy_version: state.policy.version,
    })
}

fn open(bytes: &[u8]) -> Result<(Header, ClusterState), BackupError> {
    let (version, header, body) = split(bytes)?;
    let header: Header = codec::decode(header).map_err(|source| content("header", source))?;
    let state = decode_state(version, body).map_err(|source| content("state", source))?;
    let (_, canonical) = encode_state(&state).map_err(|source| content("state", source))?;
    let trust_domain = state.mesh.as_ref().map(|mesh| &mesh.trust_domain);
    let is_consistent = header.state_hash == codec::sha256(&[body])
        && canonical == body
        && header.revision == state.revision
        && header.trust_domain.as_ref() == trust_domain;
    if is_consistent { Ok((header, state)) } else { Err(BackupError::Inconsistent) }
}

/// Encodes `state` in the lowest version that can hold it.
fn encode_state(
    ClusterState { core, extensions }: &ClusterState,
) -> Result<(u16, Vec<u8>), CodecError> {
    if extensions.is_empty() {
        return Ok((CORE_VERSION, codec::encode(core)?));
    }
    Ok((VERSION, codec::encode(&(core, extensions))?))
}

fn decode_state(version: u16, body: &[u8]) -> Result<ClusterState, CodecError> {
    if version == CORE_VERSION {
        return codec::decode::<MeshState>(body).map(ClusterState::from);
    }
    codec::decode(body).map(|(core, extensions)| ClusterState::new(core, extensions))
}

/// Verifies the lengths and the hash, and returns the version, the encoded header and state.
fn split(bytes: &[u8]) -> Result<(u16, &[u8], &[u8]), BackupError> {
    let found = bytes.len() as u64;
    if bytes.len() > RESTORE_BYTES_MAX {
        return Err(too_large(bytes.len()));
    }
    let length_error = |expected: u64| BackupError::Length { found, expected };
    let (version, header, rest) = split_header(bytes)?;
    let so_far = (FRAMING_BYTES + header.len()) as u64;
    let (len, rest) = rest.split_first_chunk::<8>().ok_or_else(|| length_error(so_far))?;
    let body_len = u64::from_be_bytes(*len);
    let expected = so_far.saturating_add(body_len);
    let (body, hash) = split_at(rest, body_len).ok_or_else(|| length_error(expected))?;
    if expected != found {
        return Err(length_error(expected));
    }
    let whole = &bytes[..bytes.len() - hash.len()];
    if codec::sha256(&[whole]) != hash {
        return Err(BackupError::Damaged);
    }
    Ok((version, header, body))
}

/// Returns the version, the encoded header and the bytes after it.
fn split_header(bytes: &[u8]) -> Result<(u16, &[u8], &[u8]), BackupError> {
    let length_error = |expected: u64| BackupError::Length { found: bytes.len() as u64, expected };
    let rest = bytes.strip_prefix(MAGIC).ok_or_else(|| {
        if MAGIC.starts_with(bytes) {
            length_error(FRAMING_BYTES as u64)
        } else {
            BackupError::Magic
        }
    })?;
    let (version, rest) =
        rest.split_first_chunk::<2>().ok_or_else(|| length_error(FRAMING_BYTES as u64))?;
    let version = u16::from_be_bytes(*version);
    if !(CORE_VERSION..=VERSION).contains(&version) {
        return Err(BackupError::Version { found: version, expected: VERSION });
    }
    let (len, rest) =
        rest.split_first_chunk::<4>().ok_or_else(|| length_error(FRAMING_BYTES as u64))?;
    let header_len = u64::from(u32::from_be_bytes(*len));
    let (header, rest) = split_at(rest, header_len)
        .ok_or_else(|| length_error(FRAMING_BYTES as u64 + header_len))?;
    Ok((version, header, rest))
}

fn split_at(bytes: &[u8], at: u64) -> Option<(&[u8], &[u8])> {
    bytes.split_at_checked(usize::try_from(at).ok()?)
}

fn content(part: &'static str, source: CodecError) -> BackupError {
    BackupError::Content { part, source }
}

fn too_large(found: usize) -> BackupError {
    BackupError::TooLarge { found: found as u64, max: RESTORE_BYTES_MAX as u64 }
}

const MAGIC: &[u8; 8] = b"MESHSNAP";
const CORE_VERSION: u16 = 1;
const VERSION: u16 = 2;
/// The size of everything except the header and the state.
const FRAMING_BYTES: usize = MAGIC.len() + 2 + 4 + 8 + 32;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use mesh_core::command::Command;

    use super::*;
    use crate::testing::{START, World, admin, put_secret};

    fn state() -> MeshState {
        MeshState { revision: Revision::new(1, 42), clock: UnixMillis(7), ..MeshState::default() }
    }

    /// Frames arbitrary parts in the same way as `encode_backup`.
    fn frame(version: u16, header: &[u8], body: &[u8]) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.extend(version.to_be_bytes());
        bytes.extend(u32::try_from(header.len()).unwrap().to_be_bytes());
        bytes.extend(header);
        bytes.extend((body.len() as u64).to_be_bytes());
        bytes.extend(body);
        let hash = codec::sha256(&[&bytes]);
        bytes.extend(hash);
        bytes
    }

    #[test]
    fn backup_round_trips() {
        let bytes = encode_backup(&state(), UnixMillis(9)).unwrap();
        assert_eq!(decode_backup(&bytes).unwrap(), state());
        let seen = inspect(&bytes).unwrap();
        assert_eq!(seen.header.revision, Revision::new(1, 42));
        assert_eq!(seen.header.state_hash, crate::state_hash(&state()).unwrap());
        assert_eq!(seen.bytes, bytes.len() as u64);
        let body = codec::encode(&state()).unwrap().len();
        assert_eq!(peek(&bytes[..bytes.len() - 40 - body]).unwrap(), seen.header);
    }

    #[test]
    fn only_extensions_need_version_2_and_they_change_the_hash() {
        let mut world = World::new();
        world.level(4);
        let mut state = ClusterState::from(world.state);
        let kind = put_secret("web", "a", None, b"sealed");
        state.apply(9, &Command { at: START, by: admin(), kind });
        let core = encode_backup(&state.core, START).unwrap();
        let whole = encode_cluster_backup(&state, START).unwrap();
        assert_eq!((split(&core).unwrap().0, split(&whole).unwrap().0), (1, 2));
        assert_eq!(decode_cluster_backup(&whole).unwrap(), state);
        assert_ne!(inspect(&core).unwrap().state_hash, inspect(&whole).unwrap().state_hash);
    }

    #[test]
    fn truncated_or_extended_backup_is_rejected() {
        let bytes = encode_backup(&state(), UnixMillis(9)).unwrap();
        for len in 0..bytes.len() {
            let error = decode_backup(&bytes[..len]).unwrap_err();
            assert!(matches!(error, BackupError::Length { .. }), "{len} bytes: {error:?}");
        }
        let longer = [&bytes[..], b"x"].concat();
        assert!(matches!(decode_backup(&longer), Err(BackupError::Length { .. })));
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let bytes = encode_backup(&state(), UnixMillis(9)).unwrap();
        for at in 0..bytes.len() {
            for bit in 0..8 {
                let mut bad = bytes.clone();
                bad[at] ^= 1 << bit;
                assert!(decode_backup(&bad).is_err(), "byte {at} bit {bit}");
            }
        }
    }

    #[test]
    fn backups_are_read_strictly() {
        let header = |hash: [u8; 32], index| {
            codec::encode(&Header {
                made_at: UnixMillis(0),
                release: "x".to_owned(),
                trust_domain: None,
                revision: Revision::new(1, index),
                state_hash: hash,
            })
            .unwrap()
        };
        let body = codec::encode(&state()).unwrap();
        let hash = codec::sha256(&[&body]);
        let padded = [&body[..], &[0xc0]].concat();
        let cases = [
            ("sound", frame(1, &header(hash, 42), &body), None),
            ("another revision", frame(1, &header(hash, 41), &body), Some("does not fit")),
            ("another state", frame(1, &header([0; 32], 42), &body), Some("does not fit")),
            ("a later version", frame(3, &header(hash, 42), &body), Some("version 3")),
            ("no state", frame(1, &header(hash, 42), &[]), Some("state cannot")),
            ("no header", frame(1, &[], &body), Some("header cannot")),
            ("padding", frame(1, &header(hash, 42), &padded), Some("state cannot")),
            ("other bytes", b"PK\x03\x04 something else".to_vec(), Some("not a mesh backup")),
        ];
        for (name, bytes, want) in cases {
            match (decode_backup(&bytes), want) {
                (Ok(found), None) => assert_eq!(found, state(), "{name}"),
                (Err(error), Some(part)) => {
                    assert!(error.to_string().contains(part), "{name}: {error}");
                }
                (found, _) => panic!("{name}: {found:?}"),
            }
        }
    }
}
