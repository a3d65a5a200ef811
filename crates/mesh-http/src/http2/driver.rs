//! The I/O driver of an HTTP/2 connection, which moves bytes between the transport and the
//! connection state.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::ReadBuf;
use tokio_util::io::poll_read_buf;

use super::conn::{ConnEnd, H2Conn, LocalLimits, Role};
use super::output::FrameOutput;
use super::timeouts::{ConnTimeouts, ConnTimers};
use crate::limits::{
    CONTROL_PENDING_MAX, FRAMES_READ_SIZE, LINGER, LINGER_BYTES_MAX, LINGER_READ_COST_MIN,
    READ_SIZE, READ_SPACE_MIN, ROUNDS_MAX, WRITE_STALL,
};
use crate::{Transport, poll_write_slices};

/// Drives a connection over its transport.
pub(super) struct H2Driver<IO> {
    io: IO,
    pub(super) conn: Arc<H2Conn>,
    /// The start of an incomplete frame.
    input: BytesMut,
    /// The output that is being written.
    output: FrameOutput,
    timers: ConnTimers,
    /// Set once the sending side is shut down: the number of input bytes discarded since.
    discarded_bytes: Option<usize>,
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DriverExit {
    /// The connection had no streams in flight.
    Idle,
    /// The peer disconnected or stopped reading.
    Disconnected,
    /// The peer violated the protocol or exceeded a limit.
    ProtocolError,
}

impl<IO: Transport> H2Driver<IO> {
    pub(super) fn new(io: IO, role: Role, timeouts: ConnTimeouts, limits: LocalLimits) -> Self {
        Self {
            io,
            conn: H2Conn::new(role, limits),
            input: BytesMut::new(),
            output: FrameOutput::default(),
            timers: ConnTimers::new(timeouts),
            discarded_bytes: None,
        }
    }

    /// Starts a graceful shutdown. Requests that are already in transit are still accepted.
    pub(super) fn drain(&mut self) {
        if self.timers.drain() {
            self.conn.lock().announce();
        }
    }

    /// Performs I/O until none is possible, calling `work` between reads and writes. Ready once the
    /// connection has ended.
    pub(super) fn poll(
        &mut self, cx: &mut Context<'_>, mut work: impl FnMut(&mut Context<'_>),
    ) -> Poll<DriverExit> {
        if self.poll_rounds(cx, &mut work) {
            cx.waker().wake_by_ref();
        }
        if let Some(ended) = self.over() {
            return self.poll_close(cx).map(|()| ended);
        }
        if self.timers.poll(&mut self.conn.lock(), &self.input, cx) {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Alternates between reading, `work` and writing. Returns whether more may be possible
    /// immediately.
    fn poll_rounds(
        &mut self, cx: &mut Context<'_>, work: &mut impl FnMut(&mut Context<'_>),
    ) -> bool {
        self.conn.lock().enter();
        for _ in 0..ROUNDS_MAX {
            let more = self.poll_read(cx);
            work(cx);
            let flushed = self.poll_write(cx);
            let mut state = self.conn.lock();
            let granted = flushed && state.grant();
            if !more && !granted && !state.leave(cx, flushed) {
                return false;
            }
        }
        self.conn.lock().leave(cx, false);
        true
    }

    /// Feeds available input to the connection. Returns whether there may be more.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> bool {
        {
            let state = self.conn.lock();
            let pending_output = self.output.len() + state.out.len();
            if pending_output > CONTROL_PENDING_MAX
                || state.over().is_some()
                || self.discarded_bytes.is_some()
            {
                return false;
            }
        }
        let read =
            if self.input.is_empty() { self.read_on_stack(cx) } else { self.read_buffered(cx) };
        match read {
            Poll::Pending => false,
            Poll::Ready(Ok(1..)) => true,
            Poll::Ready(Ok(0) | Err(_)) => {
                self.conn.lock().peer_disconnected();
                false
            }
        }
    }

    /// Reads through a stack buffer when no frame is incomplete, so that waiting holds no memory.
    fn read_on_stack(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut space = [const { MaybeUninit::uninit() }; FRAMES_READ_SIZE];
        let mut read = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.io).poll_read(cx, &mut read))?;
        let bytes = read.filled();
        let consumed = self.conn.lock().receive(bytes, None);
        self.input.extend_from_slice(bytes.get(consumed..).unwrap_or_default());
        Poll::Ready(Ok(bytes.len()))
    }

    /// Continues reading an incomplete frame. Data stays in the buffer that it is read into.
    fn read_buffered(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if self.input.capacity() - self.input.len() < READ_SPACE_MIN {
            self.input.reserve(READ_SIZE);
        }
        let len = ready!(poll_read_buf(Pin::new(&mut self.io), cx, &mut self.input))?;
        let read_buffer = self.input.split().freeze();
        let consumed = self.conn.lock().receive(&read_buffer, Some(&read_buffer));
        // Reuse the buffer for the next read, unless body data still refers to it.
        self.input = match read_buffer.try_into_mut() {
            Ok(mut read_buffer) => {
                read_buffer.advance(consumed);
                read_buffer
            }
            Err(read_buffer) => BytesMut::from(read_buffer.get(consumed..).unwrap_or_default()),
        };
        if self.input.is_empty() {
            self.input = BytesMut::new();
        }
        Poll::Ready(Ok(len))
    }

    /// Writes pending output. Returns whether all of it was written.
    fn poll_write(&mut self, cx: &mut Context<'_>) -> bool {
        loop {
            if self.output.is_empty() {
                // Swap the buffers, so that the drained one is reused.
                let mut state = self.conn.lock();
                std::mem::swap(&mut self.output, &mut state.out);
                state.had_traffic |= !self.output.is_empty();
                if self.output.is_empty() && self.output.holds_spare_memory() {
                    std::mem::swap(&mut self.output, &mut state.out);
                    self.output.release_memory();
                }
            }
            if self.output.is_empty() {
                return !matches!(Pin::new(&mut self.io).poll_flush(cx), Poll::Ready(Err(_)));
            }
            let (slices, count) = self.output.slices();
            let slices = slices.get(..count).unwrap_or_default();
            match poll_write_slices(&mut self.io, cx, slices) {
                Poll::Ready(Ok(len @ 1..)) => {
                    self.timers.mark_progress();
                    self.output.advance(len);
                }
                Poll::Pending => {
                    self.timers.mark_write_blocked();
                    return false;
                }
                Poll::Ready(Ok(_) | Err(_)) => {
                    self.output = FrameOutput::default();
                    self.conn.lock().peer_disconnected();
                    return false;
                }
            }
        }
    }

    /// Returns how the connection ended, if it has.
    fn over(&self) -> Option<DriverExit> {
        let state = self.conn.lock();
        match state.over() {
            Some(ConnEnd::ProtocolError) => Some(DriverExit::ProtocolError),
            Some(ConnEnd::Disconnected) => Some(DriverExit::Disconnected),
            Some(ConnEnd::DisconnectedIdle) => Some(DriverExit::Idle),
            None if state.is_going_away() && state.has_no_streams() => Some(DriverExit::Idle),
            None => None,
        }
    }

    /// Shuts down the sending side once all output is written, however slowly the peer reads.
    /// Further input is discarded for a while, because closing immediately would make the kernel
    /// send a reset, and the last frames might be lost.
    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if matches!(
            self.conn.lock().over(),
            Some(ConnEnd::Disconnected | ConnEnd::DisconnectedIdle)
        ) {
            return Poll::Ready(());
        }
        if self.discarded_bytes.is_none() {
            let is_written = self.output.is_empty();
            match is_written.then(|| Pin::new(&mut self.io).poll_shutdown(cx)) {
                Some(Poll::Ready(Ok(()))) => self.discarded_bytes = Some(0),
                Some(Poll::Ready(Err(_))) => return Poll::Ready(()),
                Some(Poll::Pending) | None => return self.timers.poll_closing(WRITE_STALL, cx),
            }
            self.timers.mark_progress();
        }
        let mut space = [const { MaybeUninit::uninit() }; FRAMES_READ_SIZE];
        loop {
            let mut read = ReadBuf::uninit(&mut space);
            let discarded = self.discarded_bytes.get_or_insert(0);
            match Pin::new(&mut self.io).poll_read(cx, &mut read) {
                Poll::Pending => return self.timers.poll_closing(LINGER, cx),
                Poll::Ready(Ok(()))
                    if !read.filled().is_empty() && *discarded < LINGER_BYTES_MAX =>
                {
                    *discarded += read.filled().len().max(LINGER_READ_COST_MIN);
                    self.timers.mark_progress();
                }
                Poll::Ready(Ok(()) | Err(_)) => return Poll::Ready(()),
            }
        }
    }
}
