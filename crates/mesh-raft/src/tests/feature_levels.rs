//! Tests with servers of two releases. Content that a release does not support halts it with an
//! error that says what to do.

use mesh_core::command::{Rejected, ReplaceServer1, SetServerLevel1};
use openraft::EntryPayload;
use openraft::alias::EntryOf;

use super::*;
use crate::peers::describe;
use crate::types::Payload;
use crate::wal::Wal;

fn of_level_2() -> CommandKind {
    CommandKind::ReplaceServer1(ReplaceServer1 {
        enrol: EnrolServer1 {
            token: "none".parse().unwrap(),
            secret: KeyHash([0; 32]),
            name: name(9),
            api_address: "127.0.0.1:9".to_owned(),
            raft_address: "127.0.0.1:9".to_owned(),
            key: KeyHash([9; 32]),
            feature_level: 2,
        },
        replaces: 1,
    })
}

impl TestCluster {
    /// Creates a mesh of three servers that support `levels`, with level 1 active.
    async fn of_levels(levels: [u32; 3]) -> Self {
        let mut world = Self::with_voters(3, Options { level: 1, ..Options::default() }).await;
        for (id, level) in (1..).zip(levels) {
            if level != 1 {
                world.reboot(id, level).await.unwrap();
            }
        }
        let end = Instant::now() + Duration::from_secs(10);
        while world.leader().await != 1 {
            assert!(Instant::now() < end, "server 1 did not become leader");
            // Another leader may have been elected in the meantime.
            let _moved = world.nodes[&1].transfer(Some(name(1))).await;
        }
        world
    }

    /// Stops the server if it is running, and starts it as a release that supports `level`.
    async fn reboot(&mut self, id: u64, level: u32) -> Result<(), OpenError> {
        if let Some(node) = self.nodes.remove(&id) {
            // A halted server returns an error.
            let _ended = node.shutdown().await;
        }
        self.options.level = level;
        let booted = self.boot(id, Start::Resume).await;
        self.options.level = 1;
        booted
    }

    /// Makes all servers announce level 2, whether or not they support it, and activates that
    /// level.
    async fn raise(&self, by: &Node) {
        for id in 1..=3 {
            let set = SetServerLevel1 { server: name(id), level: 2 };
            let kind = CommandKind::SetServerLevel1(set);
            by.propose(Principal::Server(name(id)), kind).await.unwrap();
        }
        let raise = CommandKind::SetFeatureLevel1(2);
        by.propose(Principal::Server(by.name().clone()), raise).await.unwrap();
    }
}

async fn halted(failed: impl Future<Output = NodeFailed>) -> String {
    let failed = tokio::time::timeout(Duration::from_secs(10), failed).await;
    match failed.expect("the server must halt") {
        NodeFailed::Halted(reason) => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_command_is_rejected_until_all_servers_support_it() {
    let world = TestCluster::of_levels([2, 2, 1]).await;
    for id in [1, 3] {
        let refused = world.nodes[&id].propose(admin(), of_level_2()).await.unwrap_err();
        let want = Rejected::FeatureLevel { now: 1, found: 2 };
        assert!(matches!(&refused, ProposeError::Rejected(reason) if *reason == want), "{refused}");
    }
    let early = CommandKind::SetFeatureLevel1(2);
    let by = Principal::Server(name(1));
    let refused = world.nodes[&1].propose(by, early).await.unwrap_err();
    let behind = matches!(refused, ProposeError::Rejected(Rejected::ServerBehind { .. }));
    assert!(behind, "{refused}");
    world.converge().await;
    world.end().await;
}

/// The third server announces level 2 without supporting it. Unsupported content halts it, whether
/// it arrives in the state or as an entry, and nothing is lost once it is upgraded.
#[tokio::test(flavor = "multi_thread")]
async fn unsupported_level_halts_server_until_upgrade() {
    let mut world = TestCluster::of_levels([2, 2, 1]).await;
    let failed = world.nodes[&3].failed();
    let leading = world.nodes[&1].clone();
    world.raise(&leading).await;
    let reason = halted(failed).await;
    assert!(
        reason.contains("the state after entry") && reason.contains("feature level 2"),
        "{reason}"
    );
    assert!(reason.contains("install the release that the other servers run"), "{reason}");
    world.nodes[&2].propose(admin(), numbered(1)).await.unwrap();

    let again = world.reboot(3, 1).await;
    let reason = match again {
        Ok(()) => halted(world.nodes[&3].failed()).await,
        Err(error) => describe(&error),
    };
    assert!(reason.contains("install the release"), "{reason}");

    world.reboot(3, 2).await.unwrap();
    until("it caught up", || holds(&world.nodes[&3], 1)).await;
    world.converge().await;
    let back = world.reboot(2, 1).await.map(|()| world.nodes[&2].failed());
    let reason = match back {
        Ok(failed) => halted(failed).await,
        Err(error) => describe(&error),
    };
    assert!(
        reason.contains("supports 1: install the release"),
        "an active level is permanent: {reason}"
    );
    world.reboot(2, 2).await.unwrap();
    world.leader().await;
    world.converge().await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unsupported_entry_never_enters_the_log() {
    let mut world = TestCluster::of_levels([2, 2, 1]).await;
    world.cut(3, true);
    let failed = world.nodes[&3].failed();
    let some = world.nodes[&1].clone();
    world.raise(&some).await;
    let refused = some.propose(admin(), of_level_2()).await.unwrap_err();
    assert!(matches!(refused, ProposeError::Rejected(_)), "in the log, and rejected: {refused}");
    world.cut(3, false);
    let reason = halted(failed).await;
    assert!(reason.contains("requires feature level 2"), "{reason}");
    let _ended = world.nodes.remove(&3).unwrap().shutdown().await;
    let wal = world.machines[&3].dir.path().join("raft/wal");
    let wal = Wal::open(&wal, world.options.wal.clone()).unwrap();
    for (index, body) in wal.read(.., usize::MAX).unwrap() {
        let entry: EntryOf<RaftConfig> = codec::decode(&body).unwrap();
        let known = match entry.payload {
            EntryPayload::Normal(Payload(command)) => command.level() == 1,
            EntryPayload::Blank | EntryPayload::Membership(_) => true,
        };
        assert!(known, "entry {index} was written to the log");
    }
    wal.close().unwrap();
    world.reboot(3, 2).await.unwrap();
    world.leader().await;
    world.converge().await;
    world.end().await;
}

/// While level 1 is active, a server can be downgraded to the previous release and keep its data.
#[tokio::test(flavor = "multi_thread")]
async fn downgrade_works_until_new_level_is_active() {
    let mut world = TestCluster::of_levels([2, 2, 2]).await;
    world.nodes[&1].propose(admin(), numbered(1)).await.unwrap();
    world.nodes[&1].checkpoint().await.unwrap();
    until("a checkpoint", || world.nodes[&1].metrics().checkpoint.is_some()).await;
    for id in 1..=3 {
        world.reboot(id, 1).await.unwrap();
        world.leader().await;
    }
    world.nodes[&3].propose(admin(), numbered(2)).await.unwrap();
    world.converge().await;
    assert!(holds(&world.nodes[&1], 1) && holds(&world.nodes[&1], 2));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn table_change_is_forwarded_only_from_level_5_and_survives_a_restart() {
    use mesh_core::command::{InstanceSync, SyncInstances1, TableChange};
    use mesh_core::testing::{agent, enrol, join_node, spec, token};

    let mut world = TestCluster::of_levels([5, 5, 5]).await;
    let follower = world.nodes[&2].clone();
    let mut join = token("t", join_node(None, &["*"]));
    (join.made_at, join.expires_at) =
        (follower.state().clock, follower.state().clock.plus(600_000));
    follower.propose(admin(), CommandKind::CreateToken1(join)).await.unwrap();
    follower
        .propose(Principal::Anonymous, CommandKind::EnrolNode1(enrol("t", "n-1", 77)))
        .await
        .unwrap();
    let (node, upsert) = ("n-1".parse().unwrap(), vec![spec("web-1", "web", &[])]);
    let sync = InstanceSync::new(SyncInstances1 { node, upsert, remove: Vec::new() }, [].into());
    let entry = TableChange::SyncInstances(sync).proposed_by(agent("n-1"), None);
    let early = follower.propose_entry(entry.clone()).await.unwrap_err();
    assert!(matches!(early, ProposeError::Rejected(Rejected::FeatureLevel { found: 5, .. })));

    for id in 1..=3 {
        let set = CommandKind::SetServerLevel1(SetServerLevel1 { server: name(id), level: 5 });
        follower.propose(Principal::Server(name(id)), set).await.unwrap();
    }
    follower.propose(Principal::Server(name(1)), CommandKind::SetFeatureLevel1(5)).await.unwrap();
    follower.linearizable(Duration::from_secs(10)).await.unwrap();
    follower.propose_entry(entry).await.unwrap();
    world.reboot(3, 5).await.unwrap();
    world.nodes[&3].linearizable(Duration::from_secs(30)).await.unwrap();
    assert!(world.nodes[&3].state().has_service(&"web".parse().unwrap()));
}
