//! Property tests over generated logs.

use proptest::prelude::*;
use serde::Serialize;

use super::*;
use crate::command::FEATURE_LEVEL;
use crate::testing::{random_log, seeds};

const SERVICES: [&str; 8] = ["web", "orders", "batch-a", "shop", "cart", "edge", "mail", "billing"];

/// A feature level to start at, and a seed for each command. A shorter list is a shorter log, so
/// failures shrink.
fn log() -> impl Strategy<Value = (u32, Vec<u64>)> {
    let level = prop_oneof![1..FEATURE_LEVEL, Just(FEATURE_LEVEL)];
    (level, prop::collection::vec(any::<u64>(), 0..100))
}

fn run(
    (level, words): &(u32, Vec<u64>),
    mut after_each: impl FnMut(&ClusterState, &ClusterState, &Outcome),
) -> ClusterState {
    let steps = random_log(*level, words.iter().copied());
    steps.inspect(|step| after_each(&step.before, &step.after, &step.outcome)).last().unwrap().after
}

/// Returns the state as a server reads it from a checkpoint, and the bytes.
fn stored(state: &ClusterState) -> (ClusterState, Vec<u8>) {
    let bytes = rmp_serde::to_vec_named(&(&state.core, &state.extensions)).unwrap();
    let (core, extensions) = rmp_serde::from_slice(&bytes).unwrap();
    (ClusterState { core, extensions }, bytes)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_log_preserves_state_invariants(words in log()) {
        run(&words, |before, after, outcome| {
            assert!(before.revision <= after.revision);
            assert!(before.certain_time(before.clock) <= after.clock);
            assert!(before.server_id_last <= after.server_id_last);
            assert!(before.policy.version <= after.policy.version);
            assert!(before.trust_modified <= after.trust_modified);
            // Entries are dropped only once every certificate that they name has expired.
            let dropped = before.revoked.iter().filter(|entry| !after.revoked.contains(*entry));
            assert!(dropped.into_iter().all(|entry| after.clock.since(entry.at) > 86_400_000));
            assert_eq!(invariant_violation(after), None);
            let head = |state: &MeshState| -> u64 {
                state.audit_logs().map(|log| log.head.number).sum()
            };
            // A recreated mesh continues the logs of the lost one.
            let is_same_mesh = before.is_same_mesh(after);
            assert!(!is_same_mesh || (head(before)..=head(before) + 1).contains(&head(after)));
            assert_eq!(after.verify_audit(), Ok(()));
            assert!(addresses_are_consistent(if is_same_mesh { before } else { after }, after));
            match outcome.clone().revision() {
                Ok(revision) => assert_eq!(revision, after.revision),
                Err(_) => assert_eq!(before, after),
            }
        });
    }

    #[test]
    fn state_round_trips_through_msgpack(words in log()) {
        let state = run(&words, |_, _, _| {});
        let (back, bytes) = stored(&state);
        prop_assert_eq!(&back, &state);
        prop_assert_eq!(stored(&back).1, bytes);
    }

    /// A replica that starts from a checkpoint ends in the same state as one that applied the whole
    /// log.
    #[test]
    fn checkpoint_plus_tail_equals_full_log((level, words) in log(), at: prop::sample::Index) {
        let steps: Vec<_> = random_log(level, words).collect();
        let tail = &steps[at.index(steps.len())..];
        let (mut replica, _) = stored(&tail[0].before);
        for step in tail {
            prop_assert_eq!(&replica.apply_entry(step.index, &step.entry), &step.outcome);
        }
        prop_assert_eq!(&replica, &tail.last().unwrap().after);
    }

    /// The policy index is current after every entry, and finds what a scan finds.
    #[test]
    fn policy_index_equals_a_scan(words in log()) {
        use crate::policy::{Meter, PatternRule, PolicyTest};
        run(&words, |before, indexed, _| {
            assert!(indexed.extensions.policy_index.describes(&indexed.policy.files));
            let scanned = &*indexed.core;
            if before.policy.version == scanned.policy.version {
                return;
            }
            assert!(indexed.sites().eq(scanned.sites()));
            assert!(indexed.tables::<PolicyTest>().eq(scanned.tables()));
            assert!(indexed.tables::<PatternRule>().eq(scanned.tables()));
            assert_eq!(indexed.defaults(), scanned.tables().next());
            for service in SERVICES.map(name::<ServiceName>) {
                let meters = scanned.tables::<Meter>().filter(|one| one.service == service);
                assert!(indexed.tables_of::<Meter>(&service).eq(meters));
                assert_eq!(indexed.pattern_rules(&service), scanned.pattern_rules(&service));
            }
        });
    }

    /// The reported changes add up to the state. Each is reported once with its old value, and
    /// together with the husk they cover every field.
    #[test]
    fn changes_add_up_to_the_state(words in log()) {
        let mut objects = Objects::default();
        let last = run(&words, |before, after, _| {
            after.changes(before, &mut objects);
            for mixed in mixes(before, after).into_iter().filter(|mixed| mixed != after) {
                let mut found = AnyChange(false);
                after.changes(&mixed, &mut found);
                let same = !found.0 && mixed.husk() == after.husk();
                assert!(!same, "a field is in neither the reported objects nor the husk");
            }
        });
        let mut whole = Objects::default();
        last.changes(&ClusterState::default(), &mut whole);
        prop_assert_eq!(objects, whole);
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
fn mixes(before: &ClusterState, after: &ClusterState) -> Vec<ClusterState> {
    let of_core =
        core_mixes(before, after).map(|core| ClusterState { core: core.into(), ..after.clone() });
    let tables = ClusterState { extensions: before.extensions.clone(), ..after.clone() };
    of_core.into_iter().chain([tables]).collect()
}

fn core_mixes(before: &MeshState, after: &MeshState) -> [MeshState; 14] {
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

/// Whether any object was reported.
struct AnyChange(bool);

impl ChangeVisitor for AnyChange {
    fn object<K, V>(&mut self, _: &'static str, _: K, _: Option<V>, _: Option<V>) {
        self.0 = true;
    }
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
                assert_eq!(
                    copy.apply_to_copy(state.revision, &command, None, Default::default()),
                    outcome
                );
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
    for (seed, level) in (0..60).zip((1..=FEATURE_LEVEL).cycle()) {
        run(&(level, seeds(seed, 200).collect()), |_, _, outcome| {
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
