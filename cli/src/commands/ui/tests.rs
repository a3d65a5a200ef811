//! Tests of the local dashboard in front of a real server.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use mesh_core::api::{CreateTokenRequest, TokenPurpose};
use mesh_core::command::FEATURE_LEVEL;
use mesh_core::policy::AccessMode;
use mesh_core::trust::Role;
use mesh_net::client::{Client, ClientBuilder, Trust};
use mesh_net::token::{JoinToken, Secret};
use meshd::bootstrap::init::{InitOptions, TOKEN_LIFE, init};
use meshd::config::{Config, KekSource};
use meshd::dashboard::{LocalDashboard, SESSION_HEADER};
use serde_json::{Value, json};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{new_link, start};

const DEADLINE: Duration = Duration::from_secs(30);

/// A running server, and an admin's client whose first address refuses connections.
struct TestMesh {
    admin: Client,
    shutdown: CancellationToken,
    running: JoinHandle<Result<(), meshd::RunError>>,
    _refusing: TcpSocket,
    _dir: tempfile::TempDir,
}

impl TestMesh {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config =
            Config::new("ctl-1".parse().unwrap(), dir.path().join("data"), "127.0.0.1");
        config.api = ([127, 0, 0, 1], 0).into();
        config.raft = config.api;
        config.kek = KekSource::File(dir.path().join("kek"));
        let token_file = dir.path().join("admin.token");
        let options = InitOptions {
            config: config.clone(),
            trust_domain: None,
            datacenter: "dc1".parse().unwrap(),
            access: AccessMode::Enforce,
            token_out: token_file.clone(),
            token_life: TOKEN_LIFE,
            level: FEATURE_LEVEL,
        };
        init(options).await.unwrap();
        let deps = meshd::Deps::default();
        let shutdown = deps.shutdown.clone();
        let running = meshd::start(config, deps).await.unwrap();
        let refusing = TcpSocket::new_v4().unwrap();
        refusing.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let addresses = [refusing.local_addr().unwrap(), running.api()].map(|one| one.to_string());
        let admin = ClientBuilder::new(addresses)
            .trust(Trust::Pem(std::fs::read_to_string(dir.path().join("ca.pem")).unwrap()))
            .token(Secret::from_file(&token_file).unwrap())
            .build()
            .unwrap();
        let ready = async {
            while admin.ready().await.is_err() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(DEADLINE, ready).await.unwrap();
        let running = tokio::spawn(running.wait());
        Self { admin, shutdown, running, _refusing: refusing, _dir: dir }
    }

    async fn dashboard(&self, read_only: bool) -> LocalDashboard {
        start(self.admin.clone(), Some(([127, 0, 0, 1], 0).into()), read_only).await.unwrap()
    }

    async fn viewer_token(&self) -> String {
        let purpose = TokenPurpose::Api { role: Role::Viewer };
        let request = CreateTokenRequest { purpose, ttl_seconds: 600, note: "guest".to_owned() };
        self.admin.create_token(&request).await.unwrap().token
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.running.await.unwrap().unwrap();
    }
}

/// Sends a request such as `GET /v1/whoami` on a new connection.
async fn send(
    dashboard: &LocalDashboard, line: &str, headers: &[(&str, &str)], body: &Value,
) -> Response<Incoming> {
    let url = dashboard.url();
    let address = url.trim_start_matches("http://").trim_end_matches('/');
    let stream = TokioIo::new(TcpStream::connect(address).await.unwrap());
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let (method, path) = line.split_once(' ').unwrap();
    let mut request = Request::builder().method(method).uri(path);
    if !headers.iter().any(|(name, _)| *name == "host") {
        request = request.header("host", address);
    }
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let body = if body.is_null() { String::new() } else { body.to_string() };
    sender.send_request(request.body(Full::new(Bytes::from(body))).unwrap()).await.unwrap()
}

async fn read_json(response: Response<Incoming>) -> Value {
    serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap()
}

async fn call(dashboard: &LocalDashboard, session: &str, line: &str, body: &Value) -> Value {
    read_json(send(dashboard, line, &[(SESSION_HEADER, session)], body).await).await
}

fn link_code(dashboard: &LocalDashboard) -> Value {
    json!({ "code": new_link(dashboard).unwrap().split_once("#/login?code=").unwrap().1 })
}

async fn sign_in(dashboard: &LocalDashboard, proof: &Value) -> String {
    let response = call(dashboard, "", "POST /session", proof).await;
    assert!(response["session"].is_string(), "{response}");
    response["session"].as_str().unwrap().to_owned()
}

fn policy() -> Value {
    let files = [["orders.toml", "[service.orders]\nprotocol = \"http\"\n"]];
    json!({ "expected": null, "files": files, "prune": false, "dry_run": false, "message": "" })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_signs_in_once_and_only_from_the_own_origin() {
    let mesh = TestMesh::new().await;
    let ui = mesh.dashboard(false).await;
    let code = link_code(&ui);
    let foreign = [
        (("host", "other.example"), "host_not_allowed"),
        (("origin", "http://other.example"), "origin_not_allowed"),
    ];
    for (header, want) in foreign {
        assert_eq!(
            read_json(send(&ui, "POST /session", &[header], &code).await).await["code"],
            want
        );
    }
    let session = sign_in(&ui, &code).await;
    assert_eq!(call(&ui, "", "POST /session", &code).await["code"], "link_invalid");
    assert_eq!(call(&ui, "", "GET /v1/whoami", &Value::Null).await["code"], "session_invalid");
    for (header, want) in foreign {
        for line in ["GET /", "GET /v1/whoami"] {
            let headers = [header, (SESSION_HEADER, session.as_str())];
            assert_eq!(
                read_json(send(&ui, line, &headers, &Value::Null).await).await["code"],
                want
            );
        }
    }

    mesh.admin.prefer(&mesh.admin.addresses()[0]);
    let headers = [(SESSION_HEADER, session.as_str())];
    let response = send(&ui, "GET /v1/whoami", &headers, &Value::Null).await;
    for name in ["content-security-policy", "x-mesh-revision"] {
        assert!(response.headers().contains_key(name), "{name}");
    }
    assert_eq!(response.headers()["cache-control"], "no-store");
    assert_eq!(read_json(response).await["role"], "admin");
    assert_eq!(call(&ui, &session, "POST /v1/policy/apply", &policy()).await["version"], 1);
    for line in ["POST /v1/tokens", "POST /v1/login", "GET /v1/snapshot"] {
        assert_eq!(call(&ui, &session, line, &Value::Null).await["code"], "route_not_allowed");
    }

    mesh.stop().await;
    assert_eq!(call(&ui, &session, "GET /v1/whoami", &Value::Null).await["code"], "unreachable");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewers_and_read_only_dashboards_change_nothing() {
    let mesh = TestMesh::new().await;
    let cases = [(false, "viewer", "forbidden"), (true, "admin", "read_only")];
    for (read_only, role, want) in cases {
        let ui = mesh.dashboard(read_only).await;
        let token = json!({ "token": mesh.viewer_token().await });
        let session = sign_in(&ui, &if read_only { link_code(&ui) } else { token }).await;
        let identity = call(&ui, &session, "GET /v1/whoami", &Value::Null).await;
        assert_eq!(identity["role"], role);
        assert_eq!(identity["read_only"], true);
        assert_eq!(identity["permissions"], json!(["read"]));
        let writes = [
            "POST /v1/policy/apply",
            "POST /v1/policy/delete",
            "POST /v1/policy/confirm",
            "POST /v1/policy/rollback",
            "POST /v1/tap",
            "PUT /v1/nodes/web-7/drain",
            "PUT /v1/nodes/web-7/maintenance",
        ];
        for line in writes {
            assert_eq!(call(&ui, &session, line, &policy()).await["code"], want, "{line}");
        }
        assert_eq!(call(&ui, &session, "GET /v1/policy", &Value::Null).await["version"], 0);
    }
    mesh.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sign_out_and_token_deletion_end_sessions_and_their_streams() {
    let mesh = TestMesh::new().await;
    let ui = mesh.dashboard(false).await;
    let token = mesh.viewer_token().await;
    let by_link = sign_in(&ui, &link_code(&ui)).await;
    let by_token = sign_in(&ui, &json!({ "token": token })).await;
    let mut streams = Vec::new();
    for session in [by_link.as_str(), by_token.as_str()] {
        let response = send(&ui, "GET /v1/live", &[(SESSION_HEADER, session)], &Value::Null).await;
        assert_eq!(response.status(), 200);
        let mut stream = response.into_body();
        assert!(timeout(DEADLINE, stream.frame()).await.unwrap().unwrap().unwrap().is_data());
        streams.push(stream);
    }

    let headers = [(SESSION_HEADER, by_link.as_str())];
    assert_eq!(send(&ui, "DELETE /session", &headers, &Value::Null).await.status(), 204);
    mesh.admin.delete_token(&token.parse::<JoinToken>().unwrap().id).await.unwrap();
    for stream in streams {
        timeout(DEADLINE, stream.collect()).await.unwrap().unwrap();
    }
    for (session, want) in [(by_link, "session_invalid"), (by_token, "token_invalid")] {
        assert_eq!(call(&ui, &session, "GET /v1/whoami", &Value::Null).await["code"], want);
    }
    for token in [token.as_str(), "not a token"] {
        let response = call(&ui, "", "POST /session", &json!({ "token": token })).await;
        assert_eq!(response["code"], "token_invalid");
    }
    mesh.stop().await;
}
