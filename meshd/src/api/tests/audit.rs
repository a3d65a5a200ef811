//! Tests that changes appear in the audit log with the caller and the request ID.

use axum::http::StatusCode;
use mesh_core::api::{AuditResponse, REQUEST_ID_HEADER};
use mesh_core::audit::{AuditScope, verify};
use mesh_core::catalog::NodePolicy;
use mesh_core::name::RequestId;
use mesh_core::trust::Role;
use mesh_net::client::{Client, Consistency, ReadOptions, Wait};

use super::raw_client::{TestCredentials, raw_request};
use super::world::TestServer;

async fn log(client: &Client) -> AuditResponse {
    client.audit(0, AuditScope::Admins, ReadOptions::consistent()).await.unwrap().value
}

async fn log_of_nodes(client: &Client) -> AuditResponse {
    client.audit(0, AuditScope::Nodes, ReadOptions::consistent()).await.unwrap().value
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_entry_records_caller_and_request() {
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["web"]).await;
    node.register(&["web"]).await.unwrap();
    let policy = NodePolicy { services: vec!["web".parse().unwrap(), "orders".parse().unwrap()] };
    world.admin.set_node_policy(&"web-7".parse().unwrap(), &policy).await.unwrap();
    let log = log(&world.admin).await;
    assert_eq!(verify(log.dropped, &log.entries, log.head), Ok(()));
    let whats: Vec<_> = log.entries.iter().map(|entry| entry.what.as_str()).collect();
    let want = ["init_mesh", "create_token", "enrol_node", "set_node_policy"];
    assert_eq!(whats, want);
    let token = &log.entries[1].target;
    let by: Vec<_> = log.entries.iter().map(|entry| entry.by.as_str()).collect();
    let admin = by[1];
    assert!(admin.starts_with("token:"), "{admin}");
    assert_eq!(by, ["server:ctl-1", admin, &format!("token:{token}"), admin]);
    assert!(log.entries[1..].iter().all(|entry| entry.request.is_some()), "{:?}", log.entries);
    let of_nodes = log_of_nodes(&world.admin).await;
    assert_eq!(verify(of_nodes.dropped, &of_nodes.entries, of_nodes.head), Ok(()));
    let [synced] = &of_nodes.entries[..] else { panic!("{of_nodes:?}") };
    assert_eq!((synced.what.as_str(), synced.by.as_str()), ("sync_instances", "node:web-7"));
    assert!(synced.request.is_some());
    let last = &log.entries[3];
    assert!(last.before.ends_with("may host web"), "{last:?}");
    assert!(last.after.ends_with("may host web,orders"), "{last:?}");
    // A viewer can read the log, and it survives a restart.
    let viewer = world.with_role(Role::Viewer).await;
    assert_eq!(self::log(&viewer).await.entries[..4], log.entries);
    let world = world.restart().await;
    assert_eq!(self::log(&world.admin).await.entries[..4], log.entries);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_entry_has_the_response_request_id() {
    let world = TestServer::new().await;
    let token = std::fs::read_to_string(world.dir.path().join("admin.token")).unwrap();
    let shown =
        TestCredentials { token: Some(token.trim().to_owned()), ..TestCredentials::default() };
    let body = r#"{"what":{"Serial":"0a0b"},"reason":"lost"}"#;
    let (status, headers, _) = raw_request(&world, &shown, "POST", "/v1/revocations", body).await;
    assert_eq!(status, StatusCode::OK);
    let id: RequestId = headers[REQUEST_ID_HEADER].to_str().unwrap().parse().unwrap();
    let entry = log(&world.admin).await.entries.pop().unwrap();
    assert_eq!((entry.what.as_str(), entry.request), ("revoke", Some(id)));
    // A rejected request changes nothing and appears only in the server's own log.
    let count = log(&world.admin).await.head.number;
    let (status, ..) =
        raw_request(&world, &TestCredentials::default(), "POST", "/v1/revocations", body).await;
    assert_eq!(status, StatusCode::UNAUTHORIZED);
    assert_eq!(log(&world.admin).await.head.number, count);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_supports_paging_and_blocking_queries() {
    let world = TestServer::new().await;
    for name in ["a", "b", "c"] {
        world.node_token(&[name]).await;
    }
    let token = std::fs::read_to_string(world.dir.path().join("admin.token")).unwrap();
    let shown =
        TestCredentials { token: Some(token.trim().to_owned()), ..TestCredentials::default() };
    let page = async |query: &str| {
        let path = format!("/v1/audit?{query}");
        let (status, _, body) = raw_request(&world, &shown, "GET", &path, "").await;
        assert_eq!(status, StatusCode::OK, "{query}");
        let answer: AuditResponse = serde_json::from_slice(&body).unwrap();
        assert_eq!(answer.head.number, 4);
        answer.entries.iter().map(|entry| entry.number).collect::<Vec<_>>()
    };
    assert_eq!(page("").await, [1, 2, 3, 4]);
    assert_eq!(page("after=1&limit=2").await, [2, 3]);
    assert_eq!(page("after=4").await, [0; 0]);
    assert_eq!(page("after=18446744073709551615").await, [0; 0]);
    for query in ["limit=0", "limit=1001", "after=-1", "after=x", "since=1"] {
        let (status, ..) =
            raw_request(&world, &shown, "GET", &format!("/v1/audit?{query}"), "").await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{query}");
    }
    let seen = world.admin.audit(0, AuditScope::Admins, ReadOptions::default()).await.unwrap();
    let wait = Wait { index: seen.revision, wait: std::time::Duration::from_secs(60) };
    let waits = ReadOptions { consistency: Consistency::Default, wait: Some(wait) };
    let (next, _) =
        tokio::join!(world.admin.audit(4, AuditScope::Admins, waits), world.node_token(&["d"]));
    assert_eq!(next.unwrap().value.entries[0].number, 5);
    world.stop().await;
}
