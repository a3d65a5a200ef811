//! Escapes that applications interpret differently, and the interpretations that they allow.

use std::collections::BTreeSet;

use super::{PathError, Spellings, escape_at, push, resolve};

/// The ambiguous spellings that a path may contain: what `path_allows` lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Escapes {
    /// One bit for each byte whose escape is allowed.
    bytes: [u64; 4],
    /// A bare `;`.
    pub(super) semicolon: bool,
}

impl Escapes {
    /// Everything that any policy can allow.
    pub const ALL: Self = Self { bytes: [u64::MAX; 4], semicolon: true };

    /// These, and the escapes of `bytes`.
    #[must_use]
    pub fn with(mut self, bytes: impl IntoIterator<Item = u8>) -> Self {
        for byte in bytes {
            self.bytes[usize::from(byte / 64)] |= 1 << (byte % 64);
        }
        self
    }

    pub(super) fn contains(&self, byte: u8) -> bool {
        self.bytes[usize::from(byte / 64)] & (1 << (byte % 64)) != 0
    }
}

impl From<Spellings> for Escapes {
    fn from(Spellings { slash, semicolon }: Spellings) -> Self {
        Self { bytes: [0; 4], semicolon }.with(slash.then_some(b'/'))
    }
}

/// Percent-decodes `text` once. A broken escape is kept.
fn decode_once(text: &[u8]) -> Vec<u8> {
    let (mut out, mut at) = (Vec::with_capacity(text.len()), 0);
    while let Some(&byte) = text.get(at) {
        let escaped = if byte == b'%' { escape_at(text, at) } else { None };
        out.push(escaped.unwrap_or(byte));
        at += if escaped.is_some() { 3 } else { 1 };
    }
    out
}

/// The segments that the most liberal application finds in decoded `text`, each with its name: what
/// precedes its parameters.
fn segments(text: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let parts = text.split(|byte| matches!(byte, b'/' | b'\\'));
    parts.map(|part| (part, part.split(|byte| *byte == b';').next().unwrap_or_default()))
}

/// Rejects what only some applications would find in `path`, whose escapes are normalized: a dot
/// segment, an empty name, a control character, an overlong UTF-8 form, or a third level of
/// encoding.
pub(super) fn reject_hidden(path: &str, is_encoded_twice: bool) -> Result<(), PathError> {
    let mut is_ambiguous = false;
    for segment in path.split('/') {
        // Applications would disagree about which segment this one removes.
        if segment == ".." && is_ambiguous {
            return Err(PathError::Hidden(segment.to_owned()));
        }
        if !segment.contains(['%', ';']) {
            continue;
        }
        let mut decoded = decode_once(segment.as_bytes());
        if is_encoded_twice {
            decoded = decode_once(&decoded);
            if decode_once(&decoded) != decoded || decoded.iter().any(u8::is_ascii_control) {
                return Err(PathError::Twice(segment.to_owned()));
            }
        }
        if decoded.windows(2).any(is_overlong) {
            return Err(PathError::NotText);
        }
        is_ambiguous |= decoded.iter().any(|byte| matches!(byte, b'/' | b'\\' | b';'));
        let hides = |(part, name): &(&[u8], &[u8])| {
            matches!(*name, b"." | b"..") || (name.is_empty() && !part.is_empty())
        };
        if let Some((part, _)) = segments(&decoded).find(hides) {
            return Err(PathError::Hidden(String::from_utf8_lossy(part).into_owned()));
        }
    }
    Ok(())
}

pub(super) fn has_overlong_form(path: &str) -> bool {
    decode_once(path.as_bytes()).windows(2).any(is_overlong)
}

/// Whether `pair` begins an overlong UTF-8 sequence, which a lax decoder can turn into `.` or `/`.
fn is_overlong(pair: &[u8]) -> bool {
    matches!(pair, [0xc0 | 0xc1, _] | [0xe0, 0x80..=0x9f] | [0xf0 | 0xf8 | 0xfc, 0x80..=0x8f])
}

/// Whether `path` has a dot segment or an empty segment, raw or decoded. A trailing slash is not
/// an empty segment.
pub(crate) fn has_dot_or_empty_segment(path: &str) -> bool {
    let decoded = decode_once(&decode_once(path.as_bytes()));
    let inner = decoded.get(1..).unwrap_or_default();
    let without_trailing_slash = inner.strip_suffix(b"/").unwrap_or(inner);
    !inner.is_empty()
        && segments(without_trailing_slash).any(|(_, name)| matches!(name, b"" | b"." | b".."))
}

/// What applications do with the delimiters of a path.
pub(super) const DELIMITER_STEPS: [fn(&str) -> String; 4] = [
    |path| path.replace("%2F", "/"),
    |path| path.replace("%5C", "/"),
    |path| path.replace("%3B", ";"),
    without_parameters,
];

/// Returns the other canonical paths that an application could interpret the canonical `path` as,
/// by decoding its delimiters or double encoding and dropping parameters, in any order. Empty for
/// most paths.
pub(crate) fn interpretations(path: &str) -> Vec<String> {
    if ![";", "%2F", "%5C", "%3B", "%25"].iter().any(|spelling| path.contains(spelling)) {
        return Vec::new();
    }
    let (mut found, mut pending) = (BTreeSet::new(), vec![(path.to_owned(), false)]);
    while let Some((next, is_decoded)) = pending.pop() {
        // Only once: each further decoding could uncover one more escape.
        let decoded = (!is_decoded).then(|| (without_double_encoding(&next), true));
        for (changed, is_decoded) in
            DELIMITER_STEPS.iter().map(|step| (step(&next), is_decoded)).chain(decoded)
        {
            let Ok(changed) = resolve(&changed) else { continue };
            if changed != path && found.insert((changed.clone(), is_decoded)) {
                pending.push((changed, is_decoded));
            }
        }
    }
    found.into_iter().map(|(path, _)| path).collect::<BTreeSet<_>>().into_iter().collect()
}

fn without_parameters(path: &str) -> String {
    let names = path.split('/').map(|segment| segment.split(';').next().unwrap_or_default());
    names.collect::<Vec<_>>().join("/")
}

/// Replaces each `%25XX` by the canonical spelling of the byte `XX`.
pub(super) fn without_double_encoding(path: &str) -> String {
    let mut parts = path.split("%25");
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let byte = part.as_bytes().get(..2).and_then(super::hex_pair);
        match byte {
            Some(b'/') => out.push_str("%2F"),
            Some(byte) => push(&mut out, byte),
            None => out.push_str("%25"),
        }
        out.push_str(part.get(if byte.is_some() { 2 } else { 0 }..).unwrap_or_default());
    }
    out
}
