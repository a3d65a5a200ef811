//! [`Gathered`]: a connection on which what is said in one turn of the runtime leaves in one write.
//!
//! A batch of the log answers many callers at once, and a message to a follower is a head and a body from
//! two tasks. Each of them wakes its connection, which would write at once: a system call, a record of TLS
//! and a wake-up of the reader for each.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// See the module. It keeps no bytes: its writer does, and has more of them when it is woken.
#[derive(Debug)]
pub struct Gathered<T> {
    stream: T,
    turn: Turn,
}

/// What was done since what was written last was flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    Nothing,
    Waited,
    Wrote,
}

impl<T> Gathered<T> {
    /// Wraps `stream`.
    pub fn new(stream: T) -> Self {
        Self { stream, turn: Turn::Nothing }
    }

    /// Lets the tasks that are ready run first, once. No timer is set.
    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.turn != Turn::Nothing {
            self.turn = Turn::Wrote;
            return Poll::Ready(());
        }
        self.turn = Turn::Waited;
        pin!(tokio::task::yield_now()).poll(cx)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Gathered<T> {
    fn poll_read(
        mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Gathered<T> {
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
        // or who flushes before each write would never get to write
        if self.turn == Turn::Wrote {
            self.turn = Turn::Nothing;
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
    async fn others_have_their_turn_before_the_first_write_after_each_flush() {
        let mut gathered = Gathered::new(Vec::new());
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
