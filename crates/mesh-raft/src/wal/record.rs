//! The record format: `len u32 | crc32c u32 | type u8 | body`, little-endian.
//!
//! `len` counts the type and the body. The checksum covers the segment number, the record's offset,
//! `len`, the type and the body, so a valid record at the wrong position is rejected. An encoded
//! record inside an entry's body therefore cannot be mistaken for a real one.

use bytes::Bytes;

use super::WalError;

/// The maximum size of one record's type and body. Raft entries stay far below it.
pub(super) const RECORD_MAX: usize = 16 << 20;

/// A log id as the WAL stores it: the index, plus the caller's opaque encoding of the id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPosition {
    /// The log index.
    pub index: u64,
    /// The full log ID, encoded by the caller.
    pub body: Bytes,
}

/// A single change to the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    /// Sets the vote.
    Vote(Bytes),
    /// The entry at `index`.
    Entry { index: u64, body: Bytes },
    /// Sets the commit index.
    Committed(Option<LogPosition>),
    /// Removes the entries after this index, or all entries if it is `None`.
    TruncateAfter(Option<u64>),
    /// Removes the entries up to and including this one.
    Purge(LogPosition),
    /// Marks the start of a batch. It is written only after the previous sync, so it proves that
    /// **all earlier records are durable**.
    Batch(u64),
}

/// The reason why a record could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RecordDamage {
    /// The record is truncated or altered, possibly by a power loss.
    Frame(&'static str),
    /// The checksum is valid but the contents are not, which a power loss cannot explain.
    Body(String),
}

/// The size of the record header.
pub(super) const RECORD_HEADER_LEN: usize = 9;

/// `len` of a batch marker: its type and its number.
const BATCH_MARKER_LEN: u32 = 9;

const VOTE: u8 = 1;
const ENTRY: u8 = 2;
const COMMITTED: u8 = 3;
const TRUNCATE: u8 = 4;
const PURGE: u8 = 5;
const BATCH: u8 = 6;

impl Record {
    /// Returns the encoded size in bytes.
    pub(super) fn len(&self) -> usize {
        RECORD_HEADER_LEN
            + match self {
                Self::Vote(body) => body.len(),
                Self::Entry { body, .. } => 8 + body.len(),
                Self::Committed(None) | Self::TruncateAfter(None) => 0,
                Self::Committed(Some(position)) | Self::Purge(position) => 8 + position.body.len(),
                Self::TruncateAfter(Some(_)) | Self::Batch(_) => 8,
            }
    }

    /// Rejects a record larger than `RECORD_MAX`. Called before the record is queued.
    pub(super) fn check_len(&self) -> Result<(), WalError> {
        let (len, max) = (self.len() - RECORD_HEADER_LEN, RECORD_MAX - 1);
        if len > max { Err(WalError::TooLarge { len, max }) } else { Ok(()) }
    }

    /// Appends this record to `out`, which starts at offset `base` of segment `segment`.
    pub(super) fn encode(&self, segment: u64, base: u64, out: &mut Vec<u8>) {
        let start = out.len();
        let offset = base + start as u64;
        let payload = (self.len() - RECORD_HEADER_LEN + 1) as u32;
        out.extend_from_slice(&payload.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        match self {
            Self::Vote(body) => write_payload(out, VOTE, None, body),
            Self::Entry { index, body } => write_payload(out, ENTRY, Some(*index), body),
            Self::Committed(None) => write_payload(out, COMMITTED, None, &[]),
            Self::Committed(Some(position)) => {
                write_payload(out, COMMITTED, Some(position.index), &position.body)
            }
            Self::TruncateAfter(index) => write_payload(out, TRUNCATE, *index, &[]),
            Self::Purge(position) => {
                write_payload(out, PURGE, Some(position.index), &position.body)
            }
            Self::Batch(number) => write_payload(out, BATCH, Some(*number), &[]),
        }
        let sum = checksum(segment, offset, payload, &out[start + 8..]);
        out[start + 4..start + 8].copy_from_slice(&sum.to_le_bytes());
    }

    /// Decodes the record at offset `at` of a segment. Also returns the offset of the next record.
    pub(super) fn decode(
        bytes: &[u8], at: usize, segment: u64,
    ) -> Result<(Self, usize), RecordDamage> {
        let rest = bytes.get(at..).unwrap_or_default();
        let (Some(len), Some(sum)) = (read_u32(rest, 0), read_u32(rest, 4)) else {
            return Err(RecordDamage::Frame("the data ends inside a record header"));
        };
        let size = len as usize;
        if size == 0 || size > RECORD_MAX {
            return Err(RecordDamage::Frame("a record has an impossible length"));
        }
        let Some(payload) = rest.get(8..8 + size) else {
            return Err(RecordDamage::Frame("the data ends inside a record"));
        };
        if checksum(segment, at as u64, len, payload) != sum {
            return Err(RecordDamage::Frame("a record's checksum is wrong"));
        }
        Ok((Self::parse(payload)?, at + 8 + size))
    }

    fn parse(payload: &[u8]) -> Result<Self, RecordDamage> {
        let (kind, body) = (payload[0], &payload[1..]);
        let index = read_u64(body);
        let rest = || Bytes::copy_from_slice(&body[8..]);
        match (kind, index, body.len()) {
            (VOTE, _, _) => Ok(Self::Vote(Bytes::copy_from_slice(body))),
            (ENTRY, Some(index), _) => Ok(Self::Entry { index, body: rest() }),
            (COMMITTED, None, 0) => Ok(Self::Committed(None)),
            (COMMITTED, Some(index), _) => {
                Ok(Self::Committed(Some(LogPosition { index, body: rest() })))
            }
            (TRUNCATE, index, 0 | 8) => Ok(Self::TruncateAfter(index)),
            (PURGE, Some(index), _) => Ok(Self::Purge(LogPosition { index, body: rest() })),
            (BATCH, Some(number), 8) => Ok(Self::Batch(number)),
            (kind, _, len) => Err(RecordDamage::Body(format!(
                "a record has an invalid type or size (type {kind}, {len} bytes)"
            ))),
        }
    }
}

/// Returns the offset of the first intact batch marker at or after `from`, skipping any damage.
///
/// Markers have a fixed length, so the search takes a single pass.
pub(super) fn find_batch(bytes: &[u8], from: usize, segment: u64) -> Option<usize> {
    let marker = RECORD_HEADER_LEN + 8;
    let last = bytes.len().checked_sub(marker)?;
    (from..=last).find(|&at| {
        read_u32(&bytes[at..], 0) == Some(BATCH_MARKER_LEN)
            && bytes[at + 8] == BATCH
            && matches!(Record::decode(bytes, at, segment), Ok((Record::Batch(_), _)))
    })
}

fn write_payload(out: &mut Vec<u8>, kind: u8, index: Option<u64>, body: &[u8]) {
    out.push(kind);
    out.extend(index.iter().flat_map(|index| index.to_le_bytes()));
    out.extend_from_slice(body);
}

fn checksum(segment: u64, offset: u64, len: u32, payload: &[u8]) -> u32 {
    let mut prefix = [0; 20];
    prefix[..8].copy_from_slice(&segment.to_le_bytes());
    prefix[8..16].copy_from_slice(&offset.to_le_bytes());
    prefix[16..].copy_from_slice(&len.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c(&prefix), payload)
}

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}

fn read_u64(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk().copied().map(u64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use proptest::prelude::*;

    use super::*;

    fn mark(index: u64) -> LogPosition {
        LogPosition { index, body: Bytes::from(vec![index as u8; 3]) }
    }

    fn records() -> Vec<Record> {
        vec![
            Record::Batch(7),
            Record::Vote(Bytes::from_static(b"v")),
            Record::Vote(Bytes::new()),
            Record::Entry { index: 0, body: Bytes::new() },
            Record::Entry { index: u64::MAX, body: Bytes::from(vec![9; 5000]) },
            Record::Committed(None),
            Record::Committed(Some(mark(4))),
            Record::TruncateAfter(None),
            Record::TruncateAfter(Some(3)),
            Record::Purge(mark(2)),
        ]
    }

    #[test]
    fn every_record_kind_round_trips_with_stated_length() {
        let (base, mut bytes) = (40, vec![0; 40]);
        for record in records() {
            let mut one = Vec::new();
            record.encode(3, bytes.len() as u64, &mut one);
            assert_eq!(one.len(), record.len(), "{record:?}");
            bytes.extend(one);
        }
        let mut at = base;
        for want in records() {
            let (got, next) = Record::decode(&bytes, at, 3).unwrap();
            assert_eq!(got, want);
            at = next;
        }
        assert_eq!(at, bytes.len());
    }

    #[test]
    fn moved_or_altered_record_is_rejected() {
        let mut bytes = Vec::new();
        Record::Vote(Bytes::from_static(b"term 5")).encode(1, 0, &mut bytes);
        assert!(Record::decode(&bytes, 0, 1).is_ok());
        assert!(
            matches!(Record::decode(&bytes, 0, 2), Err(RecordDamage::Frame(_))),
            "other segment"
        );
        let moved = [&[0; 8], bytes.as_slice()].concat();
        assert!(
            matches!(Record::decode(&moved, 8, 1), Err(RecordDamage::Frame(_))),
            "other offset"
        );
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(Record::decode(&bad, 0, 1), Err(RecordDamage::Frame(_))), "bit {bit}");
        }
        for cut in 0..bytes.len() {
            assert!(
                matches!(Record::decode(&bytes[..cut], 0, 1), Err(RecordDamage::Frame(_))),
                "{cut}"
            );
        }
    }

    #[test]
    fn intact_record_of_unknown_type_is_not_torn() {
        let mut bytes = Vec::new();
        Record::Vote(Bytes::from_static(b"x")).encode(1, 0, &mut bytes);
        bytes[8] = 99;
        let sum = checksum(1, 0, 2, &bytes[8..]);
        bytes[4..8].copy_from_slice(&sum.to_le_bytes());
        assert!(matches!(Record::decode(&bytes, 0, 1), Err(RecordDamage::Body(_))));
    }

    #[test]
    fn marker_is_found_after_garbage_but_not_inside_entry() {
        let mut quoted = Vec::new();
        Record::Batch(9).encode(1, 0, &mut quoted);
        let mut bytes = vec![0xAA; 100];
        Record::Entry { index: 1, body: quoted.into() }.encode(1, 0, &mut bytes);
        assert_eq!(find_batch(&bytes, 0, 1), None);
        let want = bytes.len();
        Record::Batch(2).encode(1, 0, &mut bytes);
        assert_eq!(find_batch(&bytes, 0, 1), Some(want));
        assert_eq!(find_batch(&bytes, want + 1, 1), None);
    }

    proptest! {
        #[test]
        fn any_bytes_decode_without_panic(bytes: Vec<u8>, at in 0_usize..64, segment: u64) {
            let _ = Record::decode(&bytes, at, segment);
            let _ = find_batch(&bytes, at, segment);
        }
    }
}
