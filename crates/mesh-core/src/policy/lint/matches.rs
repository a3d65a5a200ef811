//! Warnings about matches that are written for another proxy or contain a typo, and therefore miss
//! the requests that they are meant for.

use regex_syntax::hir::{Class, ClassBytes, Hir, HirKind};

use super::anchors::{Purpose, anchored, is_search, parse, searching};
use crate::path::{Escapes, canonical_with};
use crate::policy::{
    DirectResponse, HeaderMatch, HttpMatch, Method, Origin, PathMatch, PolicyObject, RouteMatch,
    RuleKind, ValueMatch,
};
use crate::tomltext::nearest;

/// The methods of RFC 9110 and RFC 5789.
const COMMON_METHODS: [&str; 9] =
    ["get", "head", "post", "put", "delete", "connect", "options", "trace", "patch"];

/// Returns a warning for each suspicious path, method, header and parameter in `object`.
pub(super) fn warnings(object: &PolicyObject) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut check = |origin: &Origin, problems: Vec<String>| {
        let locate = |problem| format!("{origin}: {} has {problem}", object.id());
        warnings.extend(problems.into_iter().map(locate));
    };
    match object {
        PolicyObject::Service(_) | PolicyObject::Site(_) => {
            for route in object.routes() {
                let blocks = matches!(&route.steering.answer, Some(DirectResponse::Respond(it)) if it.status >= 400);
                let purpose = if blocks { Purpose::Block } else { Purpose::Select };
                check(&route.origin, route_problems(&route.matches, purpose));
            }
        }
        PolicyObject::Rule(rule) => {
            let purpose =
                if rule.id.kind == RuleKind::Deny { Purpose::Deny } else { Purpose::Select };
            rule.http.iter().for_each(|http| check(&rule.origin, http_problems(http, purpose)));
        }
        PolicyObject::Limit(limit) => {
            limit
                .http
                .iter()
                .for_each(|http| check(&limit.origin, http_problems(http, Purpose::Select)));
        }
        PolicyObject::External(_)
        | PolicyObject::Options(_)
        | PolicyObject::Issuer(_)
        | PolicyObject::Acme(_)
        | PolicyObject::Extension(_) => {}
    }
    warnings
}

fn route_problems(route: &RouteMatch, purpose: Purpose) -> Vec<String> {
    let parameters = route
        .query
        .iter()
        .filter_map(|one| value_problem("parameter", &one.name, &one.value, purpose));
    problems(&route.path, &route.methods, &route.headers, purpose).chain(parameters).collect()
}

fn http_problems(http: &HttpMatch, purpose: Purpose) -> Vec<String> {
    problems(&http.path, &http.methods, &http.headers, purpose).collect()
}

fn problems(
    path: &PathMatch, methods: &[Method], headers: &[HeaderMatch], purpose: Purpose,
) -> impl Iterator<Item = String> {
    let methods = methods.iter().filter_map(method_problem);
    let headers = headers.iter().filter_map(move |header| header_problem(header, purpose));
    path_problem(path, purpose).into_iter().chain(methods).chain(headers)
}

fn header_problem(HeaderMatch { name, value }: &HeaderMatch, purpose: Purpose) -> Option<String> {
    // Clients send a literal `*` in these (RFC 9110 §12.5 and §13.1).
    let has_stars =
        name.starts_with("accept") || matches!(name.as_str(), "if-match" | "if-none-match");
    if has_stars && !matches!(value, ValueMatch::Regex(_)) {
        return None;
    }
    value_problem("header", name, value, purpose)
}

/// Istio reads `*` in a value as a prefix, suffix or presence match. The value may be a secret, so
/// the warning does not repeat it.
fn value_problem(kind: &str, name: &str, value: &ValueMatch, purpose: Purpose) -> Option<String> {
    if matches!(value, ValueMatch::Regex(pattern) if is_search(pattern.as_str(), purpose)) {
        // A parameter is decoded, and so can have a newline.
        let fix = "put it between (?s).*(?: and ).* to match a part, or else between ^(?: and )$";
        return Some(format!(
            "a regex for the {kind} {name:?}, which must match the whole value: {fix}"
        ));
    }
    let (ValueMatch::Exact { text, .. } | ValueMatch::Prefix { text, .. }) = value else {
        return None;
    };
    let fix = match text.split_once('*')? {
        ("", "") => "write { present = true }",
        _ => "use { regex = \"...\" }, with .* in its place, or with [*] for the character",
    };
    Some(format!("a '*' in the value of the {kind} {name:?}, which is not a wildcard: {fix}"))
}

fn path_problem(path: &PathMatch, purpose: Purpose) -> Option<String> {
    match path {
        PathMatch::Any => None,
        PathMatch::Exact(path) | PathMatch::Prefix(path) => literal_problem(path),
        PathMatch::Regex(pattern) => regex_problem(pattern.as_str(), purpose),
    }
}

fn literal_problem(path: &str) -> Option<String> {
    let stem = path.trim_end_matches('*');
    let problem = if path.contains('*') && stem.ends_with('/') && !stem.contains('*') {
        format!("'*' is not a wildcard: write path_prefix = {stem:?}")
    } else if path.contains('*') {
        "'*' is not a wildcard: use path_regex, with [^/]* or .* in its place".to_owned()
    } else {
        let name = path.split('/').find(|segment| segment.len() > 1 && segment.starts_with(':'))?;
        format!("{name:?} is not a parameter: use path_regex, with [^/]+ in its place")
    };
    Some(format!("the path {path:?}, in which {problem}"))
}

/// Recognizes globs, and patterns that are written to search a path rather than match all of it.
fn regex_problem(pattern: &str, purpose: Purpose) -> Option<String> {
    let body = pattern.trim_start_matches("(?i)");
    let start = body.trim_start_matches(['^', '(']).trim_start_matches("?:");
    let starts_mid_path =
        start.starts_with(|c: char| c.is_ascii_alphanumeric()) || start.starts_with("\\.");
    let problem = if let Some(problem) = foreign_syntax(body) {
        problem.to_owned()
    } else if let Some((letter, escape)) = never_in_a_path(pattern) {
        format!("but paths have {escape} in place of {letter:?}: write that")
    } else if starts_mid_path {
        // Apache anchors such a pattern at the start of a file's name.
        let fixed = searching(&pattern.replacen(
            '^',
            "/",
            usize::from(body.trim_start_matches('(').starts_with('^')),
        ));
        format!("which must match the whole path from its first slash: write {fixed:?}")
    } else if is_search(pattern, purpose) {
        let (part, whole) = (searching(pattern), anchored(pattern));
        format!(
            "which must match the whole path: write {part:?} to match a part as nginx does, or else {whole:?}"
        )
    } else {
        return None;
    };
    Some(format!("path_regex = {pattern:?}, {problem}"))
}

/// Recognizes what other products put in or around a pattern, and a regex reads differently.
fn foreign_syntax(pattern: &str) -> Option<&'static str> {
    let start = pattern.trim_start_matches('^');
    let is_parameter = |segment: &str| {
        segment.strip_prefix(':').is_some_and(|name| name.starts_with(char::is_alphabetic))
    };
    Some(if start.starts_with(['~', '=']) {
        "which starts with a modifier of nginx or Kong: remove it, and write (?i) for ~*"
    } else if ["/^", "#^", "@^", "!^"].iter().any(|opening| pattern.starts_with(opening)) {
        "which is between delimiters: remove them, and put flags first, as in (?i)"
    } else if start.starts_with("http") && start.contains(':') {
        "but a path has no scheme or host: start at its first slash"
    } else if pattern.ends_with("/*") || ["/**", "/*/", "/*."].iter().any(|it| pattern.contains(it))
    {
        "in which /* matches only slashes: write /.* for the paths below, or /[^/]* for one segment"
    } else if pattern.split('/').any(is_parameter) {
        "in which a name after a colon is not a parameter: write [^/]+ in its place"
    } else if parse(pattern).is_some_and(|hir| needs_query(&hir)) {
        "but a path ends before the query: remove that, or use a route, which can match it"
    } else {
        return None;
    })
}

/// Returns whether every match of `hir` has a question mark.
fn needs_query(hir: &Hir) -> bool {
    match hir.kind() {
        HirKind::Literal(literal) => literal.0.contains(&b'?'),
        HirKind::Repetition(repeated) => repeated.min > 0 && needs_query(&repeated.sub),
        HirKind::Capture(group) => needs_query(&group.sub),
        HirKind::Concat(parts) => parts.iter().any(needs_query),
        HirKind::Alternation(all) => all.iter().all(needs_query),
        HirKind::Empty | HirKind::Class(_) | HirKind::Look(_) => false,
    }
}

/// Returns a character of `pattern` that canonical paths escape, with its escape.
fn never_in_a_path(pattern: &str) -> Option<(char, String)> {
    literal_bytes(&parse(pattern)?).into_iter().find_map(|byte| {
        let (letter, escape) = (char::from(byte), format!("%{byte:02X}"));
        let sent = format!("/a{letter}a").replace(' ', "%20");
        let is_escaped =
            canonical_with(&sent, &Escapes::ALL).is_ok_and(|path| path.contains(&escape));
        (is_escaped && letter != '%' && !pattern.contains(&escape)).then_some((letter, escape))
    })
}

fn literal_bytes(hir: &Hir) -> Vec<u8> {
    /// The parser turns `<|>` into a class. A larger one is no list of characters.
    const LISTED_MAX: usize = 16;
    if let HirKind::Literal(literal) = hir.kind() {
        literal.0.to_vec()
    } else if let HirKind::Class(class) = hir.kind() {
        let ranges = match class {
            Class::Bytes(class) => Some(class.clone()),
            Class::Unicode(class) => class.to_byte_class(),
        };
        let ranges = ranges.iter().flat_map(ClassBytes::iter);
        let bytes = Vec::from_iter(ranges.flat_map(|range| range.start()..=range.end()));
        if bytes.len() <= LISTED_MAX { bytes } else { Vec::new() }
    } else {
        hir.kind().subs().iter().flat_map(literal_bytes).collect()
    }
}

/// Applications may define their own methods, so only a near miss of a common one is reported.
fn method_problem(method: &Method) -> Option<String> {
    if matches!(method.as_str(), "ANY" | "ALL") {
        return Some(format!("the method \"{method}\": to match every method, leave methods out"));
    }
    let meant = nearest(method.as_str(), &COMMON_METHODS)?.to_ascii_uppercase();
    (meant != method.as_str())
        .then(|| format!("the unknown method \"{method}\": did you mean {meant:?}?"))
}
