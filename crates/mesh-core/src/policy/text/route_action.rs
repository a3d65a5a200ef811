//! Parses route actions and fault injection.

mod print;

pub(super) use print::{print_fault, print_fields, print_steering};
use toml::de::DeValue;

use super::direct_response;
use super::direct_response::status;
use super::rule::sources;
use crate::limits::{FAULT_DELAY_MS_MAX, MATCH_PARTS_MAX};
use crate::path::{canonical, host_and_port};
use crate::policy::{
    Abort, Cors, Delay, DirectResponse, Fault, Field, FieldChanges, HeaderChanges, Mirror,
    PathMatch, Percent, Redirect, Respond, Rewrite, RouteActions, Scheme, Throttle, header_name,
    origin,
};
use crate::tomltext::{Keys, Table, TomlReader, Value};

const REDIRECT: Keys = Keys { known: &["scheme", "host", "path", "status"], later: &[] };
const RESPOND: Keys = Keys { known: &["status", "body", "grpc", "message", "headers"], later: &[] };
const REWRITE: Keys = Keys { known: &["path_prefix", "host"], later: &["path_regex"] };
const HEADERS: Keys = Keys { known: &["request", "response"], later: &[] };
const CHANGES: Keys = Keys { known: &["set", "add", "remove"], later: &[] };
const CORS: Keys = Keys {
    known: &["origins", "methods", "headers", "expose", "credentials", "max_age"],
    later: &[],
};
const MIRROR: Keys = Keys { known: &["service", "subset", "percent"], later: &[] };
const FAULT: Keys = Keys { known: &["abort", "delay", "bandwidth", "from"], later: &[] };
const ABORT: Keys = Keys { known: &["status", "grpc", "percent"], later: &[] };
const DELAY: Keys = Keys { known: &["time", "percent"], later: &[] };
const THROTTLE: Keys = Keys { known: &["rate", "percent"], later: &[] };

const SCHEMES: [(&str, Scheme); 2] = [("http", Scheme::Http), ("https", Scheme::Https)];
const REDIRECTS: [u32; 5] = [301, 302, 303, 307, 308];
const MAX_AGE_MS_MAX: u64 = 24 * 3_600_000;

/// Parses the actions of the route in `table`, whose path match is `matched`.
pub(super) fn read(
    walk: &mut TomlReader<'_>, table: &Table<'_, '_>, matched: &PathMatch,
) -> RouteActions {
    let answer = direct_response(walk, table);
    if has_direct_response(table) {
        for key in ["to", "rewrite", "mirror"] {
            if let Some(value) = table.get(key) {
                let message = format!("{key} cannot be combined with redirect or respond");
                walk.error(value.span(), message);
            }
        }
    }
    RouteActions {
        answer,
        rewrite: table.get("rewrite").and_then(|value| rewrite(walk, value, matched)),
        headers: table.get("headers").map(|value| headers(walk, value)).unwrap_or_default(),
        cors: table.get("cors").and_then(|value| cors(walk, value)),
        mirror: table.get("mirror").and_then(|value| mirror(walk, value)),
        fault: table.get("fault").and_then(|value| fault(walk, value)),
    }
}

/// Returns whether the route in `table` has a direct response.
pub(super) fn has_direct_response(table: &Table<'_, '_>) -> bool {
    ["redirect", "respond"].iter().any(|key| table.get(key).is_some())
}

fn direct_response(walk: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Option<DirectResponse> {
    match (table.get("redirect"), table.get("respond")) {
        (None, None) => None,
        (Some(value), None) => redirect(walk, value).map(DirectResponse::Redirect),
        (None, Some(value)) => respond(walk, value).map(DirectResponse::Respond),
        (Some(_), Some(value)) => {
            let message = "redirect and respond are both given, expected one of them";
            walk.error(value.span(), message.to_owned());
            None
        }
    }
}

fn redirect(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Redirect> {
    let table = walk.table("redirect", value, "a table such as { path = \"/new\" }")?;
    walk.keys(&table, &REDIRECT);
    let scheme = table.get("scheme").and_then(|value| walk.choice("scheme", value, &SCHEMES));
    let host = table.get("host").and_then(|value| host(walk, value));
    let path = table.get("path").and_then(|value| path(walk, "path", value));
    let status = table.get("status").map(|value| {
        let status = walk.integer("status", value, 301..=308)?;
        if REDIRECTS.contains(&status) {
            Some(status)
        } else {
            walk.mismatch("status", value, "301, 302, 303, 307 or 308")
        }
    });
    if !["scheme", "host", "path"].iter().any(|key| table.get(key).is_some()) {
        let message = "redirect has no target, expected scheme, host or path";
        walk.missing(table.span, message.to_owned());
    }
    let status = status.flatten().and_then(|status| u16::try_from(status).ok());
    // The default is 307, which preserves the method and is not cached.
    Some(Redirect { scheme, host, path, status: status.unwrap_or(307) })
}

fn respond(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Respond> {
    let table = walk.table("respond", value, "a table such as { status = 404 }")?;
    walk.keys(&table, &RESPOND);
    if table.get("status").or(table.get("grpc")).is_none() {
        walk.missing(table.span.clone(), "respond has no status, expected such as 404".to_owned());
    }
    Some(direct_response::read(walk, &table))
}

/// Parses a canonical host with an optional port.
fn host(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<String> {
    let text = walk.string("host", value, "a string such as \"new.example\"")?;
    let (name, port) = walk.accept(value.span(), host_and_port(text))?;
    let canonical = match port {
        Some(port) => format!("{name}:{port}"),
        None => name.into_owned(),
    };
    if canonical != text {
        return walk.mismatch("host", value, &format!("its canonical form {canonical:?}"));
    }
    Some(canonical)
}

fn path(walk: &mut TomlReader<'_>, what: &str, value: &Value<'_>) -> Option<String> {
    let text = walk.string(what, value, "a string such as \"/v2\"")?;
    let canonical = walk.accept(value.span(), canonical(text))?;
    if canonical != text {
        return walk.mismatch(what, value, &format!("its canonical form {canonical:?}"));
    }
    Some(canonical.into_owned())
}

fn rewrite(walk: &mut TomlReader<'_>, value: &Value<'_>, matched: &PathMatch) -> Option<Rewrite> {
    let table = walk.table("rewrite", value, "a table such as { path_prefix = \"/\" }")?;
    walk.keys(&table, &REWRITE);
    if let (Some(value), PathMatch::Regex(_)) = (table.get("path_prefix"), matched) {
        let message =
            "rewrite.path_prefix replaces the matched prefix, so it cannot be used with path_regex";
        walk.error(value.span(), message.to_owned());
    }
    let path_prefix = table.get("path_prefix").and_then(|v| path(walk, "path_prefix", v));
    let host = table.get("host").and_then(|value| host(walk, value));
    if table.entries.is_empty() {
        walk.missing(table.span, "rewrite is empty, expected path_prefix or host".to_owned());
    }
    Some(Rewrite { path_prefix, host })
}

fn headers(walk: &mut TomlReader<'_>, value: &Value<'_>) -> HeaderChanges {
    let expected = "a table such as { request = { set = { x-tier = \"gold\" } } }";
    let Some(table) = walk.table("headers", value, expected) else {
        return HeaderChanges::default();
    };
    walk.keys(&table, &HEADERS);
    let mut read = |key| table.get(key).map(|value| changes(walk, key, value)).unwrap_or_default();
    HeaderChanges { request: read("request"), response: read("response") }
}

fn changes(walk: &mut TomlReader<'_>, what: &str, value: &Value<'_>) -> FieldChanges {
    let expected = "a table such as { set = { x-tier = \"gold\" }, remove = [\"x-debug\"] }";
    let Some(table) = walk.table(what, value, expected) else { return FieldChanges::default() };
    walk.keys(&table, &CHANGES);
    FieldChanges {
        set: table.get("set").map(|value| fields(walk, "set", value)).unwrap_or_default(),
        add: table.get("add").map(|value| fields(walk, "add", value)).unwrap_or_default(),
        remove: table.get("remove").map(|v| parsed_list(walk, "remove", v)).unwrap_or_default(),
    }
}

/// Parses a table of headers.
pub(super) fn fields(walk: &mut TomlReader<'_>, what: &str, value: &Value<'_>) -> Vec<Field> {
    let expected = "a table such as { x-tier = \"gold\" }";
    let Some(table) = walk.table(what, value, expected) else { return Vec::new() };
    let found = table.entries.len();
    if found > MATCH_PARTS_MAX {
        let message = format!("{what} has {found} pairs, expected at most {MATCH_PARTS_MAX}");
        walk.error(table.span.clone(), message);
    }
    let mut fields = Vec::with_capacity(found);
    for (name, span, value) in table.iter() {
        if let Some(text) = walk.string(&format!("header {name:?}"), value, "a string") {
            fields.extend(walk.accept(span, Field::new(name, text)));
        }
    }
    fields
}

/// Parses a list of strings, each as a `T`.
fn parsed_list<T: std::str::FromStr<Err: std::fmt::Display>>(
    walk: &mut TomlReader<'_>, what: &str, value: &Value<'_>,
) -> Vec<T> {
    let items = walk.array(what, value, "a list of strings", MATCH_PARTS_MAX).unwrap_or_default();
    items.iter().filter_map(|item| walk.parsed(what, item, "a string")).collect()
}

fn cors(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Cors> {
    let expected = "a table such as { origins = [\"https://shop.example\"] }";
    let table = walk.table("cors", value, expected)?;
    walk.keys(&table, &CORS);
    let Some(given) = table.get("origins") else {
        walk.missing(table.span, format!("cors has no origins, expected {expected}"));
        return None;
    };
    let items = walk.array("origins", given, "a list of origins, or [\"*\"]", MATCH_PARTS_MAX);
    let mut origins = Vec::new();
    for item in items.unwrap_or_default() {
        if let Some(text) = walk.string("origin", item, "a string") {
            origins.extend(walk.accept(item.span(), origin(text)));
        }
    }
    let credentials = table.get("credentials").is_some_and(|value| match value.get_ref() {
        DeValue::Boolean(flag) => *flag,
        _ => walk.mismatch("credentials", value, "true or false").unwrap_or(false),
    });
    let mut names = |key| match table.get(key) {
        Some(value) => names(walk, key, value),
        None => Vec::new(),
    };
    let (headers, expose) = (names("headers"), names("expose"));
    let lists = [("origins", &origins), ("headers", &headers), ("expose", &expose)];
    for (key, _) in lists.iter().filter(|(_, all)| credentials && all.iter().any(|one| one == "*"))
    {
        let message = format!(
            "{key} has \"*\", which browsers do not treat as a wildcard when credentials = true"
        );
        walk.error(table.get(key).map_or(table.span.clone(), Value::span), message);
    }
    let methods = table.get("methods").map(|value| parsed_list(walk, "methods", value));
    let max_age =
        table.get("max_age").and_then(|v| walk.duration("max_age", v, 0..=MAX_AGE_MS_MAX));
    let max_age_s = max_age.and_then(|ms| u32::try_from(ms / 1000).ok());
    let methods = methods.unwrap_or_default();
    Some(Cors { origins, methods, headers, expose, credentials, max_age_s })
}

/// Parses a list of header names or `*`. Reserved names are allowed, because these headers are not
/// changed.
fn names(walk: &mut TomlReader<'_>, what: &str, value: &Value<'_>) -> Vec<String> {
    let items = walk.array(what, value, "a list of names, or [\"*\"]", MATCH_PARTS_MAX);
    let mut names = Vec::new();
    for item in items.unwrap_or_default() {
        match walk.string(what, item, "a string") {
            Some("*") => names.push("*".to_owned()),
            Some(name) => names.extend(walk.accept(item.span(), header_name(name))),
            None => {}
        }
    }
    names
}

fn mirror(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Mirror> {
    let expected = "a table such as { subset = \"v3\", percent = 1.0 }";
    let table = walk.table("mirror", value, expected)?;
    walk.keys(&table, &MIRROR);
    let service = table.get("service").and_then(|v| walk.parsed("service", v, "a service's name"));
    let subset = table.get("subset").and_then(|v| walk.parsed("subset", v, "a subset's name"));
    if table.get("service").or(table.get("subset")).is_none() {
        walk.missing(table.span.clone(), "mirror has neither service nor subset".to_owned());
    }
    Some(Mirror { service, subset, percent: percent(walk, &table) })
}

/// Parses the key `percent`, which defaults to 100.
fn percent(walk: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Percent {
    let Some(value) = table.get("percent") else { return Percent::ALL };
    let text = match value.get_ref() {
        DeValue::Integer(digits) if digits.radix() == 10 => digits.as_str(),
        DeValue::Float(number) => number.as_str(),
        _ => {
            let expected = "a number from 0 to 100 such as 0.5";
            return walk.mismatch("percent", value, expected).unwrap_or(Percent::ALL);
        }
    };
    walk.accept(value.span(), text.parse()).unwrap_or(Percent::ALL)
}

/// Parses `{ abort, delay, bandwidth, from }` for a route or a service.
pub(super) fn fault(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Fault> {
    let expected = "a table such as { delay = { time = \"250ms\", percent = 10 } }";
    let table = walk.table("fault", value, expected)?;
    walk.keys(&table, &FAULT);
    if !["abort", "delay", "bandwidth"].iter().any(|key| table.get(key).is_some()) {
        let message = "fault does nothing, expected abort, delay or bandwidth";
        walk.missing(table.span.clone(), message.to_owned());
    }
    Some(Fault {
        abort: table.get("abort").and_then(|value| abort(walk, value)),
        delay: table.get("delay").and_then(|value| delay(walk, value)),
        bandwidth: table.get("bandwidth").and_then(|value| throttle(walk, value)),
        from: table.get("from").map(|value| sources(walk, value)).unwrap_or_default(),
    })
}

fn abort(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Abort> {
    let table = walk.table("abort", value, "a table such as { status = 503, percent = 10 }")?;
    walk.keys(&table, &ABORT);
    let status = table.get("status").and_then(|value| status(walk, value));
    let grpc = table.get("grpc").and_then(|value| walk.integer("grpc", value, 1..=16));
    let grpc = grpc.and_then(|code| u16::try_from(code).ok());
    Some(Abort { status, grpc, percent: percent(walk, &table) })
}

fn delay(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Delay> {
    let table = walk.table("delay", value, "a table such as { time = \"250ms\", percent = 10 }")?;
    walk.keys(&table, &DELAY);
    let Some(time) = table.get("time") else {
        walk.missing(table.span, "delay has no time, expected such as \"250ms\"".to_owned());
        return None;
    };
    let time_ms = walk.duration("time", time, 1..=FAULT_DELAY_MS_MAX)?;
    Some(Delay { time_ms, percent: percent(walk, &table) })
}

/// Parses a rate, or `{ rate, percent }`.
fn throttle(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Throttle> {
    let expected = "a string such as \"64KiB/s\"";
    if !matches!(value.get_ref(), DeValue::Table(_)) {
        let rate = walk.parsed("bandwidth", value, expected)?;
        return Some(Throttle { rate, percent: Percent::ALL });
    }
    let table = walk.table("bandwidth", value, expected)?;
    walk.keys(&table, &THROTTLE);
    let Some(rate) = table.get("rate") else {
        walk.missing(table.span, "bandwidth has no rate, expected such as \"64KiB/s\"".to_owned());
        return None;
    };
    Some(Throttle { rate: walk.parsed("rate", rate, expected)?, percent: percent(walk, &table) })
}
