//! Sends twice a service's capacity, and checks that concurrency limits keep the admitted requests
//! from timing out.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mesh_tests::faulty_apps::{App, AppBehavior};
use mesh_tests::load::Load;

use super::{Scenario, port};
use crate::acquire_all_slots;

const AT_ONCE: u32 = 4;
const TAKES: Duration = Duration::from_millis(40);
/// The number of clients. If all of them queue at the service, most responses arrive after the
/// timeout.
const CALLERS: u32 = 80;
const TIMEOUT_POLICY: &str = "timeout = \"250ms\"";
/// The minimum goodput, as a percentage of capacity.
const GOODPUT_PERCENT_MIN: f64 = 90.0;

#[test]
fn concurrency_limit_preserves_goodput_under_overload() {
    let _turn = acquire_all_slots();
    let Some(scene) = Scenario::start(1) else { return };
    let app =
        App::start(&scene.back, port(1), AppBehavior::Work { takes: TAKES, at_once: AT_ONCE });
    scene.apply(TIMEOUT_POLICY);
    // Measure capacity with a closed loop in which some requests are always queued.
    let capacity = measure_goodput(scene.load(1_000, 2 * AT_ONCE));
    println!("measured: {capacity:.0} requests per second, {} in total", app.asked());
    let rate = (2.0 * capacity) as u32;
    for (name, keys, is_guarded) in [
        // The limit exceeds the service's concurrency, because a request also holds its permit in
        // transit. With an equal limit the service would be idle for that time.
        ("a fixed limit", "circuit = { max_requests = 8, max_pending = 4 }", true),
        ("an adaptive limit", "concurrency = \"adaptive\"\ncircuit = { max_pending = 8 }", true),
        // Run this last, because the service keeps working on abandoned requests.
        ("no limit", "", false),
    ] {
        scene.apply(&format!("{TIMEOUT_POLICY}\n{keys}"));
        let left = measure_goodput(scene.load(rate, CALLERS)) / capacity * 100.0;
        println!("measured: at {rate} requests per second, {name} leaves {left:.0} % of capacity");
        let is_left = left >= GOODPUT_PERCENT_MIN;
        assert_eq!(
            is_left, is_guarded,
            "{name} leaves {left:.0} %, the bound is {GOODPUT_PERCENT_MIN}"
        );
    }
}

/// Returns the successful responses per second after a warm-up.
fn measure_goodput(load: Load) -> f64 {
    sleep(Duration::from_secs(3));
    let (began, before) = (Instant::now(), load.seen().ok);
    sleep(Duration::from_secs(5));
    let rate = (load.seen().ok - before) as f64 / began.elapsed().as_secs_f64();
    load.stop();
    rate
}
