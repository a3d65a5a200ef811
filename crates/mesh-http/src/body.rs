//! [`RecvBody`]: the body of a message as it arrives at an edge.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;

use crate::message::{Body, Part};

/// A body that arrives; read from its connection only as it is asked for.
pub struct RecvBody {
    /// `None` once it has ended.
    source: Option<Arc<dyn Source>>,
    /// All of it, if it came with its head.
    whole: Bytes,
    /// Which exchange of the connection it belongs to.
    turn: u64,
    /// Bytes still to come, if a length was declared.
    left: Option<u64>,
}

/// A connection that bodies are read from.
pub trait Source: Send + Sync {
    /// The next part of the body of exchange `turn`.
    fn poll_part(&self, turn: u64, cx: &mut Context<'_>) -> Poll<Option<Result<Part, BodyError>>>;

    /// What is wrong with the body of exchange `turn`, if its framing was found to be broken.
    fn malformed(&self, _turn: u64) -> Option<&'static str> {
        None
    }

    /// Whether all of the body of exchange `turn` is here, read or not.
    fn has_arrived(&self, _turn: u64) -> bool {
        false
    }

    /// Nobody reads the rest of the body of exchange `turn`.
    fn abandon(&self, _turn: u64) {}

    /// See [`RecvBody::uploading`].
    fn uploading(self: Arc<Self>) -> Option<Uploading> {
        None
    }
}

/// Sends the rest of a request.
pub type Uploading = Pin<Box<dyn Future<Output = ()> + Send>>;

/// What becomes of a body, for who gives the body itself away.
pub struct Fate {
    source: Option<Arc<dyn Source>>,
    turn: u64,
}

impl Fate {
    /// What is wrong with it, as far as it was read.
    pub fn malformed(&self) -> Option<&'static str> {
        self.source.as_ref()?.malformed(self.turn)
    }
}

/// Why a body ended before its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BodyError {
    /// The connection ended within it, or went on without it.
    #[error("connection ended within a body")]
    Incomplete,
    /// Its framing is broken.
    #[error("body is malformed: {0}")]
    Malformed(&'static str),
}

impl RecvBody {
    /// No body.
    pub fn empty() -> Self {
        Self { source: None, whole: Bytes::new(), turn: 0, left: Some(0) }
    }

    /// What will have become of it. Drop it before the request is answered: until then somebody may
    /// still read the body, and the connection stays as it is for that.
    pub fn fate(&self) -> Fate {
        Fate { source: self.source.clone(), turn: self.turn }
    }

    /// What sends the rest of the request that this answers, if it was answered before its end.
    ///
    /// Left alone, the rest goes out as this body is read. Run it as a task of its own, or who
    /// sends and does not read yet waits for ever. It ends when this body is dropped before its end.
    /// After the end it goes on for an HTTP/1.1 application that still wants the request.
    pub fn uploading(&self) -> Option<Uploading> {
        Arc::clone(self.source.as_ref()?).uploading()
    }

    /// Whether the rest of it can be read without waiting for its sender.
    pub fn has_arrived(&self) -> bool {
        self.source.as_ref().is_none_or(|source| source.has_arrived(self.turn))
    }

    pub fn new(source: Arc<dyn Source>, turn: u64, left: Option<u64>) -> Self {
        Self { source: Some(source), whole: Bytes::new(), turn, left }
    }

    /// A body of these bytes.
    pub fn whole(whole: Bytes) -> Self {
        let left = Some(whole.len() as u64);
        Self { source: None, whole, turn: 0, left }
    }
}

impl Body for RecvBody {
    type Error = BodyError;

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, BodyError>>> {
        let Some(source) = &self.source else {
            self.left = Some(0);
            let whole = std::mem::take(&mut self.whole);
            return Poll::Ready(Some(whole).filter(|all| !all.is_empty()).map(Part::Data).map(Ok));
        };
        let part = std::task::ready!(source.poll_part(self.turn, cx));
        match &part {
            Some(Ok(Part::Data(data))) => {
                self.left = self.left.map(|left| left.saturating_sub(data.len() as u64));
                if self.left == Some(0) {
                    self.source = None;
                }
            }
            Some(Ok(Part::Trailers(_)) | Err(_)) | None => self.source = None,
        }
        Poll::Ready(part)
    }

    fn is_end(&self) -> bool {
        self.source.is_none() && self.whole.is_empty()
    }

    fn length(&self) -> Option<u64> {
        self.left
    }
}

impl Drop for RecvBody {
    fn drop(&mut self) {
        if let Some(source) = &self.source {
            source.abandon(self.turn);
        }
    }
}

impl fmt::Debug for Fate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fate").field("turn", &self.turn).finish_non_exhaustive()
    }
}

impl fmt::Debug for RecvBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecvBody").field("turn", &self.turn).field("left", &self.left).finish()
    }
}
