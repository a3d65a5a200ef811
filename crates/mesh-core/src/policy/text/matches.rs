//! Parses the request matches that rules and routes share.

use toml::de::DeValue;

use super::rule::sources;
use super::values::{encode_non_ascii, header_entries};
use crate::limits::MATCH_PARTS_MAX;
use crate::policy::{
    HeaderMatch, HttpMatch, InvalidMatch, Method, PathMatch, Pattern, QueryMatch, RouteMatch,
    ValueMatch,
};
use crate::tomltext::{Keys, Table, TomlReader, Value};

const MATCH: Keys = Keys {
    known: &["methods", "path", "path_prefix", "path_regex", "header"],
    reserved: &["cookie", "host", "query"],
};
const ROUTE: Keys = Keys {
    known: &["methods", "path", "path_prefix", "path_regex", "header", "query", "from"],
    reserved: &["cookie", "host"],
};
const VALUE: Keys =
    Keys { known: &["present", "exact", "prefix", "regex", "ignore_case"], reserved: &[] };
const EXPECTED: &str = "a table such as { path_prefix = \"/v2\" }";

/// Parses `{ methods, path | path_prefix | path_regex, header }`. Returns `None` if the value is
/// not a table.
pub(super) fn read_match(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<HttpMatch> {
    let table = reader.table(key, value, EXPECTED)?;
    reader.keys(&table, &MATCH);
    Some(request(reader, &table))
}

/// Parses a route's match, which may also use the query and the caller.
pub(super) fn read_route_match(
    reader: &mut TomlReader<'_>, value: &Value<'_>,
) -> Option<RouteMatch> {
    let table = reader.table("match", value, EXPECTED)?;
    reader.keys(&table, &ROUTE);
    let HttpMatch { methods, path, headers } = request(reader, &table);
    let query = table.get("query").map(|value| query(reader, value));
    let from = table.get("from").map(|value| sources(reader, value));
    let (query, from) = (query.unwrap_or_default(), from.unwrap_or_default());
    Some(RouteMatch { path, methods, headers, query, from })
}

/// Parses `unless`: one match, or a list of them.
pub(in crate::policy) fn unless(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<Vec<RouteMatch>> {
    let items = match value.get_ref() {
        DeValue::Array(_) => reader.array(key, value, EXPECTED, MATCH_PARTS_MAX)?,
        _ => std::slice::from_ref(value),
    };
    let read = |item: &Value<'_>| match read_route_match(reader, item)? {
        found if found == RouteMatch::default() || !found.from.is_empty() => {
            reader.mismatch(key, item, "a condition on methods, the path, headers or the query")
        }
        found => Some(found),
    };
    Some(items.iter().filter_map(read).collect())
}

pub(in crate::policy) fn print_unless(matches: &[RouteMatch]) -> String {
    crate::tomltext::list(matches.iter().map(super::print_route_match))
}

fn request(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> HttpMatch {
    let methods = table.get("methods").map(|value| methods(reader, value)).unwrap_or_default();
    let path = path(reader, table);
    let headers = table.get("header").map(|value| headers(reader, value));
    HttpMatch { methods, path, headers: headers.unwrap_or_default() }
}

fn methods(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Vec<Method> {
    let expected = "a list such as [\"GET\"]; leave the key out for any method";
    let Some(items) = reader.array("methods", value, expected, MATCH_PARTS_MAX) else {
        return Vec::new();
    };
    items
        .iter()
        .filter_map(|item| reader.parsed("method", item, "a string such as \"GET\""))
        .collect()
}

fn path(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> PathMatch {
    type Read = fn(&str) -> Result<PathMatch, InvalidMatch>;
    let forms: [(&str, Read); 3] = [
        ("path", PathMatch::exact),
        ("path_prefix", PathMatch::prefix),
        ("path_regex", |text| Pattern::new(text).map(PathMatch::Regex)),
    ];
    let given = forms.iter().filter_map(|(key, read)| table.get(key).map(|v| (*key, read, v)));
    let mut found: Option<(&str, PathMatch)> = None;
    for (key, read, value) in given {
        if let Some((other, _)) = found {
            let message = format!("{other} and {key} are both given, expected one of them");
            reader.error(value.span(), message);
            break;
        }
        let text = reader.string(key, value, "a string such as \"/v2\"");
        let path = text.and_then(|text| match better_path(key, text) {
            Some(expected) => reader.mismatch(key, value, &expected),
            None => reader.accept(value.span(), read(text)),
        });
        found = Some((key, path.unwrap_or_default()));
    }
    found.map(|(_, path)| path).unwrap_or_default()
}

/// Returns what to write instead of a path template such as `/users/{id}`, or of a path with
/// characters outside ASCII.
fn better_path(key: &str, text: &str) -> Option<String> {
    if key == "path_regex" {
        return None;
    }
    let is_parameter = |segment: &str| segment.starts_with('{') && segment.ends_with('}');
    if !text.split('/').any(is_parameter) {
        return encode_non_ascii(text).map(|path| format!("its canonical form {path:?}"));
    }
    let segments = text.split('/').map(|segment| match is_parameter(segment) {
        true => "[^/]+".to_owned(),
        false => regex::escape(segment),
    });
    let mut pattern = segments.collect::<Vec<_>>().join("/");
    if key == "path_prefix" {
        pattern = format!("{}(/.*)?", pattern.trim_end_matches('/'));
    }
    Some(format!("a literal path: for parameters, write path_regex = {pattern:?}"))
}

fn headers(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Vec<HeaderMatch> {
    let Some(table) = pairs(reader, "header", value) else { return Vec::new() };
    let mut headers = Vec::new();
    for (name, span, value) in header_entries(reader, &table) {
        let Some(mut matcher) = value_match(reader, &format!("header {name:?}"), value) else {
            continue;
        };
        // Policy sees the host in lower case, so any other spelling would never match.
        if name == "host"
            && let ValueMatch::Exact { text, .. } | ValueMatch::Prefix { text, .. } = &mut matcher
        {
            text.make_ascii_lowercase();
        }
        headers.extend(reader.accept(span, HeaderMatch::of(&name, matcher)));
    }
    headers
}

fn query(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Vec<QueryMatch> {
    let Some(table) = pairs(reader, "query", value) else { return Vec::new() };
    let mut parameters = Vec::new();
    for (name, span, value) in table.iter() {
        if let Some(matcher) = value_match(reader, &format!("query {name:?}"), value) {
            parameters.extend(reader.accept(span, QueryMatch::of(name, matcher)));
        }
    }
    parameters
}

/// Reads a table that maps names to value matchers, and checks its size.
fn pairs<'a, 't>(
    reader: &mut TomlReader<'_>, key: &str, value: &'a Value<'t>,
) -> Option<Table<'a, 't>> {
    let table = reader.table(key, value, "a table such as { \"x-canary\" = \"1\" }")?;
    let count = table.entries.len();
    if count == 0 || count > MATCH_PARTS_MAX {
        let message = format!("{key} has {count} pairs, expected 1 to {MATCH_PARTS_MAX}");
        reader.error(table.span.clone(), message);
    }
    Some(table)
}

/// Returns whether `value` is a table with a key of a value matcher. `suffix` counts as one, so
/// that it gets an error instead of naming a nested claim.
pub(super) fn is_value_match(value: &Value<'_>) -> bool {
    let mut keys = VALUE.known.iter().chain(&["suffix"]);
    value.get_ref().as_table().is_some_and(|table| keys.any(|key| table.contains_key(*key)))
}

/// Parses a value matcher: a string for an exact match, or a table.
pub(super) fn value_match(
    reader: &mut TomlReader<'_>, label: &str, value: &Value<'_>,
) -> Option<ValueMatch> {
    let DeValue::Table(_) = value.get_ref() else {
        let expected = "a string, or a table such as { prefix = \"a\" }";
        return reader.string(label, value, expected).map(ValueMatch::exact);
    };
    let table = reader.table(label, value, "a table")?;
    reader.keys(&table, &VALUE);
    let mut flag = |key| {
        table.get(key).map(|value| match value.get_ref() {
            DeValue::Boolean(true) => true,
            _ => reader.mismatch(key, value, "true; leave the key out otherwise").unwrap_or(false),
        })
    };
    let (present, ignore_case) = (flag("present"), flag("ignore_case").unwrap_or(false));
    let mut text = |key| {
        let value = table.get(key)?;
        reader.string(key, value, "a string").map(|text| (text.to_owned(), value.span()))
    };
    match (present, text("exact"), text("prefix"), text("regex")) {
        (Some(_), None, None, None) if !ignore_case => Some(ValueMatch::Present),
        (None, Some((text, _)), None, None) => Some(ValueMatch::Exact { text, ignore_case }),
        (None, None, Some((text, _)), None) => Some(ValueMatch::Prefix { text, ignore_case }),
        (None, None, None, Some((text, span))) => {
            // Normalize to the `(?i)` flag, which is also the only form that path_regex has.
            let text = if ignore_case { format!("(?i){text}") } else { text };
            reader.accept(span, Pattern::new(&text)).map(ValueMatch::Regex)
        }
        _ => {
            let message = format!("{label} needs one of present, exact, prefix and regex");
            reader.error(table.span, message);
            None
        }
    }
}
