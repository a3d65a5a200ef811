#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use futures_util::FutureExt;

use super::*;

fn at(index: u64) -> Revision {
    Revision::new(1, index)
}

fn names(names: &[&str]) -> BTreeSet<ServiceName> {
    names.iter().map(|name| name.parse().unwrap()).collect()
}

fn woken(streams: &[Subscription]) -> Vec<usize> {
    let is_woken = |at: &usize| streams[*at].wait_for_change().now_or_never().is_some();
    (0..streams.len()).filter(is_woken).collect()
}

#[tokio::test]
async fn change_wakes_only_affected_streams() {
    let all = Subscribers::default();
    let streams = [&["web", "orders"][..], &["orders"], &[]].map(|services| {
        let stream = all.register(Revision::ZERO);
        stream.follow(names(services));
        stream
    });
    let cases: [(&str, Touched, &[usize]); 5] = [
        ("of one", Touched::Services(names(&["web"])), &[0]),
        ("of two", Touched::Services(names(&["orders", "web"])), &[0, 1]),
        ("of nobody", Touched::Services(names(&["mail"])), &[]),
        ("no service", Touched::Services(names(&[])), &[]),
        ("of all", Touched::All, &[0, 1, 2]),
    ];
    for (index, (name, touched, want)) in (1..).zip(cases) {
        all.announce(at(index), &touched);
        assert_eq!(woken(&streams), want, "{name}");
    }
    streams[0].follow(names(&["mail"]));
    all.announce(at(6), &Touched::Services(names(&["web", "orders"])));
    assert_eq!(woken(&streams), [1], "a removed subscription wakes nothing");
    drop(streams);
    assert!(all.is_empty() && all.lock().by_service.is_empty(), "dropped streams leave no entries");
}

/// Such an agent is sent nothing, not even missing resources, until the server catches up.
#[tokio::test]
async fn agent_ahead_of_server_is_woken_by_any_change() {
    let (all, nobodys) = (Subscribers::default(), Touched::Services(names(&[])));
    let streams = [all.register(at(7))];
    streams[0].record_examined(at(5), at(1));
    assert!(woken(&streams).is_empty());
    all.announce(at(6), &nobodys);
    assert_eq!(woken(&streams), [0]);
    all.announce(at(7), &nobodys);
    streams[0].record_examined(at(6), at(1));
    assert_eq!(woken(&streams), [0], "also by a change announced while it read the state");
    streams[0].record_examined(at(7), at(1));
    all.announce(at(8), &nobodys);
    drop(woken(&streams));
    streams[0].record_examined(at(8), at(1));
    all.announce(at(9), &nobodys);
    assert!(woken(&streams).is_empty(), "the agent is no longer ahead");
}

#[tokio::test(start_paused = true)]
async fn unaffected_streams_are_reminded_round_robin() {
    let all = Subscribers::default();
    let streams = [(); 5].map(|()| all.register(at(1)));
    let later = Instant::now() + EMPTY_EVERY;
    all.announce(at(1), &Touched::Services(names(&[])));
    all.remind(9, later);
    assert!(woken(&streams).is_empty(), "all have it");
    all.announce(at(2), &Touched::Services(names(&[])));
    all.remind(9, Instant::now());
    assert!(woken(&streams).is_empty(), "all streams had a batch recently");
    streams[1].sent(at(2), Instant::now());
    // Streams that fail to send must not starve the others.
    for want in [[0, 2], [3, 4], [0, 2]] {
        all.remind(2, later);
        assert_eq!(woken(&streams), want);
    }
}

#[tokio::test(start_paused = true)]
async fn revision_is_applied_once_all_affected_agents_ack() {
    let all = Subscribers::default();
    let know = async |index| {
        tokio::time::sleep(ACK_POLL_EVERY).await;
        all.all_have_applied(at(index))
    };
    assert!(know(9).await, "there are no streams");
    let stream = all.register(Revision::ZERO);
    stream.follow(names(&["orders"]));
    all.announce(at(9), &Touched::Services(names(&[])));
    assert!(!know(9).await, "the stream has not read the state yet");
    stream.record_examined(at(9), at(5));
    assert!(!know(9).await, "it lacks a change");
    stream.acked(at(5));
    assert!(know(9).await && !know(10).await, "later changes do not affect the stream");
    all.announce(at(10), &Touched::Services(names(&["mail"])));
    assert!(know(10).await, "nor does this one, which never woke it");
    all.announce(at(11), &Touched::Services(names(&["orders"])));
    all.announce(at(12), &Touched::Services(names(&["mail"])));
    assert!(!know(11).await, "the stream was woken but has not read the state");
    stream.record_examined(at(11), at(11));
    assert!(!know(11).await, "it has not acknowledged");
    stream.acked(at(11));
    assert!(know(12).await);
    all.announce(at(13), &Touched::All);
    assert!(!know(13).await);
    drop(stream);
    assert!(know(13).await);
}
