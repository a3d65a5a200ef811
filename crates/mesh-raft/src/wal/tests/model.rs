//! Model test: runs random operations, including reopening, through the writer thread and compares
//! the log with a plain vector.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;

use super::{body, ignore_result, mark, small_segments};
use crate::wal::sim::{Rng, SimDisk};
use crate::wal::{LogPosition, Wal, WalState};

#[derive(Clone, Debug)]
enum WalOp {
    Append(Vec<usize>),
    AppendHole,
    Vote(u64),
    Committed(Option<u64>),
    /// Counted back from the last entry.
    TruncateLast(u64),
    TruncateAll,
    /// Counted forward from the first entry.
    Purge(u64),
    Reopen,
    PowerCycle(u64),
}

fn arbitrary_ops() -> impl Strategy<Value = Vec<WalOp>> {
    let call = prop_oneof![
        6 => prop::collection::vec(0_usize..400, 0..8).prop_map(WalOp::Append),
        1 => Just(WalOp::AppendHole),
        2 => any::<u64>().prop_map(WalOp::Vote),
        2 => prop::option::of(0_u64..100).prop_map(WalOp::Committed),
        2 => (0_u64..6).prop_map(WalOp::TruncateLast),
        1 => Just(WalOp::TruncateAll),
        2 => (0_u64..12).prop_map(WalOp::Purge),
        2 => Just(WalOp::Reopen),
        1 => any::<u64>().prop_map(WalOp::PowerCycle),
    ];
    prop::collection::vec(call, 1..40)
}

#[derive(Default)]
struct Model {
    entries: Vec<(u64, Bytes)>,
    vote: Option<Bytes>,
    committed: Option<LogPosition>,
    purged: Option<LogPosition>,
}

impl Model {
    fn next(&self) -> u64 {
        let last = self.entries.last().map(|(index, _)| *index);
        last.max(self.purged.as_ref().map(|mark| mark.index)).map_or(1, |last| last + 1)
    }

    fn state(&self) -> WalState {
        WalState {
            vote: self.vote.clone(),
            committed: self.committed.clone(),
            purged: self.purged.clone(),
            first: self.entries.first().map(|(index, _)| *index),
            last: self
                .entries
                .last()
                .map(|(index, body)| LogPosition { index: *index, body: body.clone() }),
            live_bytes: self.entries.iter().map(|(_, body)| body.len()).sum(),
        }
    }

    fn append(&mut self, sizes: &[usize]) -> Vec<(u64, Bytes)> {
        let first = self.next();
        let new: Vec<(u64, Bytes)> =
            (first..).zip(sizes).map(|(i, n)| (i, body(format!("{i} ").repeat(*n)))).collect();
        self.entries.extend(new.clone());
        new
    }

    fn purge(&mut self, mark: LogPosition) {
        self.entries.retain(|(index, _)| *index > mark.index);
        if self.purged.as_ref().is_none_or(|purged| purged.index < mark.index) {
            self.purged = Some(mark);
        }
    }
}

fn run(calls: &[WalOp]) {
    let sim = SimDisk::default();
    let open = || Wal::open_on(Arc::new(sim.mount()), Path::new("/w"), small_segments()).unwrap();
    let (mut wal, mut model) = (open(), Model::default());
    for call in calls {
        match call {
            WalOp::Append(sizes) => wal.append(model.append(sizes), ignore_result()).unwrap(),
            WalOp::AppendHole => {
                // An empty log may start at any index, so put the gap between the appended entries.
                let next = model.next();
                let entries = vec![(next, Bytes::new()), (next + 2, Bytes::new())];
                wal.append(entries, ignore_result()).unwrap_err();
            }
            WalOp::Vote(vote) => {
                model.vote = Some(body(vote.to_string()));
                wal.save_vote(body(vote.to_string()), ignore_result()).unwrap();
            }
            WalOp::Committed(index) => {
                model.committed = index.map(mark);
                wal.save_committed(index.map(mark)).unwrap();
            }
            WalOp::TruncateLast(count) => {
                let last = model.next().saturating_sub(1 + count);
                model.entries.retain(|(index, _)| *index <= last);
                wal.truncate_after(Some(last)).unwrap();
            }
            WalOp::TruncateAll => {
                model.entries.clear();
                wal.truncate_after(None).unwrap();
            }
            WalOp::Purge(count) => {
                let first = model.entries.first().map_or(model.next(), |(index, _)| *index);
                model.purge(mark(first + count));
                wal.purge(mark(first + count)).unwrap();
            }
            WalOp::Reopen => {
                wal.close().unwrap();
                wal = open();
            }
            WalOp::PowerCycle(seed) => {
                // An empty append completes once all earlier writes are durable.
                wal.append_blocking(Vec::new()).unwrap();
                sim.power_cycle(&mut Rng(*seed));
                wal = open();
            }
        }
        assert_eq!(wal.state().unwrap(), model.state(), "after {call:?}");
        assert_eq!(wal.read(.., usize::MAX).unwrap(), model.entries, "after {call:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn log_matches_vector_model(calls in arbitrary_ops()) {
        run(&calls);
    }
}
