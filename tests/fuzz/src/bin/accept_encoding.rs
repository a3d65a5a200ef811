//! Fuzzes `Accept-Encoding`. A gateway must not compress unless the client offers gzip.
#![no_main]

use mesh_http::message::Fields;
use mesh_proxy::fuzzing::accepts_gzip;

libfuzzer_sys::fuzz_target!(|value: &[u8]| {
    let lower = value.to_ascii_lowercase();
    let names_gzip = lower.windows(4).any(|word| word == b"gzip");
    assert_eq!(accepts(value), accepts(&lower));
    assert!(!accepts(value) || names_gzip || value.contains(&b'*'));
    assert!(names_gzip || !accepts(&[value, b", gzip;q=0"].concat()));
});

fn accepts(value: &[u8]) -> bool {
    let mut fields = Fields::new();
    fields.append(b"accept-encoding", value).is_ok() && accepts_gzip(&fields)
}
