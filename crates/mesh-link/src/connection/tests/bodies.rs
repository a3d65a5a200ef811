//! Bodies: how much of them may be held, what they keep others from, and how they break off.

use super::*;
use crate::limits::HEADS_MAX;

#[test]
fn the_window_grows_beyond_two_batches_only_for_a_reader_that_waits() {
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
        assert_eq!(pair.client.streams[&id].recv.target, want, "waits: {waits}");
    }
}

#[test]
fn a_stream_that_was_bulk_and_rests_is_so_no_more_though_it_stays_open() {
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
fn the_last_words_of_an_answer_come_before_its_reset() {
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
    // nobody hears the rest of what was withdrawn
    let id = pair.stream();
    pair.server.send_data(id, words.clone(), false).unwrap();
    pair.server.reset(id, Code::DENIED);
    pair.settle();
    let denied = Poll::Ready(Some(Err(LinkError::Reset(Code::DENIED))));
    assert_eq!(pair.client.poll_chunk(id, &cx()), denied);
    // before anybody took its head, the whole answer failed: another may be asked for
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
fn many_streams_share_what_one_link_may_hold() {
    let mut pair = Pair::new(Limits::default());
    let id = pair.stream();
    for (active, room) in [(1, 64 << 10), (4_096, 64 << 10), (16_384, 16 << 10)] {
        pair.server.active = active;
        assert_eq!(pair.server.poll_room(id, &cx()), Poll::Ready(Ok(room)), "{active} are open");
    }
    pair.server.active = 1;
    let held = std::mem::replace(&mut pair.server.heads, HEADS_MAX);
    let refused = pair.client.open(&http(), true).unwrap();
    pair.settle();
    let Poll::Ready(Err(error)) = pair.client.poll_head(refused, &cx()) else {
        panic!("still waits");
    };
    assert!(error.unprocessed(), "{error}");
    pair.server.heads = held;
    pair.stream();
}

#[test]
fn a_link_full_of_heads_refuses_more_and_stays() {
    let mut pair = Pair::new(Limits { quiet_max: 2, ..Limits::default() });
    let held = std::mem::replace(&mut pair.server.heads, HEADS_MAX);
    for _ in 0..10 {
        pair.client.open(&http(), true).unwrap();
        pair.settle();
    }
    assert_eq!((pair.client.active(), pair.client.load().streams), (0, 0));
    pair.server.heads = held;
    let mut open = http();
    let Open::Http(head) = &mut open else { panic!("not HTTP") };
    head.fields.append(b"x", &[b'v'; 10_000]).unwrap();
    let ids: Vec<u32> = (0..8).map(|_| pair.client.open(&open, true).unwrap()).collect();
    pair.settle();
    assert!(pair.client.heads >= pair.server.heads, "the client sees it full first");
    // 80 kB of 64 MiB, of 16,384 streams
    assert_eq!((pair.client.active(), pair.client.load().streams), (8, 19));
    for id in ids {
        pair.client.reset(id, Code::CANCELLED);
    }
    assert_eq!(pair.client.load().streams, 0);
}
