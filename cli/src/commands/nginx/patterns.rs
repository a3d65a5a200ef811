//! Translates nginx's paths and regular expressions.
//!
//! nginx searches a decoded path, and a route matches all of a canonical one, in which some
//! characters are escapes. A prefix of nginx ends anywhere, and `path_prefix` at a segment.

use mesh_core::policy::{PathMatch, Pattern};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::config::Directive;

#[rustfmt::skip]
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'!').remove(b'$').remove(b'&')
    .remove(b'\'').remove(b'(').remove(b')').remove(b'*').remove(b',').remove(b'=').remove(b':')
    .remove(b'@').remove(b'/');

/// The paths that a location matches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Paths {
    Exact(String),
    Prefix(String),
    Regex(String),
}

impl Paths {
    /// Returns the paths of `location`, and whether it has `^~`.
    pub(super) fn of(location: &Directive) -> Option<(Self, bool)> {
        let (modifier, text) = match &location.args[..] {
            [modifier, text] => (modifier.as_str(), text.as_str()),
            [text] => ["=", "^~", "~*", "~", ""]
                .into_iter()
                .find_map(|modifier| Some((modifier, text.strip_prefix(modifier)?)))?,
            _ => return None,
        };
        let path = utf8_percent_encode(text, ESCAPED).to_string();
        let is_canonical = PathMatch::exact(&path).is_ok();
        let paths = match modifier {
            "~" | "~*" => Self::Regex(
                regex(text, modifier == "~*", true)
                    .or_else(|| lookahead(text, modifier == "~*"))?,
            ),
            "=" if is_canonical => Self::Exact(path),
            "" | "^~" if is_canonical || path.ends_with("/.") => Self::Prefix(path),
            _ => return None,
        };
        Some((paths, modifier == "^~"))
    }

    /// Returns the path or the prefix.
    pub(super) fn literal(&self) -> Option<&str> {
        match self {
            Self::Exact(path) | Self::Prefix(path) => Some(path),
            Self::Regex(_) => None,
        }
    }

    /// With a prefix that ends in a slash, the result also matches the path without that slash.
    pub(super) fn to_match(&self) -> Value {
        match self {
            Self::Exact(path) => json!({ "path": path }),
            Self::Prefix(path) if path.ends_with('/') => json!({ "path_prefix": path }),
            Self::Prefix(path) => starting_with(path, ".*"),
            Self::Regex(pattern) => json!({ "path_regex": pattern }),
        }
    }
}

/// Returns a match of the paths that have `prefix`, and then the regex `rest`.
pub(super) fn starting_with(prefix: &str, rest: &str) -> Value {
    json!({ "path_regex": prefix.chars().map(quote).collect::<String>() + rest })
}

/// Returns a pattern for the texts that do not begin with `prefix`.
pub(super) fn not_starting_with(prefix: &str) -> String {
    let wrap = |rest: String, letter: char| format!("|[^{0}].*|{0}(?:{rest})", quote(letter));
    let mut letters = prefix.chars().rev();
    let last = format!("|[^{}].*", letters.next().map(quote).unwrap_or_default());
    letters.fold(last, wrap)
}

/// Translates a pattern that ends in a negative lookahead for plain text, such as the one with
/// which nginx's manuals hide dot files: `/\.(?!well-known).*`.
fn lookahead(text: &str, ignores_case: bool) -> Option<String> {
    let (start, rest) = text.split_once("(?!").filter(|_| !text.contains('|'))?;
    let word = rest.strip_suffix(".*").unwrap_or(rest).strip_suffix(')')?;
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_/".contains(letter);
    let word = Some(word.replace(r"\/", "/")).filter(|word| word.chars().all(is_plain));
    let rest = not_starting_with(&word.filter(|word| !word.is_empty())?);
    let whole = format!("{}(?:{rest})", regex(&format!("{start}$"), ignores_case, true)?);
    Pattern::new(&whole).is_ok().then_some(whole)
}

fn quote(letter: char) -> String {
    if ".$()*&~-".contains(letter) { format!("\\{letter}") } else { letter.to_string() }
}

/// Returns a pattern that matches in full wherever nginx finds `text`, with the same groups.
pub(super) fn regex(text: &str, ignores_case: bool, is_for_path: bool) -> Option<String> {
    let text = if is_for_path { for_canonical_paths(text)? } else { text.to_owned() };
    let mut depth = 0;
    let has_branches = text.chars().any(|letter| {
        depth += i32::from(letter == '(') - i32::from(letter == ')');
        letter == '|' && (depth <= 0 || text.contains(r"\(") || text.contains('['))
    });
    let whole = if has_branches {
        format!(".*?(?:{text}).*")
    } else {
        let start = text.strip_prefix('^').map_or_else(|| format!(".*?{text}"), str::to_owned);
        let end = start.strip_suffix('$').filter(|rest| !rest.ends_with('\\'));
        end.map_or_else(|| format!("{start}.*"), str::to_owned)
    };
    let whole = if ignores_case { format!("(?i){whole}") } else { whole };
    Pattern::new(&whole).is_ok().then_some(whole)
}

/// Spells the characters in `text` as canonical paths do. Returns `None` where that is not certain.
fn for_canonical_paths(text: &str) -> Option<String> {
    let spell = |letter: char| utf8_percent_encode(&letter.to_string(), ESCAPED).to_string();
    let is_bare = |letter: char| spell(letter).len() == 1;
    let (mut out, mut letters) = (String::new(), text.chars().peekable());
    while let Some(letter) = letters.next() {
        let (piece, may_be_escape) = match letter {
            '\\' => match letters.next()? {
                ';' | '\\' => return None,
                class @ ('d' | 'w' | 'b') => (format!("\\{class}"), false),
                other if other.is_alphanumeric() => return None,
                other if is_bare(other) => (quote(other), false),
                other => (format!("(?:{})", spell(other)), false),
            },
            '[' => {
                let class = String::from_iter(letters.by_ref().take_while(|letter| *letter != ']'));
                let members = class.replace(r"\d", "").replace(r"\w", "");
                let is_negated = class.starts_with('^');
                let is_plain = |letter| {
                    is_bare(letter) || "^\\".contains(letter) || is_negated && letter != '%'
                };
                let has_class =
                    members.split('\\').skip(1).any(|rest| rest.starts_with(char::is_alphanumeric));
                (members.chars().all(is_plain) && (is_negated || !has_class)).then_some(())?;
                (format!("[{class}]"), is_negated)
            }
            '.' => (".".to_owned(), true),
            ';' => return None,
            _ if is_bare(letter) || "^+?|{}<>".contains(letter) => (letter.to_string(), false),
            _ => (format!("(?:{})", spell(letter)), false),
        };
        match may_be_escape && !letters.peek().is_some_and(|next| "*+".contains(*next)) {
            true => out.extend(["(?:%..|", &piece, ")"]),
            false => out.push_str(&piece),
        }
    }
    Some(out)
}
