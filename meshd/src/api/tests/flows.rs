//! Tests that flow reports reach every server exactly once, are persisted, and are visible only to
//! permitted callers.

use std::time::Duration;

use mesh_core::flow::{FlowKey, FlowReport1, FlowsTaken1, Gap, OTHER, Verdict, Wire};
use mesh_core::revision::Revision;
use mesh_core::stream::{AgentHello1, ToAgent, ToServer};
use mesh_core::time::UnixMillis;
use mesh_core::trust::Role;
use mesh_net::client::{Client, StreamReceiver, StreamSender};
use mesh_net::clock;
use serde::Serialize;

use super::cluster::{add_server, start_first_server, until, voters};
use super::world::{TestServer, config, init_options};
use crate::api::schema::{body, check};
use crate::flows::tests::{flow, sums};

const LIMIT: Duration = Duration::from_secs(30);
const MINUTE: Duration = Duration::from_secs(60);

async fn stream(client: &Client) -> (StreamSender, StreamReceiver) {
    let hello = AgentHello1 {
        node: "web-7".parse().unwrap(),
        generation: 1,
        version: "0".to_owned(),
        applied: Revision::ZERO,
        subscriptions: Vec::new(),
    };
    client.stream(hello).await.unwrap()
}

fn report(number: u64, at: UnixMillis) -> FlowReport1 {
    let mut foreign = flow("batch", "/");
    foreign.dst = "payments".to_owned();
    let gaps = vec![Gap { from: UnixMillis(at.0 - 9_000), to: at }];
    let flows = vec![(flow("web", "/a"), sums(5)), (foreign, sums(100))];
    FlowReport1 { process: 1, number, at, flows, gaps }
}

/// Sends a report and waits for the acknowledgement that lets the agent discard it.
async fn send_report((sender, receiver): &mut (StreamSender, StreamReceiver), report: FlowReport1) {
    let want = FlowsTaken1 { process: report.process, number: report.number };
    sender.send(&ToServer::Flows(report)).await.unwrap();
    let answered = async {
        while !matches!(receiver.recv().await.unwrap(), Some(ToAgent::FlowsTaken(t)) if t == want) {
        }
    };
    tokio::time::timeout(LIMIT, answered).await.expect("the report is acknowledged");
}

async fn calls(client: &Client) -> u64 {
    let answer = client.flows(MINUTE, None, false).await.unwrap().value;
    answer.flows.iter().map(|one| one.sums.calls).sum()
}

fn assert_matches_schema<T: Serialize>(name: &str, value: &T) {
    check(&serde_json::to_value(value).unwrap(), &body(name), name).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_server_has_each_report_once() {
    let (one, at) = (start_first_server().await, clock::now());
    let two = add_server(&one, "ctl-2").await;
    let three = add_server(&one, "ctl-3").await;
    until("three voters", LIMIT, async || voters(&one).await == 3).await;
    let node = two.enrol("web-7", &["web"]).await;
    let mut at_two = stream(&node.client).await;
    send_report(&mut at_two, report(1, at)).await;
    for server in [&one, &two, &three] {
        assert_eq!(
            calls(&server.admin).await,
            5,
            "a node cannot report on services that it does not host"
        );
    }
    drop(at_two);

    // The acknowledgement was lost, and the agent resends the report to another server.
    let elsewhere = one.client().identity(node.svid.clone()).build().unwrap();
    let mut at_one = stream(&elsewhere).await;
    send_report(&mut at_one, report(1, at)).await;
    send_report(&mut at_one, report(2, at)).await;
    for server in [&one, &two, &three] {
        assert_eq!(calls(&server.admin).await, 10);
    }

    // A server that joins later receives the earlier flows.
    let four = add_server(&one, "ctl-4").await;
    until("the fourth server has all flows", LIMIT, async || calls(&four.admin).await == 10).await;
    four.stop().await;

    // A server that is down does not delay acknowledgements.
    three.stop().await;
    send_report(&mut at_one, report(3, at)).await;
    assert_eq!(calls(&two.admin).await, 15);
    drop(at_one);
    two.stop().await;
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flows_survive_restart_and_are_filtered_by_role() {
    let (world, at) = (TestServer::new().await, clock::now());
    let node = world.enrol("web-7", &["web"]).await;
    let mut open = stream(&node.client).await;
    send_report(&mut open, report(1, at)).await;
    drop(open);
    let world = world.restart().await;
    let again = world.client().identity(node.svid.clone()).build().unwrap();
    send_report(&mut stream(&again).await, report(1, at)).await;
    assert_eq!(calls(&world.admin).await, 5, "it was counted before");

    let orders = "orders".parse().unwrap();
    let flows = world.admin.flows(MINUTE, Some(&orders), false).await.unwrap().value;
    assert_eq!((flows.flows.len(), flows.window.gaps.len()), (1, 1));
    assert_matches_schema("FlowsAnswer", &flows);
    let edges = world.admin.edges(MINUTE * 360, Some(&orders), true).await.unwrap().value;
    let edge = &edges.edges[0];
    assert_eq!((&*edge.src, edge.traffic.calls, edge.series.len()), ("web", 5, 1));
    assert_matches_schema("EdgesAnswer", &edges);
    assert!(world.admin.edges(MINUTE, None, true).await.is_err(), "a series requires a service");
    assert_eq!(world.admin.flows(MINUTE, None, true).await.unwrap().value.flows.len(), 0);

    for (glob, want) in [("web", 5), ("ord*", 5), ("pay*", 0)] {
        let role = Role::Operator { services: vec![glob.parse().unwrap()] };
        assert_eq!(calls(&world.with_role(role).await).await, want, "{glob}");
    }
    assert_eq!(calls(&world.with_role(Role::Viewer).await).await, 5);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unidentified_sources_cannot_forge_traffic_to_other_hosts() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["web"]).await;
    let rejected = FlowKey {
        verdict: Verdict::Denied,
        flags: "caller_no_service".to_owned(),
        wire: Wire::Nowhere,
        ..flow("unknown", "/")
    };
    let flows = vec![
        (FlowKey { dst: "web".to_owned(), ..flow("unknown", "/") }, sums(1)),
        (rejected, sums(2)),
        (flow("web", "/").anybody(), sums(4)),
        (flow("unknown", "/"), sums(100)),
        (FlowKey { wire: Wire::Plain, ..flow("unknown", "/") }, sums(200)),
        (flow(OTHER, "/"), sums(400)),
    ];
    let report = FlowReport1 { flows, ..report(1, clock::now()) };
    send_report(&mut stream(&node.client).await, report).await;
    assert_eq!(calls(&world.admin).await, 7);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_counts_the_failures_beyond_the_limits() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["web"]).await;
    let failed = FlowKey { verdict: Verdict::Denied, ..flow("web", "/") };
    let flows = vec![(flow("web", "/").anybody(), sums(30)), (failed.anybody(), sums(10))];
    let report = FlowReport1 { flows, ..report(1, clock::now()) };
    send_report(&mut stream(&node.client).await, report).await;
    let [condition] = &crate::api::limit_conditions(&world.server)[..] else { panic!() };
    assert!(condition.message.starts_with("40 recent calls exceed"), "{condition:?}");
    assert!(condition.message.ends_with("10 of them failed or were refused"), "{condition:?}");
    world.stop().await;
}

#[tokio::test]
async fn stopping_during_startup_does_not_count_as_a_crash_of_the_store() {
    let dir = tempfile::tempdir().unwrap();
    crate::bootstrap::init::init(init_options(dir.path())).await.unwrap();
    let store = config(dir.path()).data_dir.join("flows");
    for _ in 0..5 {
        let deps = crate::Deps::default();
        deps.shutdown.cancel();
        crate::start(config(dir.path()), deps).await.unwrap().wait().await.unwrap();
        assert!(store.join("sled").exists(), "the store has not been opened yet");
        assert!(!store.join("opening").exists(), "the store is still being opened");
    }
}
