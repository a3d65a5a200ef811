//! gRPC calls that fail after their response has started, and how the failure is recorded.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt;
use mesh_core::api::CircuitState;
use mesh_core::policy::Respond;
use mesh_core::resource::{Circuit, Fallback, Outlier, Protocol, Resilience};
use tokio::task::JoinSet;

use super::http2_requests::{Http2World, client, grpc, h2_app};
use super::paths::take_lines;
use super::rate_limits::{add_limit, limit};
use super::route_actions::apply_routes;
use super::world::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_status_in_trailers_trips_breaker_and_ejects() {
    let peers = Http2World::new().await;
    let circuit =
        Circuit { open_percent: 50, open_calls: 3, open_ms: 60_000, ..Circuit::default() };
    let outlier = Outlier {
        consecutive_5xx: 3,
        eject_ms: 60_000,
        max_ejected_percent: 100,
        ..Outlier::default()
    };
    let with = |resilience: Resilience| {
        swap(&peers.world.n1, |next| {
            Arc::make_mut(next.routes.get_mut(&service("feed")).unwrap()).resilience = resilience;
        });
    };
    let mut tasks = JoinSet::new();
    let mut feed = client(peers.to_feed, &mut tasks).await;
    let mut call = async |path: &str| {
        let answer = feed.send_request(grpc(path, Bytes::new())).await.unwrap();
        let at_once = answer.headers().get("grpc-status").cloned();
        let body = answer.into_body().collect().await.unwrap();
        let status = at_once.or_else(|| body.trailers()?.get("grpc-status").cloned());
        status.unwrap().to_str().unwrap().to_owned()
    };
    let view = || peers.world.n1.handle.viewer().view();
    let circuit_is = |state| view().circuits.iter().any(|one| one.state == state);
    with(Resilience { circuit: Some(Box::new(circuit)), ..Resilience::default() });
    assert!(circuit_is(CircuitState::Closed), "before the first call");
    for _ in 0..3 {
        assert_eq!(call("/broken").await, "14");
    }
    until("the circuit opens", || circuit_is(CircuitState::Open)).await;
    assert_eq!(call("/fine").await, "14", "the circuit is open");

    with(Resilience { outlier: Some(Box::new(outlier)), ..Resilience::default() });
    assert!(view().circuits.is_empty(), "nothing is counted any more");
    assert_eq!(call("/fine").await, "0");
    for _ in 0..3 {
        assert_eq!(call("/broken").await, "14");
    }
    let left_out = || view().endpoints.iter().any(|one| one.ejected_ms.is_some());
    until("the endpoint is ejected", left_out).await;

    for (agent, side) in [(&peers.world.n1, "outbound"), (&peers.world.n2, "inbound")] {
        until(side, || {
            has_grpc_count(agent, side, "UNAVAILABLE", 6) && has_grpc_count(agent, side, "OK", 1)
        })
        .await;
    }
    drop(tasks);
    peers.stop().await;
}

/// Responses that policy generates for a gRPC service are gRPC statuses that clients understand.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_routes_and_fallbacks_return_grpc_statuses() {
    let peers = Http2World::new().await;
    let mut tasks = JoinSet::new();
    let mut feed = client(peers.to_feed, &mut tasks).await;
    let mut call = async || {
        let answer = feed.send_request(grpc("/fine", Bytes::new())).await.unwrap();
        let told = |name| Some(answer.headers().get(name)?.to_str().unwrap().to_owned());
        (told("grpc-status"), told("grpc-message"))
    };
    add_limit(&peers.world, limit("feed", 1, &[]));
    assert_eq!(call().await.0, None, "its status comes in trailers");
    let (status, reason) = call().await;
    assert_eq!(status.as_deref(), Some("8"), "RESOURCE_EXHAUSTED");
    assert!(reason.is_some_and(|reason| reason.starts_with("mesh: over limit.feed/api")));

    let route = "[service.feed]\nprotocol = \"grpc\"\n[[service.feed.route]]\n";
    apply_routes(
        &peers.world,
        &format!("{route}respond = {{ grpc = 5, message = \"moved to news\" }}"),
    );
    let words = |code: &str, reason: &str| (Some(code.to_owned()), Some(reason.to_owned()));
    assert_eq!(call().await, words("5", "moved to news"));

    swap(&peers.world.n1, |next| {
        let routes = Arc::make_mut(next.routes.get_mut(&service("feed")).unwrap());
        let busy = Respond::grpc(14, "busy", Vec::new()).unwrap();
        let circuit = Circuit { fallback: Some(Fallback::Answer(busy)), ..Circuit::default() };
        (routes.routes, routes.resilience.circuit) = (Vec::new(), Some(Box::new(circuit)));
        Arc::make_mut(next.endpoints.get_mut(&service("feed")).unwrap()).endpoints.clear();
    });
    assert_eq!(call().await, words("14", "busy"));
    drop(tasks);
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn same_host_call_is_counted_on_both_sides() {
    let peers = Http2World::new().await;
    let (world, mut tasks) = (&peers.world, JoinSet::new());
    let app = h2_app(&mut tasks).await;
    world.n1.identities.put(&service("feed"), world.ca.svid(&world.ca.service_id("feed")));
    swap(&world.n1, |next| {
        access(&world.ca, next, "feed", Protocol::Grpc, &["web"]);
        hosted(next, "feed", app, &[]);
        endpoint(next, "feed", "n1", world.n1.handle.inbound());
    });
    let mut feed = client(peers.to_feed, &mut tasks).await;
    let answer = feed.send_request(grpc("/broken", Bytes::new())).await.unwrap();
    answer.into_body().collect().await.unwrap();
    for side in ["outbound", "inbound"] {
        until(side, || has_grpc_count(&world.n1, side, "UNAVAILABLE", 1)).await;
    }
    drop(tasks);
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_side_logs_one_line_with_grpc_status() {
    let peers = Http2World::new().await;
    let mut tasks = JoinSet::new();
    let mut feed = client(peers.to_feed, &mut tasks).await;
    add_limit(&peers.world, limit("feed", 1, &[]));
    let cases = [("/told-grpc/broken", "UNAVAILABLE"), ("/told-grpc/over", "RESOURCE_EXHAUSTED")];
    for (path, status) in cases {
        let answer = feed.send_request(grpc(path, Bytes::new())).await.unwrap();
        answer.into_body().collect().await.unwrap();
        // A call is counted after its log line has been written.
        until(status, || {
            has_grpc_count(&peers.world.n1, "outbound", status, 1)
                && has_grpc_count(&peers.world.n2, "inbound", "UNAVAILABLE", 1)
        })
        .await;
        let lines = take_lines("path", path);
        let mut told: Vec<_> = lines.iter().map(|line| (&*line["side"], &*line["grpc"])).collect();
        told.sort_unstable();
        assert_eq!(told, [("inbound", status), ("outbound", status)], "{lines:?}");
    }
    drop(tasks);
    peers.stop().await;
}

/// Returns whether `side` of `agent` has counted `want` responses from feed to web with `status`.
fn has_grpc_count(agent: &Agent, side: &str, status: &str, want: u32) -> bool {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &agent.registry).unwrap();
    let labels = format!("side=\"{side}\",src=\"web\",dst=\"feed\",grpc=\"{status}\"");
    text.contains(&format!("mesh_grpc_answers_total{{{labels}}} {want}\n"))
}
