//! An HTTP/1.1 client for applications. It pools connections and needs no task per connection.

mod download;
mod pool;

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, BytesMut};
use download::{Download, ResponseSource};
use http::{Method, StatusCode};
use pool::IdlePool;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::conn::{ConnState, SendTurn};
use super::encode_response::BodyFraming;
use super::head::{self, ParseOptions};
use super::parse_response::ParsedResponse;
use super::raw::Raw;
use super::writer::BodyWriter;
use super::{encode_response, parse_response};
use crate::framing::normalize_length;
use crate::limits::APP_CONNECT_TIMEOUT;
use crate::message::{Body, Fields, Request, Response, Target, name, upgrade};
use crate::{Interim, PoolKey, RecvBody, Reject, Transport, Upstream, half_close};

impl Transport for TcpStream {
    fn abort(&self) {
        if let Err(error) = self.set_zero_linger() {
            tracing::debug!(%error, "cannot set SO_LINGER; closing the connection without a reset");
        }
    }

    fn cancel_abort(&self) {
        if let Err(error) = rustix::net::sockopt::set_socket_linger(self, None) {
            tracing::debug!(%error, "cannot clear SO_LINGER; closing the connection with a reset");
        }
    }

    fn cork(&self) {
        if let Err(error) = rustix::net::sockopt::set_tcp_cork(self, true) {
            tracing::debug!(%error, "cannot set TCP_CORK");
        }
    }

    fn plain_socket(&self) -> Option<&TcpStream> {
        Some(self)
    }

    fn lend_socket(&self) -> Option<&TcpStream> {
        Some(self)
    }

    fn set_silent(&self, is_silent: bool) {
        use rustix::net::sockopt::{set_socket_keepalive, set_tcp_keepidle};
        let Some((own, peer)) = self.local_addr().ok().zip(self.peer_addr().ok()) else { return };
        let [own, peer] = [own, peer].map(|address| address.ip().to_canonical());
        if !(own.is_loopback() || peer.is_loopback() || own == peer) {
            return;
        }
        // The reset of a peer that gives up is dropped too, so only a probe shows that it has gone.
        let result = mesh_sys::tcp_info::drop_incoming(self, is_silent)
            .and_then(|()| Ok(set_tcp_keepidle(self, std::time::Duration::from_secs(5))?))
            .and_then(|()| Ok(set_socket_keepalive(self, !is_silent)?));
        if let Err(error) = result {
            tracing::debug!(%error, "cannot change whether a connection is silent");
        }
    }

    fn probe_silence(&self) -> bool {
        use std::time::Duration;

        use rustix::net::sockopt;
        const IDLE: Duration = Duration::from_secs(5);
        // The kernel gives up after 17 minutes, about when it would with unacknowledged data.
        let start_probes = || {
            sockopt::set_tcp_keepidle(self, IDLE)?;
            sockopt::set_tcp_keepintvl(self, Duration::from_secs(8))?;
            sockopt::set_tcp_keepcnt(self, 127)?;
            sockopt::set_socket_keepalive(self, true)
        };
        if sockopt::tcp_keepidle(self) != Ok(IDLE)
            && let Err(error) = start_probes()
        {
            tracing::debug!(%error, "cannot start keepalive probes");
        }
        mesh_sys::tcp_info::silence(self).is_ok_and(|time| time >= Some(Duration::from_secs(3)))
    }

    fn is_half_closed(&self) -> Option<bool> {
        half_close::peer_holds_socket(self)
    }
}

/// An HTTP/1.1 client with a pool of idle connections to applications on this host.
#[derive(Debug)]
pub struct Client<IO = TcpStream>(IdlePool<IO>);

/// An application's response to a request.
#[derive(Debug)]
pub enum Sent<IO = TcpStream> {
    /// A regular response.
    Answered(Response<RecvBody>),
    /// A 101 response. The connection switches to the requested protocol.
    Switched(Response<Raw<IO>>),
}

impl<IO> Sent<IO> {
    /// Returns the response status.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Answered(response) => response.status,
            Self::Switched(response) => response.status,
        }
    }

    /// Returns the response, unless the connection switched protocols.
    pub fn error_response(&self) -> Option<&Response<RecvBody>> {
        match self {
            Self::Answered(response) => Some(response),
            Self::Switched(_) => None,
        }
    }
}

impl<IO: Transport> Sent<IO> {
    /// Maps the transport of a switched connection with `map_io`.
    pub fn over<T>(self, map_io: impl FnOnce(IO) -> T) -> Sent<T> {
        match self {
            Self::Answered(response) => Sent::Answered(response),
            Self::Switched(response) => Sent::Switched(response.map(|raw| raw.map(map_io))),
        }
    }
}

/// Why a request to an application got no response.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The connection failed, so the application saw nothing of the request.
    #[error("cannot connect to the application on {address}")]
    Connect {
        /// The application's address.
        address: SocketAddr,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The application closed the connection before responding.
    #[error("the application closed the connection before responding")]
    Closed,
    /// The request body was aborted.
    #[error("the request body was aborted: {0}")]
    Request(String),
    /// The response is malformed or ambiguous.
    #[error("the application's response is malformed: {0}")]
    Answer(&'static str),
}

impl<IO> Default for Client<IO> {
    fn default() -> Self {
        Self(IdlePool::default())
    }
}

impl Client {
    /// Sends `request`, in origin form, to the application on `address`.
    ///
    /// If a pooled connection turns out to be closed, the request is retried on a new one, unless
    /// the application may have acted on it. A 101 response is only accepted for a request with an
    /// `upgrade` header.
    ///
    /// # Errors
    /// Returns `SendError` if there is no valid response.
    pub fn send<B>(
        self: &Arc<Self>, address: SocketAddr, request: Request<B>,
    ) -> impl Future<Output = Result<Sent, SendError>>
    where
        B: Body + Send + 'static,
    {
        // Not an `async fn`, which would store its arguments twice.
        self.send_by(address, request, async move || connect(address).await)
    }
}

impl<IO: Transport> Client<IO> {
    /// Like `send`, but calls `connect` if no connection to `address` is pooled.
    ///
    /// # Errors
    /// Returns `SendError` if there is no valid response.
    pub async fn send_by<B>(
        self: &Arc<Self>, address: SocketAddr, request: Request<B>,
        connect: impl AsyncFnOnce() -> Result<IO, SendError>,
    ) -> Result<Sent<IO>, SendError>
    where
        B: Body + Send + 'static,
    {
        self.send_to(Upstream::at(address), request, connect).await
    }

    /// Like `send_by`, with the options in `upstream`.
    pub fn send_to<B>(
        self: &Arc<Self>, upstream: Upstream<'_>, request: Request<B>,
        connect: impl AsyncFnOnce() -> Result<IO, SendError>,
    ) -> impl Future<Output = Result<Sent<IO>, SendError>>
    where
        B: Body + Send + 'static,
    {
        let Upstream { key, single_use, max_header_bytes, preserve_case, interim } = upstream;
        let Request { method, target, mut fields, body, .. } = request;
        let framing = frame(&method, &mut fields, &body);
        let retryable = body.is_end() && method.is_idempotent();
        let mut in_flight = InFlightRequest {
            client: Arc::clone(self),
            key,
            single_use,
            is_retryable: retryable,
            parse_options: ParseOptions { max_bytes: max_header_bytes, preserve_case },
            method,
            target: target.path_and_query,
            fields,
            upload: Upload {
                body,
                writer: BodyWriter::new(framing, true),
                write_failed: false,
                parts_read: 0,
            },
        };
        async move {
            if in_flight.key.owner.is_some() {
                Box::pin(in_flight.client.0.wait_for_upload(&in_flight.key)).await;
            }
            if let Some(state) = in_flight.client.0.take(&in_flight.key, retryable) {
                in_flight = match in_flight.exchange(state, interim).await {
                    Err((SendError::Closed, Some(in_flight)))
                        if retryable || in_flight.is_body_untouched() =>
                    {
                        in_flight
                    }
                    outcome => return outcome.map_err(|(reason, _)| reason),
                };
            }
            // Boxed, because most requests find a pooled connection.
            let stream = Box::pin(connect()).await?;
            in_flight
                .exchange(Box::new(ConnState::new(stream)), interim)
                .await
                .map_err(|(reason, _)| reason)
        }
    }

    /// Closes the idle connections of `key`.
    pub fn close(&self, key: &PoolKey) {
        self.0.close(key);
    }

    /// Closes connections that were idle for too long, and removes empty pool entries.
    pub fn prune(&self) {
        self.0.prune();
    }
}

/// Connects to the application on `address`.
///
/// # Errors
/// Returns `SendError::Connect` on failure or timeout.
pub async fn connect(address: SocketAddr) -> Result<TcpStream, SendError> {
    let failed = |source| SendError::Connect { address, source };
    let connecting = timeout(APP_CONNECT_TIMEOUT, crate::dial(None, address)).await;
    let stream = connecting.map_err(|_| failed(io::ErrorKind::TimedOut.into()))?;
    let stream = stream.map_err(failed)?;
    stream.set_nodelay(true).map_err(failed)?;
    Ok(stream)
}

/// Chooses the framing of a request body and sets the headers to match.
fn frame(method: &Method, fields: &mut Fields, body: &impl Body) -> BodyFraming {
    fields.remove(name::TRANSFER_ENCODING);
    if let Some(length) = normalize_length(fields) {
        return BodyFraming::Length(length);
    }
    if !body.is_end() {
        // Declare the encoding explicitly, or a GET would lose its body.
        fields.set(name::TRANSFER_ENCODING, b"chunked");
        return BodyFraming::Chunked;
    }
    // RFC 9110 §8.6: methods that define a meaning for a body declare when it is empty.
    if [Method::POST, Method::PUT, Method::PATCH].contains(method) {
        fields.set(name::CONTENT_LENGTH, b"0");
    }
    BodyFraming::None
}

fn put_head(out: &mut BytesMut, method: &Method, target: &str, fields: &Fields) {
    out.reserve(target.len() + fields.block().len() + 2 * fields.len() + 64);
    out.put_slice(method.as_str().as_bytes());
    out.put_u8(b' ');
    out.put_slice(&Target::encode_latin1(target));
    out.put_slice(b" HTTP/1.1\r\n");
    encode_response::put_fields(out, fields);
    out.put_slice(b"\r\n");
}

/// A request in flight.
struct InFlightRequest<B, IO> {
    client: Arc<Client<IO>>,
    key: PoolKey,
    /// Whether the connection is closed after the response.
    single_use: bool,
    is_retryable: bool,
    parse_options: ParseOptions,
    method: Method,
    target: String,
    fields: Fields,
    upload: Upload<B>,
}

/// The unsent part of a request body.
struct Upload<B> {
    body: B,
    writer: BodyWriter,
    /// The application stopped accepting the body. It may still respond.
    write_failed: bool,
    /// The number of parts read from the body.
    parts_read: u64,
}

impl<B, IO> InFlightRequest<B, IO>
where
    B: Body + Send + 'static,
    IO: Transport,
{
    /// Returns whether the request has a body of which nothing was consumed, in which case the
    /// application cannot have acted on it.
    fn is_body_untouched(&self) -> bool {
        self.upload.parts_read == 0 && !self.upload.writer.ended
    }

    /// Sends the request on `state` and waits for the response head. If the connection closes
    /// before any response bytes arrive, the request is returned for a retry.
    #[expect(clippy::result_large_err, reason = "hands the request back for a retry")]
    async fn exchange(
        mut self, mut state: Box<ConnState<IO>>, interim: &dyn Interim,
    ) -> Result<Sent<IO>, (SendError, Option<Self>)> {
        // Reset this for a retry after a closed connection.
        self.upload.write_failed = false;
        put_head(state.output.buffer(), &self.method, &self.target, &self.fields);
        let (mut scanned, mut got_interim) = (0, false);
        // The application may close a pooled connection meanwhile, so only a request that can be
        // retried waits for others.
        let may_wait = self.is_retryable && self.upload.writer.ended;
        let mut turn = if may_wait { SendTurn::Due } else { SendTurn::Over };
        let response_head = poll_fn(|cx| {
            ready!(state.poll_send_queued(&mut turn, cx));
            if let Poll::Ready(Err(error)) = self.upload.poll(&mut state, cx) {
                return Poll::Ready(Err(SendError::Request(error)));
            }
            loop {
                match take_response_head(
                    &mut state.input,
                    &mut scanned,
                    &self.method,
                    self.parse_options,
                ) {
                    Err(error) => return Poll::Ready(Err(SendError::Answer(error))),
                    Ok(Some(response)) if is_interim(response.status) => {
                        (scanned, got_interim) = (0, true);
                        interim.send(response.status, response.fields);
                        continue;
                    }
                    Ok(Some(response)) => return Poll::Ready(Ok(response)),
                    Ok(None) => {}
                }
                match ready!(state.poll_read(cx)) {
                    Ok(1..) => {}
                    Ok(0) | Err(_) => return Poll::Ready(Err(SendError::Closed)),
                }
            }
        });
        match response_head.await {
            Ok(response) if response.status == StatusCode::SWITCHING_PROTOCOLS => {
                let switched = Box::pin(self.finish_upgrade(state, response)).await;
                switched.map(Sent::Switched).map_err(|error| (error, None))
            }
            Ok(response) => Ok(Sent::Answered(self.into_response(state, response))),
            Err(SendError::Closed) if state.input.is_empty() && !got_interim => {
                Err((SendError::Closed, Some(self)))
            }
            Err(SendError::Closed) if !state.input.is_empty() => {
                Err((SendError::Answer("the connection closed in the middle of the headers"), None))
            }
            Err(error) => Err((error, None)),
        }
    }

    /// Validates a 101 response against the request and returns the raw connection.
    async fn finish_upgrade(
        mut self, mut state: Box<ConnState<IO>>, response: ParsedResponse,
    ) -> Result<Response<Raw<IO>>, SendError> {
        if !upgrade::is_accepted(&self.fields, &response.fields) {
            return Err(SendError::Answer(
                "101 without `Connection: upgrade` and a protocol that the request offered",
            ));
        }
        // The new protocol begins after the request's body.
        let sent = poll_fn(|cx| match self.upload.poll(&mut state, cx) {
            _ if self.upload.write_failed => Poll::Ready(Err(SendError::Closed)),
            sent => sent.map_err(SendError::Request),
        });
        sent.await?;
        Ok(Response { status: response.status, fields: response.fields, body: state.into_raw() })
    }

    fn into_response(
        self, mut state: Box<ConnState<IO>>, response: ParsedResponse,
    ) -> Response<RecvBody> {
        state.expect_body(response.framing, self.parse_options);
        let length = match response.framing {
            BodyFraming::Length(length) => Some(length),
            BodyFraming::None => Some(0),
            BodyFraming::Chunked | BodyFraming::Close => None,
        };
        let mut download = Download::new(state, self, &response);
        let body = match download.take_whole() {
            Some(whole) => {
                download.finish_now();
                RecvBody::whole(whole)
            }
            None => RecvBody::new(Arc::new(ResponseSource::new(download)), 0, length),
        };
        Response { status: response.status, fields: response.fields, body }
    }
}

/// Returns whether another response follows this one. A 101 is final, because what follows it is
/// not HTTP.
fn is_interim(status: StatusCode) -> bool {
    status.is_informational() && status != StatusCode::SWITCHING_PROTOCOLS
}

/// Takes a response head from the input, if it is complete.
fn take_response_head(
    input: &mut BytesMut, scanned: &mut usize, method: &Method, parse_options: ParseOptions,
) -> Result<Option<ParsedResponse>, &'static str> {
    if input.is_empty() {
        return Ok(None);
    }
    match head::end(input, *scanned).map_err(|reject| reject.why)? {
        Some(end) if end <= parse_options.max_bytes => {
            let parsed = parse_response::parse(&input[..end], method, parse_options.preserve_case);
            input.advance(end);
            parsed.map(Some)
        }
        None if input.len() < parse_options.max_bytes => {
            *scanned = input.len().saturating_sub(3);
            Ok(None)
        }
        Some(_) | None => Err(Reject::HEAD_TOO_LARGE.why),
    }
}

impl<B> Upload<B>
where
    B: Body,
{
    /// Sends as much of the body as possible. Ready once all of it is sent.
    fn poll<IO: Transport>(
        &mut self, state: &mut ConnState<IO>, cx: &mut Context<'_>,
    ) -> Poll<Result<(), String>> {
        loop {
            let mut body_pending = false;
            while !self.write_failed && !self.writer.ended && !state.output.is_full() {
                let Poll::Ready(part) = self.body.poll_part(cx) else {
                    body_pending = true;
                    break;
                };
                self.parts_read += 1;
                self.writer.put(&mut state.output, part)?;
            }
            if self.write_failed {
                return Poll::Pending;
            }
            match ready!(state.poll_flush(cx)) {
                // The application may have responded before it closed.
                Err(_) => self.write_failed = true,
                Ok(()) if self.writer.ended => return Poll::Ready(Ok(())),
                Ok(()) if body_pending => return Poll::Pending,
                Ok(()) => {}
            }
        }
    }
}
