//! A benchmark: `cargo test --release -p mesh-auth measure -- --ignored --nocapture`.

use std::hint::black_box;
use std::time::Instant;

use super::*;

#[tokio::test]
#[ignore = "a benchmark"]
async fn cached_token() {
    const ROUNDS: u32 = 100_000;
    let fixture = Fixture::new().await;
    let token = provider::sign(1, &fixture.claims(&json!({"extra": "x".repeat(600)})));
    let headers = fields(&[("host", "orders"), ("authorization", &format!("Bearer {token}"))]);
    fixture.bearer(&token).await.unwrap();
    let start = Instant::now();
    for _ in 0..ROUNDS {
        black_box(fixture.auth.authenticate(&fixture.edge, &headers, fixture.now).await.unwrap());
    }
    println!("{:?} per cached token of {} bytes", start.elapsed() / ROUNDS, token.len());
}
