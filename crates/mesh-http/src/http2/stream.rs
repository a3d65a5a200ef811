//! The state of one HTTP/2 stream.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::task::{Context, Waker};

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use super::error::H2ErrorCode;
use crate::limits::{STREAM_SHARE_BYTES, STREAM_WINDOW, ZERO_COPY_MIN};
use crate::message::{Fields, Fifo, Response};

/// A stream, from its first headers to the end of both bodies.
#[derive(Debug)]
pub(super) struct H2Stream {
    pub(super) incoming: RecvState,
    /// The send window. It is negative if the peer reduced the initial window size.
    pub(super) window: i64,
    /// Whether the response headers are queued.
    pub(super) response_started: bool,
    /// Whether END_STREAM is queued.
    pub(super) send_ended: bool,
    /// The task waiting for send capacity, the response headers or the end of the stream.
    pub(super) send_waker: Option<Waker>,
    /// Whether the stream is in the queue for send capacity.
    pub(super) queued: bool,
    /// Whether the stream was granted its share of capacity and has not used it yet.
    pub(super) granted: bool,
    /// The bytes that the stream may still queue while others are waiting.
    pub(super) share: usize,
    /// When the stream became blocked by flow control.
    pub(super) stalled_since: Option<Instant>,
    /// The data bytes sent so far.
    pub(super) bytes_sent: usize,
    /// When the client opened the stream.
    pub(super) opened_at: Option<Instant>,
    /// Why the stream ended prematurely, if it did.
    pub(super) gone: Option<StreamGone>,
    /// Whether the peer reset the stream.
    pub(super) reset_by_peer: bool,
    /// On a client, the response head until it is taken.
    pub(super) head: Option<Box<Response<()>>>,
    /// On a client, the interim responses until they are taken.
    pub(super) interim: Vec<Response<()>>,
    pub(super) expects: ExpectedBlock,
}

/// The kind of header block that a stream expects next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpectedBlock {
    /// Response headers. `bodiless` is set for a HEAD request.
    Head {
        bodiless: bool,
    },
    Trailers,
}

/// Why a stream ended prematurely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamGone {
    /// The stream was reset by the peer or because of its behavior.
    Reset(H2ErrorCode),
    /// The peer sent a malformed message.
    Malformed(&'static str),
    /// The peer definitely did not process the request.
    Unprocessed,
    /// The connection ended.
    Closed,
}

/// The receiving side of a stream.
#[derive(Debug)]
pub(super) struct RecvState {
    parts: Fifo<Bytes>,
    /// The most recent data, coalesced from small frames.
    tail: BytesMut,
    pub(super) trailers: Option<Fields>,
    /// Whether END_STREAM has arrived.
    pub(super) ended: bool,
    /// Whether the body still has a reader.
    pub(super) has_reader: bool,
    /// The receive window.
    pub(super) window: i64,
    /// Bytes consumed since the last WINDOW_UPDATE.
    pub(super) consumed: u32,
    /// The remaining data bytes, if a length was declared.
    pub(super) remaining_length: Option<u64>,
    pub(super) reader_waker: Option<Waker>,
}

impl H2Stream {
    pub(super) fn new(
        window: i64, remaining_length: Option<u64>, ended: bool, expects: ExpectedBlock,
    ) -> Self {
        Self {
            incoming: RecvState {
                parts: Fifo::default(),
                tail: BytesMut::new(),
                trailers: None,
                ended,
                has_reader: true,
                window: i64::from(STREAM_WINDOW),
                consumed: 0,
                remaining_length,
                reader_waker: None,
            },
            window,
            response_started: false,
            send_ended: false,
            send_waker: None,
            queued: false,
            granted: false,
            share: STREAM_SHARE_BYTES,
            stalled_since: None,
            bytes_sent: 0,
            opened_at: None,
            gone: None,
            reset_by_peer: false,
            head: None,
            interim: Vec::new(),
            expects,
        }
    }

    /// Ends the stream prematurely and discards its buffered input.
    pub(super) fn end(&mut self, gone: StreamGone) {
        self.gone.get_or_insert(gone);
        self.incoming.discard();
        wake(&mut self.send_waker);
        wake(&mut self.incoming.reader_waker);
    }
}

impl RecvState {
    /// Appends data. Large data within `read_buffer` is shared without copying.
    pub(super) fn push(&mut self, data: &[u8], read_buffer: Option<&Bytes>) {
        match read_buffer.filter(|_| data.len() >= ZERO_COPY_MIN) {
            Some(read_buffer) => {
                if !self.tail.is_empty() {
                    self.parts.push_back(self.tail.split().freeze());
                }
                self.parts.push_back(read_buffer.slice_ref(data));
            }
            // Allocate the exact size, because usually nothing follows.
            None if self.tail.capacity() == 0 => self.tail = BytesMut::from(data),
            None => self.tail.extend_from_slice(data),
        }
    }

    pub(super) fn pop(&mut self) -> Option<Bytes> {
        let tail = |tail: &mut BytesMut| (!tail.is_empty()).then(|| std::mem::take(tail).freeze());
        self.parts.pop_front().or_else(|| tail(&mut self.tail))
    }

    /// Returns whether the whole body has arrived and been read.
    pub(super) fn is_over(&self) -> bool {
        self.ended && self.parts.is_empty() && self.tail.is_empty() && self.trailers.is_none()
    }

    /// Discards the buffered input.
    pub(super) fn discard(&mut self) {
        (self.parts, self.tail, self.trailers) = (Fifo::default(), BytesMut::new(), None);
    }
}

/// Stores the current task's waker.
pub(super) fn store_waker(slot: &mut Option<Waker>, cx: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(cx.waker()),
        None => *slot = Some(cx.waker().clone()),
    }
}

/// Wakes the stored task, if any.
pub(super) fn wake(slot: &mut Option<Waker>) {
    if let Some(waker) = slot.take() {
        waker.wake();
    }
}

/// The streams of a connection, by id.
pub(super) type Streams = HashMap<u32, H2Stream, BuildHasherDefault<IdHasher>>;

/// A fast hasher for sequential ids. Few streams are open at a time, so chosen collisions gain an
/// attacker nothing.
#[derive(Debug, Default)]
pub(super) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32(u32::from(*byte));
        }
    }

    fn write_u32(&mut self, id: u32) {
        self.0 = (self.0 ^ u64::from(id)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
