//! Bodies for tests.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::RecvBody;
use crate::message::{Body, Fields, Part};

/// A body that yields the given parts immediately, and optionally never ends.
#[derive(Debug, Default)]
pub struct TestBody {
    parts: VecDeque<Result<Part, &'static str>>,
    /// Whether the length is known in advance.
    sized: bool,
    open: bool,
}

impl TestBody {
    pub fn empty() -> Self {
        Self { sized: true, ..Self::default() }
    }

    pub fn full(data: impl Into<Bytes>) -> Self {
        let data = Some(data.into()).filter(|data| !data.is_empty());
        let parts = data.into_iter().map(|data| Ok(Part::Data(data))).collect();
        Self { parts, sized: true, open: false }
    }

    /// Creates a body of unknown length.
    pub fn stream(parts: impl IntoIterator<Item = Part>) -> Self {
        let parts = parts.into_iter().map(Ok).collect();
        Self { parts, sized: false, open: false }
    }

    /// Creates a body that yields nothing and never ends.
    pub fn open() -> Self {
        Self { open: true, ..Self::default() }
    }

    /// Makes the body stay open after its parts.
    pub fn unended(self) -> Self {
        Self { open: true, ..self }
    }

    /// Makes the body fail after its parts.
    pub fn broken(mut self, reason: &'static str) -> Self {
        self.parts.push_back(Err(reason));
        self
    }
}

impl Body for TestBody {
    type Error = &'static str;

    fn poll_part(&mut self, _: &mut Context<'_>) -> Poll<Option<Result<Part, &'static str>>> {
        match self.parts.pop_front() {
            Some(part) => Poll::Ready(Some(part)),
            None if self.open => Poll::Pending,
            None => Poll::Ready(None),
        }
    }

    fn is_end(&self) -> bool {
        self.sized && self.parts.is_empty() && !self.open
    }

    fn length(&self) -> Option<u64> {
        let lens = self.parts.iter().map(|part| match part {
            Ok(Part::Data(data)) => data.len() as u64,
            Ok(Part::Trailers(_)) | Err(_) => 0,
        });
        self.sized.then(|| lens.sum())
    }
}

/// A body with one part, which becomes available when it is sent on a channel.
pub struct DelayedBody(Option<oneshot::Receiver<Bytes>>);

impl DelayedBody {
    pub fn new(receiver: oneshot::Receiver<Bytes>) -> Self {
        Self(Some(receiver))
    }
}

impl Body for DelayedBody {
    type Error = &'static str;

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, &'static str>>> {
        let Some(receiver) = &mut self.0 else { return Poll::Ready(None) };
        let data = ready!(Pin::new(receiver).poll(cx));
        self.0 = None;
        Poll::Ready(Some(data.map(Part::Data).map_err(|_| "it was never given")))
    }

    fn is_end(&self) -> bool {
        false
    }

    fn length(&self) -> Option<u64> {
        None
    }
}

/// A test application's response body: either the echoed request body or its own.
pub enum AppBody {
    Echo(RecvBody),
    Generated(TestBody),
}

impl From<RecvBody> for AppBody {
    fn from(body: RecvBody) -> Self {
        Self::Echo(body)
    }
}

impl From<TestBody> for AppBody {
    fn from(body: TestBody) -> Self {
        Self::Generated(body)
    }
}

impl Body for AppBody {
    type Error = String;

    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Part, String>>> {
        match self {
            Self::Echo(body) => body.poll_part(cx).map_err(|error| error.to_string()),
            Self::Generated(body) => body.poll_part(cx).map_err(str::to_owned),
        }
    }

    fn is_end(&self) -> bool {
        match self {
            Self::Echo(body) => body.is_end(),
            Self::Generated(body) => body.is_end(),
        }
    }

    fn length(&self) -> Option<u64> {
        match self {
            Self::Echo(body) => body.length(),
            Self::Generated(body) => body.length(),
        }
    }
}

/// A fully collected body.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CollectedBody {
    pub data: Vec<u8>,
    pub trailers: Option<Fields>,
}

/// Reads `body` to its end.
pub async fn collect<B: Body>(mut body: B) -> Result<CollectedBody, B::Error> {
    let mut collected = CollectedBody::default();
    while let Some(part) = poll_fn(|cx| body.poll_part(cx)).await {
        assert!(collected.trailers.is_none(), "a part follows trailers");
        match part? {
            Part::Data(data) => collected.data.extend_from_slice(&data),
            Part::Trailers(fields) => collected.trailers = Some(fields),
        }
    }
    Ok(collected)
}

/// The allocation budget for connections in tests.
pub static FUTURE_CACHE: crate::http1::FutureCache = crate::http1::FutureCache::new();

impl<'a> FromIterator<(&'a str, &'a str)> for Fields {
    #[allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(fields: I) -> Self {
        let mut all = Self::new();
        for (name, value) in fields {
            all.append(name.as_bytes(), value.as_bytes()).unwrap();
        }
        all
    }
}
