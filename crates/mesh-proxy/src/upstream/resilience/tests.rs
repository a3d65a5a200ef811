#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::sync::atomic::AtomicU32;
use std::time::Duration;

use mesh_core::resource::{
    Circuit, EndpointState, Protocol, Resilience, ServiceEndpoints, ServiceRoutes,
};
use mesh_core::revision::Revision;
use mesh_core::snapshot::ProxySnapshot;
use mesh_traffic::retry::Outcome;
use tokio::time::{Instant, timeout};

use super::concurrency::AcquireError;
use super::*;
use crate::testing::empty;

fn guards() -> Arc<ResilienceRegistry> {
    ResilienceRegistry::new(ResilienceMetrics::default(), Arc::default())
}

fn orders() -> ServiceName {
    "orders".parse().unwrap()
}

fn with_circuit(circuit: Circuit) -> Resilience {
    Resilience { circuit: Some(Box::new(circuit)), ..Resilience::default() }
}

fn endpoint(instance: &str) -> Endpoint {
    Endpoint {
        instance: instance.parse().unwrap(),
        node: "n1".parse().unwrap(),
        address: "127.0.0.1:7443".parse().unwrap(),
        weight: 100,
        zone: None,
        subsets: Vec::new(),
        state: EndpointState::Healthy,
        port: 8080,
    }
}

fn snapshot(resilience: Resilience, instances: &[&str]) -> ProxySnapshot {
    let mut snapshot = empty();
    let routes = ServiceRoutes {
        service: orders(),
        id: snapshot.host.service_id(&orders()),
        revision: Revision::ZERO,
        protocol: Some(Protocol::Http),
        timeout_ms: 1_000,
        connect_timeout_ms: 1_000,
        balance: Default::default(),
        resilience,
        fault: None,
        trace: None,
        path_allows: Default::default(),
        outside: None,
        origin: None,
        version: 1,
        routes: Vec::new(),
    };
    let endpoints = instances.iter().map(|name| endpoint(name)).collect();
    let revision = Revision::ZERO;
    let endpoints = ServiceEndpoints { service: orders(), revision, endpoints, address: None };
    snapshot.routes.insert(orders(), Arc::new(routes));
    snapshot.endpoints.insert(orders(), Arc::new(endpoints));
    snapshot
}

const SOON: Duration = Duration::from_secs(30);
const GOOD: Outcome = Outcome::Answered(200, None);

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn limit_is_exact_across_workers() {
    let guard = guards().get_or_create(&orders());
    let policy = Arc::new(with_circuit(Circuit {
        max_requests: 7,
        max_pending: 1_000,
        ..Circuit::default()
    }));
    let (now, most) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicU32::new(0)));
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..400 {
        let (guard, policy) = (Arc::clone(&guard), Arc::clone(&policy));
        let (now, most) = (Arc::clone(&now), Arc::clone(&most));
        calls.spawn(async move {
            let by = Instant::now() + SOON;
            let place = guard.acquire(&policy, Protocol::Http, by).await.unwrap().unwrap();
            most.fetch_max(now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            tokio::task::yield_now().await;
            now.fetch_sub(1, Ordering::SeqCst);
            drop(place);
        });
    }
    while let Some(ended) = calls.join_next().await {
        ended.unwrap();
    }
    assert_eq!(most.load(Ordering::SeqCst), 7);
}

#[tokio::test]
async fn requests_beyond_pending_limit_are_rejected() {
    let guard = guards().get_or_create(&orders());
    let policy = with_circuit(Circuit { max_requests: 2, max_pending: 1, ..Circuit::default() });
    let enter = |by| guard.acquire(&policy, Protocol::Http, Instant::now() + by);
    let first = enter(SOON).await.unwrap().unwrap();
    let _second = enter(SOON).await.unwrap().unwrap();
    let waiting = enter(SOON);
    tokio::pin!(waiting);
    assert!(timeout(Duration::from_millis(20), &mut waiting).await.is_err());
    assert_eq!(enter(SOON).await.unwrap_err(), AcquireError::Full);
    drop(first);
    let _third = waiting.await.unwrap().unwrap();
    assert_eq!(
        enter(Duration::from_millis(5)).await.unwrap_err(),
        AcquireError::Full,
        "the wait times out"
    );
    let none = guard.acquire(&Resilience::default(), Protocol::Http, Instant::now()).await;
    assert!(none.unwrap().is_none(), "no limit applies without a policy");
}

#[tokio::test]
async fn started_streams_do_not_count_against_adaptive_limit() {
    let guard = guards().get_or_create(&orders());
    let policy = Resilience { adaptive: true, ..Resilience::default() };
    let bears = guard.in_flight(&policy, Protocol::Grpc).unwrap().1;
    let mut streams = Vec::new();
    for _ in 0..3 * bears {
        let mut place = guard.try_acquire(&policy, Protocol::Grpc).unwrap().unwrap();
        place.response_started();
        streams.push(place);
    }
    let waiting: Vec<_> =
        (0..bears).map(|_| guard.try_acquire(&policy, Protocol::Grpc).unwrap()).collect();
    assert_eq!(guard.try_acquire(&policy, Protocol::Grpc).unwrap_err(), AcquireError::Full);
    assert_eq!(guard.in_flight(&policy, Protocol::Grpc), Some((bears, bears)));
    drop((streams, waiting));
    assert_eq!(guard.in_flight(&policy, Protocol::Grpc), Some((0, bears)));
}

#[test]
fn adaptive_limit_steps_once_per_interval() {
    let late = Sample { late: 1, ..Sample::default() };
    let (mut learned, mut limits) = (EvaluatorState::default(), Vec::new());
    for now_ms in 0..=200 {
        learned.add(late, now_ms);
        limits.push(learned.limit.get());
    }
    limits.dedup();
    let one = AdaptiveLimit::default().step(late);
    assert_eq!(limits, [one.get(), one.step(late).get(), one.step(late).step(late).get()]);
}

#[tokio::test]
async fn an_open_circuit_lets_probes_through_and_closes_after_them() {
    let guards = guards();
    let guard = guards.get_or_create(&orders());
    let circuit =
        Circuit { open_percent: 50, open_calls: 4, open_ms: 20, probes: 2, ..Circuit::default() };
    let policy = with_circuit(circuit);
    let snapshot = snapshot(policy.clone(), &[]);
    let enter = async || guard.acquire(&policy, Protocol::Http, Instant::now() + SOON).await;
    for _ in 0..4 {
        enter().await.unwrap().unwrap().record_outcome(Outcome::Broken);
    }
    guards.evaluate(&snapshot);
    assert_eq!(enter().await.unwrap_err(), AcquireError::Open);
    tokio::time::sleep(Duration::from_millis(25)).await;
    guards.evaluate(&snapshot);
    let mut probes = [enter().await.unwrap().unwrap(), enter().await.unwrap().unwrap()];
    assert_eq!(enter().await.unwrap_err(), AcquireError::Open, "only the probes pass");
    probes.iter_mut().for_each(|probe| probe.record_outcome(GOOD));
    guards.evaluate(&snapshot);
    assert_eq!(
        enter().await.unwrap_err(),
        AcquireError::Open,
        "a response that has started may still be aborted"
    );
    probes[0].record_outcome(Outcome::Broken);
    drop(probes);
    guards.evaluate(&snapshot);
    tokio::time::sleep(Duration::from_millis(25)).await;
    guards.evaluate(&snapshot);
    for _ in 0..2 {
        enter().await.unwrap().unwrap().record_outcome(GOOD);
    }
    guards.evaluate(&snapshot);
    assert!(enter().await.is_ok());
}

#[tokio::test]
async fn pending_request_is_rejected_when_circuit_opens() {
    let guards = guards();
    let guard = guards.get_or_create(&orders());
    let policy = with_circuit(Circuit {
        max_requests: 1,
        open_percent: 60,
        open_calls: 1,
        ..Circuit::default()
    });
    let enter = || guard.acquire(&policy, Protocol::Http, Instant::now() + SOON);
    let mut first = enter().await.unwrap().unwrap();
    assert_eq!(guard.try_acquire(&policy, Protocol::Http).unwrap_err(), AcquireError::Full);
    let waiting = enter();
    tokio::pin!(waiting);
    assert!(timeout(Duration::from_millis(20), &mut waiting).await.is_err());
    // The response starts successfully and is then aborted.
    first.record_outcome(GOOD);
    first.record_outcome(Outcome::Broken);
    guards.evaluate(&snapshot(policy.clone(), &[]));
    drop(first);
    assert_eq!(waiting.await.unwrap_err(), AcquireError::Open);
    assert_eq!(guard.try_acquire(&policy, Protocol::Http).unwrap_err(), AcquireError::Open);
}

#[tokio::test]
async fn failing_endpoint_is_ejected_until_probe_succeeds() {
    let guards = guards();
    let outlier = Outlier { eject_ms: 20, ..Outlier::default() };
    let policy = Resilience { outlier: Some(Box::new(outlier)), ..Resilience::default() };
    let snapshot = snapshot(policy, &["a", "b"]);
    let (guard, a, b) = (guards.get_or_create(&orders()), endpoint("a"), endpoint("b"));
    let call = |outcome| guard.begin(&a, outlier).finish(outcome);
    call(Outcome::Broken);
    call(Outcome::Unseen);
    call(GOOD);
    call(Outcome::Broken);
    call(Outcome::Broken);
    guards.evaluate(&snapshot);
    assert!(!guards.is_ejected(&orders(), &a), "never three in a row");
    call(Outcome::TooSlow);
    guards.evaluate(&snapshot);
    assert!(guards.is_ejected(&orders(), &a) && !guards.is_ejected(&orders(), &b));
    tokio::time::sleep(Duration::from_millis(25)).await;
    guards.evaluate(&snapshot);
    assert!(!guards.is_ejected(&orders(), &a), "it accepts one probe");
    let trial = guard.begin(&a, outlier);
    assert!(guards.is_ejected(&orders(), &a), "and no second one");
    trial.finish(GOOD);
    guards.evaluate(&snapshot);
    assert!(!guards.is_ejected(&orders(), &a));
    assert_eq!(guards.ejected_count.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn grpc_status_counts_equally_in_headers_and_trailers() {
    let guards = guards();
    let outlier = Outlier { consecutive_5xx: 4, ..Outlier::default() };
    let policy = Resilience { outlier: Some(Box::new(outlier)), ..Resilience::default() };
    let (snapshot, guard, a) =
        (snapshot(policy, &["a", "b"]), guards.get_or_create(&orders()), endpoint("a"));
    let internal = Outcome::Answered(200, Some(13));
    let open = || guard.begin(&a, outlier).defer().unwrap();
    let is_out = |first: Option<Outcome>| {
        guard.begin(&a, outlier).finish(internal);
        open().observe(Some(internal));
        open().observe(first);
        guard.begin(&a, outlier).finish(internal);
        guards.evaluate(&snapshot);
        guards.is_ejected(&orders(), &a)
    };
    assert!(!is_out(None), "a message came between");
    guard.begin(&a, outlier).finish(GOOD);
    assert!(is_out(Some(internal)), "four in a row");
}

#[tokio::test]
async fn state_is_dropped_when_policy_is_removed() {
    let guards = guards();
    let outlier = Outlier { consecutive_local: 1, ..Outlier::default() };
    let policy = Resilience { outlier: Some(Box::new(outlier)), ..Resilience::default() };
    guards.get_or_create(&orders()).begin(&endpoint("a"), outlier).finish(Outcome::Unseen);
    guards.evaluate(&snapshot(policy, &["a", "b"]));
    assert!(guards.is_ejected(&orders(), &endpoint("a")));
    guards.evaluate(&snapshot(Resilience::default(), &["a", "b"]));
    assert!(!guards.is_ejected(&orders(), &endpoint("a")));
    guards.evaluate(&empty());
    assert!(guards.services.read().unwrap().is_empty());
}
