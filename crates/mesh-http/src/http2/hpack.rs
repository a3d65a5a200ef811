//! HPACK (RFC 7541), built on libraries with added limits.
//!
//! `loona-hpack` maintains the tables, but it builds a new Huffman table for every string (tens of
//! microseconds each, so a hundred bytes of input could cost milliseconds), accepts table size
//! changes in the middle of a block, and does not limit its output. Each block is therefore scanned
//! first: invalid input is rejected, and Huffman-coded strings are replaced with literal ones using
//! the tables of `octets`.
//!
//! The encoder uses only the static table and literals. Bytes are almost free on loopback while
//! searching a dynamic table is not, and an encoded block is then valid on every connection.

use std::borrow::Cow;

use bytes::{BufMut, BytesMut};
use loona_hpack::encoder::encode_integer_into;
use octets::Octets;

use crate::limits::{STRING_BYTES_MAX, TABLE_BYTES_MAX};

/// Decodes a connection's header blocks in sequence.
pub(super) struct Decoder(loona_hpack::Decoder<'static>);

impl Decoder {
    pub(super) fn new() -> Self {
        let mut inner = loona_hpack::Decoder::new();
        inner.set_max_allowed_table_size(TABLE_BYTES_MAX);
        Self(inner)
    }

    /// Calls `on_field` for every field of `block`, in order.
    ///
    /// # Errors
    /// Fails on an invalid block, after which this decoder is unusable.
    pub(super) fn decode(
        &mut self, block: &[u8], mut on_field: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), &'static str> {
        let plain = plain(block)?;
        let decoded = self.0.decode_with_cb(&plain, |name, value| on_field(&name, &value));
        decoded.map_err(|_| "invalid HPACK table index")
    }
}

/// A cursor for the validation pass over a block.
struct BlockScanner<'a> {
    block: &'a [u8],
    at: usize,
    /// The block with Huffman strings decoded, up to `copied`. It stays empty until the first such
    /// string.
    decoded: Vec<u8>,
    copied: usize,
}

/// Validates `block` and returns it with all Huffman strings decoded.
fn plain(block: &[u8]) -> Result<Cow<'_, [u8]>, &'static str> {
    let mut scanner = BlockScanner { block, at: 0, decoded: Vec::new(), copied: 0 };
    let (mut fields, mut size_updates) = (0, 0);
    while let Some(&first) = block.get(scanner.at) {
        if first & 0xe0 == 0x20 {
            size_updates += 1;
            // RFC 7541 §4.2: a size update is allowed only at the start, and twice if the size
            // shrank in between.
            if fields > 0 || size_updates > 2 {
                return Err("HPACK table size update in the middle of a block");
            }
            if scanner.integer(5)? > TABLE_BYTES_MAX {
                return Err("HPACK table size exceeds the advertised limit");
            }
            continue;
        }
        fields += 1;
        if first & 0x80 != 0 {
            scanner.integer(7)?;
            continue;
        }
        let prefix = if first & 0x40 != 0 { 6 } else { 4 };
        if scanner.integer(prefix)? == 0 {
            scanner.string()?;
        }
        scanner.string()?;
    }
    if fields == 0 && size_updates > 0 {
        return Err("header block ends with an HPACK table size update");
    }
    if scanner.copied == 0 {
        return Ok(Cow::Borrowed(block));
    }
    scanner.copy(block.len());
    Ok(Cow::Owned(scanner.decoded))
}

impl BlockScanner<'_> {
    /// Reads an integer with a prefix of `prefix` bits (RFC 7541 §5.1).
    fn integer(&mut self, prefix: u32) -> Result<usize, &'static str> {
        const CUT: &str = "HPACK integer is truncated";
        let mask = (1_usize << prefix) - 1;
        let first = self.block.get(self.at).ok_or(CUT)?;
        self.at += 1;
        let mut value = usize::from(*first) & mask;
        if value < mask {
            return Ok(value);
        }
        for shift in [0, 7, 14] {
            let byte = self.block.get(self.at).ok_or(CUT)?;
            self.at += 1;
            value += (usize::from(*byte) & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err("HPACK integer is too large")
    }

    fn string(&mut self) -> Result<(), &'static str> {
        const CUT: &str = "HPACK string is truncated";
        let begin = self.at;
        let first = self.block.get(begin).ok_or(CUT)?;
        let len = self.integer(7)?;
        let coded = self.block.get(self.at..).and_then(|rest| rest.get(..len)).ok_or(CUT)?;
        self.at += len;
        if first & 0x80 != 0 {
            let decoded = Octets::with_slice(coded)
                .get_huffman_decoded_with_max_length(STRING_BYTES_MAX)
                .map_err(|_| "invalid Huffman-coded string")?;
            self.copy(begin);
            put_integer(&mut self.decoded, decoded.len(), 7, 0);
            self.decoded.extend_from_slice(&decoded);
            self.copied = self.at;
        }
        Ok(())
    }

    /// Copies the unchanged input up to `end`.
    fn copy(&mut self, end: usize) {
        if self.decoded.is_empty() {
            self.decoded.reserve(self.block.len() * 2);
        }
        self.decoded.extend_from_slice(self.block.get(self.copied..end).unwrap_or_default());
    }
}

fn put_integer(out: &mut impl std::io::Write, value: usize, prefix: u8, first: u8) {
    let put = encode_integer_into(value, prefix, first, out);
    debug_assert!(put.is_ok(), "writing to memory cannot fail");
}

/// Encodes a field whose name and value are both in the static table.
pub(super) fn put_indexed(out: &mut BytesMut, index: u8) {
    out.put_u8(0x80 | index);
}

/// Encodes a literal field without indexing, with its name at `index` in the static table.
pub(super) fn put_named(out: &mut BytesMut, index: u8, value: &[u8]) {
    put_index(out, index);
    put_string(out, value);
}

/// Encodes a literal field without indexing.
pub(super) fn put_field(out: &mut BytesMut, name: &[u8], value: &[u8]) {
    match static_name(name) {
        Some(index) => put_index(out, index),
        None => {
            out.put_u8(0);
            put_string(out, name);
        }
    }
    put_string(out, value);
}

/// Encodes a static table index. The table has 61 entries, so a 4-bit prefix and one more byte
/// suffice.
fn put_index(out: &mut BytesMut, index: u8) {
    match index.checked_sub(15) {
        None => out.extend_from_slice(&[index]),
        Some(more) => out.extend_from_slice(&[15, more]),
    }
}

fn put_string(out: &mut BytesMut, text: &[u8]) {
    match u8::try_from(text.len()) {
        // Fast path for the common case of a short string.
        Ok(len @ ..0x7f) => out.extend_from_slice(&[len]),
        Ok(_) | Err(_) => put_integer(&mut out.writer(), text.len(), 7, 0),
    }
    out.extend_from_slice(text);
}

/// Returns the index of `name` in the static table (RFC 7541, appendix A).
fn static_name(name: &[u8]) -> Option<u8> {
    Some(match name {
        b"accept" => 19,
        b"accept-charset" => 15,
        b"accept-encoding" => 16,
        b"accept-language" => 17,
        b"accept-ranges" => 18,
        b"access-control-allow-origin" => 20,
        b"age" => 21,
        b"allow" => 22,
        b"authorization" => 23,
        b"cache-control" => 24,
        b"content-disposition" => 25,
        b"content-encoding" => 26,
        b"content-language" => 27,
        b"content-length" => 28,
        b"content-location" => 29,
        b"content-range" => 30,
        b"content-type" => 31,
        b"cookie" => 32,
        b"date" => 33,
        b"etag" => 34,
        b"expect" => 35,
        b"expires" => 36,
        b"from" => 37,
        b"if-match" => 39,
        b"if-modified-since" => 40,
        b"if-none-match" => 41,
        b"if-range" => 42,
        b"if-unmodified-since" => 43,
        b"last-modified" => 44,
        b"link" => 45,
        b"location" => 46,
        b"max-forwards" => 47,
        b"range" => 50,
        b"referer" => 51,
        b"retry-after" => 53,
        b"server" => 54,
        b"set-cookie" => 55,
        b"strict-transport-security" => 56,
        b"user-agent" => 58,
        b"vary" => 59,
        b"via" => 60,
        b"www-authenticate" => 61,
        _ => return None,
    })
}

#[cfg(test)]
mod tests;
