//! Parses and prints a service's `balance`.

use std::fmt;

use toml::de::DeValue;

use super::values::whole_percent;
use crate::policy::{Balance, Balancer, HashKey, Locality};
use crate::tomltext::{Keys, Table, TomlReader, Value, format_duration, inline, string};

const BALANCE: Keys =
    Keys { known: &["by", "key", "slow_start", "panic", "locality"], reserved: &[] };
const KEY: Keys = Keys { known: &["header", "cookie", "ttl"], reserved: &["query"] };
const LOCALITY: Keys = Keys { known: &["prefer", "spill"], reserved: &[] };

const BALANCE_TEXT: &str = "a balancer such as \"ewma\", or { by = \"maglev\", key = \"caller\" }";
const KEY_TEXT: &str = "\"caller\", { header = \"x-user\" } or { cookie = \"sid\", ttl = \"1h\" }";
const LOCALITY_TEXT: &str = "such as { prefer = \"zone\", spill = \"70%\" }";

/// The value of `by`, before it is combined with a hash key.
#[derive(Clone, Copy)]
enum Algorithm {
    Ewma,
    RoundRobin,
    LeastRequest,
    Random,
    RingHash,
    Maglev,
}

/// The algorithm names. `weighted` is an alias for users who look for it, although all algorithms
/// honor weights.
const NAMES: [(&str, Algorithm); 7] = [
    ("ewma", Algorithm::Ewma),
    ("round_robin", Algorithm::RoundRobin),
    ("weighted", Algorithm::RoundRobin),
    ("least_request", Algorithm::LeastRequest),
    ("random", Algorithm::Random),
    ("ring_hash", Algorithm::RingHash),
    ("maglev", Algorithm::Maglev),
];

const SPILL_PERCENT: u32 = 70;
const SLOW_START_MS_MIN: u64 = 1_000;
const SLOW_START_MS_MAX: u64 = 3_600_000;
const COOKIE_MS_MIN: u64 = 1_000;
const COOKIE_MS_MAX: u64 = 365 * 24 * 3_600_000;
const NAME_BYTES_MAX: usize = 128;

/// Parses the value of `balance`.
pub(super) fn balance(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Balance {
    if let DeValue::String(_) = value.get_ref() {
        let by = reader.choice("balance", value, &NAMES).unwrap_or(Algorithm::Ewma);
        return Balance { by: balancer(by, None), ..Balance::USUAL };
    }
    let Some(table) = reader.table("balance", value, BALANCE_TEXT) else { return Balance::USUAL };
    reader.keys(&table, &BALANCE);
    let by =
        table.get("by").and_then(|v| reader.choice("by", v, &NAMES)).unwrap_or(Algorithm::Ewma);
    let key = table.get("key").and_then(|v| key(reader, v));
    let by = balancer(by, key);
    if let Some(value) = table.get("key")
        && by.key().is_none()
    {
        let message = "key is given, but only by = \"ring_hash\" and \"maglev\" use it";
        reader.error(value.span(), message.to_owned());
    }
    let slow_start = SLOW_START_MS_MIN..=SLOW_START_MS_MAX;
    Balance {
        by,
        slow_start_ms: table
            .get("slow_start")
            .and_then(|v| reader.duration("slow_start", v, slow_start)),
        panic_percent: table
            .get("panic")
            .and_then(|v| whole_percent(reader, "panic", v, 0))
            .unwrap_or(Balance::USUAL.panic_percent),
        locality: table.get("locality").and_then(|v| locality(reader, v)),
    }
}

fn balancer(algorithm: Algorithm, key: Option<HashKey>) -> Balancer {
    match algorithm {
        Algorithm::Ewma => Balancer::Ewma,
        Algorithm::RoundRobin => Balancer::RoundRobin,
        Algorithm::LeastRequest => Balancer::LeastRequest,
        Algorithm::Random => Balancer::Random,
        Algorithm::RingHash => Balancer::RingHash(key.unwrap_or_default()),
        Algorithm::Maglev => Balancer::Maglev(key.unwrap_or_default()),
    }
}

fn key(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<HashKey> {
    if value.get_ref().as_str() == Some("caller") {
        return Some(HashKey::Caller);
    }
    let table = reader.table("key", value, KEY_TEXT)?;
    reader.keys(&table, &KEY);
    match (table.get("header"), table.get("cookie")) {
        (Some(header), None) => {
            if let Some(ttl) = table.get("ttl") {
                reader.error(ttl.span(), "ttl is given, but only cookies have one".to_owned());
            }
            let token = |b: u8| b.is_ascii_alphanumeric() || b == b'-';
            let expected = "a header's name such as \"x-user\"";
            let name = name(reader, "header", header, expected, token)?;
            Some(HashKey::Header(name.to_ascii_lowercase()))
        }
        (None, Some(cookie)) => {
            let expected = "a cookie's name such as \"sid\"";
            let token = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
            let name = name(reader, "cookie", cookie, expected, token)?;
            Some(HashKey::Cookie { name, ttl_ms: ttl(reader, &table) })
        }
        (None, None) | (Some(_), Some(_)) => reader.mismatch("key", value, KEY_TEXT),
    }
}

fn ttl(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Option<u64> {
    reader.duration("ttl", table.get("ttl")?, COOKIE_MS_MIN..=COOKIE_MS_MAX)
}

fn name(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>, expected: &str,
    is_valid_byte: impl Fn(u8) -> bool,
) -> Option<String> {
    let text = reader.string(key, value, expected)?;
    let is_valid = (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_valid_byte);
    if is_valid { Some(text.to_owned()) } else { reader.mismatch(key, value, expected) }
}

fn locality(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Locality> {
    let table = reader.table("locality", value, LOCALITY_TEXT)?;
    reader.keys(&table, &LOCALITY);
    match table.get("prefer") {
        Some(prefer) => reader.choice("prefer", prefer, &[("zone", ())])?,
        None => {
            let message = "locality has no prefer, expected such as prefer = \"zone\"";
            reader.missing(table.span.clone(), message.to_owned());
        }
    }
    let spill = table.get("spill").and_then(|v| whole_percent(reader, "spill", v, 1));
    Some(Locality { spill_percent: spill.unwrap_or(SPILL_PERCENT) })
}

/// Formats the value as TOML, in its shortest form.
impl fmt::Display for Balance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { by, slow_start_ms, panic_percent, locality } = self;
        let mut pairs = vec![("by", string(by.as_str()))];
        pairs.extend(by.key().and_then(print_key).map(|key| ("key", key)));
        pairs.extend(slow_start_ms.map(|ms| ("slow_start", string(&format_duration(ms)))));
        let panic = Some(panic_percent).filter(|it| **it != Self::USUAL.panic_percent);
        pairs.extend(panic.map(|percent| ("panic", string(&format!("{percent}%")))));
        pairs.extend(locality.map(|locality| ("locality", print_locality(locality))));
        match &pairs[..] {
            [(_, by)] => f.write_str(by),
            pairs => f.write_str(&inline(pairs.iter().cloned())),
        }
    }
}

impl Balancer {
    /// Returns the name used in policy files.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Ewma => "ewma",
            Self::RoundRobin => "round_robin",
            Self::LeastRequest => "least_request",
            Self::Random => "random",
            Self::RingHash(_) => "ring_hash",
            Self::Maglev(_) => "maglev",
        }
    }
}

fn print_key(key: &HashKey) -> Option<String> {
    match key {
        HashKey::Caller => None,
        HashKey::Header(name) => Some(inline([("header", string(name))])),
        HashKey::Cookie { name, ttl_ms } => {
            let ttl = ttl_ms.map(|ms| ("ttl", string(&format_duration(ms))));
            Some(inline([("cookie", string(name))].into_iter().chain(ttl)))
        }
    }
}

pub(super) fn print_locality(locality: Locality) -> String {
    let spill = Some(locality.spill_percent).filter(|percent| *percent != SPILL_PERCENT);
    let spill = spill.map(|percent| ("spill", string(&format!("{percent}%"))));
    inline([("prefer", string("zone"))].into_iter().chain(spill))
}
