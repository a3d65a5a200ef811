//! Fault injection.

use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn percentage_of_requests_is_aborted_and_counted() {
    let world = World::new().await;
    apply_routes(
        &world,
        "[service.orders]\nfault = { abort = { status = 418, percent = 10 }, from = [\"web\"] }",
    );
    let mut client = Client::open(world.to_orders).await;
    let mut failed = 0;
    for _ in 0..1_000 {
        let (head, _) = client.get("/").await.unwrap();
        if head.starts_with("HTTP/1.1 418") {
            assert!(head.contains("mesh-error: fault"), "{head}");
            failed += 1;
        }
    }
    assert!((90..=110).contains(&failed), "{failed} of 1000 failed");
    let want =
        format!("mesh_faults_total{{src=\"web\",dst=\"orders\",fault=\"abort\"}} {failed}\n");
    let metrics = metrics(&world.n1);
    assert!(metrics.contains(&want), "{want}{metrics}");
    // Other callers are unaffected: this one gets its usual denial every time.
    let mut batch = Client::open(world.batch_to_orders).await;
    for _ in 0..50 {
        assert!(batch.get("/").await.unwrap().0.starts_with("HTTP/1.1 403"));
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn injected_delay_is_capped_by_the_timeout() {
    let world = World::new().await;
    let route = |time: &str| {
        format!(
            "[[service.orders.route]]\nto = [{{}}]\ntimeout = \"1s\"\n\
             fault = {{ delay = {{ time = \"{time}\" }} }}"
        )
    };
    let mut client = Client::open(world.to_orders).await;
    for (time, status, least) in [("300ms", "200", 300), ("30s", "504", 1_000)] {
        apply_routes(&world, &route(time));
        let began = Instant::now();
        let (head, _) = client.get("/").await.unwrap();
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{time}: {head}");
        assert!(began.elapsed() >= Duration::from_millis(least), "{:?}", began.elapsed());
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bandwidth_limit_applies_to_both_bodies() {
    let world = World::new().await;
    apply_routes(&world, "[service.orders]\nfault = { bandwidth = \"64KiB/s\" }");
    let sent = "x".repeat(32 << 10);
    let request =
        format!("POST /p HTTP/1.1\r\nHost: orders\r\nContent-Length: {}\r\n\r\n{sent}", sent.len());
    let began = Instant::now();
    let (_, body) = Client::open(world.to_orders).await.ask(&request).await.unwrap();
    assert!(body.ends_with(&sent), "{} bytes came back", body.len());
    // Half a second in each direction.
    assert!(began.elapsed() >= Duration::from_millis(950), "{:?}", began.elapsed());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn throttled_upload_does_not_time_out_while_it_progresses() {
    let world = World::new().await;
    let fault = "fault = { bandwidth = \"256KiB/s\" }";
    apply_routes(
        &world,
        &format!("[[service.orders.route]]\nto = [{{}}]\ntimeout = \"2s\"\n{fault}"),
    );
    // This takes three seconds at that rate.
    let sent = "x".repeat(768 << 10);
    let request = format!(
        "POST /204 HTTP/1.1\r\nHost: orders\r\nContent-Length: {}\r\n\r\n{sent}",
        sent.len()
    );
    let (head, _) = Client::open(world.to_orders).await.ask(&request).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 204"), "{head}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn percentage_of_requests_is_throttled_both_ways() {
    let world = World::new().await;
    let fault = "fault = { bandwidth = { rate = \"1MiB/s\", percent = 10 } }";
    apply_routes(&world, &format!("[service.orders]\n{fault}"));
    let sent = "x".repeat(32 << 10);
    let request =
        format!("POST /p HTTP/1.1\r\nHost: orders\r\nContent-Length: {}\r\n\r\n{sent}", sent.len());
    let mut client = Client::open(world.to_orders).await;
    let mut slow = 0;
    for _ in 0..100 {
        let began = Instant::now();
        assert!(client.ask(&request).await.unwrap().1.ends_with(&sent));
        // Throttling adds 31 ms in each direction.
        slow += u32::from(began.elapsed() >= Duration::from_millis(60));
    }
    let metrics = metrics(&world.n1);
    let of = "mesh_faults_total{src=\"web\",dst=\"orders\",fault=\"bandwidth\"} ";
    let counted = metrics.lines().find_map(|line| line.strip_prefix(of)?.parse::<u32>().ok());
    // The count depends on where the sequence of draws starts, which is random.
    assert!(counted.is_some_and(|count| (8..=12).contains(&count)), "{counted:?}: {metrics}");
    // A busy machine makes some more requests slow.
    assert!((8..50).contains(&slow), "{slow} calls were slow");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_are_refused_delayed_and_slowed() {
    let world = World::new().await;
    let fault = |fault: &str| apply_routes(&world, &format!("[service.db]\nfault = {{ {fault} }}"));
    let greeted = async || {
        let mut stream = TcpStream::connect(world.to_db).await.unwrap();
        let mut greeting = [0; 6];
        let read = timeout(Duration::from_secs(10), stream.read_exact(&mut greeting)).await;
        read.unwrap().map(|_| stream)
    };
    fault("abort = {}");
    assert!(greeted().await.is_err(), "it is refused");
    fault("delay = { time = \"300ms\" }");
    let began = Instant::now();
    greeted().await.unwrap();
    assert!(began.elapsed() >= Duration::from_millis(300), "{:?}", began.elapsed());
    fault("bandwidth = \"32KiB/s\"");
    let mut stream = greeted().await.unwrap();
    let began = Instant::now();
    stream.write_all(&[1; 16 << 10]).await.unwrap();
    let mut back = vec![0; 16 << 10];
    timeout(Duration::from_secs(10), stream.read_exact(&mut back)).await.unwrap().unwrap();
    // Both directions flow concurrently.
    assert!(began.elapsed() >= Duration::from_millis(400), "{:?}", began.elapsed());
    world.stop().await;
}
