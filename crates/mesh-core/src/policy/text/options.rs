//! Reads and prints the proxy options of `[service.NAME]`, and `path_allows`.

use super::print::print_sources;
use super::rule::sources_of;
use super::values::kib;
use super::{authorize, user};
use crate::path::Spellings;
use crate::policy::{ProxyOptions, is_http_upgrade, is_upgrade_protocol};
use crate::tomltext::{Table, TomlReader, Value, list, string};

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
    let (mut spellings, mut options) = (Spellings::NONE, ProxyOptions::default());
    if let Some(value) = table.get("path_allows") {
        path_allows(reader, value, &mut spellings, &mut options);
    }
    if let Some(value) = table.get("trusted_proxies") {
        options.trusted_proxies = sources_of(reader, "trusted_proxies", value);
    }
    if let Some(value) = table.get("upgrades") {
        options.upgrades = upgrades(reader, value);
    }
    if let Some(value) = table.get("accept_routes_from") {
        let (key, expected) = ("accept_routes_from", "a list of services such as [\"shop-cart\"]");
        let items = reader.array(key, value, expected, ROUTING_SERVICES_MAX).unwrap_or_default();
        options.accept_routes_from =
            items.iter().filter_map(|item| reader.parsed(key, item, expected)).collect();
    }
    options.users =
        table.get("users").and_then(|v| user::read_users(reader, v)).unwrap_or_default();
    options.authorize = table.get("authorize").and_then(|value| authorize::read(reader, value));
    options.preserve_header_case = flag(reader, table, "preserve_header_case");
    options.proxy_protocol = flag(reader, table, "proxy_protocol");
    options.max_header_kib = table.get("max_header_size").and_then(|value| {
        let range = ProxyOptions::HEADER_KIB_MIN..=ProxyOptions::HEADER_KIB_MAX;
        kib(reader, "max_header_size", value, range)
    });
    options.max_concurrent_streams = table.get("max_concurrent_streams").and_then(|value| {
        let range = ProxyOptions::STREAMS_MIN..=ProxyOptions::STREAMS_MAX;
        reader.integer("max_concurrent_streams", value, range)
    });
    (spellings, options)
}

fn flag(reader: &mut TomlReader<'_>, table: &Table<'_, '_>, key: &str) -> bool {
    let Some(value) = table.get(key) else { return false };
    reader.boolean(key, value) == Some(true)
}

fn upgrades(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Vec<String> {
    let expected = "a list of protocols such as [\"tcp\", \"SPDY/3.1\"]";
    let items = reader.array("upgrades", value, expected, UPGRADES_MAX).unwrap_or_default();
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
    items.iter().filter_map(protocol).collect()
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
    let ProxyOptions {
        metering: _,
        trusted_proxies,
        upgrades,
        preserve_header_case,
        proxy_protocol,
        path_escapes,
        max_header_kib,
        max_concurrent_streams,
        accept_routes_from,
        users,
        authorize,
        rollout: _,
        trial_gates: _,
    } = options;
    let routing_services = accept_routes_from.iter().map(|service| string(service.as_str()));
    let named = Spellings::NAMED.iter().filter(|(_, one)| spellings.cover(*one));
    let escapes = path_escapes.iter().map(|byte| string(&format!("%{byte:02X}")));
    let allowed: Vec<String> = named.map(|(name, _)| string(name)).chain(escapes).collect();
    let pairs = [
        ("path_allows", (!allowed.is_empty()).then(|| list(allowed))),
        ("trusted_proxies", (!trusted_proxies.is_empty()).then(|| print_sources(trusted_proxies))),
        ("upgrades", (!upgrades.is_empty()).then(|| list(upgrades.iter().map(|one| string(one))))),
        ("preserve_header_case", preserve_header_case.then(|| "true".to_owned())),
        ("proxy_protocol", proxy_protocol.then(|| "true".to_owned())),
        ("max_header_size", max_header_kib.map(|kib| string(&format!("{kib}KiB")))),
        ("max_concurrent_streams", max_concurrent_streams.map(|streams| streams.to_string())),
        ("accept_routes_from", (!accept_routes_from.is_empty()).then(|| list(routing_services))),
        ("users", (!users.is_empty()).then(|| user::print_users(users))),
        ("authorize", authorize.as_ref().map(authorize::print)),
    ];
    pairs.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

/// The keys that `options` sets, in the order in which they are printed.
pub fn option_keys(options: &ProxyOptions) -> Vec<&'static str> {
    print(Spellings::NONE, options).into_iter().map(|(key, _)| key).collect()
}
