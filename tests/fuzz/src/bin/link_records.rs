//! Fuzzes the TLS record layer below a link, with a peer that has the keys and with tampering in
//! transit. However the input is split, a session must return exactly the data of the records
//! before the first one that RFC 8446 §5 rejects. Only close_notify closes it cleanly.
#![no_main]

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use libfuzzer_sys::{Corpus, fuzz_target};
use mesh_agent::fuzzing::Fuzzing;

// The first byte sets the read size. Each record is given as its tampering mode, content type,
// padding, content length and content.
fuzz_target!(|data: &[u8]| -> Corpus {
    let Some((cut, mut script)) = data.split_first() else { return Corpus::Reject };
    let mut peer = Peer::default();
    while let Some((&[fate, kind, padding, len], rest)) = script.split_first_chunk() {
        let (content, rest) = rest.split_at(rest.len().min(usize::from(len)));
        script = rest;
        let mut inner = [content, &[kind], &vec![0; usize::from(padding)]].concat();
        if fate == LONG && peer.wire.len() < 1 << 16 {
            // Cover both the maximum length and one byte more.
            inner.resize(INNER_MAX + usize::from(padding % 2), 0);
        }
        peer.send(&inner, fate, usize::from(padding));
    }
    for step in [usize::from(*cut) + 1, usize::MAX] {
        let (got, is_closed) = Fuzzing::records(&peer.wire, step);
        assert_eq!((got, is_closed), (peer.data.clone(), peer.end == Some(true)));
    }
    Corpus::Keep
});

/// Sends records and tracks what the reader is expected to return.
#[derive(Default)]
struct Peer {
    wire: Vec<u8>,
    key: u8,
    sequence: u64,
    data: Vec<u8>,
    /// The number of consecutive records without data.
    empty: u32,
    /// Whether the reader should have closed cleanly, or `None` while it is open.
    end: Option<bool>,
}

impl Peer {
    fn send(&mut self, inner: &[u8], fate: u8, at: usize) {
        self.sequence += u64::from(fate == ONE_LOST);
        let mut record = self.seal(inner);
        let at = at % record.len();
        match fate {
            CHANGED => record[at] ^= 1,
            IN_PLAIN => record = [&header(inner.len())[..], inner].concat(),
            _ => {}
        }
        self.wire.extend(&record);
        match fate {
            CHANGED | IN_PLAIN | ONE_LOST => self.expect_end(false),
            _ => self.expect_record(inner),
        }
        if fate == TWICE {
            self.wire.extend(&record);
            self.expect_end(false);
        }
    }

    fn seal(&mut self, inner: &[u8]) -> Vec<u8> {
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &[self.key; 32]).expect("a key"));
        let number = u128::from(self.sequence).to_be_bytes();
        let nonce = std::array::from_fn(|at| self.key ^ number[4 + at]);
        self.sequence += 1;
        let (header, mut sealed) = (header(inner.len() + 16), inner.to_vec());
        key.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(header),
            &mut sealed,
        )
        .expect("room");
        [&header[..], &sealed].concat()
    }

    fn expect_record(&mut self, mut inner: &[u8]) {
        if self.end.is_some() || inner.len() > INNER_MAX {
            return self.expect_end(false);
        }
        while let [rest @ .., 0] = inner {
            inner = rest;
        }
        match inner {
            [23] => self.empty += 1,
            [data @ .., 23] => {
                self.data.extend(data);
                self.empty = 0;
            }
            [_, 0, 21] => self.expect_end(true),
            [24, 0, 0, 1, 0 | 1, 22] => {
                (self.key, self.sequence) = (self.key.wrapping_add(1), 0);
                self.empty += 1;
            }
            [messages @ .., 22] if are_tickets(messages) => self.empty += 1,
            _ => self.expect_end(false),
        }
        if self.empty > EMPTY_MAX {
            self.expect_end(false);
        }
    }

    fn expect_end(&mut self, well: bool) {
        self.end.get_or_insert(well);
    }
}

/// Returns whether `messages` are whole `NewSessionTicket` messages, which links ignore.
fn are_tickets(messages: &[u8]) -> bool {
    let Some((&[4, a, b, c], body)) = messages.split_first_chunk() else { return false };
    let rest = body.get(u32::from_be_bytes([0, a, b, c]) as usize..);
    rest.is_some_and(|rest| rest.is_empty() || are_tickets(rest))
}

fn header(len: usize) -> [u8; 5] {
    let [high, low] = u16::try_from(len).expect("a record").to_be_bytes();
    [23, 3, 3, high, low]
}

const CHANGED: u8 = 1;
const IN_PLAIN: u8 = 2;
const ONE_LOST: u8 = 3;
const TWICE: u8 = 4;
const LONG: u8 = 5;
/// The maximum total of content, type and padding (RFC 8446 §5.4).
const INNER_MAX: usize = (1 << 14) + 1;
/// The limit on consecutive empty records; see docs/internals/link-protocol.md.
const EMPTY_MAX: u32 = 32;
