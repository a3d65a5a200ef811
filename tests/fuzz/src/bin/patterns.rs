//! Matches a pattern (the first line) against a string (the rest). The pattern must be accepted or
//! rejected with a reason, and matching must agree with the reference implementation and take
//! linear time.
#![no_main]

use mesh_core::limits::PATTERN_BYTES_MAX;
use mesh_core::path::PATH_LEN_MAX;
use mesh_core::policy::Pattern;
use mesh_fuzz::pattern::{TEXT_MAX, is_full_match};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let end = data.iter().position(|b| *b == b'\n').unwrap_or(data.len());
    let (text, rest) = data.split_at(end);
    let Ok(text) = std::str::from_utf8(text) else { return };
    let pattern = match Pattern::new(text) {
        Ok(pattern) => pattern,
        Err(why) => return assert!(!why.to_string().is_empty()),
    };
    assert!(text.len() <= PATTERN_BYTES_MAX);
    let value = rest.strip_prefix(b"\n").unwrap_or_default();
    let got = pattern.decides(value).expect("an accepted pattern can be evaluated");
    if value.len() <= TEXT_MAX
        && let Some(want) = is_full_match(text, value)
    {
        assert_eq!(got, want, "{text:?} on {value:?}");
    }
    // Try the maximum path length. libFuzzer's timeout catches slow matching.
    let long: Vec<u8> = value.iter().copied().cycle().take(PATH_LEN_MAX).collect();
    assert!(pattern.decides(&long).is_some());
});
