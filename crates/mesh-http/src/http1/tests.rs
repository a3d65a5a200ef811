//! Byte-level tests of the server over an in-memory pipe.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod apps;
mod limits;
mod long_lived;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::message::{Fields, Part, Request, Response};
use crate::testing::{AppBody, FUTURE_CACHE, TestBody, collect};
use crate::{RecvBody, Reject, Service, Transport};

/// A service that responds according to the path and records the requests.
#[derive(Default)]
struct App {
    seen: Mutex<Vec<String>>,
}

fn ok(body: impl Into<AppBody>) -> Response<AppBody> {
    Response::new(StatusCode::OK, body.into())
}

/// Like `ok`, with one header.
fn ok_with(name: &'static str, value: &str, text: &'static str) -> Response<AppBody> {
    let mut answer = ok(TestBody::full(text));
    answer.fields.set(name, value.as_bytes());
    answer
}

impl App {
    async fn answer(&self, request: Request<RecvBody>) -> Response<AppBody> {
        let Request { method, target, body, .. } = request;
        let line = format!("{method} {}", target.path_and_query);
        let answer = match target.parts().0 {
            "/early" => ok(TestBody::full("no")),
            "/never" => std::future::pending().await,
            "/silent" => ok(TestBody::open()),
            // Another task reads the body, as happens with a link.
            "/elsewhere" => {
                tokio::spawn(collect(body));
                std::future::pending().await
            }
            "/echo" => ok(body),
            "/close" => ok_with("connection", "close", ""),
            "/short" => ok_with("content-length", "9", "abc"),
            "/long" => ok_with("content-length", "1", "abc"),
            "/chunks" => {
                let parts = ["ab", "", "c"].map(|part| Part::Data(Bytes::from(part)));
                let last = Part::Trailers([("x-sum", "7")].into_iter().collect());
                ok(TestBody::stream(parts.into_iter().chain([last])))
            }
            "/big" => ok(TestBody::full(vec![b'x'; 200_000])),
            _ => {
                let body = match collect(body).await {
                    Ok(body) => body.data,
                    Err(error) => format!("broken: {error}").into_bytes(),
                };
                let text = format!("{line} {}", String::from_utf8_lossy(&body));
                self.seen.lock().unwrap().push(text.clone());
                return ok(TestBody::full(text));
            }
        };
        self.seen.lock().unwrap().push(line);
        answer
    }
}

impl Service for Arc<App> {
    type Body = AppBody;

    async fn call(&self, request: Request<RecvBody>) -> Response<AppBody> {
        self.answer(request).await
    }

    fn refuse(&self, reject: &Reject) -> Response<AppBody> {
        Response::new(reject.status, TestBody::full(reject.why).into())
    }
}

fn serving<IO: Transport>(
    io: IO, app: &Arc<App>, head: Duration, closing: &CancellationToken,
) -> JoinHandle<Served> {
    let (service, config, stop) = (
        Arc::clone(app),
        Config { rest: Duration::from_secs(5), head, places: &FUTURE_CACHE },
        closing.clone(),
    );
    tokio::spawn(async move {
        match serve(io, &service, &config, &stop).await {
            Outcome::Ended(served) => served,
            Outcome::Switched(..) => panic!("nothing here answers 101"),
        }
    })
}

struct Client {
    io: DuplexStream,
    server: JoinHandle<Served>,
    closing: CancellationToken,
    app: Arc<App>,
}

impl Client {
    fn new() -> Self {
        Self::with(Duration::from_secs(5))
    }

    fn with(head: Duration) -> Self {
        let app = Arc::<App>::default();
        let (io, server) = duplex(1 << 20);
        let closing = CancellationToken::new();
        let server = serving(server, &app, head, &closing);
        Self { io, server, closing, app }
    }

    async fn send(&mut self, text: &str) {
        self.io.write_all(text.as_bytes()).await.unwrap();
    }

    /// Reads until the received text ends with `end`.
    async fn until(&mut self, end: &str) -> String {
        let mut seen = Vec::new();
        while !seen.ends_with(end.as_bytes()) {
            let byte = timeout(Duration::from_secs(5), self.io.read_u8()).await;
            seen.push(byte.expect("an answer in time").unwrap());
        }
        String::from_utf8(seen).unwrap()
    }

    /// Reads until the connection closes, and returns the text and how it ended.
    async fn rest(mut self) -> (String, Served) {
        let mut seen = Vec::new();
        let read = timeout(Duration::from_secs(5), self.io.read_to_end(&mut seen)).await;
        read.expect("an end in time").unwrap();
        drop(self.io);
        (String::from_utf8(seen).unwrap(), self.server.await.unwrap())
    }
}

#[tokio::test]
async fn requests_share_one_connection() {
    let mut client = Client::new();
    client.send("\r\nPOST /a HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhiGET /b HT").await;
    let first = client.until("POST /a hi").await;
    assert_eq!(first, "HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\nPOST /a hi");
    client
        .send("TP/1.1\r\nHost: x\r\n\r\nGET /c HTTP/1.1\r\nConnection: close\r\n\r\nGET /d")
        .await;
    let (rest, served) = client.rest().await;
    let want = "HTTP/1.1 200 OK\r\ncontent-length: 7\r\n\r\nGET /b \
                HTTP/1.1 200 OK\r\ncontent-length: 7\r\nconnection: close\r\n\r\nGET /c ";
    assert_eq!((rest.as_str(), served), (want, Served::Done));
}

#[tokio::test]
async fn chunked_bodies_and_trailers_work_both_ways() {
    let mut client = Client::new();
    client.send("POST /echo HTTP/1.1\r\nTransfer-Encoding: chunked\r\nTE: trailers\r\n\r\n").await;
    client.send("3\r\nabc\r\n").await;
    let head = client.until("3\r\nabc\r\n").await;
    assert_eq!(head, "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n");
    client.send("0\r\nX-Sum: 7\r\nX-Mesh-Caller: me\r\n\r\n").await;
    assert_eq!(client.until("\r\n\r\n").await, "0\r\nx-sum: 7\r\n\r\n");
    client.send("GET /chunks HTTP/1.1\r\n\r\n").await;
    // Trailers do not depend on `TE: trailers`.
    let answer = client.until("x-sum: 7\r\n\r\n").await;
    assert!(answer.contains("\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\nx-"), "{answer}");
}

#[tokio::test]
async fn http_1_0_client_gets_no_chunks() {
    let mut client = Client::new();
    client.send("GET /chunks HTTP/1.0\r\n\r\n").await;
    let (answer, served) = client.rest().await;
    assert_eq!(answer, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nabc");
    assert_eq!(served, Served::Done);
}

#[tokio::test]
async fn continue_is_sent_when_body_is_read() {
    let mut client = Client::new();
    let head = "POST /a HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 2\r\n\r\n";
    client.send(head).await;
    assert_eq!(client.until("\r\n\r\n").await, "HTTP/1.1 100 Continue\r\n\r\n");
    client.send("hi").await;
    assert!(client.until("POST /a hi").await.starts_with("HTTP/1.1 200 OK\r\n"));
    // If the service responds without reading the body, no 100 is sent and the connection must
    // close.
    client.send(&head.replace("/a", "/early")).await;
    let (answer, _) = client.rest().await;
    assert_eq!(answer, "HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\nno");
}

#[tokio::test]
async fn unread_body_is_never_parsed_as_request() {
    let mut client = Client::new();
    let smuggled = "GET /smuggled HTTP/1.1\r\n\r\n";
    client.send("POST /early HTTP/1.1\r\nContent-Length: 26\r\n\r\n").await;
    client.send(smuggled).await;
    let app = Arc::clone(&client.app);
    let (answer, _) = client.rest().await;
    assert_eq!(answer.matches("HTTP/1.1 200").count(), 1, "{answer}");
    assert_eq!(*app.seen.lock().unwrap(), ["POST /early"]);
}

#[tokio::test]
async fn rejected_head_closes_connection() {
    let large = format!("GET / HTTP/1.1\r\nA: {}\r\n\r\n", "x".repeat(70_000));
    let cases = [
        ("GET / HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n", 400),
        ("GET / HTTP/1.1\nHost: a\n\n", 400),
        ("\x16\x03\x01\x02\x00\x01\x00\r\n", 400),
        ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 505),
        (&large, 431),
    ];
    for (text, status) in cases {
        let mut client = Client::new();
        client.send(text).await;
        client.send("GET /after HTTP/1.1\r\n\r\n").await;
        let app = Arc::clone(&client.app);
        let (answer, served) = client.rest().await;
        let status = StatusCode::from_u16(status).unwrap();
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{text:.40}: {answer}");
        assert!(answer.contains("connection: close\r\n"), "{answer}");
        assert_eq!((served, app.seen.lock().unwrap().len()), (Served::Refused, 0), "{text:.40}");
    }
}

#[tokio::test]
async fn malformed_body_is_an_error_not_eof() {
    for (sent, reason) in [
        ("3\r\nabc\r\nzz\r\n", "a chunk's size is not a hexadecimal number"),
        ("3\r\nabcd\r\n0\r\n\r\n", "a chunk is longer than its size"),
    ] {
        let mut client = Client::new();
        client.send("POST /a HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n").await;
        client.send(sent).await;
        client.send("GET /smuggled HTTP/1.1\r\n\r\n").await;
        let app = Arc::clone(&client.app);
        let (answer, _) = client.rest().await;
        assert!(answer.starts_with("HTTP/1.1 400 ") && answer.ends_with(reason), "{answer}");
        assert!(answer.contains("connection: close\r\n"), "{answer}");
        let seen = format!("POST /a broken: body is malformed: {reason}");
        assert_eq!(*app.seen.lock().unwrap(), [seen]);
    }
}

#[tokio::test]
async fn response_with_wrong_length_aborts_connection() {
    for (path, sent) in [("/short", "abc"), ("/long", "")] {
        let mut client = Client::new();
        client.send(&format!("GET {path} HTTP/1.1\r\n\r\nGET /b HTTP/1.1\r\n\r\n")).await;
        let app = Arc::clone(&client.app);
        let (answer, served) = client.rest().await;
        assert!(answer.is_empty() || answer.ends_with(sent), "{path}: {answer}");
        assert_eq!((served, app.seen.lock().unwrap().len()), (Served::Aborted, 1), "{path}");
    }
}

#[tokio::test]
async fn request_is_cancelled_on_client_disconnect() {
    let mut client = Client::new();
    client.send("GET /never HTTP/1.1\r\n\r\nGET /b HTTP/1.1\r\n\r\n").await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    drop(client.io);
    let served = timeout(Duration::from_secs(5), client.server).await.unwrap().unwrap();
    assert_eq!((served, client.app.seen.lock().unwrap().len()), (Served::Gone, 0));
}

#[tokio::test]
async fn slow_head_times_out_but_idle_client_does_not() {
    let mut client = Client::with(Duration::from_millis(300));
    tokio::time::sleep(Duration::from_millis(400)).await;
    client.send("GET /a HTTP/1.1\r\n\r\n").await;
    client.until("GET /a ").await;
    for _ in 0..6 {
        client.io.write_all(b"G").await.unwrap_or_default();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let (answer, served) = client.rest().await;
    assert!(answer.starts_with("HTTP/1.1 408 "), "{answer}");
    assert_eq!(served, Served::Refused);
}

#[tokio::test]
async fn closing_drops_idle_connections_and_finishes_in_flight_requests() {
    let client = Client::new();
    client.closing.cancel();
    assert_eq!(client.rest().await, (String::new(), Served::Done));

    let mut client = Client::new();
    client.send("POST /a HTTP/1.1\r\nContent-Length: 2\r\n\r\nh").await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    client.closing.cancel();
    client.send("i").await;
    let (answer, _) = client.rest().await;
    assert!(answer.contains("connection: close\r\n") && answer.ends_with("hi"), "{answer}");

    let mut client = Client::new();
    client.send("GET /close HTTP/1.1\r\n\r\nGET /b HTTP/1.1\r\n\r\n").await;
    let (answer, _) = client.rest().await;
    assert_eq!(answer, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
}

#[tokio::test]
async fn large_responses_arrive_intact() {
    let mut client = Client::new();
    client.send("GET /big HTTP/1.1\r\n\r\nHEAD /big HTTP/1.1\r\nConnection: close\r\n\r\n").await;
    let (answer, _) = client.rest().await;
    let head = "HTTP/1.1 200 OK\r\ncontent-length: 200000\r\n\r\n";
    assert_eq!(
        answer.len(),
        head.len() + 200_000 + "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n".len()
    );
    assert!(answer.starts_with(head) && answer[head.len()..].starts_with(&"x".repeat(200_000)));
}
