//! Property tests over generated logs.

use proptest::prelude::*;
use serde::Serialize;

use super::*;

/// Each number seeds one command. A shorter list is a shorter log, so failures shrink.
fn log() -> impl Strategy<Value = Vec<u64>> {
    prop::collection::vec(any::<u64>(), 0..80)
}

fn run(words: &[u64], mut after_each: impl FnMut(&MeshState, &MeshState, &Outcome)) -> MeshState {
    let mut world = World::new();
    for (word, index) in words.iter().zip(2..) {
        let command = command(&mut TestRng(*word), &world.state);
        let before = world.state.clone();
        let outcome = world.state.apply(index, &command);
        after_each(&before, &world.state, &outcome);
    }
    world.state
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_log_preserves_state_invariants(words in log()) {
        run(&words, |before, after, outcome| {
            assert!(before.revision <= after.revision && before.clock <= after.clock);
            assert!(before.server_id_last <= after.server_id_last);
            assert!(before.policy.version <= after.policy.version);
            assert!(before.trust_modified <= after.trust_modified);
            assert!(before.revoked.is_subset(&after.revoked));
            assert_eq!(invariant_violation(after), None);
            let head = |state: &MeshState| -> u64 {
                state.audit_logs().map(|log| log.head.number).sum()
            };
            assert!(head(before) <= head(after) && head(after) <= head(before) + 1);
            assert_eq!(after.verify_audit(), Ok(()));
            assert!(addresses_are_consistent(before, after));
            match outcome.clone().revision() {
                Ok(revision) => assert_eq!(revision, after.revision),
                Err(_) => assert_eq!(before, after),
            }
        });
    }

    #[test]
    fn state_round_trips_through_msgpack(words in log()) {
        let state = run(&words, |_, _, _| {});
        let bytes = rmp_serde::to_vec_named(&state).unwrap();
        let back: MeshState = rmp_serde::from_slice(&bytes).unwrap();
        prop_assert_eq!(&back, &state);
        prop_assert_eq!(rmp_serde::to_vec_named(&back).unwrap(), bytes);
    }

    /// A replica that starts from a checkpoint ends in the same state as one that applied the whole
    /// log.
    #[test]
    fn checkpoint_plus_tail_equals_full_log(words in log(), at: prop::sample::Index) {
        let cut = at.index(words.len() + 1);
        let mut replica = run(&words[..cut], |_, _, _| {});
        let bytes = rmp_serde::to_vec_named(&replica).unwrap();
        replica = rmp_serde::from_slice(&bytes).unwrap();
        for (word, index) in words.iter().zip(2..).skip(cut) {
            let command = command(&mut TestRng(*word), &replica);
            replica.apply(index, &command);
        }
        prop_assert_eq!(replica, run(&words, |_, _, _| {}));
    }

    /// The reported changes add up to the state. Each is reported once with its old value, and
    /// together with the husk they cover every field.
    #[test]
    fn changes_add_up_to_the_state(words in log()) {
        let mut objects = Objects::default();
        MeshState::default().changes(&MeshState::default(), &mut objects);
        World::new().state.changes(&MeshState::default(), &mut objects);
        let last = run(&words, |before, after, _| {
            after.changes(before, &mut objects);
            for mixed in mixes(before, after) {
                let mut found = Objects::default();
                mixed.changes(&MeshState::default(), &mut found);
                let same = found == objects && mixed.husk() == after.husk();
                assert_eq!(same, mixed == *after, "a field is in neither the reported objects nor the husk");
            }
        });
        let mut whole = Objects::default();
        last.changes(&MeshState::default(), &mut whole);
        prop_assert_eq!(objects, whole);
    }

    /// A changed resource has a newer revision and is reported as touched, so that no agent misses
    /// a change.
    #[test]
    fn changed_resources_get_newer_revisions(words in log()) {
        use crate::compile::Touched;
        use crate::resource::ResourceKey as Key;
        run(&words, |before, after, _| {
            for service in ["web", "orders", "batch-a", "batch-b"] {
                for key in [Key::Bundle, Key::Routes(name(service)), Key::Endpoints(name(service)), Key::Access(name(service))] {
                    let (old, new) = (crate::compile::resource(before, &key), crate::compile::resource(after, &key));
                    let (was, is) = (crate::compile::modified(before, &key), crate::compile::modified(after, &key));
                    assert!(was <= is, "{key:?} fell from {was} to {is}");
                    assert!(old == new || was < is, "{key:?} changed but its revision stayed at {is}");
                    assert!(is <= after.revision);
                    let is_named = match crate::compile::touched(before, after) {
                        Touched::All => true,
                        Touched::Services(all) => key != Key::Bundle && all.contains(service),
                    };
                    assert!(was == is || is_named, "{key:?} changed unnoticed");
                }
            }
        });
    }
}

/// Returns whether every service has a unique address and no existing address changed.
fn addresses_are_consistent(before: &MeshState, after: &MeshState) -> bool {
    let given = &after.addresses.by_service;
    let distinct: BTreeSet<_> = given.values().collect();
    let has = |name: &ServiceName| given.contains_key(name);
    distinct.len() == given.len()
        && before.addresses.by_service.is_submap(given)
        && (after.feature_level < 2 || after.service_names().iter().all(has))
}

/// Returns variants of `after`, each with one part taken from `before`.
fn mixes(before: &MeshState, after: &MeshState) -> [MeshState; 14] {
    let mut all = std::array::from_fn(|_| after.clone());
    let [
        nodes,
        services,
        tokens,
        revoked,
        policy,
        files,
        versions,
        trial,
        logins,
        audit,
        of_nodes,
        addresses,
        of_operators,
        rest,
    ] = &mut all;
    nodes.nodes.clone_from(&before.nodes);
    services.services.clone_from(&before.services);
    tokens.tokens.clone_from(&before.tokens);
    revoked.revoked.clone_from(&before.revoked);
    policy.policy.services.clone_from(&before.policy.services);
    files.policy.files.clone_from(&before.policy.files);
    versions.policy.versions.clone_from(&before.policy.versions);
    trial.policy.trial.clone_from(&before.policy.trial);
    logins.logins.clone_from(&before.logins);
    audit.audit.clone_from(&before.audit);
    of_nodes.audit_nodes.clone_from(&before.audit_nodes);
    addresses.addresses.by_service.clone_from(&before.addresses.by_service);
    of_operators.audit_operators.clone_from(&before.audit_operators);
    *rest = MeshState { clock: before.clock, ..after.clone() };
    (rest.policy.version, rest.trust_modified) = (before.policy.version, before.trust_modified);
    all
}

/// Objects by map and key, as bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Objects(std::collections::BTreeMap<(&'static str, Vec<u8>), Vec<u8>>);

impl ChangeVisitor for Objects {
    fn object<K: Serialize, V: Serialize>(
        &mut self, map: &'static str, key: K, before: Option<V>, after: Option<V>,
    ) {
        let bytes = |value: &V| rmp_serde::to_vec_named(value).unwrap();
        let key = (map, rmp_serde::to_vec_named(&key).unwrap());
        assert_eq!(
            self.0.remove(&key),
            before.as_ref().map(bytes),
            "{key:?} had a different old value"
        );
        self.0.extend(after.as_ref().map(|after| (key, bytes(after))));
    }
}

#[test]
fn in_place_sync_matches_sync_on_copy() {
    let (mut changed, mut same) = (0, 0);
    for seed in 0..300 {
        let (mut draw, mut state) = (TestRng(seed), World::new().state);
        for index in 2..150 {
            let command = command(&mut TestRng(draw.below(u64::MAX)), &state);
            let mut copy = state.clone();
            let outcome = state.apply(index, &command);
            if let (CommandKind::SyncInstances1(sync), _) = command.kind.asked()
                && outcome == Outcome::Done(state.revision)
                && copy.can_sync_in_place(sync)
            {
                *if copy.services == state.services { &mut same } else { &mut changed } += 1;
                assert_eq!(copy.apply_to_copy(state.revision, &command), outcome);
                assert_eq!(copy, state, "seed {seed}: {command:?}");
            }
        }
    }
    assert!(
        changed > 100 && same > 10,
        "only {changed} changing and {same} no-op syncs were applied in place"
    );
}

/// The generated logs must reach most outcomes, or the properties would prove little.
#[test]
fn generated_logs_reach_every_kind_of_outcome() {
    let mut seen = BTreeSet::new();
    for seed in 0..150 {
        let mut draw = TestRng(seed);
        let words: Vec<_> = (0..100).map(|_| draw.below(u64::MAX)).collect();
        run(&words, |_, _, outcome| {
            let text = format!("{outcome:?}");
            let end = text.find([' ', '{', ')']).unwrap_or(text.len());
            let cut = text[..end].trim_start_matches("Rejected(").to_owned();
            seen.insert(cut.split('(').next().unwrap_or_default().to_owned());
        });
    }
    for want in [
        "Done",
        "Server",
        "Policy",
        "Initialised",
        "NotFound",
        "Exists",
        "TokenInvalid",
        "TokenExpired",
        "TokenUsed",
        "TokenScope",
        "NodePolicy",
        "Instance",
        "Restore",
        "Forbidden",
        "FeatureLevel",
        "OnTrial",
        "ServerBehind",
    ] {
        assert!(seen.contains(want), "{want} is never reached, only {seen:?}");
    }
}
