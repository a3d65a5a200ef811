//! Clients for the routes that stream JSON lines: taps and the live stream.

use bytes::{Buf, BytesMut};
use mesh_core::api::{LiveLine, TapLine, TapRequest};
use mesh_core::api_routes::ApiRoute;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

use super::call::{call, json};
use super::request::{ApiRequest, Client, RawResponse, next_chunk};
use super::{ANSWER_BYTES_MAX, ClientError};
use crate::limits::client::TAP_IDLE_TIMEOUT;

/// A stream of tap events from the agents. Dropping it ends the tap.
#[derive(Debug)]
pub struct TapStream {
    response: RawResponse,
    buffer: BytesMut,
}

/// A stream of changes in the mesh. Dropping it closes the stream.
#[derive(Debug)]
pub struct LiveStream(TapStream);

impl Client {
    /// Opens the live stream of revisions, events, problems and traffic totals.
    ///
    /// # Errors
    /// Returns a `ClientError`, whose `kind` indicates how to react.
    pub async fn live(&self) -> Result<LiveStream, ClientError> {
        let deadline = Instant::now() + self.call_timeout;
        let response = self.send(call(ApiRoute::Live, "", None), deadline).await?;
        Ok(LiveStream(TapStream { response, buffer: BytesMut::new() }))
    }

    /// Starts tapping a service's requests.
    ///
    /// # Errors
    /// Returns a `ClientError`, whose `kind` indicates how to react.
    pub async fn tap(&self, request: &TapRequest) -> Result<TapStream, ClientError> {
        // Safe to retry: a duplicate only adds a second audit log entry.
        let call = ApiRequest { idempotent: true, ..call(ApiRoute::Tap, "", Some(json(request)?)) };
        let response = self.send(call, Instant::now() + self.call_timeout).await?;
        Ok(TapStream { response, buffer: BytesMut::new() })
    }
}

impl LiveStream {
    /// Returns the next line, or `None` when the stream has ended. Cancel safe.
    ///
    /// # Errors
    /// As [`TapStream::next`].
    pub async fn next(&mut self) -> Result<Option<LiveLine>, ClientError> {
        self.0.next_line().await
    }
}

impl TapStream {
    /// Returns the next line, or `None` when the tap has ended.
    ///
    /// Cancel safe: a partially received line is kept.
    ///
    /// # Errors
    /// `ClientError::Lost` or `ClientError::Timeout` if the server, which sends a keepalive every
    /// second, is gone. `ClientError::Malformed` if a line is invalid.
    pub async fn next(&mut self) -> Result<Option<TapLine>, ClientError> {
        self.next_line().await
    }

    async fn next_line<T: DeserializeOwned>(&mut self) -> Result<Option<T>, ClientError> {
        loop {
            while let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(end);
                self.buffer.advance(1);
                if !line.is_empty() {
                    return serde_json::from_slice(&line)
                        .map(Some)
                        .map_err(|error| self.malformed(&error));
                }
            }
            if self.buffer.len() > ANSWER_BYTES_MAX {
                return Err(self.malformed(&"a line exceeds the size limit"));
            }
            let next = timeout(TAP_IDLE_TIMEOUT, next_chunk(&mut self.response)).await;
            let timed_out = |_| {
                let address = self.response.address.clone();
                ClientError::Timeout { address, after: TAP_IDLE_TIMEOUT }
            };
            match next.map_err(timed_out)?? {
                Some(chunk) => self.buffer.extend_from_slice(&chunk),
                None => return Ok(None),
            }
        }
    }

    fn malformed(&self, reason: &dyn std::fmt::Display) -> ClientError {
        ClientError::Malformed { address: self.response.address.clone(), why: reason.to_string() }
    }
}
