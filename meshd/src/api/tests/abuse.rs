//! Tests with hostile callers that exhaust shared resources, hold on to connections, or restore a
//! malicious backup.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use mesh_core::api::{IssueRequest, SyncRequest};
use mesh_core::identity::CaRole;
use mesh_core::resource::ResourceKey;
use mesh_core::revision::Revision;
use mesh_core::state::MeshState;
use mesh_core::stream::{AgentHello1, ToServer};
use mesh_core::time::UnixMillis;
use mesh_core::trust::{CertDer, Principal, Role, SealedKey};
use mesh_net::client::{Consistency, ReadOptions, Trust, Wait};
use mesh_net::tls::PeerIdentity;
use mesh_net::{clock, csr, stream};
use mesh_raft::encode_backup;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::raw_client::{TestCredentials, raw_request};
use super::world::{TestServer, config, init_options};
use crate::api::attempt_limit::ANONYMOUS_WATCHES_MAX;
use crate::api::caller_key::CallerKey;
use crate::bootstrap::init::init;
use crate::distribution::{self, Caller};

async fn until(what: &str, mut check: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(10);
    while !check().await {
        assert!(Instant::now() < end, "not in time: {what}");
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn anonymous_clients_cannot_exhaust_blocking_queries() {
    let world = TestServer::new().await;
    let waits = ReadOptions {
        consistency: Consistency::Default,
        wait: Some(Wait { index: Revision::new(1, 9_999), wait: Duration::from_millis(50) }),
    };
    let anonymous = world.client().build().unwrap();
    assert!(anonymous.bundle(waits).await.is_ok());
    let strangers = &world.server.attempt_limits.anonymous_watches;
    let fill = |address: [u8; 4]| -> Vec<_> {
        let caller = CallerKey::of(&Principal::Anonymous, address.into());
        (0..ANONYMOUS_WATCHES_MAX).map(|_| strangers.admit(caller.clone())).collect()
    };
    let taken = fill([192, 0, 2, 1]);
    assert!(anonymous.bundle(waits).await.is_ok(), "another address holds every slot");
    drop(taken);
    let taken = fill([127, 0, 0, 1]);
    let refused = anonymous.bundle(waits).await.unwrap_err();
    assert!(refused.has_code("too_many_watches"), "{refused}");
    assert!(world.admin.bundle(waits).await.is_ok());
    drop(taken);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn anonymous_clients_cannot_exhaust_connections() {
    let dir = tempfile::tempdir().unwrap();
    init(init_options(dir.path())).await.unwrap();
    let mut config = config(dir.path());
    config.limits.connections = 16;
    let world = TestServer::start(dir, config).await;
    let node = world.enrol("web-7", &["orders"]).await;
    let (connections, options) = (&world.server.metrics.connections, ReadOptions::default());
    let strangers: Vec<_> = (0..24).map(|_| world.client().build().unwrap()).collect();
    for stranger in &strangers {
        stranger.bundle(options).await.expect("an idle stranger makes room");
    }
    until("a quarter of the connections is left", async || connections.get() <= 4).await;
    assert!(world.server.metrics.connections_refused.get() >= 20);
    // These never start a handshake.
    let mut silent = Vec::new();
    for _ in 0..64 {
        silent.push(TcpStream::connect(&world.address).await.unwrap());
    }
    world.with_role(Role::Viewer).await.services(options).await.unwrap();
    node.register(&["orders"]).await.unwrap();
    drop(silent);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_bodies_are_charged_to_their_caller() {
    let world = TestServer::new().await;
    let (budget, home) = (&world.server.rate_limits.bodies, [127, 0, 0, 1].into());
    let reserve = || budget.reserve(&Principal::Anonymous, home, 64 << 10).ok();
    let held: Vec<_> = std::iter::from_fn(reserve).collect();
    let anonymous = TestCredentials::default();
    let enrol = async || raw_request(&world, &anonymous, "POST", "/v1/enrol", "{}").await.0;
    assert_eq!(enrol().await, 429);
    drop(held);
    assert_eq!(enrol().await, 400);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_do_not_repeat_long_paths() {
    let (world, path) = (TestServer::new().await, format!("/{}", "x".repeat(30_000)));
    let (status, _, body) =
        raw_request(&world, &TestCredentials::default(), "GET", &path, "").await;
    assert!(status == 404 && body.len() < 500, "{status}, {} bytes", body.len());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_stream_closes_when_node_is_removed() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["orders"]).await;
    node.register(&["orders"]).await.unwrap();
    let svid = node.svid.current();
    let peer = PeerIdentity {
        id: svid.id.clone(),
        key: svid.key_hash,
        serial: svid.serial.clone(),
        not_after: svid.not_after,
        expired: false,
        beside: Vec::new(),
    };
    let orders = || "orders".parse().unwrap();
    let keys = [
        ResourceKey::Routes(orders()),
        ResourceKey::Endpoints(orders()),
        ResourceKey::Access(orders()),
    ];
    let hello = AgentHello1 {
        node: "web-7".parse().unwrap(),
        generation: 1,
        version: "0".to_owned(),
        applied: Revision::ZERO,
        subscriptions: keys.into_iter().map(|key| (key, Revision::ZERO)).collect(),
    };
    let hello = stream::encode(&ToServer::Hello(hello)).unwrap();
    let incoming = futures_util::stream::iter([Ok(hello)]).chain(futures_util::stream::pending());
    let caller = Caller { node: "web-7".parse().unwrap(), peer, level: 0 };
    // There are more messages than the agent's queue holds, so the server's writer blocks.
    let unread = distribution::open(&world.server.distributor, caller, incoming);
    let connected = async || {
        world.admin.agents(ReadOptions::default()).await.unwrap().value.iter().any(|a| a.connected)
    };
    until("the stream is open", connected).await;
    sleep(Duration::from_millis(300)).await;
    world.admin.remove_node(&"web-7".parse().unwrap()).await.unwrap();
    until("the stream is closed", async || world.server.distributor.streams.is_empty()).await;
    drop(unread);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_gets_no_certificate() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["web"]).await;
    node.register(&["web"]).await.unwrap();
    let (_, csr_pem) = csr::generate().unwrap();
    let ask = IssueRequest { service: "web".parse().unwrap(), csr_pem };
    assert!(node.client.issue(&ask).await.is_ok());
    let sync = SyncRequest { upsert: Vec::new(), remove: vec!["web-1".parse().unwrap()] };
    node.client.sync_instances(&sync).await.unwrap();
    assert!(node.client.issue(&ask).await.unwrap_err().has_code("not_registered"));
    node.register(&["web"]).await.unwrap();
    world.admin.remove_node(&"web-7".parse().unwrap()).await.unwrap();
    world.enrol("web-7", &["web"]).await.register(&["web"]).await.unwrap();
    assert!(
        node.client.issue(&ask).await.is_err(),
        "the old key must not act for the new node of the same name"
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malicious_backup_is_rejected() {
    let world = TestServer::new().await;
    let state = MeshState::clone(&world.server.node.state());
    let with_ca = |change: &dyn Fn(&mut mesh_core::trust::CertAuthority)| {
        let mut state = state.clone();
        change(&mut Arc::make_mut(state.mesh.as_mut().unwrap()).ca);
        state
    };
    let mut versions = state.clone();
    versions.policy.version = u64::MAX;
    let mut history = state.clone();
    let log = Arc::make_mut(history.audit.as_mut().unwrap());
    Arc::make_mut(log.entries.get_mut(&1).unwrap()).by = "token:other".to_owned();
    let cases = [
        ("a rewritten history", history),
        ("all epochs", MeshState { revision: Revision::new(u64::MAX, 1), ..state.clone() }),
        ("the end of time", MeshState { clock: UnixMillis(u64::MAX), ..state.clone() }),
        ("no version left", versions),
        ("a root that is none", with_ca(&|ca| ca.root = CertDer(vec![1, 2, 3]))),
        (
            "keys of another key-encryption key",
            with_ca(&|ca| {
                let node = ca.intermediates.get_mut(&CaRole::Node).unwrap();
                node.key = SealedKey(vec![0; node.key.0.len()]);
            }),
        ),
    ];
    for (case, state) in cases {
        let bytes = encode_backup(&state, clock::now()).unwrap();
        let refused = world.admin.restore_snapshot(bytes.into()).await.unwrap_err();
        assert!(refused.has_code("restore"), "{case}: {refused}");
        let log = refused
            .to_string()
            .contains("its audit log's hash chain is broken: entry 1 was changed");
        assert_eq!(log, case == "a rewritten history", "{refused}");
    }
    world.enrol("web-7", &["web"]).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_mesh_is_trusted_by_old_clients() {
    let lost = TestServer::new().await;
    let mut backup = Vec::new();
    lost.admin.save_snapshot(&mut backup).await.unwrap();
    let ca_pem = lost.ca_pem.clone();
    // Create a new mesh with the same name and key-encryption key, but its own CA.
    let dir = tempfile::tempdir().unwrap();
    std::fs::copy(lost.dir.path().join("kek"), dir.path().join("kek")).unwrap();
    lost.stop().await;
    init(init_options(dir.path())).await.unwrap();
    let settings = config(dir.path());
    let world = TestServer::start(dir, settings).await;
    world.admin.restore_snapshot(backup.into()).await.unwrap();
    let old = || world.client().trust(Trust::Pem(ca_pem.clone())).build().unwrap();
    until("agents of the lost mesh trust the server", async || {
        old().bundle(ReadOptions::default()).await.is_ok()
    })
    .await;
    world.stop().await;
}
