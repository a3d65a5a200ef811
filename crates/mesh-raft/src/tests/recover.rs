//! Tests for recovery with a single server.

use std::path::Path;

use mesh_core::revision::Revision;
use mesh_core::trust::Revoked;

use super::*;
use crate::recover::RecoverError;
use crate::wal::Wal;

impl TestCluster {
    fn raft_dir(&self, id: u64) -> std::path::PathBuf {
        self.machines[&id].dir.path().join("raft")
    }

    fn recovery(&self, id: u64) -> Result<Recovery, RecoverError> {
        let identity = ServerIdentity {
            id,
            name: name(id),
            trust_domain: self.ca.trust_domain.clone(),
            datacenter: self.ca.datacenter.clone(),
        };
        Recovery::open(&self.raft_dir(id), identity, self.options.level)
    }

    pub(super) fn node_of(&self, id: u64) -> ServerNode {
        let ServerRecord { name, raft_address, api_address, .. } = self.record(id);
        ServerNode { name, raft_address, api_address }
    }
}

/// Returns a stopped cluster of three servers with forty writes.
async fn stopped_cluster() -> TestCluster {
    let mut world =
        TestCluster::with_voters(3, Options { checkpoint_every: 15, ..Options::default() }).await;
    for number in 0..40 {
        world.nodes[&1].propose(admin(), numbered(number)).await.unwrap();
    }
    world.converge().await;
    for id in 1..=3 {
        world.halt(id).await;
    }
    world
}

#[tokio::test(flavor = "multi_thread")]
async fn recovered_server_keeps_its_data_and_excludes_the_others() {
    let mut world = stopped_cluster().await;
    let recovery = world.recovery(2).unwrap();
    let (last, before) = (recovery.last(), recovery.state().clone());
    assert_eq!(recovery.voters(), 3);
    let others: Vec<_> = recovery.others().map(|node| node.name.clone()).collect();
    assert_eq!(others, [name(1), name(3)]);
    // The servers were given new addresses.
    let (raft_address, api_address) = ("10.9.0.2:7301".to_owned(), "10.9.0.2:7300".to_owned());
    let moved = ServerNode { name: name(2), raft_address, api_address };
    let revision = recovery.carry_out(2, moved.clone()).unwrap();
    assert_eq!(revision, Revision::new(2, last + 1));

    world.boot(2, Start::Resume).await.unwrap();
    let alone = world.nodes[&2].clone();
    until("it leads alone", || alone.is_leader()).await;
    let members: Vec<_> = alone.members().into_iter().map(|member| member.node).collect();
    assert_eq!(members, std::slice::from_ref(&moved));
    let state = alone.state();
    let record = state.servers.get(&name(2)).unwrap();
    assert_eq!(
        (&record.raft_address, &record.api_address),
        (&moved.raft_address, &moved.api_address)
    );
    assert!((0..40).all(|number| holds(&alone, number)) && state.tokens == before.tokens);
    assert_eq!(state.servers.len(), 1);
    for id in [1, 3] {
        let denied = Revoked::Key(KeyHash([id; 32]));
        assert!(state.revoked.iter().any(|one| one.what == denied), "the key of {id}");
    }
    let written = alone.propose(admin(), numbered(100)).await.unwrap().revision().unwrap();
    assert!(written > revision && written.epoch == 2, "{written}");

    // The two abandoned servers restart from their disks. They form a majority of the old cluster
    // but are not part of the new one.
    world.boot(1, Start::Resume).await.unwrap();
    world.boot(3, Start::Resume).await.unwrap();
    until("the old cluster elects a leader", || {
        [1, 3].iter().any(|id| world.nodes[id].is_leader())
    })
    .await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(
        alone.is_leader() && alone.state().revision == written,
        "the recovered server followed the old cluster"
    );
    assert!(!holds(&world.nodes[&1], 100));
    for id in [1, 3] {
        world.halt(id).await;
    }

    // The recovered server survives a restart.
    world.halt(2).await;
    world.boot(2, Start::Resume).await.unwrap();
    until("it leads again", || world.nodes[&2].is_leader()).await;
    assert!(holds(&world.nodes[&2], 100) && holds(&world.nodes[&2], 39));
    world.end().await;
}

/// The checkpoint is the commit point. With it, a log that ends earlier is repaired; without it,
/// nothing has changed.
#[tokio::test(flavor = "multi_thread")]
async fn crash_during_recovery_leaves_old_or_new_cluster() {
    let mut world = stopped_cluster().await;
    let (wal, kept) = (world.raft_dir(1).join("wal"), world.raft_dir(1).join("wal.before"));
    copy(&wal, &kept);
    let recovery = world.recovery(1).unwrap();
    let index = recovery.carry_out(2, world.node_of(1)).unwrap().index;
    // The log as it was when the checkpoint was written: only the vote is new.
    let [after, before] = [&wal, &kept].map(|dir| Wal::open(dir, Default::default()).unwrap());
    before.save_vote_blocking(after.state().unwrap().vote.unwrap()).unwrap();
    for log in [after, before] {
        log.close().unwrap();
    }
    std::fs::remove_dir_all(&wal).unwrap();
    std::fs::rename(&kept, &wal).unwrap();
    world.boot(1, Start::Resume).await.unwrap();
    until("it leads alone", || world.nodes[&1].is_leader()).await;
    assert_eq!(world.nodes[&1].members().len(), 1);
    assert!((0..40).all(|number| holds(&world.nodes[&1], number)));
    assert!(world.nodes[&1].metrics().last_log > Some(index));
    world.halt(1).await;

    // Nothing was carried out on this server, so the old cluster continues.
    let recovery = world.recovery(2).unwrap();
    let before = recovery.state().revision;
    drop(recovery);
    world.boot(2, Start::Resume).await.unwrap();
    world.boot(3, Start::Resume).await.unwrap();
    until("the remaining two elect a leader", || {
        [2, 3].iter().any(|id| world.nodes[id].is_leader())
    })
    .await;
    assert_eq!(world.nodes[&2].state().revision, before);
    world.end().await;
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_or_empty_disk_is_rejected() {
    let mut world = TestCluster::new(Options::default()).await;
    let busy = world.recovery(1).unwrap_err();
    assert!(matches!(busy, RecoverError::Wal(_)), "{busy:?}");
    assert!(busy.to_string().contains("is meshd stopped"), "{busy}");
    world.halt(1).await;
    let same = world.recovery(1).unwrap().carry_out(1, world.node_of(1));
    assert!(same.is_err(), "the epoch must rise");
    std::fs::rename(world.raft_dir(1).join("wal"), world.raft_dir(1).join("gone")).unwrap();
    let lost = world.recovery(1).unwrap_err();
    assert!(matches!(lost, RecoverError::Identity(IdentityError::DiskLost { .. })), "{lost:?}");
    let machine = TestHost { dir: TempDir::new().unwrap(), ..world.machines.remove(&1).unwrap() };
    world.machines.insert(2, machine);
    std::fs::create_dir_all(world.raft_dir(2)).unwrap();
    let empty = world.recovery(2).unwrap_err();
    assert!(matches!(empty, RecoverError::Empty), "{empty:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_survive_snapshot_transfer_and_recovery() {
    let mut world = TestCluster::new(Options { checkpoint_every: 15, ..Options::default() }).await;
    let put = |id| testing::put_secret("web", id, None, b"sealed");
    let first = world.nodes[&1].propose(admin(), put("in-snapshot")).await.unwrap();
    write_past(&world.nodes[&1], first.revision().unwrap().index, 0).await;
    world.join(2).await;
    world.nodes[&1].propose(admin(), put("in-log")).await.unwrap();
    world.converge().await;
    let before = world.nodes[&1].cluster_state();
    for id in 1..=2 {
        world.halt(id).await;
    }
    world.recovery(2).unwrap().carry_out(2, world.node_of(2)).unwrap();
    world.boot(2, Start::Resume).await.unwrap();
    assert!(!before.extensions.is_empty());
    assert_eq!(world.nodes[&2].cluster_state().extensions, before.extensions);
    world.end().await;
}
