//! Parses and prints `[[meter.NAME]]` and `[[quota.NAME]]`.

use std::collections::{BTreeMap, BTreeSet};

use super::PositionedObject;
use super::print::{line, pair};
use crate::limits::LIMIT_KEYS_MAX;
use crate::name::ServiceName;
use crate::policy::{
    CalendarUnit, CheckContext, Extension, LimitKey, Meter, Mode, Origin, PolicyObject,
    PolicyTable, Price, QuotaAmount, QuotaUnit, TableScope, UsageQuota,
};
use crate::quantity::{scale_decimal, split_number};
use crate::tomltext::{Keys, Table, TomlReader, Value, inline, string, strings};

const METER: Keys = Keys { known: &["name", "key", "price"], reserved: &["from", "http"] };
const PRICE: Keys = Keys { known: &["currency", "million_requests", "gib"], reserved: &[] };
const QUOTA: Keys = Keys {
    known: &["name", "key", "claims", "requests", "bytes", "mode", "on_loss"],
    reserved: &["from", "http"],
};
const MODES: [(&str, Mode); 2] = [("enforce", Mode::Enforce), ("audit", Mode::Audit)];
const FAILS_CLOSED: [(&str, bool); 2] = [("open", false), ("closed", true)];
/// The values of keys are stored and shown, so they must not be credentials.
const SECRET_HEADERS: [&str; 4] = ["authorization", "proxy-authorization", "cookie", "x-api-key"];
/// The maximum number of meters and quotas of one service, together.
const TABLES_MAX: usize = 64;

/// Parses the tables under `kind`, which is `meter` or `quota`.
pub(super) fn tables(
    reader: &mut TomlReader<'_>, kind: &str, value: &Value<'_>, objects: &mut Vec<PositionedObject>,
) {
    let expected = format!("{kind}s for each service, each written [[{kind}.NAME]]");
    let Some(services) = reader.table(kind, value, &expected) else { return };
    let read = if kind == "meter" { meter } else { quota };
    for (name, span, value) in services.iter() {
        let label = format!("{kind}.{name}");
        let expected = format!("{kind}s, each written [[{label}]]");
        let items = reader.array(&label, value, &expected, TABLES_MAX);
        let service: Option<ServiceName> = reader.accept(span, name.parse());
        for item in items.unwrap_or_default() {
            let Some(table) = reader.table(&label, item, &expected) else { continue };
            let object = read(reader, &label, &table, service.clone());
            objects.extend(object.map(|object| (table.span.start, object)));
        }
    }
}

fn meter(
    reader: &mut TomlReader<'_>, label: &str, table: &Table<'_, '_>, service: Option<ServiceName>,
) -> Option<PolicyObject> {
    reader.keys(table, &METER);
    let name = reader.required_name(label, table, "name", "api");
    let mut key = keys(reader, table);
    key.insert(LimitKey::Identity);
    let price = table.get("price").and_then(|value| price(reader, value));
    let (key, origin) = (Vec::from_iter(key), reader.origin(&table.span));
    Some(Meter { service: service?, name: name?, key, price, origin }.into())
}

fn price(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<Price> {
    let expected = "a table such as { currency = \"EUR\", million_requests = \"0.40\" }";
    let table = reader.table("price", value, expected)?;
    reader.keys(&table, &PRICE);
    let [million_requests, gib] = ["million_requests", "gib"].map(|key| {
        let Some(value) = table.get(key) else { return Some(0) };
        let expected = "a decimal in quotes with up to nine places, such as \"0.40\"";
        let (number, rest) = split_number(reader.string(key, value, expected)?);
        let amount = scale_decimal(number, Price::SCALE).filter(|_| rest.is_empty());
        amount.or_else(|| reader.mismatch(key, value, expected))
    });
    let currency = reader.required("price", &table, "currency", "\"EUR\"")?;
    let expected = "an ISO 4217 code such as \"EUR\"";
    let currency = reader.string_if("currency", currency, expected, Price::is_currency)?;
    Some(Price { currency, million_requests: million_requests?, gib: gib? })
}

fn quota(
    reader: &mut TomlReader<'_>, label: &str, table: &Table<'_, '_>, service: Option<ServiceName>,
) -> Option<PolicyObject> {
    reader.keys(table, &QUOTA);
    let name = reader.required_name(label, table, "name", "monthly");
    let key = Vec::from_iter(keys(reader, table));
    let claims = table.get("claims").and_then(|value| claims(reader, value)).unwrap_or_default();
    let mode = table.get("mode").and_then(|value| reader.choice("mode", value, &MODES));
    let fails_closed =
        table.get("on_loss").and_then(|v| reader.choice("on_loss", v, &FAILS_CLOSED));
    let (limit, per) = allowance(reader, label, table)?;
    let (mode, fails_closed) = (mode.unwrap_or(Mode::Enforce), fails_closed.unwrap_or(false));
    let (service, name, origin) = (service?, name?, reader.origin(&table.span));
    Some(UsageQuota { service, name, key, claims, limit, per, mode, fails_closed, origin }.into())
}

fn allowance(
    reader: &mut TomlReader<'_>, label: &str, table: &Table<'_, '_>,
) -> Option<(QuotaAmount, CalendarUnit)> {
    let (unit, value, example) = match (table.get("requests"), table.get("bytes")) {
        (Some(value), None) => (QuotaUnit::Requests, value, "100000"),
        (None, Some(value)) => (QuotaUnit::Bytes, value, "50GiB"),
        (Some(_), Some(value)) => {
            let message = "both requests and bytes are given: write one quota for each";
            reader.error(value.span(), message.to_owned());
            return None;
        }
        (None, None) => {
            let expected = "requests = \"100000/month\" or bytes = \"50GiB/day\"";
            reader
                .missing(table.span.clone(), format!("{label} has no limit, expected {expected}"));
            return None;
        }
    };
    let expected = format!("a string such as \"{example}/day\" or \"{example}/month\"");
    let text = reader.string(unit.as_str(), value, &expected)?;
    let parsed = text.split_once('/').and_then(|(amount, per)| {
        let amount = amount.parse::<QuotaAmount>().ok().filter(|amount| amount.unit == unit)?;
        Some((amount, per.parse().ok()?))
    });
    parsed.or_else(|| reader.mismatch(unit.as_str(), value, &expected))
}

fn claims(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<BTreeMap<String, String>> {
    let table = reader.table("claims", value, "a table such as { plan = \"gold\" }")?;
    let claims = table.iter().filter_map(|(name, _, value)| {
        Some((name.to_owned(), reader.string("claim", value, "a string")?.to_owned()))
    });
    Some(claims.collect())
}

fn keys(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> BTreeSet<LimitKey> {
    let expected = "a list such as [\"identity\", \"user\"]";
    let items = table.get("key").and_then(|v| reader.array("key", v, expected, LIMIT_KEYS_MAX + 1));
    let mut keys = BTreeSet::new();
    for item in items.unwrap_or_default() {
        let key = reader.parsed("key", item, "a string such as \"user\" or \"header:x-tenant\"");
        if let Some(LimitKey::Header(name)) = &key {
            if SECRET_HEADERS.contains(&name.as_str()) {
                let message = format!(
                    "header {name} is a credential, which reports would show: count by \"user\" instead"
                );
                reader.error(item.span(), message);
            }
            // Any caller can send any value, so it must not be able to use another caller's.
            keys.insert(LimitKey::Identity);
        }
        keys.extend(key);
    }
    if keys.iter().filter(|key| **key != LimitKey::Identity).count() > LIMIT_KEYS_MAX {
        let message =
            format!("key is too long, expected \"identity\" and at most {LIMIT_KEYS_MAX} more");
        reader.error(table.span.clone(), message);
    }
    keys
}

fn check(
    id: &str, service: &ServiceName, needs_http: bool, policy: &dyn CheckContext,
) -> Vec<String> {
    let mut errors = Vec::new();
    if let Some(reason) = policy.not_http(service).filter(|_| needs_http) {
        errors.push(format!("{id} counts by a property of HTTP requests, but {reason}"));
    }
    let tables = policy.tables(service).iter();
    if tables.filter(|one| matches!(one, Extension::Meter(_) | Extension::Quota(_))).count()
        > TABLES_MAX
    {
        errors.push(format!("{service} has more than {TABLES_MAX} meters and quotas"));
    }
    errors
}

fn needs_http(key: &[LimitKey]) -> bool {
    key.iter().any(|key| *key != LimitKey::Identity)
}

impl PolicyTable for Meter {
    fn id(&self) -> String {
        format!("meter.{}/{}", self.service, self.name)
    }

    fn scope(&self) -> TableScope<'_> {
        TableScope::Service(&self.service)
    }

    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn summary(&self) -> String {
        format!("by {}", Vec::from_iter(self.key.iter().map(LimitKey::to_string)).join(", "))
    }

    fn print(&self, out: &mut String) {
        line(out, &format!("[[meter.{}]]", self.service));
        pair(out, "name", Some(string(self.name.as_str())));
        pair(out, "key", Some(strings(&self.key)));
        let price = self.price.as_ref().map(|price| {
            inline([
                ("currency", string(&price.currency)),
                ("million_requests", string(&Price::format(price.million_requests.into()))),
                ("gib", string(&Price::format(price.gib.into()))),
            ])
        });
        pair(out, "price", price);
    }

    fn check(&self, policy: &dyn CheckContext) -> Vec<String> {
        check(&self.id(), &self.service, needs_http(&self.key), policy)
    }
}

impl PolicyTable for UsageQuota {
    fn id(&self) -> String {
        format!("quota.{}/{}", self.service, self.name)
    }

    fn scope(&self) -> TableScope<'_> {
        TableScope::Service(&self.service)
    }

    fn origin(&self) -> &Origin {
        &self.origin
    }

    fn summary(&self) -> String {
        format!("{}/{}", self.limit, self.per.as_str())
    }

    fn print(&self, out: &mut String) {
        line(out, &format!("[[quota.{}]]", self.service));
        pair(out, "name", Some(string(self.name.as_str())));
        pair(out, "key", (!self.key.is_empty()).then(|| strings(&self.key)));
        let claims = self.claims.iter().map(|(name, value)| (name, string(value)));
        pair(out, "claims", (!self.claims.is_empty()).then(|| inline(claims)));
        pair(out, self.limit.unit.as_str(), Some(string(&self.summary())));
        pair(out, "mode", (self.mode == Mode::Audit).then(|| string("audit")));
        pair(out, "on_loss", self.fails_closed.then(|| string("closed")));
    }

    fn check(&self, policy: &dyn CheckContext) -> Vec<String> {
        check(&self.id(), &self.service, needs_http(&self.key) || !self.claims.is_empty(), policy)
    }
}
