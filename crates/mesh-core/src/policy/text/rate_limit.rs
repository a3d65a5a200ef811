//! Parses `[[limit.NAME]]`.

use super::PositionedObject;
use super::print::print_limit;
use super::rule::{hashed_name, http, placeholder_name};
use crate::limits::{LIMIT_KEYS_MAX, LIMITS_PER_SERVICE_MAX, RATE_COUNT_MAX};
use crate::name::{RuleName, ServiceName};
use crate::policy::{Limit, LimitId, LimitKey, LimitScope, OnLoss, PolicyObject, Rate};
use crate::tomltext::{Keys, Table, TomlReader, Value};

const LIMIT: Keys = Keys {
    known: &["name", "rate", "burst", "scope", "on_loss", "key", "http"],
    reserved: &["from", "mode", "unless"],
};
const SCOPES: [(&str, LimitScope); 2] =
    [("host", LimitScope::Host), ("mesh", LimitScope::Mesh(OnLoss::Share))];
const ON_LOSS_MODES: [(&str, OnLoss); 3] =
    [("share", OnLoss::Share), ("open", OnLoss::Open), ("closed", OnLoss::Closed)];
const RATE: &str = "a string such as \"100/s\", \"30/m\" or \"5/h\"";

/// Parses the tables under `limit`.
pub(super) fn limits(
    reader: &mut TomlReader<'_>, value: &Value<'_>, objects: &mut Vec<PositionedObject>,
) {
    let expected = "limits for each service, each written [[limit.NAME]]";
    let Some(services) = reader.table("limit", value, expected) else { return };
    for (name, span, value) in services.iter() {
        let table_name = format!("limit.{name}");
        let expected = format!("limits, each written [[{table_name}]]");
        let items = reader.array(&table_name, value, &expected, LIMITS_PER_SERVICE_MAX);
        let service: Option<ServiceName> = reader.accept(span, name.parse());
        for item in items.unwrap_or_default() {
            let Some(table) = reader.table(&table_name, item, &expected) else { continue };
            let limit = limit(reader, &table_name, &table, service.clone());
            objects.extend(limit.map(|limit| (table.span.start, PolicyObject::Limit(limit))));
        }
    }
}

fn limit(
    reader: &mut TomlReader<'_>, table_name: &str, table: &Table<'_, '_>,
    service: Option<ServiceName>,
) -> Option<Limit> {
    reader.keys(table, &LIMIT);
    let name_value = table.get("name");
    let name =
        name_value.and_then(|v| reader.parsed::<RuleName>("name", v, "a name such as \"api\""));
    let rate = match table.get("rate") {
        Some(value) => reader.parsed::<Rate>("rate", value, RATE),
        None => {
            reader
                .missing(table.span.clone(), format!("{table_name} has no rate, expected {RATE}"));
            None
        }
    };
    let burst = table.get("burst").and_then(|v| reader.integer("burst", v, 1..=RATE_COUNT_MAX));
    let scope = scope(reader, table);
    let key = table.get("key").map(|value| keys(reader, value)).unwrap_or_default();
    let http = table.get("http").map(|value| http(reader, value)).unwrap_or_default();
    let named = name_value.is_some();
    let id = LimitId { service: service?, name: name.unwrap_or_else(placeholder_name) };
    let origin = reader.origin(&table.span);
    let mut limit = Limit { id, named, rate: rate?, burst, scope, key, http, origin };
    if !named {
        let mut text = String::new();
        print_limit(&mut text, &limit);
        limit.id.name = hashed_name(&text);
    }
    Some(limit)
}

fn scope(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> LimitScope {
    let scope = table.get("scope").and_then(|v| reader.choice("scope", v, &SCOPES));
    let Some(value) = table.get("on_loss") else { return scope.unwrap_or_default() };
    let on_loss = reader.choice("on_loss", value, &ON_LOSS_MODES);
    match scope {
        Some(LimitScope::Mesh(_)) => LimitScope::Mesh(on_loss.unwrap_or_default()),
        Some(LimitScope::Host) | None => {
            let message = "on_loss is given without scope = \"mesh\", expected both or neither";
            reader.error(value.span(), message.to_owned());
            LimitScope::Host
        }
    }
}

fn keys(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Vec<LimitKey> {
    let expected = "a list such as [\"identity\"]; leave the key out to count all together";
    let Some(items) = reader.array("key", value, expected, LIMIT_KEYS_MAX) else {
        return Vec::new();
    };
    let expected_item = "a string such as \"identity\" or \"header:x-user\"";
    items.iter().filter_map(|item| reader.parsed("key", item, expected_item)).collect()
}
