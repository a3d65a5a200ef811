//! Tests for interrupted snapshots, which a real network only produces by luck.

use super::net::Snapshots;
use super::*;

/// Writes until the other logs are purged past everything that `follower` has, so that it needs a
/// snapshot. Returns the last number written.
async fn outrun(world: &World, follower: u64, mut number: usize) -> usize {
    let others = || world.nodes.values().filter(|node| node.id() != follower);
    let has = || world.nodes[&follower].metrics().last_log;
    while !others().all(|node| node.metrics().purged > has()) {
        number += 1;
        assert!(number < 2_000, "no log was cut");
        others().next().unwrap().propose(admin(), numbered(number)).await.unwrap();
    }
    number
}

/// Partitions the leader as its snapshot arrives, so that another server becomes leader and sends
/// one.
async fn cut_short(lab: &Arc<Lab>) {
    let world = World::simulated(3, options(), Arc::clone(lab)).await;
    let mut last = 0;
    for round in 1..=2 {
        let follower = world.follower().await;
        world.cut(follower, true);
        last = outrun(&world, follower, last).await;
        lab.net.ambush_snapshot();
        world.cut(follower, false);
        until("it has all", || holds(&world.nodes[&follower], last)).await;
        let Snapshots { lost, taken, .. } = lab.net.snapshots();
        assert!(lost == round && taken >= round, "round {round}: {lost} lost, {taken} taken");
        lab.net.mend();
        world.leader().await;
        world.converge().await;
    }
}

#[test]
fn interrupted_snapshot_is_sent_again() {
    for seed in 1..=2 {
        let runtime = jumping(seed);
        let _inside = runtime.enter();
        let lab = Lab::new(seed);
        runtime.block_on(cut_short(&lab));
        lab.ledger.judge().unwrap();
    }
}
