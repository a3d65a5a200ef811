//! HTTP/1.1 and HTTP/2 clients and servers, for talking to applications on this host.
//!
//! `framing` determines where a message body ends and rejects anything ambiguous. `http1` and
//! `http2` read and write messages on a transport. None of them knows about policy, routes or
//! links.

pub mod framing;
pub mod http1;
pub mod http2;
pub mod message;

mod batch;
mod body;
mod detect;
mod dial;
mod half_close;
mod limits;
mod request_futures;
mod send_queue;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod trailers;
mod upstream;

use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

pub use batch::end_stage;
pub use body::{BodyError, BodyOutcome, RecvBody, Uploading};
pub use detect::{DetectedProtocol, detect_protocol};
pub use dial::{dial, dial_with};
pub use framing::declared_length;
use http::StatusCode;
pub use limits::{HEAD_BYTES_MAX, HEAD_BYTES_MIN, UPGRADE_BODY_MAX};
pub use request_futures::RequestFutures;
pub use send_queue::allow_io_uring;
use tokio::io::{AsyncRead, AsyncWrite};
pub use upstream::{PoolKey, Upstream};

use crate::message::{Body, Fields, Request, Response};

/// Handles the requests of one connection.
pub trait Service: Send + Sync {
    /// The response body type.
    type Body: Body + Send;

    /// Handles a request whose headers and framing are unambiguous. The future is dropped if the
    /// client disconnects.
    fn call(&self, request: Request<RecvBody>)
    -> impl Future<Output = Response<Self::Body>> + Send;

    /// Like `call`, with a way to send interim responses to the client. The servers call this
    /// method.
    fn call_with(
        &self, request: Request<RecvBody>, _interim: &dyn Interim,
    ) -> impl Future<Output = Response<Self::Body>> + Send {
        self.call(request)
    }

    /// Returns the maximum size of a request's header section, in bytes.
    fn max_header_bytes(&self) -> usize {
        HEAD_BYTES_MAX
    }

    /// Returns the maximum number of concurrent streams on an HTTP/2 connection.
    fn max_streams(&self) -> usize {
        limits::STREAMS_MAX
    }

    /// Whether to record how an HTTP/1.1 client spells its field names.
    fn preserves_header_case(&self) -> bool {
        false
    }

    /// Whether an HTTP/1.1 response is written only after [`end_stage`].
    fn batches_writes(&self) -> bool {
        false
    }

    /// Returns the response to an invalid request. The connection is closed after it.
    fn refuse(&self, reject: &Reject) -> Response<Self::Body>;

    /// Like `refuse`, for a request whose body turned out to be malformed after `call` had started.
    fn refuse_called(&self, reject: &Reject) -> Response<Self::Body> {
        self.refuse(reject)
    }
}

/// Receives the interim (1xx) responses to one request. They are only hints, and are dropped if
/// they cannot be sent immediately or the client does not support them.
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

/// Why a message was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Reject {
    /// 400, 408, 413, 414, 417, 431, 501 or 505.
    pub status: StatusCode,
    /// A short description of the problem.
    pub why: &'static str,
}

impl Reject {
    pub const fn bad(reason: &'static str) -> Self {
        Self { status: StatusCode::BAD_REQUEST, why: reason }
    }

    pub const fn too_large(reason: &'static str) -> Self {
        Self { status: StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, why: reason }
    }

    /// The client's first bytes cannot begin a request.
    pub const NOT_HTTP: Self = Self::bad("the client does not speak HTTP");
    pub const HEAD_TOO_LARGE: Self =
        Self::too_large("headers are larger than the service's max_header_size (64KiB by default)");
    const TOO_MANY_FIELDS: Self = Self::too_large("more than 900 header fields");
    const VALUE_TOO_LARGE: Self = Self::too_large("a header's value has more than 65535 bytes");
    const TARGET_TOO_LONG: Self =
        Self { status: StatusCode::URI_TOO_LONG, why: "request target is longer than 65535 bytes" };
}

/// A byte stream that carries HTTP.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Makes the subsequent close a reset. An orderly close would suggest to the peer that it has
    /// received everything.
    fn abort(&self) {}

    /// Undoes `abort`. A relay calls that first and this last, so that its connection is reset
    /// however it is interrupted, even if the process is killed. A wrapper must forward both.
    fn cancel_abort(&self) {}

    /// Hints that a shutdown follows the next flush, so that the FIN can share a packet with the
    /// last data.
    fn cork(&self) {}

    /// Starts or stops ignoring the peer, as a host that has been cut off would. The peer's own
    /// keepalives and timeouts then apply.
    fn set_silent(&self, _is_silent: bool) {}

    /// Returns the socket, if the bytes travel on it as they are.
    fn plain_socket(&self) -> Option<&tokio::net::TcpStream> {
        None
    }

    /// Returns the socket for one write that bypasses this transport, if it allows that.
    fn lend_socket(&self) -> Option<&tokio::net::TcpStream> {
        None
    }

    /// Returns whether the peer's host has stopped responding. The first call starts keepalive probes.
    fn probe_silence(&self) -> bool {
        false
    }

    /// After EOF, returns whether the peer only shut down its sending side and is still reading.
    /// Returns `None` if that cannot be determined.
    fn is_half_closed(&self) -> Option<bool> {
        None
    }
}

/// Writes `slices`. A single slice uses send(2), which avoids the generic file overhead of
/// writev(2).
pub fn poll_write_slices<W: AsyncWrite + Unpin + ?Sized>(
    writer: &mut W, cx: &mut Context<'_>, slices: &[IoSlice<'_>],
) -> Poll<io::Result<usize>> {
    match slices {
        [first, rest @ ..] if rest.iter().all(|slice| slice.is_empty()) => {
            Pin::new(writer).poll_write(cx, first)
        }
        _ => Pin::new(writer).poll_write_vectored(cx, slices),
    }
}

#[cfg(any(test, feature = "testing"))]
impl Transport for tokio::io::DuplexStream {}

impl Transport for tokio::net::UnixStream {}

impl<T: Transport> Transport for Box<T> {
    fn abort(&self) {
        T::abort(self);
    }

    fn set_silent(&self, is_silent: bool) {
        T::set_silent(self, is_silent);
    }

    fn plain_socket(&self) -> Option<&tokio::net::TcpStream> {
        T::plain_socket(self)
    }

    fn probe_silence(&self) -> bool {
        T::probe_silence(self)
    }

    fn cancel_abort(&self) {
        T::cancel_abort(self);
    }

    fn cork(&self) {
        T::cork(self);
    }

    fn is_half_closed(&self) -> Option<bool> {
        T::is_half_closed(self)
    }
}

impl<T: Transport> Transport for tokio_rustls::server::TlsStream<T> {
    fn abort(&self) {
        // Sending no close_notify shows the client that the response is incomplete.
        self.get_ref().0.abort();
    }

    fn cancel_abort(&self) {
        self.get_ref().0.cancel_abort();
    }
}
