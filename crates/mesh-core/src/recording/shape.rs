//! Path shapes: canonical paths in which identifiers are masked, such as `/orders/{id}/items`.
//!
//! Braces are escaped in a canonical path, so no literal in policy looks like a mask.

use crate::access::PathCover;
use crate::flow::{TOKEN_BYTES_MIN, looks_like_id};
use crate::policy::PathMatch;

/// Stands for one segment that looks like an identifier.
pub const ID: &str = "{id}";
/// Stands for the rest of the path.
pub const REST: &str = "{...}";
/// The regular expression for any one segment.
pub const ANY_SEGMENT: &str = "[^/]+";
/// The maximum length of a shape.
pub const BYTES_MAX: usize = 200;

/// Appends the shape of the canonical `path` to the empty `out`.
pub fn write(path: &str, out: &mut String) {
    let mut rest = Some(path.strip_prefix('/').unwrap_or(path));
    while let Some(text) = rest {
        // Most segments are numbers or short lowercase words, which need only one scan.
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        let letters = text.bytes().take_while(u8::is_ascii_lowercase).count();
        let others = text.bytes().skip(digits + letters).take_while(|byte| *byte != b'/').count();
        let (segment, tail) =
            text.split_at_checked(digits + letters + others).unwrap_or((text, ""));
        rest = tail.strip_prefix('/');
        let is_simple = others == 0 && letters < TOKEN_BYTES_MIN;
        let is_id = if is_simple {
            digits > 0
        } else {
            looks_like_id(segment) && !is_grpc_method(path, segment)
        };
        let kept = if is_id { ID } else { segment };
        // Deny rules also match other interpretations, which a mask would hide.
        let can_split = !is_simple
            && segment.bytes().any(|byte| matches!(byte, b'%' | b';'))
            && [";", "%2F", "%5C", "%3B", "%25"].iter().any(|text| segment.contains(text));
        out.push('/');
        if can_split || out.len() + kept.len() + REST.len() >= BYTES_MAX {
            return out.push_str(REST);
        }
        out.push_str(kept);
    }
}

/// Returns whether `segment` is a name in a `path` of the form `/package.Service/Method`.
fn is_grpc_method(path: &str, segment: &str) -> bool {
    if segment.starts_with(|first: char| first.is_ascii_digit()) {
        return false;
    }
    let is_name = |name: &str| {
        name.starts_with(|first: char| first.is_ascii_uppercase())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    let names = path.rsplit_once('.').filter(|(package, _)| package.rfind('/') == Some(0));
    names
        .and_then(|(_, names)| names.split_once('/'))
        .is_some_and(|(a, b)| is_name(a) && is_name(b))
}

/// Keeps the first `segments` segments of `shape`.
pub(crate) fn truncate(shape: &str, segments: usize) -> Box<str> {
    let mut shape = shape.to_owned();
    truncate_in_place(&mut shape, segments);
    shape.into()
}

/// Keeps the first `segments` segments of `shape`, and returns whether it had more.
pub fn truncate_in_place(shape: &mut String, segments: usize) -> bool {
    let mut slashes = shape.bytes().enumerate().filter(|(_, byte)| *byte == b'/');
    let Some((at, _)) = slashes.nth(segments) else { return false };
    shape.truncate(at + 1);
    shape.push_str(REST);
    true
}

/// Returns whether `matcher` matches `path`. A deny rule matches `broadly`.
pub(super) fn matches_path(matcher: &PathMatch, broadly: bool, path: &str) -> bool {
    if broadly { PathCover::default().matches(matcher, path) } else { matcher.matches(path) }
}

/// Returns whether `matcher` matches the paths of `shape`, or `None` if it may match only some.
pub(super) fn matches(matcher: &PathMatch, broadly: bool, shape: &str) -> Option<bool> {
    if !shape.contains('{') {
        return Some(matches_path(matcher, broadly, shape));
    }
    let loose = stem(shape);
    match matcher {
        PathMatch::Any => Some(true),
        PathMatch::Exact(path) if broadly => compare(segments(stem(path)), Tail::End, loose, true),
        PathMatch::Exact(path) => compare(segments(path), Tail::End, shape, false),
        PathMatch::Prefix(path) => compare(segments(stem(path)), Tail::Any, shape, broadly),
        PathMatch::Regex(pattern) => {
            let (start, tail) = leading_segments(pattern.as_str())?;
            let on = |shape, ignore_case| compare(segments(&start), tail, shape, ignore_case);
            let strict = on(shape, false);
            if !broadly || strict == Some(true) {
                return strict;
            }
            (on(shape, true) == Some(false) && on(loose, true) == Some(false)).then_some(false)
        }
    }
}

/// What a matcher accepts after its leading segments.
#[derive(Clone, Copy)]
enum Tail {
    End,
    Any,
    Unknown,
}

/// Compares `shape` with the segments of a matcher, in which [`ID`] stands for any one segment.
fn compare<'a>(
    wanted: impl Iterator<Item = &'a str>, tail: Tail, shape: &str, ignore_case: bool,
) -> Option<bool> {
    let (mut found, mut result) = (segments(shape), Some(true));
    for wanted in wanted {
        let may_match = match found.next() {
            None => false,
            Some(REST) => return None,
            Some(found) if wanted == ID => !found.is_empty(),
            Some(ID) => {
                result = None;
                looks_like_id(wanted) || ignore_case && wanted.len() >= TOKEN_BYTES_MIN
            }
            Some(found) => found == wanted || ignore_case && found.eq_ignore_ascii_case(wanted),
        };
        if !may_match {
            return Some(false);
        }
    }
    match (tail, found.next()) {
        (Tail::Any, _) | (Tail::End, None) => result,
        (Tail::Unknown, _) | (Tail::End, Some(REST)) => None,
        (Tail::End, Some(_)) => Some(false),
    }
}

/// Returns the whole segments with which every match of `regex` begins, as far as they are literals
/// or [`ANY_SEGMENT`].
fn leading_segments(regex: &str) -> Option<(String, Tail)> {
    // An alternative or an optional slash can move the boundaries of segments.
    if !regex.starts_with('/') || ["|", "/?", "/*", "/+", "/{"].iter().any(|t| regex.contains(t)) {
        return None;
    }
    let is_literal = |byte: u8| byte.is_ascii_alphanumeric() || b"-_~:@=,".contains(&byte);
    let mut start = String::new();
    for segment in segments(&regex.replace(ANY_SEGMENT, ID)) {
        if segment != ID && !segment.split("\\.").flat_map(str::bytes).all(is_literal) {
            return Some((start, Tail::Unknown));
        }
        start.push('/');
        start.extend(segment.split('\\'));
    }
    Some((start, Tail::End))
}

fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').skip(1)
}

fn stem(path: &str) -> &str {
    path.strip_suffix('/').unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::inspect::visible_path;

    fn shape_of(path: &str) -> String {
        let mut shape = String::new();
        write(path, &mut shape);
        shape
    }

    #[test]
    fn identifiers_are_masked_and_grpc_names_are_kept() {
        for (path, shape) in [
            ("/", "/"),
            ("/orders/1001/items/", "/orders/{id}/items/"),
            ("/users/a@example.com", "/users/{id}"),
            ("/shop.v1.Orders/GetOrderByUserId", "/shop.v1.Orders/GetOrderByUserId"),
            ("/repos/a%2Fb/tags", "/repos/{...}"),
        ] {
            assert_eq!(shape_of(path), shape);
        }
        assert!(shape_of(&"/abc".repeat(500)).len() <= BYTES_MAX);
    }

    #[test]
    fn a_mask_is_undecided_only_where_it_matters() {
        let regex = |text: &str| PathMatch::Regex(text.to_owned().into());
        for (matcher, expected) in [
            (PathMatch::Prefix("/orders".into()), Some(true)),
            (PathMatch::Prefix("/orders/export".into()), Some(false)),
            (PathMatch::Prefix("/orders/7".into()), None),
            (PathMatch::Exact("/orders/7".into()), Some(false)),
            (regex("/orders/[^/]+/items"), Some(true)),
            (regex("/admin/.*"), Some(false)),
            (regex("/orders/[0-9]+/items"), None),
        ] {
            assert_eq!(matches(&matcher, false, "/orders/{id}/items"), expected, "{matcher:?}");
        }
    }

    fn joined(parts: &'static [&'static str]) -> impl Strategy<Value = String> {
        prop::collection::vec(select(parts), 0..4).prop_map(|parts| format!("/{}", parts.join("/")))
    }

    fn path() -> impl Strategy<Value = String> {
        let parts = &[
            "a",
            "a",
            "A",
            "7",
            "8",
            "",
            "a%2F7",
            "a;1",
            "%2561",
            "aBcDeFgHijklmnop",
            "abcdefghijklmnop",
        ];
        joined(parts).prop_map(|path| visible_path(&path).into_owned())
    }

    fn matcher() -> impl Strategy<Value = PathMatch> {
        let regex = joined(&["a", "A", "7", "", "[^/]+", "[0-9]+", ".*", "?a", "a|", "a?"]);
        prop_oneof![
            path().prop_map(PathMatch::Exact),
            path().prop_map(PathMatch::Prefix),
            regex.prop_map(|text| PathMatch::Regex(text.into())),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1_000))]
        #[test]
        fn a_definite_answer_is_right(
            matcher in matcher(), paths in prop::collection::vec(path(), 40), broadly: bool,
        ) {
            for (path, kept) in paths.iter().zip((0..5).cycle()) {
                let shape = truncate(&shape_of(path), kept);
                let wrong = !matches_path(&matcher, broadly, path);
                prop_assert_ne!(matches(&matcher, broadly, &shape), Some(wrong), "{} as {}", path, shape);
            }
        }
    }
}
