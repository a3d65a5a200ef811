//! Fuzzes the PROXY protocol header. The result must not depend on how the input is split, and the
//! client must be the source address that the header names.
#![no_main]

use std::net::IpAddr;

use mesh_proxy::fuzzing::{ProxyHeader, parse_proxy_header};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let whole = parse_proxy_header(data);
    let mut prefixes = (0..=data.len()).map(|len| (len, parse_proxy_header(&data[..len])));
    let Some((needed, first)) = prefixes.find(|(_, header)| *header != ProxyHeader::Partial) else {
        return assert!(data.len() < 4096, "waits for an oversized header");
    };
    assert!(first == whole && prefixes.all(|(_, header)| header == whole));
    if let ProxyHeader::Complete { client, len } = whole {
        assert_eq!(len, needed);
        assert_eq!(client, source(&data[..len]).map(|address| address.to_canonical()));
    }
});

/// Reads the source address of a valid header.
fn source(header: &[u8]) -> Option<IpAddr> {
    if header.starts_with(b"PROXY TCP") {
        return str::from_utf8(header).ok()?.split(' ').nth(2)?.parse().ok();
    }
    match header.strip_prefix(b"\r\n\r\n\0\r\nQUIT\n\x21")? {
        [0x11, _, _, addresses @ ..] => Some((*addresses.first_chunk::<4>()?).into()),
        [0x21, _, _, addresses @ ..] => Some((*addresses.first_chunk::<16>()?).into()),
        _ => None,
    }
}
