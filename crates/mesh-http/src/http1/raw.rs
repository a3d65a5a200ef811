//! A connection whose bytes are relayed without being parsed.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::Transport;

/// A connection that switched away from HTTP, or never used it.
#[derive(Debug)]
pub struct Raw<IO> {
    io: IO,
    /// Bytes that were read past the last head.
    buffered: Bytes,
}

impl<IO: Transport> Raw<IO> {
    /// Wraps a connection from which nothing has been read.
    pub fn new(io: IO) -> Self {
        Self { io, buffered: Bytes::new() }
    }

    /// Maps the transport with `change`.
    pub fn map<T>(self, change: impl FnOnce(IO) -> T) -> Raw<T> {
        Raw { io: change(self.io), buffered: self.buffered }
    }

    /// Wraps a connection from which `buffered` has been read. Reads return those bytes first.
    pub fn with_buffered(io: IO, buffered: BytesMut) -> Self {
        // An empty `Bytes` would keep its buffer alive.
        let buffered = if buffered.is_empty() { Bytes::new() } else { buffered.freeze() };
        Self { io, buffered }
    }

    /// Returns the connection.
    pub fn get_ref(&self) -> &IO {
        &self.io
    }
}

impl<IO: Transport> Transport for Raw<IO> {
    fn abort(&self) {
        self.io.abort();
    }

    fn plain_socket(&self) -> Option<&tokio::net::TcpStream> {
        self.io.plain_socket()
    }

    fn lend_socket(&self) -> Option<&tokio::net::TcpStream> {
        self.io.lend_socket()
    }

    fn set_silent(&self, is_silent: bool) {
        self.io.set_silent(is_silent);
    }

    fn probe_silence(&self) -> bool {
        self.io.probe_silence()
    }

    fn cancel_abort(&self) {
        self.io.cancel_abort();
    }

    fn cork(&self) {
        self.io.cork();
    }

    fn is_half_closed(&self) -> Option<bool> {
        self.io.is_half_closed()
    }
}

impl<IO: Transport> AsyncRead for Raw<IO> {
    fn poll_read(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.buffered.is_empty() {
            return Pin::new(&mut this.io).poll_read(cx, buf);
        }
        let len = this.buffered.len().min(buf.remaining());
        buf.put_slice(this.buffered.get(..len).unwrap_or_default());
        this.buffered.advance(len);
        if this.buffered.is_empty() {
            this.buffered = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<IO: Transport> AsyncWrite for Raw<IO> {
    fn poll_write(
        self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }
}
