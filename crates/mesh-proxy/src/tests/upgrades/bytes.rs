//! Upgraded connections deliver every byte, in order, in both directions.

use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

use super::app::Apps;
use super::{Caller, remote_and_local_ports, within};
use crate::tests::route_actions::apply_routes;

/// SplitMix64.
struct TestRng(u64);

impl TestRng {
    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a size that is usually small and sometimes large.
    fn size(&mut self) -> usize {
        let most = [1, 40, 1_500, 16 << 10, 70_000][self.below(5)];
        1 + self.below(most)
    }

    fn bytes(&mut self, len: usize) -> Vec<u8> {
        let words = (0..len.div_ceil(8)).flat_map(|_| self.next().to_be_bytes());
        words.take(len).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_close_is_relayed_in_each_direction() {
    let (world, apps) = Apps::start_with_world().await;
    for port in remote_and_local_ports(&world) {
        let mut caller = Caller::upgraded(port, "/echo").await;
        caller.send("last words").await;
        caller.0.shutdown().await.unwrap();
        assert_eq!(caller.rest().await.unwrap(), b"last words");

        let mut caller = Caller::upgraded(port, "/ends-first").await;
        assert_eq!(caller.rest().await.unwrap(), b"all there is");
        caller.send("x".repeat(100_000)).await;
        caller.0.shutdown().await.unwrap();
        assert_eq!(apps.close_report().await, "ended after 100000 bytes");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bandwidth_limit_applies_to_upgraded_connections() {
    let (world, _apps) = Apps::start_with_world().await;
    for (name, port) in ["orders", "local"].into_iter().zip(remote_and_local_ports(&world)) {
        apply_routes(&world, &format!("[service.{name}]\nfault = {{ bandwidth = \"32KiB/s\" }}"));
        let mut caller = Caller::upgraded(port, "/echo").await;
        let began = Instant::now();
        caller.echoes(&"x".repeat(16 << 10)).await;
        // This takes half a second, in both directions concurrently.
        assert!(began.elapsed() >= Duration::from_millis(400), "{name}: {:?}", began.elapsed());
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reset_is_relayed_in_each_direction() {
    let (world, apps) = Apps::start_with_world().await;
    for port in remote_and_local_ports(&world) {
        let mut caller = Caller::upgraded(port, "/resets").await;
        caller.send("x").await;
        let ended = caller.rest().await;
        assert!(
            ended.is_err(),
            "an orderly close would suggest that the data was complete: {ended:?}"
        );

        let mut caller = Caller::upgraded(port, "/listens").await;
        caller.send("some").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        caller.0.set_zero_linger().unwrap();
        drop(caller);
        let heard = apps.close_report().await;
        assert!(heard.starts_with("reset after "), "{heard}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_before_a_reset_is_delivered() {
    let (world, _apps) = Apps::start_with_world().await;
    for port in remote_and_local_ports(&world) {
        let mut caller = Caller::upgraded(port, "/refuses").await;
        caller.send("x".repeat(5_000)).await;
        let mut said = [0; 8];
        within(caller.0.read_exact(&mut said)).await.unwrap();
        assert_eq!(&said, b"too much");
        assert!(caller.rest().await.is_err(), "the reset was not relayed");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousand_messages_are_echoed_intact() {
    let (world, _apps) = Apps::start_with_world().await;
    for port in remote_and_local_ports(&world) {
        let mut draws = TestRng(7);
        let mut caller = Caller::upgraded(port, "/echo").await;
        let mut back = Vec::new();
        for round in 0..1_000 {
            let len = draws.size();
            let message = draws.bytes(len);
            caller.send(&message).await;
            back.resize(len, 0);
            within(caller.0.read_exact(&mut back)).await.unwrap();
            assert!(back == message, "round {round} of {len} bytes");
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_streams_stay_intact_under_any_chunking() {
    let (world, _apps) = Apps::start_with_world().await;
    let (mut upgraded, mut callers) = (Vec::new(), JoinSet::new());
    for seed in 0..12 {
        // Most of the connections share one link.
        let port = remote_and_local_ports(&world)[usize::from(seed % 3 == 2)];
        upgraded.push((seed, Caller::upgraded(port, "/echo").await));
    }
    // Streams that are busy already could delay an upgrade beyond its timeout.
    for (seed, caller) in upgraded {
        callers.spawn(async move {
            let (mut read, mut write) = caller.0.into_split();
            let sent = TestRng(seed).bytes(1 << 20);
            let sending = sent.clone();
            let sending = async move {
                let (mut draws, mut left) = (TestRng(seed + 100), &sending[..]);
                while !left.is_empty() {
                    let (part, rest) = left.split_at(draws.size().min(left.len()));
                    write.write_all(part).await.unwrap();
                    left = rest;
                    pause(&mut draws).await;
                }
                write.shutdown().await.unwrap();
            };
            let reading = async {
                let (mut draws, mut seen) = (TestRng(seed + 200), Vec::new());
                loop {
                    let mut part = vec![0; draws.size()];
                    let len = read.read(&mut part).await.unwrap();
                    if len == 0 {
                        break seen;
                    }
                    seen.extend_from_slice(&part[..len]);
                    pause(&mut draws).await;
                }
            };
            let ((), seen) = tokio::time::timeout(Duration::from_secs(60), async {
                tokio::join!(sending, reading)
            })
            .await
            .expect("in time");
            let first = seen.iter().zip(&sent).position(|(found, want)| found != want);
            assert!(seen == sent, "seed {seed}: {} bytes, differs at {first:?}", seen.len());
        });
    }
    while let Some(done) = callers.join_next().await {
        done.unwrap();
    }
    world.stop().await;
}

async fn pause(draws: &mut TestRng) {
    match draws.below(12) {
        0 => tokio::time::sleep(Duration::from_millis(1)).await,
        1..4 => tokio::task::yield_now().await,
        _ => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_reader_only_blocks_itself() {
    let (world, _apps) = Apps::start_with_world().await;
    // The application sends endlessly, and these callers never read.
    let mut stalled = Vec::new();
    for port in remote_and_local_ports(&world).into_iter().cycle().take(20) {
        stalled.push(Caller::upgraded(port, "/flood").await);
    }
    tokio::time::sleep(Duration::from_millis(300)).await;
    for port in remote_and_local_ports(&world) {
        let mut caller = Caller::upgraded(port, "/echo").await;
        let talking = async {
            for _ in 0..100 {
                caller.echoes("still quick").await;
            }
        };
        within(talking).await;
    }
    drop(stalled);
    world.stop().await;
}
