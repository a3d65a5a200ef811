//! Buffers a request body so that it can be sent more than once.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use mesh_http::message::{Body, Part};
use mesh_sys::sync::Unpoisoned;

use super::ProxyBody;
use crate::error::BodyError;

/// Parts of a replay buffer up to this size are copied. Each part counts as at least
/// `REPLAY_PART_MIN` bytes.
const REPLAY_COPIED: usize = 1 << 10;
const REPLAY_PART_MIN: usize = 64;

/// Buffers a body as it is read, up to a limit, so that it can be read again from the start.
#[derive(Debug)]
pub(crate) struct Replay(Arc<Mutex<ReplayBuffer>>);

#[derive(Debug)]
struct ReplayBuffer {
    body: ProxyBody,
    /// The parts read so far. Cleared once they exceed the limit.
    parts: Vec<Part>,
    /// The remaining buffer capacity in bytes, or `None` once the body can no longer be replayed.
    remaining: Option<usize>,
    /// The number of the only reader that may continue. Earlier readers have been abandoned.
    current_reader: u32,
}

/// One reader of a buffered body.
#[derive(Debug)]
pub(super) struct ReplayReader {
    buffer: Arc<Mutex<ReplayBuffer>>,
    number: u32,
    /// The number of parts that this reader has returned.
    position: usize,
}

impl Replay {
    /// Buffers up to `max` bytes of `body`.
    pub(crate) fn new(body: ProxyBody, max: usize) -> Self {
        let buffer =
            ReplayBuffer { body, parts: Vec::new(), remaining: Some(max), current_reader: 0 };
        Self(Arc::new(Mutex::new(buffer)))
    }

    /// Returns whether the body can still be read from the start.
    pub(crate) fn is_replayable(&self) -> bool {
        self.0.lock().unpoisoned().remaining.is_some()
    }

    /// Returns the body from the start, if it is still replayable. This invalidates the previous
    /// reader.
    pub(crate) fn read(&self) -> Option<ProxyBody> {
        let mut buffer = self.0.lock().unpoisoned();
        buffer.remaining?;
        buffer.current_reader += 1;
        Some(ProxyBody::from_replay(ReplayReader {
            buffer: Arc::clone(&self.0),
            number: buffer.current_reader,
            position: 0,
        }))
    }
}

impl Replay {
    /// Returns a copy of the whole body without affecting the current reader, if the body has ended
    /// and is fully buffered.
    pub(crate) fn copy(&self) -> Option<ProxyBody> {
        let buffer = self.0.lock().unpoisoned();
        buffer.remaining.filter(|_| buffer.body.is_end())?;
        let data = |part: &Part| match part {
            Part::Data(data) => Some(data.clone()),
            Part::Trailers(_) => None,
        };
        let chunks: Vec<Bytes> = buffer.parts.iter().map(data).collect::<Option<_>>()?;
        Some(ProxyBody::from_bytes(chunks.concat()))
    }
}

impl ReplayBuffer {
    fn buffer_part(&mut self, part: &Part) {
        let Some(remaining) = self.remaining else { return };
        let (part, size) = match part {
            // Copy small parts, because they would otherwise pin the whole buffer that they were
            // read into.
            Part::Data(data) if data.len() <= REPLAY_COPIED => {
                let copied = Part::Data(Bytes::copy_from_slice(data));
                (copied, data.len().max(REPLAY_PART_MIN))
            }
            Part::Data(data) => (part.clone(), data.len()),
            Part::Trailers(_) => (part.clone(), 0),
        };
        self.remaining = remaining.checked_sub(size);
        match self.remaining {
            Some(_) => self.parts.push(part),
            None => self.discard(),
        }
    }

    fn discard(&mut self) {
        (self.remaining, self.parts) = (None, Vec::new());
    }
}

impl ReplayReader {
    pub(super) fn poll_part(
        &mut self, cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Part, BodyError>>> {
        let mut buffer = self.buffer.lock().unpoisoned();
        if buffer.current_reader != self.number {
            return Poll::Ready(Some(Err(BodyError::Retried)));
        }
        if let Some(part) = buffer.parts.get(self.position) {
            self.position += 1;
            return Poll::Ready(Some(Ok(part.clone())));
        }
        let next = ready!(buffer.body.poll_part(cx));
        match &next {
            Some(Ok(part)) => buffer.buffer_part(part),
            // After a failure, a body could look as if it had ended normally.
            Some(Err(_)) => buffer.discard(),
            None => {}
        }
        self.position = buffer.parts.len();
        Poll::Ready(next)
    }

    pub(super) fn is_end(&self) -> bool {
        let buffer = self.buffer.lock().unpoisoned();
        buffer.current_reader == self.number
            && self.position >= buffer.parts.len()
            && buffer.body.is_end()
    }

    pub(super) fn length(&self) -> Option<u64> {
        let buffer = self.buffer.lock().unpoisoned();
        let rest = buffer.parts.get(self.position..).unwrap_or_default();
        let length = |part: &Part| match part {
            Part::Data(data) => data.len() as u64,
            Part::Trailers(_) => 0,
        };
        Some(buffer.body.length()? + rest.iter().map(length).sum::<u64>())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]
    use std::future::poll_fn;

    use proptest::prelude::*;

    use super::*;

    async fn read_all(body: &mut ProxyBody) -> Result<Vec<u8>, BodyError> {
        let mut seen = Vec::new();
        while let Some(part) = poll_fn(|cx| body.poll_part(cx)).await {
            match part? {
                Part::Data(data) => seen.extend_from_slice(&data),
                Part::Trailers(_) => {}
            }
        }
        Ok(seen)
    }

    #[tokio::test]
    async fn body_is_replayable_within_the_limit() {
        for (len, max, whole) in [(10, 64, true), (5_000, 5_000, true), (5_001, 5_000, false)] {
            let sent: Vec<u8> = (0..len).map(|at| at as u8).collect();
            let replay = Replay::new(ProxyBody::from_bytes(sent.clone()), max);
            let mut first = replay.read().unwrap();
            assert_eq!(first.length(), Some(len as u64));
            assert_eq!(read_all(&mut first).await.unwrap(), sent);
            assert!(first.is_end());
            assert_eq!(replay.is_replayable(), whole, "{len} of {max}");
            let Some(mut second) = replay.read() else {
                assert!(!whole);
                continue;
            };
            assert!(!second.is_end() && second.length() == Some(len as u64));
            assert_eq!(read_all(&mut second).await.unwrap(), sent);
        }
    }

    #[tokio::test]
    async fn superseded_reader_fails() {
        let replay = Replay::new(ProxyBody::from_bytes("abc"), 1 << 10);
        let mut first = replay.read().unwrap();
        let mut second = replay.read().unwrap();
        assert!(
            !first.is_end(),
            "reporting the end here would make a truncated body look complete"
        );
        assert!(matches!(read_all(&mut first).await, Err(BodyError::Retried)));
        assert_eq!(read_all(&mut second).await.unwrap(), b"abc");
        assert!(!first.is_end());
    }

    #[tokio::test]
    async fn copy_returns_whole_body_without_affecting_reader() {
        let replay = Replay::new(ProxyBody::from_bytes("abc"), 1 << 10);
        let mut first = replay.read().unwrap();
        assert!(replay.copy().is_none(), "the body has not been read yet");
        let part = poll_fn(|cx| first.poll_part(cx)).await;
        assert!(part.is_some_and(|part| part.is_ok()));
        assert_eq!(read_all(&mut replay.copy().unwrap()).await.unwrap(), b"abc");
        assert_eq!(read_all(&mut first).await.unwrap(), b"", "the first reader is still valid");
        let large = Replay::new(ProxyBody::from_bytes(vec![0; 65]), 64);
        read_all(&mut large.read().unwrap()).await.unwrap();
        assert!(large.copy().is_none());
    }

    #[tokio::test]
    async fn failed_body_is_not_replayable() {
        let replay = Replay::new(ProxyBody::from_bytes("abc"), 1 << 10);
        let failing = replay.read().unwrap();
        let _current = replay.read();
        let replay = Replay::new(failing, 1 << 10);
        assert!(read_all(&mut replay.read().unwrap()).await.is_err());
        assert!(!replay.is_replayable() && replay.read().is_none());
    }

    proptest! {
        /// However a body is chunked, the buffer either holds everything that was read, within the
        /// limit, or it is empty and the body is never replayed.
        #[test]
        fn buffer_holds_everything_or_nothing(lens in prop::collection::vec(0..3_000_usize, 0..20), max in 0..9_000_usize) {
            let replay = Replay::new(ProxyBody::empty(), max);
            let mut read = Vec::new();
            for (at, len) in lens.iter().enumerate() {
                let part = Bytes::from(vec![at as u8; *len]);
                read.extend_from_slice(&part);
                replay.0.lock().unpoisoned().buffer_part(&Part::Data(part));
                let buffer = replay.0.lock().unpoisoned();
                let bytes = |part: &Part| match part {
                    Part::Data(data) => data.to_vec(),
                    Part::Trailers(_) => Vec::new(),
                };
                let all: Vec<u8> = buffer.parts.iter().flat_map(bytes).collect();
                let is_whole = buffer.remaining.is_some();
                drop(buffer);
                prop_assert_eq!(replay.is_replayable(), is_whole);
                prop_assert_eq!(replay.read().is_some(), is_whole);
                prop_assert!(read.len() <= max || !is_whole);
                let want = if is_whole { &read[..] } else { &[] };
                prop_assert_eq!(&all[..], want);
            }
        }
    }
}
