//! A stream wrapper that coalesces everything written in one scheduler turn into a single write.
//!
//! A log batch completes many requests at once, and a message to a follower consists of a header
//! and a body from two tasks. Each of them wakes its connection, which would otherwise write
//! immediately, at the cost of a system call, a TLS record and a reader wake-up each.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream that yields once before the first write after a flush. It buffers nothing itself: its
/// writer does, and has more data by the time it is woken.
#[derive(Debug)]
pub struct CoalescingStream<T> {
    stream: T,
    phase: WritePhase,
}

/// What has happened since the last write was flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WritePhase {
    Idle,
    Yielded,
    Wrote,
}

impl<T> CoalescingStream<T> {
    /// Wraps `stream`.
    pub fn new(stream: T) -> Self {
        Self { stream, phase: WritePhase::Idle }
    }

    /// Yields once, so that ready tasks run first. No timer is involved.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.phase != WritePhase::Idle {
            self.phase = WritePhase::Wrote;
            return Poll::Ready(());
        }
        self.phase = WritePhase::Yielded;
        pin!(tokio::task::yield_now()).poll(cx)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for CoalescingStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<T> {
    fn poll_write(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_turn(cx));
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        // Only reset after a write, or a writer that flushes before each write would never make
        // progress.
        if self.phase == WritePhase::Wrote {
            self.phase = WritePhase::Idle;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn first_write_after_flush_yields_to_other_tasks() {
        let mut gathered = CoalescingStream::new(Vec::new());
        for waits in [true, false, true] {
            let other = tokio::spawn(async {});
            gathered.write_all(b"x").await.unwrap();
            assert_eq!(other.is_finished(), waits);
            if !waits {
                gathered.flush().await.unwrap();
            }
        }
        assert_eq!(gathered.stream, b"xxx");
    }
}
