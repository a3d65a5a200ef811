//! Parses and prints `[consul]`.

use super::PositionedObject;
use super::print::{line, pair};
use crate::limits::SOURCES_PER_RULE_MAX;
use crate::policy::{ConsulPolicy, Origin, PolicyTable, TableScope};
use crate::tomltext::{Keys, TomlReader, Value, strings};

const CONSUL: Keys = Keys { known: &["catalog"], reserved: &["kv"] };

pub(super) fn read(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<PositionedObject> {
    let table = reader.table("consul", value, "a table, written [consul]")?;
    reader.keys(&table, &CONSUL);
    reader.required("consul", &table, "catalog", "[\"traefik\"]")?;
    let catalog =
        reader.list_of(&table, "catalog", "traefik", SOURCES_PER_RULE_MAX, |reader, item| {
            reader.parsed("catalog", item, "a service's name such as \"traefik\"")
        });
    Some((table.span.start, ConsulPolicy { catalog, origin: reader.origin(&table.span) }.into()))
}

impl PolicyTable for ConsulPolicy {
    fn id(&self) -> String {
        "consul".to_owned()
    }

    fn scope(&self) -> TableScope<'_> {
        TableScope::Mesh
    }

    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn summary(&self) -> String {
        let readers: Vec<_> = self.catalog.iter().map(ToString::to_string).collect();
        format!("catalog visible to {}", readers.join(", "))
    }

    fn print(&self, out: &mut String) {
        line(out, "[consul]");
        pair(out, "catalog", Some(strings(&self.catalog)));
    }
}
