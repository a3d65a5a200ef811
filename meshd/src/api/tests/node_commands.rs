//! Tests for the commands that an agent relays for its host.

use mesh_core::why::{WhyCaller, WhyQuery};
use mesh_net::client::ReadOptions;

use super::world::{TestServer, config, init_options};
use crate::bootstrap::init::{InitOptions, init};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_may_ask_why_only_about_its_own_traffic() {
    let world = TestServer::new().await;
    let node = world.enrol("web-1", &["web"]).await;
    let service = |name: &str| WhyCaller::Service(name.parse().unwrap());
    let cases = [
        (service("web"), "orders", true),
        (service("batch"), "web", true),
        (WhyCaller::Node("web-1".parse().unwrap()), "orders", true),
        (service("batch"), "orders", false),
        (WhyCaller::Node("web-2".parse().unwrap()), "orders", false),
    ];
    for (from, to, is_answered) in cases {
        let query = WhyQuery { from, to: to.parse().unwrap(), http: None };
        let got = node.client.node_why(&query).await;
        if is_answered {
            let want = world.admin.why(&query).await.unwrap().value;
            assert_eq!(got.unwrap().value.backends, want.backends);
        } else {
            assert!(got.unwrap_err().has_code("forbidden"), "{query:?}");
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_may_remove_only_itself() {
    let world = TestServer::new().await;
    let node = world.enrol("web-1", &["web"]).await;
    world.enrol("web-2", &["web"]).await;
    node.register(&["web"]).await.unwrap();
    let other = node.client.leave_node(&"web-2".parse().unwrap()).await.unwrap_err();
    assert!(other.has_code("invalid"), "{other}");
    node.client.check_leave(&"web-1".parse().unwrap()).await.unwrap();
    node.client.leave_node(&"web-1".parse().unwrap()).await.unwrap();
    let nodes = world.admin.nodes(ReadOptions::default()).await.unwrap().value;
    assert_eq!(nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>(), ["web-2"]);
    assert!(node.register(&["web"]).await.is_err(), "its key is revoked");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leave_check_fails_below_feature_level_4() {
    let dir = tempfile::tempdir().unwrap();
    init(InitOptions { level: 3, ..init_options(dir.path()) }).await.unwrap();
    let config = config(dir.path());
    let world = TestServer::start_at(dir, config, 3).await;
    let node = world.enrol("web-1", &["web"]).await;
    let error = node.client.check_leave(&"web-1".parse().unwrap()).await.unwrap_err();
    assert!(error.has_code("feature_level"), "{error}");
    world.stop().await;
}
