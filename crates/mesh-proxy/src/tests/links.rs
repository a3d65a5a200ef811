//! The lifecycle of links: prewarming, replacement before expiry, a second link under saturation,
//! and idle closing. These tests use real TLS and real time.

use std::collections::HashSet;
use std::time::Duration;

use mesh_http::message::Fields;
use mesh_link::{ALPN, Config, Target, TcpOpen};
use mesh_net::testing::set_validity;
use mesh_net::tls::{Expected, client_config};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;

use super::world::*;
use crate::LinkLimits;

/// Returns the value of a metric of `agent`, such as `mesh_links_made_total{reason="call"}`.
fn metric(agent: &Agent, name: &str) -> u64 {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &agent.registry).unwrap();
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.map_or(0, |value| value.parse().unwrap())
}

fn links_opened(agent: &Agent, reason: &str) -> u64 {
    metric(agent, &format!("mesh_links_made_total{{reason=\"{reason}\"}}"))
}

fn total_links_opened(agent: &Agent) -> u64 {
    ["call", "ahead", "successor", "shared", "full", "bulk"]
        .map(|reason| links_opened(agent, reason))
        .iter()
        .sum()
}

fn open(agent: &Agent) -> u64 {
    metric(agent, "mesh_links_open")
}

async fn until(what: &str, is: impl Fn() -> bool) {
    let waiting = async {
        while !is() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(
        timeout(Duration::from_secs(15), waiting).await.is_ok(),
        "timed out waiting for: {what}"
    );
}

/// Waits until all declared links (web and batch to orders, web to db) are open and no more are
/// being opened.
async fn wait_for_prewarm(world: &World) {
    for _ in 0..20 {
        let before = total_links_opened(&world.n1);
        sleep(Duration::from_millis(700)).await;
        if open(&world.n1) >= 3 && total_links_opened(&world.n1) == before {
            return;
        }
    }
    panic!("{} links are open, {} were made", open(&world.n1), total_links_opened(&world.n1));
}

async fn connect_to_db(world: &World) -> TcpStream {
    let mut stream = TcpStream::connect(world.to_db).await.unwrap();
    let mut greeting = [0; 6];
    timeout(Duration::from_secs(5), stream.read_exact(&mut greeting)).await.unwrap().unwrap();
    stream
}

async fn echoes(stream: &mut TcpStream) -> bool {
    let mut echo = [0; 4];
    let echoing = async {
        stream.write_all(b"ping").await?;
        stream.read_exact(&mut echo).await
    };
    matches!(timeout(Duration::from_secs(5), echoing).await, Ok(Ok(4))) && echo == *b"ping"
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_link_reports_its_segments_by_node() {
    let world = World::new().await;
    wait_for_prewarm(&world).await;
    let viewer = world.n1.handle.viewer();
    let mut stream = connect_to_db(&world).await;
    let _handshakes = viewer.take_link_readings();
    for _ in 0..100 {
        assert!(echoes(&mut stream).await);
    }
    let segments = std::cell::Cell::new(0);
    until("the links are read", || {
        for link in viewer.take_link_readings() {
            assert!(link.node.as_str() == "n2" && link.rtt_us > 0, "{link:?}");
            segments.set(segments.get() + link.segments);
        }
        segments.get() >= 50
    })
    .await;
    assert_eq!(world.n2.handle.viewer().take_link_readings(), [], "inbound links are not read");
    world.stop().await;
}

/// Gives every service of both agents a new certificate.
fn renew(world: &World, life: i64) {
    for (agent, names) in
        [(&world.n1, ["web", "local", "batch"]), (&world.n2, ["orders", "db", "db"])]
    {
        for name in names {
            let id = world.ca.service_id(name);
            let leaf = world.ca.leaf(&id, |params| set_validity(params, -300, life));
            agent.identities.put(&service(name), leaf.svid());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_during_certificate_renewal() {
    let life = 5;
    let world = World::with_setup(Setup { life, ..Setup::default() }).await;
    wait_for_prewarm(&world).await;
    let until_then = Instant::now() + Duration::from_secs(11);
    let mut callers = JoinSet::new();
    for _ in 0..6 {
        let address = world.to_orders;
        callers.spawn(async move {
            let (mut client, mut calls) = (Client::open(address).await, 0);
            while Instant::now() < until_then {
                let (head, _) = client.get("/").await.expect("an answer");
                assert!(head.starts_with("HTTP/1.1 200"), "call {calls}: {head}");
                calls += 1;
                sleep(Duration::from_millis(2)).await;
            }
            calls
        });
    }
    sleep(Duration::from_millis(300)).await;
    let (called, ahead) = (links_opened(&world.n1, "call"), links_opened(&world.n1, "ahead"));
    while Instant::now() < until_then {
        renew(&world, life);
        // On a busy machine, a fixed number of connections would outlast the certificates.
        let next_renewal = Instant::now() + Duration::from_millis(1600);
        while Instant::now() < next_renewal {
            assert!(echoes(&mut connect_to_db(&world).await).await, "a new connection");
            sleep(Duration::from_millis(80)).await;
        }
    }
    let calls: u32 = callers.join_all().await.iter().sum();
    let successors = links_opened(&world.n1, "successor");
    assert!(calls > 1_000, "{calls} calls in all");
    // A link with a 5 s certificate serves for 3.5 to 4 s, so each of at least two keys is replaced
    // twice in 11 s.
    assert!(successors >= 3, "{successors} successors");
    // Half a second is enough for a handshake, unless the machine is very busy.
    let waited = links_opened(&world.n1, "call") - called;
    assert!(
        waited <= successors / 2,
        "{waited} handshakes that requests waited for, {successors} replacements"
    );
    // batch sends no requests but still has a link, one per certificate lifetime.
    let reopened = links_opened(&world.n1, "ahead") - ahead;
    assert!((1..=5).contains(&reopened), "{reopened} links for a caller without traffic");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_closes_when_certificates_expire_and_no_new_one_opens() {
    let began = Instant::now();
    let world = World::with_setup(Setup { life: 6, ..Setup::default() }).await;
    let made_at = Instant::now();
    let mut lasting = connect_to_db(&world).await;
    assert!(echoes(&mut lasting).await);
    let ended = timeout(Duration::from_secs(15), lasting.read(&mut [0; 1])).await;
    assert!(
        matches!(ended, Ok(Ok(0) | Err(_))),
        "the connection outlived its certificates: {ended:?}"
    );
    // Certificate validity has a resolution of one second, and includes the last second.
    assert!(began.elapsed() > Duration::from_secs(4), "cut after {:?}", began.elapsed());
    tokio::time::sleep_until(made_at + Duration::from_secs(7)).await;
    let greeting = async {
        let mut late = TcpStream::connect(world.to_db).await?;
        late.read(&mut [0; 1]).await
    };
    let refused = timeout(Duration::from_secs(15), greeting).await;
    assert!(matches!(refused, Ok(Ok(0) | Err(_))), "a new connection: {refused:?}");
    let (head, _) = Client::open(world.to_orders).await.get("/").await.unwrap();
    assert!(head.starts_with("HTTP/1.1 5"), "{head}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_outlives_the_age_of_its_link() {
    let links = LinkLimits { age: Duration::from_secs(1), ..LinkLimits::default() };
    let world = World::with_setup(Setup { links, ..Setup::default() }).await;
    let mut lasting = connect_to_db(&world).await;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(3) {
        assert!(echoes(&mut lasting).await, "after {:?}", began.elapsed());
        assert!(echoes(&mut connect_to_db(&world).await).await);
        sleep(Duration::from_millis(20)).await;
    }
    let retired = metric(&world.n1, "mesh_links_retired_total{reason=\"aged\"}");
    assert!(retired >= 2, "{retired} links aged");
    drop(lasting);
    until("retired links end", || open(&world.n1) <= 3).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_drains_old_link_and_lets_its_streams_finish() {
    let links = LinkLimits { age: Duration::from_secs(1), ..LinkLimits::default() };
    let world = World::with_setup(Setup { links, ..Setup::default() }).await;
    let source = world.ca.source(&world.ca.service_id("web"));
    let expected = Expected::Id(world.ca.service_id("db"));
    let config = client_config(Some(source), world.ca.trust(), expected, &[ALPN]).unwrap();
    let tcp = TcpStream::connect(world.n2.handle.inbound()).await.unwrap();
    let (trust_domain, dc) = (&world.ca.trust_domain, &world.ca.datacenter);
    let sni = mesh_core::identity::server_name(trust_domain, dc, &service("db"));
    let sni = ServerName::try_from(sni).unwrap();
    let tls = TlsConnector::from(config).connect(sni, tcp).await.unwrap();
    let (link, driver) = mesh_link::client(tls, Config::default());
    let driver = tokio::spawn(driver);
    let open = TcpOpen { target: Target::default(), fields: Fields::new() };
    let mut stream = link.open_tcp(open.clone()).unwrap();
    let mut greeting = [0; 6];
    timeout(Duration::from_secs(5), stream.read_exact(&mut greeting)).await.unwrap().unwrap();
    timeout(Duration::from_secs(5), link.draining()).await.expect("the server drains the link");
    assert!(link.open_tcp(open).is_err_and(|reason| reason.unprocessed()));
    sleep(Duration::from_millis(500)).await;
    stream.write_all(b"late").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = Vec::new();
    timeout(Duration::from_secs(5), stream.read_to_end(&mut rest)).await.unwrap().unwrap();
    assert_eq!(rest, b"late");
    drop(stream);
    let ended = timeout(Duration::from_secs(5), driver).await.expect("it closes").unwrap();
    assert_eq!(ended, Ok(()));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_requests_to_declared_upstream_find_a_link() {
    let world = World::new().await;
    wait_for_prewarm(&world).await;
    let before = total_links_opened(&world.n1);
    // Enough requests to reach both workers, but too few to justify a link for each.
    for _ in 0..6 {
        let (head, _) = Client::open(world.to_orders).await.get("/").await.unwrap();
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    }
    assert_eq!(total_links_opened(&world.n1), before, "a request caused a link to be opened");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_service_is_prewarmed_once_it_has_a_certificate() {
    let world = World::new().await;
    wait_for_prewarm(&world).await;
    let (before, port) = (total_links_opened(&world.n1), free_port().await);
    let here = free_port().await;
    swap(&world.n1, |next| hosted(next, "late", here, &[("orders", port)]));
    sleep(Duration::from_millis(700)).await;
    assert_eq!(total_links_opened(&world.n1), before, "it has no certificate yet");
    world.n1.identities.put(&service("late"), world.ca.svid(&world.ca.service_id("late")));
    until("its link", || total_links_opened(&world.n1) == before + 1).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_declared_upstreams_keep_an_idle_link() {
    let links = LinkLimits { idle: Duration::from_millis(400), ..LinkLimits::default() };
    let world = World::with_setup(Setup { links, ..Setup::default() }).await;
    wait_for_prewarm(&world).await;
    until("one link each", || open(&world.n1) == 3).await;
    let before = total_links_opened(&world.n1);
    sleep(Duration::from_millis(1_500)).await;
    assert_eq!(
        (total_links_opened(&world.n1), open(&world.n1)),
        (before, 3),
        "long after they idled out"
    );
    // Removing batch also removes its declared upstream.
    swap(&world.n1, |next| drop(next.hosted.remove("batch-1")));
    until("the link of batch closes", || open(&world.n1) == 2).await;
    swap(&world.n1, |_| {});
    sleep(Duration::from_millis(700)).await;
    assert_eq!(
        (total_links_opened(&world.n1), open(&world.n1)),
        (before, 2),
        "a link was opened without a caller"
    );
    let (head, _) = Client::open(world.to_orders).await.get("/").await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    assert_eq!(total_links_opened(&world.n1), before, "the call found one");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_stream_causes_a_second_link_and_no_third() {
    let links = LinkLimits { idle: Duration::from_millis(700), ..LinkLimits::default() };
    let world = World::with_setup(Setup { links, ..Setup::default() }).await;
    let (mut read, mut write) = connect_to_db(&world).await.into_split();
    let writing = tokio::spawn(async move {
        let block = vec![7; 64 << 10];
        while write.write_all(&block).await.is_ok() {}
    });
    let reading = tokio::spawn(async move {
        let mut block = vec![0; 64 << 10];
        while let Ok(1..) = read.read(&mut block).await {}
    });
    let mut others = Vec::new();
    while links_opened(&world.n1, "bulk") == 0 {
        assert!(others.len() < 400, "no second link");
        others.push(connect_to_db(&world).await);
        sleep(Duration::from_millis(10)).await;
    }
    for _ in 0..20 {
        others.push(connect_to_db(&world).await);
    }
    // On a busy machine, the second link can idle out before a connection reaches its worker.
    let opened = links_opened(&world.n1, "bulk");
    let idled = metric(&world.n1, "mesh_links_retired_total{reason=\"idle\"}");
    assert!(opened <= 1 + idled, "one worker has the bulk stream: {opened} opened, {idled} idled");
    for other in &mut others {
        assert!(echoes(other).await);
    }
    writing.abort();
    reading.abort();
    drop(others);
    until("one link per declared upstream remains", || open(&world.n1) == 3).await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retiring_links_loses_no_requests() {
    let world = World::new().await;
    let retired = || metric(&world.n1, "mesh_links_retired_total{reason=\"unwanted\"}");
    let mut client = Client::open(world.to_orders).await;
    for n in 0..200 {
        // A request gives up after `STALE_LINKS_MAX` retired links, so stay below that.
        let limit = retired() + 3;
        let retiring = async {
            loop {
                for worker in world.n1.handle.workers.iter().take_while(|_| retired() < limit) {
                    worker.links.reconcile(&HashSet::new());
                }
                tokio::task::yield_now().await;
            }
        };
        let (head, _) = tokio::select! {
            response = client.get("/") => response.unwrap(),
            never = retiring => never,
        };
        assert!(head.starts_with("HTTP/1.1 200"), "call {n}: {head}");
    }
    assert!(retired() > 0, "no link was retired");
    world.stop().await;
}
