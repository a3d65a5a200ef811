//! `[pool.NAME]`: a systemd template unit and a range of ports, each of which is a slot for one
//! instance.
//!
//! A pool expands to several definitions: `NAME`, which has no port and holds the upstreams, and
//! `NAME-PORT` for each slot.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::check::{FALL, INTERVAL_MS, RISE, checks, default_timeout};
use super::instance::{self, ListenAddresses};
use super::{CheckFile, CheckKind, InstanceDefinition, InstanceFile, InstanceOptions, MetricsFile};
use crate::catalog::{InstanceSpec, POOL_KEY, WAKE_KEY};
use crate::intercept::{Plaintext, Ports};
use crate::limits::{INSTANCE_WEIGHT_MAX, INSTANCES_PER_NODE_MAX, META_KEYS_MAX};
use crate::name::InstanceId;
use crate::policy::{Meta, Origin};
use crate::tomltext::{Keys, Table, TomlReader, Value, format_duration, string};

const POOL: Keys = Keys {
    known: &[
        "service",
        "unit",
        "ports",
        "start_timeout",
        "drain_timeout",
        "weight",
        "address",
        "user",
        "meta",
        "upstreams",
        "check",
        "plaintext",
        "metrics",
        "tags",
        "export_key",
    ],
    reserved: &[],
};
const TEMPLATE_SUFFIX: &str = "@.service";
const START_TIMEOUT_MS: u64 = 60_000;
const DRAIN_TIMEOUT_MS: u64 = 300_000;
const TIMEOUT_MS_RANGE: RangeInclusive<u64> = 1_000..=86_400_000;

/// The instances that a host can start for one service.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pool {
    /// The pool's name, unique on its host.
    pub name: InstanceId,
    /// The template unit, such as `orders@.service`, or its cgroup path.
    pub unit: String,
    /// The ports of its slots.
    pub ports: RangeInclusive<u16>,
    /// How long a started instance may take to pass its checks, in milliseconds.
    pub start_timeout_ms: u64,
    /// How long requests in flight may delay stopping an instance, in milliseconds.
    pub drain_timeout_ms: u64,
    /// The settings that all slots share, without a port or unit.
    pub template: InstanceDefinition,
}

impl Pool {
    /// The maximum number of slots.
    pub const SLOTS_MAX: u32 = 512;

    /// Returns the name of the template unit, without its slices.
    pub fn template_name(&self) -> &str {
        self.unit.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the unit of the slot at `port`, such as `orders@8103.service`.
    pub fn unit_name(&self, port: u16) -> Option<String> {
        instantiate(self.template_name(), port).filter(|_| self.ports.contains(&port))
    }

    /// Returns the instance name of the slot at `port`.
    pub fn slot_id(&self, port: u16) -> Option<InstanceId> {
        format!("{}-{port}", self.name).parse().ok().filter(|_| self.ports.contains(&port))
    }

    /// Returns the instance that runs in the slot at `port`.
    pub fn slot(&self, port: u16) -> Option<InstanceDefinition> {
        let InstanceDefinition { mut file, mut options } = self.template.clone();
        (file.id, file.port) = (self.slot_id(port)?, port);
        file.unit = instantiate(&self.unit, port);
        file.meta.insert(POOL_KEY.to_owned(), self.name.to_string());
        file.metrics = file.metrics.map(|metrics| MetricsFile { port, ..metrics });
        file.upstreams.clear();
        options.slot_of = Some(self.name.clone());
        Some(InstanceDefinition { file, options })
    }

    /// Returns the instances of all slots.
    pub fn slots(&self) -> impl Iterator<Item = InstanceDefinition> {
        self.ports.clone().filter_map(|port| self.slot(port))
    }

    /// Returns the definition that stands for the pool itself.
    fn into_definition(self) -> InstanceDefinition {
        let mut file = self.template.file.clone();
        (file.checks, file.metrics, file.plaintext) = (Vec::new(), None, None);
        file.unit = instantiate(&self.unit, *self.ports.start());
        file.meta.insert(POOL_KEY.to_owned(), self.name.to_string());
        let export_key = self.template.options.export_key;
        let options = InstanceOptions {
            pool: Some(Arc::new(self)),
            export_key,
            ..InstanceOptions::default()
        };
        InstanceDefinition { file, options }
    }

    /// Turns `printed`, the template printed as an instance, into the pool's table.
    pub(super) fn print(&self, printed: &str) -> String {
        let body = printed.split_once('\n').map_or("", |(_, body)| body);
        format!(
            "[pool.{}]\nunit = {}\nports = \"{}-{}\"\nstart_timeout = \"{}\"\ndrain_timeout = \"{}\"\n{}",
            self.name,
            string(&self.unit),
            self.ports.start(),
            self.ports.end(),
            format_duration(self.start_timeout_ms),
            format_duration(self.drain_timeout_ms),
            body.replace("\n[[instance.", "\n[[pool."),
        )
    }
}

impl InstanceFile {
    /// Returns whether the instance is a slot of a pool.
    pub fn is_slot(&self) -> bool {
        !self.is_client_only() && self.pool_name().is_some()
    }

    /// Returns the name of the pool that this stands for, or is a slot of.
    pub fn pool_name(&self) -> Option<&str> {
        crate::catalog::pool_name(&self.id, self.port, &self.meta)
    }
}

/// Returns an error for each pool among the `definitions` of one host that has a port which
/// another table also uses.
pub fn pool_overlaps<'a>(
    definitions: impl IntoIterator<Item = &'a InstanceDefinition>,
) -> Vec<(Origin, String)> {
    let table_name = |one: &InstanceDefinition| match &one.options.slot_of {
        Some(pool) => format!("pool.{pool}"),
        None => format!("instance.{}", one.file.id),
    };
    let (slots, others): (Vec<_>, Vec<_>) =
        definitions.into_iter().partition(|one| one.options.slot_of.is_some());
    let mut owners = BTreeMap::new();
    for one in others {
        let listeners = one.file.upstreams.iter().filter_map(|upstream| upstream.listen);
        owners.extend(listeners.map(|listen| ((listen.ip(), listen.port()), one)));
        owners.insert((one.file.address, one.file.port), one);
    }
    let (mut reported, mut overlaps) = (BTreeSet::new(), Vec::new());
    for slot in slots {
        let InstanceFile { address, port, origin, .. } = &slot.file;
        let Some(owner) = owners.insert((*address, *port), slot) else { continue };
        if reported.insert(&slot.options.slot_of) {
            let (pool, other, at) = (table_name(slot), table_name(owner), &owner.file.origin);
            let message = format!(
                "{pool} has port {port}, which {other} at {at} also uses: give the pool its own range"
            );
            overlaps.push((origin.clone(), message));
        }
    }
    overlaps
}

/// Parses the tables under `pool`, and appends their definitions to those of the file's instances.
pub(super) fn read(
    reader: &mut TomlReader<'_>, value: &Value<'_>, all: &mut Vec<InstanceDefinition>,
) {
    let expected = "a table, written [pool.NAME]";
    let Some(tables) = reader.table("pool", value, expected) else { return };
    let mut ordered: Vec<_> = tables.iter().collect();
    ordered.sort_by_key(|(_, _, value)| value.span().start);
    let mut listens = ListenAddresses::default();
    for (name, span, value) in ordered {
        let table_name = format!("pool.{name}");
        let Some(table) = reader.table(&table_name, value, expected) else { continue };
        let name = reader.accept(span.clone(), name.parse());
        let Some(pool) = pool(reader, &table_name, &table, name, &mut listens) else { continue };
        match expand(pool, all) {
            Ok(definitions) => all.extend(definitions),
            Err(message) => reader.error(span, message),
        }
    }
}

/// Returns the definitions of `pool`, unless they conflict with the `earlier` ones in its file.
fn expand(pool: Pool, earlier: &[InstanceDefinition]) -> Result<Vec<InstanceDefinition>, String> {
    let name = pool.name.clone();
    if pool.slot_id(*pool.ports.end()).is_none() {
        return Err(format!(
            "pool.{name} leaves no room for a port in its instances' names: shorten it"
        ));
    }
    if earlier.len() + pool.ports.len() >= INSTANCES_PER_NODE_MAX {
        return Err(format!(
            "pool.{name} exceeds the limit of {INSTANCES_PER_NODE_MAX} instances and slots per file"
        ));
    }
    let mut new: Vec<_> = pool.slots().collect();
    new.insert(0, pool.into_definition());
    let taken: BTreeSet<&InstanceId> = earlier.iter().map(|one| &one.file.id).collect();
    if let Some(id) = new.iter().map(|one| &one.file.id).find(|id| taken.contains(id)) {
        return Err(format!(
            "pool.{name} needs the instance name {id}, which is taken: rename one of them"
        ));
    }
    match pool_overlaps(earlier.iter().chain(&new)).pop() {
        Some((_, message)) => Err(message),
        None => Ok(new),
    }
}

fn pool(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, name: Option<InstanceId>,
    listens: &mut ListenAddresses,
) -> Option<Pool> {
    reader.keys(table, &POOL);
    let unit = reader.required(table_name, table, "unit", "\"web@.service\"").and_then(|v| {
        reader.string_if("unit", v, "a template unit such as \"web@.service\"", is_template)
    });
    let ports =
        reader.required(table_name, table, "ports", "\"8101-8108\"").and_then(|v| ports(reader, v));
    let mut timeout = |key: &str| reader.duration(key, table.get(key)?, TIMEOUT_MS_RANGE);
    let start_timeout_ms = timeout("start_timeout").unwrap_or(START_TIMEOUT_MS);
    let drain_timeout_ms = timeout("drain_timeout").unwrap_or(DRAIN_TIMEOUT_MS);
    let template = template(reader, table_name, table, name.clone(), listens)?;
    Some(Pool {
        name: name?,
        unit: unit?,
        ports: ports?,
        start_timeout_ms,
        drain_timeout_ms,
        template,
    })
}

fn template(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, name: Option<InstanceId>,
    listens: &mut ListenAddresses,
) -> Option<InstanceDefinition> {
    let service = reader.required_name(table_name, table, "service", "web");
    let weight =
        table.get("weight").and_then(|v| reader.integer("weight", v, 1..=INSTANCE_WEIGHT_MAX));
    let address = table.get("address").and_then(|v| instance::address(reader, v));
    let upstreams = table.get("upstreams").map(|v| instance::upstreams(reader, v, listens, false));
    let (checks, mut options) = slot_checks(reader, table_name, table);
    options.export_key = super::consul::export_key(reader, table);
    let file = InstanceFile {
        port: 0,
        unit: None,
        weight: weight.unwrap_or(InstanceSpec::WEIGHT),
        address: address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        user: table.get("user").and_then(|v| instance::user(reader, v)),
        meta: meta(reader, table),
        upstreams: upstreams.unwrap_or_default(),
        checks,
        origin: reader.origin(&table.span),
        plaintext: table
            .get("plaintext")
            .and_then(|v| reader.choice("plaintext", v, &Plaintext::ALL)),
        metrics: table.get("metrics").and_then(|v| metrics(reader, v)),
        id: name?,
        service: service?,
    };
    Some(InstanceDefinition { file, options })
}

/// Parses the checks. One of them must connect to the slot, so the default is a TCP check.
fn slot_checks(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>,
) -> (Vec<CheckFile>, InstanceOptions) {
    let Some(value) = table.get("check") else {
        let timeout_ms = default_timeout(INTERVAL_MS);
        let tcp = CheckFile {
            kind: CheckKind::Tcp,
            interval_ms: INTERVAL_MS,
            timeout_ms,
            rise: RISE,
            fall: FALL,
        };
        return (vec![tcp], InstanceOptions::default());
    };
    let (checks, options) = checks(reader, table_name, value);
    let is_shared = |check: &CheckFile| {
        matches!(check.kind, CheckKind::Exec(_) | CheckKind::Ttl(_) | CheckKind::Alias(_))
    };
    if checks.iter().any(is_shared) || options.values().any(|options| options.port.is_some()) {
        let message = "a pool's checks must test each instance by itself, expected http, grpc, tcp or unit, without port";
        reader.error(value.span(), message.to_owned());
    } else if !checks.is_empty() && !checks.iter().any(|check| check.kind.is_tried()) {
        let message =
            "a unit check passes before the instance listens: add an http, grpc or tcp check";
        reader.error(value.span(), message.to_owned());
    }
    (checks, InstanceOptions { checks: options, ..InstanceOptions::default() })
}

fn meta(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Meta {
    let Some(value) = table.get("meta").or_else(|| table.get("tags")) else { return Meta::new() };
    let meta = table.get("meta").map(|v| reader.meta(v)).unwrap_or_default();
    let (meta, max) = (super::consul::with_tags(reader, table, meta), META_KEYS_MAX - 2);
    if meta.len() > max || meta.contains_key(POOL_KEY) || meta.contains_key(WAKE_KEY) {
        let message = format!(
            "the agent sets {POOL_KEY} and {WAKE_KEY} in a pool's meta, expected at most {max} other keys"
        );
        reader.error(value.span(), message);
    }
    meta
}

fn metrics(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<MetricsFile> {
    let (port, path) = instance::metrics(reader, value)?;
    if port.is_some() {
        let message = "each instance of a pool is scraped on its own port: remove port";
        reader.error(value.span(), message.to_owned());
    }
    Some(MetricsFile { port: 0, path })
}

fn ports(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<RangeInclusive<u16>> {
    let expected = format!("a range of 1 to {} ports such as \"8101-8108\"", Pool::SLOTS_MAX);
    let ports = reader.string("ports", value, &expected)?.parse::<Ports>().ok();
    let range = ports.and_then(|ports| Some(ports.first()..=ports.iter().last()?));
    let range = range.filter(|range| range.len() <= Pool::SLOTS_MAX as usize);
    range.or_else(|| reader.mismatch("ports", value, &expected))
}

/// The name is passed to `systemctl`, so it must not look like an option or a pattern.
fn is_template(unit: &str) -> bool {
    let name = unit.rsplit('/').next().unwrap_or_default();
    let is_valid =
        |text: &str| instantiate(text, u16::MAX).is_some_and(|unit| instance::is_unit(&unit));
    is_valid(unit) && is_valid(name) && !name.starts_with('-') && name.matches('@').count() == 1
}

fn instantiate(template: &str, port: u16) -> Option<String> {
    Some(format!("{}@{port}.service", template.strip_suffix(TEMPLATE_SUFFIX)?))
}

#[cfg(test)]
mod tests {
    use crate::hostfile::{parse_definitions, parse_pools, print_definitions};

    const POOL: &str = "[pool.web]\nservice = 'web'\nunit = 'web@.service'\nports = '8101-8102'\n";

    #[test]
    fn pool_expands_to_itself_and_its_slots() {
        let text =
            format!("{POOL}upstreams = ['db']\nmetrics = {{}}\n[[pool.web.check]]\nhttp = '/up'");
        let all = parse_definitions("a.toml", &text).unwrap();
        let found: Vec<_> = all
            .iter()
            .map(|one| (one.file.id.as_str(), one.file.port, one.file.upstreams.len()))
            .collect();
        assert_eq!(found, [("web", 0, 1), ("web-8101", 8101, 0), ("web-8102", 8102, 0)]);
        assert_eq!(all[2].file.metrics.as_ref().unwrap().port, 8102);
        assert_eq!(parse_definitions("a.toml", &print_definitions(&all)).unwrap(), all);
    }

    #[test]
    fn only_declared_ports_have_a_unit() {
        let text = POOL.replace("web@", "/shop.slice/web@");
        let pool = parse_pools("a.toml", text.as_bytes()).unwrap().remove(0);
        let units = [8100, 8102, 8103].map(|port| pool.unit_name(port));
        assert_eq!(units, [None, Some("web@8102.service".to_owned()), None]);
        assert_eq!(pool.slot(8101).unwrap().file.unit.unwrap(), "/shop.slice/web@8101.service");
    }

    #[test]
    fn invalid_pools_name_the_cause() {
        let with = |more: &str| format!("{POOL}{more}");
        let cases = [
            (POOL.replace('@', ""), "expected a template unit"),
            (POOL.replace("web@", "-H@"), "expected a template unit"),
            (POOL.replace("web@", "/a.slice/*@"), "expected a template unit"),
            (POOL.replace("8102", "8100"), "expected a range"),
            (POOL.replace("8102", "8613"), "1 to 512 ports"),
            (with("[instance.a]\nservice = 'a'\nport = 8102"), "port 8102, which instance.a"),
            (with(&POOL.replace("pool.web", "pool.b")), "port 8101, which pool.web"),
            (with("[instance.web-8101]\nservice = 'a'\nport = 1"), "which is taken"),
            (with("[[pool.web.check]]\nttl = '5s'"), "each instance by itself"),
            (with("[[pool.web.check]]\nunit = true"), "before the instance listens"),
            (with("meta = { mesh-wake = 'x' }"), "the agent sets"),
        ];
        for (text, want) in cases {
            let errors = parse_definitions("a.toml", &text).unwrap_err();
            assert!(errors[0].to_string().contains(want), "{text}: {}", errors[0]);
        }
    }
}
