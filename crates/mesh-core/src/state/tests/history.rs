//! Tests of the policy history.

use std::collections::BTreeMap;

use super::*;
use crate::policy::PolicyFile;
use crate::state::PolicyVersion;

/// Files to apply and files to remove.
type Step<'a> = (&'a [(&'a str, &'a str)], &'a [&'a str]);

/// Returns a level 2 mesh with four policy versions: a file is added, changed, joined by another,
/// and removed.
fn world_with_history() -> World {
    let mut world = World::new();
    world.level(2);
    let steps: [Step<'_>; 4] = [
        (&[("a.toml", "# 1\n")], &[]),
        (&[("a.toml", "# 2\n")], &[]),
        (&[("b.toml", "# 3\n")], &[]),
        (&[("c.toml", "# 4\n")], &["a.toml"]),
    ];
    for (put, remove) in steps {
        let put = put.iter().map(|(name, text)| file(name, text)).collect();
        world.at = world.at.plus(1000);
        world.apply_ok(&admin(), files(put, remove));
    }
    world
}

fn texts_of_version(state: &MeshState, version: u64) -> Option<Vec<(&str, &str)>> {
    state.texts_at(version).map(|texts| texts.into_iter().collect())
}

#[test]
fn every_version_can_be_rebuilt() {
    let world = world_with_history();
    let want: [&[(&str, &str)]; 5] = [
        &[],
        &[("a.toml", "# 1\n")],
        &[("a.toml", "# 2\n")],
        &[("a.toml", "# 2\n"), ("b.toml", "# 3\n")],
        &[("b.toml", "# 3\n"), ("c.toml", "# 4\n")],
    ];
    for (version, want) in (0..).zip(want) {
        assert_eq!(texts_of_version(&world.state, version).as_deref(), Some(want), "v{version}");
    }
    assert_eq!([5, u64::MAX].map(|version| texts_of_version(&world.state, version)), [None, None]);
    let second = &world.state.policy.versions[&2];
    let replaced = BTreeMap::from([("a.toml".to_owned(), Some("# 1\n".to_owned()))]);
    let (at, revision) = (START.plus(2000), Revision::new(1, 5));
    let (by, message) = ("token:root".to_owned(), "a change".to_owned());
    let (since, operators) = (1, false);
    let want = PolicyVersion { at, revision, by, message, since, operators, replaced };
    assert_eq!(**second, want);
}

#[test]
fn oldest_version_is_dropped_first() {
    let mut world = world_with_history();
    let now = |world: &World| world.state.policy.version;
    while world.state.policy.versions.len() < limits::POLICY_VERSIONS_MAX {
        let text = format!("# {}\n", now(&world));
        world.policy("b.toml", &text);
    }
    assert!(texts_of_version(&world.state, 0).is_some());
    world.policy("b.toml", "# one more\n");
    assert_eq!(world.state.policy.versions.len(), limits::POLICY_VERSIONS_MAX);
    assert_eq!(texts_of_version(&world.state, 0), None);
    assert_eq!(texts_of_version(&world.state, 1).as_deref(), Some(&[("a.toml", "# 1\n")][..]));
}

#[test]
fn operator_versions_merge_instead_of_evicting_others() {
    let mut world = world_with_history();
    let pay = operator(&["pay"]);
    let own = |world: &mut World, round: usize| {
        let text = format!("[service.pay]\ntimeout = \"{}s\"\n", round % 50 + 1);
        world.apply_ok(&pay, files(vec![file("pay.toml", &text)], &[]));
    };
    (0..limits::POLICY_VERSIONS_MAX).for_each(|round| own(&mut world, round));
    world.policy("b.toml", "# by an admin\n");
    (0..limits::POLICY_VERSIONS_MAX).for_each(|round| own(&mut world, round));
    let (state, first) = (&world.state, 4 + limits::POLICY_VERSIONS_MAX as u64);
    assert_eq!(state.policy.versions.len(), limits::POLICY_VERSIONS_MAX);
    for version in 0..=4 {
        assert_eq!(
            texts_of_version(state, version),
            texts_of_version(&world_with_history().state, version),
            "v{version}"
        );
    }
    assert_eq!(texts_of_version(state, 5), None, "this operator version was merged into the next");
    let admins = &state.policy.versions[&(first + 1)];
    assert_eq!((admins.by.as_str(), admins.since), ("token:root", first));
    let names =
        |version| texts_of_version(state, version).unwrap().into_iter().map(|(name, _)| name);
    assert_eq!(names(first).collect::<Vec<_>>(), ["b.toml", "c.toml", "pay.toml"]);
    assert!(texts_of_version(state, first).unwrap().contains(&("b.toml", "# 3\n")));
}

#[test]
fn size_limit_evicts_old_versions_but_keeps_newest() {
    let mut world = world_with_history();
    let count = limits::POLICY_HISTORY_BYTES_MAX / limits::POLICY_FILE_BYTES_MAX + 2;
    let text = "a".repeat(limits::POLICY_FILE_BYTES_MAX - 20);
    let large = PolicyFile { text, ..file("large.toml", "") };
    let mut before = world.state.policy.files.clone();
    let large = ActiveFile { file: large, version: 1 };
    before.insert("large.toml".to_owned(), Arc::new(large));
    for _ in 0..count {
        // Record the version directly, because an apply would also hash the large texts.
        world.state.policy.version += 1;
        world.state.record_version(&before, &admin(), "");
    }
    let versions = &world.state.policy.versions;
    let bytes = versions.values().flat_map(|entry| entry.replaced.values().flatten());
    assert!(bytes.map(String::len).sum::<usize>() <= limits::POLICY_HISTORY_BYTES_MAX);
    assert!(versions.len() >= count - 3 && !versions.contains_key(&1), "{}", versions.len());
    assert!(versions.contains_key(&world.state.policy.version));
}

#[test]
fn restore_creates_a_version() {
    let mut world = world_with_history();
    let backup = world.state.clone();
    world.policy("d.toml", "# 5\n");
    world.apply_ok(&admin(), restore(2, &backup));
    assert_eq!(world.state.policy.version, 6);
    assert_eq!(texts_of_version(&world.state, 6), texts_of_version(&backup, 4));
    assert_eq!(
        texts_of_version(&world.state, 5).unwrap().len(),
        3,
        "the version that the restore replaced is kept"
    );
    assert_eq!(texts_of_version(&world.state, 1), texts_of_version(&backup, 1));
    // A mesh that was lost and recreated.
    let mut fresh = World::blank();
    fresh.at = START.plus(1);
    fresh.apply_ok(&server(), init(AccessMode::Enforce));
    fresh.level(2);
    fresh.apply_ok(&admin(), restore(3, &backup));
    for version in 0..=4 {
        assert_eq!(
            texts_of_version(&fresh.state, version),
            texts_of_version(&backup, version),
            "v{version}"
        );
    }
}

#[test]
fn no_history_is_kept_at_level_one() {
    let mut world = World::new();
    world.policy("a.toml", "# 1\n");
    assert!(world.state.policy.versions.is_empty());
    assert_eq!(texts_of_version(&world.state, 0), None);
    assert_eq!(world.state.level(), 1);
}
