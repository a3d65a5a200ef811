//! Parses `[service.NAME]`, its subsets and its routes.

use std::collections::BTreeMap;
use std::ops::Range;

use super::balance::balance;
use super::matches::read_route_match;
use super::route_action::{fault, has_direct_response};
use super::{PositionedObject, options, resilience, route_action, values};
use crate::limits::{ROUTES_PER_SERVICE_MAX, SUBSETS_PER_SERVICE_MAX, TARGETS_PER_ROUTE_MAX};
use crate::name::{ServiceName, SubsetName};
use crate::path::Spellings;
use crate::policy::keys::KeyTable;
use crate::policy::{
    AccessMode, OptionsByRoute, Percent, PolicyObject, Protocol, ProxyOptions, Route, RouteMatch,
    RouteOptions, ServiceOptions, ServicePolicy, Subset, Target,
};
use crate::tomltext::{Keys, Table, TomlReader, Value};

pub(super) const SERVICE: Keys = Keys {
    known: &[
        "protocol",
        "timeout",
        "connect_timeout",
        "access",
        "balance",
        "fault",
        "subset",
        "route",
        "per_try_timeout",
        "idle_timeout",
        "stream_timeout",
        "retry",
        "hedge",
        "outlier",
        "circuit",
        "concurrency",
        "trace",
        "path_allows",
    ],
    reserved: &["mirror", "shed"],
};
const SUBSET: Keys = Keys { known: &["meta"], reserved: &["balance", "circuit", "timeout"] };
const ROUTE: Keys = Keys {
    known: &[
        "match",
        "to",
        "timeout",
        "per_try_timeout",
        "idle_timeout",
        "stream_timeout",
        "retry",
        "hedge",
        "redirect",
        "respond",
        "rewrite",
        "headers",
        "cors",
        "fault",
    ],
    reserved: &["circuit"],
};
const TARGET: Keys = Keys { known: &["subset", "service", "weight"], reserved: &["headers"] };

const PROTOCOLS: [(&str, Protocol); 4] = [
    ("tcp", Protocol::Tcp),
    ("http", Protocol::Http),
    ("http2", Protocol::Http2),
    ("grpc", Protocol::Grpc),
];
const ACCESS: [(&str, AccessMode); 2] =
    [("enforce", AccessMode::Enforce), ("audit", AccessMode::Audit)];

pub(super) const TIMEOUT_MS_MAX: u64 = 3_600_000;
/// The maximum for `idle_timeout` and `stream_timeout`.
pub(super) const STREAM_TIMEOUT_MS_MAX: u64 = 24 * TIMEOUT_MS_MAX;
pub(super) const CONNECT_TIMEOUT_MS_MAX: u64 = 60_000;
const WEIGHT_MAX: u32 = 1_000_000;

/// Parses the tables under `service`.
pub(super) fn services(
    reader: &mut TomlReader<'_>, value: &Value<'_>, objects: &mut Vec<PositionedObject>,
) {
    let expected = "a table for each service, written [service.NAME]";
    let Some(services) = reader.table("service", value, expected) else { return };
    for (name, span, value) in services.iter() {
        let table_name = format!("service.{name}");
        let expected = format!("a table, written [{table_name}]");
        let table = reader.table(&table_name, value, &expected);
        let name: Option<ServiceName> = reader.accept(span, name.parse());
        let Some(table) = table else { continue };
        let (path_allows, mut options) = options::read(reader, &table);
        let Some(mut policy) = service(reader, &table, name, path_allows) else { continue };
        (policy.routes, options.routes) = routes(reader, "service.NAME", &table, route_targets);
        let options = (options != ProxyOptions::DEFAULT)
            .then(|| ServiceOptions::new(policy.service.clone(), options, policy.origin.clone()));
        objects.push((table.span.start, PolicyObject::Service(policy)));
        objects.extend(options.map(|options| (table.span.start, PolicyObject::Options(options))));
    }
}

fn service(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, name: Option<ServiceName>,
    path_allows: Spellings,
) -> Option<ServicePolicy> {
    check_keys::<ProxyOptions>(reader, table, &SERVICE);
    let protocol = table.get("protocol").and_then(|value| protocol(reader, value));
    let timeout_ms = timeout(reader, table, "timeout", TIMEOUT_MS_MAX);
    let connect_timeout_ms = timeout(reader, table, "connect_timeout", CONNECT_TIMEOUT_MS_MAX);
    let access = table.get("access").and_then(|v| reader.choice("access", v, &ACCESS));
    let resilience = resilience::read_for_service(reader, table);
    let balance = table.get("balance").map(|value| balance(reader, value)).unwrap_or_default();
    let subsets = table.get("subset").map(|value| subsets(reader, value)).unwrap_or_default();
    let origin = reader.origin(&table.span);
    Some(ServicePolicy {
        service: name?,
        protocol,
        timeout_ms,
        connect_timeout_ms,
        access,
        balance,
        resilience,
        fault: table.get("fault").and_then(|value| fault(reader, value)),
        trace: table.get("trace").and_then(|value| trace_percent(reader, value)),
        path_allows,
        subsets,
        routes: Vec::new(),
        origin,
    })
}

/// Checks the keys of a service or a route, where users also look for rate limits.
fn check_keys<T: KeyTable>(reader: &mut TomlReader<'_>, table: &Table<'_, '_>, keys: &Keys) {
    for (key, span, _) in table.iter().filter(|(key, _, _)| !keys.has(key, T::names())) {
        if matches!(key, "limit" | "limits" | "rate" | "rate_limit" | "rate_limits" | "ratelimit") {
            let message = format!("unknown key {key:?}: a rate limit is a table, [[limit.NAME]]");
            let hint =
                "write [[limit.NAME]] with the service's name, and rate = \"100/s\" below it";
            reader.error_with_hint(span, message, Some(hint.to_owned()));
        } else {
            reader.unknown_beside(key, span, keys, T::names());
        }
    }
}

pub(super) fn protocol(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Protocol> {
    let Some(text @ ("https" | "grpcs" | "tls")) = value.get_ref().as_str() else {
        return reader.choice("protocol", value, &PROTOCOLS);
    };
    let message =
        format!("protocol is {text:?}, expected \"tcp\", \"http\", \"http2\" or \"grpc\"");
    let hint = "use \"tcp\" if the application serves TLS itself; agents encrypt every protocol \
                between hosts, and [external.NAME] has tls = true";
    reader.error_with_hint(value.span(), message, Some(hint.to_owned()));
    None
}

/// Parses `trace`, from `0%` to `100%`.
pub(super) fn trace_percent(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Percent> {
    values::percent(reader, "trace", value, "a percentage from \"0%\" to \"100%\" such as \"5%\"")
}

/// Parses `key` as a duration of 1 to `max` milliseconds.
pub(super) fn timeout(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, key: &str, max: u64,
) -> Option<u64> {
    reader.duration(key, table.get(key)?, 1..=max)
}

fn subsets(reader: &mut TomlReader<'_>, value: &Value<'_>) -> BTreeMap<SubsetName, Subset> {
    let mut subsets = BTreeMap::new();
    let expected = "a table for each subset, written [service.NAME.subset.SUBSET]";
    let Some(table) = reader.table("subset", value, expected) else { return subsets };
    if table.entries.len() > SUBSETS_PER_SERVICE_MAX {
        let count = table.entries.len();
        let message =
            format!("service has {count} subsets, expected at most {SUBSETS_PER_SERVICE_MAX}");
        reader.error(table.span.clone(), message);
    }
    for (name, span, value) in table.iter() {
        let table_name = format!("subset.{name}");
        let body =
            reader.table(&table_name, value, "a table such as { meta = { version = \"2\" } }");
        let name = reader.accept(span, name.parse());
        let Some(body) = body else { continue };
        let subset = subset(reader, &table_name, &body);
        subsets.extend(name.map(|name| (name, subset)));
    }
    subsets
}

fn subset(reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>) -> Subset {
    reader.keys(table, &SUBSET);
    let Some(value) = table.get("meta") else {
        let message = format!(
            "{table_name} has no meta, expected a selector such as meta = {{ version = \"2\" }}"
        );
        reader.missing(table.span.clone(), message);
        return Subset { meta: BTreeMap::new() };
    };
    let meta = reader.meta(value);
    if value.get_ref().as_table().is_some_and(|pairs| pairs.is_empty()) {
        let message = format!("meta of {table_name} is empty, expected at least one pair");
        reader.error(value.span(), message);
    }
    Subset { meta }
}

/// Parses the routes of the service or site `table`, and their further keys. `read_to` parses `to`.
/// A route with several matches becomes one route for each.
pub(super) fn routes(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>,
    read_to: impl Fn(&mut TomlReader<'_>, &Table<'_, '_>) -> Vec<Target>,
) -> (Vec<Route>, OptionsByRoute) {
    let (mut routes, mut options) = (Vec::new(), OptionsByRoute::new());
    let expected = format!("routes, each written [[{table_name}.route]]");
    let items = table
        .get("route")
        .and_then(|value| reader.array("route", value, &expected, ROUTES_PER_SERVICE_MAX));
    for item in items.unwrap_or_default() {
        let Some(table) = reader.table("route", item, &expected) else { continue };
        check_keys::<RouteOptions>(reader, &table, &ROUTE);
        let (to, keys) = (read_to(reader, &table), RouteOptions::read(reader, &table));
        for matches in route_matches(reader, &table) {
            if routes.len() == ROUTES_PER_SERVICE_MAX {
                let message = format!(
                    "with one for each match there are more than {ROUTES_PER_SERVICE_MAX} routes"
                );
                reader.error(table.span, message);
                return (routes, options);
            }
            let index = u32::try_from(routes.len()).unwrap_or(u32::MAX);
            let keys = route_action::keys_for_match(reader, &table, &keys, &matches.path);
            options.extend(keys.has_keys().then_some((index, keys)));
            routes.push(Route {
                steering: route_action::read(reader, &table, &matches.path),
                matches,
                to: to.clone(),
                timeout_ms: timeout(reader, &table, "timeout", TIMEOUT_MS_MAX),
                resilience: resilience::read_for_route(reader, &table),
                origin: reader.origin(&table.span),
            });
        }
    }
    (routes, options)
}

/// Returns the alternatives of `match`, which is a table or a list of tables.
pub(super) fn match_values<'a, 't>(route: &Table<'a, 't>) -> &'a [Value<'t>] {
    match route.get("match") {
        Some(value) => value.get_ref().as_array().map_or(std::slice::from_ref(value), |all| all),
        None => &[],
    }
}

fn route_matches(reader: &mut TomlReader<'_>, route: &Table<'_, '_>) -> Vec<RouteMatch> {
    let values = match_values(route);
    if values.is_empty() {
        // This reports an empty list.
        return vec![
            route.get("match").and_then(|v| read_route_match(reader, v)).unwrap_or_default(),
        ];
    }
    values.iter().map(|value| read_route_match(reader, value).unwrap_or_default()).collect()
}

fn route_targets(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Vec<Target> {
    let context = "on the route of a service: set it on the route of a site";
    let of_sites = [
        "forwarded_prefix",
        "buffer_requests",
        "buffer_responses",
        "allow_clients",
        "deny_clients",
    ];
    for (key, value) in of_sites.into_iter().filter_map(|key| Some((key, table.get(key)?))) {
        reader.error(value.span(), format!("{key} has no effect {context}"));
    }
    if let Some(value) = table.get("unless") {
        let message = "only the route of a site takes unless: put a route for those requests first";
        reader.error(value.span(), message.to_owned());
    }
    match table.get("to") {
        Some(value) => targets(reader, value),
        None if has_direct_response(table) => Vec::new(),
        None if table.iter().any(|(key, ..)| key != "match") => {
            vec![Target { service: None, subset: None, weight: 1 }]
        }
        None => {
            let message = "route has no destination, expected such as to = [{ subset = \"v2\" }]";
            reader.missing(table.span.clone(), message.to_owned());
            Vec::new()
        }
    }
}

pub(super) fn targets(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Vec<Target> {
    let expected = "at least one destination such as { subset = \"v2\", weight = 10 }";
    let Some(items) = reader.array("to", value, expected, TARGETS_PER_ROUTE_MAX) else {
        return Vec::new();
    };
    let mut to = Vec::with_capacity(items.len());
    for item in items {
        if let Some(table) = reader.table("destination", item, expected) {
            to.push(target(reader, &table));
        }
    }
    check_weights(reader, value.span(), &to);
    to
}

fn target(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Target {
    reader.keys(table, &TARGET);
    let service =
        table.get("service").and_then(|v| reader.parsed("service", v, "a service's name"));
    let subset = table.get("subset").and_then(|v| reader.parsed("subset", v, "a subset's name"));
    let weight = table.get("weight").map(|v| reader.integer("weight", v, 0..=WEIGHT_MAX));
    // The default weight is 1, so unweighted destinations get equal shares.
    Target { service, subset, weight: weight.unwrap_or(Some(1)).unwrap_or(1) }
}

fn check_weights(reader: &mut TomlReader<'_>, span: Range<usize>, to: &[Target]) {
    if !to.is_empty() && to.iter().all(|target| target.weight == 0) {
        reader.error(span, "weights sum to 0, expected at least 1".to_owned());
    }
}
