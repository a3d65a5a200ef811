//! Tests for concurrent policy changes and for the warnings of an apply.

use futures_util::future::join_all;
use mesh_core::api::{ApplyRequest, DeleteRequest};
use mesh_net::client::ReadOptions;

use super::forward::apply;
use super::world::TestServer;

async fn ids(world: &TestServer) -> Vec<String> {
    let policy = world.admin.policy(ReadOptions::consistent()).await.unwrap().value;
    policy.objects.into_iter().map(|object| object.id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_do_not_undo_each_other() {
    let world = TestServer::new().await;
    let rule = |number| format!("[[allow.web]]\nname = \"r{number}\"\nfrom = [\"*\"]\n");
    let rules: String = (0..6).map(rule).collect();
    world.admin.apply_policy(&apply("web.toml", &rules)).await.unwrap();
    let deletes = (0..5).map(|number| {
        let request = DeleteRequest { expected: None, ids: vec![format!("allow.web/r{number}")] };
        let admin = world.admin.clone();
        async move {
            loop {
                match admin.delete_policy(&request).await {
                    // On slow disks, other writes can keep winning until the server stops retrying.
                    Err(error) if error.has_code("conflict") => {}
                    deleted => return deleted.map(|answer| answer.removed.len()),
                }
            }
        }
    });
    for removed in join_all(deletes).await {
        assert_eq!(removed.unwrap(), 1);
    }
    assert_eq!(ids(&world).await, ["allow.web/r5"]);
    // A file that is deleted concurrently no longer needs to be pruned.
    world.admin.apply_policy(&apply("pay.toml", "[service.pay]\n")).await.unwrap();
    let prune = ApplyRequest { prune: true, ..apply("web.toml", &rule(7)) };
    let gone = DeleteRequest { expected: None, ids: vec!["pay.toml".to_owned()] };
    let (pruned, deleted) =
        tokio::join!(world.admin.apply_policy(&prune), world.admin.delete_policy(&gone));
    pruned.unwrap();
    // If the delete comes second, the file is already gone.
    assert!(deleted.map_or_else(|error| error.has_code("not_found"), |_| true));
    assert_eq!(ids(&world).await, ["allow.web/r7"]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_callers_produce_warnings() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["*"]).await;
    node.register(&["web", "orders"]).await.unwrap();
    let from = "[\"web\", \"web@dc1\", \"node:web-7\", \"web@dc3\", \"far@west\", \"node:wbe-7\"]";
    let text = format!(
        "[[allow.orders]]\nname = \"a\"\nfrom = {from}\n[peer.west]\nexport = [\"orders\"]"
    );
    let answer = world.admin.apply_policy(&apply("orders.toml", &text)).await.unwrap();
    let want = [
        "node wbe-7, which never joined",
        "datacenter dc3, but this mesh is dc1 and has no [peer.dc3]",
    ]
    .map(|what| format!("orders.toml:1: allow.orders/a names {what}: is it spelled right?"));
    assert_eq!(answer.warnings, want);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_that_the_mesh_uses_is_refused() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["*"]).await;
    let policy = apply("a.toml", "[service.mesh-egress-hosts]\n");
    let errors = [
        node.register(&["mesh-egress-hosts"]).await.unwrap_err().to_string(),
        world.admin.apply_policy(&policy).await.unwrap_err().to_string(),
    ];
    for error in errors {
        assert!(error.contains("the name mesh-egress-hosts is reserved"), "{error}");
    }
    node.register(&["mesh-peer-discovery"]).await.unwrap();
    world.stop().await;
}
