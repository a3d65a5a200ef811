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
    reserved: &["dns", "udp"],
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

fn read(reader: &mut TomlReader<'_>, root: &Table<'_, '_>) -> Settings {
    reader.keys(root, &TOP);
    let agent = root.get("agent").and_then(|value| user(reader, "agent", value));
    let settings = Settings {
        users: list(reader, root, "users", USER_TEXT, user),
        units: list(reader, root, "units", UNIT_TEXT, unit),
        reach: Destinations {
            to: list(reader, root, "to", NET_TEXT, net),
            ports: list(reader, root, "ports", PORT_TEXT, ports),
            except: list(reader, root, "except", NET_TEXT, net),
            except_ports: list(reader, root, "except_ports", PORT_TEXT, ports),
        },
        names: root.get("names").is_some_and(|value| match value.get_ref() {
            DeValue::Boolean(flag) => *flag,
            _ => reader.mismatch("names", value, "true or false").unwrap_or(false),
        }),
        except_from: list(reader, root, "except_from", NET_TEXT, net),
        agent,
    };
    let no_callers = settings.users.is_empty() && settings.units.is_empty();
    for key in ["to", "ports"] {
        if let Some(value) = root.get(key).filter(|_| no_callers) {
            let message = format!("{key} has no effect without users or units");
            reader.error(value.span(), message);
        }
    }
    settings
}

/// Parses each item of the list `key` with `item`. A missing key gives an empty list.
fn list<T>(
    reader: &mut TomlReader<'_>, root: &Table<'_, '_>, key: &str, expected: &str,
    item: impl Fn(&mut TomlReader<'_>, &str, &Value<'_>) -> Option<T>,
) -> Vec<T> {
    let Some(value) = root.get(key) else { return Vec::new() };
    let expected = format!("a list in which each item is {expected}");
    let items = reader.array(key, value, &expected, INTERCEPT_ITEMS_MAX).unwrap_or_default();
    items.iter().filter_map(|value| item(reader, key, value)).collect()
}

fn user(reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>) -> Option<String> {
    if matches!(value.get_ref(), DeValue::Integer(_)) {
        // `(uid_t)-1` is not a user.
        return reader.integer(key, value, 0..=u32::MAX - 1).map(|uid| uid.to_string());
    }
    let text = reader.string(key, value, USER_TEXT)?;
    if is_user(text) { Some(text.to_owned()) } else { reader.mismatch(key, value, USER_TEXT) }
}

/// Parses a unit whose path is safe to embed in an nftables script and in a comment.
fn unit(reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>) -> Option<UnitPath> {
    let unit: UnitPath = reader.parsed(key, value, UNIT_TEXT)?;
    // Only service units register their cgroup with the rules when they start.
    if [".slice", ".scope", ".mount"].iter().any(|kind| unit.as_str().ends_with(kind)) {
        return reader.mismatch(key, value, "the unit of a service, such as \"web.service\"");
    }
    let plain = |b: u8| b.is_ascii_alphanumeric() || b":-_.\\@/".contains(&b);
    if unit.as_str().len() > UNIT_BYTES_MAX {
        let expected = format!("a unit whose path has at most {UNIT_BYTES_MAX} bytes");
        return reader.mismatch(key, value, &expected);
    }
    if unit.as_str().bytes().all(plain) {
        Some(unit)
    } else {
        reader.mismatch(key, value, UNIT_TEXT)
    }
}

fn net(reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>) -> Option<Net> {
    reader.parsed(key, value, NET_TEXT)
}

/// Reads a port, or a range in a string.
pub(crate) fn ports(reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>) -> Option<Ports> {
    if let DeValue::String(_) = value.get_ref() {
        return reader.parsed(key, value, PORT_TEXT);
    }
    let port = reader.integer(key, value, 1..=u32::from(u16::MAX))?;
    u16::try_from(port).ok().and_then(Ports::one)
}
