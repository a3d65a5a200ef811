//! Tests of the client against hyper's server, this crate's server and misbehaving applications.

use std::convert::Infallible;
use std::net::SocketAddr;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::raw::{block, data_of, frame_of};
use super::*;
use crate::http1::SendError;
use crate::http2::conn::{ConnEnd, H2Conn, Role};
use crate::http2::error::H2ErrorCode;
use crate::http2::frame::PREFACE;
use crate::limits::{APP_CONNECTIONS_MAX, CLOSED_STREAMS_MAX};
use crate::message::Target;
use crate::testing;

fn client() -> Client {
    Client::new(|driver| {
        tokio::spawn(driver);
    })
}

/// Starts a hyper echo server. Also returns its connection counter.
async fn hyper_app(streams: u32) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let connections = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&connections);
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            count.fetch_add(1, Ordering::SeqCst);
            let service = service_fn(|request: hyper::Request<Incoming>| async move {
                if request.uri().path() == "/never" {
                    std::future::pending::<()>().await;
                }
                if request.uri().path() == "/slow" {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                assert_eq!(request.uri().authority().unwrap(), "orders.mesh");
                Ok::<_, Infallible>(hyper::Response::new(request.into_body()))
            });
            let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            builder
                .max_concurrent_streams(streams)
                .initial_stream_window_size(64 << 10)
                .initial_connection_window_size(64 << 10);
            tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
        }
    });
    (address, connections)
}

/// Starts this crate's server.
async fn own_app() -> (SocketAddr, Arc<App>, CancellationToken) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (app, closing) = (Arc::<App>::default(), CancellationToken::new());
    let (service, stop) = (Arc::clone(&app), closing.clone());
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let config = Config { rest: Duration::from_secs(60), ..CONFIG };
            serving(stream, &service, config, &stop);
        }
    });
    (address, app, closing)
}

/// Starts a server that completes the handshake on every connection and sends `answer` after the
/// first request.
async fn raw_app(answer: Vec<u8>, closes: bool) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::spawn(raw_connection(stream, answer.clone(), closes));
        }
    });
    address
}

async fn raw_connection(mut stream: TcpStream, answer: Vec<u8>, closes: bool) {
    let mut hello = [0; PREFACE.len() + 9 + 12 + 13];
    stream.read_exact(&mut hello).await.unwrap();
    stream.write_all(&frame_of(4, 0, 0, b"")).await.unwrap();
    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.unwrap();
        let mut payload = vec![0; usize::from(head[2])];
        stream.read_exact(&mut payload).await.unwrap();
        if head[3] == 1 {
            break;
        }
    }
    let _ = stream.write_all(&answer).await;
    if !closes {
        let mut sink = Vec::new();
        let _ = stream.read_to_end(&mut sink).await;
    }
}

fn post<B>(path: &str, body: B) -> Request<B> {
    let mut request = Request::new(http::Method::POST, Target::path(path), body);
    request.fields.set("host", b"orders.mesh");
    request
}

async fn collect(response: Response<RecvBody>) -> (usize, Option<Fields>) {
    let whole = timeout(Duration::from_secs(20), testing::collect(response.body));
    let whole = whole.await.expect("in time").unwrap();
    (whole.data.len(), whole.trailers)
}

async fn send<B>(
    client: &Client, app: SocketAddr, request: Request<B>,
) -> Result<Response<RecvBody>, SendError>
where
    B: Body + Send + 'static,
{
    timeout(Duration::from_secs(20), client.send(app, request)).await.expect("in time")
}

#[tokio::test]
async fn bodies_and_trailers_work_both_ways_on_one_connection() {
    let (hyper, connections) = hyper_app(100).await;
    let (own, _, _) = own_app().await;
    let client = client();
    for app in [hyper, own, hyper] {
        let response =
            send(&client, app, post("/echo", VariedBody::new(LARGE, Some(trailers())))).await;
        let (len, fields) = collect(response.unwrap()).await;
        assert_eq!((len, fields), (LARGE, Some([("grpc-status", "0")].into_iter().collect())));
        let response = send(&client, app, post("/echo", TestBody::empty())).await.unwrap();
        assert_eq!(collect(response).await, (0, None));
        let response = send(&client, app, post("/echo", TestBody::full("abc"))).await;
        assert_eq!(collect(response.unwrap()).await, (3, None));
    }
    assert_eq!(connections.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn connections_are_added_when_stream_limit_is_reached() {
    let (app, connections) = hyper_app(40).await;
    let client = client();
    // The first request learns the stream limit.
    collect(send(&client, app, post("/echo", TestBody::empty())).await.unwrap()).await;
    let asks = (0..100).map(|n| {
        let client = &client;
        async move {
            let response = send(client, app, post("/slow", VariedBody::new(n * 1_000, None))).await;
            assert_eq!(collect(response.unwrap()).await, (n * 1_000, None));
        }
    });
    futures_util::future::join_all(asks).await;
    assert_eq!(connections.load(Ordering::SeqCst), 3);

    let (app, connections) = hyper_app(1).await;
    let asks =
        (0..40).map(|_| {
            let client = &client;
            async move {
                collect(send(client, app, post("/echo", TestBody::empty())).await.unwrap()).await
            }
        });
    futures_util::future::join_all(asks).await;
    let count = connections.load(Ordering::SeqCst);
    assert!((1..=APP_CONNECTIONS_MAX).contains(&count), "{count}");
}

#[tokio::test]
async fn abandoned_streams_are_reset() {
    let (address, app, _) = own_app().await;
    let client = client();
    let response = send(&client, address, post("/endless", TestBody::empty())).await.unwrap();
    let never = timeout(
        Duration::from_millis(100),
        client.send(address, post("/never", TestBody::empty())),
    );
    assert!(never.await.is_err());
    eventually("the call ends", || app.running() == 0).await;
    drop(response);
    // An unread body does not block other streams.
    let slow = send(&client, address, post("/large", TestBody::empty())).await.unwrap();
    let response = send(&client, address, post("/large", TestBody::empty())).await.unwrap();
    assert_eq!(collect(response).await, (LARGE, None));
    assert_eq!(collect(slow).await, (LARGE, None));
    let request = post("/never", TestBody::stream([data("abc")]).broken("body aborted"));
    let reason = send(&client, address, request).await.unwrap_err();
    assert!(matches!(reason, SendError::Request(reason) if reason == "body aborted"));
    eventually("the call ends", || app.running() == 0).await;
}

/// A sender may read the response later, or never.
#[tokio::test]
async fn upload_continues_without_response_being_read() {
    let (address, _, _) = own_app().await;
    let client = client();
    // The second path responds completely and wants no more of the request.
    for (path, len) in [("/echo", 3), ("/early", 2)] {
        let (give, body) = tokio::sync::oneshot::channel();
        let response =
            send(&client, address, post(path, testing::DelayedBody::new(body))).await.unwrap();
        let uploading = tokio::spawn(response.body.uploading().expect("the request goes on"));
        tokio::time::sleep(Duration::from_millis(20)).await;
        give.send(Bytes::from("abc")).unwrap();
        timeout(Duration::from_secs(5), uploading).await.expect("it is sent").unwrap();
        assert_eq!(collect(response).await, (len, None), "{path}");
    }
    // Once the response is dropped, the rest of the request is not waited for.
    let response = send(&client, address, post("/endless", TestBody::open())).await.unwrap();
    let uploading = tokio::spawn(response.body.uploading().expect("the request goes on"));
    tokio::time::sleep(Duration::from_millis(20)).await;
    drop(response);
    timeout(Duration::from_secs(5), uploading).await.expect("it ends").unwrap();
    // A request that was already complete needs no upload task.
    let response = send(&client, address, post("/endless", TestBody::full("abc"))).await.unwrap();
    assert!(response.body.uploading().is_none());
}

#[tokio::test]
async fn draining_application_loses_no_request() {
    let (address, app, closing) = own_app().await;
    let client = client();
    let body = VariedBody::new(LARGE, None);
    let response = send(&client, address, post("/echo", body)).await.unwrap();
    closing.cancel();
    // These are in transit while the connection drains, or use another one that drains immediately.
    let asks = (0..20).map(|_| send(&client, address, post("/early", TestBody::empty())));
    for answer in futures_util::future::join_all(asks).await {
        match answer {
            Ok(answer) => assert_eq!(collect(answer).await.0, 2),
            Err(SendError::Connect { .. }) => {}
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!(collect(response).await, (LARGE, None));
    assert_eq!(app.running(), 0);
}

#[tokio::test]
async fn long_draining_connections_do_not_block_new_ones() {
    let client = client();
    let begun = frame_of(1, 4, 1, &block(&[(":status", "200")]));
    let drains = frame_of(7, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 0]);
    let app = raw_app([begun, drains].concat(), false).await;
    let mut answers = Vec::new();
    for n in 0..=APP_CONNECTIONS_MAX {
        let answer = send(&client, app, post("/a", TestBody::empty())).await;
        answers.push(answer.unwrap_or_else(|error| panic!("call {n}: {error}")));
    }
}

#[tokio::test(start_paused = true)]
async fn slow_handshake_is_shared_by_later_request() {
    let (app, closing) = (Arc::<App>::default(), CancellationToken::new());
    let connections = AtomicUsize::new(0);
    let connect = || {
        connections.fetch_add(1, Ordering::SeqCst);
        let (io, server) = duplex(1 << 10);
        let (app, closing) = (Arc::clone(&app), closing.clone());
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(3)).await;
            serving(server, &app, CONFIG, &closing).await
        });
        Box::pin(async move { Ok::<_, SendError>(io) }) as Connecting<'_, DuplexStream>
    };
    let address = "127.0.0.1:1".parse().unwrap();
    let client = client();
    let send = || client.send_by(address, post("/early", TestBody::empty()), &connect);
    assert!(timeout(Duration::from_secs(1), send()).await.is_err(), "the request times out");
    assert_eq!(send().await.unwrap().status, StatusCode::OK);
    assert_eq!(
        connections.load(Ordering::SeqCst),
        1,
        "the next request waits for the same connection"
    );
}

#[tokio::test(start_paused = true)]
async fn hung_application_is_not_redialled() {
    let (connections, held) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let connect = || {
        connections.fetch_add(1, Ordering::SeqCst);
        let (io, server) = duplex(1 << 10);
        held.lock().unwrap().push(server);
        Box::pin(async move { Ok::<_, SendError>(io) }) as Connecting<'_, DuplexStream>
    };
    let address = "127.0.0.1:1".parse().unwrap();
    let client = client();
    let send = || client.send_by(address, post("/a", TestBody::empty()), &connect);
    for _ in 0..3 {
        assert!(timeout(Duration::from_secs(1), send()).await.is_err(), "the request times out");
    }
    let reason = send().await.unwrap_err();
    assert!(
        matches!(reason, SendError::Connect { .. }),
        "the request that waits out the handshake gets the error: {reason:?}"
    );
    assert_eq!(connections.load(Ordering::SeqCst), 1);
}

/// Many callers may cancel at once while their responses are in transit.
#[test]
fn responses_to_cancelled_requests_do_not_close_connection() {
    let conn = H2Conn::new(Role::Client, Default::default());
    let mut state = conn.lock();
    state.receive(&frame_of(4, 0, 0, b""), None);
    for _ in 0..=CLOSED_STREAMS_MAX {
        let id = state.open(b"", true, false);
        state.finish(id, H2ErrorCode::Cancel);
    }
    let head = frame_of(1, 4, 1, &block(&[(":status", "200")]));
    state.receive(&[head, data_of(1, b"late", true)].concat(), None);
    assert_eq!(state.over(), None);
    state.receive(&data_of(2 * CLOSED_STREAMS_MAX as u32 + 3, b"x", true), None);
    assert_eq!(state.over(), Some(ConnEnd::ProtocolError), "that one was not opened");
}

#[tokio::test]
async fn unprocessed_requests_are_reported_as_connect_errors() {
    let client = client();
    let refused = raw_app(frame_of(3, 0, 1, &[0, 0, 0, 7]), false).await;
    let left = raw_app(frame_of(7, 0, 0, &[0; 8]), false).await;
    let silent = raw_app(Vec::new(), true).await;
    let deaf = {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let _held = listener.accept().await;
            std::future::pending::<()>().await;
        });
        address
    };
    let nobody = {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        listener.local_addr().unwrap()
    };
    for (what, app, unseen) in [
        ("refused", refused, true),
        ("left", left, true),
        ("gone", silent, false),
        ("no", nobody, true),
        ("deaf", deaf, true),
    ] {
        let request = post("/a", VariedBody::new(3, None));
        let reason = send(&client, app, request).await.unwrap_err();
        assert_eq!(matches!(reason, SendError::Connect { .. }), unseen, "{what}: {reason:?}");
        assert_eq!(matches!(reason, SendError::Closed), !unseen, "{what}: {reason:?}");
    }
}

#[tokio::test]
async fn smuggling_ambiguous_responses_are_errors() {
    let client = client();
    let ok = |more: &[(&str, &str)]| {
        frame_of(1, 4, 1, &block(&[&[(":status", "200")][..], more].concat()))
    };
    let cases = [
        ("no status", frame_of(1, 5, 1, &block(&[("x", "1")]))),
        ("a request", frame_of(1, 5, 1, &block(&[(":status", "200"), (":path", "/")]))),
        ("te", ok(&[("transfer-encoding", "chunked")])),
        ("connection", ok(&[("connection", "close")])),
        ("crlf", ok(&[("x", "a\r\nb: c")])),
        ("upper case", ok(&[("X", "a")])),
        ("cl twice", ok(&[("content-length", "1"), ("content-length", "1")])),
        ("data first", data_of(1, b"x", true)),
        ("101", frame_of(1, 4, 1, &block(&[(":status", "101")]))),
        ("an end with 100", frame_of(1, 5, 1, &block(&[(":status", "100")]))),
    ];
    for (what, sent) in cases {
        let app = raw_app(sent, false).await;
        let reason = send(&client, app, post("/a", VariedBody::new(3, None))).await.unwrap_err();
        assert!(matches!(reason, SendError::Answer(_)), "{what}: {reason:?}");
    }
    let bodies = [
        ("short", ok(&[("content-length", "5")]), data_of(1, b"abc", true)),
        ("long", ok(&[("content-length", "2")]), data_of(1, b"abc", true)),
        ("cut", ok(&[]), frame_of(3, 0, 1, &[0, 0, 0, 2])),
        ("trailers that are no end", ok(&[]), frame_of(1, 4, 1, &block(&[("x", "1")]))),
    ];
    for (what, head, next) in bodies {
        let app = raw_app([head, next].concat(), false).await;
        // The stream may be reset before its headers are taken.
        if let Ok(response) = send(&client, app, post("/a", TestBody::empty())).await {
            assert!(testing::collect(response.body).await.is_err(), "{what}");
        }
    }
    let informed = [
        frame_of(1, 4, 1, &block(&[(":status", "103")])).repeat(50),
        ok(&[("content-length", "3")]),
        data_of(1, b"abc", true),
    ];
    let app = raw_app(informed.concat(), false).await;
    assert_eq!(
        collect(send(&client, app, post("/a", TestBody::empty())).await.unwrap()).await,
        (3, None)
    );
}

/// A protocol violation closes the connection and fails the request.
#[tokio::test]
async fn h2_protocol_violation_by_application_closes_connection() {
    let client = client();
    for (what, sent) in [
        ("a pushed stream", frame_of(5, 4, 1, &[0, 0, 0, 2, 0x88])),
        ("an even stream", frame_of(1, 5, 2, &block(&[(":status", "200")]))),
        ("a stream that was not opened", frame_of(1, 5, 9, &block(&[(":status", "200")]))),
        ("pings", frame_of(6, 0, 0, &[0; 8]).repeat(10_000)),
        ("no HTTP/2", b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec()),
    ] {
        let app = raw_app(sent, false).await;
        let reason = send(&client, app, post("/a", VariedBody::new(3, None))).await.unwrap_err();
        assert!(matches!(reason, SendError::Answer(_)), "{what}: {reason:?}");
    }
}

#[tokio::test]
async fn connections_close_after_client_is_dropped() {
    let (address, _, _) = own_app().await;
    let ended = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&ended);
    let client = Client::new(move |driver| {
        let count = Arc::clone(&count);
        tokio::spawn(async move {
            driver.await;
            count.fetch_add(1, Ordering::SeqCst);
        });
    });
    let response =
        send(&client, address, post("/echo", VariedBody::new(LARGE, None))).await.unwrap();
    drop(client);
    assert_eq!(collect(response).await, (LARGE, None));
    eventually("the connection ends", || ended.load(Ordering::SeqCst) == 1).await;
    let _ = TcpStream::connect(address).await.unwrap();
}
