//! Checks that path canonicalization agrees with the reference implementation and is idempotent.
#![no_main]

use std::borrow::Cow;

use mesh_core::path::canonical;

libfuzzer_sys::fuzz_target!(|path: &str| {
    let got = canonical(path).ok().map(Cow::into_owned);
    assert_eq!(got, mesh_fuzz::path::canonical(path), "{path:?}");
    if let Some(once) = got {
        // A canonical path must be returned borrowed, because that is how the agent recognizes one.
        let again = canonical(&once);
        assert!(matches!(again, Ok(Cow::Borrowed(again)) if again == once), "{path:?}: {again:?}");
    }
});
