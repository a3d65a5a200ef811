//! Long-lived requests and connections: what ends them, and what must not.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::policy::Protocol;
use mesh_core::trust::Revoked;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::world::{Agent, Client, Setup, World, access, endpoint, hosted, service, swap};

async fn connect_to_db(world: &World) -> TcpStream {
    let mut stream = TcpStream::connect(world.to_db).await.unwrap();
    let mut greeting = [0; 6];
    timeout(Duration::from_secs(5), stream.read_exact(&mut greeting)).await.unwrap().unwrap();
    stream
}

async fn closes(stream: &mut TcpStream) -> bool {
    let read = timeout(Duration::from_secs(2), stream.read(&mut [0; 8])).await;
    matches!(read, Ok(Ok(0) | Err(_)))
}

/// Revokes `what` at `agent`, as a config batch with a new trust bundle would.
fn revoke(world: &World, agent: &Agent, what: Revoked) {
    let bundle = world.ca.bundle_without(what);
    agent.identities.trust().update(&bundle).unwrap();
    let mut next = (*agent.live.load()).clone();
    next.bundle = Arc::new(bundle);
    assert!(agent.live.publish(next));
}

/// Moves `db` to the host of its caller.
fn move_db_to_n1(world: &World) {
    let (db, ca) = (service("db"), &world.ca);
    world.n1.identities.put(&db, ca.svid(&ca.service_id("db")));
    let mut next = (*world.n1.live.load()).clone();
    endpoint(&mut next, "db", "n1", world.n1.handle.inbound());
    access(ca, &mut next, "db", Protocol::Tcp, &["web"]);
    hosted(&mut next, "db", world.db_app, &[]);
    assert!(world.n1.live.publish(next));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endless_response_is_aborted_when_denied() {
    let world = World::new().await;
    let mut client = Client::open(world.to_orders).await;
    client.send("GET /stream HTTP/1.1\r\nHost: orders\r\n\r\n").await;
    assert!(client.until("hi\r\n").await.starts_with("HTTP/1.1 200"));
    let mut other = connect_to_db(&world).await;
    world.deny("orders");
    assert!(client.ends().await, "the stream went on");
    other.write_all(b"still").await.unwrap();
    let mut echo = [0; 5];
    timeout(Duration::from_secs(10), other.read_exact(&mut echo)).await.unwrap().unwrap();
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_closes_when_its_service_becomes_http() {
    let world = World::new().await;
    let mut stream = connect_to_db(&world).await;
    let mut next = (*world.n2.live.load()).clone();
    access(&world.ca, &mut next, "db", Protocol::Http, &["web"]);
    assert!(world.n2.live.publish(next));
    assert!(closes(&mut stream).await);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_closes_connections_within_one_host_too() {
    for name in ["web", "db"] {
        let world = World::new().await;
        move_db_to_n1(&world);
        let mut stream = connect_to_db(&world).await;
        revoke(&world, &world.n1, Revoked::Identity(world.ca.service_id(name)));
        assert!(closes(&mut stream).await, "{name} is revoked, and its connection is open");
        let mut again = TcpStream::connect(world.to_db).await.unwrap();
        assert!(closes(&mut again).await, "{name} is revoked");
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoking_a_renewed_certificate_closes_older_connections_within_one_host() {
    for (name, is_replaced) in [("web", false), ("web", true), ("db", false), ("db", true)] {
        let world = World::new().await;
        move_db_to_n1(&world);
        let mut older = connect_to_db(&world).await;
        let (identities, id) = (&world.n1.identities, world.ca.service_id(name));
        let renewed = world.ca.svid(&id);
        let key = renewed.key_hash;
        identities.put(&service(name), renewed);
        let mut newer = None;
        if is_replaced {
            identities.put(&service(name), world.ca.svid(&id));
            newer = Some(connect_to_db(&world).await);
        }
        revoke(&world, &world.n1, Revoked::Key(key));
        assert!(closes(&mut older).await, "{name}, replaced: {is_replaced}");
        if let Some(newer) = &mut newer {
            newer.write_all(b"still").await.unwrap();
            timeout(Duration::from_secs(10), newer.read_exact(&mut [0; 5])).await.unwrap().unwrap();
        }
        world.stop().await;
    }
}

async fn is_served(client: &mut Client) -> bool {
    client.get("/").await.is_some_and(|(head, _)| head.starts_with("HTTP/1.1 200"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_request_within_one_host_sees_each_change_of_a_certificate() {
    for name in ["web", "local"] {
        let world = World::new().await;
        let (identities, id) = (&world.n1.identities, world.ca.service_id(name));
        let mut client = Client::open(world.to_local).await;
        assert!(is_served(&mut client).await);
        identities.remove(&service(name));
        assert!(!is_served(&mut client).await, "{name} has no certificate");

        identities.put(&service(name), world.ca.svid(&id));
        let mut client = Client::open(world.to_local).await;
        assert!(is_served(&mut client).await);
        let key = identities.service(&service(name)).unwrap().current().key_hash;
        identities.trust().update(&world.ca.bundle_without(Revoked::Key(key))).unwrap();
        assert!(!is_served(&mut client).await, "the key of {name} is revoked");

        identities.put(&service(name), world.ca.svid(&id));
        assert!(is_served(&mut Client::open(world.to_local).await).await, "{name} has a new key");
        world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_within_one_host_end_when_the_certificates_expire() {
    let world = World::with_setup(Setup { life: 6, ..Setup::default() }).await;
    let mut client = Client::open(world.to_local).await;
    assert!(is_served(&mut client).await);
    tokio::time::sleep(Duration::from_secs(7)).await;
    assert!(!is_served(&mut client).await);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_request_without_a_response_is_closed_as_unanswered() {
    let world = World::new().await;
    let mut streaming = Client::open(world.to_orders).await;
    streaming.send("GET /stream HTTP/1.1\r\nHost: orders\r\n\r\n").await;
    streaming.until("hi\r\n").await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    swap(&world.n2, |next| hosted(next, "orders", silent.local_addr().unwrap(), &[]));
    let mut waiting = Client::open(world.to_orders).await;
    waiting.send("GET / HTTP/1.1\r\nHost: orders\r\n\r\n").await;
    let _accepted = silent.accept().await.unwrap();
    let close = |limit| -> usize {
        let workers = world.n2.handle.workers.iter();
        workers.map(|worker| worker.connections.close_unanswered(limit)).sum()
    };
    assert_eq!([close(Duration::from_secs(3600)), close(Duration::ZERO)], [0, 1]);
    assert!(waiting.until("\r\n\r\n").await.starts_with("HTTP/1.1 504"));
    drop(streaming);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_close_when_caller_service_leaves_host() {
    let world = World::new().await;
    let mut stream = connect_to_db(&world).await;
    let mut client = Client::open(world.to_orders).await;
    assert!(client.get("/").await.unwrap().0.starts_with("HTTP/1.1 200"));
    let mut next = (*world.n1.live.load()).clone();
    next.hosted.retain(|_, instance| instance.service != service("web"));
    assert!(world.n1.live.publish(next));
    assert!(closes(&mut stream).await && client.ends().await);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_finishes_started_request_and_then_ends() {
    let world = World::new().await;
    let mut client = Client::open(world.to_orders).await;
    client.send("GET /late HTTP/1.1\r\nHost: ord").await;
    let mut unused = Client::open(world.to_orders).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    let n1 = world.n1;
    n1.shutdown.cancel();
    let stopping = tokio::spawn(n1.handle.stopped());
    assert!(unused.ends().await, "an idle connection is closed");
    client.send("ers\r\n\r\n").await;
    let answer = client.until("\n\n").await;
    assert!(answer.starts_with("HTTP/1.1 200"), "the call needed a new link: {answer}");
    // The full drain timeout is 2 s.
    timeout(Duration::from_millis(1_600), stopping).await.expect("the drain ends early").unwrap();
    world.n2.shutdown.cancel();
    world.n2.handle.stopped().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_whose_identity_was_removed_is_rejected() {
    let world = World::new().await;
    let get = "GET / HTTP/1.1\r\nHost: orders\r\n\r\n";
    let mut client = Client::open(world.to_orders).await;
    let (head, _) = client.ask(get).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    world.n1.identities.remove(&service("web"));
    let (head, _) = client.ask(get).await.unwrap();
    assert!(head.contains("no_identity") && head.contains("close"), "{head}");
    world.stop().await;
}
