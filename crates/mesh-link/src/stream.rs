//! One stream: what waits to be sent, what waits to be read, and who waits for either.

use std::task::{Context, Waker};
use std::time::Instant;

use bytes::{Buf, Bytes, BytesMut};
use mesh_http::message::{Fields, Fifo};

use crate::error::{Code, LinkError};
use crate::head::ResponseHead;
use crate::limits::{BULK_BYTES, BULK_SPAN, CHUNK_COST, GIVEN_LEAST};
use crate::output::Output;

#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) tcp: bool,
    /// Its bytes are a connection's: of TCP, or of what left HTTP.
    pub(crate) raw: bool,
    pub(crate) opened_at: Option<Instant>,
    /// Bytes of its OPEN.
    pub(crate) head_size: usize,
    /// Informational heads so far.
    pub(crate) informed: u8,
    pub(crate) send: Send,
    pub(crate) recv: Recv,
    /// Set once the stream ended other than by both sides' END.
    pub(crate) failed: Option<LinkError>,
    /// Counts as open between the two sides.
    pub(crate) active: bool,
    pub(crate) burst: Burst,
}

/// How much a stream moves, in either direction.
#[derive(Debug, Default)]
pub(crate) struct Burst {
    since: Option<Instant>,
    /// In this span.
    bytes: u32,
    /// So much that what shares its transport waits.
    pub(crate) bulk: bool,
}

/// The outgoing half.
#[derive(Debug)]
pub(crate) struct Send {
    pub(crate) data: Fifo<Bytes>,
    /// Bytes in `data`, plus [`CHUNK_COST`] for each chunk.
    pub(crate) queued: usize,
    pub(crate) tail: Tail,
    /// The peer's credit.
    pub(crate) window: u32,
    /// A final head was given: body may follow. A client's OPEN is one.
    pub(crate) headed: bool,
    /// Is in a queue of the connection.
    pub(crate) listed: bool,
    pub(crate) released: bool,
    pub(crate) waker: Option<Waker>,
}

/// What follows the queued data.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Tail {
    /// More may be given.
    Open,
    /// END is owed.
    End,
    /// TRAILERS with this payload are owed.
    Trailers(Bytes),
    /// RESET is owed, of a body that broke off.
    Reset(Code),
    /// END was sent.
    Sent,
}

/// The incoming half.
#[derive(Debug)]
pub(crate) struct Recv {
    pub(crate) heads: Fifo<ResponseHead>,
    /// A final head arrived: body may follow. A server has it with OPEN.
    pub(crate) headed: bool,
    pub(crate) data: Unread,
    pub(crate) trailers: Option<Fields>,
    pub(crate) ended: bool,
    /// Credit the peer still has.
    pub(crate) window: u32,
    /// What the window is filled up to.
    pub(crate) target: u32,
    /// Its reader found nothing since the last credit.
    pub(crate) hungry: bool,
    pub(crate) released: bool,
    pub(crate) waker: Option<Waker>,
}

impl Stream {
    pub(crate) fn new(tcp: bool, send_window: u32, recv_window: u32) -> Self {
        Self {
            tcp,
            raw: tcp,
            opened_at: None,
            head_size: 0,
            informed: 0,
            send: Send {
                data: Fifo::default(),
                queued: 0,
                tail: Tail::Open,
                window: send_window,
                headed: false,
                listed: false,
                released: false,
                waker: None,
            },
            recv: Recv {
                heads: Fifo::default(),
                headed: false,
                data: Unread::default(),
                trailers: None,
                ended: false,
                window: recv_window,
                target: recv_window,
                hungry: false,
                released: false,
                waker: None,
            },
            failed: None,
            active: true,
            burst: Burst::default(),
        }
    }

    /// Whether neither side owes the other a byte.
    pub(crate) fn over(&self) -> bool {
        self.failed.is_some() || (self.recv.ended && self.send.tail == Tail::Sent)
    }

    /// Whether nobody here holds it and nobody there needs it.
    pub(crate) fn forgettable(&self) -> bool {
        self.over() && self.send.released && self.recv.released
    }

    pub(crate) fn wake(&mut self) {
        self.send.wake();
        self.recv.wake();
    }
}

impl Burst {
    /// Counts bytes that moved; says by how much the number of bulk streams changes.
    pub(crate) fn count(&mut self, now: Instant, bytes: u32) -> i32 {
        let was = self.bulk;
        let age = self.since.map(|since| now.saturating_duration_since(since));
        if age.is_none_or(|age| age >= BULK_SPAN) {
            // what moved in the span before still tells, if that was just now
            self.bulk &= self.bytes >= BULK_BYTES && age.is_some_and(|age| age < BULK_SPAN * 2);
            (self.since, self.bytes) = (Some(now), 0);
        }
        self.bytes = self.bytes.saturating_add(bytes);
        self.bulk |= self.bytes >= BULK_BYTES;
        i32::from(self.bulk) - i32::from(was)
    }
}

impl Send {
    pub(crate) fn push(&mut self, chunk: Bytes) {
        if !chunk.is_empty() {
            self.queued += chunk.len() + CHUNK_COST;
            self.data.push_back(chunk);
        }
    }

    /// Whether a frame could leave, the connection's window aside.
    pub(crate) fn sendable(&self) -> bool {
        if self.data.is_empty() {
            matches!(self.tail, Tail::End | Tail::Trailers(_) | Tail::Reset(_))
        } else {
            self.window > 0
        }
    }

    /// Whether the next frame needs credit of the connection.
    pub(crate) fn needs_credit(&self) -> bool {
        !self.data.is_empty()
    }

    /// Moves the first `len` bytes of the queue, which must hold them, to `out`.
    pub(crate) fn drain(&mut self, mut len: usize, out: &mut impl Output) {
        while len > 0 {
            let Some(chunk) = self.data.front_mut() else {
                debug_assert!(false, "asked for more than is queued");
                return;
            };
            let part = len.min(chunk.len());
            if part < GIVEN_LEAST {
                out.buffer().extend_from_slice(&chunk[..part]);
                chunk.advance(part);
            } else {
                out.give(chunk.split_to(part));
            }
            self.queued -= part;
            len -= part;
            if chunk.is_empty() {
                self.data.pop_front();
                self.queued -= CHUNK_COST;
            }
        }
    }

    /// Payload bytes that wait.
    pub(crate) fn waiting(&self) -> usize {
        self.queued - self.data.len() * CHUNK_COST
    }

    pub(crate) fn clear(&mut self) {
        self.data = Fifo::default();
        self.queued = 0;
    }

    pub(crate) fn park(&mut self, cx: &Context<'_>) {
        park(&mut self.waker, cx);
    }

    pub(crate) fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Recv {
    pub(crate) fn park(&mut self, cx: &Context<'_>) {
        park(&mut self.waker, cx);
    }

    pub(crate) fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Credit to give back once it is worth a frame, when the window may be `target` wide.
    pub(crate) fn due(&self, target: u32) -> Option<u32> {
        if self.ended {
            return None;
        }
        let unread = u32::try_from(self.data.len()).unwrap_or(u32::MAX);
        let due = target.saturating_sub(self.window.saturating_add(unread));
        (due > 0 && due >= target / 2).then_some(due)
    }
}

fn park(slot: &mut Option<Waker>, cx: &Context<'_>) {
    match slot {
        Some(waker) if waker.will_wake(cx.waker()) => {}
        _ => *slot = Some(cx.waker().clone()),
    }
}

/// Received bytes in order. Small chunks are gathered, so that what a stalled reader costs
/// follows the bytes it holds and not the frames they came in.
#[derive(Debug, Default)]
pub(crate) struct Unread {
    chunks: Fifo<Bytes>,
    tail: BytesMut,
    len: usize,
}

impl Unread {
    pub(crate) fn push(&mut self, chunk: Bytes) {
        self.len += chunk.len();
        let gather = chunk.len() < SMALL && !(self.is_only(&chunk));
        if gather {
            self.tail.extend_from_slice(&chunk);
            if self.tail.len() < GATHERED {
                return;
            }
        }
        if !self.tail.is_empty() {
            let tail = std::mem::take(&mut self.tail).freeze();
            self.chunks.push_back(tail);
        }
        if !gather && !chunk.is_empty() {
            self.chunks.push_back(chunk);
        }
    }

    /// The usual case, a reader that keeps up, needs no second copy.
    fn is_only(&self, chunk: &Bytes) -> bool {
        self.len == chunk.len()
    }

    pub(crate) fn pop(&mut self) -> Option<Bytes> {
        let chunk = match self.chunks.pop_front() {
            Some(chunk) => chunk,
            None if self.tail.is_empty() => return None,
            None => std::mem::take(&mut self.tail).freeze(),
        };
        self.len -= chunk.len();
        Some(chunk)
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Drops all; says how many bytes there were.
    pub(crate) fn clear(&mut self) -> usize {
        std::mem::take(self).len
    }
}

/// Chunks under this are gathered ...
const SMALL: usize = 4 << 10;
/// ... into chunks of about this.
const GATHERED: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_much_in_a_short_time_is_bulk_and_only_while_it_lasts() {
        // at which millisecond, how many bytes, and whether it is bulk then
        type Moves = &'static [(u64, u32, bool)];
        let cases: [(&str, Moves); 5] = [
            ("one large body", &[(0, BULK_BYTES - 1, false), (5, 1, true)]),
            ("a trickle for long", &[(0, BULK_BYTES / 2, false), (1_000, BULK_BYTES / 2, false)]),
            ("it goes on", &[(0, BULK_BYTES, true), (1_100, 10, true), (1_900, BULK_BYTES, true)]),
            ("it slows down", &[(0, BULK_BYTES, true), (1_100, 10, true), (2_200, 10, false)]),
            (
                "it pauses",
                &[(0, BULK_BYTES, true), (60_000, 10, false), (60_001, BULK_BYTES, true)],
            ),
        ];
        let began = Instant::now();
        for (name, moves) in cases {
            let (mut burst, mut count) = (Burst::default(), 0);
            for (after, bytes, want) in moves {
                count += burst.count(began + Duration::from_millis(*after), *bytes);
                assert_eq!(burst.bulk, *want, "{name}, after {after} ms");
                assert_eq!(count, i32::from(*want), "{name}, after {after} ms: it is counted once");
            }
        }
    }
}
