//! The SETTINGS frame, which each side sends first to announce its receive limits.

use bytes::{BufMut, BytesMut};

use crate::error::LinkError;
use crate::limits::{BLOCK_MAX, ENTRIES_MAX, WINDOW_MAX};

/// The receive limits of one side. `Settings::FLOOR` applies until the peer's settings arrive.
/// Neither side may announce less, so the first request does not have to wait a round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The minor protocol version. ALPN negotiates the major version. See `Self::is_extended`.
    pub minor: u32,
    /// The initial window of each stream, in bytes.
    pub stream_window: u32,
    /// The initial window of the connection, in bytes.
    pub connection_window: u32,
    /// The maximum payload of a DATA frame, in bytes.
    pub data_max: u32,
    /// The maximum payload of an OPEN, HEAD or TRAILERS frame, in bytes.
    pub head_max: u32,
    /// The maximum number of header fields in a head or in trailers.
    pub headers_max: u32,
    /// The maximum number of concurrent streams.
    pub streams_max: u32,
}

impl Settings {
    /// The minor version that this implementation speaks.
    pub const MINOR: u32 = 1;

    /// Returns whether this side supports the additions of minor version 1
    /// (docs/internals/link-protocol.md §11).
    pub fn is_extended(&self) -> bool {
        self.minor >= 1
    }

    /// Returns the maximum block size of an OPEN, HEAD or TRAILERS frame in bytes, including
    /// preceding PREFIX frames.
    pub(crate) fn block_max(&self) -> usize {
        let frame = self.head_max as usize;
        if self.is_extended() { BLOCK_MAX } else { frame }
    }

    /// The minimum limits, which every peer supports without announcing them.
    pub const FLOOR: Self = Self {
        minor: 0,
        stream_window: 32 << 10,
        connection_window: 256 << 10,
        data_max: (16 << 10) - 8,
        head_max: 16 << 10,
        headers_max: 100,
        streams_max: 64,
    };

    /// The maximum values that a side may announce.
    pub const CEILING: Self = Self {
        minor: u32::MAX,
        stream_window: WINDOW_MAX,
        connection_window: WINDOW_MAX,
        data_max: 65_535,
        head_max: 65_535,
        headers_max: 1_000,
        streams_max: 1 << 20,
    };

    /// Clamps every value to the range that the protocol allows.
    pub(crate) fn clamped(self) -> Self {
        let mut values = self.pairs();
        let bounds = Self::FLOOR.pairs().into_iter().zip(Self::CEILING.pairs());
        for (value, (floor, ceiling)) in values.iter_mut().zip(bounds) {
            *value = (*value).clamp(floor, ceiling);
        }
        Self::from_pairs(values)
    }

    /// Appends the payload: one (id u16, value u32) entry per setting, with ids ascending from 1.
    pub fn encode(&self, out: &mut BytesMut) {
        for (id, value) in (1u16..).zip(self.pairs()) {
            out.put_u16(id);
            out.put_u32(value);
        }
    }

    /// The number of bytes that `Self::encode` appends.
    pub(crate) const LEN: usize = 7 * ENTRY;

    /// Decodes a payload. Missing settings default to the floor, and unknown ids are ignored.
    pub fn decode(payload: &[u8]) -> Result<Self, LinkError> {
        let (entries, rest) = payload.as_chunks::<ENTRY>();
        if !rest.is_empty() || entries.len() > ENTRIES_MAX {
            return Err(LinkError::Malformed("settings are not 0 to 32 entries of 6 bytes"));
        }
        let (floor, ceiling) = (Self::FLOOR.pairs(), Self::CEILING.pairs());
        let mut values = floor;
        let mut last = 0;
        for &[a, b, value @ ..] in entries {
            let (id, value) = (u16::from_be_bytes([a, b]), u32::from_be_bytes(value));
            if id <= last {
                return Err(LinkError::Malformed("setting ids do not ascend from 1"));
            }
            last = id;
            let at = usize::from(id) - 1;
            let Some(slot) = values.get_mut(at) else { continue };
            if !(floor[at]..=ceiling[at]).contains(&value) {
                let (min, max) = (floor[at], ceiling[at]);
                return Err(LinkError::Setting { id, found: value, min, max });
            }
            *slot = value;
        }
        Ok(Self::from_pairs(values))
    }

    fn pairs(&self) -> [u32; 7] {
        [
            self.minor,
            self.stream_window,
            self.connection_window,
            self.data_max,
            self.head_max,
            self.headers_max,
            self.streams_max,
        ]
    }

    fn from_pairs(values: [u32; 7]) -> Self {
        let [minor, stream_window, connection_window, data_max, head_max, headers_max, streams_max] =
            values;
        Self {
            minor,
            stream_window,
            connection_window,
            data_max,
            head_max,
            headers_max,
            streams_max,
        }
    }
}

/// The size of an entry in bytes.
pub(crate) const ENTRY: usize = 6;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]
    use super::*;

    fn entry(id: u16, value: u32) -> Vec<u8> {
        [&id.to_be_bytes()[..], &value.to_be_bytes()].concat()
    }

    #[test]
    fn settings_parse_only_within_their_range() {
        let floor = Settings::FLOOR;
        let malformed = |text| Err(LinkError::Malformed(text));
        let order = "setting ids do not ascend from 1";
        let shape = "settings are not 0 to 32 entries of 6 bytes";
        let many = |n: u16| (100..100 + n).flat_map(|id| entry(id, 0)).collect::<Vec<_>>();
        let (min, max) = (32 << 10, WINDOW_MAX);
        let low = Err(LinkError::Setting { id: 2, found: min - 1, min, max });
        let high = Err(LinkError::Setting { id: 2, found: max + 1, min, max });
        let cases: &[(&str, Vec<u8>, Result<Settings, LinkError>)] = &[
            ("none", vec![], Ok(floor)),
            ("unknown id", entry(8, 9), Ok(floor)),
            ("at floor", entry(2, min), Ok(floor)),
            ("below floor", entry(2, min - 1), low),
            ("at ceiling", entry(2, max), Ok(Settings { stream_window: max, ..floor })),
            ("over ceiling", entry(2, max + 1), high),
            ("id 0", entry(0, 1), malformed(order)),
            ("twice", [entry(1, 1), entry(1, 1)].concat(), malformed(order)),
            ("descending", [entry(9, 1), entry(8, 1)].concat(), malformed(order)),
            ("cut", entry(1, 1)[..5].to_vec(), malformed(shape)),
            ("32 entries", many(32), Ok(floor)),
            ("33 entries", many(33), malformed(shape)),
        ];
        for (name, payload, want) in cases {
            assert_eq!(Settings::decode(payload), *want, "case: {name}");
        }
    }

    #[test]
    fn settings_round_trip() {
        for settings in [Settings::FLOOR, Settings::CEILING] {
            let mut out = BytesMut::new();
            settings.encode(&mut out);
            assert_eq!(out.len(), Settings::LEN);
            assert_eq!(Settings::decode(&out), Ok(settings));
        }
    }
}
