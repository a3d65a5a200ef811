//! Parses `[instance.NAME]` and its upstreams.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;

use toml::de::DeValue;

use super::bridge::{BRIDGE_TEXT, bridge};
use super::check::{checks, path};
use super::{
    CheckFile, CheckKind, InstanceDefinition, InstanceFile, InstanceOptions, MetricsFile,
    UpstreamFile, gateway, listening,
};
use crate::catalog::{ConsulService, InstanceSpec, POOL_KEY};
use crate::intercept::Plaintext;
use crate::limits::{INSTANCE_WEIGHT_MAX, INSTANCES_PER_NODE_MAX, UPSTREAMS_MAX};
use crate::name::{InstanceId, ServiceName};
use crate::tomltext::{Keys, Table, TomlReader, Value};
use crate::unit::{UnitPath, is_user};

const INSTANCE: Keys = Keys {
    known: &[
        "service",
        "port",
        "weight",
        "address",
        "unit",
        "user",
        "meta",
        "upstreams",
        "check",
        "plaintext",
        "metrics",
        "public",
        "calls_as",
        "bridge",
        "gateway",
        "tags",
        "export_key",
        "ports",
        "member_ports",
        "direct_ports",
        "socket",
        "consul",
        "consul_tokens",
        "container",
        "transparent",
    ],
    reserved: &["drain", "protocol"],
};
/// The keys that have no effect on an instance without a port.
const PORT_KEYS: [&str; 9] = [
    "transparent",
    "address",
    "weight",
    "check",
    "plaintext",
    "public",
    "calls_as",
    "ports",
    "member_ports",
];
const METRICS: Keys = Keys { known: &["port", "path"], reserved: &[] };
pub(super) const METRICS_PATH: &str = "/metrics";
const UPSTREAM: Keys =
    Keys { known: &["service", "listen", "at"], reserved: &["datacenter", "dc", "subset"] };

const UPSTREAM_TEXT: &str = "\"db\" or { service = \"db\", listen = \"127.0.0.1:9001\" }";
const UNIT_TEXT: &str =
    "a unit such as \"web.service\", or its path such as \"/system.slice/web.service\"";
const USER_TEXT: &str = "a user's name such as \"web\", or a UID";

/// Parses the tables under `instance`, in source order.
pub(super) fn instances(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Vec<InstanceDefinition> {
    let expected = "a table for each instance, written [instance.NAME]";
    let Some(tables) = reader.table("instance", value, expected) else { return Vec::new() };
    if tables.entries.len() > INSTANCES_PER_NODE_MAX {
        let found = tables.entries.len();
        let message =
            format!("file has {found} instances, expected at most {INSTANCES_PER_NODE_MAX}");
        reader.error(tables.span.clone(), message);
    }
    let mut ordered: Vec<_> = tables.iter().collect();
    ordered.sort_by_key(|(_, _, value)| value.span().start);
    let mut instances = Vec::with_capacity(ordered.len());
    let mut listens = ListenAddresses::default();
    for (name, span, value) in ordered {
        let table_name = format!("instance.{name}");
        let table = reader.table(&table_name, value, &format!("a table, written [{table_name}]"));
        let id: Option<InstanceId> = reader.accept(span, name.parse());
        let Some(table) = table else { continue };
        instances.extend(instance(reader, &table_name, &table, id, &mut listens));
    }
    instances
}

fn instance(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, id: Option<InstanceId>,
    listens: &mut ListenAddresses,
) -> Option<InstanceDefinition> {
    reader.keys(table, &INSTANCE);
    let service: Option<ServiceName> = reader
        .required(table_name, table, "service", "\"web\"")
        .and_then(|v| reader.parsed("service", v, "a service's name such as \"web\""));
    let default_port = listening::default_port(table);
    let port = table.get("port").map_or(Some(default_port), |v| port(reader, v));
    let consul = super::consul::read_service(reader, table);
    let weight_max = consul.as_ref().map_or(INSTANCE_WEIGHT_MAX, |_| ConsulService::WEIGHT_MAX);
    let weight = table.get("weight").and_then(|v| reader.integer("weight", v, 1..=weight_max));
    let address = table.get("address").and_then(|v| address(reader, v));
    let unit = table.get("unit").and_then(|v| reader.string_if("unit", v, UNIT_TEXT, is_unit));
    let user = table.get("user").and_then(|v| user(reader, v));
    let meta = table.get("meta").map(|v| reader.meta(v)).unwrap_or_default();
    let meta = super::consul::with_tags(reader, table, meta);
    if let Some(value) =
        table.get("meta").filter(|_| port == Some(0) && meta.contains_key(POOL_KEY))
    {
        reader.error(
            value.span(),
            format!("the meta key {POOL_KEY} is reserved for pools: rename it"),
        );
    }
    let has_bridge = table.get("bridge").is_some();
    let upstreams = table
        .get("upstreams")
        .map(|v| upstreams(reader, v, listens, has_bridge))
        .unwrap_or_default();
    let (checks, check_options) =
        table.get("check").map(|v| checks(reader, table_name, v)).unwrap_or_default();
    let plaintext =
        table.get("plaintext").and_then(|v| reader.choice("plaintext", v, &Plaintext::ALL));
    let metrics = table.get("metrics").and_then(|v| metrics(reader, v));
    let mut options = InstanceOptions {
        public: table.get("public").and_then(|v| public(reader, v, plaintext)).unwrap_or(false),
        calls_as: calls_as(reader, table, service.as_ref()),
        bridge: table.get("bridge").and_then(|v| bridge(reader, v, &upstreams)),
        gateway: gateway::read(reader, table, listens),
        gateway_options: gateway::read_options(reader, table),
        checks: check_options,
        export_key: super::consul::export_key(reader, table),
        consul_tokens: super::consul::tokens(reader, table),
        container: super::consul::container(reader, table),
        has_static_bridge: super::bridge::is_static(reader, table),
        ..InstanceOptions::default()
    };
    options.attributes.consul = consul;
    options.attributes.transparent = listening::transparent(reader, table);
    options.attributes.egress_gateway = options.gateway_options.egress;
    listening::read(reader, table, (port.unwrap_or(0), &checks), &mut options);
    if let Some(value) =
        table.get("gateway").filter(|_| options.attributes.all_ports().next().is_some())
    {
        reader
            .error(value.span(), "a gateway has no ports or member_ports: remove them".to_owned());
    }
    validate_checks(reader, table_name, table, id.as_ref(), &checks);
    let port = port?;
    let metrics = metrics
        .map(|(metrics_port, path)| MetricsFile { port: metrics_port.unwrap_or(port), path });
    let file = InstanceFile {
        id: id?,
        service: service?,
        port,
        weight: weight.unwrap_or(InstanceSpec::WEIGHT),
        address: address.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        unit,
        user,
        meta,
        upstreams,
        checks,
        origin: reader.origin(&table.span),
        plaintext,
        metrics,
    };
    if file.is_client_only() && table.get("gateway").is_none() {
        validate_client_only(reader, table_name, table, (&file, &options));
    }
    Some(InstanceDefinition { file, options })
}

/// Validates an instance without a port. It must be able to call, and must have no key that
/// suggests that the port was forgotten. Consul also lists services without a port, with their checks.
fn validate_client_only(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>,
    (file, options): (&InstanceFile, &InstanceOptions),
) {
    let scrapes_own_port = file.metrics.as_ref().is_some_and(|metrics| metrics.port == 0);
    let is_listed = options.attributes.consul.is_some();
    let probes_own_port = file.checks.iter().enumerate().any(|(index, check)| {
        matches!(check.kind, CheckKind::Http(_) | CheckKind::Tcp | CheckKind::Grpc(_))
            && options.checks.get(&index).is_none_or(|of| of.port.is_none())
    });
    let is_shown = |key: &str| {
        is_listed && (matches!(key, "address" | "weight") || key == "check" && !probes_own_port)
    };
    let needs_port = PORT_KEYS.into_iter().find(|key| table.get(key).is_some() && !is_shown(key));
    let can_call = is_listed
        || !options.consul_tokens.is_empty()
        || options.container.is_some()
        || has_selector(table)
        || file.upstreams.iter().any(|one| one.listen.is_some());
    let hint = match needs_port.or(scrapes_own_port.then_some("metrics")) {
        Some(key) => format!("{key} needs a port; remove it if the instance only makes calls"),
        None if can_call => return,
        None => "an instance that only makes calls needs a unit, a user or an upstream with listen"
            .to_owned(),
    };
    let message = format!("{table_name} has no port, expected such as port = 8080");
    reader.missing(table.span.clone(), format!("{message} ({hint})"));
}

/// Returns whether the instance names the unit or the user of its processes.
fn has_selector(table: &Table<'_, '_>) -> bool {
    table.get("unit").is_some() || table.get("user").is_some()
}

fn public(
    reader: &mut TomlReader<'_>, value: &Value<'_>, plaintext: Option<Plaintext>,
) -> Option<bool> {
    let public = reader.boolean("public", value)?;
    if public && plaintext == Some(Plaintext::Strict) {
        let message = "public contradicts plaintext = \"strict\", which blocks clients outside the \
                       mesh: remove one of them";
        reader.error(value.span(), message.to_owned());
    }
    Some(public)
}

/// Parses `calls_as`. The instance's `own` service is the default, and gives `None`.
fn calls_as(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, own: Option<&ServiceName>,
) -> Option<ServiceName> {
    let value = table.get("calls_as")?;
    let service: ServiceName =
        reader.parsed("calls_as", value, "a service's name such as \"web\"")?;
    if Some(&service) == own {
        return None;
    }
    if !has_selector(table) {
        let message = format!("calls_as needs the unit or user that is shared with {service}");
        reader.missing(value.span(), message);
    }
    if let Some(upstreams) = table.get("upstreams") {
        let message = format!("this instance calls as {service}: move its upstreams to {service}");
        reader.error(upstreams.span(), message);
    }
    Some(service)
}

/// Parses `metrics` into an optional port and a path.
pub(super) fn metrics(
    reader: &mut TomlReader<'_>, value: &Value<'_>,
) -> Option<(Option<u16>, String)> {
    let table = reader.table("metrics", value, "such as { port = 9100, path = \"/metrics\" }")?;
    reader.keys(&table, &METRICS);
    let port = table.get("port").and_then(|v| port(reader, v));
    let path = table.get("path").map(|v| path(reader, "path", v));
    let path = path.unwrap_or_else(|| Some(METRICS_PATH.to_owned()))?;
    Some((port, path))
}

/// Validates the checks against the rest of the instance.
fn validate_checks(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, id: Option<&InstanceId>,
    checks: &[CheckFile],
) {
    let Some(span) = table.get("check").map(|value| value.span()) else { return };
    for check in checks {
        let message = match &check.kind {
            CheckKind::Unit if table.get("unit").is_none() => {
                format!(
                    "{table_name} has no unit to check, expected such as unit = \"web.service\""
                )
            }
            CheckKind::Alias(other) if Some(other) == id => {
                format!("{table_name} is an alias of itself, expected another instance")
            }
            CheckKind::Http(_)
            | CheckKind::Tcp
            | CheckKind::Exec(_)
            | CheckKind::Grpc(_)
            | CheckKind::Ttl(_)
            | CheckKind::Unit
            | CheckKind::Alias(_) => continue,
        };
        reader.error(span.clone(), message);
    }
}

pub(super) fn port(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<u16> {
    let port = reader.integer("port", value, 1..=u32::from(u16::MAX))?;
    u16::try_from(port).ok()
}

/// Parses a user name, or a UID with or without quotes.
pub(super) fn user(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<String> {
    if matches!(value.get_ref(), DeValue::Integer(_)) {
        // `(uid_t)-1` is not a user.
        return reader.integer("user", value, 0..=u32::MAX - 1).map(|uid| uid.to_string());
    }
    reader.string_if("user", value, USER_TEXT, is_user)
}

pub(super) fn address(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<IpAddr> {
    let expected = "an address of this host such as \"127.0.0.1\"";
    let text = reader.string("address", value, expected)?;
    match text.parse::<IpAddr>() {
        Ok(ip) if is_unicast(ip) => Some(ip),
        Ok(_) | Err(_) => reader.mismatch("address", value, expected),
    }
}

fn is_unicast(ip: IpAddr) -> bool {
    !ip.is_unspecified() && !ip.is_multicast() && ip != IpAddr::V4(Ipv4Addr::BROADCAST)
}

/// Returns whether `text` is a unit name, or a path in which every part is a unit. Any other value
/// would never match a caller.
pub(super) fn is_unit(text: &str) -> bool {
    const KINDS: [&str; 4] = [".service", ".scope", ".slice", ".mount"];
    let is_kind = |part: &str| KINDS.iter().any(|kind| part.ends_with(kind));
    text.parse::<UnitPath>().is_ok() && text.trim_start_matches('/').split('/').all(is_kind)
}

/// The listen addresses used so far in the file, with the line of each first use.
#[derive(Default)]
pub(super) struct ListenAddresses(BTreeMap<SocketAddr, u32>);

impl ListenAddresses {
    /// Records that `address` is used at `span`, or reports that it is already in use.
    pub(super) fn claim(
        &mut self, reader: &mut TomlReader<'_>, span: Range<usize>, address: SocketAddr,
    ) {
        if let Some(first) = self.0.get(&address) {
            let message = format!("listen address {address} is used twice, first at line {first}");
            return reader.error(span, message);
        }
        self.0.insert(address, reader.origin(&span).line);
    }
}

pub(super) fn upstreams(
    reader: &mut TomlReader<'_>, value: &Value<'_>, listens: &mut ListenAddresses, has_bridge: bool,
) -> Vec<UpstreamFile> {
    let DeValue::Array(items) = value.get_ref() else {
        let expected = format!("a list of {UPSTREAM_TEXT}");
        return reader.mismatch("upstreams", value, &expected).unwrap_or_default();
    };
    if items.len() > UPSTREAMS_MAX {
        let found = items.len();
        let message = format!("upstreams has {found} values, expected at most {UPSTREAMS_MAX}");
        reader.error(value.span(), message);
        return Vec::new();
    }
    let mut upstreams: Vec<UpstreamFile> = Vec::with_capacity(items.len());
    for item in items.iter() {
        let Some(upstream) = upstream(reader, item, listens, has_bridge) else { continue };
        if upstreams.iter().any(|other| other.service == upstream.service) {
            let message = format!("upstream {} is given twice", upstream.service);
            reader.error(item.span(), message);
        }
        upstreams.push(upstream);
    }
    upstreams
}

fn upstream(
    reader: &mut TomlReader<'_>, value: &Value<'_>, listens: &mut ListenAddresses, has_bridge: bool,
) -> Option<UpstreamFile> {
    if let DeValue::String(name) = value.get_ref() {
        let service = reader.accept(value.span(), name.parse())?;
        return Some(UpstreamFile { service, listen: None, at: None });
    }
    let table = reader.table("upstream", value, UPSTREAM_TEXT)?;
    reader.keys(&table, &UPSTREAM);
    let service = reader
        .required("upstream", &table, "service", "\"db\"")
        .and_then(|v| reader.parsed("service", v, "a service's name such as \"db\""));
    let listen = table.get("listen").and_then(|v| listen(reader, v, listens, has_bridge));
    let at = table.get("at").and_then(|v| redirect_address(reader, v));
    Some(UpstreamFile { service: service?, listen, at })
}

fn redirect_address(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<SocketAddr> {
    let expected = "the address that the application dials such as \"10.0.0.5:5432\"";
    let text = reader.string("at", value, expected)?;
    match text.parse::<SocketAddr>() {
        // Loopback traffic is never redirected.
        Ok(found) if !found.ip().is_loopback() && found.port() != 0 => {
            Some(SocketAddr::new(found.ip().to_canonical(), found.port()))
        }
        Ok(_) | Err(_) => reader.mismatch("at", value, expected),
    }
}

fn listen(
    reader: &mut TomlReader<'_>, value: &Value<'_>, listens: &mut ListenAddresses, has_bridge: bool,
) -> Option<SocketAddr> {
    let expected = if has_bridge {
        "the host's IPv4 address on the bridge and a port, such as \"172.18.0.1:9001\""
    } else {
        "a loopback address and port such as \"127.0.0.1:9001\""
    };
    let text = reader.string("listen", value, expected)?;
    let address = match text.parse::<SocketAddr>() {
        // Rebuild the address to drop any IPv6 scope ID.
        Ok(found) if found.ip().is_loopback() && found.port() != 0 => {
            SocketAddr::new(found.ip(), found.port())
        }
        Ok(found) if found.is_ipv4() && is_unicast(found.ip()) && found.port() != 0 => {
            if !has_bridge {
                let message = format!("listen is {text:?}, expected {expected}");
                let hint =
                    format!("for containers on a bridge network, add bridge = {BRIDGE_TEXT}");
                reader.error_with_hint(value.span(), message, Some(hint));
            }
            found
        }
        Ok(_) | Err(_) => return reader.mismatch("listen", value, expected),
    };
    listens.claim(reader, value.span(), address);
    Some(address)
}
