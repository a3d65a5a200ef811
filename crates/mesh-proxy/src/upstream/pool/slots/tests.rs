#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use futures_util::future::join_all;
use mesh_http::message::Fields;
use mesh_link::{Config, LinkServer, LinkStream, Target, TcpOpen};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::*;

fn key(at: u8) -> LinkKey {
    let id = |name: &str| format!("spiffe://td/ns/default/dc/dc1/svc/{name}").parse().unwrap();
    LinkKey {
        source: id("web"),
        destination: id("orders"),
        address: SocketAddr::from(([10, 0, 0, at], 7443)),
    }
}

/// A pool of links over in-memory pipes, whose drivers hold permits as real ones do.
struct World {
    host: Arc<Host>,
    drivers: JoinSet<()>,
    servers: Vec<LinkServer>,
}

impl World {
    fn new(workers: usize, max: usize) -> Self {
        let host = Host::new(workers, max, LinkMetrics::default());
        Self { host, drivers: JoinSet::new(), servers: Vec::new() }
    }

    async fn make(&mut self, worker: usize, at: u8) -> (Arc<Slot>, Arc<Kept>) {
        let place = timeout(Duration::from_secs(5), self.host.place()).await.unwrap().unwrap();
        let (near, far): (DuplexStream, DuplexStream) = tokio::io::duplex(1 << 16);
        let (client, driver) = mesh_link::client(BufReader::new(near), Config::default());
        let (server, other) = mesh_link::server(BufReader::new(far), Config::default());
        self.servers.push(server);
        self.drivers.spawn(async move { drop(other.await) });
        let slot = self.host.slot(worker, &key(at));
        let kept = self.host.keep(&slot, client, &place);
        self.drivers.spawn(async move {
            drop(driver.await);
            drop(place);
        });
        (slot, kept)
    }
}

fn open(kept: &Kept) -> LinkStream {
    let open = TcpOpen { target: Target::default(), fields: Fields::new() };
    kept.link.open_tcp(open).unwrap()
}

#[tokio::test]
async fn full_pool_evicts_least_recently_used_idle_link() {
    let mut world = World::new(2, 4);
    let mut links = Vec::new();
    for at in 0..4 {
        // The links of both workers count against one limit.
        links.push(world.make(usize::from(at) % 2, at).await);
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    let busy = open(&links[0].1);
    let now = world.host.now();
    assert!(matches!(links[1].0.find(now), Found::Link(_)), "used last");
    let (_, fifth) = world.make(0, 4).await;
    let is_open = |at: usize| links[at].1.link.is_open();
    assert!(is_open(0), "it is in use, though it is the oldest");
    assert!(is_open(1) && is_open(3) && fifth.link.is_open());
    assert!(!is_open(2), "the idle one that was used first of all");
    drop(busy);
}

#[tokio::test]
async fn pool_of_busy_links_blocks_until_one_is_idle() {
    let mut world = World::new(1, 2);
    let (one, two) = (world.make(0, 0).await, world.make(0, 1).await);
    let busy = [open(&one.1), open(&two.1)];
    let full = timeout(Duration::from_millis(50), world.host.place()).await;
    assert!(full.is_err(), "a third place");
    assert!(one.1.link.is_open() && two.1.link.is_open());
    drop(busy);
    world.make(0, 2).await;
}

#[tokio::test]
async fn concurrent_cold_keys_evict_only_what_they_need() {
    let mut world = World::new(1, 64);
    let mut links = Vec::new();
    for at in 0..64 {
        links.push(world.make(0, at).await.1);
    }
    let open = || links.iter().filter(|kept| kept.link.is_open()).count();
    let asking = join_all((0..16).map(|_| world.host.place()));
    let places = timeout(Duration::from_secs(5), asking).await.unwrap();
    assert_eq!((places.iter().flatten().count(), open()), (16, 48));
    let more = timeout(Duration::from_secs(5), world.host.place()).await.unwrap();
    assert!(more.is_some(), "what has left is not waited for");
    assert_eq!(open(), 44, "a sixteenth of all at once");
}

#[tokio::test]
async fn waiting_request_evicts_link_that_becomes_idle() {
    let mut world = World::new(1, 2);
    let (one, two) = (world.make(0, 0).await.1, world.make(0, 1).await.1);
    let busy = [open(&one), open(&two)];
    let rests = async {
        tokio::time::sleep(Duration::from_millis(10)).await;
        drop(busy);
    };
    let (place, ()) = tokio::join!(timeout(Duration::from_secs(5), world.host.place()), rests);
    assert!(place.is_ok_and(|place| place.is_some()), "both links rest");
    assert_eq!([one, two].iter().filter(|kept| kept.link.is_open()).count(), 1);
}

#[tokio::test]
async fn worker_borrows_links_until_threshold() {
    let mut world = World::new(2, 4);
    let (_, kept) = world.make(0, 0).await;
    let slot = world.host.slot(1, &key(0));
    assert!(matches!(slot.find(world.host.now()), Found::Nothing));
    for at in 1..=BORROWED_MAX {
        let Found::Link(link) = world.host.borrow(1, &key(0)) else { panic!("none to borrow") };
        assert!(link.is_open());
        assert_eq!(slot.borrowed(world.host.now()), at == BORROWED_MAX, "call {at}");
    }
    let later = world.host.now() + u64::try_from(BORROWED_WITHIN.as_millis()).unwrap();
    assert!(!slot.borrowed(later), "calls now and then do not add up");
    world.host.retire(&world.host.slot(0, &key(0)), &kept, Retired::Idle);
    assert!(matches!(world.host.borrow(1, &key(0)), Found::Nothing));
}

#[tokio::test]
async fn saturated_link_is_borrowed_if_there_is_no_other() {
    let mut world = World::new(2, 4);
    let (_, kept) = world.make(0, 0).await;
    let mut near = open(&kept);
    let mut far = world.servers[0].accept().await.unwrap().accept_tcp().unwrap();
    let (much, mut taken) = (vec![0; 8 << 20], vec![0; 8 << 20]);
    let (sent, got) = tokio::join!(near.write_all(&much), far.read_exact(&mut taken));
    assert!(sent.is_ok() && got.is_ok());
    let found = world.host.borrow(1, &key(0));
    assert!(matches!(found, Found::Crowded(_, Crowded::Bulk)));
}

#[tokio::test]
async fn replacement_retires_aging_link_and_keeps_its_streams() {
    let mut world = World::new(1, 4);
    let (slot, old) = world.make(0, 0).await;
    let stream = open(&old);
    old.aging.store(true, Ordering::Relaxed);
    assert_eq!((slot.lasting(), old.link.is_open()), (0, true), "it serves until then");
    let (_, new) = world.make(0, 0).await;
    assert!(!old.link.is_open() && new.link.is_open());
    assert_eq!((slot.lasting(), old.link.in_flight()), (1, 1));
    drop(stream);
}

#[tokio::test]
async fn failed_background_attempts_back_off_exponentially() {
    let world = World::new(1, 4);
    let slot = world.host.slot(0, &key(0));
    let second = u64::try_from(WARM_RETRY.as_millis()).unwrap();
    let longest = u64::try_from(WARM_RETRY_MAX.as_millis()).unwrap();
    assert!(slot.opening(0) && !slot.opening(0), "one at a time");
    slot.opened(0, false);
    assert!(!slot.opening(second - 1) && slot.opening(second));
    slot.opened(second, false);
    assert!(!slot.opening(second * 3 - 1) && slot.opening(second * 3));
    let mut at = second * 3;
    for _ in 0..20 {
        slot.opened(at, false);
        at += longest;
        assert!(slot.opening(at));
    }
}
