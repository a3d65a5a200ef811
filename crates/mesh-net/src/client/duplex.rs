//! The agent stream, carried by one full-duplex HTTP/2 request.

use std::convert::Infallible;

use bytes::Bytes;
use mesh_core::stream::{AgentHello1, ToAgent, ToServer};
use tokio::sync::mpsc;

use super::ClientError;
use super::request::{Client, RawResponse, next_chunk};
use crate::limits::client::OUTGOING_MAX;
use crate::stream::{FrameReader, encode};

/// The media type of the stream in both directions.
pub(super) const STREAM_CONTENT_TYPE: &str = "application/octet-stream";

/// The sending half of the agent stream. The stream closes when all clones are dropped.
#[derive(Clone, Debug)]
pub struct StreamSender {
    frames: mpsc::Sender<Bytes>,
    address: String,
}

/// The receiving half of the agent stream.
#[derive(Debug)]
pub struct StreamReceiver {
    response: RawResponse,
    reader: FrameReader<ToAgent>,
}

impl Client {
    /// Opens the agent stream and sends `hello`.
    ///
    /// # Errors
    /// Returns `ClientError` if no server accepts the stream. The caller should retry after a
    /// backoff.
    pub async fn stream(
        &self, hello: AgentHello1,
    ) -> Result<(StreamSender, StreamReceiver), ClientError> {
        self.stream_at(None, hello).await
    }

    /// Like `stream`, for an agent that supports feature `level`. Without a level, the server sends
    /// only level 3 resources.
    ///
    /// # Errors
    /// Fails like `stream`.
    pub async fn stream_at(
        &self, level: Option<u32>, hello: AgentHello1,
    ) -> Result<(StreamSender, StreamReceiver), ClientError> {
        let (frames, queue) = mpsc::channel(OUTGOING_MAX);
        let mut sender = StreamSender { frames, address: self.preferred() };
        sender.send(&ToServer::Hello(hello)).await?;
        let body = futures_util::stream::unfold(queue, async |mut queue| {
            queue.recv().await.map(|frame: Bytes| (Ok::<_, Infallible>(frame), queue))
        });
        let path = super::call::path(mesh_core::api_routes::ApiRoute::Stream, "");
        let response = self.open(&path, level, || reqwest::Body::wrap_stream(body)).await?;
        if response.response.version() != http::Version::HTTP_2 {
            let reason = format!("it speaks {:?}, expected HTTP/2.0", response.response.version());
            return Err(ClientError::Malformed { address: response.address, why: reason });
        }
        sender.address.clone_from(&response.address);
        Ok((sender, StreamReceiver { response, reader: FrameReader::new() }))
    }
}

impl StreamSender {
    /// Sends `message`, waiting while the queue is full.
    ///
    /// Cancel safe: a message is queued whole or not at all.
    ///
    /// # Errors
    /// Returns `ClientError::Lost` if the stream is closed, and `ClientError::Malformed` if the
    /// message is too large.
    pub async fn send(&self, message: &ToServer) -> Result<(), ClientError> {
        let frame = encode(message).map_err(|error| ClientError::Malformed {
            address: "this agent".to_owned(),
            why: error.to_string(),
        })?;
        self.frames.send(frame).await.map_err(|_| ClientError::Lost {
            address: self.address.clone(),
            why: "the stream is closed".to_owned(),
        })
    }
}

impl StreamReceiver {
    /// Returns the server's address, as `host:port`.
    pub fn server(&self) -> &str {
        &self.response.address
    }

    /// Returns the next message, or `None` if the server closed the stream.
    ///
    /// Cancel safe: a partly received message is kept.
    ///
    /// # Errors
    /// Returns `ClientError::Lost` if the connection failed or closed in the middle of a message,
    /// and `ClientError::Malformed` if a frame is invalid. The stream cannot be used afterwards.
    pub async fn recv(&mut self) -> Result<Option<ToAgent>, ClientError> {
        loop {
            let message = self.reader.next().map_err(|error| ClientError::Malformed {
                address: self.response.address.clone(),
                why: error.to_string(),
            })?;
            if message.is_some() {
                return Ok(message);
            }
            match next_chunk(&mut self.response).await? {
                Some(chunk) => self.reader.push(chunk),
                None if self.reader.is_empty() => return Ok(None),
                None => {
                    let reason = "the stream closed in the middle of a message".to_owned();
                    return Err(ClientError::Lost {
                        address: self.response.address.clone(),
                        why: reason,
                    });
                }
            }
        }
    }
}
