//! The two directions of an agent's stream: incoming messages and outgoing bytes.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use http_body_util::channel::Sender;
use mesh_core::stream::{ToAgent, ToServer};
use mesh_net::stream::{FrameReader, encode};
use tokio::time::timeout;

/// The size of one chunk. With `CHUNKS_MAX`, at most 256 KiB are queued per agent.
const CHUNK_BYTES: usize = 64 << 10;
pub(super) const CHUNKS_MAX: usize = 4;
/// An agent that takes longer than this to read the next chunk is disconnected, and will reconnect.
const STUCK_MAX: Duration = Duration::from_secs(10);

/// The HTTP request body that carries the agent's messages.
pub(crate) trait Incoming:
    Stream<Item = Result<Bytes, String>> + Send + Unpin + 'static
{
}

impl<T: Stream<Item = Result<Bytes, String>> + Send + Unpin + 'static> Incoming for T {}

/// Decodes the agent's messages.
pub(super) struct MessageReader<I> {
    incoming: I,
    frames: FrameReader<ToServer>,
}

impl<I: Incoming> MessageReader<I> {
    pub(super) fn new(incoming: I) -> Self {
        Self { incoming, frames: FrameReader::new() }
    }

    /// The next message, or `None` when the agent ended the stream. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<ToServer>, String> {
        loop {
            if let Some(message) = self.frames.next().map_err(|error| error.to_string())? {
                return Ok(Some(message));
            }
            match self.incoming.next().await {
                Some(Ok(chunk)) => self.frames.push(chunk),
                Some(Err(_)) | None => return Ok(None),
            }
        }
    }
}

/// Writes to the agent. It buffers a few chunks and then waits for the agent to read. An agent that
/// reads too slowly is disconnected, and catches up when it reconnects.
pub(super) struct MessageWriter {
    sender: Sender<Bytes, Infallible>,
    /// How long the agent may go without reading.
    write_timeout: Duration,
}

impl MessageWriter {
    pub(super) fn new(sender: Sender<Bytes, Infallible>) -> Self {
        Self { sender, write_timeout: STUCK_MAX }
    }

    pub(super) async fn message(&mut self, message: &ToAgent) -> Result<(), String> {
        let frame = encode(message).map_err(|error| error.to_string())?;
        self.bytes(frame).await
    }

    pub(super) async fn bytes(&mut self, mut bytes: Bytes) -> Result<(), String> {
        while !bytes.is_empty() {
            let chunk = bytes.split_to(bytes.len().min(CHUNK_BYTES));
            match timeout(self.write_timeout, self.sender.send_data(chunk)).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err("the agent closed the stream".to_owned()),
                Err(_) => {
                    return Err(format!("the agent read nothing for {:?}", self.write_timeout));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use http_body_util::BodyExt;
    use http_body_util::channel::Channel;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test]
    async fn slow_reader_is_disconnected_with_bounded_buffering() {
        let (sender, mut body) = Channel::<Bytes, Infallible>::new(CHUNKS_MAX);
        let began = Instant::now();
        let reading = tokio::spawn(async move {
            while let Some(Ok(frame)) = body.frame().await {
                sleep(Duration::from_secs(frame.into_data().unwrap().len() as u64)).await;
            }
        });
        let write_timeout = Duration::from_millis(300);
        let mut out = MessageWriter { sender, write_timeout };
        let mut taken = 0;
        let ended = loop {
            match out.bytes(Bytes::from_static(&[7; 10_000])).await {
                Ok(()) => taken += 10_000,
                Err(error) => break error,
            }
        };
        assert!(ended.contains("read nothing"), "{ended}");
        assert!(began.elapsed() < 20 * write_timeout, "{:?}", began.elapsed());
        // The chunk being read, plus the buffered chunks.
        assert!(taken <= (CHUNKS_MAX + 1) * CHUNK_BYTES, "{taken} bytes wait");
        const { assert!(CHUNKS_MAX * CHUNK_BYTES <= 256 << 10) };
        reading.abort();
    }
}
