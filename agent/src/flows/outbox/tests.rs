#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::FutureExt;
use mesh_core::flow::{Class, Verdict, Wire};
use proptest::prelude::*;

use super::*;

const START: u64 = 1_795_366_860_000;

fn flow(path: &str) -> FlowKey {
    FlowKey {
        src: "web".to_owned(),
        dst: "orders".to_owned(),
        method: "GET".to_owned(),
        template: path.to_owned(),
        verdict: Verdict::Allowed,
        rule: String::new(),
        class: Class::Success,
        flags: String::new(),
        wire: Wire::Mtls,
    }
}

fn calls(calls: u64) -> Vec<(FlowKey, Sums)> {
    vec![(flow("/a"), Sums { calls, ..Sums::default() })]
}

/// Takes all reports that are ready to send.
fn sent(outbox: &Outbox) -> Vec<FlowReport1> {
    std::iter::from_fn(|| outbox.next().now_or_never()).collect()
}

fn of(reports: &[FlowReport1]) -> Vec<(u64, u64, u64)> {
    let calls = |report: &FlowReport1| report.flows.iter().map(|(_, sums)| sums.calls).sum();
    reports.iter().map(|report| (report.process, report.number, calls(report))).collect()
}

fn taken(outbox: &Outbox, process: u64, number: u64) {
    outbox.acknowledge(FlowsTaken1 { process, number });
}

#[test]
fn report_is_resent_on_each_stream_until_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let outbox = Outbox::open(dir.path(), 3, UnixMillis(START));
    outbox.add(vec![], UnixMillis(START));
    assert_eq!(sent(&outbox), [], "there were no flows");
    outbox.add(calls(5), UnixMillis(START));
    assert_eq!(of(&sent(&outbox)), [(3, 1, 5)]);
    outbox.add(calls(6), UnixMillis(START + 5_000));
    assert_eq!(of(&sent(&outbox)), [(3, 2, 6)], "a sent report must not change");
    outbox.start();
    assert_eq!(of(&sent(&outbox)), [(3, 1, 5), (3, 2, 6)]);
    taken(&outbox, 3, 1);
    outbox.start();
    assert_eq!(of(&sent(&outbox)), [(3, 2, 6)]);
}

#[test]
fn offline_reports_merge_per_minute_and_oldest_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let outbox = Outbox::open(dir.path(), 3, UnixMillis(START));
    for tick in 0..24 {
        outbox.add(calls(1), UnixMillis(START + tick * 5_000));
    }
    assert_eq!(of(&sent(&outbox)), [(3, 1, 12), (3, 2, 12)]);
    let many = PENDING_REPORTS_MAX as u64 + 10;
    for minute in 2..many {
        outbox.add(calls(1), UnixMillis(START + minute * 60_000));
    }
    outbox.add(calls(1), UnixMillis(START + many * 60_000));
    let kept = outbox.lock();
    assert_eq!(kept.reports.len(), PENDING_REPORTS_MAX);
    let gaps: Vec<Gap> = kept.reports.iter().flat_map(|entry| entry.report.gaps.clone()).collect();
    assert!(gaps.iter().any(|gap| gap.from == UnixMillis(START)), "{gaps:?}");
    let files = fs::read_dir(dir.path()).unwrap().count();
    assert!(files <= PENDING_REPORTS_MAX + 3, "{files} files");
}

#[test]
fn next_process_sends_leftover_reports_and_gaps() {
    let dir = tempfile::tempdir().unwrap();
    let first = Outbox::open(dir.path(), 3, UnixMillis(START));
    first.add(calls(5), UnixMillis(START));
    assert_eq!(sent(&first).len(), 1);
    first.add(calls(6), UnixMillis(START + 5_000));
    drop(first);
    fs::write(dir.path().join("3-9.report"), "cut off").unwrap();
    // The first process was killed.
    let second = Outbox::open(dir.path(), 4, UnixMillis(START + 9_000));
    second.add(vec![], UnixMillis(START + 10_000));
    let reports = sent(&second);
    assert_eq!(of(&reports), [(3, 1, 5), (3, 2, 6), (4, 1, 0)]);
    let gap = Gap { from: UnixMillis(START + 5_000), to: UnixMillis(START + 9_000) };
    assert_eq!(reports[2].gaps, [gap]);
    for (process, number) in [(3, 1), (3, 2), (4, 1)] {
        taken(&second, process, number);
    }
    second.add(calls(1), UnixMillis(START + 15_000));
    second.end();
    // The second process exited cleanly.
    let third = Outbox::open(dir.path(), 5, UnixMillis(START + 60_000));
    let reports = sent(&third);
    assert_eq!(of(&reports), [(4, 2, 1)]);
    assert_eq!(reports[0].gaps, []);
}

#[test]
fn concurrent_processes_send_their_own_reports() {
    let dir = tempfile::tempdir().unwrap();
    let old = Outbox::open(dir.path(), 3, UnixMillis(START));
    old.add(calls(5), UnixMillis(START));
    let new = Outbox::open(dir.path(), 4, UnixMillis(START + 1_000));
    new.add(calls(1), UnixMillis(START + 5_000));
    old.add(calls(6), UnixMillis(START + 5_000));
    assert_eq!(of(&sent(&new)), [(4, 1, 1)]);
    assert_eq!(of(&sent(&old)), [(3, 1, 11)]);
    taken(&old, 3, 1);
    // The old process has no time to send its last report.
    old.add(calls(7), UnixMillis(START + 10_000));
    old.end();
    drop(old);
    new.add(vec![], UnixMillis(START + 10_000));
    let reports = sent(&new);
    assert_eq!(of(&reports), [(3, 2, 7)]);
    assert_eq!(reports[0].gaps, []);

    // A process that is killed during the overlap leaves a gap.
    let next = Outbox::open(dir.path(), 5, UnixMillis(START + 11_000));
    drop(new);
    next.add(vec![], UnixMillis(START + 15_000));
    let gap = Gap { from: UnixMillis(START + 10_000), to: UnixMillis(START + 15_000) };
    let gaps: Vec<Gap> = sent(&next).into_iter().flat_map(|report| report.gaps).collect();
    assert_eq!(gaps, [gap]);
}

proptest! {
    /// Despite lost messages and killed processes, the total that servers count after deduplication
    /// equals the total added to reports.
    #[test]
    fn uploaded_total_equals_counted_total(
        steps in prop::collection::vec((0..8u8, 0..9u64), 1..120)
    ) {
        let dir = tempfile::tempdir().unwrap();
        let (mut process, mut now) = (1, START);
        let mut outbox = Outbox::open(dir.path(), process, UnixMillis(now));
        let (mut counted, mut server) = (0, BTreeMap::new());
        let mut wire: Vec<FlowReport1> = Vec::new();
        let mut arrive = |outbox: &Outbox, report: FlowReport1, answers: bool| {
            let name = (report.process, report.number);
            let sums: u64 = report.flows.iter().map(|(_, sums)| sums.calls).sum();
            // A report counts once and is identical on every delivery.
            let known = *server.entry(name).or_insert(sums);
            assert_eq!(known, sums, "{name:?} changed on the way");
            if answers {
                taken(outbox, name.0, name.1);
            }
            server.values().sum::<u64>()
        };
        let mut arrived = 0;
        for (step, number) in steps {
            now += 7_000;
            match step {
                0..3 => {
                    outbox.add(calls(number), UnixMillis(now));
                    counted += number;
                }
                3 => outbox.start(),
                4 => wire.extend(sent(&outbox)),
                5 => wire.truncate(usize::try_from(number).unwrap()),
                6 => {
                    for report in wire.drain(..) {
                        arrived = arrive(&outbox, report, number % 2 == 0);
                    }
                }
                _ => {
                    process += 1;
                    outbox = Outbox::open(dir.path(), process, UnixMillis(now));
                }
            }
            prop_assert!(arrived <= counted);
        }
        // A child process that another test is spawning can briefly inherit a watermark's lock.
        for _ in 0..1_000 {
            outbox.add(vec![], UnixMillis(now));
            if outbox.lock().other_processes.is_empty() {
                break;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        while !outbox.lock().reports.is_empty() {
            outbox.start();
            for report in sent(&outbox) {
                arrived = arrive(&outbox, report, true);
            }
        }
        prop_assert_eq!(arrived, counted);
    }
}
