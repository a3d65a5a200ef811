//! Tests for changing the mesh-wide access mode.

use axum::http::StatusCode;
use mesh_core::api::{SetAccessResponse, TokenPurpose};
use mesh_core::name::ServiceName;
use mesh_core::policy::AccessMode;
use mesh_core::trust::Role;
use serde_json::Value;

use super::raw_client::{TestCredentials, raw_request};
use super::world::TestServer;
use crate::api::schema;

async fn put_access(world: &TestServer, role: Role, body: &'static str) -> (StatusCode, Value) {
    let token = Some(world.token(TokenPurpose::Api { role }).await);
    let shown = TestCredentials { token, ..TestCredentials::default() };
    let (status, _, answer) = raw_request(world, &shown, "PUT", "/v1/access", body).await;
    (status, serde_json::from_slice(&answer).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_sets_mode_and_sees_services_without_allow_rules() {
    const DRY_RUN: &str = r#"{ "mode": "audit", "dry_run": true }"#;
    const SET: &str = r#"{ "mode": "audit", "dry_run": false }"#;
    let world = TestServer::new().await;
    let node = world.enrol("web-7", &["orders"]).await;
    node.register(&["orders"]).await.unwrap();
    let operator = Role::Operator { services: vec!["*".parse().unwrap()] };
    for role in [operator, Role::Viewer] {
        assert_eq!(put_access(&world, role, SET).await.0, StatusCode::FORBIDDEN);
    }
    // A dry run changes nothing.
    let cases = [
        (DRY_RUN, AccessMode::Enforce, AccessMode::Enforce),
        (SET, AccessMode::Audit, AccessMode::Audit),
    ];
    for (body, told, in_force) in cases {
        let (status, answer) = put_access(&world, Role::Admin, body).await;
        assert_eq!(status, StatusCode::OK, "{answer}");
        schema::check(&answer, &schema::body("SetAccessAnswer"), "SetAccessAnswer").unwrap();
        let answer: SetAccessResponse = serde_json::from_value(answer).unwrap();
        assert_eq!(answer.mode, told, "{body}");
        assert_eq!(answer.without_allow, ["orders".parse::<ServiceName>().unwrap()]);
        assert_eq!(world.admin.status().await.unwrap().value.access, in_force, "{body}");
    }
    world.stop().await;
}
