//! Parses the request matches that rules and routes share.

use toml::de::DeValue;

use super::rule::sources;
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
    let query = table.get("query").map(|value| pairs(reader, "query", value, QueryMatch::of));
    let from = table.get("from").map(|value| sources(reader, value));
    let (query, from) = (query.unwrap_or_default(), from.unwrap_or_default());
    Some(RouteMatch { path, methods, headers, query, from })
}

fn request(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> HttpMatch {
    let methods = table.get("methods").map(|value| methods(reader, value)).unwrap_or_default();
    let path = path(reader, table);
    let headers = table.get("header").map(|value| pairs(reader, "header", value, HeaderMatch::of));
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
        let path = text.and_then(|text| reader.accept(value.span(), read(text)));
        found = Some((key, path.unwrap_or_default()));
    }
    found.map(|(_, path)| path).unwrap_or_default()
}

/// Parses a table that maps names to value matchers.
fn pairs<T>(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
    read: fn(&str, ValueMatch) -> Result<T, InvalidMatch>,
) -> Vec<T> {
    let expected = "a table such as { \"x-canary\" = \"1\" }";
    let Some(table) = reader.table(key, value, expected) else { return Vec::new() };
    let count = table.entries.len();
    if count == 0 || count > MATCH_PARTS_MAX {
        let message = format!("{key} has {count} pairs, expected 1 to {MATCH_PARTS_MAX}");
        reader.error(table.span.clone(), message);
    }
    let mut pairs = Vec::with_capacity(count);
    for (name, span, value) in table.iter() {
        if let Some(matcher) = value_match(reader, &format!("{key} {name:?}"), value) {
            pairs.extend(reader.accept(span, read(name, matcher)));
        }
    }
    pairs
}

/// Parses a value matcher: a string for an exact match, or a table.
fn value_match(reader: &mut TomlReader<'_>, label: &str, value: &Value<'_>) -> Option<ValueMatch> {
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
