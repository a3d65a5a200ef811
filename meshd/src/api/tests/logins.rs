//! Tests for operator certificates. One is issued for a token, has the role in its login record,
//! and is rejected once it is revoked by name or serial or its token is deleted.

use std::sync::Arc;

use mesh_core::api::{ApplyRequest, LoginRequest, RevokeRequest, TokenPurpose};
use mesh_core::audit::AuditScope;
use mesh_core::trust::{Revoked, Role};
use mesh_net::client::{Client, ClientError, ErrorKind, ReadOptions};
use mesh_net::tls::{Svid, SvidSource, peer_identity};
use mesh_net::token::{JoinToken, Secret};
use mesh_net::{clock, csr};

use super::world::TestServer;

/// An operator who has logged in.
pub(super) struct LoggedInOperator {
    pub(super) svid: Arc<SvidSource>,
    client: Client,
}

/// Logs in as `operator` with the credentials of `client`.
pub(super) async fn log_in(
    world: &TestServer, client: &Client, operator: &str,
) -> Result<LoggedInOperator, ClientError> {
    let (key, csr_pem) = csr::generate().unwrap();
    let operator = operator.parse().unwrap();
    let answer = client.login(&LoginRequest { operator, ttl_seconds: 3600, csr_pem }).await?;
    assert_eq!(answer.roots_pem, world.ca_pem);
    let svid = SvidSource::new(Svid::from_pem(&answer.chain_pem, &key).unwrap());
    let client = world.client().identity(Arc::clone(&svid)).build().unwrap();
    Ok(LoggedInOperator { svid, client })
}

/// Creates a token with `role` and a client that uses it.
async fn token(world: &TestServer, role: Role) -> (JoinToken, Client) {
    let text = world.token(TokenPurpose::Api { role }).await;
    let client = world.client().token(Secret::new(text.clone())).build().unwrap();
    (text.parse().unwrap(), client)
}

fn serial(person: &LoggedInOperator) -> String {
    peer_identity(Some(&person.svid.current().chain)).unwrap().unwrap().serial
}

async fn is_refused(person: &LoggedInOperator) -> bool {
    person.client.services(ReadOptions::default()).await.is_err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_certificate_has_the_role_of_its_token() {
    let world = TestServer::new().await;
    let role = Role::Operator { services: vec!["pay-*".parse().unwrap()] };
    let (token, by_token) = token(&world, role.clone()).await;
    let alice = log_in(&world, &by_token, "alice").await.unwrap();
    let id = alice.svid.current().id.to_string();
    assert_eq!(id, "spiffe://test.mesh.internal/operator/alice");
    // The token expires in ten minutes, and so does the certificate.
    let left = alice.svid.current().not_after.since(clock::now());
    assert!(left <= 600_000, "{left}");
    let apply = |service: &str| ApplyRequest {
        expected: None,
        files: vec![(format!("{service}.toml"), format!("[service.{service}]\n"))],
        prune: false,
        dry_run: false,
        message: String::new(),
        confirm_seconds: None,
    };
    alice.client.apply_policy(&apply("pay-eu")).await.unwrap();
    let other = alice.client.apply_policy(&apply("orders")).await.unwrap_err();
    assert!(other.has_code("forbidden"), "{other}");
    let tokens = alice.client.tokens(ReadOptions::default()).await.unwrap_err();
    assert!(tokens.has_code("forbidden"), "{tokens}");
    let again = log_in(&world, &alice.client, "alice").await.err().unwrap();
    assert!(again.has_code("forbidden"), "a login could be extended forever: {again}");
    let by = async |what: &str| {
        let log = world
            .admin
            .audit(0, AuditScope::Operators, ReadOptions::consistent())
            .await
            .unwrap()
            .value;
        log.entries.iter().find(|entry| entry.what == what).unwrap().by.clone()
    };
    assert_eq!(by("log_in").await, format!("token:{}", token.id));
    assert_eq!(by("apply_policy").await, format!("operator:alice (token:{})", token.id));
    let listed = world.admin.logins(ReadOptions::consistent()).await.unwrap().value;
    assert_eq!(listed.len(), 1);
    let name = listed[0].operator.as_str();
    assert_eq!((name, &listed[0].role, &listed[0].token), ("alice", &role, &token.id));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_is_revoked_by_name_serial_or_token() {
    let world = TestServer::new().await;
    let (first, by_first) = token(&world, Role::Admin).await;
    let (_, by_second) = token(&world, Role::Admin).await;
    let office = log_in(&world, &by_first, "alice").await.unwrap();
    let home = log_in(&world, &by_first, "alice").await.unwrap();
    let bob = log_in(&world, &by_second, "bob").await.unwrap();
    let taken = log_in(&world, &by_second, "alice").await.err().unwrap();
    assert_eq!(taken.kind(), ErrorKind::Conflict, "{taken}");
    let revoke = async |what: Revoked| {
        let request = RevokeRequest { what, reason: "lost".to_owned() };
        let written = world.admin.revoke(&request).await.unwrap();
        // The revocation takes effect once the server has updated its verifier.
        let mut changed = world.server.node.changed();
        changed.wait_for(|now| *now >= written.revision).await.unwrap();
    };
    revoke(Revoked::Serial(serial(&home))).await;
    eventually(async || is_refused(&home).await).await;
    assert!(!is_refused(&office).await);
    revoke(Revoked::Identity(office.svid.current().id.clone())).await;
    eventually(async || is_refused(&office).await).await;
    let again = log_in(&world, &by_first, "alice").await.err().unwrap();
    assert!(again.has_code("forbidden"), "{again}");
    assert!(!is_refused(&bob).await);
    let carol = log_in(&world, &by_first, "carol").await.unwrap();
    assert!(!is_refused(&carol).await);
    world.admin.delete_token(&first.id).await.unwrap();
    eventually(async || is_refused(&carol).await).await;
    assert!(!is_refused(&bob).await);
    world.stop().await;
}

async fn eventually(mut holds: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !holds().await {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(20), wait).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrecorded_operator_certificate_is_anonymous() {
    let world = TestServer::new().await;
    let (key, csr_pem) = csr::generate().unwrap();
    let key_of = crate::ca::CsrKey::from_pem(&csr_pem).unwrap();
    let issuer = world.server.credentials.issuer(&world.server.node.state()).unwrap();
    let id = "spiffe://test.mesh.internal/operator/mallory".parse().unwrap();
    let life = std::time::Duration::from_secs(60);
    let leaf = issuer.issue(&id, &key_of, life, clock::now()).unwrap();
    let svid = SvidSource::new(Svid::from_pem(&leaf.pem(), &key).unwrap());
    let client = world.client().identity(svid).build().unwrap();
    let refused = client.services(ReadOptions::default()).await.unwrap_err();
    assert!(refused.has_code("unauthenticated"), "{refused}");
    for ttl_seconds in [0, 59, 86_401] {
        let (operator, csr_pem) = ("root".parse().unwrap(), csr::generate().unwrap().1);
        let request = LoginRequest { operator, ttl_seconds, csr_pem };
        let wrong = world.admin.login(&request).await.unwrap_err();
        assert_eq!(wrong.kind(), ErrorKind::Invalid, "{ttl_seconds}: {wrong}");
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_admin_may_log_in_as_admin() {
    let world = TestServer::new().await;
    let role = Role::Operator { services: vec!["pay-*".parse().unwrap()] };
    let (_, operator) = token(&world, role).await;
    let refused = log_in(&world, &operator, "admin").await.err().unwrap();
    assert!(refused.has_code("forbidden") && refused.to_string().contains("--name"), "{refused}");
    assert!(log_in(&world, &world.admin, "admin").await.is_ok());
    world.stop().await;
}
