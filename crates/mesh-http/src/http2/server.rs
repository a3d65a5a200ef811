//! Serves one HTTP/2 client connection, with all of its requests in a single task.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use http::{Method, StatusCode};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::body::{InterimSender, StreamBodyReceiver, StreamUpload, UploadError};
use super::conn::{H2Conn, IncomingRequest, LocalLimits, Role};
use super::driver::{DriverExit, H2Driver};
use super::error::H2ErrorCode;
use super::timeouts::ConnTimeouts;
use crate::RequestFutures;
use crate::framing::parse_length;
use crate::http1::{Config, Served};
use crate::limits::{DRAIN, LINGER};
use crate::message::{Body, Fields, Response, name};
use crate::{RecvBody, Service, Transport};

/// Serves `io` until the client disconnects, or `shutdown` is cancelled and the requests in flight
/// have finished.
pub async fn serve<IO: Transport, S: Service>(
    io: IO, service: &S, config: &Config<'_>, shutdown: &CancellationToken,
) -> Served {
    let timeouts = ConnTimeouts { idle: config.rest, head: config.head };
    let limits =
        LocalLimits { header_bytes: service.max_header_bytes(), streams: service.max_streams() };
    let mut driver = H2Driver::new(io, Role::Server, timeouts, limits);
    let conn = Arc::clone(&driver.conn);
    let mut requests = None;
    let (opened, has_request) = (Instant::now(), AtomicBool::new(false));
    let mut closed = pin!(async {
        shutdown.cancelled().await;
        // Some clients fail, and do not connect again, if GOAWAY precedes their first request.
        if !has_request.load(Ordering::Relaxed) {
            Box::pin(sleep_until(opened + DRAIN)).await;
        }
    });
    let mut is_open = true;
    let ended = poll_fn(|cx| {
        if is_open && closed.as_mut().poll(cx).is_ready() {
            is_open = false;
            driver.drain();
        }
        driver.poll(cx, |cx| {
            loop {
                let next = conn.lock().accept();
                let Some((id, request)) = next else { break };
                has_request.store(true, Ordering::Relaxed);
                let requests = requests.get_or_insert_with(|| RequestFutures::new(config.places));
                requests.push(exchange(&conn, service, id, request));
            }
            if requests.as_mut().is_some_and(|requests| requests.poll(cx).is_ready()) {
                requests = None;
            }
        })
    });
    match ended.await {
        DriverExit::Idle => Served::Done,
        DriverExit::Disconnected => Served::Gone,
        DriverExit::ProtocolError => Served::Refused,
    }
}

/// Serves one request.
async fn exchange<S: Service>(conn: &Arc<H2Conn>, service: &S, id: u32, request: IncomingRequest) {
    let has_body = matches!(request, IncomingRequest::Request { ended: false, .. });
    let (method, response) = match request {
        IncomingRequest::Refused(reject) => (Method::GET, Some(service.refuse(&reject))),
        IncomingRequest::Request { head, ended } => {
            let expects = head.fields.contains(name::EXPECT);
            let owes_continue = expects.then(|| Arc::new(AtomicBool::new(true)));
            let body = if ended {
                RecvBody::empty()
            } else {
                let receiver = StreamBodyReceiver::new(Arc::clone(conn), id, owes_continue.clone());
                RecvBody::new(Arc::new(receiver), id.into(), None)
            };
            let method = head.method.clone();
            let interim = InterimSender { conn, stream: id, owes_continue };
            let call = pin!(service.call_with(head.map(|()| body), &interim));
            (method, unless_gone(conn, id, call).await)
        }
    };
    let is_success = response.as_ref().is_some_and(|response| response.status.is_success());
    let code = match response {
        Some(response) => respond(conn, id, &method, response).await,
        None => H2ErrorCode::NoError,
    };
    // Some clients lose a response whose reset arrives together with it.
    if has_body && conn.lock().is_uploading_after_response(id, is_success) {
        let upload_end = poll_fn(|cx| conn.lock().poll_upload_end(id, cx));
        Box::pin(timeout(LINGER, upload_end)).await.unwrap_or_default();
    }
    conn.with(|state| state.finish(id, code));
}

/// Returns the output of `call`, or `None` if its stream ends first.
async fn unless_gone<F: Future>(
    conn: &H2Conn, id: u32, mut call: std::pin::Pin<&mut F>,
) -> Option<F::Output> {
    poll_fn(|cx| {
        if let Poll::Ready(response) = call.as_mut().poll(cx) {
            return Poll::Ready(Some(response));
        }
        match conn.lock().watch(id, cx) {
            Ok(()) => Poll::Pending,
            Err(_) => Poll::Ready(None),
        }
    })
    .await
}

/// Sends a complete response. Returns the code to reset the stream with if it is still open.
async fn respond<B>(conn: &H2Conn, id: u32, method: &Method, response: Response<B>) -> H2ErrorCode
where
    B: Body,
{
    let Response { status, mut fields, body } = response;
    if status.is_informational() {
        tracing::debug!(%status, "service returned an interim status as its final response");
        return H2ErrorCode::Internal;
    }
    let ResponseFraming { length, bodiless } = ending(method, status, &mut fields, &body);
    // Trailers may follow an empty body.
    let ended = bodiless || (length == Some(0) && (body.is_end() || body.length() == Some(0)));
    let head = Response { status, fields, body: () };
    if conn.with(|state| state.respond(id, &head, ended)).is_err() {
        return H2ErrorCode::NoError;
    }
    let mut upload = StreamUpload::new(body, length, ended, false);
    match poll_fn(|cx| upload.poll(conn, id, cx)).await {
        Ok(()) | Err(UploadError::Gone(_)) => H2ErrorCode::NoError,
        Err(UploadError::Body(reason)) => {
            tracing::debug!(why = %reason, "response was not sent completely");
            H2ErrorCode::Internal
        }
    }
}

/// The framing of a response body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ResponseFraming {
    length: Option<u64>,
    /// There is no body, regardless of the headers.
    bodiless: bool,
}

/// Chooses the body framing and sets the headers to match.
fn ending(
    method: &Method, status: StatusCode, fields: &mut Fields, body: &impl Body,
) -> ResponseFraming {
    let mut declared = fields.get_all(name::CONTENT_LENGTH);
    let length = match (declared.next(), declared.next()) {
        (Some(only), None) => parse_length(only),
        _ => None,
    };
    drop(declared);
    if length.is_none() || status == StatusCode::NO_CONTENT {
        fields.remove(name::CONTENT_LENGTH);
    }
    if *method == Method::HEAD
        || matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
    {
        return ResponseFraming { length: None, bodiless: true };
    }
    let known_length = if body.is_end() { Some(0) } else { body.length() };
    // An empty body needs no length, because its headers end the stream.
    if let (None, Some(known_length @ 1..)) = (length, known_length) {
        fields.set_number(name::CONTENT_LENGTH, known_length);
    }
    ResponseFraming { length: length.or(known_length), bodiless: false }
}
