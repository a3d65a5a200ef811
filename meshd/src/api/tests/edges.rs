//! Tests for which agents receive a service's secrets, and when.

use std::time::Duration;

use mesh_core::api::ManagedSecretRequest;
use mesh_core::command::{CommandKind, SecretChange1};
use mesh_core::resource::{Resource, ResourceKey, ServiceEdge};
use mesh_core::revision::Revision;
use mesh_core::secret::{SecretId, SecretMeta, SecretValue};
use mesh_core::stream::{Ack1, AgentHello1, ToAgent, ToServer};
use mesh_net::client::{StreamReceiver, StreamSender};
use tokio::time::timeout;

use super::cluster::{add_server, start_first_server, until, voters};
use super::world::{TestNode, TestServer};
use crate::distribution::delivery::{applied_anywhere, wait_for_hosts};
use crate::secrets::seal;
use crate::testing::{self, SITE_POLICY, admin, name};

const LIMIT: Duration = Duration::from_secs(60);

/// The stream of the node `n-1`, which subscribes to the access resources of `edge` and `orders`.
struct AccessStream {
    sender: StreamSender,
    receiver: StreamReceiver,
}

impl AccessStream {
    async fn open(node: &TestNode, applied: Revision) -> Self {
        let subscriptions =
            ["edge", "orders"].map(|one| (ResourceKey::Access(name(one)), applied)).into();
        let hello = AgentHello1 {
            node: name("n-1"),
            generation: 1,
            version: "0".to_owned(),
            applied,
            subscriptions,
        };
        let (sender, receiver) = node.client.stream_at(Some(4), hello).await.unwrap();
        Self { sender, receiver }
    }

    /// Returns the edge resources of the next batch that has an access resource.
    async fn next_edges(&mut self) -> Vec<ServiceEdge> {
        let (mut edges, mut missing, mut has_access) = (Vec::new(), 0, false);
        while missing > 0 || !has_access {
            match timeout(LIMIT, self.receiver.recv()).await.unwrap().unwrap().unwrap() {
                ToAgent::Batch(batch) => missing = batch.resources,
                ToAgent::Resource(resource) => {
                    missing -= 1;
                    has_access |= matches!(resource, Resource::Access(_));
                    if let Resource::Edge(edge) = resource {
                        edges.push(*edge);
                    }
                }
                _ => {}
            }
        }
        edges
    }
}

async fn propose(world: &TestServer, kind: CommandKind) -> Revision {
    world.server.node.propose(admin(), kind).await.unwrap().revision().unwrap()
}

async fn set_secret(world: &TestServer, service: &str) -> Revision {
    let (service, id) = (name(service), name("key"));
    let sealed = seal(&world.server.credentials.kek, &service, &id, b"value").unwrap();
    let put =
        SecretChange1::Put { service, id, expected_version: None, sealed, meta: Box::default() };
    propose(world, put.into()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_reach_only_current_hosts_of_their_service() {
    let world = TestServer::new().await;
    let node = world.enrol("n-1", &["*"]).await;
    set_secret(&world, "edge").await;
    node.register(&["orders"]).await.unwrap();
    let mut stream = AccessStream::open(&node, Revision::ZERO).await;
    assert_eq!(stream.next_edges().await, []);

    let revision = node.register(&["edge"]).await.unwrap().revision;
    let edges = stream.next_edges().await;
    assert_eq!(edges[0].secrets[&name::<SecretId>("key")].value.0, b"value");
    drop(stream);
    let mut stream = AccessStream::open(&node, revision).await;
    assert_eq!(stream.next_edges().await, edges, "after a reconnect");

    let policy = testing::node_policy(&["orders"]);
    propose(&world, CommandKind::SetNodePolicy1 { node: name("n-1"), policy }).await;
    set_secret(&world, "edge").await;
    set_secret(&world, "orders").await;
    let edges = stream.next_edges().await;
    assert_eq!((edges.len(), edges[0].service.as_str()), (1, "orders"));
    propose(&world, testing::delete_secret("orders", "key")).await;
    assert_eq!(stream.next_edges().await, []);
    drop(stream);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn callee_receives_the_public_login_key_and_revoked_users() {
    let world = TestServer::new().await;
    let (node, gateway) = (world.enrol("n-1", &["*"]).await, world.enrol("gw-1", &["*"]).await);
    node.register(&["orders"]).await.unwrap();
    gateway.register(&["edge"]).await.unwrap();
    propose(&world, testing::files(vec![testing::file("shop.toml", SITE_POLICY)], &[])).await;
    let mut stream = AccessStream::open(&node, Revision::ZERO).await;
    assert!(stream.next_edges().await[0].assertion_keys.is_empty());

    let request = ManagedSecretRequest {
        service: name("edge"),
        id: name("login-keys/shop"),
        expected_version: 0,
        value: SecretValue(b"private".to_vec()),
        meta: SecretMeta { public_key: Some("public".to_owned()), ..SecretMeta::default() },
        wait: false,
    };
    gateway.client.put_managed_secret(&request).await.unwrap();
    let edge = stream.next_edges().await.remove(0);
    assert_eq!((edge.assertion_keys["shop"].as_str(), edge.secrets.len()), ("public", 0));
    propose(&world, testing::revoke_user("shop", "alice")).await;
    assert!(stream.next_edges().await[0].revoked_users["shop"].contains_key("alice"));
    drop(stream);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn delivery_waits_for_a_host_on_another_server() {
    let one = start_first_server().await;
    let two = add_server(&one, "ctl-2").await;
    until("two voters", LIMIT, async || voters(&one).await == 2).await;
    let node = one.enrol("n-1", &["*"]).await;
    node.register(&["edge"]).await.unwrap();
    let revision = set_secret(&two, "edge").await;
    let stream = AccessStream::open(&node, Revision::ZERO).await;
    let (distributor, nodes) = (&two.server.distributor, [name("n-1")].into());
    let has_applied = async || !applied_anywhere(distributor, &nodes, revision).await.is_empty();
    assert!(!has_applied().await);
    stream.sender.send(&ToServer::Ack(Ack1 { revision })).await.unwrap();
    until("the acknowledgement", LIMIT, has_applied).await;
    until("delivery", LIMIT, async || wait_for_hosts(distributor, &name("edge"), revision).await)
        .await;
    drop(stream);
    two.stop().await;
    one.stop().await;
}
