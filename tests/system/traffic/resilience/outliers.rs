//! Tests outlier detection: instances that fail in different ways are ejected before clients notice
//! much.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use mesh_tests::eventually;
use mesh_tests::faulty_apps::{App, AppBehavior};
use mesh_tests::http::Connection;
use mesh_tests::load::LoadResults;
use mesh_tests::process::Process;

use super::{Scenario, name, port};
use crate::acquire_slot;
use crate::world::{WEB_ORDERS, local, nginx};

/// Uses round robin, so that a failing instance gets requests however quickly it fails.
const OUTLIER_POLICY: &str = r#"
balance = { by = "round_robin", panic = "20%" }
per_try_timeout = "1s"
retry = { attempts = 2, on = ["timeout"] }
outlier = { consecutive_5xx = 3, consecutive_local = 3, eject = "5m", max_ejected = "80%" }

[service.orders.subset.new]
meta = { number = "1" }

[[service.orders.route]]
match = { header = { x-canary = "1" } }
to = [{ subset = "new" }]
"#;
const RATE: u32 = 100;

#[test]
fn failing_hanging_and_resetting_instances_are_ejected() {
    let _turn = acquire_slot();
    let Some(scene) = Scenario::start(4) else { return };
    let start = |number| nginx(&scene.mesh, &scene.back, &name(number), port(number));
    let mut apps: BTreeMap<u16, Process> = (1..=4).map(|n| (n, start(n))).collect();
    scene.apply(OUTLIER_POLICY);

    apps.remove(&1);
    let new = App::start(&scene.back, port(1), AppBehavior::Answer(500));
    let seen = load_until_ejected(&scene, &new);
    assert!(seen.failed.iter().all(|(_, what)| what.starts_with("500 ")), "{:?}", seen.failed);
    assert!(!seen.failed.is_empty());
    // A request for the new subset still reaches it, because it has no other instance.
    let canary = scene.front.run(|| {
        let mut connection = Connection::open(local(WEB_ORDERS), "orders")?;
        connection.send("GET", "/", &[("x-canary", "1")], "")
    });
    assert_eq!(canary.unwrap().status, 500);

    apps.remove(&2);
    let hangs = App::start(&scene.back, port(2), AppBehavior::Hang);
    let seen = load_until_ejected(&scene, &hangs);
    assert!(seen.failed.is_empty(), "timeouts are retried on another endpoint: {:?}", seen.failed);
    assert!(hangs.asked() >= 3);

    apps.remove(&3);
    let cuts = App::start(&scene.back, port(3), AppBehavior::Cut);
    let seen = load_until_ejected(&scene, &cuts);
    // If the reset arrives together with the headers, the agent reports it with a 502 of its own.
    let is_answer =
        |what: &str| what.starts_with(|c: char| c.is_ascii_digit()) && !what.starts_with("502 ");
    let taken = seen.failed.iter().find(|(_, what)| is_answer(what));
    assert_eq!(taken, None, "a truncated response must not be delivered or replaced");
    assert!(!seen.failed.is_empty());

    let ran = scene.mesh.agent("front").local_cli(None, &["proxy", "endpoints"]).good();
    let out = ran.stdout.lines().filter(|line| line.contains("ejected")).count();
    assert_eq!(out, 3, "{}", ran.stdout);
}

/// Sends load until `app` has received none for a while. Returns what the clients saw.
fn load_until_ejected(scene: &Scenario, app: &App) -> LoadResults {
    let load = scene.load(RATE, 10);
    let seen = || (app.asked(), load.seen().failed.len());
    eventually(
        "the instance is ejected and failures have stopped",
        Duration::from_secs(60),
        || {
            let before = seen();
            sleep(Duration::from_secs(2));
            (before.0 > 0 && seen() == before).then_some(())
        },
    );
    let (asked, seen) = (app.asked(), load.stop());
    println!(
        "measured: {asked} of {} requests went there, {} failed, the slowest took {:?}",
        seen.ok,
        seen.failed.len(),
        seen.slowest
    );
    seen
}
