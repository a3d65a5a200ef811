//! Checks that the same log gives the same bytes in another process, which has a different hash
//! seed and memory layout.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::Command;

use mesh_core::command::FEATURE_LEVEL;
use mesh_core::resource::ResourceKey;
use mesh_core::testing::{name, random_log, seeds};

const CHILD: &str = "MESH_CORE_DETERMINISM_CHILD";
const LOGS: u64 = 24;
const COMMANDS: usize = 150;

/// Returns the encoded state after a random log, followed by every resource compiled from it.
fn run(seed: u64) -> Vec<u8> {
    let level = (1 + seed as u32 % 8).min(FEATURE_LEVEL);
    let state = random_log(level, seeds(seed, COMMANDS)).last().unwrap().after;
    let mut bytes = rmp_serde::to_vec_named(&(&state.core, &state.extensions)).unwrap();
    for service in ["web", "orders", "batch-a", "shop", "cart", "edge", "billing", "unknown"] {
        let service = || name(service);
        let keys = [
            ResourceKey::Routes(service()),
            ResourceKey::Endpoints(service()),
            ResourceKey::Access(service()),
        ];
        for key in keys {
            let config = state.agent_config(&key, FEATURE_LEVEL, &|_, _, _| None).unwrap();
            bytes.extend(rmp_serde::to_vec_named(&config.into_resources()).unwrap());
        }
    }
    bytes.extend(rmp_serde::to_vec_named(&state.bundle()).unwrap());
    bytes
}

fn report() -> String {
    let line = |seed| {
        let hex: String = run(seed).iter().map(|byte| format!("{byte:02x}")).collect();
        format!("log {seed} {hex}\n")
    };
    (0..LOGS).map(line).collect()
}

#[test]
fn apply_and_compile_give_the_same_bytes_in_every_process() {
    let own = report();
    if let Ok(path) = std::env::var(CHILD) {
        std::fs::write(path, own).unwrap();
        return;
    }
    let folder = std::env::temp_dir();
    for child in 0..2 {
        let path = folder.join(format!("mesh-core-determinism-{}-{child}", std::process::id()));
        let status = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "apply_and_compile_give_the_same_bytes_in_every_process"])
            .env(CHILD, &path)
            .stdout(std::process::Stdio::null())
            .status()
            .unwrap();
        let other = std::fs::read_to_string(&path);
        let _ = std::fs::remove_file(&path);
        assert!(status.success());
        for (mine, theirs) in own.lines().zip(other.unwrap().lines()) {
            assert!(mine == theirs, "{} differ", &mine[..8]);
        }
    }
    assert!(own.len() > 100_000, "the logs changed the state");
}
