//! Parses and prints `[sameness_group]`.

use super::PositionedObject;
use super::peer::{print_timing, timing};
use super::print::{line, pair};
use crate::catalog::ServiceGlob;
use crate::name::Datacenter;
use crate::policy::{Origin, PolicyTable, SamenessGroup, TableScope};
use crate::tomltext::{Keys, Table, TomlReader, Value, strings};

const ID: &str = "sameness_group";
const KEYS: Keys = Keys {
    known: &["members", "services", "failover", "spill", "return_after", "trust_users"],
    reserved: &[],
};

const MEMBERS_MAX: usize = 16;
const PATTERNS_MAX: usize = 1024;

pub(super) fn read(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<PositionedObject> {
    let table = reader.table(ID, value, "a table, written [sameness_group]")?;
    reader.keys(&table, &KEYS);
    reader.required(ID, &table, "members", "[\"east\", \"west\"]")?;
    reader.required(ID, &table, "services", "[\"*\"]")?;
    let members = meshes(reader, &table, "members", |_| true);
    let trust_users = meshes(reader, &table, "trust_users", |name| members.contains(name));
    let services = patterns(reader, &table, "services", |_| true);
    let overlaps = |one: &ServiceGlob| services.iter().any(|it| it.covers(one) || one.covers(it));
    let failover = patterns(reader, &table, "failover", overlaps);
    if table.get("failover").is_none() {
        reader.reject_keys(&table, &["spill", "return_after"], "without failover");
    }
    let (spill_percent, return_after_ms) = timing(reader, &table);
    let origin = reader.origin(&table.span);
    let group = SamenessGroup {
        members,
        services,
        failover,
        spill_percent,
        return_after_ms,
        trust_users,
        origin,
    };
    Some((table.span.start, group.into()))
}

fn meshes(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, key: &str,
    is_member: impl Fn(&Datacenter) -> bool,
) -> Vec<Datacenter> {
    let mut seen = Vec::new();
    reader.list_of(table, key, "east", MEMBERS_MAX, |reader, item| {
        let name = reader.parsed(key, item, "the name of a mesh such as \"east\"")?;
        let checked = if seen.contains(&name) {
            Err(format!("{key} lists {name} twice: remove one"))
        } else if is_member(&name) {
            seen.push(name.clone());
            Ok(name)
        } else {
            Err(format!("{key} lists {name}, which members does not: add it there"))
        };
        reader.accept(item.span(), checked)
    })
}

fn patterns(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, key: &str,
    is_shared: impl Fn(&ServiceGlob) -> bool,
) -> Vec<ServiceGlob> {
    reader.list_of(table, key, "shop-*", PATTERNS_MAX, |reader, item| {
        let glob = reader.parsed(key, item, "a service's name or a pattern such as \"shop-*\"")?;
        let error = format!("{key} lists {glob}, which services does not: add it there");
        reader.accept(item.span(), Some(glob).filter(&is_shared).ok_or(error))
    })
}

impl PolicyTable for SamenessGroup {
    fn id(&self) -> String {
        ID.to_owned()
    }

    fn scope(&self) -> TableScope<'_> {
        TableScope::Mesh
    }

    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn summary(&self) -> String {
        let members = Vec::from_iter(self.members.iter().map(Datacenter::as_str));
        format!("{} run the same services", members.join(", "))
    }

    fn print(&self, out: &mut String) {
        line(out, &format!("[{ID}]"));
        pair(out, "members", Some(strings(&self.members)));
        pair(out, "services", Some(strings(&self.services)));
        pair(out, "failover", (!self.failover.is_empty()).then(|| strings(&self.failover)));
        for (key, value) in print_timing(self.spill_percent, self.return_after_ms) {
            pair(out, key, Some(value));
        }
        pair(
            out,
            "trust_users",
            (!self.trust_users.is_empty()).then(|| strings(&self.trust_users)),
        );
    }
}
