//! [`Tapped`]: calls of a service as they end, line by line.

use bytes::{Buf, BytesMut};
use mesh_core::api::{RouteId, TapLine, TapRequest};
use tokio::time::{Instant, timeout};

use super::request::{Call, Client, Reply, next_chunk};
use super::routes::{call, json};
use super::{ANSWER_BYTES_MAX, ClientError};
use crate::limits::client::SILENCE_MAX;

/// What hosts tell of their calls. Dropped, they tell no more.
#[derive(Debug)]
pub struct Tapped {
    reply: Reply,
    buffer: BytesMut,
}

impl Client {
    /// Begins to look at calls of a service.
    ///
    /// # Errors
    /// [`ClientError`]; its [kind](ClientError::kind) says what to do.
    pub async fn tap(&self, request: &TapRequest) -> Result<Tapped, ClientError> {
        // Asked twice it is in the audit log twice, and nothing else.
        let call = Call { safe: true, ..call(RouteId::Tap, "", Some(json(request)?)) };
        let reply = self.send(call, Instant::now() + self.call_timeout).await?;
        Ok(Tapped { reply, buffer: BytesMut::new() })
    }
}

impl Tapped {
    /// The next line, or `None` when the time is over.
    ///
    /// Cancel safe: what was received of a line is kept.
    ///
    /// # Errors
    /// [`ClientError::Lost`] or [`ClientError::Timeout`] if the server is gone: it gives a sign each
    /// second; [`ClientError::Malformed`] if its bytes are no line.
    pub async fn next(&mut self) -> Result<Option<TapLine>, ClientError> {
        loop {
            while let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.split_to(end);
                self.buffer.advance(1);
                if !line.is_empty() {
                    return serde_json::from_slice(&line).map(Some).map_err(|why| self.bad(&why));
                }
            }
            if self.buffer.len() > ANSWER_BYTES_MAX {
                return Err(self.bad(&"a line without end"));
            }
            let next = timeout(SILENCE_MAX, next_chunk(&mut self.reply)).await;
            let late = |_| {
                let address = self.reply.address.clone();
                ClientError::Timeout { address, after: SILENCE_MAX }
            };
            match next.map_err(late)?? {
                Some(chunk) => self.buffer.extend_from_slice(&chunk),
                None => return Ok(None),
            }
        }
    }

    fn bad(&self, why: &dyn std::fmt::Display) -> ClientError {
        ClientError::Malformed { address: self.reply.address.clone(), why: why.to_string() }
    }
}
