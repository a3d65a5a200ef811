//! Path matching for deny rules and rate limits. A rule covers every spelling that an application
//! could serve from the same handler as the path that it names.

use std::cell::OnceCell;

use crate::path;
use crate::policy::PathMatch;

/// Matches one request path against many rules, and computes its other interpretations only once.
#[derive(Debug, Default)]
pub(crate) struct PathCover(OnceCell<Vec<String>>);

impl PathCover {
    /// Returns whether `matcher` covers the canonical `path`. `path` must be the same in every call.
    pub(crate) fn matches(&self, matcher: &PathMatch, path: &str) -> bool {
        let others = || self.0.get_or_init(|| path::interpretations(path));
        covers(matcher, path) || others().iter().any(|other| covers(matcher, other))
    }
}

/// Matches while ignoring a trailing slash and ASCII case, as the routers of Express and ASP.NET
/// do.
fn covers(matcher: &PathMatch, path: &str) -> bool {
    match matcher {
        PathMatch::Any => true,
        PathMatch::Exact(exact) => stem(exact).eq_ignore_ascii_case(stem(path)),
        PathMatch::Prefix(prefix) => {
            path.split_at_checked(stem(prefix).len()).is_some_and(|(start, rest)| {
                start.eq_ignore_ascii_case(stem(prefix))
                    && (rest.is_empty() || rest.starts_with('/'))
            })
        }
        PathMatch::Regex(pattern) => {
            // Fail closed if the pattern does not compile.
            let is_match = |path: &str| pattern.decides(path.as_bytes()).unwrap_or(true);
            let with_or_without_slash = |path: &str| {
                is_match(path) || (path.len() > 1 && path.ends_with('/') && is_match(stem(path)))
            };
            with_or_without_slash(path)
                || (path.bytes().any(|byte| byte.is_ascii_uppercase())
                    && with_or_without_slash(&lower_case(path)))
        }
    }
}

fn stem(path: &str) -> &str {
    path.strip_suffix('/').unwrap_or(path)
}

/// Lowercases `path`, except for the hex digits of percent escapes.
fn lower_case(path: &str) -> String {
    let mut digits = 0_u8;
    let lower = |letter: char| {
        let is_digit = digits > 0;
        digits = if letter == '%' { 2 } else { digits.saturating_sub(1) };
        if is_digit { letter } else { letter.to_ascii_lowercase() }
    };
    path.chars().map(lower).collect()
}
