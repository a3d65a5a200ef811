//! Bandwidth limits for fault injection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use mesh_core::resource::Bandwidth;
use mesh_http::Transport;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// The maximum size of one read.
const READ_SIZE_MAX: usize = 16 << 10;

/// Limits the bytes per second. After each chunk, it blocks for as long as that chunk takes at the
/// configured rate.
#[derive(Debug)]
pub(crate) struct BandwidthThrottle {
    bandwidth: Bandwidth,
    timer: Pin<Box<Sleep>>,
}

impl BandwidthThrottle {
    pub(crate) fn new(bandwidth: Bandwidth) -> Self {
        Self { bandwidth, timer: Box::pin(sleep_until(Instant::now())) }
    }

    /// Returns `Ready` while more bytes may pass.
    pub(crate) fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.timer.as_mut().poll(cx)
    }

    /// Accounts for `bytes` by blocking for the time that they take.
    pub(crate) fn consume(&mut self, bytes: usize) {
        let seconds = bytes as f64 / self.bandwidth.bytes_per_second() as f64;
        let from = self.timer.deadline().max(Instant::now());
        // Cap the wait, because a very long one would overflow the clock.
        let max_wait = Duration::from_secs(365 * 24 * 3600);
        let wait = Duration::try_from_secs_f64(seconds).unwrap_or(max_wait).min(max_wait);
        self.timer.as_mut().reset(from + wait);
    }

    /// Returns the chunk size, chosen so that data flows smoothly instead of in bursts.
    fn chunk_size(&self) -> usize {
        let step = self.bandwidth.bytes_per_second() / 20;
        usize::try_from(step).unwrap_or(usize::MAX).max(1)
    }
}

/// A connection whose bandwidth is limited in each direction independently.
#[derive(Debug)]
pub(crate) struct ThrottledIo<T> {
    io: T,
    read: BandwidthThrottle,
    write: BandwidthThrottle,
}

impl<T> ThrottledIo<T> {
    pub(crate) fn new(io: T, bandwidth: Bandwidth) -> Self {
        Self {
            io,
            read: BandwidthThrottle::new(bandwidth),
            write: BandwidthThrottle::new(bandwidth),
        }
    }
}

impl<T: Transport> Transport for ThrottledIo<T> {
    fn abort(&self) {
        self.io.abort();
    }

    fn plain_socket(&self) -> Option<&tokio::net::TcpStream> {
        self.io.plain_socket()
    }

    fn set_silent(&self, is_silent: bool) {
        self.io.set_silent(is_silent);
    }

    fn cancel_abort(&self) {
        self.io.cancel_abort();
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ThrottledIo<T> {
    fn poll_read(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.read.poll_open(cx));
        let mut chunk = vec![0; this.read.chunk_size().min(buf.remaining()).min(READ_SIZE_MAX)];
        let mut part = ReadBuf::new(&mut chunk);
        ready!(Pin::new(&mut this.io).poll_read(cx, &mut part))?;
        buf.put_slice(part.filled());
        this.read.consume(part.filled().len());
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for ThrottledIo<T> {
    fn poll_write(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.write.poll_open(cx));
        let chunk = buf.get(..this.write.chunk_size()).unwrap_or(buf);
        let len = ready!(Pin::new(&mut this.io).poll_write(cx, chunk))?;
        this.write.consume(len);
        Poll::Ready(Ok(len))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn throttle_limits_each_direction() {
        let (mut far, near) = tokio::io::duplex(1 << 20);
        let mut near = ThrottledIo::new(near, "10KiB/s".parse().unwrap());
        let began = Instant::now();
        near.write_all(&[1; 50 << 10]).await.unwrap();
        near.flush().await.unwrap();
        let took = began.elapsed().as_secs_f64();
        assert!((4.8..=5.2).contains(&took), "writing took {took} s");
        far.write_all(&[1; 50 << 10]).await.unwrap();
        let began = Instant::now();
        near.read_exact(&mut vec![0; 50 << 10]).await.unwrap();
        let took = began.elapsed().as_secs_f64();
        assert!((4.8..=5.2).contains(&took), "reading took {took} s");
    }
}
