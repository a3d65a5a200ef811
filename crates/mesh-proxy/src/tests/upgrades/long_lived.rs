//! Long-lived upgraded connections: what ends them, and what must not.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::policy::{HeaderMatch, HttpMatch, Protocol};
use mesh_core::trust::Revoked;
use prometheus_client::registry::Registry;
use tokio::time::{Instant, sleep};

use super::app::Apps;
use super::{Caller, remote_and_local_ports, upgrade_request, within};
use crate::tests::world::{Agent, World, access, service};

/// Sums the metrics in `registry` whose lines contain all of `parts`.
fn metric_sum(registry: &Registry, parts: &[&str]) -> i64 {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry).unwrap();
    let lines = text.lines().filter(|line| parts.iter().all(|part| line.contains(part)));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<i64>().unwrap()).sum()
}

async fn wait_for_metric(registry: &Registry, parts: &[&str], want: i64) {
    for _ in 0..500 {
        if metric_sum(registry, parts) == want {
            return;
        }
        sleep(Duration::from_millis(10)).await;
    }
    panic!("{parts:?} is {}, expected {want}", metric_sum(registry, parts));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_timeout_stops_at_the_101_response() {
    let (world, _apps) = Apps::start_with_world().await;
    let mut next = (*world.n1.live.load()).clone();
    for name in ["orders", "local"] {
        Arc::make_mut(next.routes.get_mut(&service(name)).unwrap()).timeout_ms = 600;
    }
    assert!(world.n1.live.publish(next));
    for port in remote_and_local_ports(&world) {
        let mut caller = Caller::upgraded(port, "/slow").await;
        sleep(Duration::from_millis(1_200)).await;
        caller.echoes("still there").await;
        let mut caller = Caller::open(port).await;
        caller.send(upgrade_request("/never")).await;
        assert!(caller.response().await.0.starts_with("HTTP/1.1 504 "));
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_newly_denied_connections_are_reset() {
    let (world, _apps) = Apps::start_with_world().await;
    let [over_link, here] = remote_and_local_ports(&world);
    let (mut first, mut second) =
        (Caller::upgraded(over_link, "/echo").await, Caller::upgraded(here, "/echo").await);
    world.deny("orders");
    assert!(
        first.rest().await.is_err(),
        "an orderly close would suggest that the data was complete"
    );
    second.echoes("not meant").await;
    let mut next = (*world.n1.live.load()).clone();
    next.revision.index += 1;
    Arc::make_mut(next.access.get_mut(&service("local")).unwrap()).rules.clear();
    assert!(world.n1.live.publish(next));
    assert!(second.rest().await.is_err());
    world.stop().await;
}

/// Adds a rule on `agent` that denies WebSocket upgrades.
fn deny_websockets(agent: &Agent, name: &str) {
    let mut next = (*agent.live.load()).clone();
    next.revision.index += 1;
    let access = Arc::make_mut(next.access.get_mut(&service(name)).unwrap());
    let mut rule = access.rules[0].clone();
    rule.id = format!("deny.{name}/websockets").parse().unwrap();
    let headers = vec![HeaderMatch::new("upgrade", "websocket").unwrap()];
    rule.http = vec![HttpMatch { headers, ..HttpMatch::default() }];
    access.rules.push(rule);
    assert!(agent.live.publish(next));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_deny_rule_rejects_new_and_closes_open_websockets() {
    let (world, _apps) = Apps::start_with_world().await;
    let agents = [(&world.n2, "orders"), (&world.n1, "local")];
    for (port, (agent, name)) in remote_and_local_ports(&world).into_iter().zip(agents) {
        let mut open = Caller::upgraded(port, "/echo").await;
        open.echoes("allowed so far").await;
        deny_websockets(agent, name);
        assert!(open.rest().await.is_err());
        let mut caller = Caller::open(port).await;
        caller.send(upgrade_request("/echo")).await;
        let (head, _) = caller.response().await;
        assert!(head.starts_with("HTTP/1.1 403 ") && head.contains("/websockets"), "{head}");
        caller.send("GET /plain HTTP/1.1\r\nHost: orders\r\n\r\n").await;
        assert_eq!(caller.response().await.1, "plain");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrelated_policy_change_keeps_connection_open() {
    let (world, _apps) = Apps::start_with_world().await;
    let mut callers = Vec::new();
    for port in remote_and_local_ports(&world) {
        callers.push(Caller::upgraded(port, "/echo").await);
    }
    for (agent, name) in [(&world.n2, "orders"), (&world.n1, "local")] {
        let mut next = (*agent.live.load()).clone();
        next.revision.index += 1;
        access(&world.ca, &mut next, name, Protocol::Http, &["web", "batch"]);
        assert!(agent.live.publish(next));
    }
    sleep(Duration::from_millis(200)).await;
    for caller in &mut callers {
        caller.echoes("still there").await;
    }
    world.stop().await;
}

fn revoke(world: &World, agent: &Agent, service: &str) {
    let bundle = world.ca.bundle_without(Revoked::Identity(world.ca.service_id(service)));
    agent.identities.trust().update(&bundle).unwrap();
    let mut next = (*agent.live.load()).clone();
    next.bundle = Arc::new(bundle);
    assert!(agent.live.publish(next));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_callers_connections_are_reset() {
    let (world, _apps) = Apps::start_with_world().await;
    let [over_link, here] = remote_and_local_ports(&world);
    let (mut first, mut second) =
        (Caller::upgraded(over_link, "/echo").await, Caller::upgraded(here, "/echo").await);
    revoke(&world, &world.n2, "web");
    assert!(first.rest().await.is_err());
    second.echoes("its agent was not told yet").await;
    revoke(&world, &world.n1, "web");
    assert!(second.rest().await.is_err());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_to_a_revoked_service_are_reset() {
    let (world, _apps) = Apps::start_with_world().await;
    let [over_link, here] = remote_and_local_ports(&world);
    let (mut first, mut second) =
        (Caller::upgraded(over_link, "/echo").await, Caller::upgraded(here, "/echo").await);
    revoke(&world, &world.n1, "orders");
    assert!(first.rest().await.is_err());
    second.echoes("its service is not revoked").await;
    revoke(&world, &world.n1, "local");
    assert!(second.rest().await.is_err());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_keeps_upgraded_connection_until_timeout() {
    for callee in [true, false] {
        let (world, _apps) = Apps::start_with_world().await;
        let mut caller = Caller::upgraded(world.to_orders, "/echo").await;
        let mut brief = Caller::upgraded(world.to_orders, "/echo").await;
        let (draining, other) = if callee { (world.n2, world.n1) } else { (world.n1, world.n2) };
        let began = Instant::now();
        draining.shutdown.cancel();
        let stopping = tokio::spawn(draining.handle.stopped());
        // The drain timeout is 2 s.
        while began.elapsed() < Duration::from_millis(1_200) {
            caller.echoes("as long as it may").await;
            sleep(Duration::from_millis(50)).await;
        }
        brief.echoes("ends by itself").await;
        drop(brief);
        drop(caller.rest().await);
        assert!(began.elapsed() >= Duration::from_millis(1_900), "{:?}", began.elapsed());
        within(stopping).await.unwrap();
        other.shutdown.cancel();
        within(other.handle.stopped()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_ends_when_the_last_connection_closes() {
    let (world, _apps) = Apps::start_with_world().await;
    let caller = Caller::upgraded(world.to_orders, "/echo").await;
    let began = Instant::now();
    world.n1.shutdown.cancel();
    let stopping = tokio::spawn(world.n1.handle.stopped());
    sleep(Duration::from_millis(100)).await;
    drop(caller);
    within(stopping).await.unwrap();
    assert!(began.elapsed() < Duration::from_millis(1_950), "{:?}", began.elapsed());
    world.n2.shutdown.cancel();
    within(world.n2.handle.stopped()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disconnect_before_response_cancels_the_request() {
    let (world, apps) = Apps::start_with_world().await;
    for port in remote_and_local_ports(&world) {
        let mut caller = Caller::open(port).await;
        caller.send(upgrade_request("/never")).await;
        sleep(Duration::from_millis(100)).await;
        drop(caller);
        assert!(apps.close_report().await.ends_with("after 0 bytes"));
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_is_counted_at_response_while_open_and_at_close() {
    let (world, _apps) = Apps::start_with_world().await;
    let places = [
        (world.to_orders, "dst=\"orders\"", &world.n2.registry),
        (world.to_local, "dst=\"local\"", &world.n1.registry),
    ];
    for (port, dst, callee) in places {
        let outbound = [dst, "side=\"outbound\""];
        let inbound = [dst, "side=\"inbound\""];
        let mut caller = Caller::upgraded(port, "/echo").await;
        caller.echoes("counted").await;
        for (registry, side) in [(&world.n1.registry, &outbound), (callee, &inbound)] {
            let with = |name| [&[name], &side[..]].concat();
            wait_for_metric(registry, &with("mesh_connections_open{"), 1).await;
            let answered = [&with("mesh_requests_total{")[..], &["code=\"101\""]].concat();
            wait_for_metric(registry, &answered, 1).await;
            assert_eq!(metric_sum(registry, &with("mesh_connections_total{")), 0);
        }
        tokio::io::AsyncWriteExt::shutdown(&mut caller.0).await.unwrap();
        assert_eq!(caller.rest().await.unwrap(), b"");
        for (registry, side) in [(&world.n1.registry, &outbound), (callee, &inbound)] {
            let with = |name| [&[name], &side[..]].concat();
            wait_for_metric(registry, &with("mesh_connections_open{"), 0).await;
            let done = [&with("mesh_connections_total{")[..], &["code=\"done\""]].concat();
            wait_for_metric(registry, &done, 1).await;
            assert_eq!(metric_sum(registry, &with("mesh_requests_total{")), 1);
        }
    }
    world.stop().await;
}
