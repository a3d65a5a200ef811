//! One direction of a connection that is copied.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use mesh_http::http1::Raw;
use mesh_http::{Transport, poll_write_slices};
use mesh_link::{LinkStream, Output, Slices};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::io::poll_read_buf;

use super::{Counted, Counter};

/// One end of a connection. That of a link gives and takes bytes where they lie.
pub(crate) trait End: AsyncRead + AsyncWrite + Unpin {
    /// Puts what came into `parts`, which are empty; how many bytes, and none at the end. `None` from
    /// an end that has to be read.
    fn poll_parts(
        &mut self, _cx: &mut Context<'_>, _parts: &mut Slices,
    ) -> Option<Poll<io::Result<usize>>> {
        None
    }

    /// How many bytes are worth reading for it at once: what it does not take is held meanwhile.
    fn appetite(&self) -> usize {
        4 * FRAME
    }

    /// Takes some of `parts`, which are not empty; how many bytes.
    fn poll_take(&mut self, cx: &mut Context<'_>, parts: &mut Slices) -> Poll<io::Result<usize>> {
        let (slices, count) = parts.first();
        let slices = slices.get(..count).unwrap_or_default();
        let len = ready!(poll_write_slices(self, cx, slices))?;
        parts.advance(len);
        Poll::Ready(Ok(len))
    }
}

impl End for TcpStream {}
impl<T: Transport> End for Raw<T> {}
impl<T: Transport> End for Counted<T> {}
#[cfg(test)]
impl End for tokio::io::DuplexStream {}

impl End for LinkStream {
    fn appetite(&self) -> usize {
        LinkStream::appetite(self)
    }

    fn poll_parts(
        &mut self, cx: &mut Context<'_>, parts: &mut Slices,
    ) -> Option<Poll<io::Result<usize>>> {
        Some(self.poll_into(cx, parts))
    }

    fn poll_take(&mut self, cx: &mut Context<'_>, parts: &mut Slices) -> Poll<io::Result<usize>> {
        self.poll_from(cx, parts)
    }
}

impl<T: End> End for &mut T {
    fn appetite(&self) -> usize {
        T::appetite(self)
    }

    fn poll_parts(
        &mut self, cx: &mut Context<'_>, parts: &mut Slices,
    ) -> Option<Poll<io::Result<usize>>> {
        T::poll_parts(self, cx, parts)
    }

    fn poll_take(&mut self, cx: &mut Context<'_>, parts: &mut Slices) -> Poll<io::Result<usize>> {
        T::poll_take(self, cx, parts)
    }
}

/// One direction. At rest it holds no buffer: what is read lies on the stack, until much comes or it
/// cannot be written at once.
#[derive(Debug)]
pub(super) struct Way {
    /// Read, and not yet written.
    rest: Slices,
    /// Full frames that the last read brought. After any the next one is not copied from the stack.
    frames: u8,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Copying,
    /// The reader's side has ended, the writer's was not told yet.
    Ending,
    Done,
}

impl Way {
    pub(super) fn new() -> Self {
        Self { rest: Slices::default(), frames: 0, stage: Stage::Copying }
    }

    /// Copies what can be copied; ready once the end was.
    pub(super) fn poll<R: End, W: End>(
        &mut self, cx: &mut Context<'_>, from: &mut R, to: &mut W, bytes: &Counter,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_rest(cx, to, bytes))?;
            match self.stage {
                Stage::Done => return Poll::Ready(Ok(())),
                Stage::Ending => {
                    ready!(Pin::new(&mut *to).poll_shutdown(cx))?;
                    self.stage = Stage::Done;
                }
                Stage::Copying => {
                    let come = match from.poll_parts(cx, &mut self.rest) {
                        Some(come) => come?,
                        None if self.frames > 0 => self.poll_much(cx, from, to.appetite())?,
                        None => self.poll_some(cx, from, to, bytes)?,
                    };
                    match come {
                        Poll::Ready(0) => self.stage = Stage::Ending,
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

    /// Copies what is there already, of a connection that broke off; ready once that was written, or
    /// cannot be. The writer is not told of an end.
    pub(super) fn poll_left<R: End, W: End>(
        &mut self, cx: &mut Context<'_>, from: &mut R, to: &mut W, bytes: &Counter,
    ) -> Poll<()> {
        loop {
            if ready!(self.poll_rest(cx, to, bytes)).is_err() {
                return Poll::Ready(());
            }
            if !matches!(self.stage, Stage::Copying) {
                return Poll::Ready(());
            }
            let come = match from.poll_parts(cx, &mut self.rest) {
                Some(come) => come,
                None => self.poll_much(cx, from, to.appetite()),
            };
            if !matches!(come, Poll::Ready(Ok(1..))) {
                return Pin::new(&mut *to).poll_flush(cx).map(drop);
            }
        }
    }

    /// Reads what stays where it is until it is written.
    fn poll_much<R: End>(
        &mut self, cx: &mut Context<'_>, from: &mut R, wanted: usize,
    ) -> Poll<io::Result<usize>> {
        // in steps, for all of it is held however little comes
        let frames = (4 * usize::from(self.frames)).min(wanted / FRAME).clamp(1, READ_FRAMES);
        let mut space = BytesMut::with_capacity(frames * FRAME);
        let read = poll_read_buf(Pin::new(from), cx, &mut space);
        self.frames = u8::try_from(space.len() / FRAME).unwrap_or(u8::MAX);
        if !space.is_empty() {
            self.rest.give(space.freeze());
        }
        read
    }

    /// Reads to the stack, and writes at once what can be.
    fn poll_some<R: End, W: End>(
        &mut self, cx: &mut Context<'_>, from: &mut R, to: &mut W, bytes: &Counter,
    ) -> Poll<io::Result<usize>> {
        let mut space = [const { MaybeUninit::uninit() }; FRAME];
        let mut read = ReadBuf::uninit(&mut space);
        ready!(Pin::new(from).poll_read(cx, &mut read))?;
        let mut found = read.filled();
        let all = found.len();
        self.frames = u8::from(all == FRAME);
        if all > 0
            && let Poll::Ready(len) = Pin::new(to).poll_write(cx, found)?
        {
            bytes.add(wrote(len)?);
            found.advance(len);
        }
        if !found.is_empty() {
            self.rest.buffer().extend_from_slice(found);
        }
        Poll::Ready(Ok(all))
    }

    fn poll_rest<W: End>(
        &mut self, cx: &mut Context<'_>, to: &mut W, bytes: &Counter,
    ) -> Poll<io::Result<()>> {
        if self.rest.is_empty() {
            return Poll::Ready(Ok(()));
        }
        while !self.rest.is_empty() {
            bytes.add(wrote(ready!(to.poll_take(cx, &mut self.rest))?)?);
        }
        self.rest = Slices::default();
        Poll::Ready(Ok(()))
    }
}

/// So many bytes were written, and not none.
fn wrote(len: usize) -> io::Result<usize> {
    if len == 0 { Err(io::ErrorKind::WriteZero.into()) } else { Ok(len) }
}

/// Bytes of a full frame of a link. No more lie on the stack, each page of which a read touches.
const FRAME: usize = 16_376;
/// Frames of the largest read: with their headers and records they leave in four full segments.
const READ_FRAMES: usize = 15;
