//! The interoperable edge: what speaks HTTP with applications on this host.
//!
//! [`framing`] says how a message's body ends, and takes one reading only; [`http1`] and
//! [`http2`] put messages on and off a transport. None of them knows policy, routes or the link.

pub mod framing;
pub mod http1;
pub mod http2;
pub mod message;

mod body;
mod detect;
mod half_close;
mod limits;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod trailers;
mod upstream;

use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

pub use body::{BodyError, Fate, RecvBody, Uploading};
pub use detect::{Spoken, sniff};
pub use framing::declared_length;
use http::StatusCode;
pub use limits::{HEAD_BYTES_MAX, HEAD_BYTES_MIN, UPGRADE_BODY_MAX};
use tokio::io::{AsyncRead, AsyncWrite};
pub use upstream::{PoolKey, Upstream};

use crate::message::{Body, Fields, Request, Response};

/// What answers the requests of one connection.
pub trait Service: Send + Sync {
    /// The bodies of its answers.
    type Body: Body + Send;

    /// Answers a request whose head and framing have one reading. Dropped when the client is gone.
    fn call(&self, request: Request<RecvBody>)
    -> impl Future<Output = Response<Self::Body>> + Send;

    /// Like [`Self::call`], with a way to send interim responses to the client. This is what the
    /// servers call.
    fn call_with(
        &self, request: Request<RecvBody>, _interim: &dyn Interim,
    ) -> impl Future<Output = Response<Self::Body>> + Send {
        self.call(request)
    }

    /// The largest header section of a request, in bytes.
    fn max_header_bytes(&self) -> usize {
        HEAD_BYTES_MAX
    }

    /// The most concurrent streams of an HTTP/2 connection.
    fn max_streams(&self) -> usize {
        limits::STREAMS_MAX
    }

    /// Whether to record how an HTTP/1.1 client spells its field names.
    fn preserves_header_case(&self) -> bool {
        false
    }

    /// The answer to what is no such request; the connection ends with it.
    fn refuse(&self, reject: &Reject) -> Response<Self::Body>;

    /// [`Self::refuse`] for a request that was called, and then its body turned out to be malformed.
    fn refuse_called(&self, reject: &Reject) -> Response<Self::Body> {
        self.refuse(reject)
    }
}

/// Takes the interim responses (1xx) to one request. They are hints: one that cannot be sent now, or
/// that the client cannot take, is dropped.
pub trait Interim: Sync {
    /// Sends an interim response.
    fn send(&self, status: StatusCode, fields: Fields);

    /// Leaves `100 Continue` to [`Self::send`]. Otherwise it is sent when the body is first awaited.
    fn defer_continue(&self) {}
}

/// An [`Interim`] that drops everything.
#[derive(Clone, Copy, Debug)]
pub struct NoInterim;

impl Interim for NoInterim {
    fn send(&self, _status: StatusCode, _fields: Fields) {}
}

/// Why a message is not taken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Reject {
    /// 400, 408, 413, 414, 417, 431, 501 or 505.
    pub status: StatusCode,
    /// What was found, in a few words.
    pub why: &'static str,
}

impl Reject {
    pub const fn bad(why: &'static str) -> Self {
        Self { status: StatusCode::BAD_REQUEST, why }
    }

    pub const fn too_large(why: &'static str) -> Self {
        Self { status: StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, why }
    }

    pub const HEAD_TOO_LARGE: Self =
        Self::too_large("headers are larger than the service's max_header_size (64KiB by default)");
    const TOO_MANY_FIELDS: Self = Self::too_large("more than 900 header fields");
    const VALUE_TOO_LARGE: Self = Self::too_large("a header's value has more than 65535 bytes");
    const TARGET_TOO_LONG: Self =
        Self { status: StatusCode::URI_TOO_LONG, why: "target has more than 65535 bytes" };
}

/// A transport that an edge speaks over.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Makes the close that follows a reset: an orderly one would tell the other side that it has
    /// seen all there is.
    fn abort(&self) {}

    /// After the peer's end of input: whether it only shut down its sending side and still reads.
    /// `None` if that cannot be told.
    fn is_half_closed(&self) -> Option<bool> {
        None
    }
}

/// Writes of `slices`. One alone leaves by send(2), which spares what writev(2) does for any file.
pub fn poll_write_slices<W: AsyncWrite + Unpin + ?Sized>(
    to: &mut W, cx: &mut Context<'_>, slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    match slices {
        [first, rest @ ..] if rest.iter().all(|slice| slice.is_empty()) => {
            Pin::new(to).poll_write(cx, first)
        }
        _ => Pin::new(to).poll_write_vectored(cx, slices),
    }
}

#[cfg(any(test, feature = "testing"))]
impl Transport for tokio::io::DuplexStream {}

impl<T: Transport> Transport for tokio_rustls::server::TlsStream<T> {
    fn abort(&self) {
        // Sending no close_notify shows the client that the response is incomplete.
        self.get_ref().0.abort();
    }
}
