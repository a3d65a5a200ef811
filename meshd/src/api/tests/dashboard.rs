//! Tests of `/v1/whoami`, and of the `[ui]` listener over TLS.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_core::api::TokenPurpose;
use mesh_core::trust::Role;
use mesh_net::tasks::Tasks;
use mesh_net::token::JoinToken;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::cluster::until;
use super::logins::log_in;
use super::world::TestServer;
use crate::api::schema::{body, check};
use crate::config::DashboardConfig;
use crate::dashboard::{SESSION_HEADER, SharedDashboard};

const HOST: &str = "mesh.example";

/// Writes a new self-signed certificate and its key, and returns the certificate.
fn write_certificate(dir: &Path) -> CertificateDer<'static> {
    let issued = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
    std::fs::write(dir.join("ui.key"), issued.signing_key.serialize_pem()).unwrap();
    std::fs::write(dir.join("ui.pem"), issued.cert.pem()).unwrap();
    issued.cert.der().clone()
}

fn config(dir: &Path) -> DashboardConfig {
    DashboardConfig {
        listen: ([127, 0, 0, 1], 0).into(),
        certificate: dir.join("ui.pem"),
        key: dir.join("ui.key"),
        hosts: vec![HOST.to_owned()],
        read_only: false,
    }
}

/// A running listener, and the certificate that its client trusts.
struct TestDashboard {
    address: SocketAddr,
    trusted: CertificateDer<'static>,
    tasks: Tasks<Infallible>,
}

impl TestDashboard {
    async fn start(world: &TestServer) -> Self {
        let trusted = write_certificate(world.dir.path());
        let dashboard = SharedDashboard::bind(config(world.dir.path())).await.unwrap();
        let (address, mut tasks) = (dashboard.address(), Tasks::new());
        tasks.spawn("dashboard", dashboard.serve(Arc::clone(&world.server), tasks.stop_signal()));
        Self { address, trusted, tasks }
    }

    /// Sends a request over HTTP/2. Returns `None` if the handshake fails.
    async fn call(&self, method: &str, url: &str, session: &str, body: &Value) -> Option<Value> {
        let mut roots = RootCertStore::empty();
        roots.add(self.trusted.clone()).unwrap();
        let mut tls = ClientConfig::builder_with_provider(mesh_net::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let stream = TcpStream::connect(self.address).await.unwrap();
        let name = ServerName::try_from(HOST).unwrap();
        let stream = TlsConnector::from(Arc::new(tls)).connect(name, stream).await.ok()?;
        let handshake =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        let body = Bytes::from(if body.is_null() { String::new() } else { body.to_string() });
        let request = Request::builder().method(method).uri(url).header(SESSION_HEADER, session);
        let response = sender.send_request(request.body(Full::new(body)).unwrap()).await.unwrap();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        Some(serde_json::from_slice(&body).unwrap())
    }

    async fn sign_in(&self, proof: &Value) -> Value {
        self.call("POST", "https://mesh.example/session", "", proof).await.unwrap()
    }

    async fn whoami(&self, session: &str) -> Option<Value> {
        self.call("GET", "https://mesh.example/v1/whoami", session, &Value::Null).await
    }

    async fn stop(self) {
        self.tasks.stop(Duration::from_secs(30)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoami_describes_tokens_and_logins() {
    let world = TestServer::new().await;
    let role = Role::Operator { services: vec!["pay-*".parse().unwrap()] };
    let operator = world.with_role(role).await.whoami().await.unwrap();
    assert_eq!((operator.role.as_str(), operator.read_only), ("operator", false));
    assert_eq!(operator.services, ["pay-*"]);
    assert_eq!(operator.permissions, ["read", "write_policy", "tap"]);
    check(&serde_json::to_value(&operator).unwrap(), &body("Identity"), "Identity").unwrap();

    let alice = log_in(&world, &world.admin, "alice").await.unwrap();
    let alice = world.client().identity(alice.svid).build();
    let alice = alice.unwrap().whoami().await.unwrap();
    assert!(alice.name.starts_with("operator:alice"), "{alice:?}");
    assert_eq!(alice.permissions, ["read", "write_policy", "tap", "admin"]);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_session_survives_restart_and_renewal_and_ends_with_its_token() {
    let world = TestServer::new().await;
    let ui = TestDashboard::start(&world).await;
    let metrics = world.token(TokenPurpose::Api { role: Role::Metrics }).await;
    assert_eq!(ui.sign_in(&json!({ "token": metrics })).await["code"], "forbidden");
    assert_eq!(ui.sign_in(&json!({ "code": "00" })).await["code"], "link_invalid");
    assert_eq!(ui.sign_in(&json!({})).await["code"], "invalid");
    let token = world.token(TokenPurpose::Api { role: Role::Viewer }).await;
    let signed_in = ui.sign_in(&json!({ "token": token })).await;
    let session = signed_in["session"].as_str().unwrap();
    assert_eq!(ui.whoami(session).await.unwrap()["expires_at"], signed_in["expires_at"]);
    for (url, want) in [
        ("https://mesh.example/v1/policy/apply", "forbidden"),
        ("https://other.example/v1/policy/apply", "host_not_allowed"),
    ] {
        assert_eq!(ui.call("POST", url, session, &Value::Null).await.unwrap()["code"], want);
    }
    ui.stop().await;

    let (world, limit) = (world.restart().await, Duration::from_secs(30));
    let mut ui = TestDashboard::start(&world).await;
    ui.trusted = write_certificate(world.dir.path());
    let is_viewer = async || ui.whoami(session).await.is_some_and(|who| who["role"] == "viewer");
    until("the session works with the new certificate", limit, is_viewer).await;

    world.admin.delete_token(&token.parse::<JoinToken>().unwrap().id).await.unwrap();
    assert_eq!(ui.whoami(session).await.unwrap()["code"], "token_invalid");
    ui.stop().await;
    world.stop().await;
}

#[tokio::test]
async fn unusable_certificate_names_the_file() {
    let dir = tempfile::tempdir().unwrap();
    write_certificate(dir.path());
    let other_key =
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_pem();
    let cases = [
        ("ui.key", other_key.as_str(), "ui.key is not a usable key"),
        ("ui.key", "", "ui.key is not an unencrypted PEM private key"),
        ("ui.pem", "", "ui.pem is not a PEM certificate chain"),
    ];
    for (file, content, want) in cases {
        std::fs::write(dir.path().join(file), content).unwrap();
        let error = SharedDashboard::bind(config(dir.path())).await.err().unwrap().to_string();
        assert!(error.contains(want), "{error}");
    }
}
