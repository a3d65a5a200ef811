//! Golden files for the checkpoint format, which this release writes and later releases must read.
//!
//! After an intended format change, which needs a new format version, `MESH_GOLDEN=write cargo test
//! -p meshd checkpoint` writes the new files.

use std::path::PathBuf;

use mesh_core::catalog::{Health, Liveness};
use tempfile::TempDir;

use super::*;
use crate::testing;

/// Returns a checkpoint whose state has an object of every kind.
fn sample() -> Checkpoint {
    let mut world = testing::World::new();
    world.level(2);
    world.node("app-1", &["*"], 1);
    world.node("db-1", &["db"], 2);
    world.host("app-1", "orders-1", "orders", &[("version", "1")]);
    world.host("db-1", "db", "db", &[]);
    let critical = testing::set_health("app-1", &[("orders-1", Health::Critical)]);
    world.apply_ok(&testing::agent("app-1"), critical);
    world.apply_ok(&testing::server(), testing::set_liveness("db-1", Liveness::Gone));
    let policy = "[service.orders]\nprotocol = \"http\"\n[[allow.orders]]\nfrom = [\"web\"]\n";
    world.policy("orders.toml", policy);
    let meta = checkpoint(world.state.revision.index).meta;
    Checkpoint { meta, state: Arc::new(world.state.into()) }
}

#[test]
fn checkpoint_matches_golden_files() {
    let golden = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/checkpoint/golden");
    let sample = sample();
    let root = TempDir::new().unwrap();
    write(root.path(), &sample).unwrap();
    let written = root.path().join(name(&sample.meta));
    for file in names(&written) {
        let bytes = fs::read(written.join(&file)).unwrap();
        if std::env::var("MESH_GOLDEN").is_ok_and(|how| how == "write") {
            fs::create_dir_all(&golden).unwrap();
            fs::write(golden.join(&file), &bytes).unwrap();
        }
        let kept = fs::read(golden.join(&file)).unwrap();
        assert!(
            bytes == kept,
            "{file} differs from the golden file: {} bytes, expected {}",
            bytes.len(),
            kept.len()
        );
    }
    let found = read(&golden).unwrap();
    assert_eq!(found.meta, sample.meta);
    assert_eq!(*found.state, *sample.state);
    let policy = &found.state.policy;
    let fields =
        [found.state.nodes.is_empty(), policy.services.is_empty(), policy.versions.is_empty()];
    assert_eq!(fields, [false; 3], "the sample must not be empty");
}
