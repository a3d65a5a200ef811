//! Tests for history segment files.

use std::os::unix::fs::MetadataExt;

use super::*;
use crate::testing::World;

/// Applies policy until the mesh has `versions` policy versions, with their audit entries.
fn grow_history(world: &mut World, versions: u64) {
    while world.state.policy.version < versions {
        let text = format!("# {}\n", world.state.policy.version);
        world.policy("a.toml", &text);
    }
}

fn world_at_level_2() -> World {
    let mut world = World::new();
    world.level(2);
    world
}

fn write_now(root: &TempDir, world: &World) -> PathBuf {
    let meta = checkpoint(world.state.revision.index).meta;
    let path = root.path().join(name(&meta));
    write(root.path(), &Checkpoint { meta, state: Arc::new(world.state.clone().into()) }).unwrap();
    path
}

#[test]
fn histories_round_trip() {
    let (root, mut world) = (TempDir::new().unwrap(), world_at_level_2());
    grow_history(&mut world, 1300);
    world.state.audit_nodes = world.state.audit.clone();
    let path = write_now(&root, &world);
    assert_eq!(*read(&path).unwrap().state.core, world.state);
    let files = names(&path);
    let count = |kind: &str| files.iter().filter(|name| name.starts_with(kind)).count();
    assert!(count("policy-") > 10 && count("audit-") > 1, "{files:?}");
    assert_eq!(count("nodes-audit-"), count("audit-"), "{files:?}");
    let state = fs::metadata(path.join(STATE)).unwrap().len();
    assert!(state < 100_000, "the state's own file has {state} bytes");
}

/// A full segment is written once for each of the two retained checkpoints and then reused. The two
/// share no file, so a bad sector only affects one of them.
#[test]
fn full_segments_are_reused_but_never_shared() {
    let (root, mut world) = (TempDir::new().unwrap(), world_at_level_2());
    let inode = |path: &Path| fs::metadata(path.join("policy-0.msgpack")).unwrap().ino();
    let mut inodes = Vec::new();
    for versions in [120, 130, 140, 150, 160] {
        grow_history(&mut world, versions);
        let path = write_now(&root, &world);
        assert_eq!(*read(&path).unwrap().state.core, world.state);
        inodes.push(inode(&path));
    }
    assert_ne!(inodes[0], inodes[1]);
    assert_eq!(inodes, [inodes[0], inodes[1], inodes[0], inodes[1], inodes[0]]);
}

#[test]
fn damaged_segment_is_detected_and_not_reused() {
    let (root, mut world) = (TempDir::new().unwrap(), world_at_level_2());
    let mut paths = Vec::new();
    for versions in [60, 70] {
        grow_history(&mut world, versions);
        paths.push(write_now(&root, &world));
    }
    let damage = |path: &Path| {
        let file = File::options().write(true).open(path.join("policy-0.msgpack")).unwrap();
        file.write_all_at(b"x", 9).unwrap();
    };
    damage(&paths[0]);
    grow_history(&mut world, 80);
    let third = write_now(&root, &world);
    assert_eq!(*read(&third).unwrap().state.core, world.state);
    damage(&third);
    let found = newest(root.path(), None).unwrap().unwrap();
    assert_eq!(found.state.policy.version, 70);
}

#[test]
fn segment_without_matching_history_is_rejected() {
    let mut state = World::new().state.into();
    for name in ["audit-0.msgpack", "nodes-audit-0.msgpack", "other.msgpack"] {
        let error = crate::checkpoint::segments::join(&mut state, name, &[0x80]).unwrap_err();
        assert!(matches!(error, JoinError::Orphaned), "{name}");
    }
}
