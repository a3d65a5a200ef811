//! Checks this release against logs that earlier releases recorded, and checks that the random logs
//! reach everything that can be stored.
//!
//! A file in `tests/golden/releases` holds random logs. Each entry has its outcome, the hash of the
//! state after it, which a test of mesh-raft compares, and a digest of what agents were sent. A
//! failure means that servers of two releases would diverge, or that older agents would get
//! something else. A recorded file never changes.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod fields;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::mem::discriminant;

use fields::{Member, Members};
use mesh_core::command::{FEATURE_LEVEL, LogEntry, Outcome};
use mesh_core::hash::sha256;
use mesh_core::state::ClusterState;
use mesh_core::testing::{LogStep, random_log, seeds};

/// An entry, its outcome, the start of the state hash, and a digest for each level of agents.
type Recorded = (LogEntry, Outcome, String, BTreeMap<u32, String>);

/// Each recorded release, with its feature level.
const RELEASES: [(&[u8], u32); 4] = [
    (include_bytes!("../golden/releases/0.1.0.msgpack.gz"), 3),
    (include_bytes!("../golden/releases/0.1.1.msgpack.gz"), 4),
    (include_bytes!("../golden/releases/0.1.2.msgpack.gz"), 5),
    (include_bytes!("../golden/releases/0.1.3.msgpack.gz"), 6),
];

fn decode(compressed: &[u8]) -> Vec<Vec<Recorded>> {
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(compressed).read_to_end(&mut bytes).unwrap();
    let logs = rmp_serde::from_slice(&bytes).unwrap();
    assert!(rmp_serde::to_vec_named(&logs).unwrap() == bytes, "the entries encode differently");
    logs
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The hints in rejections that now name a command's visible spelling. A rejection is only returned
/// to its proposer, and never stored.
const RESPELLED: [(&str, &str); 2] = [
    ("`mesh ca rotate --force ", "`mesh ca rotate --advance "),
    ("`mesh group ", "`mesh node group "),
];

/// Applies the `log` of the release with the feature `level`, and checks each outcome.
fn replay(log: &[Recorded], level: u32) -> impl Iterator<Item = LogStep> {
    let mut state = ClusterState::default();
    log.iter().zip(1..).map(move |((entry, recorded, ..), index)| {
        let step = LogStep::apply(&mut state, index, entry.clone());
        if let (Outcome::Rejected(new), Outcome::Rejected(old), 3) =
            (&step.outcome, recorded, level)
        {
            // Release 0.1.1 reworded most messages.
            assert_eq!(discriminant(new), discriminant(old), "entry {index}: {new}, not {old}");
        } else if step.outcome != *recorded {
            let recorded = (RESPELLED.iter())
                .fold(format!("{recorded:?}"), |text, (old, new)| text.replace(old, new));
            assert_eq!(format!("{:?}", step.outcome), recorded, "entry {index}");
        }
        step
    })
}

/// Adds what `step` puts into the log and the state.
fn add_stored(members: &mut Members, step: &LogStep) {
    members.add(&step.entry);
    if step.before.extensions != step.after.extensions {
        members.add(&step.after.extensions);
    }
    if step.index.is_multiple_of(25) || step.before.ca != step.after.ca {
        members.add(&*step.after.core);
    }
}

#[test]
fn released_logs_have_the_same_outcomes_and_agents_get_the_same_bytes() {
    let logs = RELEASES.map(|(file, level)| decode(file).into_iter().map(move |log| (log, level)));
    for (number, (log, release_level)) in logs.into_iter().flatten().enumerate() {
        for (step, (.., digests)) in replay(&log, release_level).zip(&log) {
            // An agent below level 4 states no level.
            for (level, digest) in digests.iter().chain([(&0, &digests[&3])]) {
                let (at, is_same) = (
                    step.index,
                    hex(&sha256(&rmp_serde::to_vec_named(&step.sent(*level)).unwrap())[..8])
                        == *digest,
                );
                assert!(
                    is_same,
                    "log {number}, entry {at}, level {level}: {:#?}",
                    step.sent(*level)
                );
            }
        }
    }
}

/// A released server stops at an entry with a field that it does not know, and a released agent
/// rejects such a resource.
#[test]
fn nothing_new_reaches_a_released_server_or_agent() {
    for (file, level) in RELEASES {
        let (mut released, mut found) = (Members::default(), Members::default());
        for log in decode(file) {
            for step in replay(&log, level) {
                add_stored(&mut released, &step);
                released.add(&step.sent(level));
            }
        }
        for step in (0..4).flat_map(|seed| random_log(level + seed as u32 % 2, seeds(seed, 400))) {
            if step.after.feature_level <= level && step.entry.level() <= level {
                add_stored(&mut found, &step);
            }
            found.add(&step.sent(level));
        }
        let new: Vec<_> = found.written.difference(&released.written).collect();
        assert!(new.is_empty(), "{new:?} must need a feature above level {level}");
    }
}

#[test]
fn random_logs_reach_every_stored_field_and_variant() {
    /// Only reports have the first, and only what a stream sends has the others.
    const NEVER_STORED: [Member; 3] = [
        ("GapCause", "not_reporting"),
        ("ServiceOptions", "edge_change"),
        ("ProxyOptions", "host_index"),
    ];
    /// The first takes tens of megabytes of usage. The others take a shared service with a running
    /// rollout or a cluster, and a peer that exports it.
    const NOT_REACHED: [Member; 3] = [
        ("Ledger", "days_kept_from"),
        ("ExportDetails", "rollout_keys"),
        ("ProxyOptions", "remote_members"),
    ];
    let mut members = Members::default();
    let expected = BTreeSet::from_iter(NEVER_STORED.into_iter().chain(NOT_REACHED));
    let missing = |members: &Members| &members.declared - &members.filled;
    for seed in 0..40 {
        for step in random_log(FEATURE_LEVEL, seeds(seed, 450)) {
            add_stored(&mut members, &step);
            members.add(&step.sent(FEATURE_LEVEL));
        }
        if missing(&members) == expected {
            return;
        }
    }
    assert_eq!(missing(&members), expected, "extend `testing::random_log`");
}

#[test]
fn every_command_is_accepted_at_every_level_that_allows_it() {
    let is_command = |(name, _): &Member| {
        ["CommandKind", "TableChange", "CaStep"].contains(name) || name.ends_with("Change1")
    };
    // By level, the commands that were allowed and those that were accepted.
    let (mut allowed, mut accepted) = (BTreeMap::new(), BTreeMap::new());
    let mut add = |level: u32, seed: u64| {
        for step in random_log(level, seeds(seed, 200)) {
            let [allowed, accepted] =
                [(&mut allowed, step.entry.level()), (&mut accepted, step.after.feature_level)]
                    .map(|(by_level, level)| {
                        by_level.entry(level).or_insert_with(Members::default)
                    });
            allowed.add(&step.entry);
            if !matches!(step.outcome, Outcome::Rejected(_)) {
                accepted.add(&step.entry);
            }
        }
        let up_to_level = || allowed.range(..=level).map(|(_, members)| members);
        let mut expected: BTreeSet<Member> = match level {
            FEATURE_LEVEL => up_to_level().flat_map(|members| &members.declared).copied().collect(),
            _ => up_to_level().flat_map(|members| &members.written).copied().collect(),
        };
        // No level is below 1, and a mesh that starts at a level does not rise to it.
        expected
            .retain(|command| is_command(command) && (level, command.1) != (1, "SetFeatureLevel1"));
        &expected - &accepted[&level].written
    };
    // The newest level comes first, so that the level of every command is known.
    for level in (1..=FEATURE_LEVEL).rev() {
        let mut missing = BTreeSet::new();
        for seed in 0..80 {
            if level > 1 && seed % 4 == 0 {
                add(level - 1, seed);
            }
            missing = add(level, seed);
            if missing.is_empty() {
                break;
            }
        }
        assert!(missing.is_empty(), "{missing:?} is never accepted at level {level}");
    }
}
