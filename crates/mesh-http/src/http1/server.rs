//! Serves one HTTP/1.1 client connection. Each request gets its response before the next one is
//! started.

use std::future::poll_fn;
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Buf;
use http::{Method, StatusCode};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::conn::{ConnState, SendTurn, SharedConn};
use super::encode_response;
use super::encode_response::{BodyFraming, RequestLine};
use super::head::{self, ParseOptions, ParsedRequest};
use super::linger::{self, Linger, shut};
use super::raw::Raw;
use super::writer::BodyWriter;
use crate::framing::Framing;
use crate::limits::{CACHED_FUTURES_MAX, HEAD_BYTES_MIN, RELEASE_MEMORY_AFTER};
use crate::message::{Body, Fields, Request, Response, name};
use crate::{RecvBody, Reject, Service, Transport};

/// Settings for serving a connection.
#[derive(Clone, Copy, Debug)]
pub struct Config<'a> {
    /// The idle timeout before a request.
    pub rest: Duration,
    /// The timeout for a request head, measured from its first byte.
    pub head: Duration,
    /// The allocation budget shared with other connections.
    pub places: &'a FutureCache,
}

/// Limits how many connections retain the allocation of their last request for the next one. The
/// others allocate per request, so that many mostly idle connections use little memory.
#[derive(Debug, Default)]
pub struct FutureCache(AtomicUsize);

impl FutureCache {
    /// Creates a cache with no retained allocations.
    pub const fn new() -> Self {
        Self(AtomicUsize::new(0))
    }

    /// Reserves a slot until the result is dropped. Returns `None` at the limit.
    pub fn try_reserve(&self) -> Option<FutureCacheSlot<'_>> {
        let slot = FutureCacheSlot(self);
        (self.0.fetch_add(1, Ordering::Relaxed) < CACHED_FUTURES_MAX).then_some(slot)
    }

    /// Returns the number of reserved slots.
    #[cfg(any(test, feature = "testing"))]
    pub fn kept(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// A permit to retain one request's allocation for reuse.
pub struct FutureCacheSlot<'a>(&'a FutureCache);

impl Drop for FutureCacheSlot<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// How a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Served {
    /// The connection closed between requests or after the last one.
    Done,
    /// The client disconnected before its response was complete.
    Gone,
    /// The client sent an invalid request and got an error response.
    Refused,
    /// A response could not be completed, so the connection was reset.
    Aborted,
}

/// The result of serving a connection.
#[derive(Debug)]
pub enum Outcome<IO, B> {
    /// The connection ended.
    Ended(Served),
    /// The client got a 101, or a 2xx to CONNECT, with this body. Its further bytes are not HTTP.
    Switched(Raw<IO>, B),
}

/// The next event on a connection.
enum NextEvent {
    Request(ParsedRequest),
    Refuse(Reject),
    Close,
}

/// Serves `io` until the client disconnects, `shutdown` is cancelled and the request in flight has
/// finished, or the service responds with 101 or accepts a CONNECT.
pub fn serve<IO: Transport, S: Service>(
    io: IO, service: &S, config: &Config<'_>, shutdown: &CancellationToken,
) -> impl Future<Output = Outcome<IO, S::Body>> {
    // Created outside the async block, because an `async fn` would store its arguments twice.
    let conn = SharedConn::new(io);
    async move {
        let serving = ServingGuard(&conn);
        let last = serve_requests(&conn, service, config, shutdown).await;
        drop(serving);
        match last {
            LastExchange::Ended(served) => Outcome::Ended(served),
            // An upgrade request has no body that could still be in use.
            LastExchange::Switched(body) => match conn.into_raw() {
                Some(raw) => Outcome::Switched(raw, body),
                None => Outcome::Ended(Served::Aborted),
            },
        }
    }
}

/// The outcome of a connection's last exchange.
enum LastExchange<B> {
    Ended(Served),
    Switched(B),
}

async fn serve_requests<IO: Transport, S: Service>(
    conn: &Arc<SharedConn<IO>>, service: &S, config: &Config<'_>, shutdown: &CancellationToken,
) -> LastExchange<S::Body> {
    loop {
        let head = match wait_for_head(conn, service, config, shutdown).await {
            NextEvent::Request(head) => head,
            // These futures are boxed so that they take no space while the connection is idle.
            last => {
                return LastExchange::Ended(Box::pin(close_connection(conn, service, last)).await);
            }
        };
        match Box::pin(serve_burst(conn, service, head, config, shutdown)).await {
            Ok(AfterExchange::Next) => conn.lock().release_buffers(),
            Ok(AfterExchange::End(last)) => {
                return LastExchange::Ended(Box::pin(close_connection(conn, service, last)).await);
            }
            Ok(AfterExchange::Switched(body)) => return LastExchange::Switched(body),
            Ok(AfterExchange::Close(linger)) => {
                // A drain waits for nothing but an upload.
                let is_draining = linger == Linger::Briefly && shutdown.is_cancelled();
                let linger = if is_draining { Linger::Buffered } else { linger };
                Box::pin(linger::close(conn, linger)).await;
                return LastExchange::Ended(Served::Done);
            }
            Err(served) => {
                if served == Served::Aborted {
                    conn.lock().io.abort();
                }
                return LastExchange::Ended(served);
            }
        }
    }
}

/// Serves back-to-back requests, starting with `head`. They share one allocation and one timer.
async fn serve_burst<IO: Transport, S: Service>(
    conn: &Arc<SharedConn<IO>>, service: &S, mut head: ParsedRequest, config: &Config<'_>,
    shutdown: &CancellationToken,
) -> Result<AfterExchange<S::Body>, Served> {
    let tick = RELEASE_MEMORY_AFTER.min(config.rest) / 2;
    let (mut timer, mut closed) = (pin!(sleep(tick)), pin!(shutdown.cancelled()));
    let mut cache_slot = None;
    loop {
        let after = exchange(conn, service, head, shutdown).await?;
        cache_slot = cache_slot.or_else(|| config.places.try_reserve());
        if cache_slot.is_none() || !matches!(after, AfterExchange::Next) {
            return Ok(after);
        }
        let mut is_fresh = true;
        let next_event = poll_fn(|cx| {
            if let Poll::Ready(next) = poll_whole(&mut conn.lock(), service, cx) {
                return Poll::Ready(next);
            }
            // The first tick may come right after this exchange, so only the second one indicates a
            // pause.
            while timer.as_mut().poll(cx).is_ready() {
                if !mem::take(&mut is_fresh) {
                    return Poll::Ready(None);
                }
                timer.as_mut().reset(Instant::now() + tick);
            }
            closed.as_mut().poll(cx).map(|()| None)
        });
        match next_event.await {
            Some(NextEvent::Request(next)) => head = next,
            Some(last) => return Ok(AfterExchange::End(last)),
            None => return Ok(AfterExchange::Next),
        }
    }
}

/// Returns the next event if the head arrives in one piece. `None` leaves it to `wait_for_head`.
fn poll_whole<IO: Transport>(
    state: &mut ConnState<IO>, service: &impl Service, cx: &mut Context<'_>,
) -> Poll<Option<NextEvent>> {
    if state.input.is_empty() && !matches!(ready!(state.poll_read(cx)), Ok(1..)) {
        return Poll::Ready(Some(NextEvent::Close));
    }
    Poll::Ready(if state.input.starts_with(b"\r") {
        None
    } else {
        take_head(state, service, &mut 0)
    })
}

/// Closes a connection on which no valid request follows.
async fn close_connection<IO: Transport, S: Service>(
    conn: &SharedConn<IO>, service: &S, last: NextEvent,
) -> Served {
    let NextEvent::Refuse(reject) = last else {
        shut(conn).await;
        return Served::Done;
    };
    let sent = respond(conn, &RequestLine::placeholder(), service.refuse(&reject), false).await;
    linger::close(conn, Linger::Briefly).await;
    if sent.is_ok() { Served::Refused } else { Served::Gone }
}

/// A guard that ends the current exchange when serving stops, so that a task that is still reading
/// the body cannot keep the connection open.
struct ServingGuard<'a, IO: Transport>(&'a SharedConn<IO>);

impl<IO: Transport> Drop for ServingGuard<'_, IO> {
    fn drop(&mut self) {
        self.0.lock().finish();
    }
}

/// What to do after an exchange.
enum AfterExchange<B> {
    /// Wait for the next request.
    Next,
    /// Close the connection.
    Close(Linger),
    /// The client sends nothing more, or sent an invalid request.
    End(NextEvent),
    /// Switch protocols. This is the response's body.
    Switched(B),
}

/// Serves one request.
async fn exchange<IO: Transport, S: Service>(
    conn: &Arc<SharedConn<IO>>, service: &S, head: ParsedRequest, shutdown: &CancellationToken,
) -> Result<AfterExchange<S::Body>, Served> {
    let request_line = RequestLine { method: head.method.clone(), version: head.version };
    let exchange_id = conn.lock().begin(&head, || ParseOptions {
        max_bytes: service.max_header_bytes(),
        preserve_case: head.fields.style().is_some(),
    });
    let body = match head.framing {
        Framing::None => RecvBody::empty(),
        Framing::Length(length) => {
            RecvBody::new(Arc::<SharedConn<IO>>::clone(conn), exchange_id, Some(length))
        }
        Framing::Chunked => RecvBody::new(Arc::<SharedConn<IO>>::clone(conn), exchange_id, None),
    };
    // RFC 9112 §9.6: nothing follows this request, not even the empty line that some clients send
    // after a body.
    let is_last = !head.keep_alive && body.is_end() && head.method != Method::CONNECT;
    let ParsedRequest { method, target, version, fields, keep_alive, .. } = head;
    let request = Request { method, target, version, fields, upgrade: None, body };
    let response = {
        // Pin it first, because `select!` would copy all of its state.
        let call = pin!(service.call_with(request, &**conn));
        tokio::select! {
            biased;
            response = call => response,
            () = poll_fn(|cx| poll_waiting(conn, cx)) => return Err(Served::Gone),
        }
    };
    crate::end_stage(service.batches_writes()).await;
    if request_line.switches_protocol(response.status) {
        return switch(conn, &request_line, response).await.map(AfterExchange::Switched);
    }
    let malformed = conn.lock().malformed();
    // A malformed body overrides the service's response.
    let response = malformed.map_or(response, |reason| service.refuse_called(&Reject::bad(reason)));
    let mut connection_values = response.fields.get_all(name::CONNECTION);
    let closes = connection_values.any(|value| value.eq_ignore_ascii_case(b"close"));
    drop(connection_values);
    // The rest of the body will stay unread if no reader holds it. A client that is still waiting
    // for `100 Continue` may or may not send it, unless it has to for an authentication handshake
    // that needs this connection.
    let (unread, is_in_doubt) = {
        let state = conn.lock();
        let is_unwanted = malformed.is_some() || Arc::strong_count(conn) == 1;
        let is_in_doubt = state.awaits_continue() && !continues_login(&response.fields);
        (!state.is_read() && is_unwanted, !state.is_read() && is_in_doubt)
    };
    // Bytes after a rejected CONNECT may be meant for the tunnel.
    let reuse =
        keep_alive && !closes && !unread && !is_in_doubt && request_line.method != Method::CONNECT;
    let reuse = reuse && !shutdown.is_cancelled();
    let keep_alive_sent = respond(conn, &request_line, response, reuse).await?;
    let (is_read, has_input) = {
        let mut state = conn.lock();
        ((unread || state.is_read()).then(|| state.finish()), !state.input.is_empty())
    };
    Ok(match (is_read, keep_alive_sent) {
        (None, _) => Box::pin(after_early_response(conn, keep_alive_sent, shutdown)).await,
        (Some(true), true) => AfterExchange::Next,
        (Some(true), false) if is_last && !has_input => AfterExchange::End(NextEvent::Close),
        (Some(true), false) => AfterExchange::Close(Linger::Briefly),
        (Some(false), _) if malformed.is_some() => AfterExchange::Close(Linger::Briefly),
        (Some(false), _) => AfterExchange::Close(Linger::Upload),
    })
}

/// Whether a response with `fields` is a step of an NTLM or Negotiate handshake (RFC 4559 §4).
fn continues_login(fields: &Fields) -> bool {
    let has_token = |challenge: &[u8], scheme: &[u8]| {
        challenge.get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme))
    };
    fields
        .get_all("www-authenticate")
        .any(|one| has_token(one, b"ntlm ") || has_token(one, b"negotiate "))
}

/// While waiting for the response, writes interim responses. Ready once the client has
/// disconnected.
fn poll_waiting<IO: Transport>(conn: &SharedConn<IO>, cx: &mut Context<'_>) -> Poll<()> {
    let mut state = conn.lock();
    if !state.output.is_empty() && matches!(state.poll_flush(cx), Poll::Ready(Err(_))) {
        return Poll::Ready(());
    }
    state.poll_gone(cx)
}

/// Ends an exchange whose response was complete while its request was still being forwarded.
async fn after_early_response<IO: Transport, B>(
    conn: &SharedConn<IO>, keep_alive: bool, shutdown: &CancellationToken,
) -> AfterExchange<B> {
    if !keep_alive {
        // The client may be waiting for the end of the response.
        shut(conn).await;
    }
    let is_draining = shutdown.run_until_cancelled(linger::finish_upload(conn)).await.is_none();
    match conn.lock().finish() {
        true if keep_alive => AfterExchange::Next,
        false if is_draining => AfterExchange::Close(Linger::Upload),
        true | false => AfterExchange::Close(Linger::Briefly),
    }
}

/// Writes the head of a response that switches protocols, and returns its body.
async fn switch<IO: Transport, B: Body>(
    conn: &SharedConn<IO>, request_line: &RequestLine, response: Response<B>,
) -> Result<B, Served> {
    let Response { status, mut fields, body } = response;
    encode_response::frame(request_line, status, &mut fields, &body);
    {
        let mut state = conn.lock();
        state.start_response();
        encode_response::head(state.output.buffer(), request_line, status, &fields, true);
    }
    let flushed = poll_fn(|cx| conn.lock().poll_flush(cx)).await;
    flushed.map(|()| body).map_err(|_| Served::Gone)
}

/// Waits for the head of the next request.
async fn wait_for_head<IO: Transport>(
    conn: &SharedConn<IO>, service: &impl Service, config: &Config<'_>,
    shutdown: &CancellationToken,
) -> NextEvent {
    let mut skipped_blank_line = false;
    while is_awaiting_request(conn, &mut skipped_blank_line) {
        let first = timeout(config.rest, poll_fn(|cx| conn.lock().poll_read(cx)));
        let first = tokio::select! {
            biased;
            first = first => first,
            () = shutdown.cancelled() => return NextEvent::Close,
        };
        match first {
            Ok(Ok(1..)) => {}
            Ok(Ok(0) | Err(_)) | Err(_) => return NextEvent::Close,
        }
    }
    let mut scanned = 0;
    let read_head = poll_fn(|cx| {
        let mut state = conn.lock();
        loop {
            if let Some(next) = take_head(&mut state, service, &mut scanned) {
                return Poll::Ready(next);
            }
            match ready!(state.poll_read(cx)) {
                Ok(1..) => {}
                Ok(0) | Err(_) => return Poll::Ready(NextEvent::Close),
            }
        }
    });
    let timed_out = Reject {
        status: StatusCode::REQUEST_TIMEOUT,
        why: "timed out reading the request headers",
    };
    timeout(config.head, read_head).await.unwrap_or(NextEvent::Refuse(timed_out))
}

/// Returns whether no byte of a request has arrived. One leading empty line is skipped, because
/// some clients send it after a body (RFC 9112 §2.2).
fn is_awaiting_request<IO: Transport>(
    conn: &SharedConn<IO>, skipped_blank_line: &mut bool,
) -> bool {
    let mut state = conn.lock();
    if !*skipped_blank_line && state.input.starts_with(b"\r\n") {
        state.input.advance(2);
        *skipped_blank_line = true;
    }
    state.input.is_empty()
}

/// Takes the head from the input, if it is complete.
fn take_head<IO>(
    state: &mut ConnState<IO>, service: &impl Service, scanned: &mut usize,
) -> Option<NextEvent> {
    let fits = |len: usize| len <= HEAD_BYTES_MIN || len <= service.max_header_bytes();
    match head::end(&state.input, *scanned) {
        Err(reject) => Some(NextEvent::Refuse(reject)),
        Ok(Some(end)) if fits(end) => {
            let head = head::parse(&state.input[..end], service.preserves_header_case());
            state.input.advance(end);
            Some(head.map_or_else(NextEvent::Refuse, NextEvent::Request))
        }
        // A client of another protocol would wait for a reply, and never complete a head.
        Ok(None) if !head::may_begin_request(&state.input) => {
            Some(NextEvent::Refuse(Reject::NOT_HTTP))
        }
        Ok(None) if fits(state.input.len() + 1) => {
            *scanned = state.input.len().saturating_sub(3);
            None
        }
        Ok(Some(_) | None) => Some(NextEvent::Refuse(Reject::HEAD_TOO_LARGE)),
    }
}

/// Writes a complete response. Returns whether the connection can be reused.
async fn respond<IO: Transport, B>(
    conn: &SharedConn<IO>, request_line: &RequestLine, response: Response<B>, keep_alive: bool,
) -> Result<bool, Served>
where
    B: Body,
{
    let Response { status, mut fields, mut body } = response;
    let framing = encode_response::frame(request_line, status, &mut fields, &body);
    let keep_alive = keep_alive && framing != BodyFraming::Close;
    {
        let mut state = conn.lock();
        state.start_response();
        if framing == BodyFraming::Close {
            // A clean close ends this body, so there must be none before its end, even in a crash.
            state.io.abort();
        }
        encode_response::head(state.output.buffer(), request_line, status, &fields, keep_alive);
    }
    let (mut writer, mut turn) = (BodyWriter::new(framing, false), SendTurn::Due);
    poll_fn(|cx| {
        loop {
            // Do not hold the lock here, because the body may be read from this same connection.
            let mut body_pending = false;
            while !writer.ended && !conn.lock().output.is_full() {
                let Poll::Ready(part) = body.poll_part(cx) else {
                    body_pending = true;
                    break;
                };
                if let Err(error) = writer.put(&mut conn.lock().output, part) {
                    tracing::debug!(why = %error, "response was not sent completely");
                    return Poll::Ready(Err(Served::Aborted));
                }
            }
            if writer.ended && !keep_alive {
                conn.lock().io.cork();
            } else if writer.ended {
                ready!(conn.lock().poll_send_queued(&mut turn, cx));
            }
            let flushed = ready!(conn.lock().poll_flush(cx));
            match flushed {
                Err(_) => return Poll::Ready(Err(Served::Gone)),
                Ok(()) if writer.ended => {
                    if framing == BodyFraming::Close {
                        conn.lock().io.cancel_abort();
                    }
                    return Poll::Ready(Ok(keep_alive));
                }
                // The body may stall for a long time, so watch for a disconnect.
                Ok(()) if body_pending => {
                    return conn.lock().poll_gone(cx).map(|()| Err(Served::Gone));
                }
                Ok(()) => {}
            }
        }
    })
    .await
}
