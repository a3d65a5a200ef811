#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod golden;
mod segments;

use std::os::unix::fs::FileExt;

use mesh_core::time::UnixMillis;
use openraft::vote::RaftLeaderId;
use tempfile::TempDir;

use super::*;
use crate::types::RaftConfig;
use crate::wal::RealVfs;

fn checkpoint(index: u64) -> Checkpoint {
    let leader = openraft::alias::LeaderIdOf::<RaftConfig>::new(3, 1);
    let meta = SnapshotMeta {
        last_log_id: Some(LogId::new(leader.to_committed(), index)),
        last_membership: Membership::default(),
    };
    let state = MeshState {
        revision: Revision::new(1, index),
        clock: UnixMillis(index * 10),
        ..MeshState::default()
    };
    Checkpoint { meta, state: Arc::new(state.into()) }
}

fn index(found: &Option<Checkpoint>) -> Option<u64> {
    found.as_ref().map(|found| found.meta.last_log_id.unwrap().index)
}

fn names(root: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(root)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[test]
fn newest_two_are_kept_and_newest_is_read() {
    let root = TempDir::new().unwrap();
    assert!(newest(root.path(), None).unwrap().is_none());
    for index in [8, 9, 10, 10] {
        write(root.path(), &checkpoint(index)).unwrap();
    }
    assert_eq!(names(root.path()), ["10-3", "9-3"]);
    let found = newest(root.path(), Some(5)).unwrap().unwrap();
    assert_eq!(found.meta, checkpoint(10).meta);
    assert_eq!(*found.state, *checkpoint(10).state);
}

#[test]
fn leftovers_of_a_crash_are_removed() {
    let root = TempDir::new().unwrap();
    write(root.path(), &checkpoint(1)).unwrap();
    fs::create_dir(root.path().join("2-3.tmp")).unwrap();
    fs::write(root.path().join("2-3.tmp/MANIFEST"), "{").unwrap();
    assert_eq!(index(&newest(root.path(), None).unwrap()), Some(1));
    assert_eq!(names(root.path()), ["1-3"]);
}

/// On a full disk, the log needs the space that it would occupy.
#[test]
fn failed_checkpoint_leaves_no_files() {
    let root = TempDir::new().unwrap();
    write(root.path(), &checkpoint(1)).unwrap();
    // The checkpoint is written completely, but cannot be renamed into place.
    std::os::unix::fs::symlink("nowhere", root.path().join("2-3")).unwrap();
    let error = write(root.path(), &checkpoint(2)).unwrap_err();
    assert!(matches!(error, CheckpointError::Io { op: "rename", .. }), "{error:?}");
    assert_eq!(names(root.path()), ["1-3", "2-3"]);
}

#[test]
fn leftovers_are_removed_unless_the_log_is_locked() {
    let dir = TempDir::new().unwrap();
    remove_leftovers(dir.path(), &RealVfs).unwrap();
    let (log, left) = (dir.path().join(LOG), dir.path().join(DIR).join("2-3.tmp"));
    fs::create_dir(&log).unwrap();
    fs::create_dir_all(&left).unwrap();
    let held = Wal::lock_dir(&RealVfs, &log).unwrap();
    remove_leftovers(dir.path(), &RealVfs).unwrap();
    assert!(left.exists(), "another process may be writing it");
    drop(held);
    remove_leftovers(dir.path(), &RealVfs).unwrap();
    assert!(!left.exists());
}

#[test]
fn corrupt_checkpoint_falls_back_to_older_one() {
    let root = TempDir::new().unwrap();
    for file in [MANIFEST, STATE] {
        let len = {
            write(root.path(), &checkpoint(1)).unwrap();
            write(root.path(), &checkpoint(2)).unwrap();
            fs::metadata(root.path().join("2-3").join(file)).unwrap().len()
        };
        for at in (0..len).step_by(7) {
            write(root.path(), &checkpoint(2)).unwrap();
            let path = root.path().join("2-3").join(file);
            let flip = File::options().read(true).write(true).open(&path).unwrap();
            let mut byte = [0];
            flip.read_exact_at(&mut byte, at).unwrap();
            flip.write_all_at(&[byte[0] ^ 1], at).unwrap();
            let found = newest(root.path(), Some(1)).unwrap();
            assert_eq!(index(&found), Some(1), "{file} byte {at}");
        }
    }
    assert_eq!(names(root.path()), ["1-3", "last.corrupt"]);
}

/// Otherwise a server whose state exceeds the backup size limit could not start again.
#[test]
fn file_above_backup_limit_is_read_back() {
    let root = TempDir::new().unwrap();
    let path = root.path().join(STATE);
    let bytes = mesh_core::limits::RESTORE_BYTES_MAX as u64 + 1;
    // A sparse file takes no disk space.
    File::create(&path).unwrap().set_len(bytes).unwrap();
    let entry = FileEntry { name: STATE.to_owned(), bytes, sha256: String::new() };
    let error = read_checked(&path, &entry).unwrap_err().to_string();
    assert!(error.ends_with("its SHA-256 does not match"), "the read was truncated: {error}");
}

#[test]
fn size_of_newest_checkpoint_is_reported() {
    let root = TempDir::new().unwrap();
    assert_eq!(newest_size(root.path()).unwrap(), 0);
    write(root.path(), &checkpoint(1)).unwrap();
    write(root.path(), &checkpoint(2)).unwrap();
    let state = fs::metadata(root.path().join("2-3").join(STATE)).unwrap();
    assert_eq!(newest_size(root.path()).unwrap(), state.len(), "it has no history");
}

#[test]
fn gap_between_checkpoint_and_log_is_rejected() {
    let root = TempDir::new().unwrap();
    let error = newest(root.path(), Some(4)).unwrap_err();
    assert!(matches!(error, CheckpointError::NotCovered { purged: 4, newest: None, .. }));
    write(root.path(), &checkpoint(3)).unwrap();
    write(root.path(), &checkpoint(7)).unwrap();
    fs::remove_file(root.path().join("7-3").join(STATE)).unwrap();
    let error = newest(root.path(), Some(4)).unwrap_err();
    assert!(matches!(error, CheckpointError::NotCovered { purged: 4, newest: Some(3), .. }));
    assert!(error.to_string().contains("let it join under a new id"), "{error}");
}
