//! Tests for the replication stream: who is accepted on it, and which failures it survives.

use mesh_core::trust::Revoked;
use mesh_net::tls::SvidSource;
use openraft::alias::LeaderIdOf;
use openraft::raft::AppendEntriesRequest;
use openraft::vote::{RaftLeaderId, RaftVote};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::peer_auth::caller;
use super::*;
use crate::coalesce::BUSY_MESSAGES;
use crate::peers::Peer;
use crate::replication_stream::{CALLER_BYTES_MAX, ReplicationStream};
use crate::types::Vote;
use crate::wire::{APPEND_BYTES_MAX, Append, Appended, Caller};

const LIMIT: Duration = Duration::from_secs(10);

/// Returns an append from a long-deposed leader, which gets a response but changes nothing.
pub(crate) fn stale_append() -> AppendEntriesRequest<RaftConfig> {
    let vote = Vote::from_leader_id(LeaderIdOf::<RaftConfig>::new(0, 1), true);
    AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None }
}

fn message() -> Vec<u8> {
    codec::encode(&Append { quorum_ms: None, commit_us: None, rpc: stale_append() }).unwrap()
}

async fn assert_accepted(lane: &mut ReplicationStream) {
    let answer = lane.append(&message(), Instant::now() + LIMIT).await;
    assert!(matches!(answer, Ok(Some(Appended::HigherVote(_)))), "{answer:?}");
}

async fn rejection_reason(lane: &mut ReplicationStream) -> String {
    match lane.append(&message(), Instant::now() + LIMIT).await {
        Err(CallError::Refused { why: reason, .. }) => reason,
        other => panic!("not refused: {other:?}"),
    }
}

fn member(world: &TestCluster) -> Arc<Peer> {
    caller(world, &world.ca.server_id("s1"), |_, _| {})
}

fn frame(body: &[u8]) -> Vec<u8> {
    [&u32::try_from(body.len()).unwrap().to_be_bytes(), body].concat()
}

/// Returns the first frame of `s1`.
fn greeting() -> Vec<u8> {
    let caller = Caller { cluster: "abc.mesh.internal".to_owned(), to: 1, from: 1 };
    frame(&codec::encode(&caller).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_members_are_accepted_on_a_stream() {
    let world = TestCluster::new(Options::default()).await;
    let server = |name: &str| world.ca.server_id(name);
    let mut good = ReplicationStream::new(member(&world));
    assert_accepted(&mut good).await;
    for (peer, reason) in [
        (caller(&world, &server("s0"), |me, _| me.id = 0), "is not a member"),
        (caller(&world, &server("s2"), |me, _| me.id = 1), "is not a member"),
        (caller(&world, &server("s1"), |_, to| *to = 2), "with id 1, not 2"),
    ] {
        let found = rejection_reason(&mut ReplicationStream::new(peer)).await;
        assert!(found.contains(reason), "{found}");
    }
    let node = caller(&world, &world.ca.node_id("web-7"), |_, _| {});
    let answer = ReplicationStream::new(node).append(&message(), Instant::now() + LIMIT).await;
    assert!(matches!(answer, Err(CallError::Unreachable { .. } | CallError::Lost { .. })));

    let denied = world.ca.bundle_without(Revoked::Identity(server("s1")));
    world.nodes[&1].trust().update(&denied).unwrap();
    assert_eq!(rejection_reason(&mut good).await, "certificate is on the deny list");
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_reconnects_after_renewal_and_peer_restart() {
    let mut world = TestCluster::new(Options::default()).await;
    let id = world.ca.server_id("s1");
    let old = world.ca.svid(&id);
    let denied = world.ca.bundle_without(Revoked::Serial(old.serial.clone()));
    let source = SvidSource::new(old);
    let mut lane =
        ReplicationStream::new(caller(&world, &id, |me, _| me.identity = Arc::clone(&source)));
    assert_accepted(&mut lane).await;
    source.swap(world.ca.svid(&id));
    world.nodes[&1].trust().update(&denied).unwrap();
    assert_accepted(&mut lane).await;

    world.halt(1).await;
    world.boot(1, Start::Resume).await.unwrap();
    assert_accepted(&mut lane).await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_frame_closes_only_its_stream() {
    let world = TestCluster::new(Options::default()).await;
    let peer = member(&world);
    let over = |max: usize| u32::try_from(max + 1).unwrap().to_be_bytes().to_vec();
    // The flag says whether the caller closes its side. In the other cases the server closes
    // because of the content.
    let cases = [
        ("a long greeting", over(CALLER_BYTES_MAX), false),
        ("no greeting", frame(b"\xc1"), false),
        ("entries before it", frame(&message()), false),
        ("a long message", [greeting(), over(APPEND_BYTES_MAX)].concat(), false),
        ("half a message", [&greeting(), &frame(&message())[..9]].concat(), true),
    ];
    for (what, bytes, ends) in cases {
        let mut stream =
            peers::connect_tls(peer.me(), peer.node(), &[replication_stream::ALPN]).await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        if ends { stream.shutdown().await } else { stream.flush().await }.unwrap();
        let answer = tokio::time::timeout(Duration::from_secs(4), stream.read_u8()).await;
        assert!(matches!(answer, Ok(Err(_))), "{what}: {answer:?}");
    }
    assert_accepted(&mut ReplicationStream::new(peer)).await;
    let failed = tokio::time::timeout(Duration::ZERO, world.nodes[&1].failed()).await;
    assert!(failed.is_err(), "{failed:?}");
    world.end().await;
}

/// The bytes are written by hand, because releases must understand each other as long as the
/// protocol keeps this name.
#[tokio::test(flavor = "multi_thread")]
async fn protocol_version_1_is_stable() {
    let world = TestCluster::new(Options::default()).await;
    let peer = member(&world);
    let mut stream = peers::connect_tls(peer.me(), peer.node(), &[b"mesh-append/1"]).await.unwrap();
    let greeting = b"\0\0\0\x15\x83\xa7cluster\xa1x\xa2to\x01\xa4from\x01";
    stream.write_all(&[&greeting[..], &frame(&message())].concat()).await.unwrap();
    stream.flush().await.unwrap();
    let expected = b"\0\0\0\x32\x81\xa7Refused\xd9\x27cluster is abc.mesh.internal, found \"x\"";
    let mut found = vec![0; expected.len()];
    tokio::time::timeout(LIMIT, stream.read_exact(&mut found)).await.unwrap().unwrap();
    assert_eq!(found, expected);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_and_without_streams_interoperate() {
    let mut world =
        TestCluster::new(Options { without_replication_stream: true, ..Options::default() }).await;
    let answer =
        ReplicationStream::new(member(&world)).append(&message(), Instant::now() + LIMIT).await;
    assert!(matches!(answer, Ok(None)), "{answer:?}");
    world.options = Options::default();
    let world = world.grown(3).await;
    world.nodes[&1].transfer(Some(name(2))).await.unwrap();
    let writes = 3 * BUSY_MESSAGES as usize;
    for number in 0..writes {
        world.nodes[&2].propose(admin(), numbered(number)).await.unwrap();
    }
    world.converge().await;
    assert!(holds(&world.nodes[&1], writes - 1));
    world.end().await;
}

/// The leader times out while the follower's disk is stalled, and resends the message.
#[tokio::test(flavor = "multi_thread")]
async fn write_survives_a_timed_out_stream() {
    let world = TestCluster::with_voters(2, Options::default()).await;
    let (leader, follower) = (world.leader().await, world.follower().await);
    let (slow, deadline) = (&world.machines[&follower].slow, Timing::Lan.append_deadline());
    slow.store(wire::millis(deadline) + 500, Ordering::Relaxed);
    let heals = async {
        tokio::time::sleep(deadline).await;
        slow.store(0, Ordering::Relaxed);
    };
    let write = world.nodes[&leader].propose_within(admin(), numbered(1), 3 * LIMIT);
    tokio::join!(write, heals).0.unwrap();
    world.converge().await;
    world.end().await;
}
