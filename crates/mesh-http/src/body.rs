//! The body of an incoming message.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;

use crate::message::{Body, Part};

/// An incoming body, which is read from its connection only when polled.
pub struct RecvBody {
    /// `None` once the body has ended.
    source: Option<Arc<dyn RecvSource>>,
    /// The entire body, if it arrived with the headers.
    buffered: Bytes,
    /// The exchange on the connection that this body belongs to.
    exchange_id: u64,
    /// The remaining bytes, if a length was declared.
    remaining: Option<u64>,
}

/// A connection that bodies are read from.
pub trait RecvSource: Send + Sync {
    /// Polls for the next part of the body of exchange `exchange_id`.
    fn poll_part(
        &self, exchange_id: u64, cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Part, BodyError>>>;

    /// Returns the framing error found in the body of exchange `turn`, if any.
    fn malformed(&self, _exchange_id: u64) -> Option<&'static str> {
        None
    }

    /// Returns whether the whole body of exchange `turn` has arrived, read or not.
    fn has_arrived(&self, _exchange_id: u64) -> bool {
        false
    }

    /// Signals that the rest of the body of exchange `turn` will not be read.
    fn abandon(&self, _exchange_id: u64) {}

    /// Returns a future that sends the rest of the request, as described at `RecvBody::uploading`.
    fn uploading(self: Arc<Self>) -> Option<Uploading> {
        None
    }
}

/// A future that sends the rest of a request.
pub type Uploading = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A handle for checking a body's outcome after the body itself has been handed off.
pub struct BodyOutcome {
    source: Option<Arc<dyn RecvSource>>,
    exchange_id: u64,
}

impl BodyOutcome {
    /// Returns the framing error in the part read so far, if any.
    pub fn malformed(&self) -> Option<&'static str> {
        self.source.as_ref()?.malformed(self.exchange_id)
    }
}

/// Why a body ended prematurely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BodyError {
    /// The connection closed within the body, or moved on to the next message.
    #[error("connection closed before the end of the body")]
    Incomplete,
    /// The body's framing is invalid.
    #[error("body is malformed: {0}")]
    Malformed(&'static str),
}

impl RecvBody {
    /// Creates an empty body.
    pub fn empty() -> Self {
        Self { source: None, buffered: Bytes::new(), exchange_id: 0, remaining: Some(0) }
    }

    /// Returns a handle to this body's outcome. Drop it before responding to the request: while it
    /// exists, the body counts as readable and the connection cannot move on.
    pub fn fate(&self) -> BodyOutcome {
        BodyOutcome { source: self.source.clone(), exchange_id: self.exchange_id }
    }

    /// Returns a future that sends the rest of the request, if this response arrived before the
    /// request was complete.
    ///
    /// By default the rest is sent as this body is read. Run the future as a separate task, or a
    /// client that sends before it reads will wait forever. The future ends if this body is dropped
    /// early. After the body's end, it continues for an HTTP/1.1 application that still wants the
    /// request.
    pub fn uploading(&self) -> Option<Uploading> {
        Arc::clone(self.source.as_ref()?).uploading()
    }

    /// Returns whether the rest of the body can be read without waiting for the sender.
    pub fn has_arrived(&self) -> bool {
        self.source.as_ref().is_none_or(|source| source.has_arrived(self.exchange_id))
    }

    pub fn new(source: Arc<dyn RecvSource>, exchange_id: u64, remaining: Option<u64>) -> Self {
        Self { source: Some(source), buffered: Bytes::new(), exchange_id, remaining }
    }

    /// Creates a body from bytes that are already in memory.
    pub fn whole(buffered: Bytes) -> Self {
        let remaining = Some(buffered.len() as u64);
        Self { source: None, buffered, exchange_id: 0, remaining }
    }
}

impl Body for RecvBody {
    type Error = BodyError;

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, BodyError>>> {
        let Some(source) = &self.source else {
            self.remaining = Some(0);
            let buffered = std::mem::take(&mut self.buffered);
            return Poll::Ready(
                Some(buffered).filter(|all| !all.is_empty()).map(Part::Data).map(Ok),
            );
        };
        let part = std::task::ready!(source.poll_part(self.exchange_id, cx));
        match &part {
            Some(Ok(Part::Data(data))) => {
                self.remaining =
                    self.remaining.map(|remaining| remaining.saturating_sub(data.len() as u64));
                if self.remaining == Some(0) {
                    self.source = None;
                }
            }
            Some(Ok(Part::Trailers(_)) | Err(_)) | None => self.source = None,
        }
        Poll::Ready(part)
    }

    fn is_end(&self) -> bool {
        self.source.is_none() && self.buffered.is_empty()
    }

    fn length(&self) -> Option<u64> {
        self.remaining
    }
}

impl Drop for RecvBody {
    fn drop(&mut self) {
        if let Some(source) = &self.source {
            source.abandon(self.exchange_id);
        }
    }
}

impl fmt::Debug for BodyOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BodyOutcome").field("turn", &self.exchange_id).finish_non_exhaustive()
    }
}

impl fmt::Debug for RecvBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecvBody")
            .field("turn", &self.exchange_id)
            .field("left", &self.remaining)
            .finish()
    }
}
