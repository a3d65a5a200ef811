//! Tests of the `Wal` handle: completion order, group commit, and stopping at the first error.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{DEADLINE, body, done_channel, ignore_result, mark, small_segments};
use crate::wal::sim::{FaultTarget, SimDisk};
use crate::wal::{LogPosition, Options, Wal, WalError};

const ENOSPC: i32 = 28;
const EIO: i32 = 5;

fn open(sim: &SimDisk, options: Options) -> Result<Wal, WalError> {
    Wal::open_on(Arc::new(sim.mount()), Path::new("/w"), options)
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let cause = error.source().map(ToString::to_string).unwrap_or_default();
    format!("{error}: {cause}")
}

#[test]
fn callbacks_run_in_submission_order() {
    let wal = open(&SimDisk::default(), small_segments()).unwrap();
    let (tx, rx) = std::sync::mpsc::channel();
    for call in 1..=300_u64 {
        let tx = tx.clone();
        let done = Box::new(move |outcome: Result<(), WalError>| {
            outcome.unwrap();
            tx.send(call).unwrap();
        });
        match call % 3 {
            0 => wal.save_vote(body("v"), done).unwrap(),
            1 => wal.append(vec![(1 + call / 3, body("e"))], done).unwrap(),
            _ => wal.append(vec![], done).unwrap(),
        }
    }
    let order: Vec<u64> = (1..=300).map(|_| rx.recv_timeout(DEADLINE).unwrap()).collect();
    assert_eq!(order, (1..=300).collect::<Vec<_>>());
}

#[test]
fn group_commit_shares_one_sync() {
    let sim = SimDisk::default();
    let wal = open(&sim, Options::default()).unwrap();
    let before = sim.syncs();
    // The first callback blocks the writer until all other entries are queued.
    let (release, wait) = std::sync::mpsc::channel::<()>();
    let hold = Box::new(move |_: Result<(), WalError>| wait.recv_timeout(DEADLINE).unwrap());
    wal.append(vec![(1, body("first"))], hold).unwrap();
    for index in 2..=500 {
        wal.append(vec![(index, body("more"))], ignore_result()).unwrap();
    }
    let (done, rx) = done_channel();
    wal.append(vec![(501, body("last"))], done).unwrap();
    release.send(()).unwrap();
    rx.recv_timeout(DEADLINE).unwrap().unwrap();
    assert!(sim.syncs() - before <= 3, "{} syncs", sim.syncs() - before);
}

#[test]
fn append_wakes_writer_during_commit_delay() {
    let slow = Options { commit_delay: Duration::from_secs(3_600), ..small_segments() };
    let wal = open(&SimDisk::default(), slow).unwrap();
    for index in 1..=3 {
        until_idle(&wal);
        let (done, rx) = done_channel();
        wal.append(vec![(index, body("entry"))], done).unwrap();
        rx.recv_timeout(DEADLINE).unwrap().unwrap();
        wal.save_committed(Some(mark(index))).unwrap();
    }
}

#[test]
fn commit_index_is_written_by_lingering_or_sleeping_writer() {
    let (sim, commit_delay) = (SimDisk::default(), Duration::from_millis(30));
    let wal = open(&sim, Options { commit_delay, ..small_segments() }).unwrap();
    for (index, pause) in [(1, commit_delay * 4), (2, Duration::ZERO)] {
        until_idle(&wal);
        std::thread::sleep(pause);
        let before = sim.syncs();
        wal.save_committed(Some(mark(index))).unwrap();
        until("it is written", || sim.syncs() > before);
    }
}

fn until_idle(wal: &Wal) {
    until("the writer waits", || !wal.is_busy());
}

fn until(what: &str, holds: impl Fn() -> bool) {
    let began = std::time::Instant::now();
    while !holds() {
        assert!(began.elapsed() < Duration::from_secs(10), "not within 10 s: {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn lone_commit_index_is_written_after_delay_or_on_close() {
    let sim = SimDisk::default();
    let slow = Options { commit_delay: Duration::from_secs(3_600), ..small_segments() };
    let wal = open(&sim, slow.clone()).unwrap();
    let before = sim.syncs();
    wal.save_committed(Some(mark(3))).unwrap();
    std::thread::sleep(Duration::from_millis(50));
    assert_eq!(sim.syncs(), before, "the commit index waits to share a sync");
    wal.close().unwrap();
    let wal = open(&sim, slow).unwrap();
    assert_eq!(wal.state().unwrap().committed, Some(mark(3)), "close writes it");
    wal.close().unwrap();
    let wal = open(&sim, small_segments()).unwrap();
    let before = sim.syncs();
    wal.save_committed(Some(mark(4))).unwrap();
    until("it is written", || sim.syncs() > before);
}

#[test]
fn first_error_stops_log_without_retry() {
    let cases: &[(&str, FaultTarget, i32, &str)] = &[
        (
            "full disk",
            FaultTarget::Write,
            ENOSPC,
            "cannot append to \"/w/0000000000000001.wal\": No space",
        ),
        (
            "failed write",
            FaultTarget::Write,
            EIO,
            "cannot append to \"/w/0000000000000001.wal\": Input",
        ),
        (
            "failed sync",
            FaultTarget::Sync,
            EIO,
            "cannot sync \"/w/0000000000000001.wal\": Input/output",
        ),
    ];
    for (name, on, errno, want) in cases {
        let sim = SimDisk::default();
        let wal = open(&sim, small_segments()).unwrap();
        let failed = wal.failed();
        wal.append_blocking(vec![(1, body("kept"))]).unwrap();
        sim.fail_next(*on, *errno);
        let error = wal.append_blocking(vec![(2, body("lost"))]).unwrap_err();
        assert!(error_chain(&error).starts_with(want), "{name}: {}", error_chain(&error));
        let told = failed.borrow().clone().map(|error| error.to_string());
        assert_eq!(
            told,
            Some(error.to_string()),
            "{name}: the failure is published before the callback runs"
        );
        let syncs = sim.syncs();
        let again = wal.save_vote_blocking(body("v")).unwrap_err();
        assert_eq!(again.to_string(), error.to_string(), "{name}");
        assert!(wal.read(.., usize::MAX).is_err() && wal.state().is_err(), "{name}: no reads");
        assert_eq!(wal.close().unwrap_err().to_string(), error.to_string(), "{name}");
        assert_eq!(sim.syncs(), syncs, "{name}: nothing is retried");
        drop(wal);
        sim.process_restart();
        let wal = open(&sim, small_segments()).unwrap();
        let (index, _) = wal.read(.., usize::MAX).unwrap()[0].clone();
        assert_eq!(index, 1, "{name}: the log reopens once the fault is gone");
        wal.append_blocking(vec![(wal.state().unwrap().last.unwrap().index + 1, body("x"))])
            .unwrap();
    }
}

#[test]
fn error_fails_all_queued_writes() {
    let sim = SimDisk::default();
    let wal = open(&sim, Options { batch_bytes: 1, ..small_segments() }).unwrap();
    sim.fail_next(FaultTarget::Sync, EIO);
    let waits: Vec<_> = (1..=20)
        .filter_map(|index| {
            let (done, rx) = done_channel();
            // Once the log has failed, `append` itself returns the error.
            wal.append(vec![(index, body("x"))], done).ok().map(|()| rx)
        })
        .collect();
    assert!(!waits.is_empty());
    for rx in waits {
        assert!(rx.recv_timeout(DEADLINE).unwrap().is_err());
    }
}

#[test]
fn panicking_callback_closes_log_without_hanging() {
    let wal = open(&SimDisk::default(), small_segments()).unwrap();
    let mut failed = wal.failed();
    wal.append(vec![(1, body("x"))], Box::new(|_| panic!("expected by the test"))).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async {
        let wait = failed.wait_for(Option::is_some);
        tokio::time::timeout(DEADLINE, wait).await.unwrap().unwrap();
    });
    assert!(matches!(wal.append_blocking(vec![(2, body("y"))]), Err(WalError::Closed)));
}

#[test]
fn gaps_overwrites_and_oversized_records_are_rejected() {
    let wal = open(&SimDisk::default(), small_segments()).unwrap();
    wal.append_blocking(vec![(5, body("a")), (6, body("b"))]).unwrap();
    let giant = Bytes::from(vec![0; 17 << 20]);
    let cases = [
        ("hole", vec![(8, body("x"))], "entry has index 8, expected 7"),
        ("overwrite", vec![(6, body("x"))], "entry has index 6, expected 7"),
        ("inner hole", vec![(7, body("x")), (9, body("x"))], "entry has index 9, expected 8"),
        ("giant", vec![(7, giant)], "record has 17825800 bytes, expected at most 16777215"),
    ];
    for (name, entries, want) in cases {
        let error = wal.append(entries, ignore_result()).unwrap_err();
        assert_eq!(error.to_string(), want, "{name}");
    }
    wal.purge(LogPosition { index: 9, body: body("id") }).unwrap();
    let error = wal.append(vec![(9, body("x"))], ignore_result()).unwrap_err();
    assert_eq!(error.to_string(), "entry has index 9, expected 10");
    wal.append_blocking(vec![(10, body("x"))]).unwrap();
    assert_eq!(wal.state().unwrap().first, Some(10));
}

#[test]
fn read_respects_byte_limit_but_returns_at_least_one_entry() {
    let wal = open(&SimDisk::default(), small_segments()).unwrap();
    wal.append_blocking((1..=9).map(|i| (i, Bytes::from(vec![0; 100]))).collect()).unwrap();
    let count = |range: std::ops::Range<u64>, max| wal.read(range, max).unwrap().len();
    let cases = [
        ("all", 1..10, usize::MAX, 9),
        ("bound", 1..10, 350, 3),
        ("exact bound", 1..10, 300, 3),
        ("tiny bound", 4..10, 1, 1),
        ("beyond the end", 8..99, usize::MAX, 2),
        ("outside", 20..30, usize::MAX, 0),
        ("empty", 3..3, usize::MAX, 0),
    ];
    for (name, range, max, want) in cases {
        assert_eq!(count(range, max), want, "{name}");
    }
    #[expect(clippy::reversed_empty_ranges, reason = "must not panic")]
    let none = wal.read(5..=2, usize::MAX).unwrap();
    assert!(none.is_empty());
}

#[tokio::test]
async fn backpressure_waits_for_queue_to_drain_with_timeout() {
    let options =
        Options { queue_bytes: 1_000, stall_max: Duration::from_millis(100), ..Options::default() };
    let wal = open(&SimDisk::default(), options).unwrap();
    let (release, wait) = std::sync::mpsc::channel::<()>();
    let hold = Box::new(move |_: Result<(), WalError>| wait.recv_timeout(DEADLINE).unwrap());
    wal.append(vec![(1, body("x"))], hold).unwrap();
    wal.append(vec![(2, Bytes::from(vec![0; 2_000]))], ignore_result()).unwrap();
    assert!(matches!(wal.room().await, Err(WalError::Stalled(_))));
    release.send(()).unwrap();
    wal.room().await.unwrap();
}
