//! What callers get from services that are slow, failing or overloaded.

mod apps;
mod backoff;
mod not_sent;
mod reporting;
mod timeouts;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use apps::{App, AppBehavior};
use mesh_core::policy::Field;
use mesh_core::resource::{
    Balancer, Circuit, Endpoint, Fallback, Hedge, Outlier, Protocol, Resilience, Respond, Retry,
    RetryOn,
};
use mesh_traffic::overload::AdmissionLevel;
use tokio::task::JoinSet;

use super::external::make_external;
use super::world::*;
use crate::upstream::resilience::RESILIENCE_INTERVAL;

/// Makes each of `apps` an instance of orders, and gives callers the resilience `policy`.
fn deploy(world: &World, apps: &[&App], policy: &Resilience) {
    swap(&world.n2, |next| {
        let first = next.hosted.remove("orders-1").unwrap();
        for (number, app) in apps.iter().enumerate() {
            let mut instance = (*first).clone();
            instance.id = format!("orders-{}", number + 1).parse().unwrap();
            instance.address = app.address;
            next.hosted.insert(instance.id.clone(), Arc::new(instance));
        }
    });
    swap(&world.n1, |next| {
        let all = Arc::make_mut(next.endpoints.get_mut(&service("orders")).unwrap());
        let first = all.endpoints[0].clone();
        let instance = |number: usize| format!("orders-{}", number + 1).parse().unwrap();
        let one = |number| Endpoint { instance: instance(number), ..first.clone() };
        all.endpoints = (0..apps.len()).map(one).collect();
        let routes = Arc::make_mut(next.routes.get_mut(&service("orders")).unwrap());
        routes.resilience = policy.clone();
    });
}

/// Makes every endpoint get requests. Latency-based balancing may avoid one for a whole test.
fn use_round_robin(world: &World) {
    swap(&world.n1, |next| {
        let routes = Arc::make_mut(next.routes.get_mut(&service("orders")).unwrap());
        routes.balance.by = Balancer::RoundRobin;
    });
}

fn retrying(on: &[RetryOn]) -> Retry {
    let mut on: BTreeSet<RetryOn> = on.iter().copied().collect();
    on.insert(RetryOn::Connect);
    Retry { on, backoff_ms: 1, ..Retry::default() }
}

fn with_retry(retry: Retry) -> Resilience {
    Resilience { retry: Some(Box::new(retry)), ..Resilience::default() }
}

fn with_circuit(circuit: Circuit) -> Resilience {
    Resilience { circuit: Some(Box::new(circuit)), ..Resilience::default() }
}

async fn status(world: &World, request: &str) -> u16 {
    let (head, _) = Client::open(world.to_orders).await.ask(request).await.unwrap();
    head.split(' ').nth(1).unwrap().parse().unwrap()
}

const GET: &str = "GET / HTTP/1.1\r\nHost: orders\r\n\r\n";

fn post(len: usize) -> String {
    let body = "x".repeat(len);
    format!("POST / HTTP/1.1\r\nHost: orders\r\nContent-Length: {len}\r\n\r\n{body}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_is_only_retried_where_policy_allows() {
    let world = World::new().await;
    let all = [RetryOn::Reset, RetryOn::ServerError];
    let usual = retrying(&all);
    let unsafe_methods = Retry { unsafe_methods: true, ..usual.clone() };
    let off = Retry { attempts: 0, ..usual.clone() };
    let put_of = |len: usize| post(len).replace("POST", "PUT");
    // Each case is the first response, the policy, the request, and the expected number of
    // attempts.
    let cases = [
        ("an answer", AppBehavior::Answer(503), &usual, GET.to_owned(), 2),
        ("a reset", AppBehavior::Close, &usual, GET.to_owned(), 2),
        ("other answers", AppBehavior::Answer(404), &usual, GET.to_owned(), 1),
        ("Retry-After", AppBehavior::Wait(503), &usual, GET.to_owned(), 1),
        ("no retries", AppBehavior::Answer(503), &off, GET.to_owned(), 1),
        ("a POST after an answer", AppBehavior::Answer(503), &usual, post(0), 1),
        ("a POST after a reset", AppBehavior::Close, &usual, post(9), 1),
        ("a POST that policy allows to repeat", AppBehavior::Close, &unsafe_methods, post(9), 2),
        ("a body within the replay limit", AppBehavior::Answer(503), &usual, put_of(60 << 10), 2),
        ("a body over the replay limit", AppBehavior::Answer(503), &usual, put_of(70 << 10), 1),
    ];
    for (name, first, retry, request, want) in cases {
        let app =
            App::new(move |number| if number == 0 { first } else { AppBehavior::Answer(200) })
                .await;
        deploy(&world, &[&app], &with_retry(retry.clone()));
        let status = status(&world, &request).await;
        assert_eq!(app.requests(), want, "{name}: {status}");
        assert_eq!(status == 200, want == 2, "{name}: {status}");
        let len = request.split_once("\r\n\r\n").unwrap().1.len();
        assert_eq!(app.bodies(), vec![len; want], "{name}: each has the whole body");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_storm_stays_within_budget() {
    let world = World::new().await;
    let app = App::new(|_| AppBehavior::Answer(503)).await;
    let retry = Retry { attempts: 5, ..retrying(&[RetryOn::ServerError]) };
    deploy(&world, &[&app], &with_retry(retry));
    let mut client = Client::open(world.to_orders).await;
    let mut sent_for = async |calls| {
        let before = app.requests();
        for _ in 0..calls {
            assert!(client.get("/").await.unwrap().0.starts_with("HTTP/1.1 503"));
        }
        app.requests() - before
    };
    let left = || world.n1.handle.viewer().view().retries[0].left;
    assert_eq!(left(), 10, "the initial budget");
    assert_eq!((sent_for(5).await, left()), (15, 0));
    assert_eq!(sent_for(300).await, 360, "1.2 times from then on");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_is_skipped_if_backoff_exceeds_deadline() {
    let world = World::new().await;
    let app = App::new(|_| AppBehavior::Answer(503)).await;
    let usual = retrying(&[RetryOn::ServerError]);
    let retry = Retry { backoff_ms: 1 << 40, max_backoff_ms: 1 << 40, ..usual };
    deploy(&world, &[&app], &with_retry(retry));
    assert_eq!(status(&world, GET).await, 503, "the answer, and no timeout");
    assert_eq!(app.requests(), 1);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_attempt_is_retried_on_another_endpoint() {
    let world = World::new().await;
    let (slow, fast) =
        (App::new(|_| AppBehavior::Hang).await, App::new(|_| AppBehavior::Answer(200)).await);
    let policy =
        Resilience { per_try_timeout_ms: Some(100), ..with_retry(retrying(&[RetryOn::Timeout])) };
    deploy(&world, &[&slow, &fast], &policy);
    for _ in 0..4 {
        assert_eq!(status(&world, GET).await, 200);
    }
    assert!(fast.requests() >= 4);
    deploy(&world, &[&slow], &policy);
    assert_eq!(status(&world, GET).await, 504);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_good_hedged_response_wins_and_cancels_the_rest() {
    let world = World::new().await;
    let (slow, fast) =
        (App::new(|_| AppBehavior::Hang).await, App::new(|_| AppBehavior::Answer(200)).await);
    let hedge = Some(Hedge { after_ms: 50, max: 1 });
    deploy(&world, &[&slow, &fast], &Resilience { hedge, ..Resilience::default() });
    use_round_robin(&world);
    for _ in 0..8 {
        assert_eq!(status(&world, GET).await, 200);
    }
    assert_eq!(fast.requests(), 8);
    assert!(slow.requests() > 0, "none went there first");
    until("the slow calls are cancelled", || slow.cancelled() == slow.requests()).await;
    let before = slow.requests() + fast.requests();
    deploy(&world, &[&slow], &Resilience { hedge, ..Resilience::default() });
    assert_eq!(status(&world, &post(0)).await, 504);
    assert_eq!(slow.requests() + fast.requests(), before + 1, "a POST is sent once");
    world.stop().await;
}

/// Every gRPC call is a POST with a body.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hedged_request_includes_fully_received_body() {
    let world = World::new().await;
    let (slow, fast) =
        (App::new(|_| AppBehavior::Hang).await, App::new(|_| AppBehavior::Answer(200)).await);
    let hedge = Some(Hedge { after_ms: 50, max: 1 });
    let retry = Retry { unsafe_methods: true, ..retrying(&[]) };
    deploy(&world, &[&slow, &fast], &Resilience { hedge, ..with_retry(retry) });
    use_round_robin(&world);
    for _ in 0..8 {
        assert_eq!(status(&world, &post(3_000)).await, 200);
    }
    assert_eq!(fast.requests(), 8);
    assert!(slow.requests() > 0, "none went there first");
    // A body over the replay limit goes to only one endpoint.
    let before = slow.requests() + fast.requests();
    status(&world, &post(100_000)).await;
    assert_eq!(slow.requests() + fast.requests(), before + 1);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrency_limit_is_exact_across_workers() {
    let world = World::new().await;
    let app = App::new(|_| AppBehavior::Hang).await;
    let headers = vec![Field::new("x-why", "busy").unwrap()];
    let busy = Fallback::Answer(Respond { status: 429, body: "later".to_owned(), headers });
    let circuit = Circuit { max_requests: 5, max_pending: 0, ..Circuit::default() };
    deploy(&world, &[&app], &with_circuit(circuit.clone()));
    let mut calls = JoinSet::new();
    for _ in 0..40 {
        let to = world.to_orders;
        calls.spawn(async move { Client::open(to).await.ask(GET).await });
    }
    let mut refused = 0;
    while refused < 35 {
        let (head, _) = calls.join_next().await.unwrap().unwrap().unwrap();
        assert!(head.starts_with("HTTP/1.1 503") && head.contains("circuit_full"), "{head}");
        refused += 1;
    }
    until("the others are in flight", || app.requests() == 5).await;
    deploy(&world, &[&app], &with_circuit(Circuit { fallback: Some(busy), ..circuit.clone() }));
    let (head, body) = Client::open(world.to_orders).await.ask(GET).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 429") && head.contains("x-why: busy"), "{head}");
    assert_eq!(body, "later");
    let fallback = Some(Fallback::Service(service("local")));
    deploy(&world, &[&app], &with_circuit(Circuit { fallback, ..circuit }));
    let (head, body) = Client::open(world.to_orders).await.ask(GET).await.unwrap();
    assert!(head.starts_with("HTTP/1.1 200") && body.starts_with("local\n"), "{head} {body}");
    drop(calls);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn circuit_opens_on_failures_and_closes_after_probe() {
    let world = World::new().await;
    let app = App::new(|number| AppBehavior::Answer(if number < 10 { 500 } else { 200 })).await;
    let (open_percent, open_calls, open_ms, probes) = (50, 10, 300, 1);
    let circuit = Circuit { open_percent, open_calls, open_ms, probes, ..Circuit::default() };
    deploy(&world, &[&app], &with_circuit(circuit));
    for _ in 0..10 {
        assert_eq!(status(&world, GET).await, 500);
    }
    let mut seen = BTreeSet::new();
    let ends = tokio::time::Instant::now() + Duration::from_secs(20);
    while !seen.contains(&200) || status(&world, GET).await != 200 {
        seen.insert(status(&world, GET).await);
        assert!(tokio::time::Instant::now() < ends, "{seen:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(seen.contains(&503), "it never opened: {seen:?}");
    world.stop().await;
}

/// The circuit breaker tracks how a service responds. A service without endpoints needs no
/// protection, and requests should not have to wait once it has one again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_endpoints_do_not_open_the_circuit() {
    let world = World::new().await;
    let app = App::new(|_| AppBehavior::Answer(200)).await;
    let (open_percent, open_calls, open_ms) = (50, 10, 60_000);
    let circuit = Circuit { open_percent, open_calls, open_ms, ..Circuit::default() };
    deploy(&world, &[&app], &with_circuit(circuit.clone()));
    let known = world.n1.live.load().endpoints[&service("orders")].clone();
    swap(&world.n1, |next| {
        let all = Arc::make_mut(next.endpoints.get_mut(&service("orders")).unwrap());
        all.endpoints.clear();
    });
    for _ in 0..30 {
        assert_eq!(status(&world, GET).await, 503);
    }
    // Long enough for the evaluator to have seen these results.
    tokio::time::sleep(3 * RESILIENCE_INTERVAL).await;
    swap(&world.n1, |next| *next.endpoints.get_mut(&service("orders")).unwrap() = known);
    assert_eq!(status(&world, GET).await, 200);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_endpoint_is_ejected() {
    let world = World::new().await;
    let (bad, good) = (
        App::new(|_| AppBehavior::Answer(500)).await,
        App::new(|_| AppBehavior::Answer(200)).await,
    );
    let outlier = Outlier { consecutive_5xx: 2, eject_ms: 60_000, ..Outlier::default() };
    deploy(
        &world,
        &[&bad, &good],
        &Resilience { outlier: Some(Box::new(outlier)), ..Resilience::default() },
    );
    let ejected = || {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &world.n1.registry).unwrap();
        text.contains("mesh_ejections_total{dst=\"orders\"} 1")
    };
    let ends = tokio::time::Instant::now() + Duration::from_secs(20);
    while !ejected() {
        // Send concurrently, because latency-based balancing alone would avoid the endpoint for a
        // while.
        let mut calls = JoinSet::new();
        for _ in 0..8 {
            let to = world.to_orders;
            calls.spawn(async move { Client::open(to).await.ask(GET).await });
        }
        while calls.join_next().await.is_some() {}
        assert!(tokio::time::Instant::now() < ends, "{} calls failed", bad.requests());
    }
    let before = bad.requests();
    for _ in 0..50 {
        assert_eq!(status(&world, GET).await, 200);
    }
    assert_eq!(bad.requests(), before);
    let seen = world.n1.handle.viewer().view().endpoints;
    let out: Vec<u64> = seen.iter().filter_map(|endpoint| endpoint.ejected_ms).collect();
    assert!(matches!(out[..], [left] if left > 0 && left <= 60_000), "{out:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn endpoint_with_truncated_responses_is_ejected() {
    let world = World::new().await;
    let (bad, good) =
        (App::new(|_| AppBehavior::Cut).await, App::new(|_| AppBehavior::Answer(200)).await);
    let outlier = Outlier { consecutive_local: 2, eject_ms: 60_000, ..Outlier::default() };
    let policy = Resilience { outlier: Some(Box::new(outlier)), ..Resilience::default() };
    deploy(&world, &[&bad, &good], &policy);
    use_round_robin(&world);
    let ends = tokio::time::Instant::now() + Duration::from_secs(20);
    while !world.n1.handle.viewer().view().endpoints.iter().any(|one| one.ejected_ms.is_some()) {
        let mut client = Client::open(world.to_orders).await;
        client.send(&GET.replace("\r\n\r\n", "\r\nConnection: close\r\n\r\n")).await;
        let seen = client.until("no such end").await;
        let (head, body) = seen.split_once("\r\n\r\n").unwrap();
        // A truncated response must never look complete.
        let is_half = head.contains("content-length: 8") && body.len() < 8;
        assert!(is_half || head.contains("content-length: 0"), "{seen}");
        assert!(tokio::time::Instant::now() < ends, "{} responses were truncated", bad.requests());
    }
    let before = bad.requests();
    for _ in 0..20 {
        assert_eq!(status(&world, GET).await, 200);
    }
    assert_eq!(bad.requests(), before);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn withdrawn_responses_do_not_eject_the_endpoint() {
    let world = World::new().await;
    let apps = [App::new(|_| AppBehavior::Stall).await, App::new(|_| AppBehavior::Stall).await];
    let outlier = Outlier { consecutive_local: 1, eject_ms: 60_000, ..Outlier::default() };
    let policy = Resilience { outlier: Some(Box::new(outlier)), ..Resilience::default() };
    deploy(&world, &apps.each_ref(), &policy);
    let mut clients = Vec::new();
    while apps.iter().any(|app| app.requests() == 0) {
        let mut client = Client::open(world.to_orders).await;
        client.send(GET).await;
        assert!(client.until("half").await.ends_with("half"));
        clients.push(client);
    }
    world.deny("orders");
    for client in &mut clients {
        assert!(client.ends().await, "its response must be aborted");
    }
    tokio::time::sleep(4 * RESILIENCE_INTERVAL).await;
    let seen = world.n1.handle.viewer().view().endpoints;
    assert!(seen.iter().all(|one| one.ejected_ms.is_none()), "{seen:?}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_addresses_are_retried_and_ejected_like_endpoints() {
    let world = World::new().await;
    let (bad, good) = (
        App::new(|_| AppBehavior::Answer(500)).await,
        App::new(|_| AppBehavior::Answer(200)).await,
    );
    let nobody = free_port().await;
    let outlier = Outlier { consecutive_5xx: 2, eject_ms: 60_000, ..Outlier::default() };
    let with = |resilience: Resilience| {
        swap(&world.n1, |next| {
            let routes = Arc::make_mut(next.routes.get_mut(&service("orders")).unwrap());
            routes.balance.by = Balancer::RoundRobin;
            routes.resilience = resilience;
        });
    };
    with(Resilience::default());
    make_external(&world, "orders", &[nobody, good.address], None);
    for _ in 0..4 {
        assert_eq!(status(&world, &post(100_000)).await, 200, "the body is still there");
    }
    assert_eq!(good.bodies(), [100_000; 4]);

    make_external(&world, "orders", &[bad.address, good.address], None);
    let retrying = with_retry(retrying(&[RetryOn::ServerError]));
    with(Resilience { outlier: Some(Box::new(outlier)), ..retrying });
    let left_out = || {
        let mut seen = world.n1.handle.viewer().view().endpoints.into_iter();
        // Ignore the address that was unreachable earlier.
        let fails = |reason: &String| !reason.ends_with("out of reach");
        let out = seen.find(|one| one.ejected_for.as_ref().is_some_and(fails));
        out.map(|one| one.endpoint.address)
    };
    let ends = tokio::time::Instant::now() + Duration::from_secs(20);
    while left_out().is_none() {
        assert_eq!(status(&world, GET).await, 200);
        assert!(tokio::time::Instant::now() < ends, "{} calls failed", bad.requests());
    }
    assert_eq!(left_out(), Some(bad.address));
    let before = bad.requests();
    for _ in 0..10 {
        assert_eq!(status(&world, GET).await, 200);
    }
    assert_eq!(bad.requests(), before);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_response_hits_idle_timeout() {
    let world = World::new().await;
    let app = App::new(|_| AppBehavior::Stall).await;
    let policy = Resilience { idle_timeout_ms: Some(100), ..Resilience::default() };
    deploy(&world, &[&app], &policy);
    let mut client = Client::open(world.to_orders).await;
    client.send(GET).await;
    let seen = client.until("no such end").await;
    assert!(seen.starts_with("HTTP/1.1 200") && seen.ends_with("half"), "{seen}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_connections_are_limited_and_time_out_when_idle() {
    let world = World::new().await;
    swap(&world.n1, |next| {
        let routes = Arc::make_mut(next.routes.get_mut(&service("db")).unwrap());
        assert_eq!(routes.protocol, Some(Protocol::Tcp));
        let circuit = Circuit { max_connections: 1, max_pending: 0, ..Circuit::default() };
        let idle_timeout_ms = Some(300);
        routes.resilience = Resilience { idle_timeout_ms, ..with_circuit(circuit) };
    });
    let connected = async || {
        loop {
            let mut client = Client::open(world.to_db).await;
            if client.until("hello\n").await == "hello\n" {
                return client;
            }
        }
    };
    // An earlier connection may still be closing.
    let mut first = connected().await;
    let mut second = Client::open(world.to_db).await;
    assert_eq!(second.until("hello\n").await, "", "the connection limit is reached");
    assert!(first.ends().await, "it was idle");
    let again =
        async { while Client::open(world.to_db).await.until("hello\n").await != "hello\n" {} };
    tokio::time::timeout(Duration::from_secs(10), again).await.expect("its permit is released");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overloaded_agent_sheds_and_recovers() {
    let world = World::new().await;
    let ends = tokio::time::Instant::now() + Duration::from_secs(20);
    loop {
        let mut client = Client::open(world.to_orders).await;
        assert!(client.get("/").await.unwrap().0.starts_with("HTTP/1.1 200"));
        // This only lasts until the overload monitor's next check, hence the loop.
        world.n1.handle.workers[0].shared.overload.set_level(AdmissionLevel::Nothing);
        let (head, _) = client.get("/").await.unwrap();
        if head.starts_with("HTTP/1.1 503") {
            assert!(head.contains("x-mesh-shed: 1") && head.contains("mesh-error: shed"), "{head}");
            assert!(client.ends().await, "closing connections reduces load");
            break;
        }
        assert!(tokio::time::Instant::now() < ends, "{head}");
    }
    until("it accepts requests again", || {
        world.n1.handle.workers[0].shared.overload.accepts_requests()
    })
    .await;
    assert_eq!(status(&world, GET).await, 200);
    // Open links do not prevent recovery either.
    let workers = &world.n2.handle.workers;
    let passing =
        || workers.iter().map(|worker| worker.connections.open_without_links()).sum::<usize>();
    until("only links are left", || passing() == 0).await;
    assert!(workers.iter().any(|worker| worker.connections.open() > 0), "no link is open");
    world.stop().await;
}
