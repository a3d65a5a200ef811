//! Kills and restarts instances under load without any failed request. When all are gone, clients
//! get the policy's fallback response.

use std::collections::BTreeMap;
use std::fs;
use std::thread::sleep;
use std::time::Duration;

use mesh_tests::process::Process;
use mesh_tests::{eventually, http};

use super::{Scenario, name, port};
use crate::acquire_slot;
use crate::world::{WEB_ORDERS, local, nginx};

const RATE: u32 = 200;
const INSTANCES: u16 = 5;

const RETRYING: &str = r#"
retry = { attempts = 3, on = ["reset", "502", "503"] }
outlier = { consecutive_gateway = 2, consecutive_local = 2, eject = "1s" }
circuit = { fallback = { status = 503, body = "closed for today" } }
"#;

#[test]
fn three_of_five_instances_die_under_load_without_failures() {
    let _turn = acquire_slot();
    let Some(scene) = Scenario::start(INSTANCES) else { return };
    let start = |number| nginx(&scene.mesh, &scene.back, &name(number), port(number));
    let mut apps: BTreeMap<u16, Process> = (1..=INSTANCES).map(|n| (n, start(n))).collect();
    scene.apply(RETRYING);
    let load = scene.load(RATE, 10);
    // Kill one more each time, until only two are left.
    for number in [1, 3, 5] {
        sleep(Duration::from_secs(1));
        apps.remove(&number);
    }
    sleep(Duration::from_secs(3));
    for number in [3, 5, 1] {
        apps.insert(number, start(number));
        let before = request_count(&scene, number);
        eventually("the instance gets requests again", Duration::from_secs(30), || {
            (request_count(&scene, number) > before).then_some(())
        });
    }
    let seen = load.stop();
    let shown: Vec<_> = seen.failed.iter().take(5).collect();
    assert!(seen.failed.is_empty(), "{} of {} failed: {shown:?}", seen.failed.len(), seen.ok);
    assert!(seen.ok >= u64::from(RATE), "only {} requests", seen.ok);
    println!("measured: {} requests, the slowest took {:?}", seen.ok, seen.slowest);

    let reason = scene.mesh.cli(&["why", "web", "orders", "GET", "/load"]);
    assert!(reason.stdout.contains("applies   retry = { attempts = 3"), "{}", reason.stdout);

    apps.clear();
    eventually("the fallback response is returned", Duration::from_secs(60), || {
        let answer = scene.front.run(|| http::get(local(WEB_ORDERS), "orders", "/")).ok()?;
        (answer.status == 503 && answer.body == "closed for today").then_some(())
    });
}

/// Returns the number of requests in an instance's access log.
fn request_count(scene: &Scenario, number: u16) -> usize {
    let log = scene.mesh.folder(&name(number)).join("access.log");
    fs::read_to_string(log).unwrap().lines().count()
}
