//! Tests that only clients that state their feature level receive a response's newer fields.

use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, header};
use mesh_core::api::{Companion, Extended, ServerStatus, ServerStatusExtras, TokenPurpose};
use mesh_core::api_routes::route;
use mesh_core::catalog::Node;
use mesh_core::command::FEATURE_LEVEL;
use mesh_core::stream::LEVEL_HEADER;
use mesh_core::trust::Role;
use serde_json::{Value, from_slice, from_value};
use tower::ServiceExt;

use super::world::TestServer;
use crate::api::router;

async fn get(world: &TestServer, path: &str, level: Option<&str>) -> Vec<u8> {
    let token = world.token(TokenPurpose::Api { role: Role::Viewer }).await;
    let mut request = Request::get(path).header(header::AUTHORIZATION, format!("Bearer {token}"));
    if let Some(level) = level {
        request = request.header(LEVEL_HEADER, level);
    }
    let response = router(&world.server).oneshot(request.body(Body::empty()).unwrap()).await;
    let (head, body) = response.unwrap().into_parts();
    assert_eq!(head.status, StatusCode::OK);
    to_bytes(body, 1 << 20).await.unwrap().to_vec()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn companion_is_sent_from_its_level_on() {
    let world = TestServer::new().await;
    let level = ServerStatusExtras::FEATURE.level();
    for stated in [None, Some("nonsense"), Some(&*(level - 1).to_string())] {
        let body = get(&world, "/v1/status", stated).await;
        let released: ServerStatus = from_slice(&body).unwrap();
        assert_eq!(body, serde_json::to_vec(&released).unwrap(), "{stated:?}");
        // This is also what a new client gets from an older server.
        let extended: Extended<ServerStatus, ServerStatusExtras> = from_slice(&body).unwrap();
        assert_eq!((extended.body, extended.companion), (released, ServerStatusExtras::default()));
    }
    for stated in [level, FEATURE_LEVEL + 1] {
        let body = get(&world, "/v1/status", Some(&stated.to_string())).await;
        assert_eq!(from_slice::<Value>(&body).unwrap()["supported_feature_level"], FEATURE_LEVEL);
    }
    let status = world.admin.route::<route::Status>().send_extended(&()).await.unwrap().value;
    assert_eq!(status.companion.supported_feature_level, Some(FEATURE_LEVEL));
    assert_eq!(status.body.server, world.admin.status().await.unwrap().value.server);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extended_response_tolerates_fields_that_its_body_rejects() {
    let world = TestServer::new().await;
    world.enrol("web-7", &["web"]).await;
    let mut nodes: Value = from_slice(&get(&world, "/v1/nodes", None).await).unwrap();
    let node: Node = from_value(nodes[0].clone()).unwrap();
    nodes[0]["from_a_later_release"] = true.into();
    assert!(from_value::<Vec<Node>>(nodes.clone()).is_err());
    let extended: Vec<Extended<Node, ServerStatusExtras>> = from_value(nodes).unwrap();
    assert_eq!(extended[0].body, node);
    world.stop().await;
}
