//! One direction of a relayed connection.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use mesh_http::http1::Raw;
use mesh_http::{Transport, poll_write_slices};
use mesh_link::{LinkStream, Output, Slices};
use mesh_sys::tcp_info::{send_progress, unsent_bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::io::poll_read_buf;

use super::{ByteCount, CountedIo};

/// One end of a relay. A link stream passes buffers in and out without copying.
pub(crate) trait RelayEnd: AsyncRead + AsyncWrite + Unpin {
    /// Moves the received data into the empty `parts`, and returns the number of bytes, which is 0
    /// at the end of the stream. Returns `None` for an end that must be read through `AsyncRead`.
    fn poll_parts(
        &mut self, _cx: &mut Context<'_>, _parts: &mut Slices,
    ) -> Option<Poll<io::Result<usize>>> {
        None
    }

    /// Returns how many bytes are worth reading at once for this end. Whatever it does not accept
    /// must be buffered meanwhile.
    fn preferred_write_size(&self) -> usize {
        4 * FRAME
    }

    /// Returns whether this end is a link whose other agent has stopped responding.
    fn poll_stalled(&self, _cx: &Context<'_>) -> bool {
        false
    }

    /// Returns whether this end is a stream of a link that has been reset.
    fn has_failed(&self) -> bool {
        false
    }

    /// Returns whether all that was written before a shutdown arrives even if this end is dropped.
    fn has_sent_end(&self) -> bool {
        true
    }

    /// Returns the bytes that were written to this end and have not left it. A reset discards them.
    fn unsent(&self) -> u64 {
        let connected = self.socket().filter(|socket| socket.peer_addr().is_ok());
        connected.and_then(|socket| unsent_bytes(socket).ok()).unwrap_or(0)
    }

    /// Returns whether written data may still have to be sent, or sent again.
    fn is_delivering(&self) -> bool {
        let connected = self.socket().filter(|socket| socket.peer_addr().is_ok());
        self.unsent() > 0 || matches!(connected.map(send_progress), Some(Ok((_, true))))
    }

    /// See [`Transport::plain_socket`].
    fn socket(&self) -> Option<&TcpStream> {
        None
    }

    /// See [`Transport::set_silent`].
    fn silence(&self, _is_silent: bool) {}

    /// See [`Transport::probe_silence`].
    fn is_cut_off(&self) -> bool {
        false
    }

    /// Writes some of the non-empty `parts`, and returns the number of bytes written.
    fn poll_write_parts(
        &mut self, cx: &mut Context<'_>, parts: &mut Slices,
    ) -> Poll<io::Result<usize>> {
        let (slices, count) = parts.first();
        let slices = slices.get(..count).unwrap_or_default();
        let len = ready!(poll_write_slices(self, cx, slices))?;
        parts.advance(len);
        Poll::Ready(Ok(len))
    }
}

impl RelayEnd for TcpStream {
    fn socket(&self) -> Option<&TcpStream> {
        Some(self)
    }

    fn is_cut_off(&self) -> bool {
        self.probe_silence()
    }
}

impl<T: Transport> RelayEnd for Raw<T> {
    fn socket(&self) -> Option<&TcpStream> {
        self.plain_socket()
    }

    fn is_cut_off(&self) -> bool {
        self.probe_silence()
    }

    fn silence(&self, is_silent: bool) {
        self.set_silent(is_silent);
    }
}

impl<T: Transport> RelayEnd for CountedIo<T> {
    fn socket(&self) -> Option<&TcpStream> {
        self.plain_socket()
    }

    fn silence(&self, is_silent: bool) {
        self.set_silent(is_silent);
    }
}

#[cfg(test)]
impl RelayEnd for tokio::io::DuplexStream {}

impl RelayEnd for LinkStream {
    fn has_failed(&self) -> bool {
        LinkStream::has_failed(self)
    }

    fn has_sent_end(&self) -> bool {
        LinkStream::has_sent_end(self)
    }

    fn unsent(&self) -> u64 {
        LinkStream::unsent(self) as u64
    }

    fn poll_stalled(&self, cx: &Context<'_>) -> bool {
        LinkStream::poll_stalled(self, cx)
    }

    fn preferred_write_size(&self) -> usize {
        LinkStream::appetite(self)
    }

    fn poll_parts(
        &mut self, cx: &mut Context<'_>, parts: &mut Slices,
    ) -> Option<Poll<io::Result<usize>>> {
        Some(self.poll_into(cx, parts))
    }

    fn poll_write_parts(
        &mut self, cx: &mut Context<'_>, parts: &mut Slices,
    ) -> Poll<io::Result<usize>> {
        self.poll_from(cx, parts)
    }
}

impl<T: RelayEnd> RelayEnd for &mut T {
    fn has_failed(&self) -> bool {
        T::has_failed(self)
    }

    fn has_sent_end(&self) -> bool {
        T::has_sent_end(self)
    }

    fn unsent(&self) -> u64 {
        T::unsent(self)
    }

    fn socket(&self) -> Option<&TcpStream> {
        T::socket(self)
    }

    fn poll_stalled(&self, cx: &Context<'_>) -> bool {
        T::poll_stalled(self, cx)
    }

    fn silence(&self, is_silent: bool) {
        T::silence(self, is_silent);
    }

    fn is_cut_off(&self) -> bool {
        T::is_cut_off(self)
    }

    fn preferred_write_size(&self) -> usize {
        T::preferred_write_size(self)
    }

    fn poll_parts(
        &mut self, cx: &mut Context<'_>, parts: &mut Slices,
    ) -> Option<Poll<io::Result<usize>>> {
        T::poll_parts(self, cx, parts)
    }

    fn poll_write_parts(
        &mut self, cx: &mut Context<'_>, parts: &mut Slices,
    ) -> Poll<io::Result<usize>> {
        T::poll_write_parts(self, cx, parts)
    }
}

/// One direction of a relay. It holds no buffer while idle. Data is read onto the stack, unless a
/// lot arrives or it cannot be written immediately.
#[derive(Debug)]
pub(super) struct RelayHalf {
    /// Data that has been read but not yet written.
    pending: Slices,
    /// The number of full frames in the last read. If there were any, the next read goes to the
    /// heap instead of the stack.
    frames: u8,
    stage: RelayStage,
}

#[derive(Clone, Copy, Debug)]
enum RelayStage {
    Copying,
    /// The source has ended, and the destination has not been shut down yet.
    ShuttingDown,
    Done,
}

impl RelayHalf {
    pub(super) fn new() -> Self {
        Self { pending: Slices::default(), frames: 0, stage: RelayStage::Copying }
    }

    /// Returns whether the end of the stream has been forwarded.
    pub(super) fn is_done(&self) -> bool {
        matches!(self.stage, RelayStage::Done)
    }

    /// Returns the bytes that wait for a destination which does not take them.
    pub(super) fn held_bytes(&self, from: &impl RelayEnd, to: &impl RelayEnd) -> u64 {
        match self.pending.size() as u64 + to.unsent() {
            0 => 0,
            waiting => waiting + unread_bytes(from.socket()),
        }
    }

    /// Copies as much as possible. Returns `Ready` once the end of the stream has been forwarded.
    pub(super) fn poll<R: RelayEnd, W: RelayEnd>(
        &mut self, cx: &mut Context<'_>, from: &mut R, to: &mut W, bytes: &ByteCount,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_write_pending(cx, to, bytes))?;
            match self.stage {
                RelayStage::Done => return Poll::Ready(Ok(())),
                RelayStage::ShuttingDown => {
                    ready!(Pin::new(&mut *to).poll_shutdown(cx))?;
                    self.stage = RelayStage::Done;
                }
                RelayStage::Copying => {
                    let read = match from.poll_parts(cx, &mut self.pending) {
                        Some(read) => read?,
                        None if self.frames > 0 => {
                            self.poll_read_heap(cx, from, to.preferred_write_size())?
                        }
                        None => self.poll_read_stack(cx, from, to, bytes)?,
                    };
                    match read {
                        Poll::Ready(0) => self.stage = RelayStage::ShuttingDown,
                        Poll::Ready(_) => {}
                        Poll::Pending => {
                            ready!(Pin::new(&mut *to).poll_flush(cx))?;
                            return Poll::Pending;
                        }
                    }
                }
            }
        }
    }

    /// Forwards the data that has already arrived on a failed connection. Returns `Ready` once it
    /// has been written or cannot be. The destination is not shut down.
    pub(super) fn poll_drain<R: RelayEnd, W: RelayEnd>(
        &mut self, cx: &mut Context<'_>, from: &mut R, to: &mut W, bytes: &ByteCount,
    ) -> Poll<()> {
        loop {
            if ready!(self.poll_write_pending(cx, to, bytes)).is_err() {
                return Poll::Ready(());
            }
            if !matches!(self.stage, RelayStage::Copying) {
                return Poll::Ready(());
            }
            let read = match from.poll_parts(cx, &mut self.pending) {
                Some(read) => read,
                None => self.poll_read_heap(cx, from, to.preferred_write_size()),
            };
            if !matches!(read, Poll::Ready(Ok(1..))) {
                return Pin::new(&mut *to).poll_flush(cx).map(drop);
            }
        }
    }

    /// Reads into a heap buffer, which is written without another copy.
    fn poll_read_heap<R: RelayEnd>(
        &mut self, cx: &mut Context<'_>, from: &mut R, wanted: usize,
    ) -> Poll<io::Result<usize>> {
        // Grow gradually, because the whole buffer is held however little arrives.
        let frames = (4 * usize::from(self.frames)).min(wanted / FRAME).clamp(1, READ_FRAMES);
        let mut buffer = BytesMut::with_capacity(frames * FRAME);
        let read = poll_read_buf(Pin::new(from), cx, &mut buffer);
        self.frames = u8::try_from(buffer.len() / FRAME).unwrap_or(u8::MAX);
        if !buffer.is_empty() {
            self.pending.give(buffer.freeze());
        }
        read
    }

    /// Reads onto the stack, and immediately writes as much as possible.
    fn poll_read_stack<R: RelayEnd, W: RelayEnd>(
        &mut self, cx: &mut Context<'_>, from: &mut R, to: &mut W, bytes: &ByteCount,
    ) -> Poll<io::Result<usize>> {
        let mut buffer = [const { MaybeUninit::uninit() }; FRAME];
        let mut read = ReadBuf::uninit(&mut buffer);
        ready!(Pin::new(from).poll_read(cx, &mut read))?;
        let mut unwritten = read.filled();
        let read_len = unwritten.len();
        self.frames = u8::from(read_len == FRAME);
        if read_len > 0
            && let Poll::Ready(len) = Pin::new(to).poll_write(cx, unwritten)?
        {
            bytes.add(check_written(len)?);
            unwritten.advance(len);
        }
        if !unwritten.is_empty() {
            self.pending.buffer().extend_from_slice(unwritten);
        }
        Poll::Ready(Ok(read_len))
    }

    fn poll_write_pending<W: RelayEnd>(
        &mut self, cx: &mut Context<'_>, to: &mut W, bytes: &ByteCount,
    ) -> Poll<io::Result<()>> {
        if self.pending.is_empty() {
            return Poll::Ready(Ok(()));
        }
        while !self.pending.is_empty() {
            bytes.add(check_written(ready!(to.poll_write_parts(cx, &mut self.pending))?)?);
        }
        self.pending = Slices::default();
        Poll::Ready(Ok(()))
    }
}

/// Returns the number of bytes that wait in `socket`.
pub(crate) fn unread_bytes(socket: Option<&TcpStream>) -> u64 {
    socket.and_then(|socket| rustix::io::ioctl_fionread(socket).ok()).unwrap_or(0)
}

/// Turns a write of zero bytes into an error.
fn check_written(len: usize) -> io::Result<usize> {
    if len == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(len) }
}

/// The payload size of a full link frame. The stack buffer is no larger, because a read touches
/// each of its pages.
const FRAME: usize = 16_376;
/// The number of frames in the largest read. With their headers and TLS records, they fill four
/// full segments.
const READ_FRAMES: usize = 15;
