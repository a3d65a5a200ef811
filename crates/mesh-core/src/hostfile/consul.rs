//! Parses the keys of an instance that Consul's HTTP API uses: `tags`, `export_key`, `consul_tokens`,
//! `container` and `consul`.

use serde::Serialize;
use serde::de::{DeserializeOwned, IntoDeserializer};

use super::ContainerOptions;
use crate::catalog::{ConsulService, KeyHash};
use crate::consul::labels;
use crate::limits::META_KEYS_MAX;
use crate::tomltext::{Keys, Meta, Table, TomlReader};

const TAGS_MAX: usize = 1024;
const TOKENS_MAX: usize = 64;
const SERVICE: Keys = Keys {
    known: &[
        "id",
        "imported_at",
        "name",
        "address",
        "weights",
        "other_tags",
        "other_meta",
        "notes",
        "tagged_addresses",
        "enable_tag_override",
        "native",
        "registered_by",
        "deregistered",
        "node_check",
        "dns_tags",
    ],
    reserved: &[],
};

/// Returns `meta` with the instance's `tags` added as a label.
pub(super) fn with_tags(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>, mut meta: Meta,
) -> Meta {
    let Some(value) = table.get("tags") else { return meta };
    if value.get_ref().as_array().is_some_and(|items| items.is_empty()) {
        return meta;
    }
    if meta.contains_key(labels::TAGS) {
        let message = format!("tags and meta {:?} are both given: remove one", labels::TAGS);
        reader.error(value.span(), message);
    }
    let tags = reader.list_of(table, "tags", "primary", TAGS_MAX, |reader, item| {
        reader.string_if("tag", item, "non-empty text without control characters", labels::is_tag)
    });
    labels::put(&mut meta, labels::TAGS, &tags);
    if meta.len() > META_KEYS_MAX {
        let message = format!(
            "meta and tags need {} keys, expected at most {META_KEYS_MAX}; tags take one key per 512 bytes",
            meta.len()
        );
        reader.error(value.span(), message);
    }
    meta
}

/// Parses the `consul` table of an instance. Its type is also in responses, so it skips unknown keys.
pub(super) fn read_service(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>,
) -> Option<Box<ConsulService>> {
    let own = reader.table("consul", table.get("consul")?, "such as { id = \"web-1\" }")?;
    reader.keys(&own, &SERVICE);
    read(reader, table)
}

/// Parses the `consul` table of an instance or a check.
pub(super) fn read<T: DeserializeOwned>(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>,
) -> Option<T> {
    let value = table.get("consul")?;
    let parsed = T::deserialize(value.clone().into_deserializer());
    reader.accept(value.span(), parsed.map_err(|error| format!("consul: {}", error.message())))
}

/// Returns the line that `read` parses.
pub(super) fn print(table: &impl Serialize) -> Option<String> {
    Some(format!("consul = {}", toml::Value::try_from(table).ok()?))
}

pub(super) fn export_key(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> bool {
    let Some(value) = table.get("export_key") else { return false };
    let is_enabled = reader.boolean("export_key", value).unwrap_or(false);
    if is_enabled && table.get("unit").is_none() && table.get("user").is_none() {
        let message = "export_key needs the unit or user that may read the service's private key";
        reader.missing(value.span(), message.to_owned());
    }
    if table.get("calls_as").is_some() {
        reader.reject_keys(table, &["export_key"], "with calls_as");
    }
    is_enabled
}

pub(super) fn tokens(reader: &mut TomlReader<'_>, table: &Table<'_, '_>) -> Vec<KeyHash> {
    let (key, expected) = ("consul_tokens", "SHA-256 hashes of tokens, as sha256sum prints them");
    let items = table.get(key).and_then(|value| reader.array(key, value, expected, TOKENS_MAX));
    items.unwrap_or_default().iter().filter_map(|item| reader.parsed(key, item, expected)).collect()
}

/// Parses `container`, with which the agent stores what a container has registered.
pub(super) fn container(
    reader: &mut TomlReader<'_>, table: &Table<'_, '_>,
) -> Option<ContainerOptions> {
    let expected = "a key that the agent has written; to add a container, give it a label";
    let is_key = |text: &str| text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-.".contains(&b));
    let key = reader.string_if("container", table.get("container")?, expected, is_key)?;
    Some(ContainerOptions { network: Some(key), ..ContainerOptions::default() })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use crate::hostfile::{parse_definitions, print_definitions};

    const WEB: &str = "[instance.web]\nservice = \"web\"\nport = 80\n";

    #[test]
    fn tags_and_export_key_round_trip() {
        let text = format!("{WEB}user = \"web\"\ntags = [\"a,b\", \"c\"]\nexport_key = true\n");
        assert_eq!(print_definitions(&parse_definitions("f", &text).unwrap()), text);
    }

    #[test]
    fn invalid_keys_are_explained() {
        let cases = [
            ("export_key = true".to_owned(), "needs the unit or user"),
            ("consul = { ids = \"a\" }".to_owned(), "ids"),
            ("tags = [\"\"]".to_owned(), "expected non-empty text"),
            ("tags = \"a\"".to_owned(), "a list such as [\"a\"]"),
            (format!("tags = [\"{}\"]", "a".repeat(64 * 512 + 1)), "need 65 keys"),
        ];
        for (line, expected) in cases {
            let errors = parse_definitions("f", &format!("{WEB}{line}")).unwrap_err();
            assert!(errors[0].to_string().contains(expected), "{}", errors[0]);
        }
    }
}
