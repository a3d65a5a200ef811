//! Fixtures for fuzzing the HTTP servers: a service that records its requests, and a client that
//! replays fixed bytes.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use mesh_agent::fuzzing::{Admitted, Fuzzing};
use mesh_http::http1::{Config, FutureCache};
use mesh_http::message::{Body, Part, Request, Response};
use mesh_http::{RecvBody, Reject, Service, Transport};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Runtime;

/// Timeouts longer than any run, so that anything that waits for them trips libFuzzer's timeout.
pub const WAITS: Config<'_> =
    Config { rest: Duration::from_secs(60), head: Duration::from_secs(60), places: &PLACES };

static PLACES: FutureCache = FutureCache::new();

/// Runs a server future to completion.
pub fn run<T>(serving: impl Future<Output = T>) {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime")
    });
    drop(RUNTIME.block_on(serving));
}

/// A request as the service received it.
#[derive(Debug)]
pub struct RecordedRequest {
    pub head: Request<()>,
    pub body: Vec<u8>,
    pub whole: bool,
    pub admitted: Option<Admitted>,
}

/// A service that reads each request completely and records it.
#[derive(Default)]
pub struct App {
    seen: Mutex<Vec<RecordedRequest>>,
}

impl App {
    /// Returns the recorded requests.
    pub fn seen(self) -> Vec<RecordedRequest> {
        self.seen.into_inner().expect("no panic")
    }
}

impl Service for App {
    type Body = Text;

    async fn call(&self, request: Request<RecvBody>) -> Response<Text> {
        let admitted = Fuzzing::admit(&request);
        let mut came = None;
        let head = request.map(|body| came = Some(body));
        let mut seen = RecordedRequest { head, body: Vec::new(), whole: true, admitted };
        let mut body = came.expect("a body");
        while let Some(part) = poll_fn(|cx| body.poll_part(cx)).await {
            match part {
                Ok(Part::Data(data)) => seen.body.extend_from_slice(&data),
                Ok(Part::Trailers(_)) => {}
                Err(_) => seen.whole = false,
            }
        }
        self.seen.lock().expect("no panic").push(seen);
        Response::new(StatusCode::OK, Text(Some("ok")))
    }

    fn refuse(&self, reject: &Reject) -> Response<Text> {
        Response::new(reject.status, Text(Some(reject.why)))
    }
}

/// A response body with a single chunk.
pub struct Text(Option<&'static str>);

impl Body for Text {
    type Error = Infallible;

    fn poll_part(&mut self, _: &mut Context<'_>) -> Poll<Option<Result<Part, Infallible>>> {
        let text = self.0.take();
        Poll::Ready(text.map(|text| Ok(Part::Data(Bytes::from_static(text.as_bytes())))))
    }

    fn is_end(&self) -> bool {
        self.0.is_none()
    }

    fn length(&self) -> Option<u64> {
        Some(self.0.map_or(0, |text| text.len() as u64))
    }
}

/// A client connection that delivers fixed bytes, `step` at a time, and then closes.
pub struct Wire {
    bytes: Vec<u8>,
    at: usize,
    step: usize,
    sent: Arc<Mutex<Vec<u8>>>,
}

impl Wire {
    pub fn new(bytes: &[u8], step: usize) -> Self {
        Self { bytes: bytes.to_vec(), at: 0, step, sent: Arc::default() }
    }

    /// Returns the buffer of bytes that the server has written.
    pub fn sent(&self) -> Arc<Mutex<Vec<u8>>> {
        Arc::clone(&self.sent)
    }
}

impl Transport for Wire {}

impl AsyncRead for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>, _: &mut Context<'_>, buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let len = self.step.min(buf.remaining()).min(self.bytes.len() - self.at);
        buf.put_slice(&self.bytes[self.at..self.at + len]);
        self.at += len;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Wire {
    fn poll_write(
        self: Pin<&mut Self>, _: &mut Context<'_>, buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        self.sent.lock().expect("no panic").extend_from_slice(buf);
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
