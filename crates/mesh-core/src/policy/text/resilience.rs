//! Parses and prints timeouts, retries, hedging, outlier detection and circuit breaking.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::service::{STREAM_TIMEOUT_MS_MAX, TIMEOUT_MS_MAX, timeout};
use super::{direct_response, values};
use crate::limits::{HEDGES_MAX, MATCH_PARTS_MAX, REPLAY_KIB_MAX, RETRIES_MAX};
use crate::policy::{Circuit, Fallback, Hedge, Outlier, Resilience, Retry, RetryOn};
use crate::tomltext::{Keys, Table, TomlReader, Value, format_duration, inline, list, string};

const RETRY: Keys = Keys {
    known: &["attempts", "on", "backoff", "max_backoff", "budget", "unsafe_methods", "replay"],
    reserved: &["methods"],
};
const HEDGE: Keys = Keys { known: &["after", "max"], reserved: &[] };
const OUTLIER: Keys = Keys {
    known: &[
        "consecutive_5xx",
        "consecutive_gateway",
        "consecutive_local",
        "success_rate",
        "success_calls",
        "interval",
        "eject",
        "max_eject",
        "max_ejected",
    ],
    reserved: &[],
};
const CIRCUIT: Keys = Keys {
    known: &[
        "max_requests",
        "max_pending",
        "max_connections",
        "open_at",
        "open_calls",
        "open_for",
        "probes",
        "fallback",
    ],
    reserved: &[],
};
const FALLBACK: Keys =
    Keys { known: &["status", "body", "grpc", "message", "headers", "service"], reserved: &[] };

/// The upper limit for request counts, which is more than one agent can handle.
const CALLS_MAX: u32 = 1_000_000;

/// Parses the resilience keys of a service.
pub(super) fn read_for_service(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Resilience {
    let adaptive = [("adaptive", true), ("fixed", false)];
    let adaptive =
        table.get("concurrency").and_then(|v| reader.choice("concurrency", v, &adaptive));
    Resilience {
        outlier: table.get("outlier").and_then(|value| outlier(reader, value)).map(Box::new),
        circuit: table.get("circuit").and_then(|value| circuit(reader, value)).map(Box::new),
        adaptive: adaptive.unwrap_or_default(),
        ..read_for_route(reader, table)
    }
}

/// Parses the resilience keys that a route may also have.
pub(super) fn read_for_route(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Resilience {
    Resilience {
        per_try_timeout_ms: timeout(reader, table, "per_try_timeout", TIMEOUT_MS_MAX),
        idle_timeout_ms: timeout(reader, table, "idle_timeout", STREAM_TIMEOUT_MS_MAX),
        stream_timeout_ms: timeout(reader, table, "stream_timeout", STREAM_TIMEOUT_MS_MAX),
        retry: table.get("retry").and_then(|value| retry(reader, value)).map(Box::new),
        hedge: table.get("hedge").and_then(|value| hedge(reader, value)),
        ..Resilience::default()
    }
}

/// Formats `resilience` as TOML, one key per line.
pub fn lines(resilience: &Resilience) -> Vec<String> {
    let Resilience {
        per_try_timeout_ms,
        idle_timeout_ms,
        stream_timeout_ms,
        retry,
        hedge,
        outlier,
        circuit,
        adaptive,
    } = resilience;
    let mut lines = Vec::new();
    let mut line = |key: &str, value: Option<String>| {
        lines.extend(value.map(|value| format!("{key} = {value}")));
    };
    line("per_try_timeout", per_try_timeout_ms.map(duration));
    line("idle_timeout", idle_timeout_ms.map(duration));
    line("stream_timeout", stream_timeout_ms.map(duration));
    line("retry", retry.as_deref().map(print_retry));
    let hedge_pairs =
        |hedge: &Hedge| [("after", duration(hedge.after_ms)), ("max", hedge.max.to_string())];
    line("hedge", hedge.as_ref().map(|hedge| inline(hedge_pairs(hedge))));
    line("outlier", outlier.as_deref().map(print_outlier));
    line("circuit", circuit.as_deref().map(print_circuit));
    line("concurrency", adaptive.then(|| string("adaptive")));
    lines
}

fn retry(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Retry> {
    let table = reader.table("retry", value, "a table such as { attempts = 2, on = [\"503\"] }")?;
    reader.keys(&table, &RETRY);
    let defaults = Retry::default();
    let mut on = table.get("on").map(|value| conditions(reader, value)).unwrap_or_default();
    // A request that never reached the application is always safe to retry.
    on.insert(RetryOn::Connect);
    let mut read = DefaultingReader { reader, table: &table };
    let backoff_ms = read.time("backoff", defaults.backoff_ms);
    let retry = Retry {
        attempts: read.number("attempts", 0..=RETRIES_MAX, defaults.attempts),
        on,
        backoff_ms,
        // The default maximum never lowers an explicit backoff.
        max_backoff_ms: read.time("max_backoff", defaults.max_backoff_ms.max(backoff_ms)),
        budget_percent: read.percent("budget", defaults.budget_percent),
        unsafe_methods: read.flag("unsafe_methods"),
        replay_kib: read.kib("replay", 0..=REPLAY_KIB_MAX, defaults.replay_kib),
    };
    let grpc = |on: &RetryOn| matches!(on, RetryOn::Grpc(_));
    if !retry.unsafe_methods && retry.on.iter().any(grpc) {
        let message = "retry.on has a gRPC status, but gRPC calls are always POST: also set unsafe_methods = true";
        reader.error(value.span(), message.to_owned());
    }
    Some(retry)
}

fn conditions(reader: &mut TomlReader<'_>, value: &Value<'_>) -> BTreeSet<RetryOn> {
    let expected = "a list such as [\"reset\", \"503\"]";
    let items = reader.array("on", value, expected, MATCH_PARTS_MAX).unwrap_or_default();
    items.iter().filter_map(|item| condition(reader, item)).collect()
}

fn condition(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<RetryOn> {
    let text = match value.get_ref().as_integer().filter(|digits| digits.radix() == 10) {
        Some(digits) => digits.as_str(),
        None => reader.string("on", value, "a condition such as \"reset\" or 503")?,
    };
    if let Ok(status @ 400..=599) = text.parse() {
        return Some(RetryOn::Status(status));
    }
    // A refused stream never reached the application, so `refused` is an alias of `connect`.
    let known = RetryOn::NAMED.into_iter().chain([("refused", RetryOn::Connect)]);
    if let Some((_, on)) = known.into_iter().find(|(name, _)| *name == text) {
        return Some(on);
    }
    let names: Vec<&str> = RetryOn::NAMED.iter().map(|(name, _)| *name).collect();
    let expected = format!("a status from 400 to 599, or one of {}", names.join(", "));
    reader.mismatch("on", value, &expected)
}

fn hedge(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Hedge> {
    let table = reader.table("hedge", value, "a table such as { after = \"50ms\" }")?;
    reader.keys(&table, &HEDGE);
    if table.get("after").is_none() {
        reader.missing(value.span(), "hedge has no after, expected such as \"50ms\"".to_owned());
    }
    let after_ms = timeout(reader, &table, "after", TIMEOUT_MS_MAX)?;
    let max = DefaultingReader { reader, table: &table }.number("max", 1..=HEDGES_MAX, 1);
    Some(Hedge { after_ms, max })
}

fn outlier(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Outlier> {
    let table = reader.table("outlier", value, "a table such as { consecutive_5xx = 5 }")?;
    reader.keys(&table, &OUTLIER);
    let defaults = Outlier::default();
    let mut read = DefaultingReader { reader, table: &table };
    let eject_ms = read.time("eject", defaults.eject_ms);
    Some(Outlier {
        consecutive_5xx: read.number("consecutive_5xx", 0..=CALLS_MAX, defaults.consecutive_5xx),
        consecutive_gateway: read.number(
            "consecutive_gateway",
            0..=CALLS_MAX,
            defaults.consecutive_gateway,
        ),
        consecutive_local: read.number(
            "consecutive_local",
            0..=CALLS_MAX,
            defaults.consecutive_local,
        ),
        success_percent: read.percent("success_rate", defaults.success_percent),
        success_calls: read.number("success_calls", 1..=CALLS_MAX, defaults.success_calls),
        interval_ms: read.time("interval", defaults.interval_ms),
        eject_ms,
        max_eject_ms: read.time("max_eject", defaults.max_eject_ms.max(eject_ms)),
        max_ejected_percent: read.percent("max_ejected", defaults.max_ejected_percent),
    })
}

fn circuit(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Circuit> {
    let table = reader.table("circuit", value, "a table such as { max_requests = 512 }")?;
    reader.keys(&table, &CIRCUIT);
    let defaults = Circuit::default();
    let fallback = table.get("fallback").and_then(|value| fallback(reader, value));
    let mut read = DefaultingReader { reader, table: &table };
    Some(Circuit {
        max_requests: read.number("max_requests", 1..=CALLS_MAX, defaults.max_requests),
        max_pending: read.number("max_pending", 0..=CALLS_MAX, defaults.max_pending),
        max_connections: read.number("max_connections", 1..=CALLS_MAX, defaults.max_connections),
        open_percent: read.percent("open_at", defaults.open_percent),
        open_calls: read.number("open_calls", 1..=CALLS_MAX, defaults.open_calls),
        open_ms: read.time("open_for", defaults.open_ms),
        probes: read.number("probes", 1..=CALLS_MAX, defaults.probes),
        fallback,
    })
}

fn fallback(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Fallback> {
    let expected = "a table such as { status = 503, body = \"busy\" } or { service = \"archive\" }";
    let table = reader.table("fallback", value, expected)?;
    reader.keys(&table, &FALLBACK);
    if let Some(service) = table.get("service") {
        if table.entries.len() > 1 {
            let message = "fallback has both a service and a fixed response, expected one of them";
            reader.error(value.span(), message.to_owned());
        }
        return reader.parsed("service", service, "a service's name").map(Fallback::Service);
    }
    Some(Fallback::Answer(direct_response::read(reader, &table)))
}

/// Parses optional keys of one table, falling back to defaults.
struct DefaultingReader<'w, 'x, 'a, 't> {
    reader: &'w mut TomlReader<'x>,
    table: &'a Table<'a, 't>,
}

impl DefaultingReader<'_, '_, '_, '_> {
    fn number(&mut self, key: &str, range: RangeInclusive<u32>, default: u32) -> u32 {
        let value = self.table.get(key).and_then(|value| self.reader.integer(key, value, range));
        value.unwrap_or(default)
    }

    fn time(&mut self, key: &str, default: u64) -> u64 {
        timeout(self.reader, self.table, key, TIMEOUT_MS_MAX).unwrap_or(default)
    }

    fn percent(&mut self, key: &str, default: u32) -> u32 {
        let value = self.table.get(key);
        value.and_then(|value| values::whole_percent(self.reader, key, value, 0)).unwrap_or(default)
    }

    fn kib(&mut self, key: &str, range: RangeInclusive<u32>, default: u32) -> u32 {
        let value = self.table.get(key);
        value.and_then(|value| values::kib(self.reader, key, value, range)).unwrap_or(default)
    }

    fn flag(&mut self, key: &str) -> bool {
        let Some(value) = self.table.get(key) else { return false };
        let flag = value.get_ref().as_bool();
        flag.or_else(|| self.reader.mismatch(key, value, "true or false")).unwrap_or_default()
    }
}

fn print_retry(retry: &Retry) -> String {
    let mut pairs = vec![
        ("attempts", retry.attempts.to_string()),
        ("on", list(retry.on.iter().map(|on| string(&print_condition(*on))))),
        ("backoff", duration(retry.backoff_ms)),
        ("max_backoff", duration(retry.max_backoff_ms)),
        ("budget", percent(retry.budget_percent)),
        ("replay", string(&format!("{}KiB", retry.replay_kib))),
    ];
    if retry.unsafe_methods {
        pairs.push(("unsafe_methods", "true".to_owned()));
    }
    inline(pairs)
}

fn print_condition(on: RetryOn) -> String {
    match (RetryOn::NAMED.iter().find(|(_, named)| *named == on), on) {
        (Some((name, _)), _) => (*name).to_owned(),
        (None, RetryOn::Status(status)) => status.to_string(),
        // The parser never produces any other condition.
        (None, other) => format!("{other:?}"),
    }
}

fn print_outlier(outlier: &Outlier) -> String {
    inline([
        ("consecutive_5xx", outlier.consecutive_5xx.to_string()),
        ("consecutive_gateway", outlier.consecutive_gateway.to_string()),
        ("consecutive_local", outlier.consecutive_local.to_string()),
        ("success_rate", percent(outlier.success_percent)),
        ("success_calls", outlier.success_calls.to_string()),
        ("interval", duration(outlier.interval_ms)),
        ("eject", duration(outlier.eject_ms)),
        ("max_eject", duration(outlier.max_eject_ms)),
        ("max_ejected", percent(outlier.max_ejected_percent)),
    ])
}

fn print_circuit(circuit: &Circuit) -> String {
    let mut pairs = vec![
        ("max_requests", circuit.max_requests.to_string()),
        ("max_pending", circuit.max_pending.to_string()),
        ("max_connections", circuit.max_connections.to_string()),
        ("open_at", percent(circuit.open_percent)),
        ("open_calls", circuit.open_calls.to_string()),
        ("open_for", duration(circuit.open_ms)),
        ("probes", circuit.probes.to_string()),
    ];
    pairs.extend(circuit.fallback.as_ref().map(|fallback| ("fallback", print_fallback(fallback))));
    inline(pairs)
}

fn print_fallback(fallback: &Fallback) -> String {
    match fallback {
        Fallback::Service(service) => inline([("service", string(service.as_str()))]),
        Fallback::Answer(respond) => inline(direct_response::print(respond)),
    }
}

fn percent(number: u32) -> String {
    string(&format!("{number}%"))
}

fn duration(ms: u64) -> String {
    string(&format_duration(ms))
}

#[cfg(test)]
mod tests;
