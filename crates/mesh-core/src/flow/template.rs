//! Reduces request paths to low-cardinality templates.

use crate::limits::FLOW_PATH_BYTES_MAX;
use crate::policy::PathMatch;
use crate::resource::ServiceRoutes;

/// Appends the template of `path` to `out`. The path must be canonical and have no query.
///
/// The first route that matches the path determines the template: an exact match yields the path, a
/// regex yields the pattern, and a prefix is kept literally. In the remainder, segments that look
/// like identifiers (numbers, IDs, hashes) become `*`.
pub fn template(path: &str, routes: Option<&ServiceRoutes>, out: &mut String) {
    let begin = out.len();
    let mut literal_len = 0;
    for route in routes.map_or(&[][..], |routes| &routes.routes) {
        match &route.matches.path {
            PathMatch::Any => {}
            matcher if !matcher.matches(path) => {}
            PathMatch::Exact(_) => literal_len = path.len(),
            PathMatch::Prefix(prefix) => literal_len = prefix.trim_end_matches('/').len(),
            PathMatch::Regex(pattern) => {
                out.push_str(pattern.as_str());
                return truncate_template(out, begin);
            }
        }
        if literal_len > 0 {
            break;
        }
    }
    let (fixed, rest) = path.split_at_checked(literal_len).unwrap_or(("", path));
    out.push_str(fixed);
    for (number, segment) in rest.split('/').enumerate() {
        if number > 0 {
            out.push('/');
        }
        out.push_str(if looks_like_id(segment) { "*" } else { segment });
        if out.len() - begin > FLOW_PATH_BYTES_MAX {
            break;
        }
    }
    truncate_template(out, begin);
}

/// Returns whether a path segment is probably an identifier.
pub(crate) fn looks_like_id(segment: &str) -> bool {
    let digits = segment.bytes().filter(u8::is_ascii_digit).count();
    let is_hex = || segment.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    // Such as `69.json` and `order-7`, but not `1.0`.
    let ends_in_number = || {
        let stem = segment.trim_end_matches(|last: char| last.is_ascii_alphabetic());
        let stem = stem.strip_suffix('.').unwrap_or(segment);
        stem.rsplit(['-', '_']).next().is_some_and(is_number)
    };
    digits > 2
        || digits > 0 && (ends_in_number() || segment.len() >= 8 && is_hex())
        || segment.len() > SEGMENT_BYTES_MAX
        || segment.contains('@')
        || segment.len() >= TOKEN_BYTES_MIN && has_random_case(segment)
}

/// Returns whether the case switches from lower to upper repeatedly, which is typical of tokens but
/// not of words.
fn has_random_case(segment: &str) -> bool {
    let pairs = segment.as_bytes().windows(2);
    let rises =
        |pair: &&[u8]| matches!(pair, [a, b] if a.is_ascii_lowercase() && b.is_ascii_uppercase());
    pairs.filter(rises).count() > 2
}

/// Truncates the part of `out` that starts at `begin` to `FLOW_PATH_BYTES_MAX` bytes.
fn truncate_template(out: &mut String, begin: usize) {
    let mut end = out.len().min(begin + FLOW_PATH_BYTES_MAX);
    while !out.is_char_boundary(end) {
        end -= 1;
    }
    out.truncate(end);
}

/// The minimum length at which a mixed-case segment is treated as a token.
pub(crate) const TOKEN_BYTES_MIN: usize = 16;
/// Longer segments are always treated as identifiers.
const SEGMENT_BYTES_MAX: usize = 40;
