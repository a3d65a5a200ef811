//! Tests for changing the mesh-wide access mode.

use axum::http::StatusCode;
use mesh_core::api::{SetAccessAnswer, TokenPurpose};
use mesh_core::name::ServiceName;
use mesh_core::policy::AccessMode;
use mesh_core::trust::Role;
use serde_json::Value;

use super::raw_client::{Shown, ask};
use super::world::World;
use crate::api::schema;

async fn put(world: &World, role: Role, body: &'static str) -> (StatusCode, Value) {
    let token = Some(world.token(TokenPurpose::Api { role }).await);
    let shown = Shown { token, ..Shown::default() };
    let (status, _, answer) = ask(world, &shown, "PUT", "/v1/access", body).await;
    (status, serde_json::from_slice(&answer).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_sets_mode_and_sees_services_without_allow_rules() {
    const TRY: &str = r#"{ "mode": "audit", "dry_run": true }"#;
    const SET: &str = r#"{ "mode": "audit", "dry_run": false }"#;
    let world = World::new().await;
    let node = world.enrol("web-7", &["orders"]).await;
    node.register(&["orders"]).await.unwrap();
    let operator = Role::Operator { services: vec!["*".parse().unwrap()] };
    for role in [operator, Role::Viewer] {
        assert_eq!(put(&world, role, SET).await.0, StatusCode::FORBIDDEN);
    }
    // A dry run changes nothing.
    let cases = [
        (TRY, AccessMode::Enforce, AccessMode::Enforce),
        (SET, AccessMode::Audit, AccessMode::Audit),
    ];
    for (body, told, in_force) in cases {
        let (status, answer) = put(&world, Role::Admin, body).await;
        assert_eq!(status, StatusCode::OK, "{answer}");
        schema::check(&answer, &schema::body("SetAccessAnswer"), "SetAccessAnswer").unwrap();
        let answer: SetAccessAnswer = serde_json::from_value(answer).unwrap();
        assert_eq!(answer.mode, told, "{body}");
        assert_eq!(answer.without_allow, ["orders".parse::<ServiceName>().unwrap()]);
        assert_eq!(world.admin.status().await.unwrap().value.access, in_force, "{body}");
    }
    world.stop().await;
}
