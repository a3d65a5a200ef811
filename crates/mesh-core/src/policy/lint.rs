//! Warnings about policy that is valid but probably not what its author meant.

use std::collections::BTreeSet;

use super::stripped_headers::stripped_header_warnings_except;
use super::{HttpMatch, PathMatch, PolicyObject, RuleKind, is_forwarding_header, unused};

/// Returns warnings about `objects`, each starting with its location. `context` is all known
/// policy.
pub fn lint<'a>(
    objects: impl Iterator<Item = &'a PolicyObject>,
    context: impl Iterator<Item = &'a PolicyObject>,
) -> impl Iterator<Item = String> {
    let behind_proxies: BTreeSet<_> = context
        .filter_map(|object| match object {
            PolicyObject::Options(service_options)
                if !service_options.options.trusted_proxies.is_empty() =>
            {
                Some(&service_options.service)
            }
            _ => None,
        })
        .collect();
    objects.flat_map(move |object| {
        let is_behind_proxy = behind_proxies.contains(object.service());
        let is_forwarded =
            move |name: &str| is_behind_proxy && is_forwarding_header(name.as_bytes());
        stripped_header_warnings_except(object, is_forwarded)
            .chain(unused(object))
            .chain(get_without_head(object))
            .chain(case_sensitive(object))
    })
}

/// Most frameworks run the GET handler for HEAD, and send its status and headers.
fn get_without_head(object: &PolicyObject) -> Option<String> {
    let PolicyObject::Rule(rule) = object else { return None };
    let lists =
        |matcher: &HttpMatch, method| matcher.methods.iter().any(|named| named.as_str() == method);
    let lets_head_pass = |get: &HttpMatch| {
        let same = |head: &HttpMatch| head.path == get.path && head.headers == get.headers;
        lists(get, "GET") && !rule.http.iter().any(|head| lists(head, "HEAD") && same(head))
    };
    (rule.id.kind == RuleKind::Deny && rule.http.iter().any(lets_head_pass)).then(|| {
        format!(
            "{}: {} denies GET but not HEAD, which most applications serve from the same handler: \
             add \"HEAD\" to methods",
            rule.origin, rule.id
        )
    })
}

/// A deny rule matches a path in any case, unless its regex requires capital letters.
fn case_sensitive(object: &PolicyObject) -> Option<String> {
    let PolicyObject::Rule(rule) = object else { return None };
    let has_capitals = |matcher: &HttpMatch| {
        let PathMatch::Regex(pattern) = &matcher.path else { return false };
        let text = format!("  {}", pattern.as_str());
        // A letter after `\` names a class, and the two after `%` are the digits of an escape.
        let is_literal = |window: &[u8]| !matches!(window, [_, b'\\' | b'%', _] | [b'%', _, _]);
        let is_capital =
            |window: &[u8]| window.last().is_some_and(u8::is_ascii_uppercase) && is_literal(window);
        !text.contains("(?i") && text.as_bytes().windows(3).any(is_capital)
    };
    (rule.id.kind == RuleKind::Deny && rule.http.iter().any(has_capitals)).then(|| {
        format!(
            "{}: {} has a path_regex with capital letters, but many applications ignore the case of \
             paths: begin it with (?i)",
            rule.origin, rule.id
        )
    })
}

#[cfg(test)]
mod tests {
    use crate::testing::file;

    #[test]
    fn deny_bypassable_by_method_or_case_is_reported() {
        let cases = [
            ("methods = ['GET']", Some("but not HEAD")),
            ("methods = ['GET', 'HEAD']", None),
            ("path_regex = '/Secret/.*'", Some("(?i)")),
            ("path_regex = '(?i)/Secret/.*'", None),
            (r"path_regex = '/a%2F\S+'", None),
        ];
        for (http, expected) in cases {
            let objects =
                file("a.toml", &format!("[[deny.app]]\nfrom = ['*']\nhttp = [{{ {http} }}]"))
                    .objects;
            let warnings: Vec<_> = super::lint(objects.iter(), objects.iter()).collect();
            assert_eq!(warnings.len(), usize::from(expected.is_some()), "{http}: {warnings:?}");
            assert!(warnings.iter().zip(expected).all(|(warning, part)| warning.contains(part)));
        }
    }
}
