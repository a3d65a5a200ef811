//! Parses and prints policy TOML.
//!
//! `parse` validates one file and `check` validates all files together; an apply needs both.
//! Parsing the output of `print` gives the same objects, apart from their origins.
//!
//! Values have several spellings in text, but only one in the parsed objects and in `print`. Servers
//! and agents exchange the objects, so an older release never has to decode a newer spelling.

mod assertion;
pub(super) mod authorize;
mod balance;
mod check;
mod consul;
mod direct_response;
mod external;
mod external_source;
pub(super) mod foreign_names;
pub(super) mod matches;
mod metering;
pub(super) mod options;
pub(super) mod peer;
mod print;
pub(super) mod provider;
mod rate_limit;
mod resilience;
pub(super) mod rollout;
pub(super) mod route_action;
mod rule;
mod sameness;
mod scale;
mod service;
mod shared;
pub(super) mod site;
pub(super) mod spiffe;
pub(super) mod user;
mod values;

pub use check::{CheckError, CheckErrorKind, check, check_proposed};
pub(crate) use check::{CheckMode, missing_user_sources, pattern_usages, run_checks};
pub use options::option_keys;
pub(crate) use print::print_match;
pub use print::{print, print_route_match};
pub(crate) use provider::read_provider;
pub use resilience::lines as resilience_lines;
pub use rule::content_name;
pub(crate) use user::read_claim_matchers;

use super::{PolicyFile, PolicyObject, ProxyOptions, ServiceOptions};
pub use crate::tomltext::{Diagnostic, format};
use crate::tomltext::{Keys, Table, TomlReader, Value, from_bytes, strip_bom};

const TOP: Keys = Keys {
    known: &[
        "service",
        "allow",
        "deny",
        "limit",
        "external",
        "site",
        "issuer",
        "meter",
        "quota",
        "scale",
        "defaults",
        "test",
        "rollout",
        "consul",
        "acme",
        "peer",
        "sameness_group",
        "spiffe",
    ],
    reserved: &[],
};

/// Parses the policy file `name`.
///
/// Errors that involve several objects, such as duplicate IDs or routes to missing subsets, are
/// left to `check`.
///
/// # Errors
/// Returns up to `DIAGNOSTICS_MAX` diagnostics, in source order.
pub fn parse(name: &str, text: &str) -> Result<PolicyFile, Vec<Diagnostic>> {
    let objects = TomlReader::read(name, text, objects)?;
    Ok(PolicyFile { name: name.to_owned(), text: strip_bom(text).to_owned(), objects })
}

/// Like `parse`, for bytes that may not be UTF-8.
///
/// # Errors
/// Fails like `parse`, and also if `bytes` is not UTF-8.
pub fn parse_bytes(name: &str, bytes: &[u8]) -> Result<PolicyFile, Vec<Diagnostic>> {
    from_bytes(name, bytes, parse)
}

/// Parses the objects of a file, in source order with shared objects last.
fn objects(reader: &mut TomlReader<'_>, root: &Table<'_, '_>) -> Vec<PolicyObject> {
    let mut parsed = Vec::new();
    for (key, span, value) in root.iter() {
        match key {
            "service" => service::services(reader, value, &mut parsed),
            "allow" | "deny" => rule::rules(reader, key, value, &mut parsed),
            "defaults" => parsed.extend(shared::read_defaults(reader, value).unwrap_or_default()),
            "test" => assertion::read(reader, value, &mut parsed),
            "external" => external::externals(reader, value, &mut parsed),
            "limit" => rate_limit::limits(reader, value, &mut parsed),
            "site" => parsed.extend(tables_with_options(reader, key, value, site::read)),
            "issuer" => {
                parsed.extend(tables_with_options(reader, key, value, provider::read_issuer))
            }
            "acme" => parsed.extend(tables_with_options(reader, key, value, provider::read_acme)),
            "consul" => consul::read(reader, value, &mut parsed),
            "peer" => parsed.extend(named_tables(reader, key, value, peer::read)),
            "spiffe" => parsed.extend(spiffe::read(reader, value)),
            "sameness_group" => parsed.extend(sameness::read(reader, value)),
            "rollout" => parsed.extend(tables_with_options(reader, key, value, rollout::read)),
            "scale" => parsed.extend(named_tables(reader, key, value, scale::read)),
            "pool" => reader.error(
                span,
                "pool tables belong in a host's services.d file, not in policy".to_owned(),
            ),
            "meter" | "quota" => metering::tables(reader, key, value, &mut parsed),
            "instance" => {
                let message = "instance tables belong in a host's services.d file, not in policy";
                let hint = "move them to a file in /etc/mesh/services.d on the host";
                reader.error_with_hint(span, message.to_owned(), Some(hint.to_owned()));
            }
            _ => reader.unknown(key, span, &TOP),
        }
    }
    parsed.sort_by_key(|(offset, object)| (object.is_shared(), *offset));
    parsed.into_iter().map(|(_, object)| object).collect()
}

/// Parses each `[KEY.NAME]` table with `read`, which gets `KEY.NAME`, the table and, if it is valid,
/// the name.
fn named_tables<N: std::str::FromStr<Err: std::fmt::Display>, T>(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
    read: impl Fn(&mut TomlReader<'_>, &str, &Table<'_, '_>, Option<N>) -> Option<T>,
) -> Vec<(usize, T)> {
    let expected = format!("a table, written [{key}.NAME]");
    let Some(tables) = reader.table(key, value, &expected) else { return Vec::new() };
    let objects = tables.iter().filter_map(|(name, span, value)| {
        let table_name = format!("{key}.{name}");
        let table = reader.table(&table_name, value, &expected)?;
        let name = reader.accept(span, name.parse());
        Some((table.span.start, read(reader, &table_name, &table, name)?))
    });
    objects.collect()
}

/// Like `named_tables`, where `read` also returns the table's further keys.
fn tables_with_options<N: std::str::FromStr<Err: std::fmt::Display>>(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
    read: impl Fn(
        &mut TomlReader<'_>,
        &str,
        &Table<'_, '_>,
        Option<N>,
    ) -> Option<(PolicyObject, ProxyOptions)>,
) -> Vec<PositionedObject> {
    let mut objects = Vec::new();
    for (offset, (table, options)) in named_tables(reader, key, value, read) {
        let options = (options != ProxyOptions::DEFAULT)
            .then(|| ServiceOptions::new(table.service().clone(), options, table.origin().clone()));
        objects.push((offset, table));
        objects.extend(options.map(|options| (offset, PolicyObject::Options(options))));
    }
    objects
}

/// An object with its byte offset in the file.
type PositionedObject = (usize, PolicyObject);

#[cfg(test)]
mod tests;
