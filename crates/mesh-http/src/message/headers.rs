//! The headers or trailers of a message, stored in a single buffer.
//!
//! The buffer uses the link's wire format (docs/internals/link-protocol.md), so forwarded headers
//! are parsed once, kept in one allocation and copied without being re-encoded. Messages have few
//! headers, so a linear scan is cheaper than a hash table.

use std::borrow::Cow;
use std::fmt;

use super::Style;

/// Well-known header names, in lower case.
pub mod name {
    pub const AUTHORIZATION: &str = "authorization";
    pub const CONNECTION: &str = "connection";
    pub const CONTENT_LENGTH: &str = "content-length";
    pub const ACCEPT: &str = "accept";
    pub const CONTENT_TYPE: &str = "content-type";
    pub const COOKIE: &str = "cookie";
    pub const EXPECT: &str = "expect";
    pub const HOST: &str = "host";
    pub const KEEP_ALIVE: &str = "keep-alive";
    pub const TE: &str = "te";
    pub const TRACEPARENT: &str = "traceparent";
    pub const TRACESTATE: &str = "tracestate";
    pub const TRAILER: &str = "trailer";
    pub const TRANSFER_ENCODING: &str = "transfer-encoding";
    pub const UPGRADE: &str = "upgrade";
}

/// Header fields in their original order, with lower-case names. A name may occur more than once.
///
/// Each field is encoded as a one-byte name length, the name, a two-byte big-endian value length
/// and the value. Names are tokens of 1 to 255 bytes. Values are at most 65535 bytes and contain no
/// control characters (RFC 9110 §5.5). Code that appends a field is responsible for validating its
/// characters.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Fields {
    block: Vec<u8>,
    count: u16,
    /// A bitmap of the hashes of the names present. Most lookups are for absent names, and this lets them
    /// skip the scan.
    name_bits: u64,
    style: Option<Box<Style>>,
}

/// The approximate size of the headers that the proxy adds: caller identity, client address, trace
/// context and host.
const PROXY_HEADERS_RESERVE_BYTES: usize = 256;

/// The reason a header field could not be added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FieldError {
    /// The name is empty or longer than 255 bytes.
    #[error("header name is empty or longer than 255 bytes")]
    Name,
    /// The value is longer than 65535 bytes.
    #[error("header value is longer than 65535 bytes")]
    Value,
    /// There would be more than 65535 fields.
    #[error("more than 65535 header fields")]
    Count,
}

impl Fields {
    /// Creates an empty set of fields.
    pub const fn new() -> Self {
        Self { block: Vec::new(), count: 0, name_bits: 0, style: None }
    }

    /// Creates an empty set of fields with capacity for `bytes` of encoded names and values.
    pub fn with_capacity(bytes: usize) -> Self {
        Self { block: Vec::with_capacity(bytes), count: 0, name_bits: 0, style: None }
    }

    /// Copies `count` encoded fields from `block`, which the caller must have validated. Reserves
    /// extra capacity for the headers that the proxy adds.
    pub fn from_block(block: &[u8], count: u16) -> Self {
        let mut owned = Vec::with_capacity(block.len() + PROXY_HEADERS_RESERVE_BYTES);
        owned.extend_from_slice(block);
        let name_bits = Iter(block).fold(0, |bits, (name, _)| bits | name_bit(name));
        Self { block: owned, count, name_bits, style: None }
    }

    /// Like `clone`, with extra capacity for the headers that the proxy adds.
    pub fn clone_for_forwarding(&self) -> Self {
        let mut block = Vec::with_capacity(self.block.len() + PROXY_HEADERS_RESERVE_BYTES);
        block.extend_from_slice(&self.block);
        Self { block, style: self.style.clone(), ..*self }
    }

    /// Returns the encoded fields.
    pub fn block(&self) -> &[u8] {
        &self.block
    }

    /// Returns the approximate size in bytes.
    pub fn size(&self) -> usize {
        let style =
            self.style().map(|style| style.names.len() + style.reason.as_ref().map_or(0, Vec::len));
        self.block.len() + style.unwrap_or(0)
    }

    /// Returns the original HTTP/1.1 formatting, if any of it must be preserved.
    pub fn style(&self) -> Option<&Style> {
        self.style.as_deref()
    }

    pub fn style_mut(&mut self) -> &mut Style {
        self.style.get_or_insert_default()
    }

    pub fn clear_style(&mut self) {
        self.style = None;
    }

    /// Returns the number of fields.
    pub fn len(&self) -> usize {
        usize::from(self.count)
    }

    /// Returns `true` if there are no fields.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Appends a field, converting its name to lower case. The caller must ensure that the name is
    /// a token and that the value has no control characters.
    ///
    /// # Errors
    /// Returns `FieldError` if a size limit is exceeded. Nothing is added in that case.
    #[inline]
    pub fn append(&mut self, name: &[u8], value: &[u8]) -> Result<(), FieldError> {
        let name_start = self.block.len() + 1;
        self.append_lowercase(name, value)?;
        let stored = self.block.get_mut(name_start..name_start + name.len()).unwrap_or_default();
        stored.make_ascii_lowercase();
        Ok(())
    }

    /// Like `append`, for a name that is already in lower case.
    #[inline]
    pub(crate) fn append_lowercase(&mut self, name: &[u8], value: &[u8]) -> Result<(), FieldError> {
        let name_len = u8::try_from(name.len()).ok().filter(|len| *len > 0);
        let name_len = name_len.ok_or(FieldError::Name)?;
        let value_len = u16::try_from(value.len()).map_err(|_| FieldError::Value)?;
        self.count = self.count.checked_add(1).ok_or(FieldError::Count)?;
        self.name_bits |= name_bit(name);
        self.block.reserve(name.len() + value.len() + 3);
        self.block.push(name_len);
        self.block.extend_from_slice(name);
        self.block.extend_from_slice(&value_len.to_be_bytes());
        self.block.extend_from_slice(value);
        Ok(())
    }

    /// Replaces all values of `name` with `value`. Intended for headers that the proxy generates,
    /// which are known to be short.
    #[inline]
    pub fn set(&mut self, name: &'static str, value: &[u8]) {
        if !self.may_contain(name) || !self.overwrite(name, value) {
            let added = self.append(name.as_bytes(), value);
            debug_assert!(added.is_ok(), "{name} is too long");
        }
    }

    /// Overwrites the only value of `name` if `value` has its length. Otherwise removes all.
    fn overwrite(&mut self, name: &str, value: &[u8]) -> bool {
        let (mut from, mut value_range, mut count) = (0, 0..0, 0);
        while let Some((found, old, rest)) = self.block.get(from..).and_then(split) {
            from = self.block.len() - rest.len();
            if found == name.as_bytes() {
                count += 1;
                value_range = from - old.len()..from;
            }
        }
        match self.block.get_mut(value_range) {
            Some(old) if count == 1 && old.len() == value.len() => {
                old.copy_from_slice(value);
                return true;
            }
            Some(_) | None if count > 0 => self.retain(|found, _| found != name.as_bytes()),
            Some(_) | None => {}
        }
        false
    }

    /// Like `set`, with a numeric value.
    pub fn set_number(&mut self, name: &'static str, number: u64) {
        self.set(name, itoa::Buffer::new().format(number).as_bytes());
    }

    /// Returns the first value of `name`, which must be in lower case.
    #[inline]
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        self.candidates_for(name)
            .find(|(found, _)| *found == name.as_bytes())
            .map(|(_, value)| value)
    }

    /// Returns all values of `name` in order. `name` must be in lower case.
    #[inline]
    pub fn get_all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a [u8]> + 'a {
        self.candidates_for(name)
            .filter(move |(found, _)| *found == name.as_bytes())
            .map(|(_, value)| value)
    }

    /// Returns whether a field called `name` exists. `name` must be in lower case.
    #[inline]
    pub fn contains(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Removes all fields called `name`.
    #[inline]
    pub fn remove(&mut self, name: &str) {
        if self.contains(name) {
            self.retain(|found, _| found != name.as_bytes());
        }
    }

    /// Keeps only the fields for which `keep` returns `true`.
    pub fn retain(&mut self, mut keep: impl FnMut(&[u8], &[u8]) -> bool) {
        let (mut from, mut to, mut kept) = (0, 0, 0);
        self.name_bits = 0;
        while let Some(rest) = self.block.get(from..)
            && let Some((name, value, _)) = split(rest)
        {
            let len = name.len() + value.len() + 3;
            if keep(name, value) {
                self.name_bits |= name_bit(name);
                if from != to {
                    self.block.copy_within(from..from + len, to);
                }
                to += len;
                kept += 1;
            }
            from += len;
        }
        self.block.truncate(to);
        self.count = kept;
    }

    /// Like `iter`, but yields names as `&str`.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &[u8])> {
        // Names are always ASCII.
        self.iter().map(|(name, value)| (str::from_utf8(name).unwrap_or_default(), value))
    }

    /// Iterates over the lower-case names and their values.
    #[inline]
    pub fn iter(&self) -> Iter<'_> {
        Iter(&self.block)
    }

    /// Returns all fields, or an empty iterator if the bitmap rules out `name`.
    #[inline]
    fn candidates_for(&self, name: &str) -> Iter<'_> {
        Iter(if self.may_contain(name) { &self.block } else { &[] })
    }

    #[inline]
    fn may_contain(&self, name: &str) -> bool {
        self.name_bits & name_bit(name.as_bytes()) != 0
    }
}

/// Returns the bit that represents `name`, in any letter case. It is a constant for a literal name.
#[inline]
fn name_bit(name: &[u8]) -> u64 {
    let [first, last] =
        [name.first(), name.last()].map(|byte| usize::from(byte.unwrap_or(&0) | 0x20));
    1 << ((name.len() * 3 + first * 4 + last) % 64)
}

/// An iterator over the names and values in `Fields`.
#[derive(Clone, Debug)]
pub struct Iter<'a>(&'a [u8]);

impl<'a> Iterator for Iter<'a> {
    type Item = (&'a [u8], &'a [u8]);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (name, value, rest) = split(self.0)?;
        self.0 = rest;
        Some((name, value))
    }
}

impl<'a> IntoIterator for &'a Fields {
    type Item = (&'a [u8], &'a [u8]);
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

impl fmt::Debug for Fields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |bytes| String::from_utf8_lossy(bytes);
        f.debug_list().entries(self.iter().map(|(n, v)| (text(n), text(v)))).finish()
    }
}

/// Splits the first field off `block` and returns its name, its value and the remainder. Returns
/// `None` if the field is incomplete.
#[inline]
pub fn split(block: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (len, rest) = block.split_first()?;
    let (name, rest) = rest.split_at_checked(usize::from(*len))?;
    let (len, rest) = rest.split_first_chunk()?;
    let (value, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*len)))?;
    Some((name, value, rest))
}

/// Returns whether `name` is a lower-case token (RFC 9110 §5.6.2).
pub fn is_name(name: &[u8]) -> bool {
    const NAME_CHARS: [bool; 256] = char_table(b"!#$%&'*+-.^_`|~", false);
    !name.is_empty() && all_in(&NAME_CHARS, name)
}

/// Replaces underscores in `name` with hyphens, because many backends (CGI) treat the two as equal.
pub fn hyphenated(name: &[u8]) -> Cow<'_, [u8]> {
    if !name.contains(&b'_') {
        return Cow::Borrowed(name);
    }
    Cow::Owned(name.iter().map(|byte| if *byte == b'_' { b'-' } else { *byte }).collect())
}

/// The name that an application could take `name` for, if that is another one. CGI and its
/// descendants map `-` and `_` to the same variable, PHP also `.`, and some servers any
/// punctuation.
#[inline]
pub fn alias_of(name: &[u8]) -> Option<Vec<u8>> {
    const UNAMBIGUOUS_CHARS: [bool; 256] = char_table(b"-", false);
    let is_plain = |byte: &u8| UNAMBIGUOUS_CHARS[usize::from(*byte)];
    let hyphenate = |byte: &u8| if is_plain(byte) { *byte } else { b'-' };
    (!all_in(&UNAMBIGUOUS_CHARS, name)).then(|| name.iter().map(hyphenate).collect())
}

/// Returns whether `name` is a hop-by-hop header (RFC 9110 §7.6.1, §11.7; RFC 9113 §8.2.2).
#[inline]
pub fn is_hop_by_hop(name: &[u8]) -> bool {
    matches!(
        name,
        b"connection"
            | b"http2-settings"
            | b"keep-alive"
            | b"proxy-connection"
            | b"proxy-authenticate"
            | b"proxy-authorization"
            | b"te"
            | b"transfer-encoding"
            | b"upgrade"
    )
}

/// Whether `text` can be a request target on any hop: it has no space and no control character.
pub fn is_target(text: &[u8]) -> bool {
    !text.iter().fold(false, |found, byte| found | (*byte <= b' ') | (*byte == 127))
}

/// Returns whether `value` is a valid field value, which has no control characters except tab (RFC
/// 9110 §5.5).
pub fn is_value(value: &[u8]) -> bool {
    // There is no early exit, so that the loop can be vectorized.
    !value
        .iter()
        .fold(false, |found, byte| found | (*byte < b' ' && *byte != b'\t') | (*byte == 127))
}

/// Returns whether `text` is an absolute path with an optional query. Both must be visible ASCII
/// without `#`. The path also excludes a few characters that URIs must escape; the query allows
/// them because many clients leave them unescaped there.
pub fn is_path(text: &str) -> bool {
    let (path, query) = text.split_once('?').unwrap_or((text, ""));
    let in_paths = |b: u8| b.is_ascii_graphic() && !matches!(b, b'#' | b'<' | b'>' | b'`');
    let in_queries = |b: u8| b.is_ascii_graphic() && b != b'#';
    path.starts_with('/') && path.bytes().all(in_paths) && query.bytes().all(in_queries)
}

/// Returns whether `text` is a valid host with an optional port and no userinfo (RFC 3986 §3.2).
pub fn is_authority(text: &str) -> bool {
    const AUTHORITY_CHARS: [bool; 256] = char_table(b"-._~!$&'()*+,;=%:[]", true);
    !text.is_empty() && all_in(&AUTHORITY_CHARS, text.as_bytes())
}

/// Returns whether `table` allows all of `bytes`. Without an early exit, the loop is unrolled.
#[inline]
fn all_in(table: &[bool; 256], bytes: &[u8]) -> bool {
    bytes.iter().fold(true, |all, byte| all & table[usize::from(*byte)])
}

/// Builds a lookup table that allows the bytes in `extra`, digits, lower-case letters and, if
/// `allow_uppercase` is set, upper-case letters.
const fn char_table(extra: &[u8], allow_uppercase: bool) -> [bool; 256] {
    let mut table = [false; 256];
    let mut at = 0;
    while at < table.len() {
        let byte = at as u8;
        table[at] = byte.is_ascii_digit()
            || byte.is_ascii_lowercase()
            || (allow_uppercase && byte.is_ascii_uppercase());
        at += 1;
    }
    at = 0;
    while at < extra.len() {
        table[extra[at] as usize] = true;
        at += 1;
    }
    table
}

#[cfg(test)]
mod tests;
