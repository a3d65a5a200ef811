//! Reads complete HTTP bodies and detects truncation.

use std::error::Error;

use bytes::{BufMut, Bytes};
use http_body_util::{BodyExt, Limited};
use hyper::body::Body;

#[doc(hidden)]
pub use crate::compat::body_aliases::*;

/// The error for a body that does not have its declared length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("body is truncated: received {found} of {announced} bytes")]
pub struct TruncatedBody {
    /// The number of bytes received.
    pub found: u64,
    /// The value of `content-length`.
    pub announced: u64,
}

/// Reads all of `body`, up to `max` bytes.
///
/// The end of a body does not prove that it is complete. A peer that closes an HTTP/2 connection
/// gracefully (GOAWAY with `NO_ERROR`, as after a keep-alive timeout) ends the bodies in flight,
/// and hyper reports no error.
///
/// # Errors
/// Returns `TruncatedBody`, `http_body_util::LengthLimitError` or the connection's error.
pub async fn read_whole<B>(body: B, max: usize) -> Result<Bytes, Box<dyn Error + Send + Sync>>
where
    B: Body<Error: Into<Box<dyn Error + Send + Sync>>>,
{
    let announced = body.size_hint().exact();
    let mut body = std::pin::pin!(Limited::new(body, max));
    // Copy each frame. Keeping it would also keep the read buffer that it points into, so a body
    // sent in tiny frames could hold thousands of times its size.
    let mut bytes: Vec<u8> = Vec::new();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame?.into_data() {
            bytes.put(data);
        }
    }
    let found = bytes.len() as u64;
    match announced.filter(|announced| *announced != found) {
        Some(announced) => Err(TruncatedBody { found, announced }.into()),
        None => Ok(bytes.into()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::convert::Infallible;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use http_body_util::{Full, LengthLimitError};
    use hyper::body::{Frame, SizeHint};

    use super::*;

    /// A body that ends before its declared length without an error.
    struct ShortBody(Full<Bytes>);

    impl Body for ShortBody {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>, cx: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Pin::new(&mut self.0).poll_frame(cx)
        }

        fn size_hint(&self) -> SizeHint {
            SizeHint::with_exact(10)
        }
    }

    #[tokio::test]
    async fn truncated_body_is_an_error() {
        let short = read_whole(ShortBody(Full::from("four")), 100).await.unwrap_err();
        assert_eq!(short.downcast_ref(), Some(&TruncatedBody { found: 4, announced: 10 }));
        assert_eq!(read_whole(Full::<Bytes>::from("four"), 4).await.unwrap(), "four");
        let long = read_whole(Full::<Bytes>::from("five!"), 4).await.unwrap_err();
        assert!(long.is::<LengthLimitError>());
    }
}
