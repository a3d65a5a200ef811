//! An independent parser for DNS responses, including compressed names. It panics on invalid input.
//! `tests/fuzz` also includes it by path.
#![allow(
    clippy::unwrap_used,
    unreachable_pub,
    reason = "test parser shared by two crates; it fails by panicking"
)]

use std::net::{Ipv4Addr, Ipv6Addr};

/// A parsed response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The query's ID.
    pub id: u16,
    /// The two flag bytes of the header.
    pub flags: u16,
    /// The question, as `Orders.mesh 1`.
    pub question: Option<String>,
    /// The answer, authority and additional sections, formatted as `orders.mesh 30 A 127.64.0.1`.
    pub records: [Vec<String>; 3],
}

impl Message {
    /// Returns the response code, including the upper bits from EDNS.
    pub fn code(&self) -> u16 {
        let upper = self.records[2].iter().filter_map(|text| text.strip_prefix("OPT code "));
        let upper = upper.filter_map(|text| text.split(' ').next()?.parse::<u16>().ok()).next();
        upper.unwrap_or(0) << 4 | self.flags & 0x0f
    }

    /// Returns whether the TC (truncated) bit is set.
    pub fn is_cut(&self) -> bool {
        self.flags & 0x0200 != 0
    }
}

/// Parses a response.
///
/// # Panics
/// Panics unless `bytes` is exactly one valid response.
pub fn read(bytes: &[u8]) -> Message {
    let mut at = 12;
    let word = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
    let (id, flags) = (word(0), word(2));
    assert_eq!(flags & 0x8000, 0x8000, "not a response");
    let question = (word(4) == 1).then(|| {
        let name = name(bytes, &mut at);
        at += 4;
        // The class echoes the query and is not checked.
        format!("{name} {}", word(at - 4))
    });
    let counts = [6, 8, 10].map(word);
    let records = counts.map(|count| (0..count).map(|_| record(bytes, &mut at)).collect());
    assert_eq!(at, bytes.len(), "trailing bytes");
    Message { id, flags, question, records }
}

fn record(bytes: &[u8], at: &mut usize) -> String {
    let word = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
    let long = |at: usize| u32::from(word(at)) << 16 | u32::from(word(at + 2));
    let owner = name(bytes, at);
    let (kind, class, ttl, len) = (word(*at), word(*at + 2), long(*at + 4), word(*at + 8));
    *at += 10;
    let (mut data, end) = (*at, *at + usize::from(len));
    *at = end;
    if kind == 41 {
        assert_eq!(owner, "", "OPT belongs to the root");
        // Skip the code and length of the single option, and the error's info code.
        let reason = String::from_utf8(bytes[end.min(data + 6)..end].to_vec()).unwrap();
        return format!("OPT code {} size {class} {reason}", ttl >> 24);
    }
    assert_eq!(class, 1, "the class");
    let text = match kind {
        1 => format!("A {}", Ipv4Addr::from_bits(long(data))),
        28 => {
            let ip: [u8; 16] = bytes[data..end].try_into().unwrap();
            format!("AAAA {}", Ipv6Addr::from(ip))
        }
        33 => {
            let (weight, port) = (word(data + 2), word(data + 4));
            data += 6;
            assert!(bytes[data] < 64, "the target of SRV is written in full");
            format!("SRV {weight} {port} {}", name(bytes, &mut data))
        }
        6 => {
            let (by, _of) = (name(bytes, &mut data), name(bytes, &mut data));
            assert_eq!(data + 20, end);
            format!("SOA {by} {}", long(data))
        }
        other => panic!("a record of type {other}"),
    };
    format!("{owner} {ttl} {text}")
}

/// Parses a name, with one character per byte. Compression pointers must point backwards.
fn name(bytes: &[u8], at: &mut usize) -> String {
    let (mut labels, mut here, mut end) = (Vec::new(), *at, None);
    loop {
        let len = usize::from(bytes[here]);
        if len >= 0xc0 {
            let to = (len & 0x3f) << 8 | usize::from(bytes[here + 1]);
            assert!(to < here, "forward compression pointer");
            end = end.or(Some(here + 2));
            here = to;
            continue;
        }
        assert!(len < 64, "a label of {len} bytes");
        here += 1;
        if len == 0 {
            *at = end.unwrap_or(here);
            return labels.join(".");
        }
        labels.push(bytes[here..here + len].iter().map(|b| char::from(*b)).collect::<String>());
        here += len;
    }
}
