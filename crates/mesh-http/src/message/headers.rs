//! [`Fields`]: the header fields of a message, or its trailers, in one buffer.
//!
//! They stand there as a link carries them (docs/link.md): so a head that passes through is read
//! once, held in one allocation, and copied, never taken apart. A message has few fields: to look
//! through them all costs less than a table would.

use std::borrow::Cow;
use std::fmt;

use super::Style;

/// Names that the proxy knows, in lower case.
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

/// Fields in the order in which they came, names in lower case; one name may stand there often.
///
/// Each is a length of one byte, the name, a length of two bytes (big endian), the value. Names are
/// tokens of 1 to 255 bytes, values at most 65535 bytes without control characters (RFC 9110 §5.5),
/// as long as who appends them has seen to it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Fields {
    block: Vec<u8>,
    count: u16,
    /// A bit for each length that a name has: most names that are looked for are not there.
    lengths: u32,
    style: Option<Box<Style>>,
}

/// Who called, from where, in which trace and for which host: about this much.
const ADDED_BYTES: usize = 256;

/// A field that has no place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FieldError {
    /// More than 255 bytes, or none.
    #[error("a header's name has no byte, or more than 255")]
    Name,
    /// More than 65535 bytes.
    #[error("a header's value has more than 65535 bytes")]
    Value,
    /// More than 65535 fields.
    #[error("more than 65535 header fields")]
    Count,
}

impl Fields {
    /// None.
    pub const fn new() -> Self {
        Self { block: Vec::new(), count: 0, lengths: 0, style: None }
    }

    /// None, with room for `bytes` of names and values with their lengths.
    pub fn with_capacity(bytes: usize) -> Self {
        Self { block: Vec::with_capacity(bytes), count: 0, lengths: 0, style: None }
    }

    /// The `count` fields that `block` holds in the form above, which the caller has checked; with room
    /// for what a proxy adds.
    pub fn from_block(block: &[u8], count: u16) -> Self {
        let mut own = Vec::with_capacity(block.len() + ADDED_BYTES);
        own.extend_from_slice(block);
        let lengths = Iter(block).fold(0, |lengths, (name, _)| lengths | bit_of(name));
        Self { block: own, count, lengths, style: None }
    }

    /// Them all in the form above.
    pub fn block(&self) -> &[u8] {
        &self.block
    }

    /// About how many bytes they hold.
    pub fn size(&self) -> usize {
        let style =
            self.style().map(|style| style.names.len() + style.reason.as_ref().map_or(0, Vec::len));
        self.block.len() + style.unwrap_or(0)
    }

    /// How the message was written, if anything about it is to be preserved.
    pub fn style(&self) -> Option<&Style> {
        self.style.as_deref()
    }

    pub fn style_mut(&mut self) -> &mut Style {
        self.style.get_or_insert_default()
    }

    pub fn clear_style(&mut self) {
        self.style = None;
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        usize::from(self.count)
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Adds a field behind all others. Its name is put into lower case; that it is a token and that
    /// the value has no control character the caller has seen to.
    ///
    /// # Errors
    /// [`FieldError`]: nothing was added.
    pub fn append(&mut self, name: &[u8], value: &[u8]) -> Result<(), FieldError> {
        let name_len = u8::try_from(name.len()).ok().filter(|len| *len > 0);
        let name_len = name_len.ok_or(FieldError::Name)?;
        let value_len = u16::try_from(value.len()).map_err(|_| FieldError::Value)?;
        self.count = self.count.checked_add(1).ok_or(FieldError::Count)?;
        self.lengths |= bit_of(name);
        self.block.reserve(name.len() + value.len() + 3);
        self.block.push(name_len);
        let begin = self.block.len();
        self.block.extend_from_slice(name);
        if let Some(name) = self.block.get_mut(begin..) {
            name.make_ascii_lowercase();
        }
        self.block.extend_from_slice(&value_len.to_be_bytes());
        self.block.extend_from_slice(value);
        Ok(())
    }

    /// Makes `value` the only one of `name`. For names and values of our own, which are short.
    pub fn set(&mut self, name: &'static str, value: &[u8]) {
        let (mut from, mut place, mut count) = (0, 0..0, 0);
        while self.may_have(name)
            && let Some((found, old, rest)) = self.block.get(from..).and_then(split)
        {
            from = self.block.len() - rest.len();
            if found == name.as_bytes() {
                count += 1;
                place = from - old.len()..from;
            }
        }
        match self.block.get_mut(place) {
            // the only one, and as long
            Some(old) if count == 1 && old.len() == value.len() => {
                return old.copy_from_slice(value);
            }
            Some(_) | None if count > 0 => self.retain(|found, _| found != name.as_bytes()),
            Some(_) | None => {}
        }
        let added = self.append(name.as_bytes(), value);
        debug_assert!(added.is_ok(), "{name} is too long");
    }

    /// [`Self::set`] to a number.
    pub fn set_number(&mut self, name: &'static str, number: u64) {
        self.set(name, itoa::Buffer::new().format(number).as_bytes());
    }

    /// The first value of `name`, which is in lower case.
    #[inline]
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        self.among(name).find(|(found, _)| *found == name.as_bytes()).map(|(_, value)| value)
    }

    /// The values of `name`, which is in lower case, in their order.
    #[inline]
    pub fn get_all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a [u8]> + 'a {
        self.among(name).filter(move |(found, _)| *found == name.as_bytes()).map(|(_, value)| value)
    }

    /// Whether there is a field of this `name`, which is in lower case.
    #[inline]
    pub fn contains(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Takes all fields of `name` away.
    #[inline]
    pub fn remove(&mut self, name: &str) {
        if self.contains(name) {
            self.retain(|found, _| found != name.as_bytes());
        }
    }

    /// Keeps the fields that `keep` is true of.
    pub fn retain(&mut self, mut keep: impl FnMut(&[u8], &[u8]) -> bool) {
        let (mut from, mut to, mut kept) = (0, 0, 0);
        self.lengths = 0;
        while let Some(rest) = self.block.get(from..)
            && let Some((name, value, _)) = split(rest)
        {
            let len = name.len() + value.len() + 3;
            if keep(name, value) {
                self.lengths |= bit_of(name);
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

    /// [`Self::iter`] with names as text.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &[u8])> {
        // names are ASCII
        self.iter().map(|(name, value)| (str::from_utf8(name).unwrap_or_default(), value))
    }

    /// Names, in lower case, with their values.
    pub fn iter(&self) -> Iter<'_> {
        Iter(&self.block)
    }

    /// All of them, or none if `name` is surely not among them.
    #[inline]
    fn among(&self, name: &str) -> Iter<'_> {
        Iter(if self.may_have(name) { &self.block } else { &[] })
    }

    #[inline]
    fn may_have(&self, name: &str) -> bool {
        self.lengths & bit_of(name.as_bytes()) != 0
    }
}

/// Which bit stands for names as long as `name`.
#[inline]
fn bit_of(name: &[u8]) -> u32 {
    1 << (name.len() % 32)
}

/// See [`Fields::iter`].
#[derive(Clone, Debug)]
pub struct Iter<'a>(&'a [u8]);

impl<'a> Iterator for Iter<'a> {
    type Item = (&'a [u8], &'a [u8]);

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

/// The first field of `block`, and what follows it; none if it is not whole.
pub fn split(block: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (len, rest) = block.split_first()?;
    let (name, rest) = rest.split_at_checked(usize::from(*len))?;
    let (len, rest) = rest.split_first_chunk()?;
    let (value, rest) = rest.split_at_checked(usize::from(u16::from_be_bytes(*len)))?;
    Some((name, value, rest))
}

/// Whether `name` is a token in lower case (RFC 9110 §5.6.2).
pub fn is_name(name: &[u8]) -> bool {
    const IN_NAMES: [bool; 256] = all_of(b"!#$%&'*+-.^_`|~", false);
    !name.is_empty() && name.iter().all(|byte| IN_NAMES[usize::from(*byte)])
}

/// `name` as many backends read it (CGI): to them an underscore is a hyphen.
pub fn hyphenated(name: &[u8]) -> Cow<'_, [u8]> {
    if !name.contains(&b'_') {
        return Cow::Borrowed(name);
    }
    Cow::Owned(name.iter().map(|byte| if *byte == b'_' { b'-' } else { *byte }).collect())
}

/// The name that an application could take `name` for, if that is another one. CGI and its descendants
/// map `-` and `_` to the same variable, PHP also `.`, and some servers any punctuation.
pub fn alias_of(name: &[u8]) -> Option<Vec<u8>> {
    const PLAIN: [bool; 256] = all_of(b"-", false);
    let is_plain = |byte: &u8| PLAIN[usize::from(*byte)];
    let hyphenate = |byte: &u8| if is_plain(byte) { *byte } else { b'-' };
    (!name.iter().all(is_plain)).then(|| name.iter().map(hyphenate).collect())
}

/// Whether the field `name` concerns one connection only (RFC 9110 §7.6.1, §11.7; RFC 9113 §8.2.2).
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

/// Whether `value` may be a field's value: no control character but the tab (RFC 9110 §5.5).
pub fn is_value(value: &[u8]) -> bool {
    // without an early end, so that many bytes are looked at together
    !value
        .iter()
        .fold(false, |found, byte| found | (*byte < b' ' && *byte != b'\t') | (*byte == 127))
}

/// Whether `text` is a path from the root with perhaps a query: visible ASCII without `#`, and in
/// the path without a few others that URIs have to escape. In queries many clients leave them bare.
pub fn is_path(text: &str) -> bool {
    let (path, query) = text.split_once('?').unwrap_or((text, ""));
    let in_paths = |b: u8| b.is_ascii_graphic() && !matches!(b, b'#' | b'<' | b'>' | b'`');
    let in_queries = |b: u8| b.is_ascii_graphic() && b != b'#';
    path.starts_with('/') && path.bytes().all(in_paths) && query.bytes().all(in_queries)
}

/// Whether `text` may be a host with perhaps a port (RFC 3986 §3.2), without user information.
pub fn is_authority(text: &str) -> bool {
    const IN_HOSTS: [bool; 256] = all_of(b"-._~!$&'()*+,;=%:[]", true);
    !text.is_empty() && text.bytes().all(|byte| IN_HOSTS[usize::from(byte)])
}

/// Which bytes there may be: these, digits and small letters, and capital ones if `capitals`.
const fn all_of(other: &[u8], capitals: bool) -> [bool; 256] {
    let mut table = [false; 256];
    let mut at = 0;
    while at < table.len() {
        let byte = at as u8;
        table[at] = byte.is_ascii_digit()
            || byte.is_ascii_lowercase()
            || (capitals && byte.is_ascii_uppercase());
        at += 1;
    }
    at = 0;
    while at < other.len() {
        table[other[at] as usize] = true;
        at += 1;
    }
    table
}

#[cfg(test)]
mod tests;
