//! Parses and prints `[defaults]` and the rules for patterns.

use super::balance::{balance, print_locality};
use super::print::{duration, line, pair, print_rule_keys};
use super::rule::{MANDATORY, hashed_name, rule};
use super::service::{CONNECT_TIMEOUT_MS_MAX, TIMEOUT_MS_MAX, protocol, timeout, trace_percent};
use super::{PositionedObject, resilience};
use crate::catalog::ServiceGlob;
use crate::name::ServiceName;
use crate::policy::keys::KeyTable;
use crate::policy::{
    Balance, Defaults, Mode, Origin, PatternRule, PolicyObject, PolicyTable, ProxyOptions,
    RuleKind, RuleOptions, ServiceOptions, TableScope,
};
use crate::tomltext::{Keys, Table, TomlReader, Value, inline, string};

const DEFAULTS: Keys = Keys {
    known: &[
        "protocol",
        "timeout",
        "connect_timeout",
        "per_try_timeout",
        "idle_timeout",
        "stream_timeout",
        "retry",
        "outlier",
        "circuit",
        "trace",
        "balance",
        "transparent",
    ],
    reserved: &[],
};

/// Stored policy does not tell whether a service has set the other keys of `balance`.
const BALANCE: Keys = Keys { known: &["slow_start", "locality"], reserved: &[] };

/// Returns the table, and the object with its further keys if it sets any.
pub(super) fn read_defaults(
    reader: &mut TomlReader<'_>, value: &Value<'_>,
) -> Option<Vec<PositionedObject>> {
    let table = reader.table("defaults", value, "a table, written [defaults]")?;
    for (key, span, _) in table.iter().filter(|(key, _, _)| !DEFAULTS.known.contains(key)) {
        if key == "access" {
            reader
                .error(span, "the default access mode is set with `mesh policy access`".to_owned());
        } else if super::service::SERVICE.has(key, ProxyOptions::names()) {
            reader.error(span, format!("{key} cannot have a default: set it in [service.NAME]"));
        } else {
            reader.unknown(key, span, &DEFAULTS);
        }
    }
    let balance = table.get("balance").map(|value| default_balance(reader, value));
    let Balance { slow_start_ms, locality, .. } = balance.unwrap_or_default();
    let defaults = Defaults {
        slow_start_ms,
        locality,
        protocol: table.get("protocol").and_then(|value| protocol(reader, value)),
        timeout_ms: timeout(reader, &table, "timeout", TIMEOUT_MS_MAX),
        connect_timeout_ms: timeout(reader, &table, "connect_timeout", CONNECT_TIMEOUT_MS_MAX),
        resilience: resilience::read_for_service(reader, &table),
        trace: table.get("trace").and_then(|value| trace_percent(reader, value)),
        origin: reader.origin(&table.span),
    };
    if defaults.resilience.circuit.as_ref().is_some_and(|circuit| circuit.fallback.is_some()) {
        let message = "circuit.fallback cannot have a default: set it in [service.NAME]";
        reader.error(table.get("circuit")?.span(), message.to_owned());
    }
    let transparent =
        table.get("transparent").and_then(|value| reader.boolean("transparent", value));
    let keys = transparent.map(|_| {
        let options = ProxyOptions { transparent, ..ProxyOptions::DEFAULT };
        let (service, origin) = (ServiceName::whole_mesh().clone(), defaults.origin.clone());
        PolicyObject::Options(ServiceOptions::new(service, options, origin))
    });
    let objects = [defaults.into()].into_iter().chain(keys);
    Some(objects.map(|object| (table.span.start, object)).collect())
}

fn default_balance(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Balance {
    let expected = "a table with only slow_start and locality: set the rest in [service.NAME]";
    let Some(table) = reader.table("balance", value, expected) else { return Balance::USUAL };
    if let Some((key, span, _)) = table.iter().find(|(key, _, _)| !BALANCE.known.contains(key)) {
        reader.error(span, format!("balance has the key {key:?}, expected {expected}"));
        return Balance::USUAL;
    }
    balance(reader, value)
}

impl PolicyTable for Defaults {
    fn id(&self) -> String {
        "defaults".to_owned()
    }

    fn scope(&self) -> TableScope<'_> {
        TableScope::Mesh
    }

    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn summary(&self) -> String {
        let mut text = String::new();
        self.print(&mut text);
        let keys = text.lines().filter_map(|line| Some(line.split_once(" = ")?.0));
        keys.collect::<Vec<_>>().join(", ")
    }

    fn print(&self, out: &mut String) {
        line(out, "[defaults]");
        pair(out, "protocol", self.protocol.map(|protocol| string(protocol.as_str())));
        pair(out, "timeout", self.timeout_ms.map(duration));
        pair(out, "connect_timeout", self.connect_timeout_ms.map(duration));
        pair(out, "trace", self.trace.map(|percent| string(&format!("{percent}%"))));
        let slow_start = self.slow_start_ms.map(|ms| ("slow_start", duration(ms)));
        let locality = self.locality.map(|locality| ("locality", print_locality(locality)));
        let balance: Vec<_> = slow_start.into_iter().chain(locality).collect();
        pair(out, "balance", (!balance.is_empty()).then(|| inline(balance)));
        resilience::lines(&self.resilience).iter().for_each(|text| line(out, text));
    }
}

pub(super) fn read_pattern_rule(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>, kind: RuleKind,
    services: ServiceGlob,
) -> Option<PositionedObject> {
    for (key, span, _) in table.iter() {
        if key != "claims" && RuleOptions::names().any(|name| name == key) {
            reader.error(span, format!("{key} needs a rule for a service, not for {services}"));
        } else if matches!(key, "user" | "claims" | "client") {
            let message = format!(
                "{key} depends on the users and trusted proxies of one service: write this rule \
                 for a service, not for {services}"
            );
            let message = match is_mandatory(table) {
                true => {
                    format!("a mandatory rule cannot have {key}, which a team's settings decide")
                }
                false => message,
            };
            reader.error(span, message);
        }
    }
    let mut template = rule(reader, table_name, table, kind, "pattern".parse().ok())?;
    let mandatory = is_mandatory(table);
    if mandatory && (kind != RuleKind::Deny || template.mode != Mode::Enforce) {
        let message = "mandatory is only for deny rules that are enforced: remove it, or the mode";
        reader.error(table.get(MANDATORY)?.span(), message.to_owned());
    }
    if mandatory && !template.named {
        // A team may have the same rule without the key.
        template.id.name = hashed_name(&format!("{} {MANDATORY}", template.id.name));
    }
    Some((table.span.start, PatternRule { services, template, mandatory }.into()))
}

/// Returns whether the rule in `table` has `mandatory = true`.
pub(super) fn is_mandatory(table: &Table<'_, '_>) -> bool {
    table.get(MANDATORY).is_some_and(|value| value.get_ref().as_bool() == Some(true))
}

impl PolicyTable for PatternRule {
    fn id(&self) -> String {
        let id = &self.template.id;
        format!("{}.{}/{}", id.kind.as_str(), self.services, id.name)
    }

    fn scope(&self) -> TableScope<'_> {
        TableScope::Pattern(&self.services)
    }

    fn origin(&self) -> &Origin {
        &self.template.origin
    }

    fn summary(&self) -> String {
        let from: Vec<String> = self.template.from.iter().map(ToString::to_string).collect();
        let mandatory = match (self.mandatory, self.template.http.len()) {
            (false, _) => String::new(),
            (true, 0) => ", mandatory".to_owned(),
            (true, count) => format!(": {count} HTTP matches, mandatory"),
        };
        let kind = self.template.id.kind.as_str();
        format!("{kind} {} to {}{mandatory}", from.join(", "), self.services)
    }

    fn print(&self, out: &mut String) {
        line(out, &format!("[[{}.\"{}\"]]", self.template.id.kind.as_str(), self.services));
        print_rule_keys(out, &self.template, None);
        pair(out, MANDATORY, self.mandatory.then(|| "true".to_owned()));
    }
}
