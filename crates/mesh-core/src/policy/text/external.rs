//! Parses `[external.NAME]`.

use super::{PositionedObject, external_source};
use crate::limits::OUTSIDE_HOSTS_MAX;
use crate::name::ServiceName;
use crate::path::canonical_host;
use crate::policy::{External, ExternalTls, PolicyObject};
use crate::tomltext::{Keys, Table, TomlReader, Value};

const EXTERNAL: Keys =
    Keys { known: &["hosts", "source", "tls"], reserved: &["cert", "key", "proxy"] };
const TLS: Keys = Keys { known: &["name", "ca"], reserved: &["cert", "key"] };
const HOSTS: &str = "a list such as [\"api.example.com:443\"]";

/// Parses the tables under `external`.
pub(super) fn externals(
    reader: &mut TomlReader<'_>, value: &Value<'_>, objects: &mut Vec<PositionedObject>,
) {
    let expected = "a table for each service outside the mesh, written [external.NAME]";
    let Some(services) = reader.table("external", value, expected) else { return };
    for (name, span, value) in services.iter() {
        let table_name = format!("external.{name}");
        let table = reader.table(&table_name, value, &format!("a table, written [{table_name}]"));
        let name: Option<ServiceName> = reader.accept(span, name.parse());
        let Some(table) = table else { continue };
        let external = external(reader, &table_name, &table, name);
        objects.extend(external.map(|one| (table.span.start, PolicyObject::External(one))));
    }
}

fn external(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, name: Option<ServiceName>,
) -> Option<External> {
    reader.keys(table, &EXTERNAL);
    let hosts = match (table.get("hosts"), table.get("source")) {
        (_, Some(value)) => {
            reader.reject_keys(table, &["hosts"], "together with source");
            external_source::query(reader, value).into_iter().map(Into::into).collect()
        }
        (Some(value), None) => {
            let items = reader.array("hosts", value, HOSTS, OUTSIDE_HOSTS_MAX).unwrap_or_default();
            let expected_item = "a string such as \"api.example.com:443\"";
            items.iter().filter_map(|item| reader.parsed("host", item, expected_item)).collect()
        }
        (None, None) => {
            reader.missing(
                table.span.clone(),
                format!("{table_name} has no hosts, expected {HOSTS}"),
            );
            Vec::new()
        }
    };
    let tls = table.get("tls").and_then(|value| tls(reader, value));
    Some(External { service: name?, hosts, tls, origin: reader.origin(&table.span) })
}

/// `true`, `false` or `{ name, ca }`.
fn tls(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<ExternalTls> {
    if let Some(on) = value.get_ref().as_bool() {
        return on.then(ExternalTls::default);
    }
    let table = reader.table(
        "tls",
        value,
        "true, false or a table such as { ca = \"/etc/ssl/own.pem\" }",
    )?;
    reader.keys(&table, &TLS);
    let mut text = |key: &str, expected: &str| {
        let value = table.get(key)?;
        Some((reader.string(key, value, expected)?.to_owned(), value.span()))
    };
    let name = text("name", "a host name such as \"api.example.com\"");
    let ca = text("ca", "the path of a file of certificates");
    if let Some((name, span)) = &name
        && canonical_host(name).ok().is_none_or(|canonical| !canonical.eq_ignore_ascii_case(name))
    {
        let message = format!("name is {name:?}, expected a host name such as \"api.example.com\"");
        reader.error(span.clone(), message);
    }
    if let Some((ca, span)) = &ca
        && !ca.starts_with('/')
    {
        reader.error(span.clone(), format!("ca is {ca:?}, expected an absolute path"));
    }
    Some(ExternalTls {
        name: name.map(|(name, _)| name.to_ascii_lowercase()),
        ca: ca.map(|(ca, _)| ca),
    })
}
