//! Tests of floods and stalls: the connection must close within a second, and memory use must stay
//! small.

use super::raw::{Client, ReceivedFrame, block, data_of, frame_of, head_of, request};
use super::*;
use crate::http2::error::H2ErrorCode;
use crate::http2::frame::PREFACE;
use crate::limits::{
    CONTROL_FRAMES_BURST, CONTROL_FRAMES_PER_SECOND, CONTROL_PENDING_MAX, HEAD_BYTES_MAX,
    RESETS_MAX, STREAMS_MAX,
};
use crate::testing::FUTURE_CACHE;

/// Sends a flood of frames and asserts that the server closes the connection.
///
/// Callers must pause the clock. The flood limits refill over time, so a slow machine could
/// otherwise process the frames below the permitted rate.
async fn assert_flood_is_stopped(what: &str, begin: &[u8], again: impl Fn(u32) -> Vec<u8>) {
    let mut client = Client::new().await;
    client.send(begin).await;
    let app = Arc::clone(&client.app);
    let mut flood = Vec::new();
    for round in 0..10_000 {
        flood.extend(again(round));
    }
    client.send(&flood).await;
    let (seen, served) = client.rest().await;
    let last = seen.last();
    assert!(
        matches!(last, Some(ReceivedFrame::GoAway(_, H2ErrorCode::EnhanceYourCalm))),
        "{what}: {last:?}"
    );
    assert_eq!((served, app.running()), (Served::Refused, 0), "{what}");
    let answers = seen.iter().filter(|seen| !matches!(seen, ReceivedFrame::GoAway(..))).count();
    // The burst allowance plus one second of refill.
    let most = usize::try_from(CONTROL_FRAMES_BURST + CONTROL_FRAMES_PER_SECOND).unwrap();
    assert!(answers <= most, "{what}: {answers} answers");
    let calls = app.begun.load(Ordering::SeqCst);
    assert!(calls <= STREAMS_MAX, "{what}: {calls} calls");
}

fn reset_of(stream: u32) -> Vec<u8> {
    frame_of(3, 0, stream, &[0, 0, 0, 8])
}

#[tokio::test(start_paused = true)]
async fn cve_2023_44487_rapid_reset() {
    let again = |round| {
        let stream = round * 2 + 1;
        [head_of(stream, "GET", "/never", true), reset_of(stream)].concat()
    };
    assert_flood_is_stopped("rapid reset", b"", again).await;
}

/// With requests that have already started, no more are allowed than callers with deadlines could
/// cancel.
#[tokio::test(start_paused = true)]
async fn cve_2023_44487_rapid_reset_of_running_requests() {
    let mut client = Client::new().await;
    start_and_cancel(&mut client, Duration::from_millis(1), 50).await;
    let app = Arc::clone(&client.app);
    let (seen, served) = client.rest().await;
    assert!(
        matches!(seen.last(), Some(ReceivedFrame::GoAway(_, H2ErrorCode::EnhanceYourCalm))),
        "{seen:?}"
    );
    assert_eq!((served, app.running()), (Served::Refused, 0));
    let (calls, most) = (app.begun.load(Ordering::SeqCst), usize::try_from(RESETS_MAX).unwrap());
    // Add the refill of under 100 ms, and the streams that were open.
    assert!((most..most + most / 10 + STREAMS_MAX).contains(&calls), "{calls} calls");
}

/// The client provokes the server into resetting the streams.
#[tokio::test(start_paused = true)]
async fn cve_2025_8671_made_you_reset() {
    let window = |stream| frame_of(8, 0, stream, &[0x7f, 0xff, 0xff, 0xff]);
    let again = |round| {
        let stream = round * 2 + 1;
        [head_of(stream, "GET", "/never", true), window(stream)].concat()
    };
    assert_flood_is_stopped("windows too large", b"", again).await;
    let upper = block(&[(":method", "GET"), (":scheme", "http"), (":path", "/"), ("X", "1")]);
    assert_flood_is_stopped("malformed", b"", |round| frame_of(1, 5, round * 2 + 1, &upper)).await;
}

#[tokio::test(start_paused = true)]
async fn h2_excess_streams_are_refused_and_many_are_a_flood() {
    let mut client = Client::new().await;
    let most = u32::try_from(STREAMS_MAX).unwrap();
    for round in 0..=most {
        client.send(&head_of(round * 2 + 1, "GET", "/never", true)).await;
    }
    assert_eq!(client.next().await, ReceivedFrame::Reset(most * 2 + 1, H2ErrorCode::RefusedStream));
    assert_eq!(client.app.begun.load(Ordering::SeqCst), STREAMS_MAX);
    client.send(&reset_of(1)).await;
    client.assert_works(most * 2 + 3).await;
    assert_flood_is_stopped("streams", b"", |round| head_of(round * 2 + 1, "GET", "/never", true))
        .await;
}

#[tokio::test(start_paused = true)]
async fn cve_2024_30255_continuations() {
    let begin = frame_of(1, 1, 1, &request("GET", "/never", &[]));
    assert_flood_is_stopped("empty continuations", &begin, |_| frame_of(9, 0, 1, b"")).await;
    let part = block(&[("x", &"y".repeat(4000))]);
    assert_flood_is_stopped("full continuations", &begin, |_| frame_of(9, 0, 1, &part)).await;
}

#[tokio::test(start_paused = true)]
async fn rustsec_2026_0258_empty_data() {
    let begin = head_of(1, "POST", "/never", false);
    assert_flood_is_stopped("empty data", &begin, |_| data_of(1, b"", false)).await;
    assert_flood_is_stopped("padded data", &begin, |_| frame_of(0, 8, 1, &[0])).await;
}

#[tokio::test(start_paused = true)]
async fn h2_control_frame_floods_are_stopped() {
    assert_flood_is_stopped("pings", b"", |_| frame_of(6, 0, 0, &[0; 8])).await;
    assert_flood_is_stopped("settings", b"", |_| frame_of(4, 0, 0, &[0, 4, 0, 0, 0, 1])).await;
    assert_flood_is_stopped("acknowledgements", b"", |_| frame_of(4, 1, 0, b"")).await;
    assert_flood_is_stopped("priorities", b"", |round| {
        frame_of(2, 0, round * 2 + 1, &[0, 0, 0, 0, 1])
    })
    .await;
    assert_flood_is_stopped("windows", b"", |_| frame_of(8, 0, 0, &[0, 0, 0, 1])).await;
    assert_flood_is_stopped("unknown frames", b"", |_| frame_of(99, 0, 0, b"")).await;
    assert_flood_is_stopped("goaways", b"", |_| frame_of(7, 0, 0, &[0; 8])).await;
    let begin = head_of(1, "POST", "/early", false);
    assert_flood_is_stopped("data after an early answer", &begin, |_| data_of(1, b"x", false))
        .await;
}

/// A legitimate client is never mistaken for a flood.
#[tokio::test]
async fn active_clients_may_ping_and_cancel() {
    let mut client = Client::new().await;
    for round in 0..2_000 {
        let stream = round * 2 + 1;
        client.send(&frame_of(8, 0, 0, &[0, 0, 0, 1])).await;
        client.send(&frame_of(6, 0, 0, &[0; 8])).await;
        client.assert_works(stream).await;
    }
    // Streams that have a response may be reset freely.
    for round in 2_000..3_000 {
        let stream = round * 2 + 1;
        client.send(&head_of(stream, "GET", "/endless", true)).await;
        while client.message().await != ReceivedFrame::Data(stream, b"begun".to_vec(), false) {}
        client.send(&reset_of(stream)).await;
    }
    client.send(&head_of(6_001, "POST", "/count", false)).await;
    for _ in 0..20_000 {
        client.send(&data_of(6_001, b"x", false)).await;
    }
    client.send(&data_of(6_001, b"", true)).await;
    assert_eq!(client.message().await, ReceivedFrame::Head(6_001, 200, false));
    assert_eq!(
        client.message().await,
        ReceivedFrame::Data(6_001, b"POST /count 20000".to_vec(), true)
    );
}

#[tokio::test]
async fn cve_2026_47774_heads_are_counted_as_decoded() {
    // One table entry, referenced many times.
    let crumb = [&[0x40, 6][..], b"cookie", &[127, 0xa1, 0x1e], &[b'c'; 4000]].concat();
    let mut bomb = request("GET", "/never", &[]);
    bomb.extend(&crumb);
    bomb.extend([0x80 | 62; 8192]);
    let mut client = Client::new().await;
    client.send(&frame_of(1, 5, 1, &bomb)).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(1, 431, false));
    // Cookie fields are limited by size, not by count.
    assert_eq!(
        client.next().await,
        ReceivedFrame::Data(1, Reject::HEAD_TOO_LARGE.why.into(), true)
    );
    // Even a few references exceed the size limit, and the table stays usable.
    let mut few = request("GET", "/never", &[]);
    few.extend([0x80 | 62; 17]);
    client.send(&frame_of(1, 5, 3, &few)).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(3, 431, false));
    assert_eq!(
        client.next().await,
        ReceivedFrame::Data(3, Reject::HEAD_TOO_LARGE.why.into(), true)
    );
    client.assert_works(5).await;
    assert_eq!(client.app.begun.load(Ordering::SeqCst), 1);
}

/// The Host header is repeated many times through a one-byte reference.
#[tokio::test]
async fn cve_2026_73550_hosts_are_counted_as_decoded() {
    let mut client = Client::new().await;
    let host = [&[0x40, 4][..], b"host", &[1], b"x"].concat();
    let many =
        |more: usize| [request("GET", "/never", &[]), host.clone(), vec![0x80 | 62; more]].concat();
    client.send(&frame_of(1, 5, 1, &many(8192))).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(1, 431, false));
    assert_eq!(
        client.next().await,
        ReceivedFrame::Data(1, b"more than 900 header fields".to_vec(), true)
    );
    client.send(&frame_of(1, 5, 3, &many(1))).await;
    assert_eq!(client.next().await, ReceivedFrame::Reset(3, H2ErrorCode::Protocol));
    client.assert_works(5).await;
    assert_eq!(client.app.begun.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn large_headers_are_rejected() {
    let value = "x".repeat(22_000);
    let fields = [("a", value.as_str()), ("b", &value), ("c", &value)];
    let bytes = request("GET", "/never", &fields);
    assert!(bytes.len() > HEAD_BYTES_MAX);
    let frames: Vec<&[u8]> = bytes.chunks(16 << 10).collect();
    let mut client = Client::new().await;
    client.send(&frame_of(1, 1, 1, frames[0])).await;
    for (at, frame) in frames.iter().enumerate().skip(1) {
        client.send(&frame_of(9, if at + 1 == frames.len() { 4 } else { 0 }, 1, frame)).await;
    }
    assert_eq!(client.next().await, ReceivedFrame::Head(1, 431, false));
    assert_eq!(
        client.next().await,
        ReceivedFrame::Data(1, Reject::HEAD_TOO_LARGE.why.into(), true)
    );
    client.assert_works(3).await;
}

#[tokio::test]
async fn reset_cancels_request() {
    let mut client = Client::new().await;
    client.send(&head_of(1, "GET", "/never", true)).await;
    client.send(&head_of(3, "GET", "/endless", true)).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(3, 200, false));
    assert_eq!(client.next().await, ReceivedFrame::Data(3, b"begun".to_vec(), false));
    assert_eq!(client.app.running(), 1);
    client.send(&[reset_of(1), reset_of(3)].concat()).await;
    client.assert_works(5).await;
    assert_eq!(client.app.running(), 0);
}

#[tokio::test]
async fn requests_are_cancelled_on_client_disconnect() {
    let mut client = Client::new().await;
    client.send(&head_of(1, "GET", "/never", true)).await;
    let app = Arc::clone(&client.app);
    eventually("the call begins", || app.running() == 1).await;
    drop(client.io);
    assert_eq!(client.server.await.unwrap(), Served::Gone);
    assert_eq!(client.app.running(), 0);
}

#[tokio::test]
async fn slow_headers_and_idle_connections_time_out() {
    let config = Config {
        rest: Duration::from_secs(5),
        head: Duration::from_millis(200),
        places: &FUTURE_CACHE,
    };
    let half = frame_of(1, 1, 1, &request("GET", "/a", &[]));
    for (what, sent) in [("block", &half[..]), ("frame", &half[..20]), ("header", &half[..4])] {
        let mut client = Client::with(config, &[]).await;
        client.send(sent).await;
        let (seen, served) = client.rest().await;
        assert_eq!((seen.len(), served), (1, Served::Refused), "{what}");
        assert!(
            matches!(seen[0], ReceivedFrame::GoAway(_, H2ErrorCode::EnhanceYourCalm)),
            "{what}: {seen:?}"
        );
    }
    for sent in [&b"PRI * HT"[..], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"] {
        let mut client = Client::silent(config);
        client.send(sent).await;
        let (seen, served) = client.rest().await;
        assert_eq!(seen.last(), Some(&ReceivedFrame::GoAway(0, H2ErrorCode::EnhanceYourCalm)));
        assert_eq!(served, Served::Refused);
    }
    let config = Config {
        rest: Duration::from_millis(200),
        head: Duration::from_secs(5),
        places: &FUTURE_CACHE,
    };
    assert_eq!(Client::silent(config).rest().await, (Vec::new(), Served::Done));
    let mut client = Client::with(config, &[]).await;
    client.assert_works(1).await;
    // A long-running request does not count as idle.
    client.send(&head_of(3, "GET", "/never", true)).await;
    tokio::time::sleep(Duration::from_millis(400)).await;
    client.send(&reset_of(3)).await;
    assert_eq!(
        client.rest().await,
        (vec![ReceivedFrame::GoAway(3, H2ErrorCode::NoError)], Served::Done)
    );
}

/// A client that grants no window loses that response, but not the connection.
#[tokio::test(start_paused = true)]
async fn h2_response_without_window_is_reset() {
    let mut client = Client::with(
        Config {
            rest: Duration::from_secs(500),
            head: Duration::from_secs(5),
            places: &FUTURE_CACHE,
        },
        &[(4, 0)],
    )
    .await;
    client.send(&head_of(1, "GET", "/large", true)).await;
    assert_eq!(client.next().await, ReceivedFrame::Head(1, 200, false));
    tokio::time::sleep(Duration::from_secs(20)).await;
    client.send(&frame_of(8, 0, 1, &[0, 0, 0, 9])).await;
    assert_eq!(client.next().await, ReceivedFrame::Data(1, vec![b'x'; 9], false));
    tokio::time::sleep(Duration::from_secs(50)).await;
    assert_eq!(client.next().await, ReceivedFrame::Reset(1, H2ErrorCode::Cancel));
    client.send(&frame_of(4, 0, 0, &[0, 4, 0, 0, 255, 255])).await;
    assert_eq!(client.next().await, ReceivedFrame::Ack);
    client.assert_works(3).await;
}

/// A consumer that is busy with the data it has may pause for long, without affecting other
/// streams.
#[tokio::test(start_paused = true)]
async fn consumed_response_may_pause_for_long() {
    let config = Config {
        rest: Duration::from_secs(9_000),
        head: Duration::from_secs(5),
        places: &FUTURE_CACHE,
    };
    let mut client = Client::with(config, &[]).await;
    client.send(&head_of(1, "GET", "/large", true)).await;
    let mut taken = 0;
    while taken < 65_535 {
        if let ReceivedFrame::Data(1, data, false) = client.next().await {
            taken += data.len();
        }
    }
    tokio::time::sleep(Duration::from_secs(1_800)).await;
    client.send(&frame_of(8, 0, 0, &[0, 16, 0, 0])).await;
    client.assert_works(3).await;
    client.send(&frame_of(8, 0, 1, &[0, 16, 0, 0])).await;
    while taken < 1 << 20 {
        let seen = client.next().await;
        let ReceivedFrame::Data(1, data, _) = seen else { panic!("{seen:?} after {taken} bytes") };
        taken += data.len();
    }
}

/// Runs `rounds` rounds of starting 100 requests and resetting them after `wait`. Returns the next
/// stream id.
async fn start_and_cancel(client: &mut Client, wait: Duration, rounds: u32) -> u32 {
    for round in 0..rounds {
        let streams = (0..100).map(|at| (round * 100 + at) * 2 + 1);
        for stream in streams.clone() {
            client.send(&head_of(stream, "POST", "/never", true)).await;
        }
        tokio::time::sleep(wait).await;
        for stream in streams {
            client.send(&reset_of(stream)).await;
        }
    }
    rounds * 200 + 1
}

/// Callers whose deadlines expire on a hung method do not lose their connection, even with short
/// deadlines.
#[tokio::test(start_paused = true)]
async fn deadline_cancellations_are_not_a_flood() {
    for (wait, rounds) in [(150, 20), (50, 100)] {
        let mut client = Client::new().await;
        let next = start_and_cancel(&mut client, Duration::from_millis(wait), rounds).await;
        client.assert_works(next).await;
    }
}

#[tokio::test]
async fn drain_accepts_only_requests_in_transit() {
    let mut client = Client::new().await;
    client.send(&head_of(1, "POST", "/a", false)).await;
    eventually("the call begins", || client.app.running() == 1).await;
    client.closing.cancel();
    assert_eq!(client.next().await, ReceivedFrame::GoAway(0x7fff_ffff, H2ErrorCode::NoError));
    let ReceivedFrame::Ping(asked) = client.next().await else { panic!("no ping") };
    let on_its_way = head_of(3, "GET", "/on-its-way", true);
    let too_late = [head_of(5, "POST", "/too-late", false), data_of(5, b"x", true)].concat();
    client.send(&[on_its_way, frame_of(6, 1, 0, &asked), too_late].concat()).await;
    assert_eq!(client.next().await, ReceivedFrame::GoAway(3, H2ErrorCode::NoError));
    assert_eq!(client.next().await, ReceivedFrame::Head(3, 200, false));
    assert_eq!(client.next().await, ReceivedFrame::Data(3, b"GET /on-its-way 0".to_vec(), true));
    client.send(&data_of(1, b"hi", true)).await;
    let app = Arc::clone(&client.app);
    let (seen, served) = client.rest().await;
    let want =
        [ReceivedFrame::Head(1, 200, false), ReceivedFrame::Data(1, b"POST /a 2".to_vec(), true)];
    assert_eq!((seen.as_slice(), served), (&want[..], Served::Done));
    assert_eq!(app.seen(), ["GET /on-its-way", "POST /a"]);

    // A client that does not acknowledge the PING.
    let client = Client::new().await;
    client.closing.cancel();
    let (app, server) = (Arc::clone(&client.app), client.server);
    let served = tokio::time::timeout(Duration::from_secs(4), server).await;
    assert_eq!(served.unwrap().unwrap(), Served::Done);
    assert_eq!(app.running(), 0);
}

#[tokio::test]
async fn server_stops_reading_from_client_that_does_not_read() {
    let app = Arc::<App>::default();
    let (mut io, server) = tokio::io::duplex(4 << 10);
    let server = serving(server, &app, CONFIG, &CancellationToken::new());
    let hello = [PREFACE, &frame_of(4, 0, 0, b"")].concat();
    tokio::io::AsyncWriteExt::write_all(&mut io, &hello).await.unwrap();
    // Responses of about 1 KiB that are never read.
    for round in 0..2_000 {
        let sent = head_of(round * 2 + 1, "HEAD", "/wide", true);
        let sending = tokio::io::AsyncWriteExt::write_all(&mut io, &sent);
        if tokio::time::timeout(Duration::from_millis(300), sending).await.is_err() {
            break;
        }
    }
    let most = CONTROL_PENDING_MAX / 1_000 + STREAMS_MAX;
    let calls = app.begun.load(Ordering::SeqCst);
    assert!((100..most + 100).contains(&calls), "{calls} calls");
    drop(io);
    server.await.unwrap();
}

mod any_bytes {
    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;
    use crate::http2::frame::PREFACE;

    /// Generates frames that are almost valid.
    fn frames() -> impl Strategy<Value = Vec<u8>> {
        let payload = prop_oneof![
            proptest::collection::vec(any::<u8>(), 0..40),
            Just(request("POST", "/echo", &[])),
            Just(request("GET", "/large", &[])),
            Just(vec![0, 0, 0, 1]),
            Just(vec![0; 8]),
        ];
        let frame = (0_u8..11, any::<u8>(), 0_u32..8, payload);
        let frame = frame.prop_map(|(kind, flags, stream, payload)| {
            frame_of(kind, flags & 0x2d, stream, &payload)
        });
        proptest::collection::vec(frame, 0..30).prop_map(|frames| frames.concat())
    }

    fn run(bytes: &[u8]) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let app = Arc::<App>::default();
            let (mut io, server) = duplex(1 << 20);
            let server = serving(server, &app, CONFIG, &CancellationToken::new());
            let (mut read, mut write) = tokio::io::split(&mut io);
            let drain = async {
                let mut sink = vec![0; 64 << 10];
                while read.read(&mut sink).await.is_ok_and(|len| len > 0) {}
            };
            let feed = async {
                let _ = write.write_all(bytes).await;
                let _ = write.shutdown().await;
            };
            let both = futures_util::future::join(drain, feed);
            tokio::time::timeout(Duration::from_secs(5), both).await.expect("an end");
            drop(io);
            tokio::time::timeout(Duration::from_secs(5), server).await.unwrap().unwrap();
            assert_eq!(app.running(), 0);
        });
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn h2_arbitrary_bytes_never_panic(bytes: Vec<u8>, greets: bool) {
            let hello = [PREFACE, &frame_of(4, 0, 0, b"")].concat();
            run(&[if greets { &hello[..] } else { b"" }, &bytes].concat());
        }

        #[test]
        fn h2_arbitrary_frames_never_panic(frames in frames()) {
            run(&[PREFACE, &frame_of(4, 0, 0, b""), &frames].concat());
        }
    }
}
