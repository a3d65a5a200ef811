//! Adapts a TCP stream or an upgraded HTTP exchange on a link to tokio's `AsyncRead` and
//! `AsyncWrite`.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::body::{BodySink, LinkBody};
use crate::connection::Chunk;
use crate::error::{Code, LinkError};
use crate::limits::TAKEN_SIZE;
use crate::output::{Output, Slices};

/// A byte stream carried by a link. Shutting down its write side is a half-close. Dropping it
/// before both sides have ended resets the stream.
#[derive(Debug)]
pub struct LinkStream {
    sink: BodySink,
    body: LinkBody,
    /// Data taken from the body but not yet read.
    buffered: Bytes,
    write_closed: bool,
}

impl LinkStream {
    /// Creates a stream from the two halves of an exchange that was answered with status 101.
    pub fn new(sink: BodySink, body: LinkBody) -> Self {
        Self { sink, body, buffered: Bytes::new(), write_closed: false }
    }

    /// Waits on the client until the instance has accepted the connection. Call it at most once. It
    /// is cancel safe.
    ///
    /// # Errors
    /// Fails if the connection was not accepted. `LinkError::unprocessed` indicates whether another
    /// instance may be tried.
    pub async fn connected(&self) -> Result<(), LinkError> {
        self.body.connected().await
    }

    /// Splits the stream into its two halves, for zero-copy access. Call it before reading.
    pub fn into_parts(self) -> (BodySink, LinkBody) {
        (self.sink, self.body)
    }

    /// Resets the stream in both directions.
    pub fn reset(self, code: Code) {
        self.sink.reset(code);
    }
}

impl LinkStream {
    /// Moves received data into `parts`, which must be empty, without copying. Returns the number
    /// of bytes, or 0 at the end of the stream.
    pub fn poll_into(
        &mut self, cx: &mut Context<'_>, parts: &mut Slices,
    ) -> Poll<io::Result<usize>> {
        let buffered = std::mem::take(&mut self.buffered);
        if !buffered.is_empty() {
            parts.give(buffered);
        }
        while parts.size() < TAKEN_SIZE || parts.size() < self.sink.batch_max() {
            match self.body.poll_chunk(cx) {
                Poll::Ready(Some(Ok(Chunk::Data(data)))) => parts.give(data),
                // The next poll reports the end of the stream or the error again.
                _ if !parts.is_empty() => break,
                Poll::Ready(Some(Ok(Chunk::Trailers(_))) | None) => return Poll::Ready(Ok(0)),
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Err(to_io(error))),
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(Ok(parts.size()))
    }

    /// Queues data from `parts`, which must not be empty, without copying. Returns the number of
    /// bytes queued.
    pub fn poll_from(
        &mut self, cx: &mut Context<'_>, parts: &mut Slices,
    ) -> Poll<io::Result<usize>> {
        let capacity = ready!(self.sink.poll_room(cx)).map_err(to_io)?;
        let Some(part) = parts.pop(capacity) else { return Poll::Ready(Ok(0)) };
        let len = part.len();
        self.sink.queue(part, false).map_err(to_io)?;
        Poll::Ready(Ok(len))
    }

    /// Returns whether the other agent has stopped responding. A task that waits for this stream is
    /// woken when that changes.
    pub fn poll_stalled(&self, cx: &Context<'_>) -> bool {
        self.sink.poll_stalled(cx)
    }

    /// Returns whether the stream has been reset, or its link has failed.
    pub fn has_failed(&self) -> bool {
        self.sink.send_state().has_failed
    }

    /// Returns whether all data and the end of the stream have been sent, after a shutdown.
    pub fn has_sent_end(&self) -> bool {
        self.sink.send_state().has_sent_end
    }

    /// Returns the bytes that wait to be sent. Dropping a client's stream discards them.
    pub fn unsent(&self) -> usize {
        self.sink.send_state().unsent
    }

    /// Returns the number of bytes that the stream would accept at once if its queue were empty.
    pub fn appetite(&self) -> usize {
        self.sink.queue_max()
    }

    fn copy_buffered(&mut self, buf: &mut ReadBuf<'_>) {
        let len = self.buffered.len().min(buf.remaining());
        buf.put_slice(&self.buffered[..len]);
        self.buffered.advance(len);
        if self.buffered.is_empty() {
            // Release the underlying buffer, because the next data may not arrive for a long time.
            self.buffered = Bytes::new();
        }
    }
}

impl AsyncRead for LinkStream {
    fn poll_read(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.buffered.is_empty() {
            match ready!(this.body.poll_chunk(cx)) {
                Some(Ok(Chunk::Data(data))) => this.buffered = data,
                Some(Ok(Chunk::Trailers(_))) | None => return Poll::Ready(Ok(())),
                Some(Err(error)) => return Poll::Ready(Err(to_io(error))),
            }
        }
        this.copy_buffered(buf);
        // Add any other available data, so that the application gets one write instead of several.
        while buf.remaining() > 0
            && let Poll::Ready(Some(Ok(Chunk::Data(data)))) = this.body.poll_chunk(cx)
        {
            this.buffered = data;
            this.copy_buffered(buf);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LinkStream {
    fn poll_write(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if buf.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let capacity = ready!(self.sink.poll_room(cx)).map_err(to_io)?;
        let len = capacity.min(buf.len());
        self.sink.queue(Bytes::copy_from_slice(&buf[..len]), false).map_err(to_io)?;
        Poll::Ready(Ok(len))
    }

    /// Does nothing, because the driver sends written data in the same turn of the event loop.
    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.write_closed {
            self.sink.end().map_err(to_io)?;
            self.write_closed = true;
        }
        Poll::Ready(Ok(()))
    }
}

fn to_io(error: LinkError) -> io::Error {
    let kind = match &error {
        LinkError::Io(kind) => *kind,
        LinkError::TooSlow(_) | LinkError::Deadline => io::ErrorKind::TimedOut,
        LinkError::Misuse(_) => io::ErrorKind::BrokenPipe,
        _ => io::ErrorKind::ConnectionReset,
    };
    io::Error::new(kind, error)
}
