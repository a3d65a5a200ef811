//! [`Session`]: TLS 1.3 below a link, without rustls' buffers (docs/decisions/0011).
//!
//! rustls shakes hands, verifies the peer and derives every key. Records are then sealed and opened
//! where they lie, as a kernel with kTLS would do it. A session at rest holds no buffer.

#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod handshake;
mod record;

use std::cell::Cell;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, io, mem};

pub use handshake::{Shaken, accept, connect};
use record::{Opened, Records};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::rustls;
use tokio_util::io::poll_read_buf;

use crate::limits::{BATCH_SIZE, SLOW_BATCH_SIZE, TLS_BUFFER_SIZE};

/// An established session on `IO`. After an error of reading it gives that error for good.
pub struct Session<IO> {
    io: IO,
    records: Box<Records>,
    /// What came: records that were opened, and from `next` on those that were not.
    input: Vec<u8>,
    next: usize,
    /// Plaintext in `input` that was not consumed.
    plain: Range<usize>,
    /// Sealed records, of which the transport took `written` bytes.
    output: Vec<u8>,
    written: usize,
    /// Bytes to seal next, at most.
    batch: usize,
    /// Nothing more is read: the peer said so, or broke the protocol.
    ended: Option<Result<(), rustls::Error>>,
    /// The last alert was sealed.
    shut: bool,
}

thread_local! {
    /// The sessions of a worker take turns with one buffer, which so stays in the processor's cache.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

impl<IO> Session<IO> {
    /// Goes on where a handshake on `io` ended.
    pub fn new(io: IO, shaken: Shaken) -> Self {
        let Shaken { records, rest: input, .. } = shaken;
        let (plain, output, batch, ended) = (0..0, Vec::new(), BATCH_SIZE, None);
        Self { io, records, input, next: 0, plain, output, written: 0, batch, ended, shut: false }
    }
}

impl<IO: AsyncRead + Unpin> Session<IO> {
    /// Reads behind the part of a record that is there. While it waits it holds that part alone.
    fn poll_more(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.input.drain(..mem::take(&mut self.next));
        if self.input.capacity() < TLS_BUFFER_SIZE {
            let part = mem::replace(&mut self.input, lend());
            self.input.extend_from_slice(&part);
        }
        let read = poll_read_buf(Pin::new(&mut self.io), cx, &mut self.input);
        if read.is_pending() {
            let part = self.input.clone();
            SPARE.set(mem::replace(&mut self.input, part));
        }
        Poll::Ready(match ready!(read)? {
            // RFC 8446 §6.1: without close_notify somebody may have cut it short
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        })
    }
}

impl<IO: AsyncRead + Unpin> AsyncBufRead for Session<IO> {
    fn poll_fill_buf(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        let this = self.get_mut();
        while this.plain.is_empty() {
            if let Some(ended) = this.ended.clone() {
                return Poll::Ready(ended.map(|()| &[][..]).map_err(to_io));
            }
            let at = this.next;
            match this.records.open(&mut this.input[at..]) {
                Ok(Opened::Incomplete) => ready!(this.poll_more(cx))?,
                Ok(Opened::Record { plain, len }) => {
                    (this.plain, this.next) = (at + plain.start..at + plain.end, at + len);
                }
                Ok(Opened::Closed) => this.ended = Some(Ok(())),
                Err(error) => this.ended = Some(Err(error)),
            }
        }
        Poll::Ready(Ok(&this.input[this.plain.clone()]))
    }

    fn consume(self: Pin<&mut Self>, len: usize) {
        let plain = &mut self.get_mut().plain;
        plain.start += len.min(plain.len());
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for Session<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let plain = ready!(self.as_mut().poll_fill_buf(cx))?;
        let len = plain.len().min(buf.remaining());
        buf.put_slice(&plain[..len]);
        self.consume(len);
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> Session<IO> {
    /// Writes what was sealed.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.output.is_empty() {
            return Poll::Ready(Ok(()));
        }
        while self.written < self.output.len() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.output[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                len => self.written += len,
            }
        }
        self.written = 0;
        SPARE.set(mem::take(&mut self.output));
        Poll::Ready(Ok(()))
    }

    /// Has `seal` fill the output, which is empty. Nothing is written of what failed half-way.
    fn fill<T>(
        &mut self, seal: impl FnOnce(&mut Records, &mut Vec<u8>) -> Result<T, rustls::Error>,
    ) -> io::Result<T> {
        let mut output = lend();
        let sealed = seal(&mut self.records, &mut output).inspect_err(|_| self.shut = true);
        let sealed = sealed.map_err(to_io)?;
        self.output = output;
        Ok(sealed)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Session<IO> {
    fn poll_write(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        // RFC 8446 §6.2: no data follows a fatal error, whoever found it
        if this.shut || matches!(this.ended, Some(Err(_))) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        ready!(this.poll_output(cx))?;
        let batch = this.batch;
        let taken = this.fill(|records, output| records.seal(bufs, batch, output))?;
        // what the transport has no room for waits for a flush
        this.batch = if this.poll_output(cx)?.is_ready() { BATCH_SIZE } else { SLOW_BATCH_SIZE };
        Poll::Ready(Ok(taken))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_output(cx))?;
        Pin::new(&mut this.io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_output(cx))?;
        if !mem::replace(&mut this.shut, true) {
            let why = this.ended.clone().and_then(Result::err);
            this.fill(|records, output| records.close(why.as_ref(), output))?;
            ready!(this.poll_output(cx))?;
        }
        Pin::new(&mut this.io).poll_shutdown(cx)
    }
}

impl<IO> fmt::Debug for Session<IO> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("ended", &self.ended).finish_non_exhaustive()
    }
}

/// An empty buffer with room for a batch.
fn lend() -> Vec<u8> {
    let mut buffer = SPARE.take();
    buffer.clear();
    buffer.reserve_exact(TLS_BUFFER_SIZE);
    buffer
}

/// As tokio-rustls tells it.
fn to_io(error: rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests;
