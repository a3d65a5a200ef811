//! Receives and sends bodies on HTTP/2 streams.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::StatusCode;

use super::conn::H2Conn;
use super::stream::StreamGone;
use crate::body::{BodyError, RecvSource};
use crate::message::{Body, Fields, Part};
use crate::{Interim, trailers};

/// The incoming body of a stream. Dropping it discards the rest.
pub(super) struct StreamBodyReceiver {
    conn: Arc<H2Conn>,
    stream: u32,
    /// Whether the whole body was delivered. The stream may no longer exist.
    ended: AtomicBool,
    /// Set if the client expects `100 Continue`. True if it must be sent before waiting for the
    /// body.
    owes_continue: Option<Arc<AtomicBool>>,
}

/// Sends the interim responses of a stream.
pub(super) struct InterimSender<'a> {
    pub(super) conn: &'a H2Conn,
    pub(super) stream: u32,
    /// Shared with the stream's `StreamBodyReceiver`.
    pub(super) owes_continue: Option<Arc<AtomicBool>>,
}

impl Interim for InterimSender<'_> {
    fn send(&self, status: StatusCode, fields: Fields) {
        self.conn.with(|state| state.send_interim(self.stream, status, &fields));
    }

    fn defer_continue(&self) {
        self.owes_continue.iter().for_each(|owed| owed.store(false, Ordering::Relaxed));
    }
}

impl StreamBodyReceiver {
    pub(super) fn new(
        conn: Arc<H2Conn>, stream: u32, owes_continue: Option<Arc<AtomicBool>>,
    ) -> Self {
        Self { conn, stream, ended: AtomicBool::new(false), owes_continue }
    }
}

impl RecvSource for StreamBodyReceiver {
    fn poll_part(
        &self, _exchange_id: u64, cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Part, BodyError>>> {
        if self.ended.load(Ordering::Relaxed) {
            return Poll::Ready(None);
        }
        let part = ready!(self.conn.with(|state| {
            let part = state.poll_body(self.stream, cx);
            let owed = self.owes_continue.as_ref();
            if owed.is_some_and(|owed| owed.swap(false, Ordering::Relaxed)) && part.is_pending() {
                state.send_interim(self.stream, StatusCode::CONTINUE, &Fields::new());
            }
            part
        }));
        if !matches!(&part, Some(Ok(Part::Data(_)))) {
            self.ended.store(true, Ordering::Relaxed);
        }
        Poll::Ready(part)
    }

    fn malformed(&self, _exchange_id: u64) -> Option<&'static str> {
        self.conn.lock().malformed(self.stream)
    }
}

impl Drop for StreamBodyReceiver {
    fn drop(&mut self) {
        if !self.ended.load(Ordering::Relaxed) {
            self.conn.with(|state| state.discard_body(self.stream));
        }
    }
}

/// A body that is sent on a stream.
pub(super) struct StreamUpload<B> {
    body: B,
    /// The remaining bytes, if a length was declared.
    remaining: Option<u64>,
    /// Data that is waiting for flow-control window.
    data: Bytes,
    state: UploadState,
    /// Whether the body has been polled.
    pub(super) started: bool,
    /// Whether this is a request body, for which fewer trailers are allowed.
    is_request: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UploadState {
    /// More of the body is to come.
    Open,
    /// The buffered data is the last of the body.
    Last,
    Done,
}

/// Why a body was not sent completely.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum UploadError {
    /// The stream is gone.
    Gone(StreamGone),
    /// The body was aborted, or does not match its declared length.
    Body(String),
}

impl<B> StreamUpload<B>
where
    B: Body,
{
    /// Creates an upload. `ended` specifies that the headers already ended the stream.
    pub(super) fn new(body: B, remaining: Option<u64>, ended: bool, is_request: bool) -> Self {
        let state = if ended { UploadState::Done } else { UploadState::Open };
        Self { body, remaining, data: Bytes::new(), state, started: false, is_request }
    }

    pub(super) fn is_done(&self) -> bool {
        self.state == UploadState::Done
    }

    /// Sends as much as possible. Ready once the whole body is sent.
    pub(super) fn poll(
        &mut self, conn: &H2Conn, stream: u32, cx: &mut Context<'_>,
    ) -> Poll<Result<(), UploadError>> {
        while self.state != UploadState::Done {
            let last = self.state == UploadState::Last;
            if last || !self.data.is_empty() {
                let sent = conn.with(|state| state.poll_send(stream, &mut self.data, last, cx));
                ready!(sent).map_err(UploadError::Gone)?;
                if last {
                    self.state = UploadState::Done;
                }
                continue;
            }
            self.started = true;
            // Do not hold the lock here, because the body may be read from this same connection.
            match self.body.poll_part(cx) {
                Poll::Ready(part) => {
                    let trailers = self.take(part.transpose()).map_err(UploadError::Body)?;
                    if let Some(fields) = trailers {
                        let put = conn.with(|state| state.trailers(stream, &fields));
                        put.map_err(UploadError::Gone)?;
                        self.state = UploadState::Done;
                    }
                }
                Poll::Pending => {
                    let alive = conn.lock().watch(stream, cx);
                    return match alive {
                        Ok(()) => Poll::Pending,
                        Err(gone) => Poll::Ready(Err(UploadError::Gone(gone))),
                    };
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Accepts a part of the body, or its end. Returns the trailers to send, if any.
    fn take(&mut self, part: Result<Option<Part>, B::Error>) -> Result<Option<Fields>, String> {
        const SHORT: &str = "body is shorter than its length";
        let Some(part) = part.map_err(|error| error.to_string())? else {
            self.state = UploadState::Last;
            return if self.remaining > Some(0) { Err(SHORT.to_owned()) } else { Ok(None) };
        };
        let data = match part {
            Part::Data(data) => data,
            Part::Trailers(trailers) => {
                if self.remaining > Some(0) {
                    return Err(SHORT.to_owned());
                }
                let trailers = match self.is_request {
                    true => trailers::of_request(trailers),
                    false => trailers::forwarded(trailers),
                };
                if trailers.is_none() {
                    self.state = UploadState::Last;
                }
                return Ok(trailers);
            }
        };
        if let Some(left) = &mut self.remaining {
            let rest = left.checked_sub(data.len() as u64);
            *left = rest.ok_or("body is longer than its length")?;
        }
        self.data = data;
        if self.body.is_end() {
            self.state = UploadState::Last;
            return if self.remaining > Some(0) { Err(SHORT.to_owned()) } else { Ok(None) };
        }
        Ok(None)
    }
}
