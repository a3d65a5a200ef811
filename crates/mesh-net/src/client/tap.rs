//! The streaming client for taps, which delivers a service's requests as they complete.

use bytes::{Buf, BytesMut};
use mesh_core::api::{RouteId, TapLine, TapRequest};
use tokio::time::{Instant, timeout};

use super::request::{ApiRequest, Client, RawResponse, next_chunk};
use super::routes::{call, json};
use super::{ANSWER_BYTES_MAX, ClientError};
use crate::limits::client::TAP_IDLE_TIMEOUT;

/// A stream of tap events from the agents. Dropping it ends the tap.
#[derive(Debug)]
pub struct TapStream {
    response: RawResponse,
    buffer: BytesMut,
}

impl Client {
    /// Starts tapping a service's requests.
    ///
    /// # Errors
    /// Returns a `ClientError`, whose `kind` indicates how to react.
    pub async fn tap(&self, request: &TapRequest) -> Result<TapStream, ClientError> {
        // Safe to retry: a duplicate only adds a second audit log entry.
        let call = ApiRequest { idempotent: true, ..call(RouteId::Tap, "", Some(json(request)?)) };
        let response = self.send(call, Instant::now() + self.call_timeout).await?;
        Ok(TapStream { response, buffer: BytesMut::new() })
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
