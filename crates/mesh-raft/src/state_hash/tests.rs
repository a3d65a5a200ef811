//! Tests that the incremental hash equals the hash of the whole state.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{Read, Write};

use mesh_core::command::{FEATURE_LEVEL, LogEntry};
use proptest::prelude::*;
use serde::de::IgnoredAny;

use super::*;
use crate::testing;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../mesh-core/tests/golden/releases");

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    /// After every entry of any log, the incremental hash equals that of the whole state, and it
    /// changes exactly when the state does.
    #[test]
    fn incremental_hash_equals_full_hash(
        level in 1..=FEATURE_LEVEL, words in prop::collection::vec(any::<u64>(), 0..60),
    ) {
        let (first, mut state) = (ClusterState::default(), ClusterState::default());
        let (mut fold, mut at_once) = (StateHash::default(), StateHash::default());
        for testing::LogStep { before, after, .. } in testing::random_log(level, words) {
            let was = fold.hash(&before);
            fold.advance(&before, &after);
            prop_assert_eq!(fold, StateHash::of(&after));
            prop_assert_eq!(fold.hash(&after) == was, before == after);
            state = after;
        }
        at_once.advance(&first, &state);
        prop_assert_eq!(at_once, fold, "however entries are batched");
        // A decoded state shares no structure with the original.
        let back = crate::decode_cluster_backup(&crate::encode_cluster_backup(&state, state.clock).unwrap()).unwrap();
        prop_assert_eq!(StateHash::of(&back).hash(&back), fold.hash(&state));
    }
}

/// Released clients take different hashes at one revision for a divergence.
#[test]
fn reported_hash_changes_only_with_the_revision() {
    let mut private_changes = 0;
    for seed in 0..14 {
        let mut fold = StateHash::default();
        for step in testing::random_log(FEATURE_LEVEL, testing::seeds(seed, 300)) {
            let (before, after) = (&step.before, &step.after);
            let was = fold.reported_hash(before);
            fold.advance(before, after);
            let is_same_revision = before.revision == after.revision;
            assert_eq!(fold.reported_hash(after) == was, is_same_revision, "{:?}", step.entry);
            private_changes += usize::from(is_same_revision && before != after);
        }
    }
    assert!(private_changes > 20, "only {private_changes} changes kept the revision");
}

/// Servers of two releases compare their hashes during an upgrade. The tests of mesh-core describe
/// the recorded logs.
#[test]
fn released_logs_replay_to_the_same_hashes() {
    if std::env::var("MESH_GOLDEN").is_ok_and(|how| how == "release") {
        record_release();
    }
    let mut entries = 0;
    for file in std::fs::read_dir(RELEASES).unwrap() {
        let (file, mut bytes) = (file.unwrap().path(), Vec::new());
        let mut decoder = flate2::read::GzDecoder::new(std::fs::File::open(&file).unwrap());
        decoder.read_to_end(&mut bytes).unwrap();
        let logs: Vec<Vec<(LogEntry, IgnoredAny, String, IgnoredAny)>> =
            codec::decode(&bytes).unwrap();
        for (number, log) in logs.into_iter().enumerate() {
            let (mut state, mut fold) = (ClusterState::default(), StateHash::default());
            for ((entry, _, recorded, _), index) in log.into_iter().zip(1..) {
                let step = testing::LogStep::apply(&mut state, index, entry);
                fold.advance(&step.before, &state);
                let found = hex::encode(&fold.hash(&state)[..8]);
                assert_eq!(
                    found, recorded,
                    "{file:?}, log {number}, entry {index}: {:?}",
                    step.entry
                );
                entries += 1;
            }
        }
    }
    assert!(entries > 3000, "only {entries} entries");
}

/// Records this release, for later ones to replay.
fn record_release() {
    let record = |(level, seed): (u32, u64)| {
        let mut fold = StateHash::default();
        let entries = testing::random_log(level, testing::seeds(seed, 450)).map(|step| {
            fold.advance(&step.before, &step.after);
            let sent = |level| codec::sha256(&[&codec::encode(&step.sent(level)).unwrap()]);
            let digests = (3..=FEATURE_LEVEL).map(|level| (level, hex::encode(&sent(level)[..8])));
            let digests: std::collections::BTreeMap<_, _> = digests.collect();
            (step.entry, step.outcome, hex::encode(&fold.hash(&step.after)[..8]), digests)
        });
        entries.collect::<Vec<_>>()
    };
    let logs: Vec<_> = (0..8).map(|seed| record((FEATURE_LEVEL, seed))).collect();
    let name = format!("{RELEASES}/{}.msgpack.gz", env!("CARGO_PKG_VERSION"));
    let file = std::fs::File::create_new(name).unwrap();
    let mut encoder = flate2::write::GzEncoder::new(file, flate2::Compression::best());
    encoder.write_all(&codec::encode(&logs).unwrap()).unwrap();
    encoder.finish().unwrap();
}

#[test]
fn hashes_are_found_by_index_and_bounded() {
    let mut hashes = HashHistory::default();
    assert_eq!(hashes.at(3), None);
    let most = HASHES_KEPT as u64;
    for index in 3..=most + 7 {
        hashes.push(index, [index as u8; 32]);
    }
    assert_eq!(hashes.0.len(), HASHES_KEPT);
    assert_eq!(hashes.at(most + 7), Some([(most + 7) as u8; 32]));
    assert_eq!((hashes.at(7), hashes.at(8)), (None, Some([8; 32])));
    assert_eq!(hashes.at(most + 8), None);
    hashes.push(5, [9; 32]);
    assert_eq!((hashes.at(8), hashes.at(5)), (None, Some([9; 32])), "the log went back");
}
