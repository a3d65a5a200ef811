//! Serves one HTTP/2 client connection, with all of its requests in a single task.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::Poll;

use http::{Method, StatusCode};
use tokio_util::sync::CancellationToken;

use super::body::{InterimSender, StreamBodyReceiver, StreamUpload, UploadError};
use super::conn::{H2Conn, IncomingRequest, LocalLimits, Role};
use super::driver::{DriverExit, H2Driver};
use super::error::H2ErrorCode;
use super::handlers::RequestFutures;
use super::timeouts::ConnTimeouts;
use crate::framing::parse_length;
use crate::http1::{Config, Served};
use crate::message::{Body, Fields, Response, name};
use crate::{RecvBody, Service, Transport};

/// Serves `io` until the client disconnects, or `closing` is cancelled and the requests in flight
/// have finished.
pub async fn serve<IO: Transport, S: Service>(
    io: IO, service: &S, config: &Config<'_>, closing: &CancellationToken,
) -> Served {
    let timing = ConnTimeouts { rest: config.rest, head: config.head };
    let accepts =
        LocalLimits { header_bytes: service.max_header_bytes(), streams: service.max_streams() };
    let mut pump = H2Driver::new(io, Role::Server, timing, accepts);
    let conn = Arc::clone(&pump.conn);
    let mut calls = None;
    let mut closed = pin!(closing.cancelled());
    let mut is_open = true;
    let ended = poll_fn(|cx| {
        if is_open && closed.as_mut().poll(cx).is_ready() {
            is_open = false;
            pump.drain();
        }
        pump.poll(cx, |cx| {
            loop {
                let next = conn.lock().accept();
                let Some((id, accepted)) = next else { break };
                let calls = calls.get_or_insert_with(|| RequestFutures::new(config.places));
                calls.push(exchange(&conn, service, id, accepted));
            }
            if calls.as_mut().is_some_and(|calls| calls.poll(cx).is_ready()) {
                calls = None;
            }
        })
    });
    match ended.await {
        DriverExit::Resting => Served::Done,
        DriverExit::Gone => Served::Gone,
        DriverExit::Refused => Served::Refused,
    }
}

/// Serves one request.
async fn exchange<S: Service>(conn: &Arc<H2Conn>, service: &S, id: u32, accepted: IncomingRequest) {
    let (method, answer) = match accepted {
        IncomingRequest::Refused(reject) => (Method::GET, Some(service.refuse(&reject))),
        IncomingRequest::Request { head, ended } => {
            let expects = head.fields.contains(name::EXPECT);
            let continues = expects.then(|| Arc::new(AtomicBool::new(true)));
            let body = if ended {
                RecvBody::empty()
            } else {
                let receiver = StreamBodyReceiver::new(Arc::clone(conn), id, continues.clone());
                RecvBody::new(Arc::new(receiver), id.into(), None)
            };
            let method = head.method.clone();
            let informer = InterimSender { conn, stream: id, continues };
            let call = pin!(service.call_with(head.map(|()| body), &informer));
            (method, unless_gone(conn, id, call).await)
        }
    };
    let code = match answer {
        Some(answer) => respond(conn, id, &method, answer).await,
        None => H2ErrorCode::No,
    };
    conn.with(|state| state.finish(id, code));
}

/// Returns the output of `call`, or `None` if its stream ends first.
async fn unless_gone<F: Future>(
    conn: &H2Conn, id: u32, mut call: std::pin::Pin<&mut F>,
) -> Option<F::Output> {
    poll_fn(|cx| {
        if let Poll::Ready(answer) = call.as_mut().poll(cx) {
            return Poll::Ready(Some(answer));
        }
        match conn.lock().watch(id, cx) {
            Ok(()) => Poll::Pending,
            Err(_) => Poll::Ready(None),
        }
    })
    .await
}

/// Sends a complete response. Returns the code to reset the stream with if it is still open.
async fn respond<B>(conn: &H2Conn, id: u32, method: &Method, answer: Response<B>) -> H2ErrorCode
where
    B: Body,
{
    let Response { status, mut fields, body } = answer;
    if status.is_informational() {
        tracing::debug!(%status, "service returned an interim status as its final response");
        return H2ErrorCode::Internal;
    }
    let ResponseFraming { length, bodiless } = ending(method, status, &mut fields, &body);
    // Trailers may follow an empty body.
    let ended = bodiless || (length == Some(0) && (body.is_end() || body.length() == Some(0)));
    let head = Response { status, fields, body: () };
    if conn.with(|state| state.respond(id, &head, ended)).is_err() {
        return H2ErrorCode::No;
    }
    let mut upload = StreamUpload::new(body, length, ended, false);
    match poll_fn(|cx| upload.poll(conn, id, cx)).await {
        Ok(()) | Err(UploadError::Gone(_)) => H2ErrorCode::No,
        Err(UploadError::Body(why)) => {
            tracing::debug!(%why, "response was not sent completely");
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
    let known = if body.is_end() { Some(0) } else { body.length() };
    // An empty body needs no length, because its headers end the stream.
    if let (None, Some(known @ 1..)) = (length, known) {
        fields.set_number(name::CONTENT_LENGTH, known);
    }
    ResponseFraming { length: length.or(known), bodiless: false }
}
