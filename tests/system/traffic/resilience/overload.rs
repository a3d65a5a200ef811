//! Twice as many calls as a service bears: what policy refuses keeps the others from being late.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mesh_tests::faulty_apps::{App, Does};
use mesh_tests::load::Load;

use super::{Scene, port};
use crate::alone;

const AT_ONCE: u32 = 4;
const TAKES: Duration = Duration::from_millis(40);
/// Where all of them wait for the service, most are answered later than anybody wants to know.
const CALLERS: u32 = 80;
const LATE: &str = "timeout = \"250ms\"";
/// The part of its capacity that must be left in good answers, in percent.
const LEFT_PERCENT: f64 = 90.0;

#[test]
fn twice_the_capacity_leaves_most_of_it_in_good_answers() {
    let _turn = alone();
    let Some(scene) = Scene::start(1) else { return };
    let app = App::start(&scene.back, port(1), Does::Work { takes: TAKES, at_once: AT_ONCE });
    scene.apply(LATE);
    // each connection asks again as soon as it is answered, and some always wait
    let capacity = good(scene.load(1_000, 2 * AT_ONCE));
    println!("measured: {capacity:.0} calls a second, {} in all", app.asked());
    let rate = (2.0 * capacity) as u32;
    for (name, keys, is_guarded) in [
        // Above what the service does at once: a call has its place on the way there and back too,
        // and with just as many the service would be idle for as long as that takes on this machine.
        ("a fixed limit", "circuit = { max_requests = 8, max_pending = 4 }", true),
        ("a learned limit", "concurrency = \"adaptive\"\ncircuit = { max_pending = 8 }", true),
        // the last, as the service goes on with what nobody waits for any more
        ("no limit", "", false),
    ] {
        scene.apply(&format!("{LATE}\n{keys}"));
        let left = good(scene.load(rate, CALLERS)) / capacity * 100.0;
        println!("measured: at {rate} calls a second, {name} leaves {left:.0} % of capacity");
        let is_left = left >= LEFT_PERCENT;
        assert_eq!(is_left, is_guarded, "{name} leaves {left:.0} %, the bound is {LEFT_PERCENT}");
    }
}

/// Good answers in a second, once the load has lasted a while.
fn good(load: Load) -> f64 {
    sleep(Duration::from_secs(3));
    let (began, before) = (Instant::now(), load.seen().ok);
    sleep(Duration::from_secs(5));
    let rate = (load.seen().ok - before) as f64 / began.elapsed().as_secs_f64();
    load.stop();
    rate
}
