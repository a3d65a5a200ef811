#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod apps;
mod draining;
mod floods;
mod measure;
mod peers;
mod raw;
mod rules;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::message::{Body, Fields, Part, Request, Response};
use crate::testing::{AppBody, FUTURE_CACHE, TestBody, collect};
use crate::{RecvBody, Reject, Service, Transport};

const LARGE: usize = 16 << 20;

/// An application that records the requests it receives.
#[derive(Debug, Default)]
struct App {
    seen: Mutex<Vec<String>>,
    /// The number of requests in flight, and below the total started.
    running: AtomicUsize,
    begun: AtomicUsize,
}

struct Running<'a>(&'a App);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::SeqCst);
    }
}

fn data(text: &'static str) -> Part {
    Part::Data(Bytes::from(text))
}

fn trailers() -> Fields {
    [("grpc-status", "0"), ("x-mesh-caller", "evil")].into_iter().collect()
}

impl Service for App {
    type Body = AppBody;

    async fn call(&self, request: Request<RecvBody>) -> Response<AppBody> {
        self.running.fetch_add(1, Ordering::SeqCst);
        self.begun.fetch_add(1, Ordering::SeqCst);
        let _running = Running(self);
        let Request { method, target, body, .. } = request;
        let (path, _) = target.parts();
        let line = format!("{method} {path}");
        let body = match path {
            "/echo" => body.into(),
            "/early" => TestBody::full("no").into(),
            "/never" => std::future::pending().await,
            "/endless" => TestBody::stream([data("begun")]).unended().into(),
            "/large" => TestBody::full(vec![b'x'; LARGE]).into(),
            "/trailers" => TestBody::stream([data("data"), Part::Trailers(trailers())]).into(),
            "/broken" => TestBody::stream([data("data")]).broken("body aborted").into(),
            "/short" | "/long" => TestBody::stream([data("abc")]).into(),
            "/empty" => TestBody::empty().into(),
            _ => match collect(body).await {
                Ok(whole) => {
                    let sums = whole.trailers.map(|fields| format!(" {fields:?}"));
                    let len = whole.data.len();
                    TestBody::full(format!("{line} {len}{}", sums.unwrap_or_default())).into()
                }
                Err(error) => {
                    self.seen.lock().unwrap().push(format!("{line} broken: {error}"));
                    TestBody::full("broken").into()
                }
            },
        };
        let mut response = Response::new(StatusCode::OK, body);
        match path {
            "/short" => response.fields.set("content-length", b"5"),
            "/long" => response.fields.set("content-length", b"2"),
            "/wide" => response.fields.set("x-wide", &[b'x'; 1_000]),
            "/204" => response.status = StatusCode::NO_CONTENT,
            _ => {}
        }
        self.seen.lock().unwrap().push(line);
        response
    }

    fn refuse(&self, reject: &Reject) -> Response<AppBody> {
        Response::new(reject.status, TestBody::full(reject.why).into())
    }
}

impl App {
    fn seen(&self) -> Vec<String> {
        self.seen.lock().unwrap().clone()
    }

    fn running(&self) -> usize {
        self.running.load(Ordering::SeqCst)
    }
}

const CONFIG: Config<'_> =
    Config { rest: Duration::from_secs(5), head: Duration::from_secs(5), places: &FUTURE_CACHE };

fn serving<IO: Transport>(
    io: IO, app: &Arc<App>, config: Config<'static>, closing: &CancellationToken,
) -> JoinHandle<Served> {
    let (service, stop) = (Arc::clone(app), closing.clone());
    tokio::spawn(async move { serve(io, &*service, &config, &stop).await })
}

#[test]
fn idle_connection_is_small() {
    let (io, _other) = tokio::io::duplex(64);
    let (app, closing) = (App::default(), CancellationToken::new());
    let size = size_of_val(&serve(io, &app, &CONFIG, &closing))
        + size_of::<conn::H2State>()
        + size_of::<tokio::time::Sleep>()
        + crate::limits::CLOSED_STREAMS_MAX * size_of::<u32>();
    // This excludes the client's HPACK table, which is limited to the advertised size.
    assert!(size <= 2 << 10, "an idle connection takes {size} bytes");
}

/// Waits up to five seconds for `condition`.
async fn eventually(what: &str, condition: impl Fn() -> bool) {
    for _ in 0..500 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out waiting until {what}");
}

/// A body of a given length in parts of varying size, followed by trailers.
struct VariedBody {
    left: usize,
    size: usize,
    trailers: Option<Fields>,
}

impl VariedBody {
    fn new(len: usize, trailers: Option<Fields>) -> Self {
        Self { left: len, size: 1, trailers }
    }
}

impl Body for VariedBody {
    type Error = &'static str;

    fn poll_part(&mut self, _: &mut Context<'_>) -> Poll<Option<Result<Part, &'static str>>> {
        if self.left == 0 {
            return Poll::Ready(self.trailers.take().map(|fields| Ok(Part::Trailers(fields))));
        }
        let len = self.size.min(self.left);
        self.left -= len;
        self.size = (self.size * 3) % 100_003;
        Poll::Ready(Some(Ok(Part::Data(Bytes::from(vec![b'x'; len])))))
    }

    fn is_end(&self) -> bool {
        false
    }

    fn length(&self) -> Option<u64> {
        None
    }
}
