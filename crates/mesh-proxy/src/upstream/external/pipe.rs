//! A connection within the process, between an HTTP codec and a relay of bytes.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use mesh_http::Transport;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

const BUFFER_BYTES: usize = 64 << 10;

/// Like TCP, it can end with a reset, so that a cut response does not look complete.
#[derive(Debug)]
pub(crate) struct Pipe {
    stream: DuplexStream,
    resets_on_drop: AtomicBool,
    is_shut_down: bool,
    is_reset: Arc<AtomicBool>,
}

impl Pipe {
    pub(crate) fn pair() -> [Self; 2] {
        let is_reset = Arc::default();
        <[_; 2]>::from(tokio::io::duplex(BUFFER_BYTES)).map(|stream| Self {
            stream,
            resets_on_drop: AtomicBool::new(false),
            is_shut_down: false,
            is_reset: Arc::clone(&is_reset),
        })
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        if *self.resets_on_drop.get_mut() && !self.is_shut_down {
            self.is_reset.store(true, Ordering::Release);
        }
    }
}

impl Transport for Pipe {
    fn abort(&self) {
        self.resets_on_drop.store(true, Ordering::Relaxed);
    }

    fn cancel_abort(&self) {
        self.resets_on_drop.store(false, Ordering::Relaxed);
    }

    fn is_half_closed(&self) -> Option<bool> {
        Some(Arc::strong_count(&self.is_reset) > 1)
    }
}

impl AsyncRead for Pipe {
    fn poll_read(
        mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buf.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let is_reset = buf.remaining() == room && self.is_reset.load(Ordering::Acquire);
        Poll::Ready(if is_reset { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) })
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_shut_down = true;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
