//! The configurable limits of one side, and the SETTINGS frame that announces them to the peer.

use std::time::Duration;

use bytes::{BufMut, BytesMut};

use crate::error::LinkError;
use crate::limits::{BLOCK_MAX, ENTRIES_MAX, WINDOW_MAX};

/// The limits that one side enforces and announces. The defaults suit agents within one datacenter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// A stream's initial receive window, in bytes.
    pub stream_window: u32,
    /// The maximum window of a stream whose reader keeps up.
    pub stream_window_max: u32,
    /// The connection's receive window, shared by all streams.
    pub connection_window: u32,
    /// The budget for unread bytes that the windows of all streams share. Each stream keeps its
    /// initial window beyond it, so that paused readers never stall the others.
    pub unread_max: u32,
    /// Maximum payload of a DATA frame. With its header, the default fills one TLS record.
    pub data_max: u32,
    /// Maximum payload of an OPEN, HEAD or TRAILERS frame.
    pub head_max: u32,
    /// Maximum number of fields in a head or in trailers.
    pub headers_max: u32,
    /// Maximum number of concurrent streams.
    pub streams_max: u32,
    /// Maximum number of streams that the peer opened and this side has not accepted yet. Further
    /// ones are refused.
    pub backlog_max: usize,
    /// The size of a stream's send queue. It shrinks while very many streams are open, and grows up
    /// to `write_batch` if the peer has granted the credit.
    pub send_queue: usize,
    /// The bytes batched for one write to the transport, give or take one frame.
    pub write_batch: usize,
    /// Maximum number of frames without progress per `quiet_period`.
    pub quiet_max: u32,
    /// The period for `quiet_max` and `resets_max`.
    pub quiet_period: Duration,
    /// A stream that the peer cancels within this time of opening counts as a rapid reset.
    pub rapid_reset: Duration,
    /// Maximum number of rapid resets per `quiet_period`. It is high because callers with short
    /// timeouts cancel often when an application hangs, which must not end other requests.
    pub resets_max: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            stream_window: Settings::FLOOR.stream_window,
            stream_window_max: 2 << 20,
            connection_window: 4 << 20,
            unread_max: 64 << 20,
            data_max: Settings::FLOOR.data_max,
            head_max: Settings::FLOOR.head_max,
            // The HTTP server's limit, plus the headers that agents add.
            headers_max: Settings::CEILING.headers_max,
            // Each TCP connection is a stream, and a worker has at most two links to a host.
            streams_max: 16_384,
            // The acceptor may share its thread with the reader, so a burst must not cause
            // refusals.
            backlog_max: 16_384,
            send_queue: 64 << 10,
            write_batch: 256 << 10,
            quiet_max: 1000,
            quiet_period: Duration::from_secs(10),
            rapid_reset: Duration::from_millis(100),
            resets_max: 50_000,
        }
    }
}

impl Limits {
    /// The limits for a path with a long round trip. At 100 ms, they let a stream move 80 MB/s.
    pub fn long_distance() -> Self {
        Self {
            stream_window_max: 8 << 20,
            connection_window: 16 << 20,
            unread_max: 256 << 20,
            ..Self::default()
        }
    }

    /// Returns the settings that this side announces, clamped to the protocol's ranges.
    pub fn settings(&self) -> Settings {
        Settings {
            minor: Settings::MINOR,
            stream_window: self.stream_window,
            connection_window: self.connection_window,
            data_max: self.data_max,
            head_max: self.head_max,
            headers_max: self.headers_max,
            streams_max: self.streams_max,
        }
        .clamped()
    }
}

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
    pub const MINOR: u32 = 2;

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
