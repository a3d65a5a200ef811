//! Default retries of requests that never reached the application, when there is no retry policy.

use super::*;

/// Points the first instance of orders at a port where nothing listens.
async fn stop_first(world: &World) {
    let nobody = free_port().await;
    swap(&world.n2, |next| {
        Arc::make_mut(next.hosted.get_mut("orders-1").unwrap()).address = nobody;
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsent_request_is_retried_elsewhere_with_its_body() {
    let world = World::new().await;
    let apps = [
        App::new(|_| AppBehavior::Answer(200)).await,
        App::new(|_| AppBehavior::Answer(200)).await,
    ];
    deploy(&world, &apps.each_ref(), &Resilience::default());
    stop_first(&world).await;
    swap(&world.n1, |next| {
        // Use round robin, because latency-based balancing alone would avoid the first instance.
        let routes = Arc::make_mut(next.routes.get_mut(&service("orders")).unwrap());
        routes.balance.by = Balancer::RoundRobin;
        routes.timeout_ms = 10_000;
    });
    for _ in 0..8 {
        assert_eq!(status(&world, &post(30_000)).await, 200);
    }
    assert_eq!(apps[1].bodies(), [30_000; 8]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_endpoint_is_tried_once_and_fallback_response_needs_no_body() {
    let world = World::new().await;
    let app = App::new(|_| AppBehavior::Answer(200)).await;
    let busy = Respond { status: 429, body: "later".to_owned(), headers: Vec::new() };
    let circuit = Circuit { fallback: Some(Fallback::Answer(busy)), ..Circuit::default() };
    deploy(&world, &[&app], &with_circuit(circuit));
    stop_first(&world).await;
    // The length of this body is unknown, so none of it is buffered.
    let chunked = "POST / HTTP/1.1\r\nHost: orders\r\nTransfer-Encoding: chunked\r\n\r\n\
                   3\r\nabc\r\n0\r\n\r\n";
    for request in [GET, chunked] {
        assert_eq!(status(&world, request).await, 429, "{request}");
    }
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &world.n1.registry).unwrap();
    assert!(!text.contains("mesh_retries_total{"), "{text}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_only_use_budget_once_all_endpoints_refuse() {
    const CALLS: u64 = 300;
    let world = World::new().await;
    let apps = [
        App::new(|_| AppBehavior::Answer(200)).await,
        App::new(|_| AppBehavior::Answer(200)).await,
    ];
    deploy(&world, &apps.each_ref(), &Resilience::default());
    stop_first(&world).await;
    swap(&world.n1, |next| {
        let routes = Arc::make_mut(next.routes.get_mut(&service("orders")).unwrap());
        (routes.balance.by, routes.timeout_ms) = (Balancer::RoundRobin, 10_000);
    });
    let retries = || -> u64 {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &world.n1.registry).unwrap();
        let lines = text.lines().filter(|line| line.starts_with("mesh_retries_total{"));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    };
    for _ in 0..100 {
        assert_eq!(status(&world, GET).await, 200);
    }
    let before = retries();
    assert!(before >= 40, "{before} retries are no more than the budget allows");
    swap(&world.n2, |next| {
        let nobody = next.hosted["orders-1"].address;
        Arc::make_mut(next.hosted.get_mut("orders-2").unwrap()).address = nobody;
    });
    for _ in 0..CALLS {
        assert!(status(&world, GET).await >= 502);
    }
    // The budget starts with ten retries, and a few more are free until each worker knows that both
    // endpoints refuse.
    let more = retries() - before;
    assert!((CALLS / 5..=CALLS / 5 + 20).contains(&more), "{more} retries of {CALLS} calls");
    world.stop().await;
}
