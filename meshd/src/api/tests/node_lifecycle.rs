//! Tests for draining nodes, accepting their loss and pruning them.

use mesh_core::api::{DrainRequest, PruneRequest};
use mesh_core::catalog::{Liveness, Node};
use mesh_core::resource::EndpointState;
use mesh_net::client::ReadOptions;

use super::world::{TestServer, config};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_drain_prune_and_accept_losses() {
    let world = TestServer::new().await;
    let node = world.enrol("db-1", &["orders"]).await;
    node.register(&["orders"]).await.unwrap();
    let (name, orders) = ("db-1".parse().unwrap(), "orders".parse().unwrap());
    let admin = &world.admin;
    let drain = async |drained| {
        let request = DrainRequest { drained, reason: "a disk".to_owned() };
        admin.drain_node(&name, &request).await.unwrap();
        let all = admin.health(&orders, false, ReadOptions::default()).await.unwrap().value;
        all[0].endpoint.state
    };
    assert_eq!(drain(true).await, EndpointState::Draining);
    let shown = admin.node(&name, ReadOptions::default()).await.unwrap().value.node;
    assert_eq!(shown.drained.as_deref(), Some("a disk"));
    assert_eq!(drain(false).await, EndpointState::Healthy);
    let long = DrainRequest { drained: true, reason: "x".repeat(257) };
    assert!(admin.drain_node(&name, &long).await.unwrap_err().has_code("invalid"));
    assert_eq!(admin.accept_loss().await.unwrap().nodes, []);
    let hours = |hours: u64| PruneRequest { silent_seconds: hours * 3600, dry_run: false };
    assert_eq!(admin.prune_nodes(&hours(25)).await.unwrap().nodes, [], "the node is alive");
    let early = admin.prune_nodes(&hours(24)).await.unwrap_err();
    assert!(early.to_string().contains("expected at least 90000"), "{early}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prune_dry_run_lists_nodes_without_removing_them() {
    let world = TestServer::new().await;
    world.enrol("web-1", &["web"]).await;
    world.enrol("db-1", &["orders"]).await;
    let long_gone = |node: &mut Node| {
        node.liveness = Liveness::Gone;
        node.last_seen.0 -= 26 * 3_600_000;
    };
    let config = config(world.dir.path());
    let world = world.restart_with(config, "db-1", long_gone).await;
    for (dry_run, left) in [(true, 2), (false, 1)] {
        let request = PruneRequest { silent_seconds: 25 * 3600, dry_run };
        let named = world.admin.prune_nodes(&request).await.unwrap().nodes;
        assert_eq!(named, ["db-1".parse().unwrap()], "dry run: {dry_run}");
        assert_eq!(world.server.node.state().nodes.len(), left, "dry run: {dry_run}");
    }
    world.stop().await;
}
