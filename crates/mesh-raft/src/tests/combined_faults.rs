//! Tests with combined faults: interrupted snapshots, and membership changes during partitions.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::AtomicUsize;

use tokio::task::JoinSet;

use super::*;

/// A writer on every running server, and the writes that were acknowledged.
struct Writers {
    stop: Arc<AtomicBool>,
    next: Arc<AtomicUsize>,
    acknowledged: Arc<Mutex<Vec<usize>>>,
    tasks: JoinSet<()>,
}

impl Writers {
    fn start(world: &TestCluster) -> Self {
        let mut writers = Self {
            stop: Arc::default(),
            next: Arc::default(),
            acknowledged: Arc::default(),
            tasks: JoinSet::new(),
        };
        world.nodes.values().for_each(|node| writers.add_writer(node));
        writers
    }

    /// Adds a writer on `node`.
    fn add_writer(&mut self, node: &Node) {
        let (stop, next) = (Arc::clone(&self.stop), Arc::clone(&self.next));
        let (acknowledged, node) = (Arc::clone(&self.acknowledged), node.clone());
        self.tasks.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let number = next.fetch_add(1, Ordering::Relaxed);
                let wrote =
                    node.propose_within(admin(), numbered(number), Duration::from_secs(2)).await;
                match wrote {
                    Ok(_) => acknowledged.lock().unwrap().push(number),
                    // A server that is down fails immediately.
                    Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        });
    }

    async fn stop(self) -> Vec<usize> {
        self.stop.store(true, Ordering::Relaxed);
        self.tasks.join_all().await;
        Arc::try_unwrap(self.acknowledged).unwrap().into_inner().unwrap()
    }
}

fn assert_all_hold(world: &TestCluster, acknowledged: &[usize]) {
    for node in world.nodes.values() {
        let lost: Vec<_> = acknowledged.iter().filter(|number| !holds(node, **number)).collect();
        assert!(lost.is_empty(), "{} lost {lost:?}", node.name());
    }
}

/// A follower that has fallen behind the others' logs receives a snapshot under load, and the
/// leader is partitioned at about the same time. This runs twice. The simulation has a variant that
/// partitions the leader exactly as the snapshot arrives.
#[tokio::test(flavor = "multi_thread")]
async fn snapshot_under_load_survives_leader_partition() {
    let world =
        TestCluster::with_voters(3, Options { checkpoint_every: 20, ..Options::default() }).await;
    let follower = world.follower().await;
    let writers = Writers::start(&world);
    for round in 0..2 {
        world.cut(follower, true);
        let last = || world.nodes[&follower].metrics().last_log;
        let others = || world.nodes.values().filter(|node| node.id() != follower);
        until("the other logs are purged past the follower", || {
            others().all(|node| node.metrics().purged > last())
        })
        .await;
        let had = last();
        let leading = others().find(|node| node.is_leader()).map(Node::id);
        world.cut(follower, false);
        // Wait a few milliseconds, so that the partition hits before, during or after the snapshot
        // transfer.
        tokio::time::sleep(Duration::from_millis(5 + 40 * round)).await;
        if let Some(leader) = leading {
            world.cut(leader, true);
            tokio::time::sleep(Duration::from_millis(1500)).await;
            world.cut(leader, false);
        }
        let wanted = world.leader().await;
        let wanted = world.nodes[&wanted].metrics().applied;
        until("it caught up", || world.nodes[&follower].metrics().applied >= wanted).await;
        // No log continues from what the follower had, not even its own, so it must have installed
        // a snapshot.
        until("its log begins later", || world.nodes[&follower].metrics().purged > had).await;
    }
    let acknowledged = writers.stop().await;
    world.leader().await;
    world.converge().await;
    assert!(acknowledged.len() > 10, "only {} writes", acknowledged.len());
    assert_all_hold(&world, &acknowledged);
    world.end().await;
}

/// SplitMix64.
struct SplitMix64(u64);

impl SplitMix64 {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) as usize % bound
    }

    fn pick(&mut self, of: &BTreeSet<u64>) -> u64 {
        let at = self.below(of.len());
        of.iter().nth(at).copied().unwrap()
    }
}

impl TestCluster {
    /// Enrolls and starts a server with a new ID. It is not a member yet.
    async fn enrol(&mut self, id: u64) {
        self.boot(id, Start::Join).await.unwrap();
        let (record, by) = (self.record(id), self.nodes[&self.any_leader().await].clone());
        let join = token(&format!("join{id}"), TokenGrant::JoinServer { server: None });
        by.propose(admin(), CommandKind::CreateToken1(join.clone())).await.unwrap();
        let enrol = CommandKind::EnrolServer1(EnrolServer1 {
            token: join.id,
            secret: join.secret,
            name: record.name,
            api_address: record.api_address,
            raft_address: record.raft_address,
            key: record.key,
            feature_level: record.feature_level,
        });
        let outcome = by.propose(Principal::Anonymous, enrol).await.unwrap();
        assert!(matches!(outcome, Outcome::Server { id: found, .. } if found == id));
    }

    async fn any_leader(&self) -> u64 {
        let leads = || self.nodes.values().find(|node| node.is_leader()).map(Node::id);
        until("a leader", || leads().is_some()).await;
        leads().unwrap()
    }
}

/// Randomly, by seed, admits, promotes and removes members, transfers leadership, and partitions
/// one server at a time. An acknowledged change is in effect and an unacknowledged one may be. At
/// the end, all members have all acknowledged writes.
#[tokio::test(flavor = "multi_thread")]
async fn random_membership_changes_lose_no_writes() {
    for seed in 1..=2 {
        let mut draw = SplitMix64(seed);
        let mut world =
            TestCluster::with_voters(3, Options { checkpoint_every: 50, ..Options::default() })
                .await;
        let mut writers = Writers::start(&world);
        let (mut members, mut last_id): (BTreeSet<u64>, u64) = ([1, 2, 3].into(), 3);
        for _ in 0..8 {
            let by = world.any_leader().await;
            let by = world.nodes[&by].clone();
            match draw.below(4) {
                0 if members.len() < 5 => {
                    last_id += 1;
                    world.enrol(last_id).await;
                    by.admit(world.record(last_id)).await.unwrap();
                    by.promote(last_id).await.unwrap();
                    members.insert(last_id);
                    writers.add_writer(&world.nodes[&last_id]);
                }
                1 if members.len() > 3 => {
                    let id = draw.pick(&members);
                    by.remove_server(name(id), admin(), None).await.unwrap();
                    members.remove(&id);
                    world.halt(id).await;
                }
                2 => {
                    let id = draw.pick(&members);
                    // The target may have just fallen behind.
                    let _moved = by.transfer(Some(name(id))).await;
                }
                _ => {
                    let id = draw.pick(&members);
                    world.cut(id, true);
                    tokio::time::sleep(Duration::from_millis(1500)).await;
                    world.cut(id, false);
                    // Removing another server would be rejected while this one is considered dead.
                    until("the server responds again", || {
                        let answers = |node: &Node| {
                            let all = node.members();
                            all.iter().all(|m| m.heard.is_some_and(|h| h.as_millis() < 500))
                        };
                        world.nodes.values().any(|node| node.is_leader() && answers(node))
                    })
                    .await;
                }
            }
        }
        let acknowledged = writers.stop().await;
        world.leader().await;
        for node in world.nodes.values() {
            node.linearizable(Duration::from_secs(5)).await.unwrap();
        }
        world.converge().await;
        assert!(acknowledged.len() > 10, "seed {seed}: only {} writes", acknowledged.len());
        assert_all_hold(&world, &acknowledged);
        for node in world.nodes.values() {
            let found: BTreeSet<u64> =
                node.members().iter().filter(|one| one.voter).map(|one| one.id).collect();
            assert_eq!(found, members, "seed {seed}, by {}", node.name());
            let recorded: BTreeSet<u64> =
                node.state().servers.values().map(|record| record.id).collect();
            assert_eq!(recorded, members, "seed {seed}, the state of {}", node.name());
        }
        world.end().await;
    }
}
