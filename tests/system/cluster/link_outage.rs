//! Tests a host whose link was down for long enough that TCP's retransmission backoff has grown
//! large.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mesh_tests::load::Load;
use mesh_tests::within;

use crate::acquire_slot;
use crate::world::{WEB_ORDERS, World, local};

/// The length of the outage. After it, the kernel's next retransmission is 12 s away, even if the
/// link is back.
const OUTAGE: Duration = Duration::from_secs(14);
/// The time for the host's agent to reconnect and regain its lease. Waiting for TCP's
/// retransmission would take eleven seconds.
const RECOVERY_MAX: Duration = Duration::from_secs(8);

#[test]
fn host_gets_traffic_soon_after_link_returns() {
    let _turn = acquire_slot();
    let Some(world) = World::start() else { return };
    let calls = || Load::start(&world.front(), local(WEB_ORDERS), "/load", 100, 10);
    let before = calls();
    sleep(Duration::from_secs(2));
    world.mesh.net.link("back", false);
    sleep(OUTAGE);
    world.mesh.net.link("back", true);
    let repaired = Instant::now();
    drop(before.stop());
    let back = within(RECOVERY_MAX, || world.mesh.reaches("front", WEB_ORDERS).then_some(()));
    assert!(
        back.is_some(),
        "no request succeeded within {RECOVERY_MAX:?} after the link came back"
    );
    let took = repaired.elapsed();
    let after = calls();
    sleep(Duration::from_secs(15));
    let seen = after.stop();
    let shown: Vec<_> = seen.failed.iter().take(3).collect();
    assert!(seen.failed.is_empty(), "{} failed once it was back: {shown:?}", seen.failed.len());
    assert!(seen.slowest < Duration::from_secs(2), "{:?}", seen.slowest);
    println!(
        "measured: reachable again {took:?} after an outage; then {} requests, none failed",
        seen.ok
    );
}
