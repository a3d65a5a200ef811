//! Parses the `source` key of `[external.NAME]`.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use crate::policy::SourceQuery;
use crate::tomltext::{Keys, TomlReader, Value};

pub(super) const SOURCE: Keys =
    Keys { known: &["name", "service", "port", "tags", "labels", "allow_loopback"], reserved: &[] };

/// The maximum number of tags, and of labels.
const FILTERS_MAX: usize = 32;
const TEXT_BYTES_MAX: usize = 512;

pub(super) fn query(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<SourceQuery> {
    let expected = "a table such as { name = \"cluster\", service = \"shop/billing\" }";
    let table = reader.table("source", value, expected)?;
    reader.keys(&table, &SOURCE);
    let name = reader.required_name("source", &table, "name", "\"cluster\"");
    let service = table.get("service").and_then(|value| text(reader, "service", value));
    let port = table.get("port").and_then(|value| port(reader, value));
    let tags = table.get("tags");
    let tags = tags.and_then(|v| reader.array("tags", v, "a list such as [\"v2\"]", FILTERS_MAX));
    let tags = tags.unwrap_or_default().iter().filter_map(|tag| text(reader, "tag", tag)).collect();
    let labels = table.get("labels").and_then(|value| labels(reader, value)).unwrap_or_default();
    let allow_loopback = table.get("allow_loopback");
    let allow_loopback = allow_loopback.and_then(|value| reader.boolean("allow_loopback", value));
    let allow_loopback = allow_loopback.unwrap_or(false);
    Some(SourceQuery { name: name?, service, port, tags, labels, allow_loopback })
}

fn port(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<String> {
    let Some(port) = value.get_ref().as_str() else {
        return reader.integer("port", value, 1..=65_535).map(|number| number.to_string());
    };
    if let Ok(number) = port.parse::<NonZeroU16>() {
        return Some(number.to_string());
    }
    let is_name = |name: &str| is_text(name) && name.contains(char::is_alphabetic);
    reader.string_if("port", value, "a name such as \"http\", or a number from 1 to 65535", is_name)
}

fn labels(reader: &mut TomlReader<'_>, value: &Value<'_>) -> Option<BTreeMap<String, String>> {
    let expected = format!("a table of up to {FILTERS_MAX} labels such as {{ job = \"billing\" }}");
    let table = reader.table("labels", value, &expected)?;
    if table.iter().count() > FILTERS_MAX || table.iter().any(|(key, _, _)| !is_text(key)) {
        return reader.mismatch("labels", value, &expected);
    }
    table.iter().map(|(key, _, value)| Some((key.to_owned(), text(reader, key, value)?))).collect()
}

fn text(reader: &mut TomlReader<'_>, label: &str, value: &Value<'_>) -> Option<String> {
    let expected = format!("a string of 1 to {TEXT_BYTES_MAX} bytes without control characters");
    reader.string_if(label, value, &expected, is_text)
}

fn is_text(text: &str) -> bool {
    (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
}
