//! Tests for membership changes.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn late_joiner_catches_up_from_snapshot() {
    let options = Options { checkpoint_every: 20, ..Options::default() };
    let mut world = TestCluster::with_voters(2, options).await;
    for number in 0..120 {
        world.nodes[&1].propose(admin(), numbered(number)).await.unwrap();
    }
    let leader = world.leader().await;
    write_past(&world.nodes[&leader], 30, 120).await;
    world.join(3).await;
    let latecomer = &world.nodes[&3];
    until("the new server has all writes", || (0..120).all(|number| holds(latecomer, number)))
        .await;
    assert!(latecomer.metrics().checkpoint > Some(30), "{:?}", latecomer.metrics());
    world.converge().await;
    world.halt(3).await;
    world.boot(3, Start::Resume).await.unwrap();
    world.leader().await;
    world.converge().await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_are_added_once_and_removed_permanently() {
    let world = TestCluster::with_voters(3, Options::default()).await;
    // Adding again changes nothing.
    world.nodes[&2].admit(world.record(3)).await.unwrap();
    let members = world.nodes[&1].members();
    assert!(members.iter().all(|member| member.voter), "{members:?}");
    assert_eq!(members.len(), 3);
    let reused = ServerRecord { id: 4, ..world.record(3) };
    let error = world.nodes[&1].admit(reused).await.unwrap_err();
    assert!(error.contains("remove it first"), "{error}");

    let leader = world.leader().await;
    let asked = world.follower().await;
    world.nodes[&asked].remove_server(name(leader), admin(), None).await.unwrap();
    let rest = || world.nodes.values().filter(|node| node.id() != leader);
    until("two are left", || rest().all(|node| node.members().len() == 2)).await;
    until("the record is gone", || {
        rest().all(|node| !node.state().servers.contains_key(&name(leader)))
    })
    .await;
    rest().next().unwrap().propose(admin(), numbered(1)).await.unwrap();
    let removed = &world.nodes[&leader];
    let refused = removed.propose_within(admin(), numbered(2), Duration::from_secs(1)).await;
    assert!(refused.is_err(), "{refused:?}");
    world.end().await;
}

/// The leader stops between the two halves of a promotion, and no other change is requested.
/// Releases up to 0.1.3 promote in two halves.
#[tokio::test(flavor = "multi_thread")]
async fn interrupted_promotion_is_completed() {
    let mut world = TestCluster::new(Options::default()).await;
    world.boot(2, Start::Join).await.unwrap();
    world.nodes[&1].admit(world.record(2)).await.unwrap();
    until("it follows", || world.nodes[&2].state().mesh.is_some()).await;
    world.cut(2, true);
    let nodes = BTreeMap::from([1, 2].map(|id| (id, world.node_of(id))));
    let joint = openraft::Membership::new(vec![[1].into(), [1, 2].into()], nodes).unwrap();
    let raft = &world.nodes[&1].cluster.raft;
    let promotion = raft.append_membership(joint, openraft::EntryPayload::Blank, []);
    let promoted = tokio::time::timeout(Duration::from_secs(2), promotion).await;
    assert!(promoted.is_err(), "{promoted:?}");
    world.halt(1).await;
    world.cut(2, false);
    world.boot(1, Start::Resume).await.unwrap();
    let leader = &world.nodes[&1];
    until("the server leads with a joint configuration", || {
        leader.is_leader() && leader.metrics().joint
    })
    .await;
    leader.settle().await.unwrap();
    until("the change is complete", || !leader.metrics().joint).await;
    assert!(leader.members().iter().all(|member| member.voter), "{:?}", leader.members());
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_voter_cannot_be_removed() {
    let world = TestCluster::new(Options::default()).await;
    let error = world.nodes[&1].remove_server(name(1), admin(), None).await.unwrap_err();
    assert!(error.contains("only voter"), "{error}");
    world.end().await;
}
