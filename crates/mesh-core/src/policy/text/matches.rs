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
    later: &["cookie", "host", "query"],
};
const ROUTE: Keys = Keys {
    known: &["methods", "path", "path_prefix", "path_regex", "header", "query", "from"],
    later: &["cookie", "host"],
};
const VALUE: Keys =
    Keys { known: &["present", "exact", "prefix", "regex", "ignore_case"], later: &[] };
const EXPECTED: &str = "a table such as { path_prefix = \"/v2\" }";

/// Parses `{ methods, path | path_prefix | path_regex, header }`. Returns `None` if the value is
/// not a table.
pub(super) fn read_match(
    walk: &mut TomlReader<'_>, what: &str, value: &Value<'_>,
) -> Option<HttpMatch> {
    let table = walk.table(what, value, EXPECTED)?;
    walk.keys(&table, &MATCH);
    Some(request(walk, &table))
}

/// Parses a route's match, which may also use the query and the caller.
pub(super) fn read_route_match(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<RouteMatch> {
    let table = walk.table("match", value, EXPECTED)?;
    walk.keys(&table, &ROUTE);
    let HttpMatch { methods, path, headers } = request(walk, &table);
    let query = table.get("query").map(|value| pairs(walk, "query", value, QueryMatch::of));
    let from = table.get("from").map(|value| sources(walk, value));
    let (query, from) = (query.unwrap_or_default(), from.unwrap_or_default());
    Some(RouteMatch { path, methods, headers, query, from })
}

fn request(walk: &mut TomlReader<'_>, table: &Table<'_, '_>) -> HttpMatch {
    let methods = table.get("methods").map(|value| methods(walk, value)).unwrap_or_default();
    let path = path(walk, table);
    let headers = table.get("header").map(|value| pairs(walk, "header", value, HeaderMatch::of));
    HttpMatch { methods, path, headers: headers.unwrap_or_default() }
}

fn methods(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Vec<Method> {
    let expected = "a list such as [\"GET\"]; leave the key out for any method";
    let Some(items) = walk.array("methods", value, expected, MATCH_PARTS_MAX) else {
        return Vec::new();
    };
    items
        .iter()
        .filter_map(|item| walk.parsed("method", item, "a string such as \"GET\""))
        .collect()
}

fn path(walk: &mut TomlReader<'_>, table: &Table<'_, '_>) -> PathMatch {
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
            walk.error(value.span(), message);
            break;
        }
        let text = walk.string(key, value, "a string such as \"/v2\"");
        let path = text.and_then(|text| walk.accept(value.span(), read(text)));
        found = Some((key, path.unwrap_or_default()));
    }
    found.map(|(_, path)| path).unwrap_or_default()
}

/// Parses a table that maps names to value matchers.
fn pairs<T>(
    walk: &mut TomlReader<'_>, what: &str, value: &Value<'_>,
    read: fn(&str, ValueMatch) -> Result<T, InvalidMatch>,
) -> Vec<T> {
    let expected = "a table such as { \"x-canary\" = \"1\" }";
    let Some(table) = walk.table(what, value, expected) else { return Vec::new() };
    let found = table.entries.len();
    if found == 0 || found > MATCH_PARTS_MAX {
        let message = format!("{what} has {found} pairs, expected 1 to {MATCH_PARTS_MAX}");
        walk.error(table.span.clone(), message);
    }
    let mut pairs = Vec::with_capacity(found);
    for (name, span, value) in table.iter() {
        if let Some(wanted) = value_match(walk, &format!("{what} {name:?}"), value) {
            pairs.extend(walk.accept(span, read(name, wanted)));
        }
    }
    pairs
}

/// Parses a value matcher: a string for an exact match, or a table.
fn value_match(walk: &mut TomlReader<'_>, what: &str, value: &Value<'_>) -> Option<ValueMatch> {
    let DeValue::Table(_) = value.get_ref() else {
        let expected = "a string, or a table such as { prefix = \"a\" }";
        return walk.string(what, value, expected).map(ValueMatch::exact);
    };
    let table = walk.table(what, value, "a table")?;
    walk.keys(&table, &VALUE);
    let mut flag = |key| {
        table.get(key).map(|value| match value.get_ref() {
            DeValue::Boolean(true) => true,
            _ => walk.mismatch(key, value, "true; leave the key out otherwise").unwrap_or(false),
        })
    };
    let (present, ignore_case) = (flag("present"), flag("ignore_case").unwrap_or(false));
    let mut text = |key| {
        let value = table.get(key)?;
        walk.string(key, value, "a string").map(|text| (text.to_owned(), value.span()))
    };
    match (present, text("exact"), text("prefix"), text("regex")) {
        (Some(_), None, None, None) if !ignore_case => Some(ValueMatch::Present),
        (None, Some((text, _)), None, None) => Some(ValueMatch::Exact { text, ignore_case }),
        (None, None, Some((text, _)), None) => Some(ValueMatch::Prefix { text, ignore_case }),
        (None, None, None, Some((text, span))) => {
            // Normalize to the `(?i)` flag, which is also the only form that path_regex has.
            let text = if ignore_case { format!("(?i){text}") } else { text };
            walk.accept(span, Pattern::new(&text)).map(ValueMatch::Regex)
        }
        _ => {
            let message = format!("{what} needs one of present, exact, prefix and regex");
            walk.error(table.span, message);
            None
        }
    }
}
