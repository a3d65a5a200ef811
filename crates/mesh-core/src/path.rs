//! The canonical form of a request path and of a host name: what rules, limits and routes match.
//!
//! A path that two applications could read differently has no canonical form. Whether such a request
//! is rejected, and which spelling is forwarded, is decided by [`crate::inspect`]. Both
//! [`canonical`] and [`canonical_host`] are idempotent.
//!
//! [`canonical`] does this, in order:
//! 1. It rejects what is ambiguous: raw bytes outside visible ASCII, `\`, `#`, `?`, `;`; the escapes
//!    of `/`, `\`, `;` and of control characters; broken escapes; escapes that are not UTF-8.
//! 2. It gives every character one spelling, because most applications decode a path before they
//!    match it, and `/a%40b` must not bypass a rule on `/a@b`. A `pchar` of RFC 3986 §3.3 (letters,
//!    digits and `-._~!$&'()*,=:@`) is written bare, and everything else as an upper-case escape.
//!    That includes `+`, which is a space to applications that decode a path like a form. Unicode
//!    forms (NFC, NFD) are not changed.
//! 3. It rejects double encoding: `%25` before two hex digits that would be an escape of `.`, `/`,
//!    `\`, `;`, `%` or of a control character. Any other `%25`, as in `/100%25` or `/a%2520b`,
//!    is data.
//! 4. It merges slashes, then resolves dot segments (RFC 3986 §5.2.4): `/a//../b` is `/b`. A path
//!    that climbs above the root is rejected. A trailing slash stays.
//!
//! A service can admit the escapes of steps 1 and 3 ([`Escapes`]). They are then kept as escapes.
//! No setting admits a control character, an overlong UTF-8 form or a hidden dot segment.

mod escapes;
mod readings;

use std::borrow::Cow;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;

pub use escapes::Escapes;
pub(crate) use escapes::{has_dot_or_empty_segment, interpretations};
pub(crate) use readings::readings;
use serde::{Deserialize, Serialize};

/// The maximum length of a path before and after normalization, in bytes.
pub const PATH_LEN_MAX: usize = 8 << 10;
/// The maximum length of a host with its port, in bytes.
pub const HOST_LEN_MAX: usize = 255;

/// The maximum length of one label of a host name (RFC 1035 §2.3.4).
const LABEL_LEN_MAX: usize = 63;

/// Why a path has no canonical form. Offsets are byte positions in the original path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// The path is empty, or longer than `PATH_LEN_MAX` before or after normalization.
    #[error("path has {len} bytes, expected 1 to {PATH_LEN_MAX}")]
    Length {
        /// The length in bytes.
        len: usize,
    },
    /// Does not start with a slash.
    #[error("path does not start with '/'")]
    Relative,
    /// A byte that is not allowed in a path.
    #[error("path has {} at byte {at}, which is refused in paths", describe_byte(*found))]
    Byte {
        /// The byte found.
        found: u8,
        /// Its offset.
        at: usize,
    },
    /// A `%` without two hex digits.
    #[error("path has '%' without two hex digits at byte {at}")]
    Escape {
        /// Its offset.
        at: usize,
    },
    /// A percent escape of a byte that is not allowed.
    #[error("path has '%{found:02X}' at byte {at}, which is refused in paths")]
    Escaped {
        /// The decoded byte.
        found: u8,
        /// The offset of the escape.
        at: usize,
    },
    /// The escapes decode to invalid UTF-8 or to a control character.
    #[error("path has escapes that are not UTF-8 text")]
    NotText,
    /// The path is double-encoded.
    #[error("path is encoded twice: {0:?}")]
    Twice(String),
    /// A segment that only some applications would treat as `.`, `..` or empty.
    #[error("path has {0:?}, which some applications would treat as '.' or '..'")]
    Hidden(String),
    /// A `..` at the root.
    #[error("path uses '..' to go above the root")]
    AboveRoot,
}

/// Describes a byte for an error message. A byte above 0x7F is only a part of a character.
fn describe_byte(byte: u8) -> String {
    match byte.is_ascii() {
        true => format!("{:?}", char::from(byte)),
        false => format!("the non-ASCII byte 0x{byte:02X}"),
    }
}

/// Path spellings that applications interpret differently. A service receives them only if its
/// policy allows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Spellings {
    /// `%2F` within a segment, which some applications treat as a separator.
    pub slash: bool,
    /// `;` within a segment, which some applications strip along with the rest of the segment.
    pub semicolon: bool,
}

impl Spellings {
    /// No spellings.
    pub const NONE: Self = Self { slash: false, semicolon: false };
    /// All spellings.
    pub const ALL: Self = Self { slash: true, semicolon: true };
    /// Each spelling with its name in policy files.
    pub const NAMED: [(&str, Self); 2] = [
        ("%2F", Self { slash: true, ..Self::NONE }),
        (";", Self { semicolon: true, ..Self::NONE }),
    ];

    /// Returns the spellings that occur in the canonical `path`.
    pub fn of(path: &str) -> Self {
        if !path.bytes().any(|byte| matches!(byte, b'%' | b';')) {
            return Self::NONE;
        }
        Self { slash: path.contains("%2F"), semicolon: path.contains(';') }
    }

    /// Returns whether the set is empty.
    pub fn is_none(&self) -> bool {
        *self == Self::NONE
    }

    /// Returns whether this set includes all of `other`.
    pub fn cover(self, other: Self) -> bool {
        (self.slash || !other.slash) && (self.semicolon || !other.semicolon)
    }

    /// Returns the union with `other`.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self { slash: self.slash || other.slash, semicolon: self.semicolon || other.semicolon }
    }
}

/// Returns the canonical form of `path`, allowing no ambiguous spellings. This is the default.
///
/// # Errors
/// Returns `PathError` if the path has no canonical form, in which case the request must be
/// rejected.
pub fn canonical(path: &str) -> Result<Cow<'_, str>, PathError> {
    canonical_as(path, Spellings::NONE)
}

/// Returns the canonical form of `path`, allowing the spellings in `takes`. `path` must not include
/// the query.
///
/// The `*` of `OPTIONS` is not a path, and callers must handle it. The module documentation lists
/// the rules. A path that is already canonical is returned borrowed.
///
/// # Errors
/// Returns `PathError` if the path has no canonical form, in which case the request must be
/// rejected.
pub fn canonical_as(path: &str, takes: Spellings) -> Result<Cow<'_, str>, PathError> {
    canonical_with(path, &takes.into())
}

/// The canonical form of `path`, which may contain the `allowed` escapes.
///
/// # Errors
/// [`PathError`] if the path has no canonical form.
pub fn canonical_with<'a>(path: &'a str, allowed: &Escapes) -> Result<Cow<'a, str>, PathError> {
    if path.is_empty() || path.len() > PATH_LEN_MAX {
        return Err(PathError::Length { len: path.len() });
    }
    if !path.starts_with('/') {
        return Err(PathError::Relative);
    }
    if is_surely_canonical(path.as_bytes()) {
        return Ok(Cow::Borrowed(path));
    }
    let decoded = decode(path.as_bytes(), allowed)?;
    let is_encoded_twice = match reject_double_encoding(&decoded) {
        Err(error) if !allowed.contains(b'%') => return Err(error),
        outcome => outcome.is_err(),
    };
    escapes::reject_hidden(&decoded, is_encoded_twice)?;
    let resolved = resolve(&decoded)?;
    if resolved.len() > PATH_LEN_MAX {
        return Err(PathError::Length { len: resolved.len() });
    }
    Ok(if resolved == path { Cow::Borrowed(path) } else { Cow::Owned(resolved) })
}

/// Whether `path` is canonical under any policy. This quick test is true for nearly all requests.
pub fn is_plain(path: &str) -> bool {
    path.starts_with('/') && path.len() <= PATH_LEN_MAX && is_surely_canonical(path.as_bytes())
}

/// The fast path for a path that starts with a slash. Returns true if nothing is escaped or needs
/// escaping, and no segment is empty or starts with a dot. This holds for nearly all paths.
fn is_surely_canonical(path: &[u8]) -> bool {
    let mut previous = b' ';
    path.iter().all(|byte| {
        let starts_segment = previous == b'/';
        previous = *byte;
        BARE[usize::from(*byte)] && !(starts_segment && matches!(byte, b'/' | b'.'))
    })
}

/// Normalises each byte and escape; the result is ASCII.
fn decode(path: &[u8], allowed: &Escapes) -> Result<String, PathError> {
    let mut out = String::with_capacity(path.len());
    let mut decoded_bytes = Vec::with_capacity(path.len());
    let mut at = 0;
    while let Some(&byte) = path.get(at) {
        if byte != b'%' {
            match byte {
                b';' if allowed.semicolon => out.push(';'),
                b'\\' if allowed.contains(byte) => push(&mut out, byte),
                b'\\' | b'#' | b'?' | b';' | ..=b' ' | 0x7f.. => {
                    return Err(PathError::Byte { found: byte, at });
                }
                _ => push(&mut out, byte),
            }
            decoded_bytes.push(byte);
            at += 1;
            continue;
        }
        let found = escape_at(path, at).ok_or(PathError::Escape { at })?;
        let is_delimiter = matches!(found, b'/' | b'\\' | b';');
        if found.is_ascii_control() || (is_delimiter && !allowed.contains(found)) {
            return Err(PathError::Escaped { found, at });
        }
        decoded_bytes.push(found);
        if found == b'/' {
            out.push_str("%2F")
        } else {
            push(&mut out, found)
        }
        at += 3;
    }
    let is_text = |chunk: std::str::Utf8Chunk<'_>| {
        !chunk.valid().contains(char::is_control)
            && chunk.invalid().iter().all(|byte| allowed.contains(*byte))
    };
    if decoded_bytes.utf8_chunks().all(is_text) { Ok(out) } else { Err(PathError::NotText) }
}

/// Appends the canonical spelling of `byte`.
fn push(out: &mut String, byte: u8) {
    const HEX: &[u8; 16] = b"0123456789ABCDEF";
    if bare(byte) {
        return out.push(char::from(byte));
    }
    out.push('%');
    out.push(char::from(HEX[usize::from(byte >> 4)]));
    out.push(char::from(HEX[usize::from(byte & 15)]));
}

/// Decodes the percent escape at offset `at`.
fn escape_at(path: &[u8], at: usize) -> Option<u8> {
    hex_pair(path.get(at + 1..at + 3)?)
}

fn hex_pair(digits: &[u8]) -> Option<u8> {
    let [high, low] = digits else { return None };
    let digit = |b: u8| char::from(b).to_digit(16).and_then(|d| u8::try_from(d).ok());
    Some(digit(*high)? << 4 | digit(*low)?)
}

/// Returns whether `byte` appears unescaped in a canonical path. All other bytes are escaped or
/// rejected.
fn bare(byte: u8) -> bool {
    BARE[usize::from(byte)]
}

const BARE: [bool; 256] = {
    let mut table = [false; 256];
    let bare = b"-._~!$&'()*,=:@/0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    let mut at = 0;
    while at < bare.len() {
        table[bare[at] as usize] = true;
        at += 1;
    }
    table
};

/// Checks the normalized text, so that `%25%32%65` is detected as well as `%252e`.
fn reject_double_encoding(decoded: &str) -> Result<(), PathError> {
    for (at, found) in decoded.match_indices("%25") {
        let inner = decoded.as_bytes().get(at + 3..at + 5).and_then(hex_pair);
        let dangerous = inner.is_some_and(|byte| {
            byte.is_ascii_control() || matches!(byte, b'.' | b'/' | b'\\' | b';' | b'%')
        });
        if dangerous {
            let text = decoded.get(at..at + 5).unwrap_or(found);
            return Err(PathError::Twice(text.to_owned()));
        }
    }
    Ok(())
}

/// Merges slashes and resolves dot segments of a path that starts with a slash.
fn resolve(decoded: &str) -> Result<String, PathError> {
    let mut out = String::with_capacity(decoded.len());
    let mut trailing_slash = true; // Whether the path so far ends in a slash.
    for segment in decoded.split('/') {
        trailing_slash = matches!(segment, "" | "." | "..");
        match segment {
            "" | "." => {}
            ".." => {
                let parent = out.rfind('/').ok_or(PathError::AboveRoot)?;
                out.truncate(parent);
            }
            _ => {
                out.push('/');
                out.push_str(segment);
            }
        }
    }
    if trailing_slash {
        out.push('/');
    }
    Ok(out)
}

/// Why a host has no canonical form.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    /// Empty or longer than [`HOST_LEN_MAX`].
    #[error("host has {len} bytes, expected 1 to {HOST_LEN_MAX}")]
    Length {
        /// The length in bytes.
        len: usize,
    },
    /// The host is preceded by a user name or password.
    #[error("host {0:?} has user information, expected none")]
    UserInfo(String),
    /// The text after the last colon is not a valid port.
    #[error("host {0:?} has an invalid port, expected 1 to 65535")]
    Port(String),
    /// A label is empty, too long, has a byte outside `[a-zA-Z0-9_-]`, or starts or ends with `-`
    /// or `_`. Underscores are allowed only in requests, not in the hosts of `[external.NAME]`.
    #[error("host {0:?} is not a DNS name or an IP address")]
    Name(String),
    /// The host looks like an IP address but is not in the one form that all parsers agree on.
    #[error("host {0:?} is not an IP address in its normal form")]
    Address(String),
}

/// Returns the canonical form of a `Host` or `:authority` value: lowercase, with the port and one
/// trailing dot removed.
///
/// An IPv4 address must be four plain decimal numbers. An IPv6 address must be in brackets, and is
/// returned in brackets in its shortest form.
///
/// # Errors
/// Returns `HostError` if the host is invalid, in which case the request must be rejected.
pub fn canonical_host(host: &str) -> Result<Cow<'_, str>, HostError> {
    host_and_port(host).map(|(name, _)| name)
}

/// Like `canonical_host`, but also returns the port.
///
/// # Errors
/// Returns `HostError` if the host is invalid, in which case the request must be rejected.
pub fn host_and_port(host: &str) -> Result<(Cow<'_, str>, Option<NonZeroU16>), HostError> {
    if is_canonical_name(host) {
        return Ok((Cow::Borrowed(host), None));
    }
    if host.is_empty() || host.len() > HOST_LEN_MAX {
        return Err(HostError::Length { len: host.len() });
    }
    if host.contains('@') {
        return Err(HostError::UserInfo(host.to_owned()));
    }
    if let Some(rest) = host.strip_prefix('[') {
        let invalid = || HostError::Address(host.to_owned());
        let (address, port) = rest.split_once(']').ok_or_else(invalid)?;
        let port = port_of(host, port)?;
        let address: Ipv6Addr = address.parse().map_err(|_| invalid())?;
        return Ok((Cow::Owned(format!("[{address}]")), port));
    }
    let (name, port) = host.split_at(host.find(':').unwrap_or(host.len()));
    let port = port_of(host, port)?;
    Ok((canonical_name(host, name.strip_suffix('.').unwrap_or(name))?, port))
}

/// The fast path for hosts that are already canonical, as most are. Every label must start with a
/// letter, so that the name cannot be mistaken for an address.
fn is_canonical_name(host: &str) -> bool {
    let mut previous = b'.';
    for byte in host.bytes() {
        let is_valid = match byte {
            b'a'..=b'z' => true,
            b'0'..=b'9' | b'-' => previous != b'.',
            b'.' => previous != b'.' && previous != b'-',
            _ => false,
        };
        if !is_valid {
            return false;
        }
        previous = byte;
    }
    previous != b'.' && previous != b'-' && host.len() <= LABEL_LEN_MAX
}

/// Parses `text`, which must be empty or a colon followed by a port.
fn port_of(host: &str, text: &str) -> Result<Option<NonZeroU16>, HostError> {
    let number = match text.strip_prefix(':') {
        None if text.is_empty() => return Ok(None),
        None => return Err(HostError::Address(host.to_owned())),
        Some(number) => number,
    };
    let digits = number.bytes().all(|b| b.is_ascii_digit());
    match number.parse() {
        Ok(port) if digits => Ok(Some(port)),
        Ok(_) | Err(_) => Err(HostError::Port(host.to_owned())),
    }
}

fn canonical_name<'a>(host: &str, name: &'a str) -> Result<Cow<'a, str>, HostError> {
    let label = |label: &str| {
        // Host names cannot contain '_' (RFC 952), but proxies send their own names, such as that
        // of an upstream.
        let inner = label.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'));
        let ends = label.starts_with(['-', '_']) || label.ends_with(['-', '_']);
        inner && !ends && (1..=LABEL_LEN_MAX).contains(&label.len())
    };
    if !name.split('.').all(label) {
        return Err(HostError::Name(host.to_owned()));
    }
    let upper = name.bytes().any(|b| b.is_ascii_uppercase());
    let name = if upper { Cow::Owned(name.to_ascii_lowercase()) } else { Cow::Borrowed(name) };
    // WHATWG URL "ends in a number": many parsers treat 127.1, 0x7f.1 or 2130706433 as addresses.
    let last = name.rsplit('.').next().unwrap_or(&name);
    let decimal = last.bytes().all(|b| b.is_ascii_digit());
    let hex = last.strip_prefix("0x").is_some_and(|h| h.bytes().all(|b| b.is_ascii_hexdigit()));
    if (decimal || hex) && name.parse::<Ipv4Addr>().is_err() {
        return Err(HostError::Address(host.to_owned()));
    }
    Ok(name)
}

#[cfg(test)]
mod tests;
