//! Parses `intercept.toml`.

use toml::de::DeValue;

use super::{Destinations, Net, Ports, Settings};
use crate::limits::{INTERCEPT_ITEMS_MAX, INTERCEPT_UNIT_BYTES_MAX as UNIT_BYTES_MAX};
use crate::tomltext::{Diagnostic, Keys, Table, TomlReader, Value};
use crate::unit::{UnitPath, is_user};

const TOP: Keys = Keys {
    known: &[
        "users",
        "units",
        "to",
        "ports",
        "except",
        "except_ports",
        "names",
        "except_from",
        "agent",
    ],
    later: &["dns", "udp"],
};
const USER_TEXT: &str = "a user's name or number such as \"shop\"";
const UNIT_TEXT: &str = "a unit such as \"web.service\", or its path";
const NET_TEXT: &str = "a network such as \"10.0.0.0/8\"";
const PORT_TEXT: &str = "a port such as 5432, or a range such as \"8000-8099\"";

/// Parses the settings file `name`.
///
/// # Errors
/// Returns all diagnostics, in source order.
pub fn parse(name: &str, text: &str) -> Result<Settings, Vec<Diagnostic>> {
    TomlReader::read(name, text, read)
}

fn read(walk: &mut TomlReader<'_>, root: &Table<'_, '_>) -> Settings {
    walk.keys(root, &TOP);
    let agent = root.get("agent").and_then(|value| user(walk, "agent", value));
    let settings = Settings {
        users: list(walk, root, "users", USER_TEXT, user),
        units: list(walk, root, "units", UNIT_TEXT, unit),
        reach: Destinations {
            to: list(walk, root, "to", NET_TEXT, net),
            ports: list(walk, root, "ports", PORT_TEXT, ports),
            except: list(walk, root, "except", NET_TEXT, net),
            except_ports: list(walk, root, "except_ports", PORT_TEXT, ports),
        },
        names: root.get("names").is_some_and(|value| match value.get_ref() {
            DeValue::Boolean(flag) => *flag,
            _ => walk.mismatch("names", value, "true or false").unwrap_or(false),
        }),
        except_from: list(walk, root, "except_from", NET_TEXT, net),
        agent,
    };
    let whom = settings.users.is_empty() && settings.units.is_empty();
    for key in ["to", "ports", "except", "except_ports"] {
        if let Some(value) = root.get(key).filter(|_| whom) {
            let message = format!("{key} has no effect without users or units");
            walk.error(value.span(), message);
        }
    }
    settings
}

/// Parses each item of the list `key` with `item`. A missing key gives an empty list.
fn list<T>(
    walk: &mut TomlReader<'_>, root: &Table<'_, '_>, key: &str, expected: &str,
    item: impl Fn(&mut TomlReader<'_>, &str, &Value<'_>) -> Option<T>,
) -> Vec<T> {
    let Some(value) = root.get(key) else { return Vec::new() };
    let expected = format!("a list in which each item is {expected}");
    let items = walk.array(key, value, &expected, INTERCEPT_ITEMS_MAX).unwrap_or_default();
    items.iter().filter_map(|value| item(walk, key, value)).collect()
}

fn user(walk: &mut TomlReader<'_>, what: &str, value: &Value<'_>) -> Option<String> {
    let text = walk.string(what, value, USER_TEXT)?;
    if is_user(text) { Some(text.to_owned()) } else { walk.mismatch(what, value, USER_TEXT) }
}

/// Parses a unit whose path is safe to embed in an nftables script and in a comment.
fn unit(walk: &mut TomlReader<'_>, what: &str, value: &Value<'_>) -> Option<UnitPath> {
    let unit: UnitPath = walk.parsed(what, value, UNIT_TEXT)?;
    // Only service units register their cgroup with the rules when they start.
    if unit.as_str().ends_with(".slice") || unit.as_str().ends_with(".scope") {
        return walk.mismatch(what, value, "the unit of a service, such as \"web.service\"");
    }
    let plain = |b: u8| b.is_ascii_alphanumeric() || b":-_.\\@/".contains(&b);
    if unit.as_str().len() > UNIT_BYTES_MAX {
        let expected = format!("a unit whose path has at most {UNIT_BYTES_MAX} bytes");
        return walk.mismatch(what, value, &expected);
    }
    if unit.as_str().bytes().all(plain) {
        Some(unit)
    } else {
        walk.mismatch(what, value, UNIT_TEXT)
    }
}

fn net(walk: &mut TomlReader<'_>, what: &str, value: &Value<'_>) -> Option<Net> {
    walk.parsed(what, value, NET_TEXT)
}

fn ports(walk: &mut TomlReader<'_>, what: &str, value: &Value<'_>) -> Option<Ports> {
    if let DeValue::String(_) = value.get_ref() {
        return walk.parsed(what, value, PORT_TEXT);
    }
    let port = walk.integer(what, value, 1..=u32::from(u16::MAX))?;
    u16::try_from(port).ok().and_then(Ports::one)
}
