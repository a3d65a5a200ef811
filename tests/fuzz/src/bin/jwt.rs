//! Fuzzes tokens and what an identity provider publishes. The lines of the input are a token's
//! header, its claims, and a JWK set or discovery document.
#![no_main]

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use mesh_auth::fuzzing::{endpoints, is_signed, subject};
use mesh_auth::unverified_claims;
use mesh_http::message::is_value;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut lines = data.splitn(3, |byte| *byte == b'\n');
    let [header, claims, document] = [(); 3].map(|()| lines.next().unwrap_or_default());
    let token = [header, claims, &[7; 64]].map(|part| BASE64.encode(part)).join(".");
    if let Ok(claims) = unverified_claims(&token) {
        // Whether `aud` and `sub` are required depends on the issuer's settings.
        assert!(["iss", "exp"].iter().all(|name| claims.contains_key(*name)), "{claims:?}");
        if let Some(user) = subject(token.as_bytes()) {
            assert!(is_value(user.as_bytes()), "{user:?}");
            assert_eq!(claims["sub"], [user]);
        }
    }
    assert!(!is_signed(document, token.as_bytes()));
    for url in endpoints(document, "https://login.test") {
        assert!(url.starts_with("https://"), "{url}");
    }
});
