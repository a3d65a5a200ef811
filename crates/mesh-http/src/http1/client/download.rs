//! Reads a response body while sending whatever remains of the request.

use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use mesh_sys::sync::Unpoisoned;
use tokio::sync::watch;
use tokio::time::timeout;

use super::InFlightRequest;
use crate::body::{BodyError, RecvSource};
use crate::http1::conn::ConnState;
use crate::http1::parse_response::{ParsedResponse, keep_alive_timeout};
use crate::limits::LATE_UPLOAD_PAUSE;
use crate::message::{Body, Part};
use crate::{Transport, Uploading};

/// The source of a response body.
pub(super) struct ResponseSource<B, IO> {
    /// Whether the response arrived before the request was fully sent.
    was_uploading: bool,
    /// `None` once the exchange has ended.
    download: Mutex<Option<Download<B, IO>>>,
}

/// A connection whose response is not fully read yet.
pub(super) struct Download<B, IO> {
    state: Box<ConnState<IO>>,
    request: InFlightRequest<B, IO>,
    keep_alive: bool,
    /// What the application announced in `Keep-Alive`.
    keep_alive_timeout: Option<Duration>,
    /// Whether the application wants the rest of the request even after the end of its response. One
    /// that rejects it and closes does not (RFC 9112 §9.5).
    wants_rest: bool,
    /// The task that sends the rest of the request. Without one, the rest is sent as the response
    /// is read.
    uploader: Option<Uploader>,
    /// Holds back the next request of the client connection that owns this one.
    _reserved: Option<watch::Sender<()>>,
}

/// Wakes the upload task on drop, when there is nothing more to send.
struct Uploader(Waker);

impl Drop for Uploader {
    fn drop(&mut self) {
        self.0.wake_by_ref();
    }
}

impl<B, IO> Download<B, IO>
where
    B: Body,
    IO: Transport,
{
    pub(super) fn new(
        state: Box<ConnState<IO>>, request: InFlightRequest<B, IO>, response: &ParsedResponse,
    ) -> Self {
        let is_early =
            request.key.owner.is_some() && !request.upload.writer.ended && response.keep_alive;
        Self {
            _reserved: is_early.then(|| request.client.0.reserve(&request.key)),
            state,
            keep_alive: response.keep_alive && !request.single_use,
            keep_alive_timeout: keep_alive_timeout(&response.fields),
            wants_rest: response.keep_alive || response.status.is_success(),
            request,
            uploader: None,
        }
    }

    /// Returns the whole body if it arrived with the head and no more of the request needs sending.
    pub(super) fn take_whole(&mut self) -> Option<Bytes> {
        if self.is_uploading() && self.wants_rest {
            return None;
        }
        if self.state.is_read() { Some(Bytes::new()) } else { self.state.take_whole() }
    }

    /// Returns the connection to the pool, if the request was fully sent and the connection is
    /// reusable.
    pub(super) fn finish_now(self) {
        if self.keep_alive && self.request.upload.writer.ended && !self.request.upload.write_failed
        {
            self.request.client.0.put(self.request.key, self.state, self.keep_alive_timeout);
        }
    }

    /// Whether some of the request can still be sent.
    fn is_uploading(&self) -> bool {
        let is_sent = self.request.upload.writer.ended && self.state.output.is_empty();
        !is_sent && !self.request.upload.write_failed
    }

    /// Whether the connection has nothing more to do.
    fn is_done(&self) -> bool {
        self.state.is_read() && !(self.uploader.is_some() && self.wants_rest && self.is_uploading())
    }

    /// Sends as much of the request as possible. Ready once no more will be sent.
    fn poll_upload(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Self { state, request, .. } = self;
        let sent = request.upload.poll(state, cx);
        if let Poll::Ready(Err(reason)) = &sent {
            tracing::debug!(why = %reason, "request body was not sent completely");
            request.upload.write_failed = true;
        }
        if request.upload.write_failed { Poll::Ready(()) } else { sent.map(drop) }
    }
}

impl<B, IO> ResponseSource<B, IO>
where
    B: Body,
    IO: Transport,
{
    pub(super) fn new(download: Download<B, IO>) -> Self {
        Self { was_uploading: download.is_uploading(), download: Mutex::new(Some(download)) }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Download<B, IO>>> {
        self.download.lock().unpoisoned()
    }

    /// Sends as much of the request as possible, on behalf of the dedicated upload task.
    fn poll_upload_task(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut slot = self.lock();
        let Some(download) = slot.as_mut() else { return Poll::Ready(()) };
        if let Some(Uploader(waker)) = &mut download.uploader {
            waker.clone_from(cx.waker());
        }
        ready!(download.poll_upload(cx));
        finish_if_done(&mut slot);
        Poll::Ready(())
    }
}

fn finish_if_done<B: Body, IO: Transport>(slot: &mut Option<Download<B, IO>>) {
    if let Some(download) = slot.take_if(|download| download.is_done()) {
        download.finish_now();
    }
}

impl<B, IO> RecvSource for ResponseSource<B, IO>
where
    B: Body + Send + 'static,
    IO: Transport,
{
    fn poll_part(
        &self, _exchange_id: u64, cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Part, BodyError>>> {
        let mut slot = self.lock();
        let Some(download) = slot.as_mut() else { return Poll::Ready(None) };
        if download.uploader.is_none() {
            let _sent = download.poll_upload(cx);
        }
        let part = ready!(download.state.poll_body(cx));
        match &part {
            Some(Err(_)) => *slot = None,
            Some(Ok(_)) | None => finish_if_done(&mut slot),
        }
        Poll::Ready(part)
    }

    fn abandon(&self, _exchange_id: u64) {
        let mut slot = self.lock();
        slot.take_if(|download| !download.state.is_read());
        finish_if_done(&mut slot);
    }

    fn uploading(self: Arc<Self>) -> Option<Uploading> {
        if !self.was_uploading {
            return None;
        }
        self.lock().as_mut()?.uploader = Some(Uploader(Waker::noop().clone()));
        Some(Box::pin(async move {
            // While the response lasts, the timeouts of the exchange apply.
            let mut previous_parts = None;
            while timeout(LATE_UPLOAD_PAUSE, poll_fn(|cx| self.poll_upload_task(cx))).await.is_err()
            {
                let mut slot = self.lock();
                let now = slot.as_ref().filter(|download| download.state.is_read());
                let now = now.map(|download| download.request.upload.parts_read);
                if now.is_some() && std::mem::replace(&mut previous_parts, now) == now {
                    *slot = None;
                }
            }
        }))
    }
}
