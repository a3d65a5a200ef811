//! Tests for certificate issuance: a token works once, the key is used from then on, and node
//! policy governs services.

use std::time::Duration;

use mesh_core::api::{EnrolRequest, IssueRequest, RenewRequest};
use mesh_core::identity::SpiffeId;
use mesh_core::time::UnixMillis;
use mesh_core::trust::Principal;
use mesh_net::client::{ClientBuilder, ErrorKind, ReadOptions, Trust};
use mesh_net::tls::{PeerIdentity, Svid, SvidSource};
use mesh_net::{clock, csr};

use super::world::{TestServer, config};
use crate::api::attempt_limit::ISSUES_MAX;
use crate::api::auth::principal_from_certificate;
use crate::ca::CsrKey;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_token_is_single_use() {
    let world = TestServer::new().await;
    let token = world.node_token(&["*"]).await;
    let both = tokio::join!(world.enrol_with(&token, "a"), world.enrol_with(&token, "a"));
    let (first, second) = (both.0.is_ok(), both.1.is_ok());
    assert!(first != second, "exactly one wins: {first} {second}");
    let late = world.enrol_with(&token, "b").await.err().unwrap();
    assert!(late.has_code("token_used"), "{late}");
    // The winner may repeat the request with the same key and name, in case the response was lost.
    let token = world.node_token(&["*"]).await;
    let (_, csr_pem) = csr::generate().unwrap();
    let request = EnrolRequest {
        token: token.id.clone(),
        secret: token.secret_hex().to_string(),
        node: "again".parse().unwrap(),
        address: "10.0.0.7".parse().unwrap(),
        port: 7443,
        csr_pem,
    };
    let client = ClientBuilder::new([world.address.clone()]).trust(Trust::Pin(token.ca));
    let client = client.build().unwrap();
    assert!(client.enrol(&request).await.is_ok());
    assert!(client.enrol(&request).await.is_ok());
    let other = ClientBuilder::new([world.address.clone()]).trust(Trust::Pin([7; 32]));
    assert!(other.build().unwrap().enrol(&request).await.is_err(), "another CA's pin");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_guessing_is_rate_limited() {
    let world = TestServer::new().await;
    let mut token = world.node_token(&["*"]).await;
    let right = token.secret;
    token.secret = [0; 32];
    for attempt in 0..10 {
        let error = world.enrol_with(&token, "a").await.err().unwrap();
        assert!(error.has_code("token_invalid"), "{attempt}: {error}");
    }
    token.secret = right;
    let error = world.enrol_with(&token, "a").await.err().unwrap();
    assert!(error.has_code("too_many_attempts"), "{error}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_are_bound_to_node_key_and_policy() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["web"]).await;
    let (service_key, csr_pem) = csr::generate().unwrap();
    let ask = |service: &str| IssueRequest {
        service: service.parse().unwrap(),
        csr_pem: csr_pem.clone(),
    };
    let early = node.client.issue(&ask("web")).await.unwrap_err();
    assert!(early.has_code("not_registered"), "{early}");
    node.register(&["web"]).await.unwrap();
    let leaf = node.client.issue(&ask("web")).await.unwrap();
    let svid = Svid::from_pem(&leaf.chain_pem, &service_key).unwrap();
    assert_eq!(svid.id.to_string(), "spiffe://test.mesh.internal/ns/default/dc/dc1/svc/web");
    assert!(node.client.issue(&ask("orders")).await.unwrap_err().has_code("not_registered"));
    // Only the enrolled key can renew.
    let csr_pem = csr::csr_for(&node.key).unwrap();
    let renewed = node.client.renew(&RenewRequest { csr_pem }).await.unwrap();
    assert_eq!(renewed.id, node.svid.current().id);
    let (_, other) = csr::generate().unwrap();
    let refused = node.client.renew(&RenewRequest { csr_pem: other }).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Invalid, "{refused}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_per_node_are_rate_limited() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["web"]).await;
    node.register(&["web"]).await.unwrap();
    let (_, csr_pem) = csr::generate().unwrap();
    let request = IssueRequest { service: "web".parse().unwrap(), csr_pem };
    let mut given = 0;
    let refused = loop {
        match node.client.issue(&request).await {
            Ok(_) => given += 1,
            Err(refused) => break refused,
        }
        // The one-minute window may roll over during the loop.
        assert!(given < 3 * ISSUES_MAX, "{given} were given");
    };
    assert!(refused.has_code("too_many_certificates"), "{refused}");
    assert!(given >= ISSUES_MAX, "{given} were given");
    world.stop().await;
}

/// Commands remove instances together with the policy that allowed them, but issuance does not rely
/// on that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instance_outside_node_policy_gets_no_certificate() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["web"]).await;
    node.register(&["web"]).await.unwrap();
    let (_, csr_pem) = csr::generate().unwrap();
    let request = IssueRequest { service: "web".parse().unwrap(), csr_pem };
    node.client.issue(&request).await.unwrap();
    let config = config(world.dir.path());
    let world = world.restart_tampered(config, "web-7").await;
    let client = world.client().identity(node.svid).build().unwrap();
    let refused = client.issue(&request).await.unwrap_err();
    assert!(refused.has_code("node_policy"), "{refused}");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_certificate_can_only_renew() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["web"]).await;
    let csr_pem = csr::csr_for(&node.key).unwrap();
    let (server, key) = (&world.server, CsrKey::from_pem(&csr_pem).unwrap());
    let past = UnixMillis(clock::now().0 - 240_000);
    let id = &node.svid.current().id;
    let issuer = server.credentials.issuer(&server.node.state()).unwrap();
    let ended = issuer.issue(id, &key, Duration::from_secs(1), past).unwrap();
    let svid = Svid::from_pem(&ended.pem(), &node.key).unwrap();
    assert!(svid.not_after < clock::now());
    let client = world.client().identity(SvidSource::new(svid)).build().unwrap();
    let refused = client.own_instances(ReadOptions::default()).await.unwrap_err();
    assert!(refused.has_code("certificate_expired"), "{refused}");
    // This is how a new node looks to a lagging follower. It must not be told that it was removed.
    let unknown_id: SpiffeId = id.to_string().replace("web-7", "web-8").parse().unwrap();
    let unknown = issuer.issue(&unknown_id, &key, Duration::from_secs(600), clock::now()).unwrap();
    let unknown = SvidSource::new(Svid::from_pem(&unknown.pem(), &node.key).unwrap());
    let unknown = world.client().identity(unknown).build().unwrap();
    let refused = unknown.own_instances(ReadOptions::default()).await.unwrap_err();
    assert!(refused.has_code("unauthenticated") && refused.api().unwrap().field.is_none());
    let (_, other) = csr::generate().unwrap();
    assert!(client.renew(&RenewRequest { csr_pem: other }).await.is_err());
    let renewed = client.renew(&RenewRequest { csr_pem }).await.unwrap();
    assert!(renewed.expires_at > clock::now());
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_credentials_are_rejected() {
    let world = TestServer::new().await;
    let anonymous = world.client().build().unwrap();
    let refused = anonymous.nodes(ReadOptions::default()).await.unwrap_err();
    assert!(refused.has_code("unauthenticated"), "{refused}");
    assert!(anonymous.bundle(ReadOptions::default()).await.is_ok(), "the bundle is public");
    let join = world.node_token(&["*"]).await.to_text().to_string();
    for text in ["rubbish".to_owned(), join] {
        let token = mesh_net::token::Secret::new(text);
        let client = world.client().token(token).build().unwrap();
        let refused = client.bundle(ReadOptions::default()).await.unwrap_err();
        assert!(refused.has_code("token_invalid"), "{refused}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_requires_the_recorded_key() {
    let world = TestServer::new().await;
    let state = world.server.node.cluster_state();
    let mesh = state.mesh.clone().unwrap();
    let server = state.servers.values().next().unwrap();
    let (domain, dc) = (&mesh.trust_domain, &mesh.datacenter);
    let id = SpiffeId::server(domain, dc, &server.name);
    let good = PeerIdentity {
        id,
        key: server.key,
        serial: "1".to_owned(),
        not_after: UnixMillis(1_000),
        expired: false,
        beside: Vec::new(),
    };
    let who = |peer: &PeerIdentity, now| principal_from_certificate(&state, peer, UnixMillis(now));
    assert_eq!(who(&good, 999), Principal::Server(server.name.clone()));
    assert_eq!(who(&good, 1_001), Principal::Anonymous, "expired during the connection");
    let other_key = PeerIdentity { key: mesh_core::catalog::KeyHash([0; 32]), ..good.clone() };
    assert_eq!(who(&other_key, 999), Principal::Anonymous);
    let elsewhere = SpiffeId::server(domain, &"dc2".parse().unwrap(), &server.name);
    assert_eq!(who(&PeerIdentity { id: elsewhere, ..good.clone() }, 999), Principal::Anonymous);
    let (web, unknown) = ("web".parse().unwrap(), "web-9".parse().unwrap());
    let service = PeerIdentity { id: SpiffeId::service(domain, dc, &web), ..good.clone() };
    assert_eq!(who(&service, 999), Principal::Service(web));
    let node = PeerIdentity { id: SpiffeId::node(domain, dc, &unknown), ..good };
    assert_eq!(who(&node, 999), Principal::Anonymous, "a node that is not enrolled");
    world.stop().await;
}
