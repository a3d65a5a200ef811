//! Key rotation, and providers that fail.

use std::time::Duration;

use tokio::time::{self, Instant};

use super::*;
use crate::fetch::RESPONSE_BYTES_MAX;
use crate::jwks::STALE_MS_MAX;
use crate::provider::REFRESH_INTERVAL;

async fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "the condition was never met");
        time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn unknown_keys_trigger_one_fetch_in_ten_seconds() {
    let (fixture, start) = (Fixture::new().await, Instant::now());
    let old = fixture.bearer(&fixture.token(1)).await.unwrap();
    fixture.provider.publish_keys(&[1, 2]);
    fixture.bearer(&fixture.token(2)).await.unwrap();
    for key in 3..50 {
        assert_eq!(fixture.bearer(&fixture.token(key)).await.unwrap_err(), AuthError::Signature);
    }
    assert!(fixture.provider.requests("/keys").len() as u64 <= 2 + start.elapsed().as_secs() / 10);
    assert!(fixture.still_valid(&old));
}

#[tokio::test]
async fn periodic_refresh_withdraws_a_key_and_its_cached_tokens() {
    let fixture = Fixture::new().await;
    let verified = fixture.bearer(&fixture.token(1)).await.unwrap();
    fixture.provider.publish_keys(&[2]);
    time::pause();
    time::advance(REFRESH_INTERVAL).await;
    time::resume();
    wait_until(|| !fixture.still_valid(&verified)).await;
    assert_eq!(fixture.bearer(&fixture.token(1)).await.unwrap_err(), AuthError::Signature);
}

#[tokio::test]
async fn bad_response_keeps_the_previous_keys() {
    let mut encryption_key = provider::jwk(2);
    encryption_key["use"] = json!("enc");
    for response in [
        Value::Null,
        json!({"keys": []}),
        json!({"keys": [{"kty": "oct", "k": "AAAA"}, encryption_key, 7]}),
        json!({"keys": [provider::jwk(2)], "padding": "x".repeat(RESPONSE_BYTES_MAX)}),
    ] {
        let fixture = Fixture::new().await;
        fixture.bearer(&fixture.token(1)).await.unwrap();
        fixture.provider.serve("/keys", response);
        assert_eq!(fixture.bearer(&fixture.token(2)).await.unwrap_err(), AuthError::Signature);
        fixture.bearer(&fixture.token(1)).await.unwrap();
    }
}

#[tokio::test]
async fn restart_uses_the_keys_on_disk_for_a_day() {
    let (mut fixture, directory) = (Fixture::new().await, tempfile::tempdir().unwrap());
    let start = || AuthRuntime::new("/nowhere".into(), Some(directory.path().to_owned()));
    fixture.auth = start();
    fixture.auth.prefetch(&fixture.edge);
    let files = || std::fs::read_dir(&directory).unwrap().flatten();
    let find_saved = || files().find(|file| file.file_name().len() == 64);
    wait_until(|| find_saved().is_some()).await;

    fixture.provider.serve("/keys", Value::Null);
    fixture.auth = start();
    let today = fixture.now;
    fixture.now = today.plus(STALE_MS_MAX - HOUR_MS);
    fixture.bearer(&fixture.token(1)).await.unwrap();
    fixture.now = today.plus(STALE_MS_MAX + HOUR_MS);
    assert!(fixture.bearer(&fixture.token(1)).await.unwrap_err().is_unavailable());

    std::fs::write(find_saved().unwrap().path(), "damaged").unwrap();
    (fixture.auth, fixture.now) = (start(), today);
    assert!(fixture.bearer(&fixture.token(1)).await.unwrap_err().is_unavailable());
    fixture.provider.publish_keys(&[1]);
    fixture.bearer(&fixture.token(1)).await.unwrap();
}
