//! Parses `[external.NAME]`.

use super::PositionedObject;
use crate::limits::OUTSIDE_HOSTS_MAX;
use crate::name::ServiceName;
use crate::path::canonical_host;
use crate::policy::{External, ExternalTls, PolicyObject};
use crate::tomltext::{Keys, Table, TomlReader, Value};

const EXTERNAL: Keys = Keys { known: &["hosts", "tls"], later: &["cert", "key", "proxy"] };
const TLS: Keys = Keys { known: &["name", "ca"], later: &["cert", "key"] };
const HOSTS: &str = "a list such as [\"api.example.com:443\"]";

/// Parses the tables under `external`.
pub(super) fn externals(
    walk: &mut TomlReader<'_>, value: &Value<'_>, found: &mut Vec<PositionedObject>,
) {
    let expected = "a table for each service outside the mesh, written [external.NAME]";
    let Some(services) = walk.table("external", value, expected) else { return };
    for (name, span, value) in services.iter() {
        let what = format!("external.{name}");
        let table = walk.table(&what, value, &format!("a table, written [{what}]"));
        let name: Option<ServiceName> = walk.accept(span, name.parse());
        let Some(table) = table else { continue };
        let external = external(walk, &what, &table, name);
        found.extend(external.map(|one| (table.span.start, PolicyObject::External(one))));
    }
}

fn external(
    walk: &mut TomlReader<'_>, what: &str, table: &Table<'_, '_>, name: Option<ServiceName>,
) -> Option<External> {
    walk.keys(table, &EXTERNAL);
    let hosts = match table.get("hosts") {
        Some(value) => {
            let items = walk.array("hosts", value, HOSTS, OUTSIDE_HOSTS_MAX).unwrap_or_default();
            let one = "a string such as \"api.example.com:443\"";
            items.iter().filter_map(|item| walk.parsed("host", item, one)).collect()
        }
        None => {
            walk.missing(table.span.clone(), format!("{what} has no hosts, expected {HOSTS}"));
            Vec::new()
        }
    };
    let tls = table.get("tls").and_then(|value| tls(walk, value));
    Some(External { service: name?, hosts, tls, origin: walk.origin(&table.span) })
}

/// `true`, `false` or `{ name, ca }`.
fn tls(walk: &mut TomlReader<'_>, value: &Value<'_>) -> Option<ExternalTls> {
    if let Some(on) = value.get_ref().as_bool() {
        return on.then(ExternalTls::default);
    }
    let table =
        walk.table("tls", value, "true, false or a table such as { ca = \"/etc/ssl/own.pem\" }")?;
    walk.keys(&table, &TLS);
    let mut text = |key: &str, expected: &str| {
        let value = table.get(key)?;
        Some((walk.string(key, value, expected)?.to_owned(), value.span()))
    };
    let name = text("name", "a host name such as \"api.example.com\"");
    let ca = text("ca", "the path of a file of certificates");
    if let Some((name, span)) = &name
        && canonical_host(name).ok().is_none_or(|canonical| canonical != *name)
    {
        let message = format!("name is {name:?}, expected a host name such as \"api.example.com\"");
        walk.error(span.clone(), message);
    }
    if let Some((ca, span)) = &ca
        && !ca.starts_with('/')
    {
        walk.error(span.clone(), format!("ca is {ca:?}, expected an absolute path"));
    }
    Some(ExternalTls { name: name.map(|(name, _)| name), ca: ca.map(|(ca, _)| ca) })
}
