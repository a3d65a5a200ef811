//! Parses and prints `[peer.NAME]`, `import` and `failover`.

use super::options::print_duration;
use super::print::{line, pair};
use super::values::whole_percent;
use crate::name::Datacenter;
use crate::policy::{
    Failover, Origin, PeerPolicy, PeerService, PolicyObject, PolicyTable, TableScope,
};
use crate::tomltext::{Keys, Table, TomlReader, Value, inline, string, strings};

const PEER: Keys = Keys { known: &["export", "trust_users"], reserved: &[] };
const FAILOVER: Keys = Keys { known: &["to", "spill", "return_after"], reserved: &[] };

const EXPORTS_MAX: usize = 4096;
const STANDBYS_MAX: usize = 8;
const RETURN_AFTER_MS_MAX: u64 = 86_400_000;

pub(super) fn read(
    reader: &mut TomlReader<'_>, id: &str, table: &Table<'_, '_>, name: Option<Datacenter>,
) -> Option<PolicyObject> {
    reader.keys(table, &PEER);
    let trust_users = table.get("trust_users").map(|value| reader.boolean("trust_users", value));
    if trust_users.is_none() {
        reader.required(id, table, "export", "[\"orders\"]")?;
    }
    let is_empty = |value: &Value<'_>| value.get_ref().as_array().is_some_and(|all| all.is_empty());
    let export = match table.get("export") {
        Some(value) if is_empty(value) => Vec::new(),
        _ => reader.list_of(table, "export", "orders", EXPORTS_MAX, |reader, item| {
            reader.parsed("export", item, "a service's name such as \"orders\"")
        }),
    };
    let (trust_users, origin) = (trust_users == Some(Some(true)), reader.origin(&table.span));
    Some(PeerPolicy { name: name?, export, trust_users, origin }.into())
}

pub(in crate::policy) fn import(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<PeerService> {
    reader.parsed(key, value, "a service of a peer such as \"orders@east\"")
}

pub(in crate::policy) fn print_import(import: &PeerService) -> String {
    string(&import.to_string())
}

pub(in crate::policy) fn failover(
    reader: &mut TomlReader<'_>, key: &str, value: &Value<'_>,
) -> Option<Failover> {
    if value.get_ref().as_bool() == Some(false) {
        let return_after_ms = Failover::RETURN_AFTER_MS;
        return Some(Failover { to: Vec::new(), spill_percent: None, return_after_ms });
    }
    let table = reader.table(key, value, "false, or a table such as { to = [\"orders-east\"] }")?;
    reader.keys(&table, &FAILOVER);
    let listed = reader.required(key, &table, "to", "[\"orders-east\"]")?;
    let expected = "a list of one or more different services such as [\"orders-east\"]";
    let items = reader.array("to", listed, expected, STANDBYS_MAX)?;
    let to: Vec<_> = items.iter().filter_map(|item| reader.parsed("to", item, expected)).collect();
    if items.is_empty() || (1..to.len()).any(|at| to[..at].contains(&to[at])) {
        return reader.mismatch("to", listed, expected);
    }
    let (spill_percent, return_after_ms) = timing(reader, &table);
    Some(Failover { to, spill_percent, return_after_ms })
}

/// Reads `spill` and `return_after`.
pub(super) fn timing(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> (Option<u32>, u64) {
    let spill_percent =
        table.get("spill").and_then(|value| whole_percent(reader, "spill", value, 1));
    let return_after = table.get("return_after");
    let ms = return_after
        .and_then(|value| reader.duration("return_after", value, 1_000..=RETURN_AFTER_MS_MAX));
    (spill_percent, ms.unwrap_or(Failover::RETURN_AFTER_MS))
}

pub(super) fn print_timing(
    spill_percent: Option<u32>, return_after_ms: u64,
) -> impl Iterator<Item = (&'static str, String)> {
    let spill = spill_percent.map(|percent| ("spill", string(&format!("{percent}%"))));
    let ms = Some(&return_after_ms).filter(|ms| **ms != Failover::RETURN_AFTER_MS);
    spill.into_iter().chain(ms.map(|ms| ("return_after", print_duration(ms))))
}

pub(in crate::policy) fn print_failover(failover: &Failover) -> String {
    let timing = print_timing(failover.spill_percent, failover.return_after_ms);
    match &failover.to[..] {
        [] => false.to_string(),
        to => inline([("to", strings(to))].into_iter().chain(timing)),
    }
}

impl PolicyTable for PeerPolicy {
    fn id(&self) -> String {
        format!("peer.{}", self.name)
    }

    fn scope(&self) -> TableScope<'_> {
        TableScope::Mesh
    }

    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn summary(&self) -> String {
        let users = if self.trust_users { ", trusts its users" } else { "" };
        match &self.export[..] {
            [one] => format!("exports {one}{users}"),
            all => format!("exports {} names or patterns{users}", all.len()),
        }
    }

    fn print(&self, out: &mut String) {
        line(out, &format!("[{}]", self.id()));
        pair(out, "export", Some(strings(&self.export)));
        pair(out, "trust_users", self.trust_users.then(|| true.to_string()));
    }
}
