#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

use std::time::Duration;

use http::StatusCode;

use super::*;
use crate::frame::{GOAWAY, OPEN, PING};
use crate::head::{RequestHead, ResponseHead, Target, TcpOpen};

mod bodies;
mod simulation;
mod violations;

fn http() -> Open {
    Open::Http(RequestHead {
        target: Target::default(),
        method: http::Method::POST,
        path: Some("/".parse().unwrap()),
        authority: None,
        upgrade: String::new(),
        fields: Fields::new(),
    })
}

fn ok() -> ResponseHead {
    ResponseHead::new(StatusCode::OK)
}

fn cx() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

impl Connection {
    /// Returns the total capacity of the connection's tables and buffers.
    pub(crate) fn held(&self) -> usize {
        let tables = [self.streams.capacity(), self.ready.capacity(), self.stalled.capacity()];
        let bytes = self.control.capacity() + self.decoder.held();
        tables.iter().sum::<usize>() + self.backlog.capacity() + bytes
    }
}

/// A connected client and server.
struct Pair {
    client: Connection,
    server: Connection,
    now: Instant,
}

impl Pair {
    fn new(limits: Limits) -> Self {
        let mut pair = Self {
            client: Connection::new(Role::Client, limits),
            server: Connection::new(Role::Server, limits),
            now: Instant::now(),
        };
        pair.settle();
        pair
    }

    /// Exchanges frames until neither side has any output.
    fn settle(&mut self) {
        while self.client.has_output() || self.server.has_output() {
            let mut out = BytesMut::new();
            self.client.output(&mut out);
            self.server.input(self.now, &out).unwrap();
            out.clear();
            self.server.output(&mut out);
            self.client.input(self.now, &out).unwrap();
        }
    }

    /// Opens a stream on both sides and starts its response.
    fn stream(&mut self) -> u32 {
        self.stream_after(StatusCode::OK)
    }

    /// Like `stream`, with the given response status.
    fn stream_after(&mut self, status: StatusCode) -> u32 {
        let id = self.client.open(&http(), false).unwrap();
        self.settle();
        let Poll::Ready(Some((seen, _))) = self.server.poll_accept(&cx()) else {
            panic!("nothing to accept");
        };
        assert_eq!(seen, id);
        self.server.send_head(id, &ResponseHead::new(status), false).unwrap();
        self.settle();
        assert!(matches!(self.client.poll_head(id, &cx()), Poll::Ready(Ok(_))));
        id
    }
}

/// Returns all data that is currently readable, and whether the end was reached.
fn read(connection: &mut Connection, id: u32) -> (Vec<u8>, bool) {
    let mut all = Vec::new();
    loop {
        match connection.poll_chunk(id, &cx()) {
            Poll::Ready(Some(Ok(Chunk::Data(data)))) => all.extend_from_slice(&data),
            Poll::Ready(Some(Ok(Chunk::Trailers(_)))) => {}
            Poll::Ready(Some(Err(error))) => panic!("stream {id}: {error}"),
            Poll::Ready(None) => return (all, true),
            Poll::Pending => return (all, false),
        }
    }
}

#[test]
fn half_closes_are_independent() {
    let mut pair = Pair::new(Limits::default());
    let id = pair.stream();
    pair.client.send_data(id, Bytes::from_static(b"ask"), true).unwrap();
    pair.settle();
    assert_eq!(read(&mut pair.server, id), (b"ask".to_vec(), true));
    assert_eq!((pair.client.active(), pair.server.active()), (1, 1));
    pair.server.send_data(id, Bytes::from_static(b"answer"), true).unwrap();
    pair.settle();
    assert_eq!((pair.client.active(), pair.server.active()), (0, 0));
    assert_eq!(read(&mut pair.client, id), (b"answer".to_vec(), true), "readable after the end");
}

#[test]
fn resets_propagate_both_ways() {
    let mut pair = Pair::new(Limits::default());
    let (first, second) = (pair.stream(), pair.stream());
    pair.client.reset(first, Code::CANCELLED);
    pair.server.reset(second, Code::BROKEN);
    pair.settle();
    let failed = |connection: &mut Connection, id| connection.poll_chunk(id, &cx());
    let reset = |code| Poll::Ready(Some(Err(LinkError::Reset(code))));
    assert_eq!(failed(&mut pair.server, first), reset(Code::CANCELLED));
    assert_eq!(failed(&mut pair.client, second), reset(Code::BROKEN));
    assert_eq!((pair.client.active(), pair.server.active()), (0, 0));
}

#[test]
fn stalled_reader_blocks_only_its_own_stream() {
    let mut pair = Pair::new(Limits::default());
    let stalled: Vec<u32> = (0..200).map(|_| pair.stream()).collect();
    for id in &stalled {
        pair.server.send_data(*id, vec![1; 1 << 20].into(), false).unwrap();
    }
    pair.settle();
    let live = pair.stream();
    let sent = vec![2; 8 << 20];
    pair.server.send_data(live, sent.clone().into(), true).unwrap();
    let mut got = Vec::new();
    for _ in 0..10_000 {
        pair.settle();
        let (part, ended) = read(&mut pair.client, live);
        got.extend(part);
        if ended {
            break;
        }
    }
    assert!(got == sent, "{} of {} bytes", got.len(), sent.len());
    assert_eq!(pair.client.unread, 200 * Settings::FLOOR.stream_window, "no more is held");
    assert!(pair.server.poll_room(stalled[0], &cx()).is_pending(), "its sender waits");
}

#[test]
fn paused_readers_beyond_the_budget_stall_only_themselves() {
    let limits = Limits { connection_window: 256 << 10, unread_max: 1 << 20, ..Limits::default() };
    let mut pair = Pair::new(limits);
    let ids: Vec<u32> = (0..60).map(|_| pair.stream()).collect();
    for id in &ids {
        pair.server.send_data(*id, vec![1; 100_000].into(), true).unwrap();
    }
    pair.settle();
    assert_eq!(pair.client.unread, 60 * Settings::FLOOR.stream_window);
    // Each finishes while all later ones are still paused.
    for id in ids {
        let mut got = 0;
        for _ in 0..100 {
            got += read(&mut pair.client, id).0.len();
            pair.settle();
        }
        assert_eq!(got, 100_000);
    }
}

#[test]
fn streams_are_scheduled_round_robin() {
    let mut pair = Pair::new(Limits::default());
    let (large, small) = (pair.stream(), pair.stream());
    pair.server.send_data(large, vec![1; 32 << 10].into(), true).unwrap();
    pair.server.send_data(small, Bytes::from_static(b"x"), true).unwrap();
    let mut out = BytesMut::new();
    pair.server.output(&mut out);
    let mut decoder = Decoder::default();
    let mut bytes = &out[..];
    let mut order = Vec::new();
    while let Some(frame) = decoder.next(&mut bytes, &Settings::FLOOR).unwrap() {
        if let Frame::Data { stream, .. } = frame {
            order.push(stream);
        }
    }
    assert_eq!(order, [large, small, large, large]);
}

#[test]
fn draining_server_finishes_open_streams() {
    let mut pair = Pair::new(Limits::default());
    let id = pair.stream();
    // This stream crosses the GOAWAY in transit, and is still served.
    let crossing = pair.client.open(&http(), true).unwrap();
    pair.server.shutdown();
    pair.settle();
    assert!(pair.client.draining() && !pair.client.finished());
    assert_eq!(pair.client.open(&http(), true), Err(LinkError::Draining));
    assert!(
        matches!(pair.server.poll_accept(&cx()), Poll::Ready(Some((seen, _))) if seen == crossing)
    );
    pair.server.send_head(crossing, &ok(), true).unwrap();
    pair.client.send_data(id, Bytes::new(), true).unwrap();
    pair.server.send_data(id, Bytes::new(), true).unwrap();
    pair.settle();
    assert!(pair.client.finished() && pair.server.finished());
    assert!(matches!(pair.server.poll_accept(&cx()), Poll::Ready(None)));
}

#[test]
fn streams_opened_before_drain_are_served() {
    for by_client in [true, false] {
        let mut pair = Pair::new(Limits::default());
        let mut news = BytesMut::new();
        if !by_client {
            pair.server.shutdown();
            pair.server.output(&mut news);
        }
        // These are opened but not yet sent when the client drains or learns that the server does.
        let ids: Vec<u32> = (0..3).map(|_| pair.client.open(&http(), true).unwrap()).collect();
        pair.client.input(pair.now, &news).unwrap();
        if by_client {
            pair.client.shutdown();
        }
        pair.settle();
        for id in ids {
            let Poll::Ready(Some((seen, _))) = pair.server.poll_accept(&cx()) else {
                panic!("stream {id} was lost, by client: {by_client}");
            };
            assert_eq!(seen, id);
            pair.server.send_head(id, &ok(), true).unwrap();
        }
        pair.settle();
        assert!(pair.client.finished() && pair.server.finished());
    }
}

#[test]
fn stream_above_final_goaway_is_refused_as_retryable() {
    let mut pair = Pair::new(Limits::default());
    let id = pair.stream();
    let beyond = pair.client.open(&http(), true).unwrap();
    let mut wire = BytesMut::new();
    Frame::GoAway { last: id, code: Code::DONE }.encode(&mut wire, &Settings::FLOOR).unwrap();
    pair.client.input(pair.now, &wire).unwrap();
    let Poll::Ready(Err(error)) = pair.client.poll_head(beyond, &cx()) else {
        panic!("still waits");
    };
    assert!(error.unprocessed(), "{error}");
    assert_eq!(pair.client.active(), 1, "the one below goes on");
}

#[test]
fn stream_limit_is_enforced_and_slots_are_freed() {
    let limits = Limits { streams_max: 64, ..Limits::default() };
    let mut pair = Pair::new(limits);
    let ids: Vec<u32> = (0..64).map(|_| pair.stream()).collect();
    let full = Err(LinkError::TooManyStreams { max: 64 });
    assert_eq!(pair.client.open(&http(), true), full);
    pair.client.reset(ids[0], Code::CANCELLED);
    assert!(pair.client.open(&http(), true).is_ok());
    pair.settle();
    assert_eq!(pair.server.active(), 64);
}

#[test]
fn streams_beyond_backlog_are_refused() {
    let mut pair = Pair::new(Limits { backlog_max: 2, ..Limits::default() });
    let ids: Vec<u32> = (0..3).map(|_| pair.client.open(&http(), true).unwrap()).collect();
    pair.settle();
    let Poll::Ready(Err(error)) = pair.client.poll_head(ids[2], &cx()) else {
        panic!("still waits");
    };
    assert!(error.unprocessed(), "{error}");
    assert_eq!(pair.server.active(), 2);
}

#[test]
fn released_streams_leave_no_state() {
    let mut pair = Pair::new(Limits::default());
    for turn in 0..50 {
        let id = pair.stream();
        if turn % 2 == 0 {
            pair.client.send_data(id, Bytes::from_static(b"x"), true).unwrap();
        }
        pair.settle();
        pair.server.send_data(id, Bytes::from_static(b"unread"), true).unwrap();
        pair.server.release_send(id);
        pair.server.release_recv(id);
        pair.settle();
        pair.client.release_recv(id);
        pair.client.release_send(id);
        pair.settle();
    }
    for connection in [&pair.client, &pair.server] {
        assert_eq!((connection.streams.len(), connection.active, connection.unread), (0, 0, 0));
    }
}

#[test]
fn early_response_stops_request_and_stays_readable() {
    let mut pair = Pair::new(Limits::default());
    let id = pair.stream();
    pair.client.send_data(id, vec![1; 1 << 20].into(), false).unwrap();
    pair.settle();
    pair.server.release_recv(id);
    pair.server.send_data(id, Bytes::from_static(b"no"), true).unwrap();
    pair.server.release_send(id);
    pair.settle();
    assert_eq!(pair.client.poll_failed(id, &cx()), Poll::Ready(LinkError::Reset(Code::DONE)));
    assert_eq!(read(&mut pair.client, id), (b"no".to_vec(), true));
}

#[test]
fn link_failure_reaches_every_stream() {
    let mut pair = Pair::new(Limits::default());
    let ids = [pair.stream(), pair.stream()];
    let unsent = pair.client.open(&http(), true).unwrap();
    pair.client.end(LinkError::PeerGone);
    let Poll::Ready(Err(error)) = pair.client.poll_head(unsent, &cx()) else {
        panic!("still waits");
    };
    assert!(error.unprocessed(), "{error}");
    for id in ids {
        let gone = Poll::Ready(Some(Err(LinkError::PeerGone)));
        assert_eq!(pair.client.poll_chunk(id, &cx()), gone);
    }
    assert_eq!(pair.client.active(), 0);
    let mut out = BytesMut::new();
    pair.client.output(&mut out);
    let told = Err(LinkError::GoneAway(Code::BROKEN));
    assert_eq!(pair.server.input(pair.now, &out), told);
    assert!(matches!(pair.server.poll_accept(&cx()), Poll::Ready(None)));
}

/// Returns the type and stream id of each frame in `wire`.
fn kinds(wire: &[u8]) -> Vec<(u8, u32)> {
    let (mut rest, mut found) = (wire, Vec::new());
    while let Some((header, payload)) = rest.split_first_chunk::<8>() {
        let [high, low, kind, _, stream @ ..] = *header;
        found.push((kind, u32::from_be_bytes(stream)));
        rest = &payload[usize::from(u16::from_be_bytes([high, low]))..];
    }
    found
}

#[test]
fn unsent_stream_is_never_sent_later() {
    let mut pair = Pair::new(Limits::default());
    let ids: Vec<u32> = (0..5).map(|_| pair.client.open(&http(), true).unwrap()).collect();
    pair.client.ping();
    // The first, the last and one in between.
    for at in [0, 4, 2] {
        pair.client.reset(ids[at], Code::CANCELLED);
    }
    let mut out = BytesMut::new();
    pair.client.output(&mut out);
    assert_eq!(kinds(&out), [(OPEN, ids[1]), (OPEN, ids[3]), (PING, 0)]);
    pair.server.input(pair.now, &out).unwrap();
    // These requests may be retried elsewhere, so this peer must never see them.
    pair.client.open(&http(), true).unwrap();
    pair.client.open(&http(), true).unwrap();
    pair.client.end(LinkError::TooSlow("pong"));
    out.clear();
    pair.client.output(&mut out);
    assert_eq!(kinds(&out), [(GOAWAY, 0)]);
}

#[test]
fn pending_control_output_is_limited() {
    let mut pair = Pair::new(Limits::default());
    let mut answer = ok();
    answer.fields.append(b"x", &[b'v'; 10_000]).unwrap();
    let (mut wire, mut rounds) = (BytesMut::new(), 0);
    while !pair.server.is_choked() {
        let id = pair.client.open(&http(), true).unwrap();
        pair.client.output(&mut wire);
        pair.server.input(pair.now, &wire.split()).unwrap();
        assert!(matches!(pair.server.poll_accept(&cx()), Poll::Ready(Some(_))));
        pair.server.send_head(id, &answer, true).unwrap();
        pair.server.release_send(id);
        pair.server.release_recv(id);
        rounds += 1;
        assert!(rounds < 1_000, "unread responses accumulate without limit");
    }
    pair.server.output(&mut wire);
    assert!(!pair.server.is_choked(), "output handed to the transport is no longer pending");
    // A client limits its pending heads too, and fails before sending anything.
    let refused = (0..100_000).find_map(|_| pair.client.open(&http(), true).err());
    assert!(refused.is_some_and(|reason| reason.unprocessed()));
}

#[test]
fn a_tcp_stream_begins_with_connected() {
    let mut pair = Pair::new(Limits::default());
    let id = pair.client.open(&Open::Tcp(TcpOpen::default()), false).unwrap();
    pair.client.send_data(id, Bytes::from_static(b"early"), false).unwrap();
    pair.settle();
    assert_eq!(read(&mut pair.server, id), (b"early".to_vec(), false));
    let early = pair.server.send_data(id, Bytes::from_static(b"x"), false);
    assert!(matches!(early, Err(LinkError::Misuse(_))));
    let other = pair.server.send_head(id, &ResponseHead::new(StatusCode::CREATED), false);
    assert!(matches!(other, Err(LinkError::Misuse(_))));
    pair.server.send_head(id, &ResponseHead::connected(), false).unwrap();
    let trailers = pair.server.send_trailers(id, &Fields::new());
    assert!(matches!(trailers, Err(LinkError::Misuse(_))));
}

#[test]
fn tcp_server_data_arrives_before_its_reset() {
    let mut pair = Pair::new(Limits::default());
    let id = pair.client.open(&Open::Tcp(TcpOpen::default()), false).unwrap();
    pair.settle();
    // This exceeds the stream's window.
    let words = vec![7; 60_000];
    pair.server.send_head(id, &ResponseHead::connected(), false).unwrap();
    pair.server.send_data(id, words.clone().into(), false).unwrap();
    pair.server.release_send(id);
    pair.server.release_recv(id);
    pair.settle();
    assert!(matches!(pair.client.poll_head(id, &cx()), Poll::Ready(Ok(_))));
    let mut heard = Vec::new();
    let ended = (0..100).find_map(|_| {
        pair.settle();
        match pair.client.poll_chunk(id, &cx()) {
            Poll::Ready(Some(Ok(Chunk::Data(data)))) => heard.extend_from_slice(&data),
            Poll::Ready(other) => return Some(other),
            Poll::Pending => {}
        }
        None
    });
    assert!(heard == words, "{} bytes", heard.len());
    assert_eq!(ended, Some(Some(Err(LinkError::Reset(Code::BROKEN)))));
    // An explicit reset does not wait for queued data.
    let id = pair.client.open(&Open::Tcp(TcpOpen::default()), false).unwrap();
    pair.settle();
    pair.server.send_head(id, &ResponseHead::connected(), false).unwrap();
    pair.server.send_data(id, words.into(), false).unwrap();
    pair.server.reset(id, Code::DENIED);
    pair.settle();
    let denied = Poll::Ready(Some(Err(LinkError::Reset(Code::DENIED))));
    assert_eq!(pair.client.poll_chunk(id, &cx()), denied);
    assert_eq!((pair.client.active(), pair.server.active()), (0, 0));
}

#[test]
fn reset_is_sent_after_data_fills_the_batch() {
    let mut pair = Pair::new(Limits { write_batch: 108, ..Limits::default() });
    let id = pair.stream_after(StatusCode::SWITCHING_PROTOCOLS);
    pair.server.send_data(id, vec![7; 100].into(), false).unwrap();
    pair.server.release_send(id);
    let mut out = BytesMut::new();
    pair.server.output(&mut out);
    assert_eq!((out.len(), pair.server.has_output()), (108, true));
    pair.client.input(pair.now, &out).unwrap();
    out.clear();
    pair.server.output(&mut out);
    assert!(!out.is_empty(), "the driver would take empty output for the end");
    pair.client.input(pair.now, &out).unwrap();
    let said = Poll::Ready(Some(Ok(Chunk::Data(vec![7; 100].into()))));
    assert_eq!(pair.client.poll_chunk(id, &cx()), said);
    let broken = Poll::Ready(Some(Err(LinkError::Reset(Code::BROKEN))));
    assert_eq!(pair.client.poll_chunk(id, &cx()), broken);
}

fn distant_pair() -> Pair {
    let mut pair = Pair::new(Limits::long_distance());
    pair.client.grant_early_credit();
    pair.server.grant_early_credit();
    pair
}

#[test]
fn early_credit_lets_a_large_response_arrive_in_one_round_trip() {
    let mut pair = distant_pair();
    // More requests than the flood guard would allow window frames without any data.
    for size in std::iter::repeat_n(1, 5000).chain([1 << 20]) {
        let (id, mut wire) = (pair.client.open(&http(), true).unwrap(), BytesMut::new());
        pair.client.output(&mut wire);
        pair.server.input(pair.now, &wire.split()).unwrap();
        assert!(pair.server.poll_accept(&cx()).is_ready());
        pair.server.send_head(id, &ok(), false).unwrap();
        pair.server.send_data(id, vec![1; size].into(), true).unwrap();
        while pair.server.has_output() {
            pair.server.output(&mut wire);
            pair.client.input(pair.now, &wire.split()).unwrap();
        }
        assert!(matches!(pair.client.poll_head(id, &cx()), Poll::Ready(Ok(_))));
        let (body, has_ended) = read(&mut pair.client, id);
        assert_eq!((body.len(), has_ended), (size, true));
        pair.client.release_send(id);
        pair.client.release_recv(id);
        pair.server.release_send(id);
        pair.server.release_recv(id);
    }
}

#[test]
fn stalled_readers_with_early_credit_leave_room_for_others() {
    let (mut pair, body) = (distant_pair(), Bytes::from(vec![1; 4 << 20]));
    let stalled: Vec<u32> = (0..500).map(|_| pair.stream()).collect();
    for id in stalled {
        pair.server.send_data(id, body.clone(), false).unwrap();
    }
    pair.settle();
    assert!(pair.client.unread <= 165 << 20, "{}", pair.client.unread);
    let live = pair.stream();
    pair.server.send_data(live, body.slice(..1000), true).unwrap();
    pair.settle();
    assert_eq!(read(&mut pair.client, live), (vec![1; 1000], true));
}
