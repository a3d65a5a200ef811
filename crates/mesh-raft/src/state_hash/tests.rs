//! Tests that the incremental hash equals the hash of the whole state.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use proptest::prelude::*;

use super::*;
use crate::testing;

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    /// After every entry of any log, the incremental hash equals that of the whole state, and it
    /// changes exactly when the state does.
    #[test]
    fn incremental_hash_equals_full_hash(words in prop::collection::vec(any::<u64>(), 0..60)) {
        let mut state = ClusterState::from(testing::World::new().state);
        let mut fold = StateHash::of(&state);
        let (first, mut at_once) = (state.clone(), fold);
        for (word, index) in words.iter().zip(2..) {
            let command = testing::command(&mut testing::TestRng(*word), &state);
            let before = state.clone();
            state.apply(index, &command);
            let was = fold.hash(&before);
            fold.advance(&before, &state);
            prop_assert_eq!(fold, StateHash::of(&state));
            prop_assert_eq!(fold.hash(&state) == was, before == state);
        }
        at_once.advance(&first, &state);
        prop_assert_eq!(at_once, fold, "however entries are batched");
        // A decoded state shares no structure with the original.
        let back = crate::decode_cluster_backup(&crate::encode_cluster_backup(&state, state.clock).unwrap()).unwrap();
        prop_assert_eq!(StateHash::of(&back).hash(&back), fold.hash(&state));
    }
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
