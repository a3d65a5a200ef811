//! An HTTP/1.1 connection: a transport with its read and write buffers.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, Bytes, BytesMut};
use http::{StatusCode, Version};
use mesh_sys::sync::Unpoisoned;
use tokio::io::ReadBuf;
use tokio::time::{Sleep, sleep};
use tokio_util::io::poll_read_buf;

use super::chunked::{ChunkedDecoder, DecodeStep};
use super::encode_response;
use super::encode_response::BodyFraming;
use super::head::{ParseOptions, ParsedRequest};
use super::raw::Raw;
use crate::body::{BodyError, RecvSource};
use crate::framing::Framing;
use crate::limits::{
    COALESCED_BYTES_MAX, COPIED_MAX, HALF_CLOSED_CHECK, HALF_CLOSED_FIRST_CHECK, HEAD_READ_SIZE,
    PIPELINED_MAX, READ_SIZE, READ_SPACE_MIN,
};
use crate::message::{Fields, Part};
use crate::send_queue::QueuedSend;
use crate::{Interim, Transport, poll_write_slices};

/// A connection, shared with the body that is read from it.
pub(super) struct SharedConn<IO>(Mutex<ConnState<IO>>);

/// The state of a connection. Reading and writing use separate wakers, because the body may be read
/// by a different task than the one that writes.
pub(super) struct ConnState<IO> {
    pub(super) io: IO,
    /// Bytes that were read but not consumed yet.
    pub(super) input: BytesMut,
    pub(super) output: WriteBuffer,
    body: RemainingBody,
    /// Counts exchanges, so that the body of an earlier one cannot consume data of a later one.
    exchange_id: u64,
    /// `100 Continue` must be sent before waiting for the body.
    owes_continue: bool,
    /// The client holds its body back until it is sent `100 Continue`.
    awaits_continue: bool,
    /// Interim responses may be sent: the client speaks HTTP/1.1 and has no final response yet.
    allows_interim: bool,
    /// The client announced that this request is its last.
    is_last: bool,
    /// The body's reader was dropped.
    is_abandoned: bool,
    /// When to check again that a client whose input has ended is still there.
    half_close_timer: Option<Pin<Box<Sleep>>>,
    /// The task waiting for the body, which is woken when the exchange ends.
    reader_waker: Option<Waker>,
    /// The task waiting for the client to disconnect, which is woken once the body is read.
    disconnect_waker: Option<Waker>,
}

/// The unread remainder of the current body.
#[derive(Debug)]
enum RemainingBody {
    Nothing,
    Length(u64),
    /// Boxed, so that an idle connection stays small.
    Chunked(Box<ChunkedDecoder>),
    /// Everything until the peer closes.
    Close,
    /// The body can no longer be read.
    Failed(BodyError),
}

/// The progress of `ConnState::poll_send_queued`. Nothing may add output while it is `Queued`.
pub(super) enum SendTurn {
    Due,
    Queued(QueuedSend),
    Over,
}

/// Pending output, in the order of the fields.
#[derive(Debug, Default)]
pub(super) struct WriteBuffer {
    prefix: BytesMut,
    /// Data that is written without copying.
    data: Bytes,
    suffix: BytesMut,
}

impl WriteBuffer {
    /// Returns the buffer to append to.
    pub(super) fn buffer(&mut self) -> &mut BytesMut {
        if self.data.is_empty() { &mut self.prefix } else { &mut self.suffix }
    }

    /// Appends data, without copying if it is large. Once `is_full` is true, call this at most once
    /// before flushing.
    pub(super) fn data(&mut self, data: Bytes) {
        if data.len() < COPIED_MAX || !self.data.is_empty() {
            self.buffer().extend_from_slice(&data);
        } else {
            self.data = data;
        }
    }

    /// Returns whether the caller must flush before adding more, which could otherwise overtake the
    /// remainder of `suffix`.
    pub(super) fn is_full(&self) -> bool {
        !self.data.is_empty() || !self.suffix.is_empty() || self.prefix.len() >= COALESCED_BYTES_MAX
    }

    fn slices(&self) -> [IoSlice<'_>; 3] {
        [IoSlice::new(&self.prefix), IoSlice::new(&self.data), IoSlice::new(&self.suffix)]
    }

    fn advance(&mut self, mut len: usize) {
        let prefix = len.min(self.prefix.len());
        // `advance` would reduce the capacity, so clear when possible.
        if prefix == self.prefix.len() {
            self.prefix.clear()
        } else {
            self.prefix.advance(prefix)
        }
        len -= prefix;
        let data = len.min(self.data.len());
        self.data.advance(data);
        if self.data.is_empty() {
            // Release the buffer that the data was read into.
            self.data = Bytes::new();
        }
        self.suffix.advance(len - data);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.prefix.is_empty() && self.data.is_empty() && self.suffix.is_empty()
    }
}

impl<IO: Transport> SharedConn<IO> {
    pub(super) fn new(io: IO) -> Arc<Self> {
        Arc::new(Self(Mutex::new(ConnState::new(io))))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, ConnState<IO>> {
        self.0.lock().unpoisoned()
    }

    /// Converts the connection for use outside of HTTP. Returns `None` while a body still refers to
    /// it.
    pub(super) fn into_raw(self: Arc<Self>) -> Option<Raw<IO>> {
        let state = Arc::into_inner(self)?.0.into_inner();
        Some(state.unpoisoned().into_raw())
    }
}

impl<IO: Transport> RecvSource for SharedConn<IO> {
    fn poll_part(
        &self, exchange_id: u64, cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Part, BodyError>>> {
        let mut state = self.lock();
        if state.exchange_id != exchange_id {
            return Poll::Ready(Some(Err(BodyError::Incomplete)));
        }
        let Poll::Ready(part) = state.poll_body(cx) else {
            store_waker(&mut state.reader_waker, cx);
            return Poll::Pending;
        };
        state.awaits_continue = false;
        if let Some(Err(error)) = &part {
            state.body = RemainingBody::Failed(*error);
        }
        if !state.has_more_body() {
            wake(&mut state.disconnect_waker);
        }
        Poll::Ready(part)
    }

    fn malformed(&self, exchange_id: u64) -> Option<&'static str> {
        let state = self.lock();
        state.malformed().filter(|_| state.exchange_id == exchange_id)
    }

    fn has_arrived(&self, exchange_id: u64) -> bool {
        let state = self.lock();
        let buffered = state.input.len() as u64;
        state.exchange_id == exchange_id
            && matches!(state.body, RemainingBody::Length(left) if left <= buffered)
    }

    fn abandon(&self, exchange_id: u64) {
        let mut state = self.lock();
        if state.exchange_id == exchange_id {
            state.is_abandoned = true;
            wake(&mut state.disconnect_waker);
        }
    }
}

/// Output queued here is written by the task that waits for the final response.
impl<IO: Transport> Interim for SharedConn<IO> {
    fn send(&self, status: StatusCode, fields: Fields) {
        let mut state = self.lock();
        if state.allows_interim && !state.output.is_full() {
            encode_response::interim(state.output.buffer(), status, &fields);
            if status == StatusCode::CONTINUE {
                (state.owes_continue, state.awaits_continue) = (false, false);
            }
        }
    }

    fn defer_continue(&self) {
        self.lock().owes_continue = false;
    }
}

fn store_waker(slot: &mut Option<Waker>, cx: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(cx.waker()),
        None => *slot = Some(cx.waker().clone()),
    }
}

fn wake(slot: &mut Option<Waker>) {
    if let Some(waker) = slot.take() {
        waker.wake();
    }
}

impl<IO: Transport> ConnState<IO> {
    pub(super) fn new(io: IO) -> Self {
        Self {
            io,
            input: BytesMut::new(),
            output: WriteBuffer::default(),
            body: RemainingBody::Nothing,
            exchange_id: 0,
            owes_continue: false,
            awaits_continue: false,
            allows_interim: false,
            is_last: false,
            is_abandoned: false,
            half_close_timer: None,
            reader_waker: None,
            disconnect_waker: None,
        }
    }

    /// Starts receiving a body with the framing `framing`.
    pub(super) fn expect_body(&mut self, framing: BodyFraming, trailer_options: ParseOptions) {
        self.body = match framing {
            BodyFraming::None | BodyFraming::Length(0) => RemainingBody::Nothing,
            BodyFraming::Length(length) => RemainingBody::Length(length),
            BodyFraming::Chunked => {
                RemainingBody::Chunked(Box::new(ChunkedDecoder::new(trailer_options)))
            }
            BodyFraming::Close => RemainingBody::Close,
        };
    }

    /// Returns whether the body was read to its end.
    pub(super) fn is_read(&self) -> bool {
        matches!(self.body, RemainingBody::Nothing)
    }

    /// Returns whether more of the body can be read.
    fn has_more_body(&self) -> bool {
        !matches!(self.body, RemainingBody::Nothing | RemainingBody::Failed(_))
    }

    /// Returns the body's framing error, if any.
    pub(super) fn malformed(&self) -> Option<&'static str> {
        match self.body {
            RemainingBody::Failed(BodyError::Malformed(reason)) => Some(reason),
            _ => None,
        }
    }

    /// Returns whether there is nothing left to read or write, and no unsolicited input.
    pub(super) fn is_idle(&self) -> bool {
        self.is_read() && self.input.is_empty() && self.output.is_empty()
    }

    /// Begins the exchange for the request with `head`, and returns its number.
    pub(super) fn begin(
        &mut self, head: &ParsedRequest, trailer_options: impl FnOnce() -> ParseOptions,
    ) -> u64 {
        self.exchange_id += 1;
        self.owes_continue = head.expects_continue && self.input.is_empty();
        self.awaits_continue = self.owes_continue;
        self.allows_interim = head.version == Version::HTTP_11;
        (self.is_last, self.is_abandoned) = (!head.keep_alive, false);
        self.body = match head.framing {
            Framing::None => RemainingBody::Nothing,
            Framing::Length(length) => RemainingBody::Length(length),
            Framing::Chunked => {
                RemainingBody::Chunked(Box::new(ChunkedDecoder::new(trailer_options())))
            }
        };
        self.exchange_id
    }

    /// Ends the exchange, after which its body yields no more data. Returns whether the body was
    /// fully read.
    pub(super) fn finish(&mut self) -> bool {
        self.exchange_id += 1;
        wake(&mut self.reader_waker);
        self.is_read()
    }

    /// Marks the final response as started, so that no interim response is sent any more.
    pub(super) fn start_response(&mut self) {
        (self.owes_continue, self.allows_interim) = (false, false);
    }

    /// Returns whether the client is still waiting for `100 Continue`, in which case it is unknown
    /// whether it will send its body.
    pub(super) fn awaits_continue(&self) -> bool {
        self.awaits_continue
    }

    /// Ready once the body has ended, failed or been abandoned.
    pub(super) fn poll_reader_done(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.is_abandoned || !self.has_more_body() {
            return Poll::Ready(());
        }
        store_waker(&mut self.disconnect_waker, cx);
        Poll::Pending
    }

    /// Returns the whole body, if it arrived with the head.
    pub(super) fn take_whole(&mut self) -> Option<Bytes> {
        let RemainingBody::Length(length) = self.body else { return None };
        let len = usize::try_from(length).ok().filter(|len| *len <= self.input.len())?;
        self.body = RemainingBody::Nothing;
        Some(self.input.split_to(len).freeze())
    }

    /// Reads through a buffer on the stack, so that an idle connection holds no heap buffer.
    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut space = [const { std::mem::MaybeUninit::uninit() }; HEAD_READ_SIZE];
        let mut read = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.io).poll_read(cx, &mut read))?;
        self.input.extend_from_slice(read.filled());
        Poll::Ready(Ok(read.filled().len()))
    }

    /// Ready once the client has disconnected. Buffers pipelined requests meanwhile, up to a limit.
    /// While a body is still being read, its reader detects the disconnect.
    pub(super) fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.has_more_body() {
            store_waker(&mut self.disconnect_waker, cx);
            return Poll::Pending;
        }
        if matches!(self.body, RemainingBody::Failed(BodyError::Incomplete)) {
            return Poll::Ready(());
        }
        while self.is_read() && self.input.len() < PIPELINED_MAX {
            match ready!(self.poll_read(cx)) {
                Ok(1..) => {}
                Ok(0) => return self.poll_fully_closed(cx),
                Err(_) => return Poll::Ready(()),
            }
        }
        Poll::Pending
    }

    /// After EOF from the client: ready once it has stopped reading too. If the transport cannot
    /// tell, only a client that announced its last request counts as half-closed.
    #[cold]
    fn poll_fully_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(timer) = &mut self.half_close_timer {
                ready!(timer.as_mut().poll(cx));
            }
            if !self.io.is_half_closed().unwrap_or(self.is_last) {
                return Poll::Ready(());
            }
            let is_first = self.half_close_timer.is_none();
            let pause = if is_first { HALF_CLOSED_FIRST_CHECK } else { HALF_CLOSED_CHECK };
            self.half_close_timer = Some(Box::pin(sleep(pause)));
        }
    }

    /// Writes all pending output.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            let slices = self.output.slices();
            match ready!(poll_write_slices(&mut self.io, cx, &slices))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                len => self.output.advance(len),
            }
        }
        Pin::new(&mut self.io).poll_flush(cx)
    }

    /// Sends a short, complete message with those of other tasks. `poll_flush` must follow.
    pub(super) fn poll_send_queued(&mut self, turn: &mut SendTurn, cx: &Context<'_>) -> Poll<()> {
        match std::mem::replace(turn, SendTurn::Over) {
            SendTurn::Due if !self.output.is_empty() && !self.output.is_full() => {
                let queue = |socket| QueuedSend::new(socket, &mut self.output.prefix, cx);
                if let Some(queued) = self.io.lend_socket().and_then(queue) {
                    *turn = SendTurn::Queued(queued);
                    return Poll::Pending;
                }
            }
            SendTurn::Queued(queued) => self.output.prefix = queued.finish(),
            SendTurn::Due | SendTurn::Over => {}
        }
        Poll::Ready(())
    }

    /// Converts the connection for use outside of HTTP. The output must already be flushed.
    pub(super) fn into_raw(self) -> Raw<IO> {
        debug_assert!(self.output.is_empty(), "the last head must be flushed");
        Raw::with_buffered(self.io, self.input)
    }

    /// Releases the memory of empty buffers.
    pub(super) fn release_buffers(&mut self) {
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        self.output = WriteBuffer::default();
    }

    pub(super) fn poll_body(
        &mut self, cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Part, BodyError>>> {
        loop {
            match &mut self.body {
                RemainingBody::Nothing => return Poll::Ready(None),
                RemainingBody::Failed(error) => return Poll::Ready(Some(Err(*error))),
                RemainingBody::Length(left) if !self.input.is_empty() => {
                    let len = usize::try_from(*left).unwrap_or(usize::MAX).min(self.input.len());
                    let data = self.input.split_to(len).freeze();
                    *left -= len as u64;
                    if *left == 0 {
                        self.body = RemainingBody::Nothing;
                    }
                    return Poll::Ready(Some(Ok(Part::Data(data))));
                }
                RemainingBody::Close if !self.input.is_empty() => {
                    return Poll::Ready(Some(Ok(Part::Data(self.input.split().freeze()))));
                }
                RemainingBody::Length(_) | RemainingBody::Close => {}
                RemainingBody::Chunked(chunked) => match chunked.step(&mut self.input) {
                    Ok(DecodeStep::NeedMore) => {}
                    Ok(DecodeStep::Data(data)) => return Poll::Ready(Some(Ok(Part::Data(data)))),
                    Ok(DecodeStep::End(trailers)) => {
                        self.body = RemainingBody::Nothing;
                        return Poll::Ready(trailers.map(|fields| Ok(Part::Trailers(fields))));
                    }
                    Err(cause) => return Poll::Ready(Some(Err(BodyError::Malformed(cause)))),
                },
            }
            match (ready!(self.poll_more(cx)), &self.body) {
                (Ok(1..), _) => {}
                (Ok(0), RemainingBody::Close) => self.body = RemainingBody::Nothing,
                (Ok(0) | Err(_), _) => return Poll::Ready(Some(Err(BodyError::Incomplete))),
            }
        }
    }

    /// Reads more of the body, after sending `100 Continue` if it is due.
    fn poll_more(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.owes_continue {
            if self.output.is_empty() {
                self.output.buffer().extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
            }
            match self.poll_flush(cx) {
                Poll::Ready(Ok(())) => (self.owes_continue, self.awaits_continue) = (false, false),
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                // The remainder is written when the socket has capacity, or before the response.
                Poll::Pending => {}
            }
        }
        // Body parts share a buffer until it is full. Otherwise a client that sends single bytes
        // would cause one allocation each.
        if self.input.capacity() - self.input.len() < READ_SPACE_MIN {
            self.input.reserve(READ_SIZE);
        }
        let read = poll_read_buf(Pin::new(&mut self.io), cx, &mut self.input);
        // The wait may be long, so release the buffer unless it is shared.
        if read.is_pending() && self.input.is_empty() && self.input.try_reclaim(READ_SIZE) {
            self.input = BytesMut::new();
        }
        read
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use super::*;
    use crate::http1::writer::BodyWriter;

    /// Returns the bytes received by a transport that accepts `step` bytes at a time, with the
    /// output refilled whenever allowed.
    fn written(chunks: &[Bytes], step: usize) -> BytesMut {
        let (mut output, mut writer) =
            (WriteBuffer::default(), BodyWriter::new(BodyFraming::Chunked, false));
        let (mut chunks, mut wire) = (chunks.iter().cloned(), BytesMut::new());
        while !writer.ended || !output.is_empty() {
            while !writer.ended && !output.is_full() {
                let part = chunks.next().map(|data| Ok::<_, BodyError>(Part::Data(data)));
                writer.put(&mut output, part).unwrap();
            }
            let before = wire.len();
            for slice in output.slices() {
                let room = before + step - wire.len();
                wire.extend_from_slice(&slice[..room.min(slice.len())]);
            }
            output.advance(wire.len() - before);
        }
        wire
    }

    #[test]
    fn chunks_stay_ordered_under_partial_writes() {
        let lens = [COPIED_MAX, COPIED_MAX + 1, 3, COPIED_MAX, COPIED_MAX];
        let chunks: Vec<Bytes> =
            (b'a'..).zip(lens).map(|(byte, len)| Bytes::from(vec![byte; len])).collect();
        // These steps make every byte the last one of some write, including the CRLF after a chunk.
        for step in (1..=64).chain(COPIED_MAX - 10..COPIED_MAX + 20) {
            let (mut wire, mut parser) =
                (written(&chunks, step), ChunkedDecoder::new(ParseOptions::DEFAULT));
            for chunk in &chunks {
                let seen = parser.step(&mut wire);
                assert!(seen == Ok(DecodeStep::Data(chunk.clone())), "{step} bytes at a time");
            }
            assert_eq!(parser.step(&mut wire), Ok(DecodeStep::End(None)), "{step} bytes at a time");
            assert!(wire.is_empty());
        }
    }
}
