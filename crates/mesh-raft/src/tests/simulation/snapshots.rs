//! Tests for interrupted snapshots, which a real network only produces by luck.

use super::net::Snapshots;
use super::*;

/// Writes until the other logs are purged past everything that `follower` has, so that it needs a
/// snapshot. Returns the last number written.
async fn write_past_follower(world: &TestCluster, follower: u64, mut number: usize) -> usize {
    let others = || world.nodes.values().filter(|node| node.id() != follower);
    let has = || world.nodes[&follower].metrics().last_log;
    while !others().all(|node| node.metrics().purged > has()) {
        number += 1;
        assert!(number < 2_000, "no log was purged");
        others().next().unwrap().propose(admin(), numbered(number)).await.unwrap();
    }
    number
}

/// Partitions the leader as its snapshot arrives, so that another server becomes leader and sends
/// one.
async fn interrupt_snapshots(lab: &Arc<Lab>) {
    let world = TestCluster::simulated(3, options(), Arc::clone(lab)).await;
    let mut last = 0;
    for round in 1..=2 {
        let follower = world.follower().await;
        world.cut(follower, true);
        last = write_past_follower(&world, follower, last).await;
        lab.net.interrupt_next_snapshot();
        world.cut(follower, false);
        until("the follower has all writes", || holds(&world.nodes[&follower], last)).await;
        let Snapshots { lost, taken, .. } = lab.net.snapshots();
        assert!(lost == round && taken >= round, "round {round}: {lost} lost, {taken} taken");
        lab.net.heal();
        world.leader().await;
        world.converge().await;
    }
}

#[test]
fn interrupted_snapshot_is_sent_again() {
    for seed in 1..=2 {
        let runtime = simulated_runtime(seed);
        let _inside = runtime.enter();
        let lab = Lab::new(seed);
        runtime.block_on(interrupt_snapshots(&lab));
        lab.ledger.verify().unwrap();
    }
}
