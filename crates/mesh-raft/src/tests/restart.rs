//! Tests for what survives a restart, and for data directories that must not start.

use super::*;
use crate::wal::Wal;

#[tokio::test(flavor = "multi_thread")]
async fn full_cluster_restart_keeps_state() {
    let options = Options { checkpoint_every: 30, ..Options::default() };
    let mut world = TestCluster::with_voters(3, options).await;
    for number in 0..50 {
        let via = number as u64 % 3 + 1;
        world.nodes[&via].propose(admin(), numbered(number)).await.unwrap();
    }
    world.converge().await;
    let before = state_hash(&world.nodes[&1].state()).unwrap();
    for id in 1..=3 {
        world.halt(id).await;
    }
    for id in 1..=3 {
        world.boot(id, Start::Resume).await.unwrap();
    }
    world.leader().await;
    world.nodes[&1].linearizable(Duration::from_secs(5)).await.unwrap();
    world.converge().await;
    assert_eq!(state_hash(&world.nodes[&1].state()).unwrap(), before);
    world.nodes[&2].propose(admin(), numbered(99)).await.unwrap();
    world.converge().await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_server_restarts_from_checkpoint_and_log() {
    let mut world = TestCluster::new(Options::default()).await;
    world.nodes[&1].propose(admin(), numbered(1)).await.unwrap();
    world.nodes[&1].checkpoint().await.unwrap();
    until("a checkpoint", || world.nodes[&1].metrics().checkpoint.is_some()).await;
    world.nodes[&1].propose(admin(), numbered(2)).await.unwrap();
    let before = world.nodes[&1].state();
    world.halt(1).await;
    world.boot(1, Start::Resume).await.unwrap();
    world.leader().await;
    world.nodes[&1].linearizable(Duration::from_secs(5)).await.unwrap();
    assert_eq!(world.nodes[&1].state(), before);
    let backup = world.nodes[&1].checkpoint_bytes().await.unwrap();
    assert_eq!(decode_backup(&backup).unwrap(), *before);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_checkpoint_is_recovered_from_older_one_and_log() {
    let options = Options { checkpoint_every: 20, ..Options::default() };
    let mut world = TestCluster::new(options).await;
    for number in 0..110 {
        world.nodes[&1].propose(admin(), numbered(number)).await.unwrap();
    }
    write_past(&world.nodes[&1], 20, 110).await;
    let before = world.nodes[&1].state();
    world.halt(1).await;
    let root = world.machines[&1].dir.path().join("raft/checkpoints");
    let index = |path: &std::path::Path| -> u64 {
        let name = path.file_name().unwrap().to_str().unwrap();
        name.split_once('-').unwrap().0.parse().unwrap()
    };
    let paths = std::fs::read_dir(&root).unwrap().map(|entry| entry.unwrap().path());
    let newest = paths.max_by_key(|path| index(path)).unwrap().join("state.msgpack");
    let mut bytes = std::fs::read(&newest).unwrap();
    bytes[100] ^= 1;
    std::fs::write(&newest, bytes).unwrap();
    world.boot(1, Start::Resume).await.unwrap();
    world.leader().await;
    world.nodes[&1].linearizable(Duration::from_secs(5)).await.unwrap();
    assert_eq!(world.nodes[&1].state(), before);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_entries_do_not_stay_in_the_log() {
    const ENTRY: usize = 64 << 10;
    let options = Options { checkpoint_bytes: 1 << 20, ..Options::default() };
    let mut world = TestCluster::with_voters(3, options).await;
    let large = |number: usize| {
        let mut token = token(&format!("l{}", number % 4), TokenGrant::Api { role: Role::Viewer });
        token.note = "x".repeat(ENTRY);
        token
    };
    for number in 0..160 {
        if number >= 4 {
            let id = large(number).id;
            world.nodes[&1].propose(admin(), CommandKind::DeleteToken1(id)).await.unwrap();
        }
        let write = CommandKind::CreateToken1(large(number));
        world.nodes[&1].propose(admin(), write).await.unwrap();
        // Write slowly relative to the compaction check, or the log size would have no predictable
        // limit.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let live = |node: &Node| node.metrics().log_bytes;
    let written = 160 * ENTRY;
    for (id, node) in &world.nodes {
        until("the log is purged", || live(node) <= written / 2).await;
        assert!(node.metrics().purged.is_some(), "server {id}");
    }
    world.converge().await;
    let before = world.nodes[&1].state();
    for id in 1..=3 {
        world.halt(id).await;
    }
    for id in 1..=3 {
        world.boot(id, Start::Resume).await.unwrap();
    }
    world.leader().await;
    world.nodes[&1].linearizable(Duration::from_secs(5)).await.unwrap();
    assert_eq!(world.nodes[&1].state(), before);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_its_log_does_not_start() {
    let mut world = TestCluster::new(Options::default()).await;
    world.halt(1).await;
    let dir = world.machines[&1].dir.path().join("raft");
    std::fs::rename(dir.join("wal"), dir.join("gone")).unwrap();
    let lost =
        |error: &OpenError| matches!(error, OpenError::Identity(IdentityError::DiskLost { .. }));
    let error = world.boot(1, Start::Init).await.unwrap_err();
    assert!(lost(&error), "{error:?}");
    // A segment that was never renamed into place does not count as a log.
    std::fs::create_dir(dir.join("wal")).unwrap();
    std::fs::write(dir.join("wal/0000000000000001.wal.tmp"), "MESHWAL").unwrap();
    let error = world.boot(1, Start::Resume).await.unwrap_err();
    assert!(lost(&error), "{error:?}");
    std::fs::remove_dir_all(dir.join("wal")).unwrap();
    std::fs::rename(dir.join("gone"), dir.join("wal")).unwrap();
    std::fs::rename(dir.join("id"), dir.join("id.gone")).unwrap();
    let error = world.boot(1, Start::Init).await.unwrap_err();
    assert!(matches!(error, OpenError::Identity(IdentityError::Missing { .. })), "{error:?}");
    let error = world.boot(1, Start::Resume).await.unwrap_err();
    assert!(matches!(error, OpenError::Empty(_)), "{error:?}");
    std::fs::rename(dir.join("id.gone"), dir.join("id")).unwrap();
    world.boot(1, Start::Resume).await.unwrap();
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_belongs_to_one_server() {
    let mut world = TestCluster::new(Options::default()).await;
    world.halt(1).await;
    let machine = world.machines.remove(&1).unwrap();
    world.machines.insert(2, machine);
    let error = world.boot(2, Start::Resume).await.unwrap_err();
    assert!(matches!(error, OpenError::Identity(IdentityError::Other { .. })), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn undecodable_entry_prevents_start() {
    let mut world = TestCluster::new(Options::default()).await;
    world.halt(1).await;
    let dir = world.machines[&1].dir.path().join("raft/wal");
    let options = world.options.wal.clone();
    let append = move || {
        let wal = Wal::open(&dir, options).unwrap();
        let next = wal.state().unwrap().last.unwrap().index + 1;
        wal.append_blocking(vec![(next, b"\x81\xa1x\x01".to_vec().into())]).unwrap();
        wal.close().unwrap();
    };
    tokio::task::spawn_blocking(append).await.unwrap();
    let error = world.boot(1, Start::Resume).await.unwrap_err();
    assert!(error.to_string().contains("cannot be decoded"), "{error}");
}
