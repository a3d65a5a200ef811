//! Regular expressions that must match a whole string.

use std::cmp::Ordering;
use std::fmt;
use std::sync::OnceLock;

use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

use super::InvalidMatch;
use crate::limits::{PATTERN_BYTES_MAX, PATTERN_CACHE_BYTES_MAX, PATTERN_SIZE_MAX};

/// A regular expression over bytes that must match the whole input. Matching takes linear time.
///
/// Only the source text is replicated and sent. It is compiled on first use, so that different
/// versions of the regex library cannot make replicas diverge. If compilation fails, the match
/// result is unknown and callers fail closed.
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct Pattern {
    text: String,
    compiled: OnceLock<Option<Regex>>,
}

impl Pattern {
    /// Creates a pattern, checking that it compiles within the limits.
    ///
    /// # Errors
    /// Returns `InvalidMatch::Pattern` with the reason.
    pub fn new(text: &str) -> Result<Self, InvalidMatch> {
        compile(text)
            .map_err(|error| InvalidMatch::Pattern { found: text.to_owned(), why: error })?;
        Ok(Self::from(text.to_owned()))
    }

    /// Returns the source text.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether all of `text` matches, or `None` if the pattern does not compile.
    pub fn decides(&self, text: &[u8]) -> Option<bool> {
        self.regex().map(|regex| regex.is_match(text))
    }

    pub(super) fn group_count(&self) -> usize {
        self.regex().map_or(0, |regex| regex.captures_len() - 1)
    }

    pub(super) fn group_names(&self) -> impl Iterator<Item = &str> {
        // Most patterns have none, and need not be compiled to find that out.
        let regex = self.text.contains('<').then(|| self.regex()).flatten();
        regex.into_iter().flat_map(Regex::capture_names).flatten()
    }

    /// Returns the whole of `text` and then each group, or nothing if it does not match.
    pub(super) fn captures<'a>(&self, text: &'a str) -> Vec<&'a str> {
        let found = self.regex().and_then(|regex| regex.captures(text.as_bytes()));
        let groups = found.iter().flat_map(|found| found.iter());
        groups.map(|group| group.and_then(|group| text.get(group.range())).unwrap_or("")).collect()
    }

    fn regex(&self) -> Option<&Regex> {
        self.compiled.get_or_init(|| compile(&self.text).ok()).as_ref()
    }
}

fn compile(text: &str) -> Result<Regex, String> {
    if text.is_empty() || text.len() > PATTERN_BYTES_MAX {
        return Err(format!("it has {} bytes, expected 1 to {PATTERN_BYTES_MAX}", text.len()));
    }
    if !text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Err("it has characters that are not visible ASCII".to_owned());
    }
    let build = |text: &str| {
        let mut builder = RegexBuilder::new(text);
        builder.unicode(false).size_limit(PATTERN_SIZE_MAX).dfa_size_limit(PATTERN_CACHE_BYTES_MAX);
        builder.build().map_err(|error| {
            // The library's error spans several lines, and the last one holds the message.
            let error = error.to_string();
            let last = error.trim_end().lines().last().unwrap_or_default();
            last.trim_start_matches("error: ").to_owned()
        })
    };
    // Compile it unanchored first, so that `a)|(b` cannot escape the anchors.
    build(text)?;
    build(&format!("^(?:{text})$"))
}

impl From<String> for Pattern {
    fn from(text: String) -> Self {
        Self { text, compiled: OnceLock::new() }
    }
}

impl From<Pattern> for String {
    fn from(pattern: Pattern) -> Self {
        pattern.text
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pattern({:?})", self.text)
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Pattern {}

impl PartialOrd for Pattern {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Pattern {
    fn cmp(&self, other: &Self) -> Ordering {
        self.text.cmp(&other.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_must_match_whole_input() {
        let cases: [(&str, &[u8], bool); 12] = [
            ("/v[0-9]+/x", b"/v2/x", true),
            ("/v[0-9]+/x", b"/v2/xy", false),
            ("/v[0-9]+/x", b"/a/v2/x", false),
            ("a|ab", b"ab", true),
            ("a|b", b"ab", false),
            ("(?i)canary", b"CaNary", true),
            ("a.c", b"a\xffc", true),
            ("a.c", b"a\nc", false),
            ("a", b"a\n", false),
            ("(?m)a$", b"a\nb", false),
            (".*", b"", true),
            ("a+", b"", false),
        ];
        for (pattern, text, want) in cases {
            let got = Pattern::new(pattern).map(|pattern| pattern.decides(text));
            assert_eq!(got, Ok(Some(want)), "{pattern} on {text:?}");
        }
    }

    #[test]
    fn invalid_or_oversized_patterns_are_rejected() {
        let cases = [
            ("", "it has 0 bytes, expected 1 to 512"),
            ("(", "unclosed group"),
            ("a)|(b", "unopened group"),
            ("é", "it has characters that are not visible ASCII"),
            ("(a)\\1", "backreferences are not supported"),
            ("(?=a)", "look-around, including look-ahead and look-behind, is not supported"),
            ("(a{100}){100}", "Compiled regex exceeds size limit of 65536 bytes."),
        ];
        for (text, want) in cases {
            match Pattern::new(text) {
                Err(InvalidMatch::Pattern { why: reason, .. }) => {
                    assert_eq!(reason, want, "{text}")
                }
                other => panic!("{text}: {other:?}"),
            }
        }
        assert!(Pattern::new(&"a".repeat(PATTERN_BYTES_MAX + 1)).is_err());
        assert!(Pattern::new("(?x)a #").is_err(), "a comment does not hide the anchor");
    }

    #[test]
    fn uncompilable_pattern_gives_no_result() {
        assert_eq!(Pattern::from("(".to_owned()).decides(b"("), None);
    }

    /// This pattern takes exponential time in a backtracking engine.
    #[test]
    fn matching_takes_linear_time() {
        let pattern = Pattern::from("(a+)+b".to_owned());
        assert_eq!(pattern.decides(&[b'a'; 60_000]), Some(false));
    }
}
