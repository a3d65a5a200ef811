//! Test helper that produces a state that no command created.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::path::Path;
use std::sync::Arc;

use mesh_core::state::MeshState;

use crate::checkpoint;

/// Modifies the newest checkpoint in `dir`, which is `<data>/raft` of a stopped server. The
/// checksums are valid afterwards.
pub fn tamper(dir: &Path, change: impl FnOnce(&mut MeshState)) {
    let root = dir.join(checkpoint::DIR);
    let mut newest = checkpoint::newest(&root, None).unwrap().unwrap();
    change(Arc::make_mut(&mut newest.state).core_mut());
    std::fs::remove_dir_all(&root).unwrap();
    checkpoint::write(&root, &newest).unwrap();
}
