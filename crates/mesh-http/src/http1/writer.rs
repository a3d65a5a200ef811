//! Serializes HTTP/1.1 message bodies.

use super::conn::WriteBuffer;
use super::encode_response::{BodyFraming, chunk_size, last_chunk};
use crate::message::Part;
use crate::trailers;

/// Encodes a body with the framing that its head declared.
pub(super) struct BodyWriter {
    framing: BodyFraming,
    /// Whether this is a request body, for which fewer trailers are allowed.
    is_request: bool,
    /// Whether the body is complete.
    pub(super) ended: bool,
}

impl BodyWriter {
    pub(super) fn new(framing: BodyFraming, is_request: bool) -> Self {
        Self {
            framing,
            is_request,
            ended: matches!(framing, BodyFraming::None | BodyFraming::Length(0)),
        }
    }

    /// Writes the next part of the body, or its end, to `output`.
    ///
    /// # Errors
    /// Fails if the body is aborted or does not match the declared length.
    pub(super) fn put<E: std::fmt::Display>(
        &mut self, output: &mut WriteBuffer, part: Option<Result<Part, E>>,
    ) -> Result<(), String> {
        let part = match part {
            Some(Ok(part)) => part,
            Some(Err(reason)) => return Err(reason.to_string()),
            None => {
                self.ended = true;
                return match self.framing {
                    BodyFraming::Length(1..) => Err("body is shorter than its length".to_owned()),
                    BodyFraming::Chunked => {
                        last_chunk(output.buffer(), None);
                        Ok(())
                    }
                    BodyFraming::Length(_) | BodyFraming::None | BodyFraming::Close => Ok(()),
                };
            }
        };
        let data = match part {
            Part::Data(data) => data,
            Part::Trailers(trailers) => {
                if self.framing == BodyFraming::Chunked {
                    let trailers = match self.is_request {
                        true => trailers::of_request(trailers),
                        false => trailers::forwarded(trailers),
                    };
                    last_chunk(output.buffer(), trailers.as_ref());
                    self.ended = true;
                }
                return Ok(());
            }
        };
        if data.is_empty() {
            return Ok(());
        }
        match &mut self.framing {
            BodyFraming::Length(left) => {
                let len = data.len() as u64;
                *left = left.checked_sub(len).ok_or("body is longer than its length")?;
                self.ended = *left == 0;
                output.data(data);
            }
            BodyFraming::Chunked => {
                chunk_size(output.buffer(), data.len());
                output.data(data);
                output.buffer().extend_from_slice(b"\r\n");
            }
            BodyFraming::Close => output.data(data),
            BodyFraming::None => {}
        }
        Ok(())
    }
}
