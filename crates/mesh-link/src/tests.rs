//! Tests both sides of a link over an in-memory transport.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

use std::future::Future;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{Method, StatusCode};
use mesh_http::message::{Fields, Part};
use mesh_http::testing::{TestBody, collect};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream, duplex};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, timeout};

use super::limits::CLOSE_TIMEOUT;
use super::{client as client_on, server as server_on, *};

fn client(io: DuplexStream, config: Config) -> (LinkClient, Driver<BufReader<DuplexStream>>) {
    client_on(BufReader::new(io), config)
}

fn server(io: DuplexStream, config: Config) -> (LinkServer, Driver<BufReader<DuplexStream>>) {
    server_on(BufReader::new(io), config)
}

type DriverHandle = JoinHandle<Result<(), LinkError>>;

fn request(path: &'static str) -> RequestHead {
    RequestHead {
        target: Target { instance: "i-1".into(), port: 0 },
        method: Method::POST,
        path: Some(path.to_owned()),
        authority: Some("web.mesh".to_owned()),
        upgrade: String::new(),
        fields: Fields::new(),
    }
}

fn ok() -> ResponseHead {
    ResponseHead::new(StatusCode::OK)
}

fn link(config: Config, pipe: usize) -> (LinkClient, LinkServer, DriverHandle, DriverHandle) {
    let (near, far) = duplex(pipe);
    let (caller, driver) = client(near, config);
    let one = tokio::spawn(driver);
    let (callee, driver) = server(far, config);
    (caller, callee, one, tokio::spawn(driver))
}

fn default_link() -> (LinkClient, LinkServer, DriverHandle, DriverHandle) {
    link(Config::default(), 64 << 10)
}

async fn within_timeout<F: Future>(future: F) -> F::Output {
    timeout(Duration::from_secs(20), future).await.expect("took more than 20 s")
}

/// Echoes every stream: its body and trailers, or its raw bytes.
async fn echo(server: LinkServer) {
    let mut tasks = JoinSet::new();
    while let Some(mut incoming) = server.accept().await {
        tasks.spawn(async move {
            if matches!(incoming.open, Open::Tcp(_)) {
                let (read, write) = &mut tokio::io::split(incoming.accept_tcp().unwrap());
                if tokio::io::copy(read, write).await.is_ok() {
                    write.shutdown().await.unwrap();
                }
                return;
            }
            let Ok(sink) = incoming.responder.respond(&ok(), false) else { return };
            drop(sink.send_body(incoming.body).await);
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
}

#[tokio::test]
async fn exchange_carries_interim_head_body_and_trailers() {
    let (client, server, ..) = default_link();
    let (sink, mut response) = client.open_http(&request("/a?b=c"), false).unwrap();
    let trailers: Fields = [("grpc-status", "0")].into_iter().collect();
    let parts = [Part::Data(Bytes::from_static(b"ask")), Part::Trailers(trailers.clone())];
    sink.send_body(TestBody::stream(parts)).await.unwrap();

    let mut incoming = within_timeout(server.accept()).await.unwrap();
    assert_eq!(incoming.open, Open::Http(request("/a?b=c")));
    let body = within_timeout(collect(incoming.body)).await.unwrap();
    assert_eq!(body.trailers, Some(trailers));
    assert_eq!(body.data, b"ask");

    let hints = ResponseHead::new(StatusCode::EARLY_HINTS);
    incoming.responder.inform(&hints).unwrap();
    let sink = incoming.responder.respond(&ok(), false).unwrap();
    sink.send_body(TestBody::full("answer")).await.unwrap();
    assert_eq!(within_timeout(response.head()).await, Ok(hints));
    let (head, body) = within_timeout(response).await.unwrap();
    assert_eq!(head, ok());
    assert_eq!(within_timeout(collect(body)).await.unwrap().data, b"answer");
    assert_eq!(client.in_flight(), 0);
}

#[tokio::test]
async fn concurrent_bodies_are_echoed_on_their_own_streams() {
    let (client, server, ..) = link(Config::default(), 1000);
    let server = tokio::spawn(echo(server));
    let mut tasks = JoinSet::new();
    for at in 0..40u8 {
        let client = client.clone();
        tasks.spawn(async move {
            let body = Bytes::from(vec![at; usize::from(at) * 9_001]);
            let (sink, response) = client.open_http(&request("/"), false).unwrap();
            let send = sink.send_body(TestBody::full(body.clone()));
            let answer = async { collect(response.await.unwrap().1).await.unwrap().data };
            let (sent, got) = tokio::join!(send, answer);
            sent.unwrap();
            assert!(got == body, "stream {at}");
        });
    }
    while let Some(done) = within_timeout(tasks.join_next()).await {
        done.unwrap();
    }
    drop(client);
    within_timeout(server).await.unwrap();
}

#[tokio::test]
async fn tcp_stream_reports_connection_and_half_closes() {
    let (client, server, ..) = default_link();
    let server = tokio::spawn(echo(server));
    let mut stream = client.open_tcp(TcpOpen::default()).unwrap();
    stream.write_all(b"early").await.unwrap();
    within_timeout(stream.connected()).await.unwrap();
    let sent: Vec<u8> = (0..3_000_000u32).map(|at| at as u8).collect();
    let (mut read, mut write) = tokio::io::split(stream);
    let write = async {
        write.write_all(&sent).await.unwrap();
        write.shutdown().await.unwrap();
    };
    let mut got = Vec::new();
    within_timeout(async { tokio::join!(write, read.read_to_end(&mut got)).1.unwrap() }).await;
    assert!(got[..5] == *b"early" && got[5..] == sent);
    drop((read, client));
    within_timeout(server).await.unwrap();
}

#[tokio::test]
async fn tcp_server_can_send_first() {
    let (client, server, ..) = default_link();
    let mut near = client.open_tcp(TcpOpen::default()).unwrap();
    let mut far = within_timeout(server.accept()).await.unwrap().accept_tcp().unwrap();
    far.write_all(b"220 ready").await.unwrap();
    let mut hello = [0; 9];
    within_timeout(near.read_exact(&mut hello)).await.unwrap();
    assert_eq!(&hello, b"220 ready");
    far.reset(Code::BROKEN);
    let error = within_timeout(near.read(&mut hello)).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn dropping_a_handle_resets_the_peer_stream() {
    let (client, server, ..) = default_link();
    let (sink, response) = client.open_http(&request("/"), true).unwrap();
    let mut incoming = within_timeout(server.accept()).await.unwrap();
    drop(response);
    let cancelled = LinkError::Reset(Code::CANCELLED);
    assert_eq!(within_timeout(incoming.responder.cancelled()).await, cancelled);
    drop(sink);

    let (_sink, response) = client.open_http(&request("/"), true).unwrap();
    drop(within_timeout(server.accept()).await.unwrap());
    assert_eq!(within_timeout(response).await.unwrap_err(), LinkError::Reset(Code::INTERNAL));

    let (_sink, response) = client.open_http(&request("/"), true).unwrap();
    let mut incoming = within_timeout(server.accept()).await.unwrap();
    let mut sink = incoming.responder.respond(&ok(), false).unwrap();
    sink.send(Bytes::from_static(b"x")).await.unwrap();
    let mut body = within_timeout(response).await.unwrap().1;
    assert!(within_timeout(body.chunk()).await.unwrap().is_ok());
    drop(sink);
    assert_eq!(within_timeout(body.chunk()).await, Some(Err(LinkError::Reset(Code::BROKEN))));
    assert_eq!((client.in_flight(), server.in_flight()), (0, 0));
}

#[tokio::test]
async fn blocked_sender_times_out_without_blocking_other_streams() {
    let (client, server, ..) = default_link();
    let (mut slow, _response) = client.open_http(&request("/slow"), false).unwrap();
    let unread = within_timeout(server.accept()).await.unwrap();
    let server = tokio::spawn(echo(server));
    let deadline = Instant::now() + Duration::from_millis(50);
    let sent = slow.send_by(vec![0; 1 << 20].into(), deadline).await;
    assert_eq!(sent, Err(LinkError::Deadline));
    let (sink, response) = client.open_http(&request("/fast"), false).unwrap();
    let body = Bytes::from(vec![7; 2 << 20]);
    let send = tokio::spawn(sink.send_body(TestBody::full(body.clone())));
    let got =
        within_timeout(collect(within_timeout(response).await.unwrap().1)).await.unwrap().data;
    assert!(got == body);
    send.await.unwrap().unwrap();
    drop((unread, slow, _response, client));
    within_timeout(server).await.unwrap();
}

#[tokio::test]
async fn graceful_close_finishes_streams_and_ends_both_drivers() {
    let (client, server, near, far) = default_link();
    let (sink, response) = client.open_http(&request("/"), false).unwrap();
    let mut incoming = within_timeout(server.accept()).await.unwrap();
    server.close_gracefully();
    while client.is_open() {
        tokio::task::yield_now().await;
    }
    let refused = client.open_http(&request("/"), true).unwrap_err();
    assert!(refused.unprocessed(), "{refused}");
    sink.send_body(TestBody::empty()).await.unwrap();
    drop(incoming.responder.respond(&ok(), true).unwrap());
    assert_eq!(within_timeout(response).await.unwrap().0, ok());
    assert!(within_timeout(server.accept()).await.is_none());
    within_timeout(near).await.unwrap().unwrap();
    within_timeout(far).await.unwrap().unwrap();
}

/// Data that arrives at a closed socket triggers a TCP reset, which can discard the last responses.
#[tokio::test(start_paused = true)]
async fn drained_link_is_read_until_peer_finishes() {
    for leaves in [true, false] {
        let (near, mut far) = duplex(1 << 20);
        let (_server, driver) = server(near, Config::default());
        let outcome = tokio::spawn(driver);
        let (mut wire, floor) = (BytesMut::new(), Settings::FLOOR);
        Frame::Settings(floor).encode(&mut wire, &floor).unwrap();
        Frame::GoAway { last: 0, code: Code::DONE }.encode(&mut wire, &floor).unwrap();
        far.write_all(&wire).await.unwrap();
        within_timeout(far.read_to_end(&mut Vec::new())).await.unwrap();
        wire.clear();
        Frame::Window { stream: 0, credit: 1 }.encode(&mut wire, &floor).unwrap();
        for _ in 0..3 {
            tokio::time::sleep(CLOSE_TIMEOUT * 4 / 5).await;
            far.write_all(&wire).await.expect("the link is still being read");
        }
        let far = (!leaves).then_some(far);
        assert_eq!(within_timeout(outcome).await.unwrap(), Ok(()), "leaves: {leaves}");
        drop(far);
    }
}

#[tokio::test]
async fn dropping_the_last_client_closes_the_link() {
    let (client, server, near, far) = default_link();
    drop(client);
    assert!(within_timeout(server.accept()).await.is_none());
    within_timeout(near).await.unwrap().unwrap();
    within_timeout(far).await.unwrap().unwrap();
}

#[tokio::test]
async fn dropping_the_server_refuses_pending_streams() {
    let (client, server, near, far) = default_link();
    let (_sink, response) = client.open_http(&request("/"), true).unwrap();
    while server.in_flight() == 0 {
        tokio::task::yield_now().await;
    }
    drop(server);
    assert!(within_timeout(response).await.unwrap_err().unprocessed());
    within_timeout(near).await.unwrap().unwrap();
    within_timeout(far).await.unwrap().unwrap();
}

#[tokio::test]
async fn aborted_driver_fails_all_handles() {
    let (client, server, near, far) = default_link();
    let (_sink, response) = client.open_http(&request("/"), true).unwrap();
    let _incoming = within_timeout(server.accept()).await.unwrap();
    far.abort();
    assert_eq!(within_timeout(response).await.unwrap_err(), LinkError::PeerGone);
    assert_eq!(within_timeout(near).await.unwrap(), Err(LinkError::PeerGone));
    assert_eq!(client.open_http(&request("/"), true).unwrap_err(), LinkError::Draining);
    assert!(within_timeout(server.accept()).await.is_none());
}

fn short_timeouts() -> Config {
    Config {
        keepalive: Some(Duration::from_millis(20)),
        pong_timeout: Duration::from_millis(50),
        hello_timeout: Duration::from_millis(50),
        write_timeout: Duration::from_millis(50),
        ..Config::default()
    }
}

/// Creates a client and returns the raw peer end of its transport.
fn client_with_raw_peer(config: Config, pipe: usize) -> (LinkClient, DriverHandle, DuplexStream) {
    let (near, far) = duplex(pipe);
    let (caller, driver) = client(near, config);
    (caller, tokio::spawn(driver), far)
}

#[tokio::test]
async fn unresponsive_peers_time_out() {
    let (_client, outcome, far) = client_with_raw_peer(short_timeouts(), 1 << 20);
    assert_eq!(within_timeout(outcome).await.unwrap(), Err(LinkError::TooSlow("hello")));
    drop(far);

    let (_client, outcome, mut far) = client_with_raw_peer(short_timeouts(), 1 << 20);
    far.write_all(&[0, 0, 1, 0, 0, 0, 0, 0]).await.unwrap();
    assert_eq!(within_timeout(outcome).await.unwrap(), Err(LinkError::TooSlow("pong")));

    let config = Config { keepalive: None, ..short_timeouts() };
    let (client, outcome, mut far) = client_with_raw_peer(config, 64);
    far.write_all(&[0, 0, 1, 0, 0, 0, 0, 0]).await.unwrap();
    let (mut sink, _response) = client.open_http(&request("/"), false).unwrap();
    sink.send(Bytes::from_static(&[0; 1000])).await.unwrap();
    assert_eq!(within_timeout(outcome).await.unwrap(), Err(LinkError::TooSlow("write")));
}

/// On a slow path, the PING is queued behind the data that was sent before it.
#[tokio::test(start_paused = true)]
async fn silent_peer_stays_alive_while_it_reads() {
    let (client, mut outcome, mut far) = client_with_raw_peer(Config::default(), 4 << 10);
    let (mut wire, floor) = (BytesMut::new(), Settings::FLOOR);
    let wide = Settings { stream_window: 1 << 20, connection_window: 1 << 20, ..floor };
    Frame::Settings(wide).encode(&mut wire, &floor).unwrap();
    far.write_all(&wire).await.unwrap();
    let (mut sink, _response) = client.open_http(&request("/"), false).unwrap();
    let sending = tokio::spawn(async move { sink.send(vec![0; 1 << 20].into()).await });
    let mut space = vec![0; 4 << 10];
    for second in 0..60 {
        let ended = timeout(Duration::from_secs(1), &mut outcome).await;
        assert!(ended.is_err(), "after {second} s: {ended:?}");
        far.read_exact(&mut space).await.unwrap();
    }
    // The link times out once the peer stops reading.
    let ended = timeout(Duration::from_secs(40), outcome).await.unwrap().unwrap();
    assert!(matches!(ended, Err(LinkError::TooSlow(_))), "{ended:?}");
    assert!(sending.await.unwrap().is_err());
}

#[tokio::test]
async fn idle_links_stay_open() {
    let (client, server, near, far) = link(short_timeouts(), 64 << 10);
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(client.is_open() && !near.is_finished() && !far.is_finished());
    drop((client, server));
}

#[tokio::test]
async fn protocol_violation_sends_goaway_and_closes() {
    let (client, outcome, mut far) = client_with_raw_peer(Config::default(), 1 << 20);
    let (_sink, response) = client.open_http(&request("/"), true).unwrap();
    let mut space = vec![0; 1 << 10];
    within_timeout(far.read(&mut space)).await.unwrap();
    far.write_all(&[0, 0, 0x42, 0, 0, 0, 0, 0]).await.unwrap();
    let unknown = LinkError::UnknownKind { found: 0x42 };
    assert_eq!(within_timeout(response).await.unwrap_err(), unknown);
    assert_eq!(within_timeout(outcome).await.unwrap(), Err(unknown));
    let mut sent = Vec::new();
    within_timeout(far.read_to_end(&mut sent)).await.unwrap();
    assert!(sent.ends_with(&[0, 8, 0x0a, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]), "{sent:?}");
}

#[tokio::test]
async fn frames_queued_together_share_one_write() {
    let (client, _outcome, mut far) = client_with_raw_peer(Config::default(), 1 << 20);
    let mut space = vec![0; 1 << 16];
    let hello = within_timeout(far.read(&mut space)).await.unwrap();
    assert_eq!(hello, HEADER + 42);
    let tasks: Vec<_> = (0..10)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move { client.open_http(&request("/"), true).unwrap() })
        })
        .collect();
    let read = within_timeout(far.read(&mut space)).await.unwrap();
    let (mut decoder, mut bytes, mut frames) = (Decoder::default(), &space[..read], 0);
    while decoder.next(&mut bytes, &Settings::FLOOR).unwrap().is_some() {
        frames += 1;
    }
    assert_eq!(frames, 10);
    drop(tasks);
}

#[tokio::test]
async fn idle_link_releases_buffers_after_burst() {
    let config = Config { keepalive: Some(Duration::from_millis(50)), ..Config::default() };
    let (near, far) = duplex(64 << 10);
    let ((caller, mut near), (callee, mut far)) = (client(near, config), server(far, config));
    let echoing = tokio::spawn(echo(callee));
    let mut burst = JoinSet::new();
    for at in 0..300u32 {
        let caller = caller.clone();
        burst.spawn(async move {
            let (sink, response) = loop {
                // Only a few streams may be open at once until the peer's SETTINGS arrive.
                match caller.open_http(&request("/"), false) {
                    Ok(open) => break open,
                    Err(_) => tokio::task::yield_now().await,
                }
            };
            let body = Bytes::from(vec![at as u8; 50_000]);
            let sending = sink.send_body(TestBody::full(body.clone()));
            let (sent, answer) = tokio::join!(sending, response);
            sent.unwrap();
            assert!(collect(answer.unwrap().1).await.unwrap().data == body);
        });
    }
    let (mut most, mut done) = (0, false);
    within_timeout(std::future::poll_fn(|cx| {
        for driver in [&mut near, &mut far] {
            let ended = std::pin::Pin::new(driver).poll(cx);
            assert!(ended.is_pending(), "the link should stay open: {ended:?}");
        }
        most = most.max(near.held() + far.held());
        while let std::task::Poll::Ready(next) = burst.poll_join_next(cx) {
            match next {
                Some(ended) => ended.unwrap(),
                None => {
                    done = true;
                    break;
                }
            }
        }
        // Keepalive PINGs use buffers briefly, so wait for a moment when none are held.
        let rests = done && near.held() + far.held() == 0;
        if rests { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    }))
    .await;
    assert!(most > 64 << 10, "peak buffer size was {most}");
    drop((near, far));
    within_timeout(echoing).await.unwrap();
}

#[tokio::test]
async fn reading_pauses_when_client_stops_reading_responses() {
    let (near, far) = duplex(64 << 10);
    let (callee, mut driver) = server(far, Config::default());
    let answering = tokio::spawn(async move {
        let mut answer = ok();
        answer.fields.append(b"x", &[b'v'; 10_000]).unwrap();
        while let Some(mut incoming) = callee.accept().await {
            let _answered = incoming.responder.respond(&answer, true);
        }
    });
    let (mut reader, mut writer) = tokio::io::split(near);
    let asking = tokio::spawn(async move {
        let mut wire = BytesMut::new();
        Frame::Settings(Settings::FLOOR).encode(&mut wire, &Settings::FLOOR).unwrap();
        for stream in 1..=20_000 {
            let open = Open::Http(request("/"));
            Frame::Open { stream, end: true, open }.encode(&mut wire, &Settings::FLOOR).unwrap();
            let sending = timeout(Duration::from_millis(300), writer.write_all_buf(&mut wire));
            if sending.await.is_err() {
                return (stream, writer);
            }
        }
        panic!("the server read every request");
    });
    let most = std::cell::Cell::new(0);
    let mut driving = std::pin::pin!(std::future::poll_fn(|cx| {
        let polled = std::pin::Pin::new(&mut driver).poll(cx);
        most.set(most.get().max(driver.held()));
        polled
    }));
    let (stopped, mut writer) = tokio::select! {
        ended = &mut driving => panic!("the link ended: {ended:?}"),
        asked = asking => asked.unwrap(),
    };
    assert!(stopped < 5_000, "read {stopped} requests");
    // Reading resumes once the client reads its responses.
    let taking = async {
        let mut space = vec![0; 64 << 10];
        for _ in 0..100 {
            assert!(reader.read(&mut space).await.unwrap() > 0, "responses should arrive");
        }
        writer.write_all(&[0; 1]).await.unwrap();
    };
    tokio::select! {
        ended = &mut driving => panic!("the link ended: {ended:?}"),
        () = within_timeout(taking) => {}
    }
    // All requests read in one turn get a response, so the stream limit bounds the buffered output.
    assert!(most.get() < 48 << 20, "{} bytes were held", most.get());
    answering.abort();
}
