//! Tests that a token stops working if it is deleted while its request is sending a body or
//! waiting.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::{Request, StatusCode, header};
use futures_util::stream;
use mesh_core::api::{CreateTokenRequest, TokenPurpose};
use mesh_core::command::CommandKind;
use mesh_core::name::TokenId;
use mesh_core::trust::{Principal, Role};
use mesh_net::token::JoinToken;
use mesh_raft::Node;
use tower::ServiceExt;

use super::world::TestServer;
use crate::api::router;

/// Creates a token and returns it with its ID.
async fn token(world: &TestServer, role: Role) -> (String, TokenId) {
    let token = world.token(TokenPurpose::Api { role }).await;
    let id = token.parse::<JoinToken>().unwrap().id.clone();
    (token, id)
}

/// Deletes a token on behalf of another admin.
async fn delete_token(node: Node, id: TokenId) {
    let by = Principal::Token { id: "other".parse().unwrap(), role: Role::Admin };
    node.propose(by, CommandKind::DeleteToken1(id)).await.unwrap();
}

async fn request_status(
    world: &TestServer, token: &str, method: &str, path: &str, body: Body,
) -> StatusCode {
    let shown = format!("Bearer {token}");
    let request = Request::builder().method(method).uri(path).header(header::AUTHORIZATION, shown);
    let request = request.body(body).unwrap();
    router(&world.server).oneshot(request).await.unwrap().status()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_deleted_during_body_cannot_create_token() {
    let world = TestServer::new().await;
    let (token, id) = token(&world, Role::Admin).await;
    let purpose = TokenPurpose::Api { role: Role::Admin };
    let wanted = CreateTokenRequest { purpose, ttl_seconds: 600, note: String::new() };
    let (text, node) = (serde_json::to_vec(&wanted).unwrap(), world.server.node.clone());
    let body = stream::once(async move {
        delete_token(node, id).await;
        Ok::<_, Infallible>(text)
    });
    let status =
        request_status(&world, &token, "POST", "/v1/tokens", Body::from_stream(body)).await;
    assert_eq!(status, StatusCode::UNAUTHORIZED);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_deleted_during_blocking_query_gets_no_data() {
    let world = TestServer::new().await;
    let (token, id) = token(&world, Role::Viewer).await;
    // No change in the meantime reaches this index, so the query waits until it times out.
    let path = "/v1/nodes?index=1.999999&wait=2s";
    let waits = request_status(&world, &token, "GET", path, Body::empty());
    let (status, ()) = tokio::join!(waits, delete_token(world.server.node.clone(), id));
    assert_eq!(status, StatusCode::UNAUTHORIZED);
    world.stop().await;
}
