//! Tests of body buffering limits, isolation between streams, and aborted bodies.

use super::*;
use crate::limits::HEADS_MAX;

#[test]
fn window_exceeds_two_batches_only_for_waiting_reader() {
    let limits = Limits::default();
    for (waits, want) in [(true, limits.stream_window_max), (false, 128 << 10)] {
        let mut pair = Pair::new(limits);
        let id = pair.stream();
        pair.server.send_data(id, vec![1; 8 << 20].into(), false).unwrap();
        for _ in 0..200 {
            pair.settle();
            if waits {
                read(&mut pair.client, id);
            } else {
                let taken = pair.client.poll_chunk(id, &cx());
                assert!(matches!(taken, Poll::Ready(Some(Ok(_)))), "there is always more");
            }
        }
        assert_eq!(pair.client.streams[&id].recv.target_window, want, "waits: {waits}");
    }
}

#[test]
fn idle_bulk_stream_stops_counting_as_bulk() {
    let mut pair = Pair::new(Limits::default());
    let id = pair.stream();
    pair.server.send_data(id, vec![1; 8 << 20].into(), false).unwrap();
    for _ in 0..1_000 {
        pair.settle();
        read(&mut pair.client, id);
    }
    assert_eq!((pair.client.load().bulk, pair.server.load().bulk), (1, 1));
    pair.now += Duration::from_secs(60);
    pair.stream();
    assert_eq!((pair.client.load().bulk, pair.server.load().bulk), (0, 0));
}

#[test]
fn response_data_arrives_before_its_reset() {
    let mut pair = Pair::new(Limits::default());
    let words = Bytes::from_static(b"panic");
    let id = pair.stream();
    pair.server.send_data(id, words.clone(), false).unwrap();
    pair.server.break_off(id, Code::BROKEN);
    pair.settle();
    let said = Poll::Ready(Some(Ok(Chunk::Data(words.clone()))));
    assert_eq!(pair.client.poll_chunk(id, &cx()), said);
    let broken = Poll::Ready(Some(Err(LinkError::Reset(Code::BROKEN))));
    assert_eq!(pair.client.poll_chunk(id, &cx()), broken);
    // The rest of a denied response is not delivered.
    let id = pair.stream();
    pair.server.send_data(id, words.clone(), false).unwrap();
    pair.server.reset(id, Code::DENIED);
    pair.settle();
    let denied = Poll::Ready(Some(Err(LinkError::Reset(Code::DENIED))));
    assert_eq!(pair.client.poll_chunk(id, &cx()), denied);
    // If the head was not taken yet, the whole response fails, so the request can be retried.
    let id = pair.client.open(&http(), true).unwrap();
    pair.settle();
    pair.server.send_head(id, &ok(), false).unwrap();
    pair.server.send_data(id, words, false).unwrap();
    pair.server.break_off(id, Code::BROKEN);
    pair.settle();
    let failed = Poll::Ready(Err(LinkError::Reset(Code::BROKEN)));
    assert_eq!(pair.client.poll_head(id, &cx()), failed);
    assert_eq!((pair.client.active(), pair.server.active()), (0, 0));
}

#[test]
fn streams_share_link_memory_limits() {
    let mut pair = Pair::new(Limits::default());
    let id = pair.stream();
    for (active, room) in [(1, 64 << 10), (4_096, 64 << 10), (16_384, 16 << 10)] {
        pair.server.active = active;
        assert_eq!(pair.server.poll_room(id, &cx()), Poll::Ready(Ok(room)), "{active} are open");
    }
    pair.server.active = 1;
    let held = std::mem::replace(&mut pair.server.head_bytes, HEADS_MAX);
    let refused = pair.client.open(&http(), true).unwrap();
    pair.settle();
    let Poll::Ready(Err(error)) = pair.client.poll_head(refused, &cx()) else {
        panic!("still waits");
    };
    assert!(error.unprocessed(), "{error}");
    pair.server.head_bytes = held;
    pair.stream();
}

#[test]
fn full_head_budget_refuses_streams_but_keeps_link() {
    let mut pair = Pair::new(Limits { quiet_max: 2, ..Limits::default() });
    let held = std::mem::replace(&mut pair.server.head_bytes, HEADS_MAX);
    for _ in 0..10 {
        pair.client.open(&http(), true).unwrap();
        pair.settle();
    }
    assert_eq!((pair.client.active(), pair.client.load().streams), (0, 0));
    pair.server.head_bytes = held;
    let mut open = http();
    let Open::Http(head) = &mut open else { panic!("not HTTP") };
    head.fields.append(b"x", &[b'v'; 10_000]).unwrap();
    let ids: Vec<u32> = (0..8).map(|_| pair.client.open(&open, true).unwrap()).collect();
    pair.settle();
    assert!(pair.client.head_bytes >= pair.server.head_bytes, "the client sees it full first");
    // 80 kB out of 64 MiB, scaled to 16,384 streams.
    assert_eq!((pair.client.active(), pair.client.load().streams), (8, 19));
    for id in ids {
        pair.client.reset(id, Code::CANCELLED);
    }
    assert_eq!(pair.client.load().streams, 0);
}
