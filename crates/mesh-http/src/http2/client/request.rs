//! One HTTP/2 client request and its response.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Method;
use mesh_sys::sync::Unpoisoned;

use super::head_of;
use crate::body::{BodyError, RecvSource};
use crate::framing::normalize_length;
use crate::http1::SendError;
use crate::http2::body::{StreamUpload, UploadError};
use crate::http2::conn::{H2Conn, H2State};
use crate::http2::error::H2ErrorCode;
use crate::http2::stream::StreamGone;
use crate::message::{Body, Fields, Part, Request, Response, name};
use crate::{Interim, RecvBody, Uploading};

/// A request in flight.
pub(super) struct ClientRequest<B> {
    head: Bytes,
    bodiless: bool,
    /// The request ends with its headers.
    ended: bool,
    /// The request is safe to process twice.
    idempotent: bool,
    upload: StreamUpload<B>,
}

/// The result of one attempt on one stream.
pub(super) enum StreamAttempt<B> {
    Response(Response<RecvBody>),
    /// The request can be retried: the application did not process it or it is idempotent, and its
    /// body is untouched.
    Retryable(Box<ClientRequest<B>>),
    /// The application did not process the request, but part of its body is consumed.
    NotRetryable,
    Failed(SendError),
}

/// A guard that cancels its stream on drop.
struct StreamGuard {
    conn: Arc<H2Conn>,
    id: u32,
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.conn.with(|state| state.finish(self.id, H2ErrorCode::Cancel));
    }
}

impl<B> ClientRequest<B>
where
    B: Body + Send + 'static,
{
    pub(super) fn new(request: Request<B>, is_secure: bool) -> Self {
        let Request { method, target, mut fields, body, .. } = request;
        let length = frame(&method, &mut fields, &body);
        let ended = body.is_end();
        Self {
            head: head_of(&method, &target, &fields, is_secure),
            bodiless: method == Method::HEAD,
            ended,
            idempotent: ended && method.is_idempotent(),
            upload: StreamUpload::new(body, length, ended, true),
        }
    }

    /// Opens a stream by sending the headers.
    pub(super) fn open(&self, state: &mut H2State) -> u32 {
        state.open(&self.head, self.ended, self.bodiless)
    }

    /// Sends the body and waits for the response headers.
    pub(super) async fn await_response(
        mut self, (conn, id): (Arc<H2Conn>, u32), interim: &dyn Interim,
    ) -> StreamAttempt<B> {
        let stream = StreamGuard { conn, id };
        let response_head = poll_fn(|cx| {
            if let Poll::Ready(Err(UploadError::Body(reason))) =
                self.upload.poll(&stream.conn, id, cx)
            {
                return Poll::Ready(Err(UploadError::Body(reason)));
            }
            let mut heads = Vec::new();
            let head = stream.conn.lock().poll_head(id, &mut heads, cx);
            heads.into_iter().for_each(|head| interim.send(head.status, head.fields));
            head.map_err(UploadError::Gone)
        });
        match response_head.await {
            Ok((head, ended)) => StreamAttempt::Response(self.into_response(stream, *head, ended)),
            Err(UploadError::Body(reason)) => StreamAttempt::Failed(SendError::Request(reason)),
            Err(UploadError::Gone(StreamGone::Unprocessed)) if !self.upload.started => {
                StreamAttempt::Retryable(Box::new(self))
            }
            Err(UploadError::Gone(StreamGone::Unprocessed)) => StreamAttempt::NotRetryable,
            // A pooled connection may turn out to be closed.
            Err(UploadError::Gone(StreamGone::Closed)) if self.idempotent => {
                StreamAttempt::Retryable(Box::new(self))
            }
            Err(UploadError::Gone(StreamGone::Malformed(reason))) => {
                StreamAttempt::Failed(SendError::Answer(reason))
            }
            Err(UploadError::Gone(StreamGone::Reset(_) | StreamGone::Closed)) => {
                StreamAttempt::Failed(SendError::Closed)
            }
        }
    }

    fn into_response(
        self, stream: StreamGuard, head: Response<()>, ended: bool,
    ) -> Response<RecvBody> {
        head.map(|()| {
            if ended {
                // Any unsent part of the request is no longer needed.
                return RecvBody::empty();
            }
            let id = stream.id.into();
            let upload = Some(self.upload).filter(|upload| !upload.is_done());
            let (was_uploading, upload) = (upload.is_some(), Mutex::new(upload));
            RecvBody::new(
                Arc::new(StreamResponseSource { stream, was_uploading, upload }),
                id,
                None,
            )
        })
    }
}

/// Returns the length of a request's body, and sets the headers to match.
fn frame(method: &Method, fields: &mut Fields, body: &impl Body) -> Option<u64> {
    let length = normalize_length(fields);
    if length.is_some() {
        return length;
    }
    let expects_body = [Method::POST, Method::PUT, Method::PATCH].contains(method);
    // RFC 9110 §8.6: methods that define a meaning for a body declare when it is empty.
    if expects_body && body.is_end() {
        fields.set(name::CONTENT_LENGTH, b"0");
    }
    None
}

/// A response body, with whatever remains of the request to send. Dropping it ends the stream.
struct StreamResponseSource<B> {
    stream: StreamGuard,
    /// Whether the response arrived before the request was fully sent.
    was_uploading: bool,
    /// `None` once the request is sent, or another task is sending it.
    upload: Mutex<Option<StreamUpload<B>>>,
}

impl<B> StreamResponseSource<B> {
    fn upload(&self) -> MutexGuard<'_, Option<StreamUpload<B>>> {
        self.upload.lock().unpoisoned()
    }
}

impl<B> RecvSource for StreamResponseSource<B>
where
    B: Body + Send + 'static,
{
    fn poll_part(
        &self, _exchange_id: u64, cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Part, BodyError>>> {
        let StreamGuard { conn, id } = &self.stream;
        let mut slot = self.upload();
        if let Some(upload) = slot.as_mut()
            && poll_rest(upload, conn, *id, cx).is_ready()
        {
            *slot = None;
        }
        Poll::Ready(ready!(conn.with(|state| state.poll_body(*id, cx))))
    }

    fn uploading(self: Arc<Self>) -> Option<Uploading> {
        if !self.was_uploading {
            return None;
        }
        let mut upload = self.upload().take()?;
        // Do not capture the response itself: dropping it must end the stream, and with it this
        // future.
        let (conn, id) = (Arc::clone(&self.stream.conn), self.stream.id);
        Some(Box::pin(poll_fn(move |cx| poll_rest(&mut upload, &conn, id, cx))))
    }
}

/// Sends as much as possible of a request that already has a response. Ready once no more will be
/// sent.
fn poll_rest<B: Body>(
    upload: &mut StreamUpload<B>, conn: &H2Conn, id: u32, cx: &mut Context<'_>,
) -> Poll<()> {
    if let Err(UploadError::Body(reason)) = ready!(upload.poll(conn, id, cx)) {
        tracing::debug!(why = %reason, "request body was not sent completely");
        conn.with(|state| state.cancel(id));
    }
    Poll::Ready(())
}
