//! Reads and prints the values of the keys that `policy::options` and `policy::companions` declare,
//! and `path_allows`.

use std::collections::BTreeMap;

pub(in crate::policy) use super::print::print_sources;
use super::rule::sources_of;
pub(in crate::policy) use super::user::print_users;
use super::values::kib;
use crate::name::{ServiceName, UserSourceName};
use crate::path::Spellings;
use crate::policy::keys::KeyTable;
use crate::policy::{
    ExternalAuthz, OnUnhealthy, ProxyOptions, Source, UserSource, is_http_upgrade,
    is_upgrade_protocol,
};
use crate::tomltext::{Table, TomlReader, Value, format_duration, list, string};

const ROUTING_SERVICES_MAX: usize = 1024;
const UPGRADES_MAX: usize = 64;
const UPGRADE_BYTES_MAX: usize = 64;
/// One entry for each byte, plus some allowance for duplicates.
const PATH_ALLOWS_MAX: usize = 300;

/// Parses the options of a service. The `%2F` and `;` entries of `path_allows` are returned
/// separately, because `ServicePolicy` stores them.
pub(super) fn read(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>,
) -> (Spellings, ProxyOptions) {
    let (mut spellings, mut options) = (Spellings::NONE, ProxyOptions::read(reader, table));
    if let Some(value) = table.get("path_allows") {
        path_allows(reader, value, &mut spellings, &mut options);
    }
    (spellings, options)
}

pub(in crate::policy) fn flag(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<bool> {
    reader.boolean(key, value)
}

/// Prints a number or a boolean.
pub(in crate::policy) fn show(value: &impl ToString) -> String {
    value.to_string()
}

pub(in crate::policy) fn callers(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<Vec<Source>> {
    Some(sources_of(reader, key, value))
}

pub(in crate::policy) fn services(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<Vec<ServiceName>> {
    let expected = "a list of services such as [\"shop-cart\"]";
    let items = reader.array(key, value, expected, ROUTING_SERVICES_MAX)?;
    Some(items.iter().filter_map(|item| reader.parsed(key, item, expected)).collect())
}

pub(in crate::policy) fn ports(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<Vec<u16>> {
    const PORTS_MAX: usize = 16;
    let items = reader.array(key, value, "a list of ports such as [8080]", PORTS_MAX)?;
    let ports = items.iter().filter_map(|item| reader.integer(key, item, 1..=u32::from(u16::MAX)));
    Some(ports.filter_map(|port| u16::try_from(port).ok()).collect())
}

pub(in crate::policy) fn print_ports(ports: &[u16]) -> String {
    format!("{ports:?}")
}

pub(in crate::policy) fn header_kib(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<u32> {
    kib(reader, key, value, ProxyOptions::HEADER_KIB_MIN..=ProxyOptions::HEADER_KIB_MAX)
}

pub(in crate::policy) fn print_kib(kib: &u32) -> String {
    string(&format!("{kib}KiB"))
}

pub(in crate::policy) fn streams(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<u32> {
    reader.integer(key, value, ProxyOptions::STREAMS_MIN..=ProxyOptions::STREAMS_MAX)
}

pub(in crate::policy) fn connection_limit(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<u32> {
    reader.integer(key, value, 1..=1_000_000)
}

pub(in crate::policy) fn on_unhealthy(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<OnUnhealthy> {
    reader.choice(key, value, &[("keep", OnUnhealthy::Keep), ("close", OnUnhealthy::Close)])
}

pub(in crate::policy) fn print_on_unhealthy(action: &OnUnhealthy) -> String {
    string(match action {
        OnUnhealthy::Keep => "keep",
        OnUnhealthy::Close => "close",
    })
}

pub(in crate::policy) fn peer_timeout(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<u64> {
    reader.duration(
        key,
        value,
        ProxyOptions::PEER_TIMEOUT_MS_MIN..=ProxyOptions::PEER_TIMEOUT_MS_MAX,
    )
}

pub(in crate::policy) fn print_duration(ms: &u64) -> String {
    string(&format_duration(*ms))
}

pub(in crate::policy) fn users(
    reader: &mut TomlReader<'_>, _key: &str, value: &Value<'_>,
) -> Option<BTreeMap<UserSourceName, UserSource>> {
    super::user::read_users(reader, value)
}

pub(in crate::policy) fn authorize(
    reader: &mut TomlReader<'_>, _key: &str, value: &Value<'_>,
) -> Option<ExternalAuthz> {
    super::authorize::read(reader, value)
}

pub(in crate::policy) fn upgrades(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<Vec<String>> {
    let expected = "a list of protocols such as [\"tcp\", \"SPDY/3.1\"]";
    let items = reader.array(key, value, expected, UPGRADES_MAX)?;
    let protocol = |item: &Value<'_>| match reader.string("upgrades", item, expected)? {
        text if !is_upgrade_protocol(text) || text.len() > UPGRADE_BYTES_MAX => {
            reader.mismatch("upgrades", item, expected)
        }
        text if is_http_upgrade(text) => {
            let message = format!(
                "upgrades has {text:?}, whose requests would bypass the rules of the service: \
                 remove it, and set protocol = \"http2\" or \"tcp\" if the application needs it"
            );
            reader.error(item.span(), message);
            None
        }
        text => Some(text.to_owned()),
    };
    Some(items.iter().filter_map(protocol).collect())
}

fn path_allows(
    reader: &mut TomlReader<'_>, value: &Value<'_>, spellings: &mut Spellings,
    options: &mut ProxyOptions,
) {
    let expected = "a list of \";\" and of escapes such as \"%2F\"";
    for item in reader.array("path_allows", value, expected, PATH_ALLOWS_MAX).unwrap_or_default() {
        let text = item.get_ref().as_str().unwrap_or_default();
        let digits = text.strip_prefix('%').filter(|digits| {
            digits.len() == 2 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
        });
        match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(b'/') => spellings.slash = true,
            Some(byte) if byte.is_ascii_control() => {
                let message = format!(
                    "path_allows has {text:?}, a control character, which is never allowed where \
                     policy matches paths: remove it"
                );
                reader.error(item.span(), message);
            }
            Some(byte) => drop(options.path_escapes.insert(byte)),
            None if text == ";" => spellings.semicolon = true,
            None => drop(reader.mismatch::<()>("path_allows", item, expected)),
        }
    }
}

/// Returns the TOML keys and values for `spellings` and `options`.
pub(super) fn print(spellings: Spellings, options: &ProxyOptions) -> Vec<(&'static str, String)> {
    let named = Spellings::NAMED.iter().filter(|(_, one)| spellings.cover(*one));
    let escapes = options.path_escapes.iter().map(|byte| string(&format!("%{byte:02X}")));
    let allowed: Vec<String> = named.map(|(name, _)| string(name)).chain(escapes).collect();
    let allowed = (!allowed.is_empty()).then(|| ("path_allows", list(allowed)));
    allowed.into_iter().chain(options.pairs()).collect()
}

/// The keys of `[service.NAME]` that `options` sets, in the order in which they are printed.
pub fn option_keys(options: &ProxyOptions) -> Vec<&'static str> {
    print(Spellings::NONE, options).into_iter().map(|(key, _)| key).collect()
}
