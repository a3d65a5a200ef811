//! Parses and prints timeouts, retries, hedging, outlier detection and circuit breaking.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::direct_response;
use super::service::{STREAM_TIMEOUT_MS_MAX, TIMEOUT_MS_MAX, timeout};
use crate::limits::{HEDGES_MAX, MATCH_PARTS_MAX, REPLAY_KIB_MAX, RETRIES_MAX};
use crate::policy::{Circuit, Fallback, Hedge, Outlier, Resilience, Retry, RetryOn};
use crate::tomltext::{Keys, Table, TomlReader, Value, format_duration, inline, list, string};

const RETRY: Keys = Keys {
    known: &["attempts", "on", "backoff", "max_backoff", "budget", "unsafe_methods", "replay"],
    later: &["methods"],
};
const HEDGE: Keys = Keys { known: &["after", "max"], later: &[] };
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
    later: &[],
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
    later: &[],
};
const FALLBACK: Keys =
    Keys { known: &["status", "body", "grpc", "message", "headers", "service"], later: &[] };

/// The upper limit for request counts, which is more than one agent can handle.
const CALLS_MAX: u32 = 1_000_000;

/// Parses the resilience keys of a service.
pub(super) fn read_for_service(walk: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Resilience {
    let adaptive = [("adaptive", true), ("fixed", false)];
    let adaptive = table.get("concurrency").and_then(|v| walk.choice("concurrency", v, &adaptive));
    Resilience {
        outlier: table.get("outlier").and_then(|value| outlier(walk, value)).map(Box::new),
        circuit: table.get("circuit").and_then(|value| circuit(walk, value)).map(Box::new),
        adaptive: adaptive.unwrap_or_default(),
        ..read_for_route(walk, table)
    }
}

/// Parses the resilience keys that a route may also have.
pub(super) fn read_for_route(walk: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Resilience {
    Resilience {
        per_try_timeout_ms: timeout(walk, table, "per_try_timeout", TIMEOUT_MS_MAX),
        idle_timeout_ms: timeout(walk, table, "idle_timeout", STREAM_TIMEOUT_MS_MAX),
        stream_timeout_ms: timeout(walk, table, "stream_timeout", STREAM_TIMEOUT_MS_MAX),
        retry: table.get("retry").and_then(|value| retry(walk, value)).map(Box::new),
        hedge: table.get("hedge").and_then(|value| hedge(walk, value)),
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
    let after =
        |hedge: &Hedge| [("after", duration(hedge.after_ms)), ("max", hedge.max.to_string())];
    line("hedge", hedge.as_ref().map(|hedge| inline(after(hedge))));
    line("outlier", outlier.as_deref().map(print_outlier));
    line("circuit", circuit.as_deref().map(print_circuit));
    line("concurrency", adaptive.then(|| string("adaptive")));
    lines
}

fn retry(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Retry> {
    let table = walk.table("retry", value, "a table such as { attempts = 2, on = [\"503\"] }")?;
    walk.keys(&table, &RETRY);
    let usual = Retry::default();
    let mut on = table.get("on").map(|value| conditions(walk, value)).unwrap_or_default();
    // A request that never reached the application is always safe to retry.
    on.insert(RetryOn::Connect);
    let mut read = DefaultingReader { walk, table: &table };
    let backoff_ms = read.time("backoff", usual.backoff_ms);
    let retry = Retry {
        attempts: read.number("attempts", 0..=RETRIES_MAX, usual.attempts),
        on,
        backoff_ms,
        // The default maximum never lowers an explicit backoff.
        max_backoff_ms: read.time("max_backoff", usual.max_backoff_ms.max(backoff_ms)),
        budget_percent: read.percent("budget", usual.budget_percent),
        unsafe_methods: read.flag("unsafe_methods"),
        replay_kib: read.kib("replay", 0..=REPLAY_KIB_MAX, usual.replay_kib),
    };
    let grpc = |on: &RetryOn| matches!(on, RetryOn::Grpc(_));
    if !retry.unsafe_methods && retry.on.iter().any(grpc) {
        let message = "retry.on has a gRPC status, but gRPC calls are always POST: also set unsafe_methods = true";
        walk.error(value.span(), message.to_owned());
    }
    Some(retry)
}

fn conditions(walk: &mut TomlReader<'_>, value: &Value<'_>) -> BTreeSet<RetryOn> {
    let expected = "a list such as [\"reset\", \"503\"]";
    let items = walk.array("on", value, expected, MATCH_PARTS_MAX).unwrap_or_default();
    items.iter().filter_map(|item| condition(walk, item)).collect()
}

fn condition(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<RetryOn> {
    let text = walk.string("on", value, "a string such as \"reset\" or \"503\"")?;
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
    walk.mismatch("on", value, &expected)
}

fn hedge(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Hedge> {
    let table = walk.table("hedge", value, "a table such as { after = \"50ms\" }")?;
    walk.keys(&table, &HEDGE);
    if table.get("after").is_none() {
        walk.missing(value.span(), "hedge has no after, expected such as \"50ms\"".to_owned());
    }
    let after_ms = timeout(walk, &table, "after", TIMEOUT_MS_MAX)?;
    let max = DefaultingReader { walk, table: &table }.number("max", 1..=HEDGES_MAX, 1);
    Some(Hedge { after_ms, max })
}

fn outlier(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Outlier> {
    let table = walk.table("outlier", value, "a table such as { consecutive_5xx = 5 }")?;
    walk.keys(&table, &OUTLIER);
    let usual = Outlier::default();
    let mut read = DefaultingReader { walk, table: &table };
    let eject_ms = read.time("eject", usual.eject_ms);
    Some(Outlier {
        consecutive_5xx: read.number("consecutive_5xx", 0..=CALLS_MAX, usual.consecutive_5xx),
        consecutive_gateway: read.number(
            "consecutive_gateway",
            0..=CALLS_MAX,
            usual.consecutive_gateway,
        ),
        consecutive_local: read.number("consecutive_local", 0..=CALLS_MAX, usual.consecutive_local),
        success_percent: read.percent("success_rate", usual.success_percent),
        success_calls: read.number("success_calls", 1..=CALLS_MAX, usual.success_calls),
        interval_ms: read.time("interval", usual.interval_ms),
        eject_ms,
        max_eject_ms: read.time("max_eject", usual.max_eject_ms.max(eject_ms)),
        max_ejected_percent: read.percent("max_ejected", usual.max_ejected_percent),
    })
}

fn circuit(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Circuit> {
    let table = walk.table("circuit", value, "a table such as { max_requests = 512 }")?;
    walk.keys(&table, &CIRCUIT);
    let usual = Circuit::default();
    let fallback = table.get("fallback").and_then(|value| fallback(walk, value));
    let mut read = DefaultingReader { walk, table: &table };
    Some(Circuit {
        max_requests: read.number("max_requests", 1..=CALLS_MAX, usual.max_requests),
        max_pending: read.number("max_pending", 0..=CALLS_MAX, usual.max_pending),
        max_connections: read.number("max_connections", 1..=CALLS_MAX, usual.max_connections),
        open_percent: read.percent("open_at", usual.open_percent),
        open_calls: read.number("open_calls", 1..=CALLS_MAX, usual.open_calls),
        open_ms: read.time("open_for", usual.open_ms),
        probes: read.number("probes", 1..=CALLS_MAX, usual.probes),
        fallback,
    })
}

fn fallback(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Fallback> {
    let expected = "a table such as { status = 503, body = \"busy\" } or { service = \"archive\" }";
    let table = walk.table("fallback", value, expected)?;
    walk.keys(&table, &FALLBACK);
    if let Some(service) = table.get("service") {
        if table.entries.len() > 1 {
            let message = "fallback has both a service and a fixed response, expected one of them";
            walk.error(value.span(), message.to_owned());
        }
        return walk.parsed("service", service, "a service's name").map(Fallback::Service);
    }
    Some(Fallback::Answer(direct_response::read(walk, &table)))
}

/// Parses optional keys of one table, falling back to defaults.
struct DefaultingReader<'w, 'x, 'a, 't> {
    walk: &'w mut TomlReader<'x>,
    table: &'a Table<'a, 't>,
}

impl DefaultingReader<'_, '_, '_, '_> {
    fn number(&mut self, key: &str, range: RangeInclusive<u32>, usual: u32) -> u32 {
        let value = self.table.get(key).and_then(|value| self.walk.integer(key, value, range));
        value.unwrap_or(usual)
    }

    fn time(&mut self, key: &str, usual: u64) -> u64 {
        timeout(self.walk, self.table, key, TIMEOUT_MS_MAX).unwrap_or(usual)
    }

    fn percent(&mut self, key: &str, usual: u32) -> u32 {
        self.with_unit(key, "%", 0..=100, usual)
    }

    fn kib(&mut self, key: &str, range: RangeInclusive<u32>, usual: u32) -> u32 {
        self.with_unit(key, "KiB", range, usual)
    }

    fn flag(&mut self, key: &str) -> bool {
        let Some(value) = self.table.get(key) else { return false };
        let flag = value.get_ref().as_bool();
        flag.or_else(|| self.walk.mismatch(key, value, "true or false")).unwrap_or_default()
    }

    /// Parses a number with a unit, such as `20%`.
    fn with_unit(&mut self, key: &str, unit: &str, range: RangeInclusive<u32>, usual: u32) -> u32 {
        let Some(value) = self.table.get(key) else { return usual };
        let expected = format!("\"{}{unit}\" to \"{}{unit}\"", range.start(), range.end());
        let Some(text) = self.walk.string(key, value, &expected) else { return usual };
        let digits = text.strip_suffix(unit).filter(|d| d.bytes().all(|b| b.is_ascii_digit()));
        match digits.and_then(|digits| digits.parse().ok()) {
            Some(number) if range.contains(&number) => number,
            Some(_) | None => self.walk.mismatch(key, value, &expected).unwrap_or(usual),
        }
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
