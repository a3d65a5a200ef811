//! Runs writers and readers while servers are partitioned, restarted and made leader. Acknowledged
//! writes must persist, and every linearizable read must show them.

use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;

use tokio::task::JoinSet;

use super::*;

/// The numbers of the acknowledged writes and of those that definitely failed.
#[derive(Default)]
struct WriteHistory {
    next: AtomicUsize,
    acknowledged: Mutex<Vec<usize>>,
    refused: Mutex<Vec<usize>>,
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_persist_and_failed_ones_never_appear() {
    let options = Options { checkpoint_every: 50, ..Options::default() };
    let mut world = TestCluster::with_voters(3, options).await;
    let seen = Arc::new(WriteHistory::default());
    for round in 0..6 {
        let stop = Arc::new(AtomicBool::new(false));
        let mut writers = JoinSet::new();
        for node in world.nodes.values().cloned() {
            writers.spawn(read(node.clone(), Arc::clone(&seen), Arc::clone(&stop)));
            writers.spawn(write(node, Arc::clone(&seen), Arc::clone(&stop)));
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
        let victim = round % 3 + 1;
        match round % 3 {
            0 => {
                world.cut(victim, true);
                tokio::time::sleep(Duration::from_millis(1500)).await;
                world.cut(victim, false);
            }
            1 => {
                // This fails if another leader is elected in the meantime, which serves the test
                // equally well.
                let _ = world.nodes[&1].transfer(Some(name(victim))).await;
            }
            _ => {
                world.halt(victim).await;
                world.boot(victim, Start::Resume).await.unwrap();
            }
        }
        stop.store(true, Ordering::Relaxed);
        writers.join_all().await;
    }
    world.leader().await;
    for node in world.nodes.values() {
        node.linearizable(Duration::from_secs(5)).await.unwrap();
    }
    world.converge().await;
    let acknowledged = seen.acknowledged.lock().unwrap().clone();
    let refused = seen.refused.lock().unwrap().clone();
    assert!(acknowledged.len() > 50, "only {} writes", acknowledged.len());
    for node in world.nodes.values() {
        let lost: Vec<_> = acknowledged.iter().filter(|n| !holds(node, **n)).collect();
        assert!(lost.is_empty(), "{} lost {lost:?}", node.name());
        let ghosts: Vec<_> = refused.iter().filter(|n| holds(node, **n)).collect();
        assert!(ghosts.is_empty(), "{} holds {ghosts:?}", node.name());
    }
    world.end().await;
}

/// Asserts that a linearizable read on any server shows everything acknowledged before it started.
async fn read(node: Node, seen: Arc<WriteHistory>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        let told: Vec<usize> =
            seen.acknowledged.lock().unwrap().iter().rev().take(50).copied().collect();
        if node.linearizable(Duration::from_secs(2)).await.is_ok() {
            let missing: Vec<_> = told.iter().filter(|n| !holds(&node, **n)).collect();
            assert!(missing.is_empty(), "{} reads without {missing:?}", node.name());
        } else {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

async fn write(node: Node, seen: Arc<WriteHistory>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        let number = seen.next.fetch_add(1, Ordering::Relaxed);
        let led = node.is_leader();
        match node.propose_within(admin(), numbered(number), Duration::from_secs(2)).await {
            Ok(_) => {
                let leads = led && node.is_leader();
                assert!(!leads || holds(&node, number), "it did not read its own write");
                seen.acknowledged.lock().unwrap().push(number);
            }
            Err(ProposeError::Unknown(_)) => {}
            Err(ProposeError::Rejected(reason)) => panic!("{reason}"),
            Err(_) => {
                seen.refused.lock().unwrap().push(number);
                // A server that is down fails immediately.
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }
}
