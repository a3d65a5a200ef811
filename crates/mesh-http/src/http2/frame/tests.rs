#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
use bytes::Bytes;
use proptest::prelude::*;

use super::*;

/// Encodes a frame from its parts.
fn raw(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = header(payload.len(), kind, flags, stream).to_vec();
    bytes.extend_from_slice(payload);
    bytes
}

fn read(bytes: &[u8]) -> Result<Frame<'_>, H2Error> {
    let header = Header::read(bytes).unwrap();
    header.check()?;
    assert_eq!(header.len, bytes.len() - HEADER_LEN);
    header.parse(&bytes[HEADER_LEN..])
}

/// Parses a frame. An error is its code and whether it is a stream error.
fn verdict(bytes: &[u8]) -> Result<String, (H2ErrorCode, bool)> {
    match read(bytes) {
        Ok(frame) => Ok(format!("{frame:?}")),
        Err(H2Error::Connection { code, .. }) => Err((code, false)),
        Err(H2Error::Stream { code, .. }) => Err((code, true)),
    }
}

#[test]
fn every_frame_type_is_parsed() {
    let prioritized = [0, 0, 0, 7, 9, b'x'];
    let cases: &[(Vec<u8>, Frame<'_>)] = &[
        (raw(0, 1, 1, b"hi"), Frame::Data { stream: 1, data: b"hi", flow_len: 2, end: true }),
        (raw(0, 8, 1, b"\x01hi!"), Frame::Data { stream: 1, data: b"hi", flow_len: 4, end: false }),
        (raw(0, 8, 1, b"\x00"), Frame::Data { stream: 1, data: b"", flow_len: 1, end: false }),
        (
            raw(1, 0x24, 3, &prioritized),
            Frame::Headers {
                stream: 3,
                block: b"x",
                end_stream: false,
                end_headers: true,
                depends_on: Some(7),
            },
        ),
        (
            raw(1, 0x9, 3, b"\x02x__"),
            Frame::Headers {
                stream: 3,
                block: b"x",
                end_stream: true,
                end_headers: false,
                depends_on: None,
            },
        ),
        (raw(2, 0, 5, &[128, 0, 0, 3, 0]), Frame::Priority { stream: 5, depends_on: 3 }),
        (raw(3, 0, 5, &[0, 0, 0, 8]), Frame::Reset { stream: 5, code: H2ErrorCode::Cancel }),
        (
            raw(3, 0, 5, &[9, 0, 0, 8]),
            Frame::Reset { stream: 5, code: H2ErrorCode::Other(0x0900_0008) },
        ),
        (raw(4, 0, 0, &[0, 4, 0, 0, 1, 0, 0, 99, 0, 0, 0, 1, 0, 4, 0, 0, 2, 0]), {
            Frame::Settings(Settings { initial_window_size: Some(512), ..Settings::default() })
        }),
        (raw(4, 1, 0, &[]), Frame::SettingsAck),
        (raw(6, 1, 0, b"12345678"), Frame::Ping { ack: true, payload: *b"12345678" }),
        (raw(7, 0, 0, &[0, 0, 0, 3, 0, 0, 0, 11, b'!']), {
            Frame::GoAway { last_stream_id: 3, code: H2ErrorCode::EnhanceYourCalm }
        }),
        (raw(8, 0, 0, &[128, 0, 0, 1]), Frame::WindowUpdate { stream: 0, increment: 1 }),
        (raw(9, 4, 1, b"x"), Frame::Continuation { stream: 1, block: b"x", end_headers: true }),
        (raw(77, 255, 1, b"x"), Frame::Unknown),
    ];
    for (bytes, want) in cases {
        assert_eq!(read(bytes).unwrap(), *want);
    }
    // The reserved bit of the stream id is ignored.
    assert_eq!(read(&raw(9, 0, 1 << 31 | 1, b"")).unwrap(), {
        Frame::Continuation { stream: 1, block: b"", end_headers: false }
    });
}

#[test]
fn h2_invalid_frames_are_rejected() {
    use H2ErrorCode::{FlowControl, FrameSize, Protocol};
    let setting = |kind: u8, value: u32| {
        let [a, b, c, d] = value.to_be_bytes();
        raw(4, 0, 0, &[0, kind, a, b, c, d])
    };
    let cases = [
        // Stream frames on stream 0, and connection frames on a stream.
        (raw(0, 0, 0, b"x"), Protocol, false),
        (raw(1, 4, 0, b"x"), Protocol, false),
        (raw(2, 0, 0, &[0; 5]), Protocol, false),
        (raw(3, 0, 0, &[0; 4]), Protocol, false),
        (raw(9, 0, 0, b"x"), Protocol, false),
        (raw(4, 0, 1, &[]), Protocol, false),
        (raw(6, 0, 1, &[0; 8]), Protocol, false),
        (raw(7, 0, 1, &[0; 8]), Protocol, false),
        // Padding that is longer than the frame.
        (raw(0, 8, 1, b"\x03hi"), Protocol, false),
        (raw(0, 8, 1, b""), FrameSize, false),
        (raw(1, 8, 1, b"\x02x"), Protocol, false),
        // Wrong sizes.
        (raw(1, 0x20, 1, &[0; 4]), FrameSize, false),
        (raw(2, 0, 1, &[0; 4]), FrameSize, true),
        (raw(2, 0, 1, &[0; 6]), FrameSize, true),
        (raw(3, 0, 1, &[0; 3]), FrameSize, false),
        (raw(3, 0, 1, &[0; 5]), FrameSize, false),
        (raw(4, 0, 0, &[0; 5]), FrameSize, false),
        (raw(4, 1, 0, &[0; 6]), FrameSize, false),
        (raw(6, 0, 0, &[0; 7]), FrameSize, false),
        (raw(6, 0, 0, &[0; 9]), FrameSize, false),
        (raw(7, 0, 0, &[0; 7]), FrameSize, false),
        (raw(8, 0, 1, &[0; 3]), FrameSize, false),
        (raw(8, 0, 1, &[0; 5]), FrameSize, false),
        (raw(5, 4, 1, &[0; 4]), Protocol, false),
        // Invalid settings.
        (setting(2, 2), Protocol, false),
        (setting(4, 1 << 31), FlowControl, false),
        (setting(5, (1 << 14) - 1), Protocol, false),
        (setting(5, 1 << 24), Protocol, false),
        (setting(8, 2), Protocol, false),
    ];
    for (bytes, code, of_stream) in cases {
        assert_eq!(verdict(&bytes), Err((code, of_stream)), "{bytes:?}");
    }
    let large = Header::read(&[0, 0x40, 1, 0, 0, 0, 0, 0, 1]).unwrap();
    assert_eq!(large.check(), Err(H2Error::connection(FrameSize, "frame is larger than 16 KiB")));
    assert!(Header::read(&[0, 0x40, 0, 0, 0, 0, 0, 0, 1]).unwrap().check().is_ok());
    for fits in [setting(4, u32::MAX >> 1), setting(5, 1 << 14), setting(5, (1 << 24) - 1)] {
        assert!(read(&fits).is_ok(), "{fits:?}");
    }
}

#[test]
fn header_blocks_are_split_into_frames() {
    for (len, frames) in [(0, 1), (FRAME_MAX, 1), (FRAME_MAX + 1, 2), (3 * FRAME_MAX, 3)] {
        let block = vec![7; len];
        let mut out = BytesMut::from(&b"before"[..]);
        let at = begin_headers(&mut out);
        out.extend_from_slice(&block);
        end_headers(&mut out, at, 5, true);
        let mut bytes = Bytes::from(out).split_off(6);
        let (mut seen, mut joined) = (0, Vec::new());
        while !bytes.is_empty() {
            let header = Header::read(&bytes).unwrap();
            header.check().unwrap();
            let frame = bytes.split_to(HEADER_LEN + header.len);
            let last = bytes.is_empty();
            match header.parse(&frame[HEADER_LEN..]).unwrap() {
                Frame::Headers { stream: 5, block, end_stream: true, end_headers, .. } => {
                    assert_eq!((seen, end_headers), (0, last));
                    joined.extend_from_slice(block);
                }
                Frame::Continuation { stream: 5, block, end_headers } => {
                    assert!(seen > 0 && end_headers == last);
                    joined.extend_from_slice(block);
                }
                other => panic!("{other:?}"),
            }
            seen += 1;
        }
        assert_eq!((seen, joined), (frames, block), "{len}");
    }
}

proptest! {
    #[test]
    fn h2_arbitrary_frames_never_panic(
        kind in 0_u8..12, flags: u8, stream in prop_oneof![Just(0), any::<u32>()], payload: Vec<u8>,
    ) {
        let bytes = raw(kind, flags, stream, &payload);
        let _ = read(&bytes);
    }
}
