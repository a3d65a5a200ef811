//! HPACK header compression (RFC 7541).
//!
//! The decoder makes one pass over a block. It lends each field to its caller, who must limit their
//! total size, because a one-byte index can stand for a whole table entry.
//!
//! The encoder uses only the static table and literals. Bytes are almost free on loopback while
//! searching a dynamic table is not, and an encoded block is then valid on every connection.

mod huffman;
mod table;

use bytes::{BufMut, BytesMut};
use table::{HeaderTable, TableEntry};

use crate::limits::TABLE_BYTES_MAX;

/// Decodes a connection's header blocks in sequence.
pub(super) struct Decoder(HeaderTable);

impl Decoder {
    pub(super) fn new() -> Self {
        Self(HeaderTable::new())
    }

    /// Calls `on_field` for every field of `block`, in order.
    ///
    /// # Errors
    /// Fails on an invalid block, after which this decoder is unusable.
    pub(super) fn decode(
        &mut self, block: &[u8], mut on_field: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), &'static str> {
        const BAD_INDEX: &str = "invalid HPACK table index";
        let mut reader = BlockReader(block);
        self.read_size_updates(&mut reader)?;
        let (mut name_buffer, mut value_buffer) = (Vec::new(), Vec::new());
        while let Some(first) = reader.0.first() {
            // RFC 7541 §6: the first bits select the representation.
            let (index, adds_entry) = match first {
                0x80.. => {
                    let (name, value) = self.0.get(reader.integer(7)?).ok_or(BAD_INDEX)?;
                    on_field(name, value);
                    continue;
                }
                0x40.. => (reader.integer(6)?, true),
                0x20.. => return Err("HPACK table size update in the middle of a block"),
                _ => (reader.integer(4)?, false),
            };
            let name = match index {
                0 => reader.string(&mut name_buffer)?,
                _ => self.0.get(index).ok_or(BAD_INDEX)?.0,
            };
            let value = reader.string(&mut value_buffer)?;
            on_field(name, value);
            if adds_entry {
                self.0.insert(TableEntry::new(name, value));
            }
        }
        Ok(())
    }

    /// RFC 7541 §4.2: a block may start with a size update, or two if the size shrank in between.
    fn read_size_updates(&mut self, reader: &mut BlockReader<'_>) -> Result<(), &'static str> {
        for _ in 0..2 {
            let [0x20..0x40, ..] = reader.0 else { break };
            let size = reader.integer(5)?;
            if size > TABLE_BYTES_MAX {
                return Err("HPACK table size exceeds the advertised limit");
            }
            if reader.0.is_empty() {
                return Err("header block ends with an HPACK table size update");
            }
            self.0.resize(size);
        }
        Ok(())
    }
}

/// The unread part of a header block.
struct BlockReader<'a>(&'a [u8]);

impl<'a> BlockReader<'a> {
    /// Reads an integer with a prefix of `prefix` bits (RFC 7541 §5.1).
    #[inline]
    fn integer(&mut self, prefix: u32) -> Result<usize, &'static str> {
        let mut next = || self.0.split_off_first().copied().ok_or("HPACK integer is truncated");
        let mask = (1_usize << prefix) - 1;
        let mut value = usize::from(next()?) & mask;
        if value < mask {
            return Ok(value);
        }
        for shift in [0, 7, 14] {
            let byte = next()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err("HPACK integer is too large")
    }

    /// Reads a string (RFC 7541 §5.2). A Huffman-coded one is decoded into `buffer`.
    fn string<'b>(&mut self, buffer: &'b mut Vec<u8>) -> Result<&'b [u8], &'static str>
    where
        'a: 'b,
    {
        let is_huffman = matches!(self.0, [0x80..=0xff, ..]);
        let len = self.integer(7)?;
        let bytes = self.0.split_off(..len).ok_or("HPACK string is truncated")?;
        if !is_huffman {
            return Ok(bytes);
        }
        huffman::decode(bytes, buffer).ok_or("invalid Huffman-coded string")
    }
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
    out.extend_from_slice(&[text.len().min(0x7f) as u8]);
    if let Some(mut rest) = text.len().checked_sub(0x7f) {
        while rest > 0x7f {
            out.put_u8(0x80 | rest as u8);
            rest >>= 7;
        }
        out.put_u8(rest as u8);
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
