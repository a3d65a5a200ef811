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
        local: None,
        source: id("web"),
        destination: id("orders"),
        address: SocketAddr::from(([10, 0, 0, at], 7443)),
    }
}

static SOURCE: std::sync::LazyLock<SpiffeId> = std::sync::LazyLock::new(|| key(0).source);

/// A pool of links over in-memory pipes, whose drivers hold permits as real ones do.
struct PoolFixture {
    host: Arc<LinkPool>,
    drivers: JoinSet<()>,
    servers: Vec<LinkServer>,
}

impl PoolFixture {
    fn new(workers: usize, max: usize) -> Self {
        let host = LinkPool::new(workers, max, LinkMetrics::default());
        Self { host, drivers: JoinSet::new(), servers: Vec::new() }
    }

    async fn add_link(&mut self, worker: usize, at: u8) -> (Arc<LinkSlot>, Arc<PooledLink>) {
        let place = timeout(Duration::from_secs(5), self.host.acquire_permit(&SOURCE))
            .await
            .unwrap()
            .unwrap();
        let (near, far): (DuplexStream, DuplexStream) = tokio::io::duplex(1 << 16);
        let (client, driver) = mesh_link::client(BufReader::new(near), Config::default());
        let (server, other) = mesh_link::server(BufReader::new(far), Config::default());
        self.servers.push(server);
        self.drivers.spawn(async move { drop(other.await) });
        let slot = self.host.slot(worker, &key(at));
        let kept = self.host.insert(&slot, client, &place);
        self.drivers.spawn(async move {
            drop(driver.await);
            drop(place);
        });
        (slot, kept)
    }
}

fn open_stream(kept: &PooledLink) -> LinkStream {
    let open = TcpOpen { target: Target::default(), fields: Fields::new() };
    kept.link.open_tcp(open).unwrap()
}

#[tokio::test]
async fn full_pool_evicts_least_recently_used_idle_link() {
    let mut world = PoolFixture::new(2, 4);
    let mut links = Vec::new();
    for at in 0..4 {
        // The links of both workers count against one limit.
        links.push(world.add_link(usize::from(at) % 2, at).await);
        tokio::time::sleep(Duration::from_millis(3)).await;
    }
    let busy = open_stream(&links[0].1);
    let now = world.host.now();
    assert!(matches!(links[1].0.find(now), LinkLookup::Link(_)), "used last");
    let (_, fifth) = world.add_link(0, 4).await;
    let is_open = |at: usize| links[at].1.link.is_open();
    assert!(is_open(0), "it is in use, though it is the oldest");
    assert!(is_open(1) && is_open(3) && fifth.link.is_open());
    assert!(!is_open(2), "the least recently used idle link");
    drop(busy);
}

#[tokio::test]
async fn pool_of_busy_links_blocks_until_one_is_idle() {
    let mut world = PoolFixture::new(1, 2);
    let (one, two) = (world.add_link(0, 0).await, world.add_link(0, 1).await);
    let busy = [open_stream(&one.1), open_stream(&two.1)];
    let full = timeout(Duration::from_millis(50), world.host.acquire_permit(&SOURCE)).await;
    assert!(full.is_err(), "no third permit");
    assert!(one.1.link.is_open() && two.1.link.is_open());
    drop(busy);
    world.add_link(0, 2).await;
}

#[tokio::test]
async fn concurrent_cold_keys_evict_only_what_they_need() {
    let mut world = PoolFixture::new(1, 64);
    let mut links = Vec::new();
    for at in 0..64 {
        links.push(world.add_link(0, at).await.1);
    }
    let open = || links.iter().filter(|kept| kept.link.is_open()).count();
    let asking = join_all((0..16).map(|_| world.host.acquire_permit(&SOURCE)));
    let places = timeout(Duration::from_secs(5), asking).await.unwrap();
    assert_eq!((places.iter().flatten().count(), open()), (16, 48));
    let more = timeout(Duration::from_secs(5), world.host.acquire_permit(&SOURCE)).await.unwrap();
    assert!(more.is_some(), "links that have already closed are not waited for");
    assert_eq!(open(), 44, "a sixteenth of all at once");
}

#[tokio::test]
async fn waiting_request_evicts_link_that_becomes_idle() {
    let mut world = PoolFixture::new(1, 2);
    let (one, two) = (world.add_link(0, 0).await.1, world.add_link(0, 1).await.1);
    let busy = [open_stream(&one), open_stream(&two)];
    let rests = async {
        tokio::time::sleep(Duration::from_millis(10)).await;
        drop(busy);
    };
    let (place, ()) =
        tokio::join!(timeout(Duration::from_secs(5), world.host.acquire_permit(&SOURCE)), rests);
    assert!(place.is_ok_and(|place| place.is_some()), "both links are idle");
    assert_eq!([one, two].iter().filter(|kept| kept.link.is_open()).count(), 1);
}

#[tokio::test]
async fn worker_borrows_links_until_threshold() {
    let mut world = PoolFixture::new(2, 4);
    let (_, kept) = world.add_link(0, 0).await;
    let slot = world.host.slot(1, &key(0));
    assert!(matches!(slot.find(world.host.now()), LinkLookup::Miss));
    for at in 1..=BORROWED_MAX {
        let LinkLookup::Link(link) = world.host.borrow(1, &key(0)) else {
            panic!("none to borrow")
        };
        assert!(link.is_open());
        assert_eq!(slot.record_borrow(world.host.now()), at == BORROWED_MAX, "call {at}");
    }
    let later = world.host.now() + u64::try_from(BORROWED_WITHIN.as_millis()).unwrap();
    assert!(!slot.record_borrow(later), "occasional requests do not add up");
    world.host.retire(&world.host.slot(0, &key(0)), &kept, RetireReason::Idle);
    assert!(matches!(world.host.borrow(1, &key(0)), LinkLookup::Miss));
}

#[tokio::test]
async fn saturated_link_is_borrowed_if_there_is_no_other() {
    let mut world = PoolFixture::new(2, 4);
    let (_, kept) = world.add_link(0, 0).await;
    let mut near = open_stream(&kept);
    let mut far = world.servers[0].accept().await.unwrap().accept_tcp().unwrap();
    let (much, mut taken) = (vec![0; 8 << 20], vec![0; 8 << 20]);
    let (sent, got) = tokio::join!(near.write_all(&much), far.read_exact(&mut taken));
    assert!(sent.is_ok() && got.is_ok());
    let found = world.host.borrow(1, &key(0));
    assert!(matches!(found, LinkLookup::Saturated(_, SaturationReason::Bulk)));
}

#[tokio::test]
async fn replacement_retires_aging_link_and_keeps_its_streams() {
    let mut world = PoolFixture::new(1, 4);
    let (slot, old) = world.add_link(0, 0).await;
    let stream = open_stream(&old);
    old.aging.store(true, Ordering::Relaxed);
    assert_eq!((slot.fresh_links(), old.link.is_open()), (0, true), "it serves until then");
    let (_, new) = world.add_link(0, 0).await;
    assert!(!old.link.is_open() && new.link.is_open());
    assert_eq!((slot.fresh_links(), old.link.in_flight()), (1, 1));
    drop(stream);
}

#[tokio::test]
async fn failed_background_attempts_back_off_exponentially() {
    let world = PoolFixture::new(1, 4);
    let slot = world.host.slot(0, &key(0));
    let second = u64::try_from(WARM_RETRY.as_millis()).unwrap();
    let longest = u64::try_from(WARM_RETRY_MAX.as_millis()).unwrap();
    assert!(slot.try_start_opening(0) && !slot.try_start_opening(0), "one at a time");
    slot.finish_opening(0, false);
    assert!(!slot.try_start_opening(second - 1) && slot.try_start_opening(second));
    slot.finish_opening(second, false);
    assert!(!slot.try_start_opening(second * 3 - 1) && slot.try_start_opening(second * 3));
    let mut at = second * 3;
    for _ in 0..20 {
        slot.finish_opening(at, false);
        at += longest;
        assert!(slot.try_start_opening(at));
    }
}
