//! Parses route actions and fault injection.

mod print;

pub(super) use print::{print_fault, print_fields, print_steering};
pub(in crate::policy) use print::{print_headers, print_mirrors, print_size};
use toml::de::DeValue;

use super::direct_response::status;
use super::rule::sources;
use super::{direct_response, values};
use crate::limits::{FAULT_DELAY_MS_MAX, MATCH_PARTS_MAX};
use crate::path::{canonical, host_and_port};
use crate::policy::keys::KeyTable;
use crate::policy::{
    Abort, Cors, Delay, DirectResponse, Fault, Field, FieldChanges, FieldName, HeaderChanges,
    Mirror, PathMatch, Percent, Redirect, Respond, Rewrite, RouteActions, RouteOptions, Scheme,
    Throttle, header_name, origin, template,
};
use crate::quantity::parse_size;
use crate::tomltext::{Keys, Table, TomlReader, Value};

const REDIRECT: Keys = Keys { known: &["scheme", "host", "path", "status"], reserved: &[] };
const RESPOND: Keys =
    Keys { known: &["status", "body", "grpc", "message", "headers"], reserved: &[] };
const REWRITE: Keys = Keys { known: &["path_prefix", "host"], reserved: &["path_regex"] };
const HEADERS: Keys = Keys { known: &["request", "response"], reserved: &[] };
const CHANGES: Keys = Keys { known: &["set", "add", "remove"], reserved: &[] };
const SECRET: Keys = Keys { known: &["secret", "prefix"], reserved: &[] };
const CORS: Keys = Keys {
    known: &["origins", "methods", "headers", "expose", "credentials", "max_age"],
    reserved: &[],
};
const MIRROR: Keys = Keys { known: &["service", "subset", "percent"], reserved: &[] };
const FAULT: Keys = Keys { known: &["abort", "delay", "bandwidth", "from"], reserved: &[] };
const ABORT: Keys = Keys { known: &["status", "grpc", "percent"], reserved: &[] };
const DELAY: Keys = Keys { known: &["time", "percent"], reserved: &[] };
const THROTTLE: Keys = Keys { known: &["rate", "percent"], reserved: &[] };

const SCHEMES: [(&str, Scheme); 2] = [("http", Scheme::Http), ("https", Scheme::Https)];
const REDIRECTS: [u32; 5] = [301, 302, 303, 307, 308];
const MAX_AGE_MS_MAX: u64 = 24 * 3_600_000;
const MIRRORS_MAX: usize = 8;
const BODY_BYTES_MAX: u64 = 1 << 40;

/// Parses the actions of the route in `table`, whose path match is `path_match`.
pub(super) fn read(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, path_match: &PathMatch,
) -> RouteActions {
    let answer = direct_response(reader, table);
    if has_direct_response(table) {
        let of_bodies = ["max_body_size", "buffer_requests", "buffer_responses"];
        for key in ["to", "rewrite", "mirror", "forwarded_prefix"].into_iter().chain(of_bodies) {
            if let Some(value) = table.get(key) {
                let message = format!("{key} cannot be combined with redirect or respond");
                reader.error(value.span(), message);
            }
        }
    }
    let redirect = table.get("redirect").and_then(|value| value.get_ref().as_table());
    if let (Some(value), PathMatch::Regex(_)) =
        (redirect.and_then(|redirect| redirect.get("path_prefix")), path_match)
    {
        let message = "redirect.path_prefix replaces the matched prefix, so it cannot be used with path_regex";
        reader.error(value.span(), message.to_owned());
    }
    RouteActions {
        answer,
        rewrite: table.get("rewrite").and_then(|value| rewrite(reader, value, path_match)),
        headers: table
            .get("headers")
            .map(|value| headers(reader, value, !has_direct_response(table)))
            .unwrap_or_default(),
        cors: table.get("cors").and_then(|value| cors(reader, value)),
        mirror: table.get("mirror").and_then(|value| mirrors(reader, value).into_iter().next()),
        fault: table.get("fault").and_then(|value| fault(reader, value)),
    }
}

/// Returns the further `keys` of the route in `table`, completed for one of its matches.
pub(super) fn keys_for_match(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, keys: &RouteOptions, matched: &PathMatch,
) -> RouteOptions {
    let action = table.get("rewrite").or(table.get("redirect"));
    let value = |key: &str| action?.get_ref().as_table()?.get(key);
    let groups = |key: &str| {
        template::groups(value(key).and_then(|text| text.get_ref().as_str()).unwrap_or_default())
    };
    let uses_captures = groups("path").any(|number| number <= matched.group_count());
    for key in ["query"].into_iter().chain(uses_captures.then_some("path")) {
        let missing = groups(key).find(|number| *number > matched.group_count());
        if let Some((number, text)) = missing.zip(value(key)) {
            let message =
                format!("{key} has ${number}, but the route's path_regex has no such group");
            reader.error(text.span(), message);
        }
    }
    if let Some(responses) = value("responses")
        && (value("path").is_some() || value("path_prefix").or(value("host")).is_none())
    {
        let message = "responses undoes path_prefix or host, and cannot undo path";
        reader.error(responses.span(), message.to_owned());
    }
    RouteOptions { uses_captures, ..keys.clone() }
}

pub(in crate::policy) fn query(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<String> {
    let expected = "a percent-encoded query without its '?', such as \"id=$1&$args\", with %24 for any other '$'";
    reader.string_if(key, value, expected, template::is_query)
}

/// Returns whether the route in `table` has a direct response.
pub(super) fn has_direct_response(table: &Table<'_, '_>) -> bool {
    ["redirect", "respond"].iter().any(|key| table.get(key).is_some())
}

fn direct_response(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Option<DirectResponse> {
    match (table.get("redirect"), table.get("respond")) {
        (None, None) => None,
        (Some(value), None) => redirect(reader, value).map(DirectResponse::Redirect),
        (None, Some(value)) => respond(reader, value).map(DirectResponse::Respond),
        (Some(_), Some(value)) => {
            let message = "redirect and respond are both given, expected one of them";
            reader.error(value.span(), message.to_owned());
            None
        }
    }
}

fn redirect(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Redirect> {
    let table = reader.table("redirect", value, "a table such as { path = \"/new\" }")?;
    reader.keys_and(&table, &REDIRECT, RouteOptions::names_in("redirect"));
    one_path(reader, &table);
    let scheme = table.get("scheme").and_then(|value| reader.choice("scheme", value, &SCHEMES));
    let host = table.get("host").and_then(|value| host(reader, value));
    let path = table.get("path").and_then(|value| path(reader, "path", value));
    let status = table.get("status").map(|value| {
        let status = reader.integer("status", value, 301..=308)?;
        if REDIRECTS.contains(&status) {
            Some(status)
        } else {
            reader.mismatch("status", value, "301, 302, 303, 307 or 308")
        }
    });
    if let Some(port) = table.get("port")
        && host.as_deref().is_some_and(|host| matches!(host_and_port(host), Ok((_, Some(_)))))
    {
        reader.error(port.span(), "host already has a port: remove one of them".to_owned());
    }
    if table.iter().all(|(key, ..)| key == "status") {
        let message = "redirect has no target, expected scheme, host, port, path or path_prefix";
        reader.missing(table.span, message.to_owned());
    }
    let status = status.flatten().and_then(|status| u16::try_from(status).ok());
    // The default is 307, which preserves the method and is not cached.
    Some(Redirect { scheme, host, path, status: status.unwrap_or(307) })
}

fn respond(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Respond> {
    let table = reader.table("respond", value, "a table such as { status = 404 }")?;
    reader.keys(&table, &RESPOND);
    if table.get("status").or(table.get("grpc")).is_none() {
        reader
            .missing(table.span.clone(), "respond has no status, expected such as 404".to_owned());
    }
    Some(direct_response::read(reader, &table))
}

/// Parses a host with an optional port into its canonical form.
fn host(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<String> {
    let text = reader.string("host", value, "a string such as \"new.example\"")?;
    let (name, port) = reader.accept(value.span(), host_and_port(text))?;
    let canonical = match port {
        Some(port) => format!("{name}:{port}"),
        None => name.into_owned(),
    };
    if !canonical.eq_ignore_ascii_case(text) {
        return reader.mismatch("host", value, &format!("its canonical form {canonical:?}"));
    }
    Some(canonical)
}

fn one_path(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) {
    if let (Some(_), Some(value)) = (table.get("path"), table.get("path_prefix")) {
        let message = "path and path_prefix are both given, expected one of them";
        reader.error(value.span(), message.to_owned());
    }
}

pub(in crate::policy) fn port(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<u16> {
    reader.integer(key, value, 1..=u32::from(u16::MAX))?.try_into().ok()
}

pub(in crate::policy) fn body_size(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<u64> {
    let bytes = value.get_ref().as_str().and_then(parse_size);
    let bytes = bytes.filter(|bytes| *bytes <= BODY_BYTES_MAX);
    bytes.or_else(|| reader.mismatch(key, value, "a size such as \"10MiB\", at most \"1024GiB\""))
}

/// Parses a path under which requests are exempt from a check.
pub(super) fn path_prefix(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<String> {
    let prefix = path(reader, key, value)?;
    if prefix.contains('*') {
        return reader.mismatch(key, value, "a prefix without '*', such as \"/assets\"");
    }
    Some(prefix)
}

pub(in crate::policy) fn path(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<String> {
    let text = reader.string(key, value, "a string such as \"/v2\"")?;
    if text.contains('?') && matches!(key, "path" | "rewrite.path") {
        return reader.mismatch(key, value, "only a path: put what follows '?' in the key query");
    }
    if (text.starts_with('$') || text.contains("${")) && matches!(key, "path" | "rewrite.path") {
        let expected = "a path from its first slash, with no variables but $1 to $9: to keep the request's, leave the key out";
        return reader.mismatch(key, value, expected);
    }
    let canonical = match values::encode_non_ascii(text) {
        Some(encoded) => encoded,
        None => reader.accept(value.span(), canonical(text))?.into_owned(),
    };
    if canonical != text {
        return reader.mismatch(key, value, &format!("its canonical form {canonical:?}"));
    }
    Some(canonical)
}

fn rewrite(
    reader: &mut TomlReader<'_>, value: &Value<'_>, path_match: &PathMatch,
) -> Option<Rewrite> {
    let table = reader.table("rewrite", value, "a table such as { path_prefix = \"/\" }")?;
    reader.keys_and(&table, &REWRITE, RouteOptions::names_in("rewrite"));
    one_path(reader, &table);
    if let (Some(value), PathMatch::Regex(_)) = (table.get("path_prefix"), path_match) {
        let message =
            "rewrite.path_prefix replaces the matched prefix, so it cannot be used with path_regex";
        reader.error(value.span(), message.to_owned());
    }
    let path_prefix = table.get("path_prefix").and_then(|v| path(reader, "path_prefix", v));
    let host = table.get("host").and_then(|value| host(reader, value));
    if let (Some(value), None) = (table.get("redirects"), table.get("host")) {
        let message = "rewrite.redirects needs rewrite.host: without it, use rewrite.responses";
        reader.error(value.span(), message.to_owned());
    }
    if table.entries.is_empty() {
        reader
            .missing(table.span, "rewrite is empty, expected path, path_prefix or host".to_owned());
    }
    Some(Rewrite { path_prefix, host })
}

pub(in crate::policy) fn site_headers(
    reader: &mut TomlReader<'_>, _key: &str, value: &Value<'_>,
) -> Option<HeaderChanges> {
    Some(headers(reader, value, false)).filter(|all| *all != HeaderChanges::default())
}

fn headers(reader: &mut TomlReader<'_>, value: &Value<'_>, is_forwarded: bool) -> HeaderChanges {
    let expected = "a table such as { request = { set = { x-tier = \"gold\" } } }";
    let Some(table) = reader.table("headers", value, expected) else {
        return HeaderChanges::default();
    };
    reader.keys(&table, &HEADERS);
    let mut read = |key, allows_secrets| {
        table.get(key).map(|value| changes(reader, key, value, allows_secrets)).unwrap_or_default()
    };
    HeaderChanges { request: read("request", is_forwarded), response: read("response", false) }
}

fn changes(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>, allows_secrets: bool,
) -> FieldChanges {
    let expected = "a table such as { set = { x-tier = \"gold\" }, remove = [\"x-debug\"] }";
    let Some(table) = reader.table(key, value, expected) else { return FieldChanges::default() };
    reader.keys(&table, &CHANGES);
    let mut read = |key| table.get(key).map(|value| fields(reader, key, value, allows_secrets));
    FieldChanges {
        set: read("set").unwrap_or_default(),
        add: read("add").unwrap_or_default(),
        remove: table.get("remove").map(|value| removed_names(reader, value)).unwrap_or_default(),
    }
}

fn removed_names(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Vec<FieldName> {
    let items = reader.array("remove", value, "a list of strings", MATCH_PARTS_MAX);
    let name = |item: &Value<'_>| {
        let text = reader.string("remove", item, "a string")?;
        reader.accept(item.span(), text.to_ascii_lowercase().parse::<FieldName>())
    };
    items.unwrap_or_default().iter().filter_map(name).collect()
}

/// Parses a table of headers.
pub(super) fn fields(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>, allows_secrets: bool,
) -> Vec<Field> {
    let expected = "a table such as { x-tier = \"gold\" }";
    let Some(table) = reader.table(key, value, expected) else { return Vec::new() };
    let count = table.entries.len();
    if count > MATCH_PARTS_MAX {
        let message = format!("{key} has {count} pairs, expected at most {MATCH_PARTS_MAX}");
        reader.error(table.span.clone(), message);
    }
    let mut fields = Vec::with_capacity(count);
    for (name, span, value) in values::header_entries(reader, &table) {
        if value.get_ref().is_table() && allows_secrets {
            fields.extend(secret_field(reader, &name, value));
        } else if value.get_ref().as_table().is_some_and(|table| table.contains_key("secret")) {
            let message = "a secret can be used only in headers.request of a route that forwards";
            reader.error(value.span(), message.to_owned());
        } else if let Some(text) = reader.string(&format!("header {name:?}"), value, "a string") {
            fields.extend(reader.accept(span, Field::new(&name, text)));
        }
    }
    fields
}

/// Parses the header value `{ secret, prefix }`.
fn secret_field(reader: &mut TomlReader<'_>, name: &str, value: &Value<'_>) -> Option<Field> {
    let label = format!("header {name:?}");
    let table = reader.table(&label, value, "a table")?;
    reader.keys(&table, &SECRET);
    let prefix = table.get("prefix").and_then(|value| reader.string("prefix", value, "a string"));
    let secret = reader.required_name(&label, &table, "secret", "mail-key")?;
    reader.accept(value.span(), Field::with_secret(name, prefix.unwrap_or_default(), secret))
}

/// Parses a list of strings, each as a `T`.
fn parsed_list<T: std::str::FromStr<Err: std::fmt::Display>>(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Vec<T> {
    let items = reader.array(key, value, "a list of strings", MATCH_PARTS_MAX).unwrap_or_default();
    items.iter().filter_map(|item| reader.parsed(key, item, "a string")).collect()
}

fn cors(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Cors> {
    let expected = "a table such as { origins = [\"https://shop.example\"] }";
    let table = reader.table("cors", value, expected)?;
    reader.keys(&table, &CORS);
    let Some(origins_value) = table.get("origins") else {
        reader.missing(table.span, format!("cors has no origins, expected {expected}"));
        return None;
    };
    let items =
        reader.array("origins", origins_value, "a list of origins, or [\"*\"]", MATCH_PARTS_MAX);
    let mut origins = Vec::new();
    for item in items.unwrap_or_default() {
        if let Some(text) = reader.string("origin", item, "a string") {
            origins.extend(reader.accept(item.span(), origin(&text.to_ascii_lowercase())));
        }
    }
    let credentials = table.get("credentials").is_some_and(|value| match value.get_ref() {
        DeValue::Boolean(flag) => *flag,
        _ => reader.mismatch("credentials", value, "true or false").unwrap_or(false),
    });
    let mut names = |key| match table.get(key) {
        Some(value) => names(reader, key, value),
        None => Vec::new(),
    };
    let (headers, expose) = (names("headers"), names("expose"));
    let lists = [("origins", &origins), ("headers", &headers), ("expose", &expose)];
    for (key, _) in lists.iter().filter(|(_, all)| credentials && all.iter().any(|one| one == "*"))
    {
        let message = format!(
            "{key} has \"*\", which browsers do not treat as a wildcard when credentials = true"
        );
        reader.error(table.get(key).map_or(table.span.clone(), Value::span), message);
    }
    let methods = table.get("methods").filter(|value| !is_wildcard(value));
    let methods = methods.map(|value| parsed_list(reader, "methods", value));
    let max_age =
        table.get("max_age").and_then(|v| reader.duration("max_age", v, 0..=MAX_AGE_MS_MAX));
    let max_age_s = max_age.and_then(|ms| u32::try_from(ms / 1000).ok());
    let methods = methods.unwrap_or_default();
    Some(Cors { origins, methods, headers, expose, credentials, max_age_s })
}

pub(in crate::policy) fn any_method(
    _: &mut TomlReader<'_>, _key: &str, value: &Value<'_>,
) -> Option<bool> {
    Some(is_wildcard(value))
}

fn is_wildcard(value: &Value<'_>) -> bool {
    let items = value.get_ref().as_array();
    items.is_some_and(|items| matches!(&items[..], [only] if only.get_ref().as_str() == Some("*")))
}

/// Parses a list of header names or `*`. Reserved names are allowed, because these headers are not
/// changed.
fn names(reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>) -> Vec<String> {
    let items = reader.array(key, value, "a list of names, or [\"*\"]", MATCH_PARTS_MAX);
    let mut names = Vec::new();
    for item in items.unwrap_or_default() {
        match reader.string(key, item, "a string") {
            Some("*") => names.push("*".to_owned()),
            Some(name) => {
                names.extend(reader.accept(item.span(), header_name(&name.to_ascii_lowercase())));
            }
            None => {}
        }
    }
    names
}

/// Parses one mirror, or a list of them.
fn mirrors(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Vec<Mirror> {
    let items = match value.get_ref() {
        DeValue::Array(_) => {
            reader.array("mirror", value, "a table, or a list of them", MIRRORS_MAX)
        }
        _ => Some(std::slice::from_ref(value)),
    };
    items.unwrap_or_default().iter().filter_map(|item| mirror(reader, item)).collect()
}

pub(in crate::policy) fn further_mirrors(
    reader: &mut TomlReader<'_>, _key: &str, value: &Value<'_>,
) -> Option<Vec<Mirror>> {
    Some(mirrors(reader, value).into_iter().skip(1).collect())
}

fn mirror(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Mirror> {
    let expected = "a table such as { subset = \"v3\", percent = 1.0 }";
    let table = reader.table("mirror", value, expected)?;
    reader.keys(&table, &MIRROR);
    let service =
        table.get("service").and_then(|v| reader.parsed("service", v, "a service's name"));
    let subset = table.get("subset").and_then(|v| reader.parsed("subset", v, "a subset's name"));
    if table.get("service").or(table.get("subset")).is_none() {
        reader.missing(table.span.clone(), "mirror has neither service nor subset".to_owned());
    }
    Some(Mirror { service, subset, percent: percent(reader, &table) })
}

/// Parses the key `percent`, which defaults to 100.
fn percent(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Percent {
    let Some(value) = table.get("percent") else { return Percent::ALL };
    let expected = match value.get_ref() {
        DeValue::Integer(_) | DeValue::Float(_) => "0 to 100 with at most four decimals",
        _ => "a number from 0 to 100 such as 0.5",
    };
    values::percent(reader, "percent", value, expected).unwrap_or(Percent::ALL)
}

/// Parses `{ abort, delay, bandwidth, from }` for a route or a service.
pub(super) fn fault(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Fault> {
    let expected = "a table such as { delay = { time = \"250ms\", percent = 10 } }";
    let table = reader.table("fault", value, expected)?;
    reader.keys(&table, &FAULT);
    if !["abort", "delay", "bandwidth"].iter().any(|key| table.get(key).is_some()) {
        let message = "fault does nothing, expected abort, delay or bandwidth";
        reader.missing(table.span.clone(), message.to_owned());
    }
    Some(Fault {
        abort: table.get("abort").and_then(|value| abort(reader, value)),
        delay: table.get("delay").and_then(|value| delay(reader, value)),
        bandwidth: table.get("bandwidth").and_then(|value| throttle(reader, value)),
        from: table.get("from").map(|value| sources(reader, value)).unwrap_or_default(),
    })
}

fn abort(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Abort> {
    let table = reader.table("abort", value, "a table such as { status = 503, percent = 10 }")?;
    reader.keys(&table, &ABORT);
    let status = table.get("status").and_then(|value| status(reader, value));
    let grpc = table.get("grpc").and_then(|value| reader.integer("grpc", value, 1..=16));
    let grpc = grpc.and_then(|code| u16::try_from(code).ok());
    Some(Abort { status, grpc, percent: percent(reader, &table) })
}

fn delay(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Delay> {
    let table =
        reader.table("delay", value, "a table such as { time = \"250ms\", percent = 10 }")?;
    reader.keys(&table, &DELAY);
    let Some(time) = table.get("time") else {
        reader.missing(table.span, "delay has no time, expected such as \"250ms\"".to_owned());
        return None;
    };
    let time_ms = reader.duration("time", time, 1..=FAULT_DELAY_MS_MAX)?;
    Some(Delay { time_ms, percent: percent(reader, &table) })
}

/// Parses a rate, or `{ rate, percent }`.
fn throttle(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Throttle> {
    let expected = "a string such as \"64KiB/s\"";
    if !matches!(value.get_ref(), DeValue::Table(_)) {
        let rate = reader.parsed("bandwidth", value, expected)?;
        return Some(Throttle { rate, percent: Percent::ALL });
    }
    let table = reader.table("bandwidth", value, expected)?;
    reader.keys(&table, &THROTTLE);
    let Some(rate) = table.get("rate") else {
        reader
            .missing(table.span, "bandwidth has no rate, expected such as \"64KiB/s\"".to_owned());
        return None;
    };
    Some(Throttle {
        rate: reader.parsed("rate", rate, expected)?,
        percent: percent(reader, &table),
    })
}
