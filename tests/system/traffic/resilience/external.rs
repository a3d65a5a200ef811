//! Tests an external service that is defined only by policy, and the loss of one of its addresses.

use std::thread::sleep;
use std::time::Duration;

use super::{Scenario, name, port};
use crate::acquire_slot;
use crate::world::nginx;

const EXTERNAL_POLICY: &str = r#"
retry = { on = ["reset"] }
outlier = { consecutive_local = 2 }

[external.orders]
hosts = ["127.0.0.1:8081", "127.0.0.1:8082"]
"#;

#[test]
fn external_address_dies_under_load_without_failures() {
    let _turn = acquire_slot();
    let Some(scene) = Scenario::start(0) else { return };
    // The backends have no agent and no registered instance.
    let start = |number| nginx(&scene.mesh, &scene.front, &name(number), port(number));
    let (first, _second) = (start(1), start(2));
    scene.apply(EXTERNAL_POLICY);
    let load = scene.load(100, 10);
    sleep(Duration::from_secs(1));
    drop(first);
    sleep(Duration::from_secs(2));
    let seen = load.stop();
    assert!(seen.failed.is_empty(), "{} failed: {:?}", seen.failed.len(), seen.failed.first());
    assert!(seen.ok >= 50, "only {} requests", seen.ok);

    let ran = scene.mesh.agent("front").local_cli(None, &["proxy", "endpoints"]).good();
    for address in ["127.0.0.1:8081", "127.0.0.1:8082"] {
        assert!(ran.stdout.contains(address), "{}", ran.stdout);
    }
    let reason = scene.mesh.cli(&["why", "web", "orders", "GET", "/load"]).good();
    assert!(reason.stdout.contains("external, authorized by"), "{}", reason.stdout);
}
