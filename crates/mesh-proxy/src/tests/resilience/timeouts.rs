//! Timeouts: what they end, and what they must not.

use std::time::Duration;

use mesh_core::resource::{Resilience, ServiceRoutes};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::tests::route_actions::apply_routes;

const PART: usize = 10_000;

fn change_routes(world: &World, change: impl FnOnce(&mut ServiceRoutes)) {
    swap(&world.n1, |next| {
        change(Arc::make_mut(next.routes.get_mut(&service("orders")).unwrap()));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_upload_succeeds_and_stalled_upload_times_out() {
    let world = World::new().await;
    let app = App::new(|_| AppBehavior::Answer(200)).await;
    deploy(&world, &[&app], &Resilience::default());
    change_routes(&world, |routes| routes.timeout_ms = 300);
    let parts = 12;
    let head =
        format!("POST / HTTP/1.1\r\nHost: orders\r\nContent-Length: {}\r\n\r\n", parts * PART);
    let part = "x".repeat(PART);
    let mut client = Client::open(world.to_orders).await;
    client.send(&head).await;
    for _ in 0..parts {
        sleep(Duration::from_millis(100)).await;
        client.send(&part).await;
    }
    let seen = client.until("\r\n\r\n").await;
    assert!(
        seen.starts_with("HTTP/1.1 200"),
        "the upload took four times the timeout but made progress: {seen}"
    );
    assert_eq!(app.bodies(), [parts * PART]);

    change_routes(&world, |routes| routes.resilience.idle_timeout_ms = Some(600));
    let mut client = Client::open(world.to_orders).await;
    client.send(&head).await;
    client.send(&part).await;
    let seen = client.until("\r\n\r\n").await;
    assert!(seen.starts_with("HTTP/1.1 408"), "{seen}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_endpoint_is_ejected_despite_short_caller_deadline() {
    let world = World::new().await;
    let (hung, good) =
        (App::new(|_| AppBehavior::Hang).await, App::new(|_| AppBehavior::Answer(200)).await);
    let outlier = Outlier { consecutive_local: 2, eject_ms: 60_000, ..Outlier::default() };
    let outlier = Some(Box::new(outlier));
    let policy = Resilience { outlier, per_try_timeout_ms: Some(300), ..Resilience::default() };
    deploy(&world, &[&hung, &good], &policy);
    // The delay shortens the request's timeout, as a caller's own deadline would.
    apply_routes(&world, "[service.orders]\nfault = { delay = { time = \"5ms\" } }");
    change_routes(&world, |routes| routes.balance.by = Balancer::RoundRobin);
    let ends = Instant::now() + Duration::from_secs(20);
    let out = || {
        let seen = world.n1.handle.viewer().view().endpoints;
        let out = seen.into_iter().filter(|one| one.ejected_ms.is_some());
        out.map(|one| one.endpoint.instance.to_string()).collect::<Vec<_>>()
    };
    while out().is_empty() {
        status(&world, GET).await;
        assert!(Instant::now() < ends, "{} calls hung", hung.requests());
    }
    assert_eq!(out(), ["orders-1"]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn active_response_ends_at_stream_timeout() {
    let world = World::new().await;
    let app = App::new(|_| AppBehavior::Drip).await;
    let policy = Resilience { stream_timeout_ms: Some(400), ..Resilience::default() };
    deploy(&world, &[&app], &policy);
    let (mut client, began) = (Client::open(world.to_orders).await, Instant::now());
    client.send(GET).await;
    let seen = timeout(Duration::from_secs(10), client.until("no such end")).await.unwrap();
    let (head, body) = seen.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200") && !body.is_empty(), "{seen}");
    assert!(began.elapsed() >= Duration::from_millis(400), "{:?}", began.elapsed());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_agent_hits_connect_timeout() {
    let world = World::new().await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    swap(&world.n1, |next| {
        let all = Arc::make_mut(next.endpoints.get_mut(&service("orders")).unwrap());
        all.endpoints.iter_mut().for_each(|one| one.address = address);
    });
    change_routes(&world, |routes| (routes.timeout_ms, routes.connect_timeout_ms) = (60_000, 200));
    let began = Instant::now();
    let (head, _) = Client::open(world.to_orders).await.ask(GET).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 502") && head.contains("mesh-error: connect"), "{head}");
    let took = began.elapsed();
    assert!((200..5_000).contains(&took.as_millis()), "by its connect_timeout: {took:?}");
    world.stop().await;
}
