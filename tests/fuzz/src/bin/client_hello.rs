//! Fuzzes ClientHello parsing on the inbound port, before the peer is authenticated. However the
//! input is split, an accepted hello must have the same server name and protocols as in the
//! reference parser. Invalid input gets an alert, and the parser never waits for more data after a
//! complete hello.
#![no_main]

use libfuzzer_sys::{Corpus, fuzz_target};
use mesh_agent::fuzzing::{Fuzzing, Hello};
use mesh_fuzz::hello::{self as second, Found};

// The first byte sets the read size for the rest.
fuzz_target!(|data: &[u8]| -> Corpus {
    let Some((cut, bytes)) = data.split_first() else { return Corpus::Reject };
    let got = Fuzzing::client_hello(bytes, usize::from(*cut) + 1);
    match Fuzzing::client_hello(bytes, usize::MAX) {
        Ok(Some(whole)) => {
            let got = got.as_ref().expect("no alert").as_ref().expect("a hello");
            assert_eq!((&got.name, &got.protocols), (&whole.name, &whole.protocols));
        }
        Ok(None) => assert!(matches!(got, Ok(None)), "{got:?}"),
        Err(_) => assert!(got.is_err(), "{got:?}"),
    }
    let read = second::read(bytes);
    match got {
        Ok(Some(got)) => same(&got, &read, bytes.len()),
        // The parser may wait for the end of an invalid record or message, up to the size limit.
        Ok(None) => assert!(!matches!(read, Found::Whole(_)), "waits for more of {read:?}"),
        // A fatal plaintext alert (RFC 8446 §6).
        Err(alert) => assert!(matches!(alert[..], [21, 3, _, 0, 2, 2, _]), "{alert:?}"),
    }
    Corpus::Keep
});

fn same(got: &Hello, read: &Found, len: usize) {
    let Found::Whole(Some(wanted)) = read else { panic!("wrongly accepted: {read:?}") };
    assert!(wanted.taken <= got.consumed && got.consumed <= len, "{got:?} {wanted:?}");
    assert_eq!(got.protocols, wanted.protocols);
    let is_plain = |name: &&Vec<u8>| {
        (1..=63).contains(&name.len()) && name.iter().all(u8::is_ascii_alphabetic)
    };
    match (&got.name, &wanted.name) {
        (Some(got), wanted) => {
            let wanted = wanted.as_ref().expect("no name was sent");
            // The trailing dot is not part of the name (RFC 6066 §3).
            let wanted = wanted.strip_suffix(b".").unwrap_or(wanted);
            assert!(got.as_bytes().eq_ignore_ascii_case(wanted), "{got:?} {wanted:?}");
        }
        (None, wanted) => assert!(wanted.iter().all(|name| !is_plain(&name)), "{wanted:?}"),
    }
}
