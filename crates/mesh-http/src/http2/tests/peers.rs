//! Interoperability tests against hyper.

use std::convert::Infallible;
use std::pin::Pin;

use http::HeaderMap;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty, Full};
use hyper::body::Frame;
use hyper::client::conn::http2::SendRequest;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::duplex;
use tokio::time::timeout;

use super::*;

type PeerBody = BoxBody<Bytes, Infallible>;

impl hyper::body::Body for VariedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>, cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let fields = |fields: &Fields| -> HeaderMap {
            let pairs = fields.iter();
            pairs.map(|(n, v)| (n.try_into().unwrap(), v.try_into().unwrap())).collect()
        };
        self.poll_part(cx).map(|part| {
            part.map(|part| match part.unwrap() {
                Part::Data(data) => Ok(Frame::data(data)),
                Part::Trailers(trailers) => Ok(Frame::trailers(fields(&trailers))),
            })
        })
    }
}

/// A hyper client connected to this crate's server.
struct Caller {
    send: SendRequest<PeerBody>,
    server: JoinHandle<Served>,
    driver: JoinHandle<hyper::Result<()>>,
    closing: CancellationToken,
    app: Arc<App>,
}

async fn caller() -> Caller {
    let app = Arc::<App>::default();
    let (io, server) = duplex(256 << 10);
    let closing = CancellationToken::new();
    let server = serving(server, &app, CONFIG, &closing);
    let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(64 << 10).initial_connection_window_size(64 << 10);
    let (send, connection) = builder.handshake(TokioIo::new(io)).await.unwrap();
    let driver = tokio::spawn(connection);
    Caller { send, server, driver, closing, app }
}

fn post(path: &str, body: PeerBody) -> Request<PeerBody> {
    Request::post(format!("http://orders.mesh{path}")).body(body).unwrap()
}

fn no_body() -> PeerBody {
    BodyExt::boxed(Empty::new())
}

async fn collect<B>(response: Response<B>) -> (usize, Option<HeaderMap>)
where
    B: hyper::body::Body<Data = Bytes, Error: std::fmt::Debug>,
{
    let whole = timeout(Duration::from_secs(20), response.into_body().collect());
    let whole = whole.await.expect("in time").unwrap();
    let fields = whole.trailers().cloned();
    (whole.to_bytes().len(), fields)
}

#[tokio::test]
async fn hyper_gets_bodies_and_trailers_both_ways() {
    let mut caller = caller().await;
    let body = BodyExt::boxed(VariedBody::new(LARGE, Some(trailers())));
    let response = caller.send.send_request(post("/echo", body)).await.unwrap();
    let (len, fields) = collect(response).await;
    let fields = fields.unwrap();
    assert_eq!((len, fields.len()), (LARGE, 1));
    assert_eq!(fields["grpc-status"], "0");

    let response = caller.send.send_request(post("/large", no_body())).await.unwrap();
    assert_eq!(response.headers()["content-length"], LARGE.to_string());
    assert_eq!(collect(response).await, (LARGE, None));
    let body = BodyExt::boxed(Full::new(Bytes::from(vec![1; LARGE])));
    let response = caller.send.send_request(post("/count", body)).await.unwrap();
    let text = response.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(text, format!("POST /count {LARGE}"));
}

#[tokio::test]
async fn hyper_gets_a_hundred_concurrent_responses() {
    let caller = caller().await;
    let asks = (0..100).map(|n| {
        let mut send = caller.send.clone();
        async move {
            let body = BodyExt::boxed(VariedBody::new(n * 1_000, None));
            let response = send.send_request(post("/echo", body)).await.unwrap();
            assert_eq!(collect(response).await, (n * 1_000, None));
        }
    });
    timeout(Duration::from_secs(20), futures_util::future::join_all(asks)).await.unwrap();
    assert_eq!(caller.app.begun.load(Ordering::SeqCst), 100);
}

/// An unread body does not block other streams.
#[tokio::test]
async fn a_slow_reader_stalls_only_itself() {
    let mut caller = caller().await;
    let slow = caller.send.send_request(post("/large", no_body())).await.unwrap();
    // That response fills hyper's connection window, so test the direction towards the server.
    let body = BodyExt::boxed(VariedBody::new(LARGE, None));
    let never = caller.send.send_request(post("/never", body));
    let never = tokio::spawn(never);
    let body = BodyExt::boxed(VariedBody::new(LARGE, None));
    let counted = tokio::spawn(caller.send.send_request(post("/count", body)));
    eventually("calls begin", || caller.app.begun.load(Ordering::SeqCst) == 3).await;
    assert_eq!(collect(slow).await.0, LARGE);
    let response = timeout(Duration::from_secs(20), counted).await.unwrap().unwrap().unwrap();
    assert_eq!(response.status(), 200);
    never.abort();
    eventually("the call ends", || caller.app.running() == 0).await;
}

#[tokio::test]
async fn hyper_may_cancel_and_disconnect() {
    let mut caller = caller().await;
    let response = caller.send.send_request(post("/endless", no_body())).await.unwrap();
    drop(response);
    let never =
        timeout(Duration::from_millis(50), caller.send.send_request(post("/never", no_body())));
    assert!(never.await.is_err());
    eventually("calls end", || caller.app.running() == 0).await;
    let response = caller.send.send_request(post("/echo", no_body())).await.unwrap();
    assert_eq!(collect(response).await, (0, None));
    drop(caller.send);
    let served = timeout(Duration::from_secs(5), caller.server).await.unwrap().unwrap();
    assert_eq!(served, Served::Done);
    caller.driver.await.unwrap().unwrap();
}

#[tokio::test]
async fn hyper_is_drained() {
    let mut caller = caller().await;
    let (parts, body) = {
        let response = caller.send.send_request(post("/echo", {
            let parts = VariedBody::new(LARGE, Some(trailers()));
            BodyExt::boxed(parts)
        }));
        response.await.unwrap().into_parts()
    };
    caller.closing.cancel();
    assert_eq!(collect(Response::from_parts(parts, body)).await.0, LARGE);
    let served = timeout(Duration::from_secs(5), caller.server).await.unwrap().unwrap();
    assert_eq!(served, Served::Done);
    assert!(caller.send.send_request(post("/echo", no_body())).await.is_err());
}
