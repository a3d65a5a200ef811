//! Receives and sends bodies over a link.

use std::future::poll_fn;
use std::task::{Context, Poll};

use bytes::Bytes;
use mesh_http::message::{Body, Fields, Part};
use tokio::time::Instant;

use crate::connection::Chunk;
use crate::connection::SendState;
use crate::error::{Code, LinkError};
use crate::half::{RecvHalf, SendHalf};

/// A body that arrives over the link. Unread data applies backpressure only to its own sender.
///
/// Dropping it early cancels the exchange on a client. On a server, further data is discarded.
#[derive(Debug)]
pub struct LinkBody {
    half: RecvHalf,
}

impl LinkBody {
    pub(crate) fn new(half: RecvHalf) -> Self {
        Self { half }
    }

    /// Returns the next part, or `None` after the last. Cancel safe.
    ///
    /// # Errors
    /// Fails if the stream ended prematurely.
    pub async fn chunk(&mut self) -> Option<Result<Chunk, LinkError>> {
        poll_fn(|cx| self.poll_chunk(cx)).await
    }

    /// Returns whether the whole body has arrived, read or not.
    pub fn has_come(&self) -> bool {
        self.half.shared.with(|connection| connection.arrived(self.half.id))
    }

    pub(crate) fn poll_chunk(&self, cx: &Context<'_>) -> Poll<Option<Result<Chunk, LinkError>>> {
        self.half.shared.with(|connection| connection.poll_chunk(self.half.id, cx))
    }

    /// Waits for the response head of a client's TCP stream.
    pub async fn connected(&self) -> Result<(), LinkError> {
        let Self { half } = self;
        poll_fn(|cx| half.shared.with(|connection| connection.poll_head(half.id, cx)))
            .await
            .map(drop)
    }
}

impl Body for LinkBody {
    type Error = LinkError;

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, LinkError>>> {
        self.poll_chunk(cx).map_ok(|chunk| match chunk {
            Chunk::Data(data) => Part::Data(data),
            Chunk::Trailers(trailers) => Part::Trailers(trailers),
        })
    }

    fn is_end(&self) -> bool {
        self.half.shared.with(|connection| connection.drained(self.half.id))
    }

    fn length(&self) -> Option<u64> {
        None
    }
}

/// Sends a body. Dropping it before it is finished resets the stream.
#[derive(Debug)]
pub struct BodySink {
    half: SendHalf,
}

/// Why a body was not sent completely. The stream was reset.
#[derive(Debug, thiserror::Error)]
pub enum SendBodyError<E> {
    /// The link or its peer ended the stream.
    #[error("cannot send the body over the link")]
    Link(#[source] LinkError),
    /// The body itself failed.
    #[error("cannot read the body to send")]
    Body(#[source] E),
}

impl BodySink {
    pub(crate) fn new(half: SendHalf) -> Self {
        Self { half }
    }

    /// Sends `data`, waiting while the stream's queue is full. Apply a deadline, or use `send_by`.
    ///
    /// Not cancel safe: part of the data may be queued.
    ///
    /// # Errors
    /// Fails if the stream has ended.
    pub async fn send(&mut self, mut data: Bytes) -> Result<(), LinkError> {
        while !data.is_empty() {
            let capacity = poll_fn(|cx| self.poll_room(cx)).await?;
            let part = data.split_to(capacity.min(data.len()));
            self.queue(part, false)?;
        }
        Ok(())
    }

    /// Like `send`, with a deadline.
    ///
    /// # Errors
    /// Returns `LinkError::Deadline`, after which the stream should be reset, or the reason why the
    /// stream ended.
    pub async fn send_by(&mut self, data: Bytes, deadline: Instant) -> Result<(), LinkError> {
        match tokio::time::timeout_at(deadline, self.send(data)).await {
            Ok(sent) => sent,
            Err(_) => Err(LinkError::Deadline),
        }
    }

    /// Ends the body.
    ///
    /// # Errors
    /// Fails if the stream has already ended.
    pub fn finish(self) -> Result<(), LinkError> {
        self.end()
    }

    /// Ends the body with trailers.
    ///
    /// # Errors
    /// Fails if the stream has already ended, or the peer would reject the trailers.
    pub fn finish_with(self, trailers: &Fields) -> Result<(), LinkError> {
        let SendHalf { shared, id } = &self.half;
        shared.with(|connection| connection.send_trailers(*id, trailers))
    }

    /// Resets the stream in both directions.
    pub fn reset(self, code: Code) {
        self.half.reset(code);
    }

    /// Waits until the peer has ended the stream, or the link is gone. Cancel safe.
    pub async fn cancelled(&mut self) -> LinkError {
        poll_fn(|cx| self.half.poll_failed(cx)).await
    }

    /// Sends all of `body` and ends this half of the stream. Stops early if the peer ends the
    /// stream. It is not an error if the peer has responded and wants no more of the body.
    ///
    /// # Errors
    /// Returns `SendBodyError` after resetting the stream.
    pub async fn send_body<B>(self, body: B) -> Result<(), SendBodyError<B::Error>>
    where
        B: Body,
    {
        self.send_rest(Poll::Pending, body).await
    }

    /// Like `send_body`, for a body that was already polled once with the result `first`.
    pub(crate) async fn send_rest<B>(
        mut self, first: Poll<Option<Result<Part, B::Error>>>, body: B,
    ) -> Result<(), SendBodyError<B::Error>>
    where
        B: Body,
    {
        match self.copy_body(first, body).await {
            Err(SendBodyError::Link(LinkError::Reset(Code::DONE))) => Ok(()),
            Err(SendBodyError::Body(error)) => {
                if B::is_withdrawn(&error) {
                    self.half.reset(Code::DENIED);
                } else {
                    self.half.break_off();
                }
                Err(SendBodyError::Body(error))
            }
            other => other,
        }
    }

    async fn copy_body<B: Body>(
        &mut self, mut first: Poll<Option<Result<Part, B::Error>>>, mut body: B,
    ) -> Result<(), SendBodyError<B::Error>> {
        while first.is_ready() || !body.is_end() {
            let next = poll_fn(|cx| match self.half.poll_failed(cx) {
                Poll::Ready(error) => Poll::Ready(Err(error)),
                Poll::Pending => match std::mem::replace(&mut first, Poll::Pending) {
                    Poll::Ready(part) => Poll::Ready(Ok(part)),
                    Poll::Pending => body.poll_part(cx).map(Ok),
                },
            });
            let Some(part) = next.await.map_err(SendBodyError::Link)? else { break };
            match part.map_err(SendBodyError::Body)? {
                Part::Data(data) => self.send(data).await.map_err(SendBodyError::Link)?,
                Part::Trailers(trailers) => {
                    let SendHalf { shared, id } = &self.half;
                    let sent = shared.with(|connection| connection.send_trailers(*id, &trailers));
                    return sent.map_err(SendBodyError::Link);
                }
            }
        }
        self.end().map_err(SendBodyError::Link)
    }

    pub fn end(&self) -> Result<(), LinkError> {
        self.queue(Bytes::new(), true)
    }

    pub(crate) fn queue(&self, data: Bytes, end: bool) -> Result<(), LinkError> {
        let SendHalf { shared, id } = &self.half;
        shared.with(|connection| connection.send_data(*id, data, end))
    }

    pub(crate) fn poll_stalled(&self, cx: &Context<'_>) -> bool {
        self.half.shared.poll_stalled(self.half.id, cx)
    }

    pub(crate) fn send_state(&self) -> SendState {
        self.half.shared.with(|connection| connection.send_state(self.half.id))
    }

    pub(crate) fn batch_max(&self) -> usize {
        self.half.shared.with(|connection| connection.batch_max())
    }

    pub(crate) fn queue_max(&self) -> usize {
        let SendHalf { shared, id } = &self.half;
        shared.with(|connection| connection.queue_max(*id))
    }

    pub(crate) fn poll_room(&self, cx: &Context<'_>) -> Poll<Result<usize, LinkError>> {
        let SendHalf { shared, id } = &self.half;
        shared.with(|connection| connection.poll_room(*id, cx))
    }
}
