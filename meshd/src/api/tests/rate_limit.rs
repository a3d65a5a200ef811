//! Tests that rate limits throttle a runaway caller without affecting the others.

use std::net::IpAddr;
use std::time::Duration;

use axum::http::{StatusCode, header};
use mesh_core::api::{ApiError, TokenPurpose};
use mesh_core::trust::{Principal, Role};
use mesh_net::client::ReadOptions;
use mesh_net::token::JoinToken;

use super::raw_client::{TestCredentials, raw_request};
use super::world::TestServer;
use crate::api::rate_limit::WATCHES_EACH_MAX;

const LOOPBACK: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limited_caller_gets_retry_after() {
    let world = TestServer::new().await;
    let token = world.token(TokenPurpose::Api { role: Role::Viewer }).await;
    let id = token.parse::<JoinToken>().unwrap().id.clone();
    let by = Principal::Token { id, role: Role::Viewer };
    let shown = TestCredentials { token: Some(token), ..TestCredentials::default() };
    let get =
        async |shown: &TestCredentials| raw_request(&world, shown, "GET", "/v1/nodes", "").await;
    assert_eq!(get(&shown).await.0, StatusCode::OK);
    world.server.rate_limits.exhaust(&by, LOOPBACK, Duration::from_secs(600));
    let (status, headers, body) = get(&shown).await;
    assert_eq!(status, StatusCode::TOO_MANY_REQUESTS);
    let seconds: u64 = headers[header::RETRY_AFTER].to_str().unwrap().parse().unwrap();
    assert!((1..=601).contains(&seconds), "{seconds}");
    let error: ApiError = serde_json::from_slice(&body).unwrap();
    assert_eq!(error.code, "too_many_requests");
    assert!(world.admin.nodes(ReadOptions::default()).await.is_ok(), "another token");
    assert_eq!(
        get(&TestCredentials::default()).await.0,
        StatusCode::UNAUTHORIZED,
        "an anonymous client"
    );
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocking_queries_are_limited_per_caller() {
    let world = TestServer::new().await;
    let token = world.token(TokenPurpose::Api { role: Role::Viewer }).await;
    let id = token.parse::<JoinToken>().unwrap().id.clone();
    let by = Principal::Token { id, role: Role::Viewer };
    let shown = TestCredentials { token: Some(token), ..TestCredentials::default() };
    let path = "/v1/nodes?index=1.999999&wait=10ms";
    let held: Vec<_> = (0..WATCHES_EACH_MAX)
        .map(|_| world.server.rate_limits.acquire_watch(&by, LOOPBACK).unwrap())
        .collect();
    let (status, headers, body) = raw_request(&world, &shown, "GET", path, "").await;
    assert_eq!(status, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(headers[header::RETRY_AFTER], "5");
    let error: ApiError = serde_json::from_slice(&body).unwrap();
    assert_eq!(error.code, "too_many_watches");
    let admin = std::fs::read_to_string(world.dir.path().join("admin.token")).unwrap();
    let admin =
        TestCredentials { token: Some(admin.trim().to_owned()), ..TestCredentials::default() };
    assert_eq!(
        raw_request(&world, &admin, "GET", path, "").await.0,
        StatusCode::OK,
        "another token"
    );
    drop(held);
    assert_eq!(raw_request(&world, &shown, "GET", path, "").await.0, StatusCode::OK);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_guesses_are_limited_by_source_address() {
    let world = TestServer::new().await;
    let guess =
        TestCredentials { token: Some("mesh-api.x".to_owned()), ..TestCredentials::default() };
    let status = async || raw_request(&world, &guess, "GET", "/v1/nodes", "").await.0;
    assert_eq!(status().await, StatusCode::UNAUTHORIZED);
    world.server.rate_limits.exhaust(&Principal::Anonymous, LOOPBACK, Duration::from_secs(600));
    assert_eq!(status().await, StatusCode::TOO_MANY_REQUESTS);
    assert!(world.admin.nodes(ReadOptions::default()).await.is_ok());
    world.stop().await;
}
