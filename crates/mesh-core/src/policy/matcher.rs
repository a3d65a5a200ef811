//! HTTP request matchers, shared by rules and routes. All comparisons are on bytes.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Pattern;

/// The parts of an HTTP request that rules and routes match on.
#[derive(Clone, Copy, Debug)]
pub struct HttpRequest<'a> {
    /// The method as received. It is compared case-sensitively.
    pub method: &'a str,
    /// The path in canonical form (see the `path` module), without the query.
    pub path: &'a str,
    /// All headers, with lowercase names and one entry per value.
    pub headers: &'a [(&'a str, &'a [u8])],
}

/// An HTTP method: 1 to 32 bytes of `[A-Z-]`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Method(String);

/// Why a match is not valid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMatch {
    /// Not a method.
    #[error("method is {0:?}, expected upper case letters such as \"GET\"")]
    Method(String),
    /// Not a canonical path.
    #[error("path is {found:?}, expected {expected}")]
    Path {
        /// The input.
        found: String,
        /// What is expected.
        expected: String,
    },
    /// Not a header name.
    #[error("header name is {0:?}, expected letters, digits and '-'")]
    HeaderName(String),
    /// Not a header value.
    #[error("header value is {0:?}, expected visible ASCII, at most 1024 bytes")]
    HeaderValue(String),
    /// Not the name of a parameter.
    #[error("parameter is {0:?}, expected 1 to 128 visible ASCII characters")]
    Parameter(String),
    /// Not a valid regular expression, or one that exceeds the limits.
    #[error("invalid regex {found:?}: {why}")]
    Pattern {
        /// The input.
        found: String,
        /// What is wrong.
        why: String,
    },
}

impl Method {
    /// Returns the method as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Method {
    type Err = InvalidMatch;

    fn from_str(text: &str) -> Result<Self, InvalidMatch> {
        let allowed = text.bytes().all(|b| b.is_ascii_uppercase() || b == b'-');
        if text.is_empty() || text.len() > 32 || !allowed {
            return Err(InvalidMatch::Method(text.to_owned()));
        }
        Ok(Self(text.to_owned()))
    }
}

impl TryFrom<String> for Method {
    type Error = InvalidMatch;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Method> for String {
    fn from(method: Method) -> Self {
        method.0
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A matcher for canonical paths (see the `path` module).
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum PathMatch {
    /// Every path.
    #[default]
    Any,
    /// Exactly this path.
    Exact(String),
    /// Paths below this one, by whole segments: `/v2/` or `/v2` matches `/v2` and `/v2/x` but
    /// never `/v20`.
    Prefix(String),
    /// Paths that the regex matches in full.
    Regex(Pattern),
}

impl PathMatch {
    /// An exact match on `path`, which must be in canonical form.
    ///
    /// # Errors
    /// [`InvalidMatch::Path`], with the canonical form where there is one.
    pub fn exact(path: &str) -> Result<Self, InvalidMatch> {
        canonical(path).map(Self::Exact)
    }

    /// A match on `path` and all below it.
    ///
    /// # Errors
    /// [`InvalidMatch::Path`], with the canonical form where there is one.
    pub fn prefix(path: &str) -> Result<Self, InvalidMatch> {
        canonical(path).map(Self::Prefix)
    }

    /// Returns whether the canonical `path` matches. A regex that does not compile never matches.
    pub fn matches(&self, path: &str) -> bool {
        self.decides(path).unwrap_or(false)
    }

    /// Returns whether the canonical `path` matches, or `None` if the regex does not compile.
    pub fn decides(&self, path: &str) -> Option<bool> {
        Some(match self {
            Self::Any => true,
            Self::Exact(exact) => path == exact,
            Self::Prefix(prefix) => strip_segment_prefix(prefix, path).is_some(),
            Self::Regex(pattern) => return pattern.decides(path.as_bytes()),
        })
    }
}

/// Returns whether `path` is under one of `prefixes`, however an application decodes it.
pub fn is_under_any(prefixes: &[String], path: &str) -> bool {
    let Ok(canonical) = crate::path::canonical(path) else { return false };
    let covers = |prefix: &String| {
        [path, &canonical].iter().all(|path| strip_segment_prefix(prefix, path).is_some())
    };
    // Applications disagree on empty and dot segments, whose removal takes away a slash.
    canonical.matches('/').count() == path.matches('/').count() && prefixes.iter().any(covers)
}

/// Strips `prefix` from `path` at a segment boundary. The remainder is empty or starts with a
/// slash.
pub(crate) fn strip_segment_prefix<'a>(prefix: &str, path: &'a str) -> Option<&'a str> {
    let stem = prefix.strip_suffix('/').unwrap_or(prefix);
    path.strip_prefix(stem).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn canonical(path: &str) -> Result<String, InvalidMatch> {
    match crate::path::canonical(path) {
        Ok(canonical) if canonical == path => Ok(canonical.into_owned()),
        Ok(canonical) => Err(InvalidMatch::Path {
            found: path.to_owned(),
            expected: format!("its canonical form {canonical:?}"),
        }),
        Err(error) => Err(InvalidMatch::Path {
            found: path.to_owned(),
            expected: format!("a canonical path ({error})"),
        }),
    }
}

/// A matcher for a header or query parameter value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ValueMatch {
    /// Any value.
    Present,
    /// Exactly this string.
    Exact {
        /// The text.
        text: String,
        /// Whether to ignore ASCII case.
        ignore_case: bool,
    },
    /// Any value with this prefix.
    Prefix {
        /// The text.
        text: String,
        /// Whether to ignore ASCII case.
        ignore_case: bool,
    },
    /// Any value that the regex matches in full.
    Regex(Pattern),
}

impl ValueMatch {
    /// Creates a case-sensitive exact match.
    pub fn exact(text: &str) -> Self {
        Self::Exact { text: text.to_owned(), ignore_case: false }
    }

    /// Returns whether `value` matches, or `None` if the regex does not compile.
    pub fn decides(&self, value: &[u8]) -> Option<bool> {
        Some(match self {
            Self::Present => true,
            Self::Exact { text, ignore_case } => text_equals(text, value, *ignore_case),
            Self::Prefix { text, ignore_case } => {
                value.get(..text.len()).is_some_and(|start| text_equals(text, start, *ignore_case))
            }
            Self::Regex(pattern) => return pattern.decides(value),
        })
    }

    /// The text that values are compared with, if any.
    fn text(&self) -> Option<&str> {
        match self {
            Self::Exact { text, .. } | Self::Prefix { text, .. } => Some(text),
            Self::Present | Self::Regex(_) => None,
        }
    }
}

fn text_equals(text: &str, value: &[u8], ignore_case: bool) -> bool {
    match ignore_case {
        true => text.as_bytes().eq_ignore_ascii_case(value),
        false => text.as_bytes() == value,
    }
}

/// A header matcher. An allow rule requires all values to match, while a deny rule or a route
/// requires any one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HeaderMatch {
    /// Lower-case name.
    pub name: String,
    /// The matcher for its values.
    pub value: ValueMatch,
}

impl HeaderMatch {
    /// Creates an exact match on the header `name`.
    ///
    /// # Errors
    /// Returns `InvalidMatch` if the name or value is not valid in a header.
    pub fn new(name: &str, value: &str) -> Result<Self, InvalidMatch> {
        Self::of(name, ValueMatch::exact(value))
    }

    /// Creates a match on the header `name`.
    ///
    /// # Errors
    /// Returns `InvalidMatch` if the name or value is not valid in a header.
    pub fn of(name: &str, value: ValueMatch) -> Result<Self, InvalidMatch> {
        let name = header_name(name)?;
        if let Some(text) = value.text().filter(|text| !is_header_value(text)) {
            return Err(InvalidMatch::HeaderValue(text.to_owned()));
        }
        Ok(Self { name, value })
    }
}

/// Validates a lowercase header name.
pub(crate) fn header_name(name: &str) -> Result<String, InvalidMatch> {
    let token = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    if name.is_empty() || name.len() > 128 || !name.bytes().all(token) {
        return Err(InvalidMatch::HeaderName(name.to_owned()));
    }
    Ok(name.to_owned())
}

/// Returns whether `value` is allowed as a header value in policy.
pub(super) fn is_header_value(value: &str) -> bool {
    let visible = |b: u8| (0x20..0x7f).contains(&b);
    value.len() <= 1024 && value.bytes().all(visible) && value.trim() == value
}

/// A query parameter matcher. The name and value are compared after decoding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QueryMatch {
    /// Its name.
    pub name: String,
    /// The matcher that at least one of its values must satisfy.
    pub value: ValueMatch,
}

impl QueryMatch {
    /// Creates a match on the parameter `name`.
    ///
    /// # Errors
    /// Returns `InvalidMatch` if the name is empty, or if the name or value is too long or not
    /// visible ASCII.
    pub fn of(name: &str, value: ValueMatch) -> Result<Self, InvalidMatch> {
        let visible = |text: &str| text.bytes().all(|b| (0x20..0x7f).contains(&b));
        if name.is_empty() || name.len() > 128 || !visible(name) {
            return Err(InvalidMatch::Parameter(name.to_owned()));
        }
        if let Some(text) = value.text().filter(|text| text.len() > 1024 || !visible(text)) {
            return Err(InvalidMatch::HeaderValue(text.to_owned()));
        }
        Ok(Self { name: name.to_owned(), value })
    }

    /// Returns whether `query`, the part after the `?`, has a matching parameter.
    pub fn matches(&self, query: &str) -> bool {
        query.split('&').any(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            *form_decode(name) == *self.name.as_bytes()
                && self.value.decides(&form_decode(value)).unwrap_or(false)
        })
    }
}

/// Decodes `text` as form data: `+` becomes a space and escapes become bytes. Malformed escapes are
/// kept.
fn form_decode(text: &str) -> Cow<'_, [u8]> {
    let bytes = text.as_bytes();
    if !bytes.iter().any(|byte| matches!(byte, b'+' | b'%')) {
        return Cow::Borrowed(bytes);
    }
    let digit = |at: usize| bytes.get(at).and_then(|byte| char::from(*byte).to_digit(16));
    let (mut out, mut at) = (Vec::with_capacity(bytes.len()), 0);
    while let Some(byte) = bytes.get(at) {
        let escaped = digit(at + 1).zip(digit(at + 2)).filter(|_| *byte == b'%');
        match escaped.and_then(|(high, low)| u8::try_from(high << 4 | low).ok()) {
            Some(found) => {
                out.push(found);
                at += 3;
            }
            None => {
                out.push(if *byte == b'+' { b' ' } else { *byte });
                at += 1;
            }
        }
    }
    Cow::Owned(out)
}

/// `{ methods, path | path_prefix | path_regex, header }`: all parts given must match.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpMatch {
    /// Any of these methods; empty is any method.
    pub methods: Vec<Method>,
    /// The canonical path.
    pub path: PathMatch,
    /// All of these headers.
    pub headers: Vec<HeaderMatch>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_match_whole_segments() {
        for prefix in ["/v2", "/v2/"] {
            let matcher = PathMatch::prefix(prefix).unwrap();
            for (path, want) in
                [("/v2", true), ("/v2/", true), ("/v2/x", true), ("/v20", false), ("/", false)]
            {
                assert_eq!(matcher.matches(path), want, "{prefix} on {path}");
            }
        }
        assert!(PathMatch::prefix("/").unwrap().matches("/anything"));
    }

    #[test]
    fn paths_must_be_canonical() {
        let error = PathMatch::exact("/a/../b").unwrap_err().to_string();
        assert_eq!(error, "path is \"/a/../b\", expected its canonical form \"/b\"");
        assert!(PathMatch::exact("a").is_err());
        assert!(PathMatch::exact("/a%2fb").is_err());
    }

    #[test]
    fn headers_are_lower_case_and_visible() {
        assert!(HeaderMatch::new("x-canary", "1").is_ok());
        for (name, value) in
            [("X-Canary", "1"), ("", "1"), ("a b", "1"), ("a", "b\r\n"), ("a", " b")]
        {
            assert!(HeaderMatch::new(name, value).is_err(), "{name:?} {value:?}");
        }
    }

    #[test]
    fn value_matchers_match_as_specified() {
        let exact = |text: &str, ignore_case| ValueMatch::Exact { text: text.into(), ignore_case };
        let prefix =
            |text: &str, ignore_case| ValueMatch::Prefix { text: text.into(), ignore_case };
        let cases: [(ValueMatch, &[u8], bool); 11] = [
            (ValueMatch::Present, b"", true),
            (exact("Ab", false), b"Ab", true),
            (exact("Ab", false), b"ab", false),
            (exact("Ab", true), b"aB", true),
            (exact("ab", true), b"abc", false),
            (prefix("Ab", false), b"Abc", true),
            (prefix("Ab", false), b"abc", false),
            (prefix("Ab", true), b"aBc", true),
            (prefix("ab", true), b"a", false),
            (ValueMatch::Regex(Pattern::new("a.").unwrap()), b"ab", true),
            (ValueMatch::Regex(Pattern::new("a.").unwrap()), b"abc", false),
        ];
        for (wanted, value, want) in cases {
            assert_eq!(wanted.decides(value), Some(want), "{wanted:?} on {value:?}");
        }
    }

    #[test]
    fn parameters_are_compared_decoded() {
        let beta = QueryMatch::of("be ta", ValueMatch::exact("1&2")).unwrap();
        let there = QueryMatch::of("x", ValueMatch::Present).unwrap();
        for (query, is_beta, is_there) in [
            ("be+ta=1%262", true, false),
            ("a=1&be%20ta=1%262&x", true, true),
            ("be+ta=1&2", false, false),
            ("be+ta=3&be+ta=1%262", true, false),
            ("%x=1&x=%", false, true),
            ("", false, false),
            ("X=1&xx=1&=x", false, false),
        ] {
            assert_eq!(beta.matches(query), is_beta, "{query}");
            assert_eq!(there.matches(query), is_there, "{query}");
        }
    }
}
